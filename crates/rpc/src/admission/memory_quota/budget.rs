//! The accounting behind a memory quota. This is a pure state machine that never blocks.
//!
//! A grant comes from a shared *pool*, and must leave a margin free that grows with its own size
//! and with the holdings of its client. One connection therefore gets about half of the pool, and
//! four get three quarters. Smaller requests and lighter clients still find room.
//!
//! Those could starve a large request, so two *slots* outside the pool hold one grant each. One is
//! for *oversized* grants of more than a quarter of the pool, and one for all others. The waiting
//! connections take turns. A waiter must hold no grant, so that waiters cannot deadlock.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::Bound,
};

/// A byte budget that clients share fairly.
#[derive(Debug, Default)]
pub(super) struct Budget {
    max: usize,
    /// The used bytes of the pool: in total, by connection and by host.
    pooled: usize,
    by_client: BTreeMap<SocketAddr, usize>,
    by_host: BTreeMap<IpAddr, usize>,
    slots: [Slot; 2],
    /// The demands of each connection, in bytes. No queue is empty.
    waiting: BTreeMap<SocketAddr, BTreeMap<Waiter, usize>>,
    last_id: u64,
}

#[derive(Debug, Default)]
struct Slot {
    bytes: usize,
    /// The last connection that got the slot after a wait.
    last_client: Option<SocketAddr>,
}

/// The memory that one request or response holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) client: SocketAddr,
    pub(super) bytes: usize,
    /// The index of the grant's slot, or `None` for the pool.
    pub(super) slot: Option<usize>,
}

/// Identifies a waiter. Small demands sort first, and similar ones by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Waiter {
    size_class: usize,
    id: u64,
    client: SocketAddr,
}

impl Grant {
    pub(super) fn empty(client: SocketAddr) -> Grant {
        Grant { client, bytes: 0, slot: None }
    }
}

impl Budget {
    /// Creates a budget with a pool of `max` bytes.
    pub(super) fn new(max: usize) -> Budget {
        Budget { max, ..Budget::default() }
    }

    /// Returns the size of the pool in bytes.
    pub(super) fn max(&self) -> usize {
        self.max
    }

    /// Returns the number of reserved bytes.
    pub(super) fn reserved(&self) -> usize {
        self.pooled + self.slots.iter().map(|slot| slot.bytes).sum::<usize>()
    }

    /// Returns the connection that holds the most of the pool.
    pub(super) fn largest_holder(&self) -> Option<SocketAddr> {
        self.by_client.iter().max_by_key(|(_, bytes)| **bytes).map(|(client, _)| *client)
    }

    /// Adds up to `extra` to `bytes`, without making the demand oversized.
    pub(super) fn padded(&self, bytes: usize, extra: usize) -> usize {
        let padded = bytes.saturating_add(extra);
        if self.slot_for(padded) == self.slot_for(bytes) { padded } else { self.max / 4 }
    }

    /// Resizes `grant` to `bytes`. Returns false if there is no room.
    pub(super) fn resize(&mut self, grant: &mut Grant, bytes: usize) -> bool {
        self.remove(*grant);
        let slot = self.slot_for(bytes);
        if bytes == 0 || self.fits(grant.client, bytes) {
            *grant = Grant { bytes, slot: None, ..*grant };
        } else if self.slots[slot].bytes == 0 {
            *grant = Grant { bytes, slot: Some(slot), ..*grant };
        }
        self.add(*grant);
        grant.bytes == bytes
    }

    /// Resizes `grant` to `bytes`, even if there is no room.
    pub(super) fn force(&mut self, grant: &mut Grant, bytes: usize) {
        // A grant that is already in the pool must not take a slot that a waiter could use.
        let stays_pooled = grant.slot.is_none() && grant.bytes > 0;
        if stays_pooled || !self.resize(grant, bytes) {
            self.remove(*grant);
            grant.bytes = bytes;
            self.add(*grant);
        }
    }

    /// Queues a demand for which [`resize`](Budget::resize) has found no room.
    pub(super) fn enqueue(&mut self, client: SocketAddr, bytes: usize) -> Waiter {
        self.last_id += 1;
        let waiter = Waiter { size_class: bytes.next_power_of_two(), id: self.last_id, client };
        self.waiting.entry(client).or_default().insert(waiter, bytes);
        waiter
    }

    /// Removes a waiter, and returns its demand if it was still queued.
    pub(super) fn dequeue(&mut self, waiter: Waiter) -> Option<usize> {
        let queue = self.waiting.get_mut(&waiter.client)?;
        let bytes = queue.remove(&waiter);
        if queue.is_empty() {
            self.waiting.remove(&waiter.client);
        }
        bytes
    }

