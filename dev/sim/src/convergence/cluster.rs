//! A model of the cluster around the scheduler: the stores, the true state of the regions, and a
//! network that drops and delays messages. Only the scheduler is real, and it runs on the only
//! machine of the simulated world.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use runtime::Rng;
use scheduler::{
    ChangeStyle, ClusterConfig, DispatchedStep, Instruction, LogPosition, Now, PlacementRule,
    Record, RegionInfo, Response, ScheduleConfig, Scheduler, SplitIds, Store, StoreStats, testing,
};
use types::{
    ApiMode, Bytes, ClusterId, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId,
    StoreId,
};

use super::{
    Member,
    group::Group,
    merges,
    sickness::Sickness,
    topology::{self, Site, Topology},
};
use crate::{
    counts::count,
    rng::Seed,
    runner::Settings,
    scheduler::{self as machine, Input, SchedulerProcess},
    swarm::Swarm,
    world::{DiskOptions, MachineClock, World, WorldOptions},
};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);
/// The time without heartbeats after which a store is considered down.
pub(crate) const MAX_STORE_DOWN_TIME: Duration = Duration::from_secs(120);
/// How long a running operator may still follow an earlier number of replicas.
pub(crate) const OPERATOR_LIFETIME: Duration = Duration::from_secs(11 * 60);
pub(crate) const MIB: u64 = 1 << 20;
const CLUSTER: ClusterId = ClusterId(7);

/// The true state of a store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Machine {
    pub(crate) died_at: Option<Duration>,
    /// The start of the current outage. A brief recovery does not reset this time, because reports
    /// of the outage may still be in flight.
    missed_since: Option<Duration>,
    restarted_at: Duration,
    /// The store is partitioned from the scheduler until this time.
    pub(crate) partitioned_until: Duration,
    /// When the scheduler last received a heartbeat from the store.
    pub(crate) last_heartbeat: Duration,
    /// Whether the scheduler saw the store's heartbeat stream close and has had no heartbeat since.
    pub(crate) stream_closed: bool,
}

impl Machine {
    /// Returns the earliest time from which the scheduler may count the store as missing. Returns
    /// `now` if the store is healthy.
    pub(crate) fn missed_since(&self, now: Duration) -> Duration {
        let has_recovered = self.is_alive() && self.restarted_at + 90 * SECOND < now;
        self.missed_since.filter(|_| !has_recovered).unwrap_or(now)
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.died_at.is_none()
    }
}

/// A scheduled event in the modelled cluster.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Tick,
    SendStoreHeartbeat(StoreId),
    StreamClosed(StoreId),
    SendRegionHeartbeat(RegionId),
    StoreHeartbeat(Box<StoreStats>),
    RegionHeartbeat(Box<RegionInfo>),
    OperatorStep(Box<DispatchedStep>),
    CatchUp(RegionId, PeerId),
    Elect(RegionId),
    AskSplit(RegionId),
    CancelMerge(RegionId),
    Maintenance,
    ChangeRule,
    /// Splits a region at a key, or else in the middle.
    Split(Box<Region>, SplitIds, Option<Bytes>),
    SplitReport(Vec<Region>),
    Restart(StoreId),
    Crash,
    /// Like `Crash`, but after the chaos phase.
    Failover,
    StressReplicaRemoval,
    Chaos,
}

/// The scheduler's machine.
const SCHEDULER: usize = 0;

