//! Computes the verdict of `tinykv status` with the production code, and passes it to
//! [`check::health`]. The canary in `clients` supplies the experience of clients.

use std::{collections::BTreeMap, time::Duration};

use check::health::RECOVERY_MAX;
use client::{ClusterState, MemberInfo, StoreInfo, StoreState, StoreStats};
use health::{
    ClusterSnapshot, Faults, Health, Placement, ReportedProblem, StoreFaults, region_info,
};
use runtime::Rng;
use scheduler::StoreFilter;

use super::{members::CLUSTER, world::World};
use crate::{
    checker::Verdict,
    counts::{count, count_by},
    swarm::SECOND,
    world::{MachineId, Time},
};

/// For how long `status` retries, so that a split or an election is no alarm.
const RETRY_TIME: Time = 5 * SECOND;

/// For how long `status` waits for a timestamp.
const TIMESTAMP_TIMEOUT: Time = 10 * SECOND;

/// The number of healthy verdicts in a row that confirm a recovery.
const CONFIRMATIONS: u64 = 3;

/// The share of runs that instead watch the idle cluster beyond [`RECOVERY_MAX`], in case its
/// evidence goes stale.
const LONG_WATCH_PROBABILITY: f64 = 0.05;

/// The admin who asks for the verdict once a second.
#[derive(Debug)]
pub(super) struct Status {
    healthy_at: Time,
    confirmations_min: u64,
    /// The number of healthy verdicts in a row. `None` until all repairs have ended.
    confirmations: Option<u64>,
    /// The lowest number of peers on wiped stores since the replicas converged.
    lost_peers: usize,
}

impl Status {
    pub(super) fn new(mut rng: Rng) -> Status {
        let watch = if rng.chance(LONG_WATCH_PROBABILITY) { RECOVERY_MAX.as_secs() } else { 0 };
        Status {
            healthy_at: 0,
            confirmations_min: CONFIRMATIONS + watch,
            confirmations: None,
            lost_peers: 0,
        }
    }

    /// Computes and checks a verdict.
    pub(super) fn check(&mut self, world: &mut World) -> Verdict {
        world.probe_timestamp();
        let snapshot = world.cluster_snapshot();
        let problems = match &snapshot {
            Some(snapshot) => {
                Health::of(snapshot).problems.into_iter().map(|it| it.message).collect()
            }
            None => vec!["the scheduler does not respond".to_owned()],
        };
        world.trace.line(world.now(), || format!("status: {problems:?}"));

        let now = Duration::from_micros(world.now());
        if problems.is_empty() {
            self.healthy_at = world.now();
            self.confirmations = self.confirmations.map(|count| count + 1);
        } else if world.now() <= self.healthy_at + RETRY_TIME
            && snapshot.as_ref().is_none_or(health::is_settling)
        {
            return Ok(());
        } else {
            self.confirmations = self.confirmations.map(|_| 0);
            count_by("outages_reported", u64::from(world.harness.health.is_outage(now)));
        }
        world.harness.health.on_verdict(now, &problems)
    }

    /// Starts the time within which the verdict must become healthy.
    pub(super) fn on_repaired(&mut self, world: &mut World) {
        self.confirmations = Some(0);
        self.lost_peers = world.lost_peers();
        let now = Duration::from_micros(world.now());
        world.harness.health.allow_alarms();
        world.harness.health.on_repaired(now);
    }

    /// Returns true if a peer of a wiped store has been replaced since [`Status::on_repaired`].
    /// The repair was then still in progress, and the verdict was right to report it.
    pub(super) fn was_repairing(&self, world: &World) -> bool {
        self.is_repaired() && self.lost_peers > 0 && world.lost_peers() < self.lost_peers
    }

    pub(super) fn is_repaired(&self) -> bool {
        self.confirmations.is_some()
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmations >= Some(self.confirmations_min)
    }

    /// Allows new faults after a confirmed recovery.
    pub(super) fn reset(&mut self, world: &mut World) {
        count("recoveries_reported");
        self.postpone(world);
    }

    /// Requires no healthy verdict until the next repair.
    pub(super) fn postpone(&mut self, world: &mut World) {
        self.confirmations = None;
        world.harness.health.allow_alarms();
    }
}

