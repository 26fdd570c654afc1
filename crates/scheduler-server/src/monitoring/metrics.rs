//! Cluster metrics: the number of stores and regions in each state.
//!
//! Metrics use PD's names where PD has an equivalent, so that PD's dashboards work. Values are
//! computed on each scrape. Scanning regions holds the scheduler's lock and so blocks TSO requests.
//! Regions are therefore scanned in small batches.

use std::{collections::BTreeSet, fmt, time::Duration};

use futures_util::FutureExt;
use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use rpc::monitoring::metrics::{Scale, gauges, histograms};
use scheduler::{
    Fault, LogPosition, Now, RegionInfo, Response, Scheduler, StoreFilter, StoreInfo, StoreState,
};
use scheduler_group::SchedulerHandle;
use types::{
    KeyRange, Peer, PeerRole, ReplicaOverrides, StoreId,
    health::ProblemKind,
    limits::{REGION_WEIGHT_MIN, SCHEDULER_TICK},
};

use super::store_states::{Liveness, store_liveness};
use crate::gc;

/// Number of regions scanned per batch.
pub(super) const SCAN_BATCH_SIZE: usize = 1024;

/// Collects the scheduler's metrics.
#[derive(Debug)]
pub(crate) struct ClusterMetrics {
    scheduler: SchedulerHandle,
    gc: gc::Collector,
    /// The monotonic time at which the scheduler started. For a store that has not sent a heartbeat
    /// yet, the heartbeat age is measured from this time.
    started_at: Duration,
}

/// Region counts by health condition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RegionCounts {
    all: u64,
    with_leader: u64,
    missing: u64,
    extra: u64,
    down: u64,
    pending: u64,
    with_learner: u64,
    /// Regions with a peer on a store that is being decommissioned.
    offline: u64,
    empty: u64,
    /// Regions that have no leader, or whose leader is on a store that is not connected.
    leaderless: u64,
    /// Regions in which at least half of the voters are down or disconnected.
    without_quorum: u64,
    without_intact_replica: usize,
    /// Regions whose leader reports that it makes no progress.
    stalled: usize,
    /// Regions that lack a leader, or a voter that is live and has caught up.
    degraded: u64,
}

/// The cluster-wide information needed to classify a region's health: the configured replica count,
/// and the stores that are connected or being decommissioned.
#[derive(Debug)]
struct StoreSummary {
    /// The configured number of replicas per region.
    replicas: usize,
    overrides: ReplicaOverrides,
    connected: BTreeSet<StoreId>,
    offline: BTreeSet<StoreId>,
}

impl ClusterMetrics {
    pub(crate) fn new(
        scheduler: SchedulerHandle,
        gc: gc::Collector,
        started_at: Duration,
    ) -> ClusterMetrics {
        ClusterMetrics { scheduler, gc, started_at }
    }

    /// Runs `call` on the scheduler core without waiting for durability, so the result is available
    /// immediately. Returns `None` if the call fails.
    pub(super) fn query<T>(
        &self,
        call: impl FnOnce(&mut Scheduler, Now) -> scheduler::Result<T>,
    ) -> Option<T> {
        let result = self.scheduler.submit(|scheduler, now| {
            call(scheduler, now).map(|value| Response { value, after: LogPosition::default() })
        });
        result.now_or_never()?.ok()
    }

    /// Encodes the metrics that need no store or region data: whether this member is the leader,
    /// its disk delay, and the time of the last backup.
    fn encode_member(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        // Every member exports this metric, not only the leader.
        let is_leader = f64::from(self.scheduler.check_leader().is_ok());
        gauges(
            encoder,
            "tinykv_scheduler_is_leader",
            "1 if this scheduler is the leader and serves requests, else 0",
            [(Vec::new(), is_leader)],
        )?;
        gauges(
            encoder,
            "tinykv_scheduler_disk_delay_seconds",
            "Duration of a write to this scheduler's disk if the disk is slow or hung, else 0",
            [(Vec::new(), self.scheduler.disk_delay().unwrap_or_default().as_secs_f64())],
        )?;
        gauges(
            encoder,
            "tinykv_scheduler_disk_full",
            "1 if this scheduler writes to its reserve or waits for disk space, else 0",
            [(Vec::new(), f64::from(self.scheduler.is_disk_full()))],
        )?;
        histograms(
            encoder,
            "tinykv_scheduler_lock_hold_seconds",
            "Time for which a call held the scheduler's lock, which timestamps also need",
            Scale::Micros,
            self.scheduler.lock_hold_times().iter().map(|times| (Vec::new(), times)),
        )?;
        if let Some(last_ms) = self.query(|scheduler, _| Ok(scheduler.last_backup_ms())) {
            gauges(
                encoder,
                "tinykv_backup_last_success_timestamp_seconds",
                "Unix time at which the last backup completed, or 0 if none has",
                [(Vec::new(), (last_ms.unwrap_or(0) / 1000) as f64)],
            )?;
        }
        Ok(())
    }