/// A modelled cluster with a real scheduler.
pub(crate) struct Cluster {
    pub(super) world: World<Member>,
    pub(crate) rng: Rng,
    pub(crate) now: Duration,
    pub(crate) max_replicas: usize,
    /// Earlier values of `max_replicas`, each with the time until which running operators may still
    /// use that value.
    pub(crate) former_replicas: Vec<(usize, Duration)>,
    /// The placement rules, which all have the same range.
    pub(super) rules: Vec<PlacementRule>,
    /// Earlier values of `rules`, with times as in `former_replicas`.
    pub(super) former_rules: Vec<(Vec<PlacementRule>, Duration)>,
    /// The shape of the cluster, if it is labelled.
    pub(super) topology: Option<Topology>,
    pub(super) sites: BTreeMap<StoreId, Site>,
    /// The store whose leaders an administrator has evicted.
    pub(super) evicted: Option<StoreId>,
    pub(crate) machines: BTreeMap<StoreId, Machine>,
    pub(crate) groups: BTreeMap<RegionId, Group>,
    /// All IDs in use, each with a description of what it identifies.
    pub(crate) used_ids: BTreeMap<u64, String>,
    /// The highest epoch that the scheduler has reported for each region.
    pub(crate) known_epochs: BTreeMap<RegionId, RegionEpoch>,
    /// The highest region version that the scheduler has reported for each start key.
    pub(crate) known_versions: BTreeMap<Bytes, u64>,
    /// Peers whose replacement or removal operator has already been checked.
    pub(crate) checked: BTreeSet<PeerId>,
    /// Peers that were added without involving the scheduler.
    pub(crate) external_peers: BTreeSet<PeerId>,
    pub(crate) config: ScheduleConfig,
    /// The number of dead machines that are scheduled to restart.
    pub(super) pending_restarts: usize,
    /// The left and right regions of the merges that were running at the last tick.
    pub(super) running_merges: BTreeSet<(RegionId, RegionId)>,
    /// The operators that were running at the last tick.
    pub(super) last_running: Vec<scheduler::OperatorInfo>,
    pub(super) last_operator: Option<scheduler::OperatorInfo>,
    /// When an operator was last running, or when the effects of the faults end if that is later.
    pub(super) last_activity: Duration,
    /// When the hot-region balancer last had an operator running.
    pub(super) last_hot_move: Option<Duration>,
    /// Whether faults are still being injected.
    pub(super) has_faults: bool,
    pub(super) sickness: Sickness,
    /// The stores whose last leader was transferred since their last heartbeat.
    pub(super) drained: BTreeSet<StoreId>,
    loss: f64,
    delay: Duration,
}

impl Cluster {
    pub(crate) fn new(seed: Seed, swarm: &Swarm, settings: Settings) -> Cluster {
        let mut rng = seed.stream("cluster");
        let mut config = ScheduleConfig {
            max_store_down_time: MAX_STORE_DOWN_TIME,
            prepare_timeout: MINUTE,
            region_heartbeat_timeout: MINUTE,
            store_add_limit: 2,
            store_remove_limit: 4,
            leader_tolerance: rng.range(1..=4),
            change_style: if rng.chance(0.6) { ChangeStyle::Joint } else { ChangeStyle::OneByOne },
            ..ScheduleConfig::default()
        };
        let topology = topology::is_labelled(seed.0).then(|| Topology::random(&mut rng));
        if topology.is_some() {
            (config.location_labels, config.isolation_level) =
                topology::random_isolation(&mut rng, 0.75);
        }

        let options = WorldOptions {
            disk: DiskOptions { latency_min: 1_000, latency_mean: 500_000, slow: 0.0 },
            clocks: vec![MachineClock::new(0, 0, 0)],
            ..swarm.world_options(settings.text)
        };

        let mut cluster = Cluster {
            world: World::new(seed, options, Vec::new()),
            now: Duration::ZERO,
            max_replicas: 3,
            former_replicas: Vec::new(),
            topology,
            sites: BTreeMap::new(),
            evicted: None,
            rules: Vec::new(),
            former_rules: Vec::new(),
            machines: BTreeMap::new(),
            groups: BTreeMap::new(),
            used_ids: BTreeMap::new(),
            known_epochs: BTreeMap::new(),
            known_versions: BTreeMap::new(),
            checked: BTreeSet::new(),
            external_peers: BTreeSet::new(),
            config: merges::configure(config),
            running_merges: BTreeSet::new(),
            last_running: Vec::new(),
            last_operator: None,
            last_activity: Duration::ZERO,
            last_hot_move: None,
            has_faults: true,
            sickness: Sickness::NotStarted,
            drained: BTreeSet::new(),
            pending_restarts: 0,
            loss: [0.0, 0.05, 0.15][rng.range(0..3) as usize],
            delay: Duration::from_millis([10, 500, 3000][rng.range(0..3) as usize]),
            rng,
        };
        cluster.bootstrap();
        cluster
    }

    /// Returns the scheduler core for inspection.
    pub(crate) fn scheduler(&self) -> &Scheduler {
        self.world.process(SCHEDULER).expect("scheduler should be running").0.core()
    }

