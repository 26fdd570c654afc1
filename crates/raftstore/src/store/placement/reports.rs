//! Schedules the region heartbeats that leaders send to the scheduler.
//!
//! A leader sends its first heartbeat once it has applied an entry of its term. It then sends a
//! heartbeat periodically, and after every change that affects placement. A busy region sends
//! additional heartbeats (`traffic/tracker.rs`).

use std::collections::BTreeSet;

use types::RegionId;

use super::split_checker::SplitChecker;
use crate::store::{Context, Output};

/// A full report is spread over this many ticks, five seconds by default, because all stores send
/// theirs to a new scheduler leader at once. A small store needs only one batch.
const FULL_REPORT_TICKS: usize = 50;
const BATCH_MIN: usize = 256;

/// The heartbeat schedule of a store.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    /// The regions led by this store, keyed by their tick offset within the heartbeat interval. The
    /// offsets spread the load.
    schedule: BTreeSet<(u64, RegionId)>,
    /// The regions that a full report has not reached yet.
    unreported: Vec<RegionId>,
}

impl Reporter {
    /// Returns the regions led by this store. A region that this store no longer leads is still
    /// included until its next heartbeat is due.
    pub(crate) fn led_regions(&self) -> impl Iterator<Item = RegionId> {
        self.schedule.iter().map(|(_, id)| *id)
    }

    /// Sends a region heartbeat if `force` is set or the leader has not sent one in its term. Also
    /// schedules a measurement if the region needs one.
    pub(crate) fn report_progress<A>(
        &mut self,
        cx: &mut Context<A>,
        splits: &mut SplitChecker,
        region_id: RegionId,
        force: bool,
    ) {
        let Some(peer) = cx.peers.get_mut(&region_id) else { return };
        // A leader's region metadata may be stale until the leader has applied an entry of its own
        // term.
        if !peer.is_leader() || peer.applied.term != peer.node.term() {
            return;
        }

        let is_first = !peer.has_reported_term();
        if is_first {
            let phase = region_id.0 % u64::from(cx.config.report_ticks.max(1));
            self.schedule.insert((phase, region_id));
        }
        if is_first || force {
            splits.mark_if_due(&cx.config, peer);
            cx.out.push(Output::Report(Box::new(peer.heartbeat(&cx.config))));
        }
    }

    /// Reports the regions whose periodic heartbeat is due in this tick.
    pub(crate) fn report_due<A>(&mut self, cx: &mut Context<A>, splits: &mut SplitChecker) {
        self.continue_full_report(cx, splits);

        let phase = cx.ticks % u64::from(cx.config.report_ticks.max(1));
        let due = (phase, RegionId(0))..=(phase, RegionId(u64::MAX));
        let due: Vec<RegionId> = self.schedule.range(due).map(|(_, id)| *id).collect();
        for region_id in due {
            if cx.peers.get(&region_id).is_some_and(|peer| peer.is_leader()) {
                self.report_progress(cx, splits, region_id, true);
            } else {
                self.schedule.remove(&(phase, region_id));
            }
        }
    }

    /// Starts to send a heartbeat for every region led by this store.
    pub(crate) fn report_all<A>(&mut self, cx: &mut Context<A>, splits: &mut SplitChecker) {
        self.unreported = self.led_regions().collect();
        self.continue_full_report(cx, splits);
    }

    fn continue_full_report<A>(&mut self, cx: &mut Context<A>, splits: &mut SplitChecker) {
        let count = self.schedule.len().div_ceil(FULL_REPORT_TICKS).max(BATCH_MIN);
        let batch = self.unreported.drain(..count.min(self.unreported.len())).collect();
        self.report(cx, splits, batch);
    }

    /// Sends a heartbeat for each of `regions` that this store leads.
    pub(crate) fn report<A>(
        &mut self,
        cx: &mut Context<A>,
        splits: &mut SplitChecker,
        regions: Vec<RegionId>,
    ) {
        for region_id in regions {
            self.report_progress(cx, splits, region_id, true);
        }
    }
}
