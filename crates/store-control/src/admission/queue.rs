//! The waiting requests of one lane, with their time limits and their memory bound.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use types::marks::mutant;

use super::{
    BURST_MAX, Kind, Now, Work,
    fair_queue::{Change, FairQueue, Rank, Share},
};

/// How long a lane counts as shedding after a rejection. Until then, a new queue is not a burst.
const SHEDDING_MIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Queue<T> {
    entries: BTreeMap<u64, Box<Entry<T>>>,
    /// The number of entries that are background work.
    background: usize,
    last_id: u64,
    order: FairQueue,
    deadlines: BTreeSet<(Duration, u64)>,
    /// The requests that overload may shed, by the time from which it does.
    sheddable: BTreeSet<(Duration, u64)>,
    /// The time at which `sheddable` was last empty, unless the lane was shedding then.
    standing_since: Duration,
    /// The lane counts as shedding until this time.
    shedding_until: Duration,
    free_slots: u64,
    slots_by_connection: BTreeMap<SocketAddr, u64>,
}

#[derive(Debug)]
struct Entry<T> {
    work: Work,
    shares: [Share; 4],
    rank: Rank,
    shed_at: Option<Duration>,
    waiter: T,
}

impl<T> Queue<T> {
    pub(super) fn new(slots: u64) -> Queue<T> {
        Queue {
            entries: BTreeMap::new(),
            background: 0,
            last_id: 0,
            order: FairQueue::default(),
            deadlines: BTreeSet::new(),
            sheddable: BTreeSet::new(),
            standing_since: Duration::ZERO,
            shedding_until: Duration::ZERO,
            free_slots: slots,
            slots_by_connection: BTreeMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn has_foreground(&self) -> bool {
        self.entries.len() > self.background
    }

    pub(super) fn is_shedding(&self, now: Duration) -> bool {
        now < self.shedding_until
    }

    /// Queues a request, or returns its waiter if there is no space for it. Overload may shed the
    /// request from `shed_at`.
    pub(super) fn push(
        &mut self,
        now: Now,
        work: Work,
        shed_at: Option<Duration>,
        waiter: T,
    ) -> Result<(), T> {
        // A connection must leave as much free as it holds, so that a new client always finds space.
        let held = self.slots_by_connection.get(&work.client.addr).copied().unwrap_or(0);
        let reserve = if work.is_finishing() { held / 4 } else { held };
        if work.slots() + reserve > self.free_slots {
            return Err(waiter);
        }
        self.background += usize::from(work.kind == Kind::Background);
        self.free_slots -= work.slots();
        self.slots_by_connection.insert(work.client.addr, held + work.slots());

        self.last_id += 1;
        let id = self.last_id;
        let is_shedding = self.is_shedding(now.monotonic);
        if self.sheddable.is_empty() && !is_shedding {
            self.standing_since = now.monotonic;
        }
        self.sheddable.extend(shed_at.map(|at| (at, id)));
        self.deadlines.insert((work.deadline(), id));

        let shares = work.shares();
        let rank = Rank { is_new: !work.is_finishing(), order: work.order(now, is_shedding), id };
        self.order.update(&shares, Change::Insert(rank), 0);
        self.entries.insert(id, Box::new(Entry { work, shares, rank, shed_at, waiter }));
        Ok(())
    }

    /// Removes the request to serve next.
    pub(super) fn pop(&mut self) -> Option<(Work, T)> {
        let id = self.order.peek()?.id;
        Some(self.remove(id, self.entries[&id].work.cost))
    }

    /// Removes a request that must be rejected.
    pub(super) fn pop_late(&mut self, now: Duration) -> Option<(Work, T)> {
        let &(deadline, id) = self.deadlines.first()?;
        if now >= deadline {
            return Some(self.remove(id, 0));
        }

        // Shedding makes way for newer requests. Without any, it would only leave the store idle.
        let &(earliest, id) = self.sheddable.first()?;
        let &(latest, _) = self.sheddable.last()?;
        let is_overloaded = now >= self.standing_since + BURST_MAX && now < latest;
        if !is_overloaded || now < earliest || mutant!("admission_never_sheds") {
            return None;
        }

        self.shedding_until = now + SHEDDING_MIN;
        Some(self.remove(id, 0))
    }

    pub(super) fn charge(&mut self, work: &Work, cost: u64) {
        self.order.update(&work.shares(), Change::None, cost);
    }

    pub(super) fn forget_idle_clients(&mut self) {
        self.order.forget_idle_flows();
        self.slots_by_connection.retain(|_, slots| *slots > 0);
    }

    fn remove(&mut self, id: u64, cost: u64) -> (Work, T) {
        let entry = self.entries.remove(&id).expect("an indexed request should be queued");
        let Entry { work, shares, rank, shed_at, waiter } = *entry;
        self.order.update(&shares, Change::Remove(rank), cost);
        self.deadlines.remove(&(work.deadline(), id));
        if let Some(at) = shed_at {
            self.sheddable.remove(&(at, id));
        }

        self.background -= usize::from(work.kind == Kind::Background);
        self.free_slots += work.slots();
        let held = self.slots_by_connection.get_mut(&work.client.addr);
        *held.expect("a queued request should hold slots") -= work.slots();
        (work, waiter)
    }
}
