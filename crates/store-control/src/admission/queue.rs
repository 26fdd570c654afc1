//! The waiting requests of one lane, with their time limits and their memory bound.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use types::marks::mutant;

use super::{
    Kind, Work,
    fair_queue::{Change, FairQueue, Rank, Share},
    work::OperationId,
};

#[derive(Debug)]
pub(super) struct Queue<T> {
    entries: BTreeMap<u64, Box<Entry<T>>>,
    last_id: u64,
    order: FairQueue,
    /// All entries, by the time at which they are rejected.
    time_limits: BTreeSet<(Duration, u64)>,
    /// The entries that are not background work, by their arrival.
    foreground: BTreeSet<(Duration, u64)>,
    /// The prewrites of secondary keys, which their rollbacks can cancel.
    secondaries: BTreeMap<OperationId, u64>,
    capacity: u64,
    used_slots: u64,
    bytes: u64,
    slots_by_connection: BTreeMap<SocketAddr, u64>,
}

#[derive(Debug)]
struct Entry<T> {
    work: Work,
    shares: [Share; 4],
    rank: Rank,
    reject_at: Duration,
    waiter: T,
}

impl<T> Queue<T> {
    pub(super) fn new(capacity: u64) -> Queue<T> {
        Queue {
            entries: BTreeMap::new(),
            last_id: 0,
            order: FairQueue::default(),
            time_limits: BTreeSet::new(),
            foreground: BTreeSet::new(),
            secondaries: BTreeMap::new(),
            capacity,
            used_slots: 0,
            bytes: 0,
            slots_by_connection: BTreeMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the size of the waiting writes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the arrival of the oldest request that is not background work.
    pub(super) fn oldest_foreground(&self) -> Option<Duration> {
        self.foreground.first().map(|(arrival, _)| *arrival)
    }

    /// Queues a request, or returns its waiter if there is no space for it.
    pub(super) fn push(
        &mut self,
        work: Work,
        order: u64,
        reject_at: Duration,
        waiter: T,
    ) -> Result<(), T> {
        // A connection must leave about as much free as it holds, so that a new client finds space.
        let held = self.slots_by_connection.get(&work.client.addr).copied().unwrap_or(0);
        let reserve = match work.kind {
            Kind::Finishing | Kind::Rollback => held / 4,
            Kind::New | Kind::Patient => held,
            Kind::Background => 2 * held,
        };
        if self.used_slots + work.slots() + reserve > self.capacity {
            return Err(waiter);
        }
        self.used_slots += work.slots();
        self.bytes += work.bytes;
        self.slots_by_connection.insert(work.client.addr, held + work.slots());

        self.last_id += 1;
        let id = self.last_id;
        self.time_limits.insert((reject_at, id));
        if work.kind != Kind::Background {
            self.foreground.insert((work.arrival, id));
            self.secondaries.extend(work.is_secondary.then(|| (work.operation_id(), id)));
        }

        let shares = work.shares();
        let rank = Rank { is_new: !work.is_finishing(), order, id };
        self.order.update(&shares, Change::Insert(rank), 0);
        self.entries.insert(id, Box::new(Entry { work, shares, rank, reject_at, waiter }));
        Ok(())
    }

    /// Returns the request to serve next.
    pub(super) fn peek(&self) -> Option<&Work> {
        Some(&self.entries[&self.order.peek()?.id].work)
    }

    /// Removes the request to serve next.
    pub(super) fn pop(&mut self) -> Option<(Work, T)> {
        let id = self.order.peek()?.id;
        Some(self.remove(id, self.entries[&id].work.cost))
    }

    /// Removes a request that has reached its time limit.
    pub(super) fn pop_late(&mut self, now: Duration) -> Option<(Work, T)> {
        let &(reject_at, id) = self.time_limits.first()?;
        (now >= reject_at && !mutant!("admission_never_sheds")).then(|| self.remove(id, 0))
    }

    /// Makes the waiting prewrite of `rollback` late. Returns false unless there is one of a secondary.
    pub(super) fn cancel_prewrite(&mut self, rollback: &Work) -> bool {
        let Some(id) = self.secondaries.remove(&rollback.operation_id()) else { return false };
        let entry = self.entries.get_mut(&id).expect("an indexed request should be queued");
        self.time_limits.remove(&(std::mem::take(&mut entry.reject_at), id));
        self.time_limits.insert((entry.reject_at, id));

        // The caller has left, perhaps after a conflict, so this rejection is no sign of overload.
        entry.work.kind = Kind::Background;
        true
    }

    pub(super) fn charge(&mut self, work: &Work, cost: u64) {
        self.order.update(&work.shares(), Change::None, cost);
    }

    pub(super) fn forget_idle_clients(&mut self) {
        self.order.forget_idle_flows();
        self.slots_by_connection.retain(|_, slots| *slots > 0);
    }

    pub(super) fn assert_invariants(&self) {
        assert_eq!(self.time_limits.len(), self.len(), "every request has one time limit");
        assert_eq!(self.order.peek().is_none(), self.is_empty(), "a waiting request can be served");
        assert_eq!(self.used_slots == 0, self.is_empty(), "only waiting requests hold slots");
        assert!(self.used_slots <= self.capacity, "the queue exceeds its memory");
    }

    fn remove(&mut self, id: u64, cost: u64) -> (Work, T) {
        let entry = self.entries.remove(&id).expect("an indexed request should be queued");
        let Entry { work, shares, rank, reject_at, waiter } = *entry;
        self.order.update(&shares, Change::Remove(rank), cost);
        self.time_limits.remove(&(reject_at, id));
        self.foreground.remove(&(work.arrival, id));
        self.secondaries.remove(&work.operation_id());

        self.used_slots -= work.slots();
        self.bytes -= work.bytes;
        let held = self.slots_by_connection.get_mut(&work.client.addr);
        *held.expect("a queued request should hold slots") -= work.slots();
        (work, waiter)
    }
}