    /// Encodes the leader's view of the members, which includes those that Prometheus cannot find.
    fn encode_contacts(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let group =
            self.scheduler.inspect(|core| (core.raft_status(), core.state().members().clone()));
        // The `stop_on_failure` task reports the error.
        let Ok((raft, members)) = group else { return Ok(()) };

        let ages = raft.peers.iter().map(|peer| {
            let address = members.get(&peer.id).map(|it| it.address.clone()).unwrap_or_default();
            let labels = vec![("address", address), ("member", peer.id.to_string())];
            (labels, peer.ticks_since_contact as f64 * SCHEDULER_TICK.as_secs_f64())
        });
        gauges(
            encoder,
            "tinykv_scheduler_member_last_contact_seconds",
            "Time since each scheduler member last responded to this leader",
            ages,
        )
    }

    /// Encodes the progress of continuous backups and of a standby.
    fn encode_checkpoints(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let state = self.query(|scheduler, _| {
            let oldest = scheduler.backup_checkpoints().map(|(_, ts)| ts).min();
            Ok((oldest.unwrap_or_default(), scheduler.standby().value))
        });
        let Some((backup_ts, standby)) = state else { return Ok(()) };
        let standby_ms = if standby.is_fenced() { standby.checkpoint_ts.physical_ms() } else { 0 };

        gauges(
            encoder,
            "tinykv_backup_checkpoint_timestamp_seconds",
            "Unix time of the slowest continuous backup's last checkpoint, or 0 if there is none",
            [(Vec::new(), (backup_ts.physical_ms() / 1000) as f64)],
        )?;
        gauges(
            encoder,
            "tinykv_standby",
            "1 if the cluster is a read-only standby, else 0",
            [(Vec::new(), f64::from(standby.is_fenced()))],
        )?;
        gauges(
            encoder,
            "tinykv_standby_checkpoint_timestamp_seconds",
            "Unix time of the last checkpoint that this standby has replayed, or 0 if it has none",
            [(Vec::new(), (standby_ms / 1000) as f64)],
        )
    }

    /// Encodes the per-store metrics.
    fn encode_stores(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        stores: &[&StoreInfo],
        now: Duration,
    ) -> fmt::Result {
        let store_labels = |info: &StoreInfo| {
            vec![("address", info.store.address.clone()), ("store", info.store.id.to_string())]
        };

        let status = stores.iter().flat_map(|info| {
            let stats = info.stats.clone().unwrap_or_default();
            let value = move |(name, value): (&str, u64)| {
                let mut labels = store_labels(info);
                labels.push(("type", name.to_owned()));
                (labels, value as f64)
            };
            let values = [
                ("region_count", info.regions.regions),
                ("leader_count", info.regions.leaders),
                ("region_size", info.regions.region_bytes >> 20),
                ("leader_size", info.regions.leader_bytes >> 20),
                ("store_capacity", stats.capacity),
                ("store_available", stats.available),
                ("store_used", stats.used),
            ];
            values.map(value)
        });
        gauges(
            encoder,
            "pd_scheduler_store_status",
            "Region count, leader count, data size and disk space of each store",
            status,
        )?;

        let faults = stores.iter().flat_map(|info| {
            Fault::ALL.map(|fault| {
                let mut labels = store_labels(info);
                labels.push(("fault", fault.name().to_owned()));
                (labels, f64::from(info.faults.contains(&fault)))
            })
        });
        gauges(
            encoder,
            "tinykv_scheduler_store_fault",
            "1 if the store had the fault at its last heartbeat, else 0",
            faults,
        )?;

        let reports = stores.iter().map(|info| (info, info.stats.as_ref().map(|it| &it.health)));
        let speeds = reports.clone().map(|(info, report)| {
            let percent = report.and_then(|report| report.disk_speed_percent);
            (store_labels(info), percent.map_or(0.0, |percent| percent.max(1) as f64))
        });
        gauges(
            encoder,
            "tinykv_scheduler_store_disk_speed_percent",
            "Flush and compaction speed of each store relative to the other replicas, or 0 if unknown",
            speeds,
        )?;

        let limits = reports.map(|(info, report)| {
            (store_labels(info), f64::from(report.is_some_and(|report| report.limits_writes)))
        });
        gauges(
            encoder,
            "tinykv_scheduler_store_limits_writes",
            "1 if the store asked its writers to slow down at its last heartbeat, else 0",
            limits,
        )?;

        let heartbeat_ages = stores.iter().map(|info| {
            let received =
                info.last_heartbeat.map_or(self.started_at, |received| received.monotonic);
            (store_labels(info), now.saturating_sub(received).as_secs_f64())
        });
        gauges(
            encoder,
            "tinykv_scheduler_store_silence_seconds",
            "Time since the last heartbeat of each store",
            heartbeat_ages,
        )
    }

