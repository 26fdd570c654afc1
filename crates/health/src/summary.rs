//! Reduces any number of regions to the counts that the health evaluation needs.
//!
//! The scheduler has the regions, but only the observer knows which stores it can reach. The
//! observer therefore sends its [`ImpairedStores`], and the scheduler runs the [`Summarizer`].

use std::collections::{BTreeMap, BTreeSet};

use client::RegionInfo;
use scheduler::{Now, Scheduler, StoreFilter};
use serde::{Deserialize, Serialize};
use types::{Bytes, Peer, PeerRole, ReplicaOverrides, StoreId, limits::DISK_RESERVE_BYTES};

use crate::{
    ClusterSnapshot, RegionCounts,
    evaluate::{has_leader, has_quorum, live_voters},
    machines::Machines,
    quorum::QuorumLoss,
};

const EXAMPLES_MAX: usize = 16;

/// The number of lagging regions that a summary names. They take about 80 KB.
const LAGGING_MAX: usize = 4096;

/// The response to `GET /pd/api/v1/regions/summary`. Fields may be added, but not renamed or removed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RegionSummary {
    pub(crate) counts: RegionCounts,
    pub(crate) stores: BTreeMap<u64, StoreCounts>,
    /// For each host, the number of regions that would lose quorum if the host failed.
    pub(crate) machines: BTreeMap<String, usize>,
    /// The regions that have no quorum on the available stores.
    pub(crate) unreachable_quorums: QuorumLoss,
    /// The regions that have no quorum on the surviving stores.
    pub(crate) lost_quorums: QuorumLoss,
    unavailable_examples: Vec<u64>,
    /// The first regions with a pending or down peer, each with the stores of its lagging voters.
    lagging: BTreeMap<u64, Vec<u64>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoreCounts {
    pub(crate) replicas: usize,
    pub(crate) leaders: usize,
    /// The voters that cannot contribute to a quorum yet. Always 0 for an unavailable store.
    pub(crate) lagging_voters: usize,
}

/// The stores that an observer has found impaired.
#[derive(Clone, Debug, Default)]
pub struct ImpairedStores {
    /// The stores that the observer cannot use.
    pub unavailable: BTreeSet<StoreId>,
    /// The stores that are known not to run.
    pub lost: BTreeSet<StoreId>,
    /// The stores that accept no new data.
    pub full: BTreeSet<StoreId>,
}

/// The health of one region. A [`RegionSummary`] counts the regions with each of these conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionHealth {
    /// Whether the region has no leader, no quorum or no intact replica, or makes no progress.
    pub is_unavailable: bool,
    /// Whether full disks keep the region from accepting new data.
    pub is_read_only: bool,
    /// The number of voters that respond.
    pub live_replicas: usize,
    /// The configured number of replicas, capped at the number of stores.
    pub expected_replicas: usize,
}

/// Builds a [`RegionSummary`] from regions in key order.
#[derive(Debug, Default)]
pub struct Summarizer {
    available: BTreeSet<StoreId>,
    surviving: BTreeSet<StoreId>,
    writable: BTreeSet<StoreId>,
    full: BTreeSet<StoreId>,
    machines: Machines,
    replicas: usize,
    overrides: ReplicaOverrides,
    /// The regions that cannot serve requests even if their stores are running.
    blocked: BTreeSet<u64>,
    /// The end key of the previous region. `None` after a region with no upper bound.
    previous_end: Option<Bytes>,
    summary: RegionSummary,
}

impl RegionSummary {
    /// Discounts the regions that did not lag `before`, and returns the regions that still lag, or
    /// `None` if they are too many to name. Followers are pending for a moment after each split and
    /// leader transfer, so a busy cluster always has some.
    pub(crate) fn keep_lasting_lag(
        &mut self,
        before: Option<&BTreeSet<u64>>,
    ) -> Option<BTreeSet<u64>> {
        let is_complete = self.lagging.len() < LAGGING_MAX;
        let mut lasting = BTreeSet::new();
        for (region, stores) in &self.lagging {
            // A peer that is down now is pending once it returns.
            if stores.is_empty() || before.is_none_or(|before| before.contains(region)) {
                lasting.insert(*region);
                continue;
            }
            for store in stores {
                let counts = self.stores.entry(*store).or_default();
                counts.lagging_voters = counts.lagging_voters.saturating_sub(1);
            }
        }
        is_complete.then_some(lasting)
    }
}

