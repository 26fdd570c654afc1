//! Combines the stores' evidence of health for `tinykv status`, the dashboard and the metrics.
//!
//! A [`Fault`](crate::Fault) is a known cause that the scheduler acts on. A [`Problem`] is an
//! effect with any cause, or a lack of evidence. The cost does not depend on the number of regions.

use std::{collections::BTreeSet, time::Duration};

use types::{
    PeerRole, RegionId, StoreId,
    health::{HARMFUL_FSYNC, Problem, ProblemKind},
    marks::mutant,
};

use super::health::Health;
use crate::{Now, StoreState, cluster::RegionTree};

/// The age at which a store's report proves nothing. Stores report every 10 s, and need up to 12 s
/// to notice a stalled region, so none stays hidden for more than 30 s.
const REPORT_AGE_MAX: Duration = Duration::from_secs(18);

impl Health<'_> {
    /// Returns the problems of each store, and those of the whole cluster.
    pub(crate) fn problems(
        &self,
        regions: &RegionTree,
        now: Now,
    ) -> Vec<(Option<StoreId>, Problem)> {
        let mut problems = Vec::new();
        if mutant!("health_ignores_evidence") {
            return problems;
        }

        for (&id, known) in self.stores {
            if known.store.state == StoreState::Tombstone {
                continue;
            }
            let is_recent = |at: Now| now.monotonic < at.monotonic + REPORT_AGE_MAX;
            let is_current = known.last_heartbeat.is_some_and(is_recent) && !known.is_stream_closed;
            let Some(stats) = known.stats.as_ref().filter(|_| is_current) else {
                problems.push((Some(id), Problem::new(ProblemKind::NoReport)));
                continue;
            };

            let mut found: Vec<Problem> = match &stats.health.problems {
                Some(reported) => {
                    reported.iter().filter_map(|it| of_voters(regions, id, it)).collect()
                }
                None => vec![Problem::new(ProblemKind::NoReport)],
            };

            if stats.health.is_disk_slow {
                // The fault says enough. Its followers are meant to fall behind, and delay no client.
                found.retain(|it| {
                    it.kind != ProblemKind::StalledProposals || leads_any(regions, id, it)
                });
            } else if stats.health.disk_latency >= HARMFUL_FSYNC {
                found.push(Problem::new(ProblemKind::SlowDisk));
            }
            problems.extend(found.into_iter().map(|problem| (Some(id), problem)));
        }

        let mut unreported = Problem::new(ProblemKind::UnreportedRegions);
        unreported.count = regions.awaited() as u64;
        if unreported.count > 0 {
            problems.push((None, unreported));
        }
        problems
    }

    /// Returns the regions whose last known leader reports that it makes no progress.
    pub(crate) fn stalled_regions(&self, regions: &RegionTree, now: Now) -> BTreeSet<RegionId> {
        use ProblemKind::{Leaderless, RaftProbe, StalledProposals};

        let mut stalled = BTreeSet::new();
        for (store, problem) in self.problems(regions, now) {
            if let (Some(store), Leaderless | RaftProbe | StalledProposals) = (store, problem.kind)
            {
                let regions = problem.regions.iter().filter_map(|id| regions.get(*id));
                stalled.extend(regions.filter(|it| it.is_led_by(store)).map(|it| it.region.id));
            }
        }
        stalled
    }
}

/// Returns whether `store` leads a region that the problem lists.
fn leads_any(regions: &RegionTree, store: StoreId, problem: &Problem) -> bool {
    problem.regions.iter().filter_map(|id| regions.get(*id)).any(|info| info.is_led_by(store))
}

/// Restricts a problem to the regions in which `store` votes. No client waits for a learner,
/// and a removed replica has no leader until it is destroyed.
fn of_voters(regions: &RegionTree, store: StoreId, reported: &Problem) -> Option<Problem> {
    let mut problem = reported.clone();
    problem.regions.retain(|id| {
        let peer = regions.get(*id).and_then(|info| info.region.peer_on(store));
        peer.is_some_and(|peer| peer.role != PeerRole::Learner)
    });
    let ignored = reported.regions.len() - problem.regions.len();
    problem.count = problem.count.saturating_sub(ignored as u64);
    (problem.count > 0 || ignored == 0).then_some(problem)
}
