//! Schedules measurements of the regions that this store leads, and requests a split when a
//! measurement finds split keys.
//!
//! `peer/size.rs` decides whether a region needs a check or a scan. Both read the engine, so they
//! run as background jobs (`split_check.rs`). Regions are measured even if automatic splits are
//! disabled, because the scheduler balances and merges regions by size.
//!
//! While writes are limited, measurements would take the disk from them, and the engine's estimates
//! include much garbage. Scans then slow down. A check waits until a whole region's worth has been
//! written, and reads the region only if the estimate is twice the limits.

use std::collections::BTreeSet;

use types::{Bytes, KeyRange, Region, RegionEpoch, RegionId};

use super::scan_queue::ScanQueue;
use crate::{
    config::{SplitConfig, StoreConfig},
    peer::Peer,
    split_check::{SplitCheck, SplitCheckKind, SplitJob, SplitLimits},
    store::{Context, Output},
};

/// A region of unknown size is checked after at most `1 / UNKNOWN_DIVISOR` of the usual interval.
/// The scheduler cannot merge the region until then.
const UNKNOWN_DIVISOR: u32 = 10;

/// While writes are limited, scans get this fraction (1/n) of their throttled budget.
const LIMITED_SCAN_DIVISOR: u64 = 4;

/// The split checks of a store.
#[derive(Debug, Default)]
pub(crate) struct SplitChecker {
    /// Regions whose size is unknown. They are moved to `to_check` soon.
    unknown: BTreeSet<RegionId>,
    /// Regions that may need a check or a scan. They are queued at the next check interval.
    changed: BTreeSet<RegionId>,
    /// Regions that are queued for a split check.
    to_check: BTreeSet<RegionId>,
    scans: ScanQueue,
    /// The last value of [`Input::ThrottleScans`](crate::store::Input::ThrottleScans).
    is_throttled: bool,
    are_writes_limited: bool,
    /// The regions whose running check has doubled limits.
    doubled: BTreeSet<RegionId>,
    /// The number of running split checks, including scans.
    checking: usize,
}

impl SplitChecker {
    /// Marks a region for a measurement, if `peer` is its leader and its size may be out of date.
    pub(crate) fn mark_if_due(&mut self, config: &StoreConfig, peer: &Peer) {
        if !peer.is_leader() {
            return;
        }
        if !peer.size.is_known() {
            self.unknown.insert(peer.region_id());
        } else if peer.size.is_due(&config.split) || peer.size.scan_urgency().is_some() {
            self.changed.insert(peer.region_id());
        }
    }

    /// Applies new settings, and marks the regions that may exceed the new limits.
    pub(crate) fn configure<A>(&mut self, cx: &mut Context<A>, splits: SplitConfig) {
        cx.config.set_splits(splits);
        for peer in cx.peers.values_mut() {
            peer.size.on_limits_changed(&splits.size);
            self.mark_if_due(&cx.config, peer);
        }
    }

    /// Slows down scans, but not the checks that split growing regions.
    pub(crate) fn throttle_scans(&mut self, is_throttled: bool) {
        self.is_throttled = is_throttled;
    }

    /// Marks the regions that overlap `range`, whose data was deleted without a Raft entry.
    pub(crate) fn on_range_destroyed<A>(&mut self, cx: &mut Context<A>, range: &KeyRange) {
        for peer in cx.peers.values_mut() {
            if peer.lifecycle.is_initialized() && peer.region.range.overlaps(range) {
                peer.size.on_range_destroyed();
                self.mark_if_due(&cx.config, peer);
            }
        }
    }

    /// Queues the marked regions once per check interval, and starts the scans that the budget
    /// allows.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>, are_writes_limited: bool) {
        let config = &cx.config;
        self.are_writes_limited = are_writes_limited;
        self.scans.is_throttled = self.is_throttled || are_writes_limited;

        // An interval of 0 never elapses.
        let has_elapsed = |ticks: u32| cx.ticks.checked_rem(ticks.into()) == Some(0);
        let is_split_tick = has_elapsed(config.split_check_ticks);
        if is_split_tick || has_elapsed(config.measure_ticks.div_ceil(UNKNOWN_DIVISOR)) {
            self.to_check.append(&mut self.unknown);
        }

        // Measure ticks matter only if split checks are disabled or less frequent.
        let is_measure_tick = has_elapsed(config.measure_ticks)
            && !(1..=config.measure_ticks).contains(&config.split_check_ticks);
        if is_split_tick || is_measure_tick {
            // A check can split the region, so it waits for a split tick if there are any.
            let may_check = is_split_tick || config.split_check_ticks == 0;
            self.changed.retain(|region_id| {
                let Some(peer) = cx.peers.get(region_id) else { return false };
                if let Some(urgency) = peer.size.scan_urgency() {
                    self.scans.push(*region_id, urgency, peer.size.expected_bytes());
                }
                let is_due = peer.size.is_due(&config.split);
                let may_check =
                    may_check && (!are_writes_limited || peer.size.may_have_doubled(&config.split));
                if is_due && may_check {
                    self.to_check.insert(*region_id);
                }
                is_due && !may_check
            });
        }