    /// Grants the demand of one waiter, if there is room for any.
    pub(super) fn grant_next(&mut self) -> Option<(Waiter, Grant)> {
        let first = self.waiting.values().filter_map(BTreeMap::first_key_value);
        let fitting = first.filter(|(waiter, bytes)| self.fits(waiter.client, **bytes));
        let oldest = fitting.map(|(waiter, _)| *waiter).min_by_key(|waiter| waiter.id);
        let waiter = oldest.or_else(|| self.next_for_slot(0)).or_else(|| self.next_for_slot(1))?;

        let bytes = self.dequeue(waiter).expect("the waiter should be queued");
        let mut grant = Grant::empty(waiter.client);
        self.force(&mut grant, bytes);
        if let Some(slot) = grant.slot {
            self.slots[slot].last_client = Some(waiter.client);
        }
        Some((waiter, grant))
    }

    /// Returns the oldest waiter of the connection whose turn it is, if the slot is free.
    fn next_for_slot(&self, slot: usize) -> Option<Waiter> {
        let Slot { bytes: 0, last_client } = self.slots[slot] else { return None };
        let later = (last_client.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.waiting.range(later).chain(&self.waiting).find_map(|(_, queue)| {
            // The slot for oversized grants is usually free, so its search must end early.
            let large_enough = queue
                .iter()
                .rev()
                .take_while(|(waiter, _)| self.slot_for(waiter.size_class) >= slot);
            let matching = large_enough.filter(|(_, bytes)| self.slot_for(**bytes) == slot);
            matching.map(|(waiter, _)| *waiter).min_by_key(|waiter| waiter.id)
        })
    }

    fn slot_for(&self, bytes: usize) -> usize {
        usize::from(bytes > self.max / 4)
    }

    /// Returns whether the pool has room for `bytes` and for the client's margin. The host's part
    /// limits a client with many connections. It is small, because clients can share a host.
    fn fits(&self, client: SocketAddr, bytes: usize) -> bool {
        let client_bytes = self.by_client.get(&client).unwrap_or(&0);
        let host_bytes = self.by_host.get(&client.ip()).unwrap_or(&0);
        let margin = bytes / 4 + client_bytes + host_bytes / 16;
        self.pooled + bytes + margin <= self.max
    }

    fn add(&mut self, Grant { client, bytes, slot }: Grant) {
        if let Some(slot) = slot {
            self.slots[slot].bytes = bytes;
        } else if bytes > 0 {
            self.pooled += bytes;
            *self.by_client.entry(client).or_default() += bytes;
            *self.by_host.entry(client.ip()).or_default() += bytes;
        }
    }

    fn remove(&mut self, Grant { client, bytes, slot }: Grant) {
        if let Some(slot) = slot {
            self.slots[slot].bytes = 0;
        } else if bytes > 0 {
            self.pooled -= bytes;
            subtract(&mut self.by_client, &client, bytes);
            subtract(&mut self.by_host, &client.ip(), bytes);
        }
    }
}

fn subtract<K: Ord>(totals: &mut BTreeMap<K, usize>, key: &K, bytes: usize) {
    let total = totals.get_mut(key).expect("every pooled grant should be counted");
    *total -= bytes;
    if *total == 0 {
        totals.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(host: u8, port: u16) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, host], port))
    }

    fn take(budget: &mut Budget, client: SocketAddr, bytes: usize) -> Option<Grant> {
        let mut grant = Grant::empty(client);
        budget.resize(&mut grant, bytes).then_some(grant)
    }

    #[test]
    fn greedy_client_leaves_room_for_others() {
        // The greedy client's connections and grant size, and the other client's host and demand.
        for (connections, bytes, host, demand) in
            [(1, 10, 1, 300), (4, 100, 1, 100), (100, 100, 1, 20), (2000, 1, 2, 40)]
        {
            let mut budget = Budget::new(1000);
            take(&mut budget, client(1, 0), 5000).unwrap();
            for attempt in 0..2000 {
                take(&mut budget, client(1, attempt % connections), bytes);
            }
            assert!(take(&mut budget, client(host, 9999), demand).is_some(), "{connections}");
            assert!(budget.pooled <= 1000);
        }
    }

    #[test]
    fn connections_take_turns_even_if_the_pool_stays_full() {
        for bytes in [250, 5000] {
            let mut budget = Budget::new(1000);
            take(&mut budget, client(1, 0), 750).unwrap();
            let mut grant = take(&mut budget, client(1, 0), bytes).unwrap();
            let [first, cancelled, second, other] =
                [1, 1, 1, 2].map(|port| budget.enqueue(client(1, port), bytes));
            budget.dequeue(cancelled);

            for expected in [first, other, second] {
                assert_eq!(budget.grant_next(), None);
                budget.force(&mut grant, 0);
                let (waiter, next) = budget.grant_next().unwrap();
                assert_eq!((waiter, budget.reserved()), (expected, 750 + bytes));
                grant = next;
            }
        }
    }
}