    /// Calls `act` on the scheduler core.
    pub(crate) fn call<T>(&mut self, act: impl FnOnce(&mut Scheduler, Now) -> T) -> T {
        let result = self.world.with(SCHEDULER, |member, context| member.0.act(context, act));
        result.expect("scheduler should be running").expect("disk I/O should succeed")
    }

    /// Returns the first ID beyond the scheduler's reserved ID window.
    pub(crate) fn id_window_end(&self) -> u64 {
        let window = |record: Record| match record {
            Record::IdWindow { end } => Some(end),
            _ => None,
        };
        self.scheduler().snapshot().into_iter().find_map(window).unwrap()
    }

    /// Starts the scheduler from its disk.
    fn boot(&mut self) {
        let settings = machine::settings(
            machine::initial_member(1),
            self.config.clone(),
            false,
            self.rng.fork(),
        );
        let now = machine::now(self.world.monotonic(SCHEDULER), self.world.wall(SCHEDULER));
        let process = SchedulerProcess::open(self.world.disk(SCHEDULER), settings, now);
        let member = Member(process.expect("scheduler should recover after a crash"));
        self.world.start(SCHEDULER, member, Input::Synced);
    }

    fn bootstrap(&mut self) {
        let peer = Peer { id: PeerId(3), store_id: StoreId(1), role: PeerRole::Voter };
        let region = Region {
            id: RegionId(2),
            range: KeyRange::all(),
            epoch: RegionEpoch::FIRST,
            peers: vec![peer],
        };

        let mut core = Scheduler::new(CLUSTER, ApiMode::V1);
        let ids = core.alloc_id(3).unwrap().value;
        assert_eq!((ids.first, ids.last), (1, 3));
        for (id, usage) in [(1, "store 1"), (2, "region 2"), (3, "a peer of region 2 on store 1")] {
            self.used_ids.insert(id, usage.to_owned());
        }
        let store = self.new_store(StoreId(1));
        let _ = core.bootstrap(store, vec![region.clone()], ApiMode::V1).unwrap();
        machine::bootstrap(self.world.disk(SCHEDULER), &core, &[]);
        self.boot();

        let leader = Some(peer);
        let size = self.random_size();
        let info =
            RegionInfo { region, leader, term: 1, approximate_size: size, ..RegionInfo::default() };
        self.groups.insert(RegionId(2), Group::new(info, self.now));

        self.start_machine(StoreId(1));
        self.after(Duration::ZERO, Event::SendRegionHeartbeat(RegionId(2)));
        self.after(Duration::ZERO, Event::Tick);
    }

    pub(super) fn new_store(&mut self, id: StoreId) -> Store {
        let Some(topology) = self.topology else {
            return Store { id, address: id.to_string(), ..Store::default() };
        };
        let mut site = topology.random_site(&mut self.rng);
        // The first region starts on the first store, which must therefore accept it.
        site.is_exclusive &= !self.sites.is_empty();
        self.sites.insert(id, site);
        site.store(id)
    }

    pub(super) fn capacity_tib(&self, store: StoreId) -> u64 {
        self.sites.get(&store).map_or(1, |site| site.capacity_tib)
    }

    pub(crate) fn random_size(&mut self) -> u64 {
        (self.rng.range(0..40) * MIB).max(1)
    }

