//! Judges from the stores' responses whether regions keep their quorums without some stores.
//!
//! The scheduler's regions may be stale, so the newest epoch that any store reports applies. A
//! replica counts only if it has confirmed that epoch.

use std::collections::{BTreeMap, BTreeSet};

use proto::internal::CheckStopResponse;
use rpc::convert;
use types::{Peer, PeerRole, Region, RegionEpoch, RegionId};

/// The number of regions that a verdict explains. The others usually have the same cause.
const REASONS_MAX: usize = 5;

/// A reason why nodes must keep running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reason {
    pub(super) code: ReasonCode,
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReasonCode {
    RegionQuorum,
    SchedulerQuorum,
    UnknownRegions,
    StoreFailed,
    MissingFiles,
}

impl Reason {
    pub(super) fn missing_files(node: &str) -> Reason {
        let text = format!("{node} lacks a file that it needs to restart; see its log");
        Reason { code: ReasonCode::MissingFiles, text }
    }

    pub(super) fn gap() -> Reason {
        let text = "the scheduler does not know all regions yet".to_owned();
        Reason { code: ReasonCode::UnknownRegions, text }
    }
}

impl ReasonCode {
    /// Returns the code in JSON, on which scripts such as the Helm chart's updater branch.
    pub(super) fn name(self) -> &'static str {
        match self {
            ReasonCode::RegionQuorum => "region_quorum",
            ReasonCode::SchedulerQuorum => "scheduler_quorum",
            ReasonCode::UnknownRegions => "unknown_regions",
            ReasonCode::StoreFailed => "store_failed",
            ReasonCode::MissingFiles => "missing_files",
        }
    }
}

/// What one check has learned from the stores.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    stopping: Vec<u64>,
    /// Why each of these stores has given no evidence.
    failed_stores: BTreeMap<u64, String>,
    /// Set if a store fails after earlier pages have relied on it.
    late_failure: Option<Reason>,
    broken_links: BTreeSet<(u64, u64)>,
    /// The problem, if any, that each store reports for each of its replicas in the current page.
    replicas: BTreeMap<(u64, RegionId, RegionEpoch), Option<String>>,
}

impl Evidence {
    pub(super) fn new(stopping: Vec<u64>) -> Evidence {
        Evidence { stopping, ..Evidence::default() }
    }

    pub(super) fn has_failed(&self, store: u64) -> bool {
        self.failed_stores.contains_key(&store)
    }

    /// Returns the reasons against the stop, for the scheduler's `page` of regions from `start`.
    pub(super) fn judge(
        &mut self,
        start: &[u8],
        page: Vec<Region>,
        responses: Vec<(u64, Result<CheckStopResponse, String>)>,
    ) -> Vec<Reason> {
        let has_gap = page.first().is_none_or(|first| first.range.start[..] > *start)
            || page.windows(2).any(|pair| pair[0].range.end != pair[1].range.start);

        let mut regions = page;
        self.replicas.clear();
        for (store, response) in responses {
            let response = response.unwrap_or_else(|problem| {
                if !start.is_empty() && !self.stopping.contains(&store) {
                    let text = format!("store {store}: {problem}");
                    self.late_failure = Some(Reason { code: ReasonCode::StoreFailed, text });
                }
                self.failed_stores.insert(store, problem);
                CheckStopResponse::default()
            });
            for other in response.unreachable_stores.into_iter().filter(|other| *other != store) {
                self.broken_links.extend([(store, other), (other, store)]);
            }
            for replica in response.replicas {
                let region = convert::region(replica.region.unwrap_or_default());
                self.replicas.insert((store, region.id, region.epoch), replica.problem);
                regions.push(region);
            }
        }
        regions.sort_by_key(|region| (region.id, std::cmp::Reverse(region.epoch)));
        regions.dedup_by_key(|region| region.id);

        let reasons = regions.iter().filter_map(|region| self.check(region));
        let mut reasons: Vec<Reason> = reasons.take(REASONS_MAX).collect();
        reasons.extend(has_gap.then(Reason::gap));
        reasons.extend(self.late_failure.clone());
        reasons
    }

