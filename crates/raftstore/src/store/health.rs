//! Summarizes a store's health for its driver and for the other stores, and admits writes by it.
//!
//! - `watchdog.rs` finds the replicas that make no progress.
//! - `prober.rs` tests leaders that no client uses.
//! - `slow_disk.rs` compares the disk with those of the other replicas.
//! - `leader_shedding.rs` moves leaders away from an impaired store or replica.
//! - `repair.rs` rebuilds corrupt replicas.
//! - `removal_guard.rs` protects the last intact replica of a region.

pub(super) mod leader_shedding;
pub(super) mod prober;
mod removal_guard;
pub(super) mod repair;
pub(super) mod slow_disk;
pub(super) mod watchdog;

use types::{
    PeerId, PeerRole, RegionError, RegionId, StoreId,
    health::{APPLIER_BACKLOG, APPLIER_BEHIND, HUNG_WRITE, Problem, STALL_THRESHOLD},
};

use self::slow_disk::PeerDisk;
use super::{Context, DiskSpace, Store, WriteLimits, write::rates::StoreState};
use crate::{config::whole_ticks, message::StoreStatus, peer::Peer};

/// The maximum number of corrupt regions that a store lists.
const LISTED_REGIONS_MAX: usize = 256;

/// A store's own view of its health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreHealth {
    /// The number of ticks so far. If it stops growing, the other fields are stale.
    pub ticks: u64,
    /// The number of times that a follower has timed out and started an election.
    pub elections: u64,
    /// The replicas, probes and resolved timestamps that make no progress.
    pub problems: Vec<Problem>,
    /// The first 256 regions whose replica is corrupt.
    pub corrupt_regions: Vec<RegionId>,
    /// The number of corrupt replicas.
    pub corrupt_count: usize,
    /// The number of corrupt replicas that were rebuilt since the store started.
    pub rebuilt_replicas: u64,
    /// The number of snapshots of which bytes have arrived recently.
    pub receiving_snapshots: usize,
    /// The stores that share a region with this store, and do not respond.
    pub unreachable_stores: Vec<StoreId>,
    /// The last round trip to each store that shares a region with this store, in whole ticks.
    pub round_trip_ticks: Vec<(StoreId, u64)>,
    /// The size of the Raft log's files.
    pub log_bytes: u64,
    /// The size of the entries that wait in memory for the applier.
    pub apply_backlog_bytes: u64,
    /// The number of ticks for which the oldest of those entries has waited.
    pub apply_stalled_ticks: u64,
    /// Whether the store takes no writes until it has persisted or applied more of its log.
    pub is_backlogged: bool,
    /// See [`types::HealthReport::is_disk_slow`].
    pub is_disk_slow: bool,
    /// See [`types::HealthReport::disk_speed_percent`].
    pub disk_speed_percent: Option<u64>,
    /// See [`types::HealthReport::limits_writes`].
    pub limits_writes: bool,
    /// Whether another store reports [`StoreStatus::has_light_clients`].
    pub others_have_light_clients: bool,
    /// The limits that admission control should apply.
    pub write_limits: WriteLimits,
    /// The bytes per second that those limits allow in total.
    pub write_limit: Option<u64>,
}

impl<A> Store<A> {
    /// Returns the store's health as of the last tick.
    pub fn health(&self) -> StoreHealth {
        let mut problems = self.watchdog.problems().to_vec();
        problems.extend(self.prober.problem(&self.cx));
        problems.extend(self.resolver.problem(&self.cx));

        let partners = self.hibernator.partner_stores();
        let mut others = self.cx.links.reachable_statuses(&self.cx.config, self.cx.ticks);
        StoreHealth {
            elections: self.elections,
            ticks: self.cx.ticks,
            problems,
            corrupt_regions: self.local_status.corrupt_regions.clone(),
            corrupt_count: self.repairs.corrupt.len(),
            rebuilt_replicas: self.repairs.rebuilt,
            receiving_snapshots: self.watchdog.receiving_snapshots(),
            unreachable_stores: self.cx.links.down_stores(&self.cx.config, self.cx.ticks, partners),
            round_trip_ticks: self.cx.links.round_trips(),
            log_bytes: self.cx.log.statistics().disk_bytes,
            apply_backlog_bytes: self.apply_queue.bytes() as u64,
            apply_stalled_ticks: self.apply_queue.delay(self.cx.ticks),
            is_backlogged: self.backlog.is_backlogged(),
            is_disk_slow: self.slow_disk.is_slow(),
            disk_speed_percent: self.slow_disk.speed_percent(&self.rates.engine),
            limits_writes: self.rates.engine.limit.is_some(),
            others_have_light_clients: others.any(|(_, status)| status.has_light_clients),
            write_limits: self.rates.limits(),
            write_limit: self.rates.limit(),
        }
    }

    /// Returns [`StoreHealth::write_limits`].
    pub fn write_limits(&self) -> WriteLimits {
        self.rates.limits()
    }