    /// Advances virtual time by `time`, handling all events that become due.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.world.next_time().is_some_and(|time| Duration::from_micros(time) <= end) {
            if let Some(event) = self.world.step() {
                self.handle(event);
            }
        }
    }

    /// Returns true if the cluster has converged and no machine restart is pending.
    pub(super) fn has_converged(&self) -> bool {
        self.pending_restarts == 0 && self.convergence_blocker().is_none()
    }

    pub(crate) fn after(&mut self, delay: Duration, event: Event) {
        self.world.schedule(delay.as_micros() as u64, event);
    }

    pub(super) fn handle(&mut self, event: Event) {
        self.now = Duration::from_micros(self.world.now());
        match event {
            Event::Tick => self.tick(),
            Event::SendStoreHeartbeat(id) => self.send_store_heartbeat(id),
            Event::SendRegionHeartbeat(id) => {
                if let Some(group) = self.groups.get(&id) {
                    let seconds = if group.rates == [0; 2] { 20 } else { 10 };
                    self.send_region_heartbeat(id);
                    self.after(seconds * SECOND, Event::SendRegionHeartbeat(id));
                }
            }
            Event::StreamClosed(id) => {
                let machine = self.machines.get_mut(&id).unwrap();
                machine.stream_closed = !machine.is_alive();
                if machine.stream_closed {
                    self.call(|core, _| core.store_stream_closed(id));
                }
            }
            Event::StoreHeartbeat(stats) => {
                let id = stats.store_id;
                self.observe_store_heartbeat(id);
                let machine = self.machines.get_mut(&id).unwrap();
                machine.last_heartbeat = self.now;
                machine.stream_closed = false;
                // Heartbeats from tombstone stores are rejected, so ignore errors.
                let _ = self.call(|core, now| core.store_heartbeat(now, *stats));
                self.shed_leaders(id);
            }
            Event::RegionHeartbeat(report) => self.on_region_heartbeat(*report),
            Event::OperatorStep(step) => self.execute(&step),
            Event::CatchUp(region, peer) => self.catch_up(region, peer),
            Event::Elect(region) => self.elect(region),
            Event::AskSplit(region) => self.ask_split_of(region),
            Event::CancelMerge(region) => self.raise_conf_ver(region),
            Event::Maintenance => {
                self.maintenance();
                let pause = self.random_seconds(20..150);
                self.after(pause, Event::Maintenance);
            }
            Event::ChangeRule => {
                self.change_rule();
                self.change_store();
                let pause = self.random_seconds(60..600);
                self.after(pause, Event::ChangeRule);
            }
            Event::Split(region, ids, key) => self.split(&region, &ids, key),
            Event::SplitReport(regions) => {
                let response = self.call(|core, _| core.report_batch_split(regions));
                assert!(response.is_ok(), "split report was rejected: {response:?}");
            }
            Event::Restart(id) => self.restart_machine(id),
            Event::Crash | Event::Failover => self.crash_scheduler(),
            Event::StressReplicaRemoval => self.stress_replica_removal(),
            Event::Chaos => {
                self.chaos();
                let pause = self.random_seconds(5..90);
                self.after(pause, Event::Chaos);
            }
        }
        self.send_outgoing();
    }

    fn tick(&mut self) {
        let Response { value: steps, after } = self.call(|core, now| {
            core.tick(now);
            core.take_dispatched_steps()
        });
        for step in steps {
            self.issue(step, after);
        }
        self.check_every_tick();
        self.after(SECOND, Event::Tick);
    }

    /// Flushes the scheduler's pending writes, and sends the responses that were waiting for those
    /// writes.
    pub(crate) fn make_durable(&mut self) {
        let flushed = self.world.with(SCHEDULER, |member, context| member.0.flush(context));
        flushed.expect("scheduler should be running").expect("disk I/O should succeed");
        self.send_outgoing();
    }

    pub(crate) fn is_durable(&self, after: LogPosition) -> bool {
        self.world.process(SCHEDULER).is_some_and(|member| member.0.is_durable(after))
    }

    /// Sends `event` once the scheduler's log is durable up to `after`.
    pub(crate) fn defer(&mut self, after: LogPosition, event: Event) {
        self.world.with(SCHEDULER, |member, context| {
            member.0.defer(after, Box::new(|context| context.harness.push(event)), context);
        });
        self.send_outgoing();
    }

    /// Passes the scheduler's outgoing messages to the lossy network.
    pub(super) fn send_outgoing(&mut self) {
        for event in std::mem::take(&mut self.world.harness) {
            self.record_ids(&event);
            if !self.is_lost() && !self.is_unreachable(&event) {
                let delay = self.random_delay();
                self.after(delay, event);
            }
        }
    }

    fn is_unreachable(&self, event: &Event) -> bool {
        let Event::OperatorStep(step) = event else { return false };
        let machine = &self.machines[&step.leader.store_id];
        !machine.is_alive() || self.now < machine.partitioned_until
    }

    /// Cuts the power of the scheduler's machine and restarts it. Running operators and all other
    /// non-durable state are lost.
    pub(crate) fn crash_scheduler(&mut self) {
        count("scheduler_crashes");
        self.world.crash(SCHEDULER);
        self.boot();
        self.known_epochs.clear();
        self.known_versions.clear();
        for machine in self.machines.values_mut() {
            machine.last_heartbeat = self.now;
        }
        let max = self.scheduler().cluster_config().unwrap().value.max_peer_count;
        self.max_replicas = max as usize;
    }

    pub(crate) fn set_max_replicas(&mut self, max: usize) {
        let config = ClusterConfig { max_peer_count: max as u32 };
        let _ = self.call(|core, _| core.put_cluster_config(config)).unwrap();
        self.former_replicas.push((self.max_replicas, self.now + OPERATOR_LIFETIME));
        self.max_replicas = max;
    }

    pub(crate) fn is_lost(&mut self) -> bool {
        let loss = self.loss;
        self.rng.chance(loss)
    }

    pub(crate) fn random_seconds(&mut self, range: Range<u64>) -> Duration {
        Duration::from_secs(self.rng.range(range))
    }

    pub(crate) fn random_delay(&mut self) -> Duration {
        let longest = self.delay.as_millis() as u64;
        Duration::from_millis(self.rng.range(0..=longest))
    }
}

