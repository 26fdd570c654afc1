//! A hierarchical weighted fair queue that keeps to one common order while shares are about even.
//!
//! Strict fairness would serve a client's four connections in turn. Each would then get to a
//! different transaction before shedding starts, and few transactions would be complete. This queue
//! serves the first rank instead, unless its flow is ahead of another by more than a tolerance.

use std::collections::{BTreeMap, BTreeSet};

use types::marks::mutant;

/// The weight of a flow without a special priority.
pub(super) const NORMAL_WEIGHT: u64 = 16;

/// The virtual time that a cost of 1 takes at weight 1. All weights divide it.
const SCALE: u64 = 256;

/// The cost by which a flow may get ahead of another.
const TOLERANCE: u64 = 128;

/// At each cleanup, a flow loses savings of this fraction (1/n) of the tolerance.
const EXPIRY_DIVISOR: i64 = 4;

/// With more flows than this, the tolerance shrinks. That bounds the wait while all others catch up.
const TOLERANT_FLOWS_MAX: u64 = 8;

/// A request's flow at one level of the hierarchy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    pub(super) key: u64,
    pub(super) weight: u64,
}

/// The order on which all stores agree: finishing work first, and then by `Work::order`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) is_new: bool,
    pub(super) order: u64,
    pub(super) id: u64,
}

/// A level of the hierarchy. The lowest level has ranks, but no flows.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    flows: BTreeMap<u64, Flow>,
    /// The first rank of each waiting flow, with the flow's key.
    by_rank: BTreeMap<Rank, u64>,
    /// The virtual time and the key of each waiting flow.
    by_time: BTreeSet<(i64, u64)>,
    /// The latest virtual time at which a flow was served.
    clock: i64,
}

#[derive(Debug, Default)]
struct Flow {
    queue: FairQueue,
    /// The virtual time, which is the served cost divided by the weight.
    time: i64,
    /// Whether the flow has changed since the last cleanup.
    is_recent: bool,
}

/// A change to the lowest level.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Insert(Rank),
    Remove(Rank),
    None,
}

impl FairQueue {
    /// Returns the rank to serve next.
    pub(super) fn peek(&self) -> Option<Rank> {
        let (&rank, first_key) = self.by_rank.first_key_value()?;
        let Some((least_time, least_key)) = self.by_time.first() else { return Some(rank) };

        let first = &self.flows[first_key];
        if first.time > least_time + self.tolerance() && !mutant!("admission_is_unfair") {
            self.flows[least_key].queue.peek()
        } else {
            first.queue.peek()
        }
    }

    /// Applies `change` below `shares`, and charges `cost` to each of them.
    pub(super) fn update(&mut self, shares: &[Share], change: Change, cost: u64) {
        let Some((&Share { key, weight }, lower)) = shares.split_first() else {
            match change {
                Change::Insert(rank) => self.by_rank.insert(rank, 0),
                Change::Remove(rank) => self.by_rank.remove(&rank),
                Change::None => None,
            };
            return;
        };

        // An idle flow saves up enough to overtake all busy flows, but no more.
        let earliest = self.clock - 3 * self.tolerance();
        let flow =
            self.flows.entry(key).or_insert_with(|| Flow { time: earliest, ..Flow::default() });
        if let Some((rank, _)) = flow.queue.by_rank.first_key_value() {
            self.by_rank.remove(rank);
            self.by_time.remove(&(flow.time, key));
        } else {
            flow.time = flow.time.max(earliest);
        }

        if cost > 0 && matches!(change, Change::Remove(_)) {
            self.clock = self.clock.max(flow.time);
        }
        flow.time += (cost * SCALE / weight) as i64;
        flow.is_recent = true;
        flow.queue.update(lower, change, cost);

        if let Some((&rank, _)) = flow.queue.by_rank.first_key_value() {
            self.by_rank.insert(rank, key);
            self.by_time.insert((flow.time, key));
        }
    }

    /// Forgets the flows that have been empty since the previous call, and a part of the savings of
    /// the others. Equal flows would otherwise drift apart by chance. The one that is ahead would
    /// then collect all waiting requests of a closed loop.
    pub(super) fn forget_idle_flows(&mut self) {
        let expired = self.tolerance() / EXPIRY_DIVISOR;
        self.flows.retain(|&key, flow| {
            let was_waiting = self.by_time.remove(&(flow.time, key));
            flow.time += (self.clock - flow.time).clamp(0, expired);
            self.by_time.extend(was_waiting.then_some((flow.time, key)));

            flow.queue.forget_idle_flows();
            std::mem::take(&mut flow.is_recent) || !flow.queue.by_rank.is_empty()
        });
    }

    fn tolerance(&self) -> i64 {
        let flows = (self.by_time.len() as u64).max(TOLERANT_FLOWS_MAX);
        let cost = (TOLERANCE * TOLERANT_FLOWS_MAX).div_ceil(flows);
        (cost * SCALE / NORMAL_WEIGHT) as i64
    }
}