    /// Checks the store's health, and reacts to its own and the other stores' problems.
    pub(super) fn tick_health(&mut self) {
        self.apply_queue.tick(&self.cx, &self.merger, self.regions.installing_count() > 0);
        self.backlog.tick(&mut self.cx, !self.unpersisted.is_empty());
        self.tick_repairs();
        self.tick_disk();
        self.fetcher.tick(self.rates.limit());
        self.publish_status();

        self.send_echoes();
        self.cx.links.tick(&self.cx.config, self.cx.ticks);
        self.full_followers.tick(&mut self.cx);
        self.shed_leaders();

        self.watchdog.tick(&mut self.cx);
        self.tick_prober();
    }

    /// Compares the disk with those of the other replicas, and updates the write limits.
    fn tick_disk(&mut self) {
        let Context { config, links, ticks, .. } = &self.cx;
        let describe = |store| {
            let status = links.status(store);
            PeerDisk {
                shared_bytes: self.rates.shared_bytes(store),
                load: status.and_then(|status| status.write_load),
                speed: status.and_then(|status| status.disk_speed),
                fsync_latency: status.map(|status| status.fsync_latency).unwrap_or_default(),
            }
        };
        let mut peers: Vec<_> = links.reachable_stores(config, *ticks).map(describe).collect();
        self.slow_disk.tick(&self.rates.engine, self.rates.load(), &mut peers);

        // A store that must keep its leaders cannot afford to fall behind.
        let floor = self.slow_disk.floor(&self.rates.engine);
        let floor = floor.filter(|_| !self.shedding.is_eviction_off);
        let is_compared = self.slow_disk.is_slow() || !self.slow_disk.announced_latency().is_zero();
        let is_behind = self.local_status.is_applier_behind;
        self.rates.tick(&self.cx, StoreState { floor, is_behind, is_compared });
    }

    pub(super) fn publish_status(&mut self) {
        let is_backlogged = self.backlog.is_backlogged();
        let lag = self.apply_queue.lag(self.cx.ticks);
        let lag_max = if self.shedding.is_eviction_off { HUNG_WRITE } else { APPLIER_BACKLOG };
        let is_stuck = is_backlogged || lag > whole_ticks(lag_max);

        let corrupt = self.repairs.corrupt.iter().copied();
        let mut status = StoreStatus {
            disk_space: self.disk_space,
            is_backlogged,
            avoids_leaders: self.shedding.is_requested || is_stuck,
            corrupt_regions: corrupt.take(LISTED_REGIONS_MAX).collect(),
            has_light_clients: self.local_status.has_light_clients,
            is_applier_behind: lag > whole_ticks(APPLIER_BEHIND),
            fsync_latency: self.slow_disk.announced_latency(),
            ..StoreStatus::default()
        };
        self.rates.announce(&self.local_status, &mut status);
        self.send_status(status);
    }

    /// Returns whether a region has lost voters, and needs all the others for its quorum. The
    /// `recipient` of a snapshot counts as lost.
    pub fn lacks_redundancy(&self, region_id: RegionId, recipient: PeerId) -> bool {
        let Context { config, links, peers, ticks, .. } = &self.cx;
        let Some(leader) = peers.get(&region_id) else { return false };
        let voters = || leader.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
        let is_up = |store| store == config.store_id || links.is_reachable(config, *ticks, store);

        let working = voters().filter(|peer| peer.id != recipient && is_up(peer.store_id)).count();
        working < voters().count() && working <= voters().count() / 2 + 1
    }

    /// Checks that a requested transferee could serve as soon as it leads. It must first apply its log.
    pub(super) fn check_transferee(&self, leader: &Peer, to: PeerId) -> Result<(), RegionError> {
        let status = leader.find(to.0).and_then(|member| self.cx.links.status(member.store_id));
        if leader.is_leader() && status.is_some_and(|status| status.is_applier_behind) {
            return Err(leader.busy(&format!("peer {to} has not applied its log")));
        }
        Ok(())
    }

    /// Checks that a leader and a quorum of its followers have room for a request that needs the
    /// space level `required`. Only writes need any.
    pub(super) fn check_capacity(
        &mut self,
        region_id: RegionId,
        required: DiskSpace,
    ) -> Result<(), RegionError> {
        let leader = self.cx.peers.get(&region_id).filter(|peer| peer.is_leader());
        let Some(leader) = leader.filter(|_| required > DiskSpace::None) else { return Ok(()) };

        if self.disk_space < required {
            // Clients give up on `DiskFull`, but the next leader will accept this write.
            if self.has_successor_with_space(leader, required) {
                return Err(leader.busy("the store is low on disk space, and moves its leaders"));
            }
            return Err(RegionError::DiskFull {
                store: self.cx.config.store_id,
                region: region_id,
            });
        }
        if self.backlog.is_backlogged() {
            return Err(leader.busy("the store has a Raft log backlog"));
        }

        // Commits and rollbacks are exempt, because they release locks.
        let delay = self.apply_queue.delay(self.cx.ticks);
        if required == DiskSpace::Sufficient && delay > whole_ticks(STALL_THRESHOLD) {
            return Err(leader.busy("the storage engine cannot keep up with writes"));
        }

        self.full_followers.admit(&self.cx, leader, required)
    }
}