/// The model of stores and regions.
impl Cluster {
    pub(crate) fn start_machine(&mut self, id: StoreId) {
        let last_heartbeat = self.now;
        self.machines.insert(id, Machine { last_heartbeat, ..Machine::default() });
        self.after(Duration::ZERO, Event::SendStoreHeartbeat(id));
    }

    fn send_store_heartbeat(&mut self, id: StoreId) {
        let machine = &self.machines[&id];
        let is_connected = machine.is_alive() && self.now >= machine.partitioned_until;
        // Missed heartbeats restart a probation, so the longest one would rarely end.
        let is_reliable = self.sickness == Sickness::Ended && self.is_evicted_automatically(id);
        if is_connected && (is_reliable || !self.is_lost()) {
            let is_on_store = |group: &&Group| group.info.region.peer_on(id).is_some();
            let mut stats = StoreStats {
                store_id: id,
                capacity: self.capacity_tib(id) << 40,
                available: self.capacity_tib(id) << 39,
                region_count: self.groups.values().filter(is_on_store).count() as u32,
                start_time: self.machines[&id].restarted_at.as_secs() as u32,
                ..StoreStats::default()
            };
            self.report_disk(&mut stats);
            let delay = self.random_delay();
            self.after(delay, Event::StoreHeartbeat(Box::new(stats)));
        }
        self.after(10 * SECOND, Event::SendStoreHeartbeat(id));
    }

    /// Sends a region heartbeat from the region's leader.
    pub(crate) fn send_region_heartbeat(&mut self, id: RegionId) {
        let group = &self.groups[&id];
        let Some(leader) = group.info.leader else { return };
        let machine = &self.machines[&leader.store_id];
        let is_connected = machine.is_alive() && self.now >= machine.partitioned_until;
        let mut report = group.heartbeat(self.now, |store| self.machines[&store].died_at);
        // Lost heartbeats make rates decay, so traffic settles only once they all arrive.
        let is_reliable = !self.has_faults && group.rates != [0; 2];
        self.count_traffic(&mut report);
        if is_connected && (is_reliable || !self.is_lost()) {
            let delay = self.random_delay();
            self.after(delay, Event::RegionHeartbeat(Box::new(report.clone())));
            // Occasionally deliver a late duplicate.
            if self.rng.chance(0.05) {
                let late_delay = self.random_seconds(1..60);
                self.after(late_delay, Event::RegionHeartbeat(Box::new(report)));
            }
        }
    }

    fn on_region_heartbeat(&mut self, report: RegionInfo) {
        let before =
            self.scheduler().operator(report.region.id).ok().map(|response| response.value);
        let known = self.scheduler().get_region_by_id(report.region.id).unwrap().value;
        let response = self.call(|core, _| core.region_heartbeat(report.clone()));
        if let Ok(Response { value, after }) = response {
            self.check_operator_after(before, known.as_deref(), &report);
            if let Some(step) = value {
                self.issue(step, after);
            }
        }
    }

    fn issue(&mut self, step: DispatchedStep, after: LogPosition) {
        self.check_step(&step);
        self.observe_step(&step);
        self.defer(after, Event::OperatorStep(Box::new(step)));
    }

    /// Returns true if `peer` is alive and caught up, so that it counts towards a quorum.
    pub(crate) fn is_available(&self, group: &Group, peer: &Peer) -> bool {
        self.machines[&peer.store_id].is_alive() && group.has_data(peer.id)
    }

    pub(crate) fn has_majority(&self, group: &Group) -> bool {
        group.has_majority(|peer| self.is_available(group, peer))
    }