    /// Encodes the verdict on the stores and regions, and the problems that contribute to it.
    fn encode_health(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        stores: &[StoreInfo],
        regions: &RegionCounts,
    ) -> fmt::Result {
        let problems = self.query(|scheduler, now| Ok(scheduler.problems(now)));
        let Some(problems) = problems else { return Ok(()) };
        let counts = ProblemKind::ALL.iter().map(|&(kind, name)| {
            let count = problems.iter().filter(|(_, problem)| problem.kind == kind).count();
            (vec![("problem", name.to_owned())], count as f64)
        });
        gauges(
            encoder,
            "tinykv_scheduler_health_problem",
            "Number of stores with each problem, or 1 for a problem of the whole cluster",
            counts,
        )?;

        let clocks = self.query(|scheduler, now| Ok(super::clocks::report(scheduler, now)));
        let placement = self.query(|scheduler, _| health::Placement::of(scheduler));
        let mut faults = stores.iter().flat_map(|info| &info.faults);
        let is_healthy = problems.iter().all(|(_, problem)| problem.kind.is_note())
            && faults.all(|fault| health::HARMLESS_FAULTS.contains(&fault.name()))
            && !clocks.flatten().is_some_and(|clocks| clocks.is_critical())
            && placement.is_some_and(|placement| placement.is_healthy())
            && regions.degraded == 0;
        gauges(
            encoder,
            "tinykv_cluster_healthy",
            "1 if recent reports show that all stores and regions work, else 0",
            [(Vec::new(), f64::from(is_healthy))],
        )
    }

    /// Encodes the exposure that the last patrol found.
    fn encode_exposure(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let report = self.query(|scheduler, _| Ok(scheduler.placement_report().cloned()));
        let exposures = report.flatten().map(|report| report.exposures).unwrap_or_default();
        let worst = |is_avoidable: bool| {
            let matching = exposures.iter().filter(|it| it.is_avoidable == is_avoidable);
            let regions = matching.map(|exposure| exposure.regions).max().unwrap_or(0);
            (vec![("avoidable", is_avoidable.to_string())], regions as f64)
        };
        gauges(
            encoder,
            "tinykv_scheduler_regions_exposed",
            "Largest number of regions that would lose quorum if one failure domain failed",
            [true, false].map(worst),
        )
    }

    fn count_regions(&self, stores: &StoreSummary) -> RegionCounts {
        let corrupt = self.query(|scheduler, _| Ok(scheduler.regions_without_intact_replica()));
        let without_intact_replica = corrupt.unwrap_or_default().len();
        let stalled = self.query(|scheduler, now| Ok(scheduler.stalled_regions(now)));
        let stalled = stalled.unwrap_or_default().len();
        let mut regions =
            RegionCounts { without_intact_replica, stalled, ..RegionCounts::default() };
        let mut rest = KeyRange::all();
        loop {
            let part = self.query(|scheduler, _| {
                let part = scheduler.scan_regions(&rest, SCAN_BATCH_SIZE)?.value;
                let learners: Vec<_> =
                    part.iter().map(|it| scheduler.desired_learners(it)).collect();
                Ok((part, learners))
            });
            let Some((part, learners)) = part else { return regions };
            for (info, learners) in part.iter().zip(learners) {
                regions.count(info, learners, stores);
            }
            match part.last().map(|last| last.region.range.end.clone()) {
                Some(end) if !end.is_empty() => rest.start = end,
                _ => return regions,
            }
        }
    }
}

impl RegionCounts {
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        gauges(
            encoder,
            "pd_regions_status",
            "Number of regions in each abnormal state",
            [
                (type_label("miss-peer-region-count"), self.missing as f64),
                (type_label("extra-peer-region-count"), self.extra as f64),
                (type_label("down-peer-region-count"), self.down as f64),
                (type_label("pending-peer-region-count"), self.pending as f64),
                (type_label("learner-peer-region-count"), self.with_learner as f64),
                (type_label("offline-peer-region-count"), self.offline as f64),
                (type_label("empty-region-count"), self.empty as f64),
            ],
        )?;

