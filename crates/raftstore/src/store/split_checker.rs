//! Schedules split checks for regions that have grown, and requests a split when a check finds
//! split keys.
//!
//! The check itself scans the engine, so it runs as a background job (`split_check.rs`).

use std::collections::BTreeSet;

use types::{Bytes, KeyRange, Region, RegionEpoch, RegionId};

use super::{Context, Output};
use crate::{
    config::StoreConfig,
    peer::Peer,
    split_check::{SplitCheck, SplitCheckKind, SplitJob},
};

/// The split checks of a store.
#[derive(Debug, Default)]
pub(super) struct SplitChecker {
    /// Regions that may be too large. They are moved to `to_check` at the next check interval.
    grown: BTreeSet<RegionId>,
    /// Regions that are queued for a split check.
    to_check: BTreeSet<RegionId>,
    /// The number of running split checks.
    checking: usize,
}

impl SplitChecker {
    /// Marks a region for a split check at the next interval, if `peer` is its leader and the
    /// region may be too large.
    pub(super) fn mark_if_due(&mut self, config: &StoreConfig, peer: &Peer) {
        if peer.is_leader() && peer.size.is_due(&config.split) {
            self.grown.insert(peer.region_id());
        }
    }

    /// Queues the marked regions once per check interval.
    pub(super) fn tick<A>(&mut self, cx: &mut Context<A>) {
        if cx.ticks.checked_rem(cx.config.split_check_ticks.into()) == Some(0) {
            self.to_check.append(&mut self.grown);
            self.check_next(cx);
        }
    }

    /// Queues a check that finds the region's middle key, in order to split the region in half.
    pub(super) fn split_half<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get_mut(&region_id) else { return };
        peer.size.wants_half = true;
        self.to_check.insert(region_id);
        self.check_next(cx);
    }

    fn check_next<A>(&mut self, cx: &mut Context<A>) {
        let mut remaining = std::mem::take(&mut self.to_check);
        while self.checking < cx.config.split_checks_max
            && let Some(region_id) = remaining.pop_first()
        {
            // If the peer has lost the leadership, the new leader checks the region.
            let Some(peer) = cx.peers.get_mut(&region_id).filter(|peer| peer.is_leader()) else {
                continue;
            };
            let Some(kind) = peer.size.start_check(&cx.config.split) else { continue };
            self.checking += 1;
            let (epoch, range) = (peer.region.epoch, peer.region.range.clone());
            cx.out.push(Output::CheckSplit(SplitJob { region_id, epoch, range, kind }));
        }
        self.to_check.append(&mut remaining);
    }

    /// Handles the result of a split check, and starts the next queued check.
    pub(super) fn on_split_checked<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        epoch: RegionEpoch,
        check: SplitCheck,
    ) {
        self.checking = self.checking.saturating_sub(1);
        self.record(cx, region_id, epoch.version, check);
        self.check_next(cx);
    }

    fn record<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        version: u64,
        check: SplitCheck,
    ) {
        let Some(peer) = cx.peers.get_mut(&region_id) else { return };
        let kind = peer.size.finish_check();
        if peer.size.wants_half {
            self.to_check.insert(region_id);
        }
        if version != peer.region.epoch.version {
            self.grown.insert(region_id);
            return;
        }
        if kind == Some(SplitCheckKind::Limits) {
            peer.size.record(&check);
            if !check.split_keys.is_empty() {
                // Keep checking the region until it splits, because the scheduler may fail to
                // allocate IDs this time.
                self.grown.insert(region_id);
            }
        }
        let split_keys = check.split_keys;
        if peer.is_leader() && !split_keys.is_empty() && are_inside(&peer.region.range, &split_keys)
        {
            let region = Region::clone(&peer.region);
            cx.out.push(Output::AskSplit { region, keys: split_keys });
        }
    }
}

/// Returns whether `keys` are ascending and strictly inside `range`.
fn are_inside(range: &KeyRange, keys: &[Bytes]) -> bool {
    let predecessors = [&range.start].into_iter().chain(keys);
    predecessors.zip(keys).all(|(previous, key)| previous < key && range.contains(key))
}