    /// Returns why `region` needs the stopping stores.
    fn check(&self, region: &Region) -> Option<Reason> {
        let is_stopping = |peer: &Peer| self.stopping.contains(&peer.store_id.0);
        if !region.peers.iter().any(is_stopping) {
            return None;
        }

        let mut live = Vec::new();
        let mut details = String::new();
        let voters = region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
        for peer in voters.filter(|peer| !is_stopping(peer)) {
            let store = peer.store_id.0;
            let problem = match self.replicas.get(&(store, region.id, region.epoch)) {
                Some(None) => {
                    live.push(store);
                    continue;
                }
                Some(Some(problem)) => problem,
                None => self
                    .failed_stores
                    .get(&store)
                    .map_or("its replica is catching up", String::as_str),
            };
            details += &format!("; store {store}: {problem}");
        }

        // Count neither end of a broken link, because either of them may become the leader.
        for &(a, b) in &self.broken_links {
            if live.contains(&a) && live.contains(&b) {
                live.retain(|store| ![a, b].contains(store));
                details += &format!("; the link between stores {a} and {b} is broken");
            }
        }

        if details.is_empty() {
            details += "; too few of its voters are on other stores";
        }
        let is_live = |peer: &Peer| live.contains(&peer.store_id.0);
        if region.has_quorum(is_live) {
            return None;
        }

        let text = format!("region {} would have no quorum{details}", region.id);
        Some(Reason { code: ReasonCode::RegionQuorum, text })
    }
}

#[cfg(test)]
mod tests {
    use proto::internal::CheckedReplica;
    use types::{PeerId, PeerRole::*, StoreId};

    use super::*;

    /// Returns a region whose peers are on the stores 1, 2 and so on.
    fn region(conf_ver: u64, roles: &[PeerRole]) -> Region {
        let peer = |(id, &role)| Peer { id: PeerId(id), store_id: StoreId(id), role };
        let peers = (1..).zip(roles).map(peer).collect();
        Region { epoch: RegionEpoch { conf_ver, version: 1 }, peers, ..Region::default() }
    }

    fn can_stop(store: u64, listed: &Region, confirmed: &[(u64, &Region)]) -> bool {
        let responses = confirmed.iter().map(|(store, region)| {
            let region = Some(convert::region_to_proto(region));
            let replicas = vec![CheckedReplica { region, problem: None }];
            (*store, Ok(CheckStopResponse { replicas, ..Default::default() }))
        });
        Evidence::new(vec![store]).judge(b"", vec![listed.clone()], responses.collect()).is_empty()
    }

    #[test]
    fn broken_link_to_a_learner_costs_no_vote() {
        let region = region(1, &[Voter, Voter, Voter, Learner]);
        let mut evidence = Evidence::new(vec![1]);
        evidence.replicas = (2..=4).map(|store| ((store, region.id, region.epoch), None)).collect();
        evidence.broken_links.insert((2, 4));
        assert_eq!(evidence.check(&region), None);
    }

    #[test]
    fn the_newest_configuration_must_confirm_a_quorum() {
        let old = &region(1, &[Voter, Voter, Voter]);
        let joint = &region(2, &[Voter, Voter, DemotingVoter, IncomingVoter]);

        assert!(can_stop(1, old, &[(2, old), (3, old)]));
        assert!(can_stop(1, old, &[(2, joint), (3, joint), (4, joint)]));
        assert!(can_stop(4, old, &[]), "the store has no replica");
        assert!(!can_stop(1, old, &[]), "no evidence");
        assert!(!can_stop(1, old, &[(2, joint), (3, joint)]), "the new voters have no majority");
        assert!(!can_stop(1, old, &[(2, joint), (3, old), (4, joint)]), "store 3 lags");
        assert!(!can_stop(4, old, &[(2, joint), (3, joint)]), "the scheduler lacks the replica");
    }
}