impl RegionHealth {
    /// Returns whether the region has fewer live replicas than expected.
    pub fn is_under_replicated(&self) -> bool {
        self.live_replicas < self.expected_replicas
    }

    /// Returns the name of the region's worst condition, if it has any.
    pub fn problem(&self) -> Option<&'static str> {
        if self.is_unavailable {
            Some("unavailable")
        } else if self.is_read_only {
            Some("read-only")
        } else {
            self.is_under_replicated().then_some("under-replicated")
        }
    }
}

impl ImpairedStores {
    /// Classifies the stores of `snapshot`, except for tombstones.
    pub fn of(snapshot: &ClusterSnapshot) -> ImpairedStores {
        let full = snapshot.stores.iter().filter(|(store, stats)| {
            snapshot.faults.has(store.id, "disk_full")
                || (stats.capacity >= DISK_RESERVE_BYTES && stats.available < DISK_RESERVE_BYTES)
        });
        let all = snapshot.registered_stores();
        ImpairedStores {
            unavailable: &all - &snapshot.available_stores(),
            lost: &all - &snapshot.surviving(),
            full: full.map(|(store, _)| store.id).collect(),
        }
    }

    /// Returns the path and query with which to request the summary.
    pub fn summary_path(&self) -> String {
        let [unavailable, lost, full] = [&self.unavailable, &self.lost, &self.full]
            .map(|ids| ids.iter().map(StoreId::to_string).collect::<Vec<_>>().join(","));
        format!("/pd/api/v1/regions/summary?unavailable={unavailable}&lost={lost}&full={full}")
    }
}

impl Summarizer {
    /// Starts a summary on the observer's side.
    pub fn for_snapshot(snapshot: &ClusterSnapshot) -> Summarizer {
        let faults = &snapshot.faults;
        let blocked = faults.stalled_regions.iter().chain(&faults.regions_without_intact_replica);
        Summarizer {
            machines: snapshot.machines(),
            replicas: snapshot.replicas,
            overrides: snapshot.replica_overrides.clone(),
            blocked: blocked.copied().collect(),
            ..Summarizer::new(&snapshot.registered_stores(), &ImpairedStores::of(snapshot))
        }
    }