    /// Executes an operator step on the region's leader. The step is ignored if it names a stale
    /// epoch or a former leader.
    fn execute(&mut self, step: &DispatchedStep) {
        let Some(group) = self.groups.get(&step.region) else { return };
        let is_leader = group.info.leader.is_some_and(|leader| leader.id == step.leader.id);
        let is_alive = self.machines[&step.leader.store_id].is_alive();
        if !is_leader || !is_alive || group.info.region.epoch != step.epoch {
            return;
        }
        let mut changed = group.clone();
        if !self.has_majority(group) {
            return;
        }

        if let Instruction::Merge { source } = &step.instruction {
            return self.merge(step.region, source);
        }
        if let Instruction::Split { keys } = &step.instruction {
            // The model splits at one key at a time. The scheduler asks again for the others.
            count("rule_boundary_splits");
            return self.ask_split_at(group.info.region.clone(), keys.first().cloned());
        }

        if testing::execute(&mut changed.info, &step.instruction, false).is_err() {
            return;
        }
        if let Instruction::TransferLeader { to } = &step.instruction {
            if !self.is_available(group, to) {
                return;
            }
            changed.info.term += 1;
            count("transfers");
            self.observe_transfer(step.leader.store_id);
        }

        let new = changed.track_conf_change(self.now);
        // Unlike the scheduler, the leader knows which peers are responding right now, so it
        // rejects a step that would cause quorum loss.
        if !self.has_majority(&changed) {
            count("operator_steps_rejected_for_quorum");
            return;
        }

        count("operator_steps_executed");
        self.groups.insert(step.region, changed);
        for peer in new {
            let seconds = self.random_seconds(2..40);
            self.after(seconds, Event::CatchUp(step.region, peer));
        }
        self.send_region_heartbeat(step.region);
    }

    fn catch_up(&mut self, region: RegionId, id: PeerId) {
        let Some(group) = self.groups.get(&region) else { return };
        let Some(peer) = group.peers().iter().find(|peer| peer.id == id) else { return };
        let has_live_leader =
            group.info.leader.is_some_and(|l| self.machines[&l.store_id].is_alive());
        if !has_live_leader || !self.machines[&peer.store_id].is_alive() {
            self.after(5 * SECOND, Event::CatchUp(region, id));
            return;
        }
        let group = self.groups.get_mut(&region).unwrap();
        group.lagging.remove(&id);
        group.had_data.insert(id);
        self.send_region_heartbeat(region);
    }

    pub(crate) fn elect(&mut self, region: RegionId) {
        let Some(group) = self.groups.get(&region) else { return };
        if group.info.leader.is_some_and(|leader| self.machines[&leader.store_id].is_alive()) {
            return;
        }
        assert!(self.has_majority(group), "region {region} has lost its quorum: {group:?}");
        assert!(self.change_leader(region, |_, _| true), "region {region} has no candidate");
    }

    /// Makes a random available voter the leader, among those on the stores that `accepts`.
    /// Returns false if there is none.
    pub(super) fn change_leader(
        &mut self,
        region: RegionId,
        accepts: impl Fn(&Cluster, StoreId) -> bool,
    ) -> bool {
        let group = &self.groups[&region];
        let candidates: Vec<Peer> = group
            .peers()
            .iter()
            .filter(|peer| matches!(peer.role, PeerRole::Voter | PeerRole::IncomingVoter))
            .filter(|peer| self.is_available(group, peer) && accepts(self, peer.store_id))
            .copied()
            .collect();
        if candidates.is_empty() {
            return false;
        }

        let chosen = candidates[self.rng.range(0..candidates.len() as u64) as usize];
        let info = &mut self.groups.get_mut(&region).unwrap().info;
        info.leader = Some(chosen);
        info.term += 1;
        self.send_region_heartbeat(region);
        true
    }