impl World {
    /// Returns the machines on which a request for `key` can depend: the scheduler members, which
    /// route it, and the peers that any running replica of the key knows.
    pub(super) fn machines_serving(&self, key: &[u8]) -> Vec<MachineId> {
        let replicas = self.stores().flat_map(|(_, _, process)| process.store.regions());
        let peers = replicas.filter(|it| it.range.contains(key)).flat_map(|it| &it.peers);
        let stores = peers.filter_map(|peer| self.harness.machine_of(peer.store_id));
        stores.chain(self.harness.schedulers()).collect()
    }

    /// Returns the number of peers that the scheduler knows on wiped stores.
    fn lost_peers(&self) -> usize {
        let regions = self.scheduler_regions();
        let peers = regions.iter().flat_map(|known| &known.region.peers);
        peers.filter(|peer| self.harness.machine_of(peer.store_id).is_none()).count()
    }

    /// Follows the remedy that `status` gives for a store whose disk is lost.
    pub(super) fn decommission_wiped_stores(&mut self) {
        let current = self.harness.stores.clone();
        self.call_scheduler(Box::new(move |core, _| {
            let known = core.all_stores(StoreFilter::ExceptTombstone).ok()?.value;
            for info in known.iter().filter(|info| !current.contains(&info.store.id)) {
                let _ = core.remove_store(info.store.id).expect("store should be known");
            }
            None
        }));
    }

    /// Gathers what `status` fetches. The admin reaches every running process, so only the cluster's
    /// own evidence can reveal a partition.
    fn cluster_snapshot(&self) -> Option<ClusterSnapshot> {
        let core = self.scheduler()?;
        let now = self.scheduler_time(self.harness.scheduler());
        let is_down = |machine: MachineId| self.process(machine).is_none();
        let mut snapshot = ClusterSnapshot {
            cluster_id: CLUSTER.0.0,
            state: ClusterState::new(CLUSTER.1, None),
            members: Vec::new(),
            unreachable_members: BTreeMap::new(),
            tso_available: self.now() <= self.harness.timestamp_served_at + TIMESTAMP_TIMEOUT,
            now_ms: now.monotonic.as_millis() as u64,
            replicas: core.cluster_config().ok()?.value.max_peer_count as usize,
            replica_overrides: core.replica_overrides().clone(),
            levels: None,
            stores: Vec::new(),
            unreachable_stores: BTreeMap::new(),
            removal_blockers: Vec::new(),
            plaintext_ports: Vec::new(),
            regions: self.scheduler_regions().iter().map(|known| region_info(known)).collect(),
            summary: None,
            max_store_down_time: None,
            gc: Ok(Default::default()),
            has_much_txn_data: false,
            tls: Default::default(),
            faults: Faults {
                problems: core.problems(now).into_iter().map(ReportedProblem::new).collect(),
                placement: Placement::of(core).ok()?,
                ..Faults::default()
            },
            backups: Default::default(),
            unread_routes: Vec::new(),
        };

        for machine in self.harness.schedulers() {
            let scheduler::Member { id, name, .. } = self.harness.members.member_on(machine)?;
            let mut member = MemberInfo::default();
            member.name = name;
            member.id = id;
            member.is_leader = machine == self.harness.scheduler();
            snapshot.members.push(member);

            if is_down(machine) {
                snapshot.unreachable_members.insert(id, "down".to_owned());
            }
        }

        for info in core.all_stores(StoreFilter::ExceptTombstone).ok()?.value {
            let id = info.store.id;
            if self.harness.machine_of(id).is_none_or(is_down) {
                snapshot.unreachable_stores.insert(id, "down".to_owned());
            }
            let faults = info.faults.iter().map(|fault| fault.name().to_owned()).collect();
            snapshot.faults.stores.insert(id.0, StoreFaults { faults, ..StoreFaults::default() });
            snapshot.stores.push(store_info(info));
        }
        Some(snapshot)
    }
}

fn store_info(info: scheduler::StoreInfo) -> (StoreInfo, StoreStats) {
    let is_up = info.store.state == scheduler::StoreState::Up;
    let mut store = StoreInfo::default();
    store.id = info.store.id;
    store.address = info.store.address;
    store.status_address = info.store.status_address;
    store.version = info.store.version;
    store.state = if is_up { StoreState::Up } else { StoreState::Offline };
    store.last_heartbeat_ms = info.last_heartbeat.map_or(0, |at| at.monotonic.as_millis() as u64);

    let reported = info.stats.unwrap_or_default();
    let mut stats = StoreStats::default();
    stats.capacity = reported.capacity;
    stats.available = reported.available;
    (store, stats)
}