        let divisor = if are_writes_limited { LIMITED_SCAN_DIVISOR } else { 1 };
        self.scans.tick(config.scan_bytes_per_tick / divisor);
        self.check_next(cx);
    }

    /// Queues a check that finds the region's middle key, in order to split the region in half.
    pub(crate) fn split_half<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get_mut(&region_id) else { return };
        peer.size.wants_half = true;
        self.to_check.insert(region_id);
        self.check_next(cx);
    }

    fn check_next<A>(&mut self, cx: &mut Context<A>) {
        while self.checking < cx.config.split_checks_max
            && let Some((region_id, kind)) = self.start_check(cx).or_else(|| self.start_scan(cx))
        {
            self.checking += 1;
            let Peer { region, size, .. } = &*cx.peers[&region_id];
            let epoch = region.epoch;
            let range = region.range.clone();
            let limits = match kind {
                _ if cx.config.split_check_ticks == 0 => SplitLimits::NONE,
                SplitCheckKind::Limits if size.is_bounded_by(&cx.config.split) => SplitLimits::NONE,
                SplitCheckKind::Limits if self.are_writes_limited => {
                    self.doubled.insert(region_id);
                    cx.config.split.doubled()
                }
                _ => cx.config.split,
            };
            cx.out.push(Output::CheckSplit(SplitJob { region_id, epoch, range, kind, limits }));
        }
    }

    fn start_check<A>(&mut self, cx: &mut Context<A>) -> Option<(RegionId, SplitCheckKind)> {
        while let Some(region_id) = self.to_check.pop_first() {
            // If the peer has lost the leadership, the new leader checks the region.
            let peer = cx.peers.get_mut(&region_id).filter(|peer| peer.is_leader());
            if let Some(kind) = peer.and_then(|peer| peer.size.start_check(&cx.config.split)) {
                return Some((region_id, kind));
            }
        }
        None
    }

    fn start_scan<A>(&mut self, cx: &mut Context<A>) -> Option<(RegionId, SplitCheckKind)> {
        let started = self.scans.start_next(cx.config.scan_bytes_per_tick, |region_id, urgency| {
            let peer = cx.peers.get_mut(&region_id).filter(|peer| peer.is_leader());
            peer.is_some_and(|peer| peer.size.start_scan(urgency))
        });
        started.map(|region_id| (region_id, SplitCheckKind::Scan))
    }

    /// Handles the result of a split check, and starts the next queued check. Returns whether the
    /// region's size has changed enough to be reported at once.
    pub(crate) fn on_split_checked<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        epoch: RegionEpoch,
        check: SplitCheck,
    ) -> bool {
        self.checking = self.checking.saturating_sub(1);
        self.scans.finish(region_id, check.size);
        let should_report = self.record(cx, region_id, epoch.version, check);
        self.check_next(cx);
        should_report
    }

    fn record<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        version: u64,
        check: SplitCheck,
    ) -> bool {
        let was_doubled = self.doubled.remove(&region_id);
        let Some(peer) = cx.peers.get_mut(&region_id) else { return false };

        // `kind` is `None` if the result is out of date.
        let kind = peer.size.finish_check().filter(|_| version == peer.region.epoch.version);
        if peer.size.wants_half {
            self.to_check.insert(region_id);
        }

        let is_measurement = kind.is_some_and(|kind| kind != SplitCheckKind::Half);
        let should_report = is_measurement && peer.size.record(&cx.config.split, &check);
        if was_doubled && is_measurement {
            // A check with doubled limits finds no split keys for a region that is slightly too large.
            peer.size.check_against(&cx.config.split, &check);
        }
        // A region that is too large stays due until it splits, because the scheduler may fail to
        // allocate IDs this time.
        self.mark_if_due(&cx.config, peer);

        let keys = check.split_keys;
        // Scans must not split regions more often than the split check interval allows.
        let is_early = kind == Some(SplitCheckKind::Scan)
            && cx.config.split_check_ticks > cx.config.measure_ticks;
        let should_split = kind.is_some() && !is_early && peer.is_leader() && !keys.is_empty();
        if should_split && are_inside(&peer.region.range, &keys) {
            cx.out.push(Output::AskSplit { region: Region::clone(&peer.region), keys });
        }
        should_report
    }
}

/// Returns whether `keys` are ascending and strictly inside `range`.
fn are_inside(range: &KeyRange, keys: &[Bytes]) -> bool {
    let predecessors = [&range.start].into_iter().chain(keys);
    predecessors.zip(keys).all(|(previous, key)| previous < key && range.contains(key))
}