    fn split(&mut self, requested: &Region, ids: &SplitIds, key: Option<Bytes>) {
        let Some(group) = self.groups.get(&requested.id) else { return };
        let has_live_leader =
            group.info.leader.is_some_and(|l| self.machines[&l.store_id].is_alive());
        let may_split = has_live_leader && self.has_majority(group) && !group.is_joint();
        if group.info.region != *requested || !may_split {
            return;
        }
        let Some(middle) = key.or_else(|| split_key(&requested.range)) else { return };

        let now = self.now;
        let before = group.heartbeat(self.now, |store| self.machines[&store].died_at);
        let mut old = group.clone();
        let loses_report = std::mem::take(&mut old.loses_split_report);
        old.info.region.epoch.version += 1;
        old.info.approximate_size = (old.info.approximate_size / 2).max(1);
        old.split_at = now;
        old.rates = old.rates.map(|rate| rate / 2);

        // Divide the range. The new region takes either half.
        let mut new = old.info.clone();
        new.region.id = ids.region;
        let new_is_left = self.rng.chance(0.5);
        let (left, right) = if new_is_left {
            (&mut new.region, &mut old.info.region)
        } else {
            (&mut old.info.region, &mut new.region)
        };
        left.range.end = middle.clone();
        right.range.start = middle;
        let regions = vec![left.clone(), right.clone()];
        for (peer, &id) in new.region.peers.iter_mut().zip(&ids.peers) {
            peer.id = id;
        }
        let matching_peer = |old: &Peer| new.region.peer_on(old.store_id).copied();

        // A new peer has data only if the old peer on its store had. The others catch up later.
        let had_data = old.peers().iter().filter(|peer| old.has_data(peer.id));
        let had_data = had_data.filter_map(matching_peer).map(|peer| peer.id).collect();
        new.leader = old.info.leader.and_then(|leader| matching_peer(&leader));
        let mut new = Group { had_data, rates: old.rates, ..Group::new(new, now) };
        let all: Vec<PeerId> = new.peers().iter().map(|peer| peer.id).collect();
        for id in all {
            if !new.had_data.contains(&id) {
                new.lagging.insert(id, now);
                self.after(5 * SECOND, Event::CatchUp(ids.region, id));
            }
        }

        count("splits");
        self.groups.insert(ids.region, new);
        self.groups.insert(requested.id, old);
        self.after(Duration::ZERO, Event::SendRegionHeartbeat(ids.region));

        if self.rng.chance(0.3) || loses_report {
            // Skip the split report and deliver a stale pre-split heartbeat for the old region
            // instead.
            let late_delay = self.random_seconds(1..20);
            self.after(late_delay, Event::RegionHeartbeat(Box::new(before)));
            return;
        }

        if !self.is_lost() {
            let delay = self.random_delay();
            self.after(delay, Event::SplitReport(regions));
        }
        self.send_region_heartbeat(requested.id);
    }

    pub(crate) fn stop_machine(&mut self, id: StoreId) {
        let now = self.now;
        let machine = self.machines.get_mut(&id).unwrap();
        if machine.restarted_at + 90 * SECOND < now {
            machine.missed_since = None;
        }
        machine.missed_since.get_or_insert(now);
        machine.died_at = Some(now);
        // Close the stream only after all in-flight heartbeats have arrived.
        self.after(4 * SECOND, Event::StreamClosed(id));
    }

    /// Restarts a dead machine with its data intact.
    pub(crate) fn restart_machine(&mut self, id: StoreId) {
        self.pending_restarts -= 1;
        let machine = self.machines.get_mut(&id).unwrap();
        if machine.died_at.take().is_none() {
            return;
        }
        machine.restarted_at = self.now;
        count("machines_restarted");

        // The machine's followers lag until they have caught up.
        let regions: Vec<RegionId> = self.groups.keys().copied().collect();
        for region in regions {
            let now = self.now;
            let group = self.groups.get_mut(&region).unwrap();
            let leader = group.info.leader.map(|leader| leader.id);
            let Some(peer) = group.info.region.peer_on(id).copied() else { continue };
            if Some(peer.id) != leader && group.has_data(peer.id) {
                group.lagging.insert(peer.id, now);
                let seconds = self.random_seconds(1..10);
                self.after(seconds, Event::CatchUp(region, peer.id));
            }
        }
    }
}

/// Returns a split key strictly inside `range`, if there is one.
fn split_key(range: &KeyRange) -> Option<Bytes> {
    let number =
        |key: &[u8], default: u32| <[u8; 4]>::try_from(key).map_or(default, u32::from_be_bytes);
    let (low, high) = (number(&range.start, 0), number(&range.end, u32::MAX));
    let middle = low + (high - low) / 2;
    (low < middle && middle < high).then(|| middle.to_be_bytes().to_vec().into())
}
