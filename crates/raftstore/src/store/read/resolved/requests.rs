//! Fits the extra resolved-timestamp rounds of change feeds between the periodic rounds.
//!
//! A new round ends the previous one, so an extra round starts only while no periodic round is in
//! progress. This module decides only when rounds run. Their safety does not depend on it.

use std::collections::BTreeSet;

use types::RegionId;

use crate::store::{Context, Output};

/// The number of regions that extra rounds may include per tick. A region takes about a microsecond,
/// so feeds get a few percent of the Raft thread.
const REGIONS_PER_TICK: usize = 4096;

/// The fixed cost of a round, in regions.
const ROUND_COST: usize = 256;

/// The store's only request, and the lock scans in flight.
#[derive(Debug, Default)]
pub(super) struct Requests {
    regions: BTreeSet<RegionId>,
    stage: Option<Stage>,
    is_periodic_scan_pending: bool,
    /// The cost of recent extra rounds, in regions.
    spent: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Queued,
    /// The request waits for a lock scan from this tick or a later one.
    Scanning(u64),
    Confirming,
}

impl Requests {
    pub(super) fn regions(&self) -> &BTreeSet<RegionId> {
        &self.regions
    }

    /// Returns whether a feed is waiting, so that no round should wait for more than its quorums.
    pub(super) fn is_open(&self) -> bool {
        self.stage.is_some()
    }

    pub(super) fn push(&mut self, regions: BTreeSet<RegionId>) {
        self.regions = regions;
        self.stage = Some(Stage::Queued);
    }

    pub(super) fn tick(&mut self) {
        self.spent = self.spent.saturating_sub(REGIONS_PER_TICK);
    }

    /// Starts the scan of a periodic round, or takes over the extra scan in flight.
    pub(super) fn start_periodic_scan<A>(&mut self, cx: &mut Context<A>) {
        if !self.is_extra_scan_pending() {
            self.start_scan(cx);
        }
        self.is_periodic_scan_pending = true;
    }

    pub(super) fn start_extra_scan<A>(&mut self, cx: &mut Context<A>) {
        if self.stage == Some(Stage::Queued)
            && !self.is_periodic_scan_pending
            && self.spent < REGIONS_PER_TICK
        {
            self.spent += ROUND_COST + self.regions.len();
            self.start_scan(cx);
        }
    }

    /// Keeps the request open although its round is about to be interrupted.
    pub(super) fn move_to_next_round(&mut self) {
        if self.stage == Some(Stage::Confirming) {
            self.stage = Some(Stage::Scanning(0));
        }
    }

    /// Returns whether the scan from the tick `since` starts an extra round.
    pub(super) fn on_round_started(&mut self, since: u64) -> bool {
        let is_extra = self.is_extra_scan_pending();
        self.is_periodic_scan_pending = false;
        if matches!(self.stage, Some(Stage::Scanning(tick)) if since >= tick) {
            self.stage = Some(Stage::Confirming);
        }
        is_extra
    }

    pub(super) fn on_round_finished<A>(&mut self, cx: &mut Context<A>) {
        if self.stage == Some(Stage::Confirming) {
            self.cancel(cx);
        }
    }

    /// Ends the request, if there is one.
    pub(super) fn cancel<A>(&mut self, cx: &mut Context<A>) {
        if self.stage.take().is_some() {
            self.regions.clear();
            cx.out.push(Output::ResolveFinished);
        }
    }

    fn is_extra_scan_pending(&self) -> bool {
        matches!(self.stage, Some(Stage::Scanning(_))) && !self.is_periodic_scan_pending
    }

    fn start_scan<A>(&mut self, cx: &mut Context<A>) {
        cx.out.push(Output::ScanLocks { since: cx.ticks });
        if self.stage == Some(Stage::Queued) {
            self.stage = Some(Stage::Scanning(cx.ticks));
        }
    }
}