    /// Starts a summary on the scheduler leader.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn for_scheduler(
        scheduler: &Scheduler,
        now: Now,
        impaired: &ImpairedStores,
    ) -> scheduler::Result<Summarizer> {
        let stores = scheduler.all_stores(StoreFilter::ExceptTombstone)?.value;
        let up = stores.iter().filter(|info| info.store.state == scheduler::StoreState::Up);
        let corrupt = scheduler.regions_without_intact_replica();
        Ok(Summarizer {
            machines: Machines::of(up.map(|info| (info.store.id, info.store.address.as_str()))),
            replicas: scheduler.cluster_config()?.value.max_peer_count as usize,
            overrides: scheduler.replica_overrides().clone(),
            blocked: scheduler.stalled_regions(now).iter().chain(&corrupt).map(|id| id.0).collect(),
            ..Summarizer::new(&stores.iter().map(|info| info.store.id).collect(), impaired)
        })
    }

    fn new(stores: &BTreeSet<StoreId>, impaired: &ImpairedStores) -> Summarizer {
        let available = stores - &impaired.unavailable;
        Summarizer {
            writable: &available - &impaired.full,
            available,
            surviving: stores - &impaired.lost,
            full: impaired.full.clone(),
            previous_end: Some(Bytes::new()),
            ..Summarizer::default()
        }
    }

    /// Evaluates a region without counting it.
    pub fn health_of(&self, info: &RegionInfo) -> RegionHealth {
        let is_quorate = has_quorum(info, &self.available);
        let configured = self.overrides.replicas(&info.region.range, self.replicas);
        RegionHealth {
            is_unavailable: !has_leader(info, &self.available)
                || !is_quorate
                || self.blocked.contains(&info.region.id.0),
            is_read_only: info.leader.is_some_and(|leader| self.full.contains(&leader))
                || (is_quorate && !has_quorum(info, &self.writable)),
            live_replicas: live_voters(info, &self.available),
            expected_replicas: configured.min(self.machines.stores()),
        }
    }

    /// Counts the next region.
    pub fn add(&mut self, info: &RegionInfo) {
        let health = self.health_of(info);
        let Summarizer { available, summary, .. } = self;
        let id = info.region.id.0;
        let range = &info.region.range;
        let follows_gap = self.previous_end.as_ref().is_some_and(|end| *end < range.start);
        self.previous_end = Some(range.end.clone()).filter(|end| !end.is_empty());

        let counts = &mut summary.counts;
        counts.count += 1;
        counts.leaderless += usize::from(!has_leader(info, available));
        counts.unavailable += usize::from(health.is_unavailable);
        counts.read_only += usize::from(health.is_read_only);
        counts.under_replicated += usize::from(health.is_under_replicated());
        counts.on_one_machine += usize::from(self.machines.check_region(info));
        counts.unknown_ranges += usize::from(follows_gap);

        if health.is_unavailable && !has_quorum(info, available) {
            summary.unreachable_quorums.add(info, available);
        }
        // A replaced store is lost even while its last heartbeat is recent.
        summary.lost_quorums.add(info, &self.surviving);
        if health.is_unavailable && summary.unavailable_examples.len() < EXAMPLES_MAX {
            summary.unavailable_examples.push(id);
        }

        // A pending learner is usually still waiting for its data.
        let is_empty = |peer: &&Peer| peer.role == PeerRole::Learner && info.pending.contains(peer);
        for peer in info.region.peers.iter().filter(|peer| !is_empty(peer)) {
            summary.stores.entry(peer.store_id.0).or_default().replicas += 1;
        }
        if let Some(leader) = info.leader {
            summary.stores.entry(leader.0).or_default().leaders += 1;
        }

        let mut lagging = Vec::new();
        for peer in &info.pending {
            if peer.role != PeerRole::Learner && available.contains(&peer.store_id) {
                summary.stores.entry(peer.store_id.0).or_default().lagging_voters += 1;
                lagging.push(peer.store_id.0);
            }
        }
        if (!lagging.is_empty() || !info.down.is_empty()) && summary.lagging.len() < LAGGING_MAX {
            summary.lagging.insert(id, lagging);
        }
    }

    /// Returns the summary of all added regions.
    pub fn finish(mut self) -> RegionSummary {
        self.summary.counts.unknown_ranges += usize::from(self.previous_end.is_some());
        RegionSummary { machines: self.machines.at_risk, ..self.summary }
    }
}

/// Converts a region of the scheduler to the form in which clients see it.
pub fn region_info(known: &scheduler::RegionInfo) -> RegionInfo {
    let mut info =
        RegionInfo::new(known.region.clone(), known.leader.map(|leader| leader.store_id));
    info.down = known.down_peers.iter().map(|(peer, _)| *peer).collect();
    info.pending.clone_from(&known.pending_peers);
    info
}

#[cfg(test)]
mod tests {
    use types::{Region, RegionId};

    use super::*;

    /// Summarizes leaderless regions that each have a lagging voter on store 0.
    fn lagging(ids: std::ops::Range<u64>) -> RegionSummary {
        let mut summarizer = Summarizer::new(&[StoreId(0)].into(), &ImpairedStores::default());
        for id in ids {
            let region = Region { id: RegionId(id), ..Region::default() };
            let pending = vec![Peer::default()];
            let mut info = RegionInfo::new(region, None);
            info.pending = pending;
            summarizer.add(&info);
        }
        summarizer.finish()
    }

    #[test]
    fn only_regions_that_lag_in_every_snapshot_stay_pending() {
        let before = lagging(1..3).keep_lasting_lag(None);
        let mut summary = lagging(2..4);
        assert_eq!(summary.keep_lasting_lag(before.as_ref()), Some([2].into()));
        assert_eq!(summary.stores[&0].lagging_voters, 1);
    }

    #[test]
    fn summary_stays_small_and_exact_if_all_regions_are_unhealthy() {
        let mut summary = lagging(0..300_000);
        assert!(serde_json::to_vec(&summary).unwrap().len() < 100_000);
        assert_eq!(summary.keep_lasting_lag(None), None);
        assert_eq!([summary.counts.unavailable, summary.stores[&0].lagging_voters], [300_000; 2]);
    }
}