        gauges(
            encoder,
            "tinykv_scheduler_regions_unavailable",
            "Number of regions that cannot serve reads or writes, by cause",
            [
                (vec![("missing", "leader".to_owned())], self.leaderless as f64),
                (vec![("missing", "majority".to_owned())], self.without_quorum as f64),
                (vec![("missing", "progress".to_owned())], self.stalled as f64),
                (
                    vec![("missing", "intact_replica".to_owned())],
                    self.without_intact_replica as f64,
                ),
            ],
        )
    }

    /// Counts a region whose rules ask for `learners` learners.
    fn count(&mut self, info: &RegionInfo, learners: usize, stores: &StoreSummary) {
        let StoreSummary { replicas, overrides, connected, offline } = stores;
        let replicas = overrides.replicas(&info.region.range, *replicas);

        let is_down = |peer: &Peer| info.down_peers.iter().any(|(down, _)| down.id == peer.id);
        let is_live = |peer: &Peer| connected.contains(&peer.store_id) && !is_down(peer);
        let mut voters = 0;
        let mut live_voters = 0;
        for peer in info.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner) {
            voters += 1;
            live_voters += usize::from(is_live(peer));
        }
        let has_leader = info.leader.is_some_and(|leader| connected.contains(&leader.store_id));
        let is_degraded = !has_leader
            || live_voters < replicas.min(connected.len().saturating_sub(offline.len()))
            || info.pending_peers.iter().any(|peer| peer.role != PeerRole::Learner);

        for (counter, applies) in [
            (&mut self.all, true),
            (&mut self.degraded, is_degraded),
            (&mut self.with_leader, info.leader.is_some()),
            (&mut self.missing, info.region.peers.len() < replicas + learners),
            (&mut self.extra, info.region.peers.len() > replicas + learners),
            // A hibernated region may not report the peer on a disconnected store as down.
            (&mut self.down, !info.down_peers.is_empty() || live_voters < voters),
            (&mut self.pending, !info.pending_peers.is_empty()),
            (&mut self.with_learner, info.region.peers.len() > voters + learners),
            (
                &mut self.offline,
                info.region.peers.iter().any(|peer| offline.contains(&peer.store_id)),
            ),
            (&mut self.empty, info.approximate_size <= REGION_WEIGHT_MIN),
            (&mut self.leaderless, !has_leader),
            (&mut self.without_quorum, !info.region.has_quorum(is_live)),
        ] {
            *counter += u64::from(applies);
        }
    }
}

/// Returns a label set with `type` set to `name`.
fn type_label(name: &str) -> Vec<(&'static str, String)> {
    vec![("type", name.to_owned())]
}

impl Collector for ClusterMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        self.encode_member(&mut encoder)?;
        self.encode_contacts(&mut encoder)?;
        self.encode_checkpoints(&mut encoder)?;
        super::gc::encode(self, &self.gc, &mut encoder)?;
        let result = self.query(|scheduler, now| {
            let stores = scheduler.all_stores(StoreFilter::All)?.value;
            let replicas = scheduler.cluster_config()?.value.max_peer_count;
            let overrides = scheduler.replica_overrides().clone();
            Ok((stores, replicas, overrides, scheduler.schedule_config().clone(), now.monotonic))
        });
        // The query fails if the cluster is not bootstrapped yet, or if this member is not the
        // active leader. Omit the cluster metrics in that case. If the scheduler itself has failed,
        // the `stop_on_failure` task reports the error.
        let Some((stores, replicas, overrides, config, now)) = result else { return Ok(()) };
        let liveness_by_store: Vec<(&StoreInfo, Liveness)> = stores
            .iter()
            .map(|info| (info, store_liveness(info, &config, self.started_at, now)))
            .collect();
        let in_service = |info: &StoreInfo| info.store.state == StoreState::Up;
        let is_connected = |(info, liveness): &&(&StoreInfo, Liveness)| {
            info.store.state != StoreState::Tombstone && *liveness == Liveness::Connected
        };
        let connected =
            liveness_by_store.iter().filter(is_connected).map(|(info, _)| info.store.id).collect();
        let in_state = |state| stores.iter().filter(move |info| info.store.state == state);
        let offline = in_state(StoreState::Offline).map(|info| info.store.id).collect();
        let replicas = usize::try_from(replicas).unwrap_or(usize::MAX);
        let regions = self.count_regions(&StoreSummary { replicas, overrides, connected, offline });

        let count_in_service = |expected: Liveness| {
            liveness_by_store
                .iter()
                .filter(|(info, liveness)| in_service(info) && *liveness == expected)
                .count() as f64
        };
        let non_tombstone = stores.iter().filter(|info| info.store.state != StoreState::Tombstone);
        let disks = non_tombstone.clone().filter_map(|info| info.stats.as_ref());
        let sum_bytes =
            |of: fn(&scheduler::StoreStats) -> u64| disks.clone().map(of).sum::<u64>() as f64;
        let low_space_count = disks.clone().filter(|stats| config.is_low_on_space(stats)).count();
        gauges(
            &mut encoder,
            "pd_cluster_status",
            "Number of stores in each state, number of regions and leaders, and total disk space \
             in bytes",
            [
                (type_label("store_up_count"), count_in_service(Liveness::Connected)),
                (type_label("store_disconnected_count"), count_in_service(Liveness::Disconnected)),
                (type_label("store_down_count"), count_in_service(Liveness::Down)),
                (type_label("store_offline_count"), in_state(StoreState::Offline).count() as f64),
                (
                    type_label("store_tombstone_count"),
                    in_state(StoreState::Tombstone).count() as f64,
                ),
                (type_label("store_low_space_count"), low_space_count as f64),
                (type_label("region_count"), regions.all as f64),
                (type_label("leader_count"), regions.with_leader as f64),
                (type_label("storage_capacity"), sum_bytes(|stats| stats.capacity)),
                (type_label("storage_size"), sum_bytes(|stats| stats.used)),
            ],
        )?;
        regions.encode(&mut encoder)?;
        self.encode_exposure(&mut encoder)?;
        self.encode_health(&mut encoder, &stores, &regions)?;
        self.encode_stores(&mut encoder, &non_tombstone.collect::<Vec<_>>(), now)
    }
}

