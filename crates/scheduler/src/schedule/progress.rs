//! Estimates how much data is left to move, and how fast it moves.
//!
//! The scheduler plans one move at a time, so it does not know the final placement. The estimate
//! assumes that each store that receives replicas ends with its share of all data. Sizes are region
//! weights, which ignore compression.

use std::{collections::BTreeMap, time::Duration};

use types::StoreId;

use super::{
    operator::{Cause, Operator},
    view::ClusterView,
};
use crate::StoreState;

/// A rebalancing has ended after this long without a move. An idle balancer runs at least twice in
/// that time.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// Rates are averages over about this much time.
const RATE_PERIOD: Duration = Duration::from_secs(120);

/// The progress of all replicas that move for balance, for a repair or for a decommission.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rebalancing {
    /// The sum over all stores, in which each byte counts once.
    pub total: StoreProgress,
    /// The stores that receive data.
    pub receiving: BTreeMap<StoreId, StoreProgress>,
    /// The stores that are being decommissioned.
    pub leaving: BTreeMap<StoreId, StoreProgress>,
}

/// The data that moves to or from a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreProgress {
    /// The bytes that have moved since the moves began, or since this scheduler became the leader.
    pub bytes_moved: u64,
    /// The estimated bytes that are left.
    pub bytes_left: u64,
    /// The recent rate. It is 0 until the first move has ended.
    pub bytes_per_second: u64,
}

/// Counts the moves of the current rebalancing.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    ticked_at: Duration,
    /// The last time at which a move was running, or was about to start.
    active_at: Duration,
    received: BTreeMap<StoreId, Flow>,
    sent: BTreeMap<StoreId, Flow>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Flow {
    /// The last time at which the store took part in a move.
    active_at: Duration,
    bytes: u64,
    /// The decaying sums of the moved bytes, and of the seconds.
    recent: (f64, f64),
}

impl StoreProgress {
    /// Returns the time until the end at the recent rate, if data has moved recently.
    pub fn time_left(&self) -> Option<Duration> {
        self.bytes_left.checked_div(self.bytes_per_second).map(Duration::from_secs)
    }
}

impl Tracker {
    pub(crate) fn expect_moves(&mut self, now: Duration) {
        self.active_at = now;
    }

    pub(crate) fn tick<'a>(&mut self, running: impl Iterator<Item = &'a Operator>, now: Duration) {
        for operator in running {
            let Some(to) = operator.target() else { continue };
            self.active_at = now;
            self.received.entry(to).or_default().active_at = now;
            if let Some(from) = operator.source() {
                self.sent.entry(from).or_default().active_at = now;
            }
        }

        let elapsed = now.saturating_sub(std::mem::replace(&mut self.ticked_at, now));
        let decay = (-elapsed.div_duration_f64(RATE_PERIOD)).exp();
        for flows in [&mut self.received, &mut self.sent] {
            // A store may wait for its turn while others receive.
            flows.retain(|_, flow| {
                let (bytes, seconds) = flow.recent;
                flow.recent = (bytes * decay, seconds * decay + elapsed.as_secs_f64());
                now < self.active_at + QUIET_TIME && now < flow.active_at + RATE_PERIOD
            });
        }
    }

    pub(crate) fn on_moved(&mut self, operator: &Operator) {
        let sides = [(&mut self.received, operator.target()), (&mut self.sent, operator.source())];
        for flow in sides.into_iter().filter_map(|(flows, store)| flows.get_mut(&store?)) {
            flow.bytes += operator.weight.cast_unsigned();
            flow.recent.0 += operator.weight as f64;
        }
    }
}

impl Flow {
    fn progress(self, bytes_left: i64) -> StoreProgress {
        let (bytes, seconds) = self.recent;
        StoreProgress {
            bytes_moved: self.bytes,
            bytes_left: bytes_left.max(0).cast_unsigned(),
            bytes_per_second: (bytes / seconds.max(1.0)) as u64,
        }
    }
}

impl ClusterView<'_> {
    pub(crate) fn rebalancing(&self) -> Option<Rebalancing> {
        let tracker = &self.operators.progress;
        let mut in_flight = BTreeMap::<StoreId, i64>::new();
        for operator in self.operators.running() {
            if let Some(to) = operator.target() {
                *in_flight.entry(to).or_default() += operator.weight;
            }
        }

        let mut rebalancing = Rebalancing::default();
        for store in self.stores() {
            if self.health.state(store) == Some(StoreState::Offline) {
                let flow = tracker.sent.get(&store).copied().unwrap_or_default();
                rebalancing.leaving.insert(store, flow.progress(self.regions.store_weight(store)));
            } else if let Some(flow) = tracker.received.get(&store) {
                // The load includes the running moves.
                let unplanned = (self.share(store) - self.load(store).weight).max(0);
                let left = unplanned + in_flight.get(&store).unwrap_or(&0);
                rebalancing.receiving.insert(store, flow.progress(left));
            }
        }

        let Rebalancing { total, receiving, leaving } = &mut rebalancing;
        for store in receiving.values() {
            total.bytes_moved += store.bytes_moved;
            total.bytes_left += store.bytes_left;
            total.bytes_per_second += store.bytes_per_second;
        }
        total.bytes_left = total.bytes_left.max(leaving.values().map(|it| it.bytes_left).sum());

        // The balancers tolerate a small difference, so a remainder without moves is no work.
        let is_deferred =
            self.history.is_spreading_disk_reads(self.health.now) && total.bytes_left > 0;
        (!in_flight.is_empty() || !leaving.is_empty() || is_deferred).then_some(rebalancing)
    }

    pub(crate) fn is_settled(&self) -> bool {
        let is_leaving = |store| self.health.state(store) == Some(StoreState::Offline);
        let is_balancing =
            |it: &Operator| matches!(it.cause, Cause::Balance | Cause::Hot | Cause::Replica);
        self.health.now >= self.operators.progress.active_at + QUIET_TIME
            && !self.history.is_spreading_disk_reads(self.health.now)
            && !self.stores().any(is_leaving)
            && !self.operators.running().any(is_balancing)
    }
}
