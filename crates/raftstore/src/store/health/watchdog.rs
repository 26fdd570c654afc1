//! Finds the replicas that make no progress, whatever the cause.
//!
//! A replica *waits* while it has no leader, has unapplied entries or is sealed for a merge. Such a
//! replica cannot hibernate, so the watchdog covers all regions by checking only the awake ones.

use std::collections::BTreeMap;

use types::{
    RegionId,
    health::{Problem, ProblemKind},
};

use crate::{peer::Peer, store::Context};

/// The interval between two checks.
const CHECK_TICKS: u64 = 5;

/// Measures how long the replicas of a store wait.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    waits: BTreeMap<RegionId, Wait>,
    problems: Vec<Problem>,
    /// The regions whose snapshots are arriving, each with the tick of its latest bytes.
    receiving: BTreeMap<RegionId, u64>,
}

/// A replica's wait for one log index.
#[derive(Clone, Copy, Debug)]
struct Wait {
    since: u64,
    index: u64,
    /// Whether the previous wait was overdue. A replica that always lags thus stays reported.
    was_overdue: bool,
}

impl Watchdog {
    pub(super) fn problems(&self) -> &[Problem] {
        &self.problems
    }

    pub(super) fn receiving_snapshots(&self) -> usize {
        self.receiving.len()
    }

    pub(crate) fn on_snapshot_progress(&mut self, region_id: RegionId, now: u64) {
        self.receiving.insert(region_id, now);
    }

    /// Checks the awake replicas if a check is due. Must also be called before the first tick.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>) {
        if !cx.ticks.is_multiple_of(CHECK_TICKS) {
            return;
        }

        self.receiving.retain(|_, arrived_at| cx.ticks < *arrived_at + cx.config.stall_ticks);

        let is_overdue = |wait: &Wait| cx.ticks >= wait.since + cx.config.stall_ticks;
        let previous = std::mem::take(&mut self.waits);
        let mut found = BTreeMap::<ProblemKind, Vec<RegionId>>::new();
        for id in cx.awake.take() {
            cx.awake.push(id);
            let Some(peer) = cx.peers.get(&id) else { continue };
            if peer.node.awaits_repair() {
                found.entry(ProblemKind::ResetReplicas).or_default().push(id);
                continue;
            }

            let index = peer.node.last_index();
            if has_reached(peer, index) {
                continue;
            }

            // The snapshot of a new replica may also be queued behind those that arrive.
            let is_new = !peer.lifecycle.is_initialized() && peer.node.role().leader != 0;
            if is_new && !self.receiving.is_empty() {
                continue;
            }

            let wait = match previous.get(&id) {
                Some(wait) if !has_reached(peer, wait.index) => *wait,
                ended => {
                    Wait { since: cx.ticks, index, was_overdue: ended.is_some_and(is_overdue) }
                }
            };
            self.waits.insert(id, wait);

            let is_starting = wait.since == 0 && self.receiving.contains_key(&id);
            let is_late = (is_overdue(&wait) || wait.was_overdue) && !is_starting;
            let kind = if is_late && peer.node.role().leader == 0 {
                ProblemKind::Leaderless
            } else if is_late {
                ProblemKind::StalledProposals
            } else if wait.since == 0 && peer.region.peers.len() > 1 {
                // Nothing has shown yet that this replica works, so it gets no grace period.
                ProblemKind::Starting
            } else {
                continue;
            };
            found.entry(kind).or_default().push(id);
        }

        let problems = found.into_iter().map(|(kind, ids)| Problem::of(kind, ids.into_iter()));
        self.problems = problems.flatten().collect();
    }
}

/// Returns whether the peer has applied `index`, and has a leader that can serve requests.
fn has_reached(peer: &Peer, index: u64) -> bool {
    peer.node.role().leader != 0
        && peer.applied.term == peer.node.term()
        && peer.applied.index >= index
        && !peer.is_sealed
}