#[cfg(test)]
mod tests {
    use types::PeerId;

    use super::*;

    #[test]
    fn counts_regions_by_health_condition() {
        let region = |stores: &[u64], leader: Option<u64>, down: &[u64]| {
            let peer =
                |id: &u64| Peer { id: PeerId(*id), store_id: StoreId(*id), ..Peer::default() };
            let mut info =
                RegionInfo { leader: leader.as_ref().map(peer), ..RegionInfo::default() };
            info.region.peers = stores.iter().map(peer).collect();
            info.down_peers = down.iter().map(|id| (peer(id), 9)).collect();
            info
        };
        let stores = StoreSummary {
            replicas: 3,
            overrides: ReplicaOverrides::default(),
            connected: [1, 2, 3].map(StoreId).into(),
            offline: [StoreId(5)].into(),
        };

        let mut regions = RegionCounts::default();
        for info in [
            region(&[1, 2, 3], Some(1), &[]),
            region(&[1, 2, 3], Some(1), &[3]),
            region(&[1, 2], Some(2), &[]),
            region(&[1, 4, 5], Some(4), &[]),
            region(&[1, 2, 3], None, &[]),
        ] {
            regions.count(&info, 0, &stores);
        }
        let mut with_lasting_learner = region(&[1, 2, 3, 4], Some(1), &[]);
        with_lasting_learner.region.peers[3].role = PeerRole::Learner;
        regions.count(&with_lasting_learner, 1, &stores);

        let expected = RegionCounts {
            all: 6,
            with_leader: 5,
            missing: 1,
            down: 2,
            offline: 1,
            empty: 6,
            leaderless: 2,
            degraded: 2,
            without_quorum: 1,
            ..RegionCounts::default()
        };
        assert_eq!(regions, expected);
    }

    #[test]
    fn joint_configuration_needs_a_majority_of_both_voter_sets() {
        // The voters change from {1, 2, 3} to {1, 2, 4}.
        let roles =
            [PeerRole::Voter, PeerRole::Voter, PeerRole::DemotingVoter, PeerRole::IncomingVoter];
        let mut info = RegionInfo::default();
        for (id, role) in (1..).zip(roles) {
            info.region.peers.push(Peer { id: PeerId(id), store_id: StoreId(id), role });
        }

        for (connected, without_quorum) in [([1, 2], 0), ([1, 3], 1), ([1, 4], 1), ([3, 4], 1)] {
            let stores = StoreSummary {
                replicas: 3,
                overrides: ReplicaOverrides::default(),
                connected: connected.map(StoreId).into(),
                offline: BTreeSet::new(),
            };
            let mut regions = RegionCounts::default();
            regions.count(&info, 0, &stores);
            assert_eq!(regions.without_quorum, without_quorum, "{connected:?}");
        }
    }
}
