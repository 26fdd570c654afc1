//! A scheduler failover benchmark for large clusters, by default 100 stores and 100,000 regions.
//!
//! The scheduler group has three members, and the stores are stubs that only send heartbeats. The
//! scheduler leader crashes, and some regions lose a replica at the same time. The new leader must
//! learn about every region, replace the missing replicas and then go idle. The benchmark measures
//! the leader's memory usage, and the CPU time and virtual time of the recovery.

mod patrol;
pub mod steps;

use std::{fs, time::Duration};

use scheduler::{
    DispatchedStep, RegionInfo, ScheduleConfig, Scheduler, Store, StoreStats, testing,
};
use serde::Serialize;
use types::{
    ApiMode, ClusterId, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, Seen,
    StoreId,
};

use crate::{
    rng::Seed,
    scheduler::{self as machine, Envelope, Input, SchedulerEnv, SchedulerProcess},
    swarm::SECOND,
    world::{
        Context, DiskOptions, Files, MachineClock, MachineId, NetworkOptions, Node, TieBreak, Time,
        TraceText, World, WorldOptions,
    },
};

const MEMBERS: u64 = 3;

/// Number of replicas per region.
const REPLICAS: u64 = 3;

/// One in this many regions loses a replica when the scheduler leader crashes.
const REPLICA_LOSS_STRIDE: usize = 1_000;

/// Heartbeat intervals for stores and for region leaders.
const STORE_HEARTBEAT_INTERVAL: Time = 10 * SECOND;
const REGION_HEARTBEAT_INTERVAL: Time = 60 * SECOND;

/// The time limit for each stage of a new leader's recovery.
const STAGE_TIMEOUT: Time = 30 * SECOND;

/// The results of the scheduler failover benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct FailoverResults {
    /// Number of stores.
    pub stores: u64,
    /// Number of regions.
    pub regions: u64,
    /// Memory used by the scheduler leader, in bytes per region.
    pub bytes: f64,
    /// CPU time used by all members during one idle minute, in microseconds per region.
    pub idle_micros: f64,
    /// CPU time used by all members between the leader crash and convergence, in microseconds per
    /// region.
    pub change_micros: f64,
    /// Virtual seconds until a new leader is elected.
    pub leads_after: f64,
    /// Virtual seconds until the new leader has received a heartbeat from every region.
    pub knows_after: f64,
    /// Virtual seconds until convergence: all regions are fully replicated, no operator is pending,
    /// and all members have the same state.
    pub rests_after: f64,
    /// CPU time of the patrol with a policy for every hundred regions, relative to that without.
    pub policy_cost: f64,
}

/// A scheduler member.
struct Member(SchedulerProcess<Member>);

/// A minimal model of the stores, which executes the scheduler's operator steps.
#[derive(Default)]
struct Stores {
    regions: Vec<RegionInfo>,
    /// Indexes of changed regions. Their leaders send a heartbeat immediately.
    changed_regions: Vec<usize>,
    /// The machine of the scheduler leader.
    leader_machine: MachineId,
    /// Whether the stores still have to connect to a newly elected scheduler leader.
    has_new_leader: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    /// A store connects to a new scheduler leader.
    Connect(u64),
    /// A store sends a store heartbeat.
    Store(u64),
    /// A store sends the next batch of region heartbeats.
    Regions(u64),
}

impl Node for Member {
    type Input = Input<Member>;
    type Message = Envelope;
    type Disk = Files;
    type Harness = Stores;
    type Action = Action;

    fn handle(&mut self, input: Input<Member>, context: &mut Context<'_, Member>) {
        self.0.handle(input, context).expect("disk I/O should succeed");
    }
}

impl SchedulerEnv for Member {
    fn deliver(step: DispatchedStep, context: &mut Context<'_, Member>) {
        context.harness.execute(&step);
    }

    fn faults_ended(_: &Stores) -> bool {
        true
    }

    fn on_leader_ready(context: &mut Context<'_, Member>) {
        (context.harness.leader_machine, context.harness.has_new_leader) =
            (context.machine(), true);
    }
}

impl Stores {
    fn execute(&mut self, step: &DispatchedStep) {
        let number = step.region.0 as usize - 1;
        let info = &mut self.regions[number];
        if info.region.epoch == step.epoch {
            // If the step fails, the scheduler sends it again.
            let _ = testing::execute(info, &step.instruction, false);
            self.changed_regions.push(number);
        }
    }
}

/// Builds a region as reported in its heartbeat. Peers and leaders are spread evenly across the
/// stores.
fn region(number: u64, stores: u64) -> RegionInfo {
    let key = |number: u64| number.to_be_bytes().to_vec();
    let start = if number == 0 { Vec::new() } else { key(number) };
    let peer = |replica: u64| Peer {
        id: PeerId(1 << 40 | number << 2 | replica),
        store_id: StoreId(1 + (number + replica * stores.div_ceil(REPLICAS)) % stores),
        role: PeerRole::Voter,
    };
    let region = Region {
        id: RegionId(number + 1),
        range: KeyRange::new(start, key(number + 1)),
        epoch: RegionEpoch::FIRST,
        peers: (0..REPLICAS).map(peer).collect(),
    };
    let leader = region.peers.first().copied();
    RegionInfo { region, leader, term: 6, approximate_size: 96 << 20, ..RegionInfo::default() }
}

/// Runs the benchmark. Call it in a fresh process, or the memory figure will be inaccurate.
///
/// # Panics
/// Panics if the schedulers do not converge in time.
pub fn measure(stores: u64, regions: u64) -> FailoverResults {
    let mut all_regions: Vec<RegionInfo> =
        (0..regions).map(|number| region(number, stores)).collect();
    if let Some(last) = all_regions.last_mut() {
        last.region.range.end = types::Bytes::new();
    }
    let before = resident_bytes();
    let core = bootstrap_scheduler(stores, &all_regions);
    let bytes = resident_bytes().saturating_sub(before) as f64 / regions as f64;
    let mut cluster = Cluster::new(&core, stores, all_regions);
    drop(core);

    cluster.run(STAGE_TIMEOUT, "initial convergence", Cluster::has_converged);
    let cpu_start = cpu_time();
    let idle_end = cluster.world.now() + 60 * SECOND;
    cluster.run(61 * SECOND, "idle minute", |cluster| idle_end <= cluster.world.now());
    let idle = cpu_time().saturating_sub(cpu_start);

    let cpu_start = cpu_time();
    let old_leader = cluster.world.harness.leader_machine;
    let crashed_at = cluster.world.now();
    cluster.world.crash(old_leader);
    for info in cluster.world.harness.regions.iter_mut().step_by(REPLICA_LOSS_STRIDE) {
        info.region.peers.pop();
        info.region.epoch.conf_ver += 1;
    }
    let seconds = |now: Time| (now - crashed_at) as f64 / SECOND as f64;
    let has_leader = |cluster: &Cluster| cluster.leader().is_some();
    let leads_after = seconds(cluster.run(STAGE_TIMEOUT, "leader election", has_leader));
    cluster.start(old_leader);
    let knows_after = seconds(cluster.run(
        STAGE_TIMEOUT,
        "region heartbeats to the new leader",
        Cluster::knows_all_regions,
    ));
    let rests_after =
        seconds(cluster.run(STAGE_TIMEOUT, "convergence after failover", Cluster::has_converged));
    let change = cpu_time().saturating_sub(cpu_start);

    let micros = |time: Duration| time.as_secs_f64() * 1e6 / regions as f64;
    let idle_micros = micros(idle);
    let change_micros = micros(change);
    FailoverResults {
        stores,
        regions,
        bytes,
        idle_micros,
        change_micros,
        leads_after,
        knows_after,
        rests_after,
        policy_cost: patrol::policy_cost(stores, regions),
    }
}

/// Creates a scheduler that knows all stores and regions.
fn bootstrap_scheduler(stores: u64, regions: &[RegionInfo]) -> Scheduler {
    let mut core = Scheduler::new(ClusterId(7), ApiMode::V1);
    let store =
        |id| Store { id: StoreId(id), address: format!("store-{id}:20160"), ..Store::default() };
    let bootstrapped = core.bootstrap(store(1), Vec::new(), ApiMode::V1);
    let _ = bootstrapped.expect("bootstrap should succeed");
    for id in 2..=stores {
        let _ = core.put_store(store(id)).expect("store registration should succeed");
    }
    for info in regions {
        let _ = core.region_heartbeat(info.clone()).expect("region heartbeat should succeed");
        drop(core.take_outbox());
    }
    core
}

struct Cluster {
    world: World<Member>,
    stores: u64,
    /// For each store, the index of the next region to send a heartbeat for.
    next: Vec<usize>,
}

impl Cluster {
    fn new(core: &Scheduler, stores: u64, regions: Vec<RegionInfo>) -> Cluster {
        let disk = DiskOptions { latency_min: 200, latency_mean: 1_000, slow: 0.0 };
        let options = WorldOptions {
            tie_break: TieBreak::Fifo,
            network: NetworkOptions::healthy(100, 200),
            disk,
            clocks: vec![MachineClock::new(0, 0, 0); MEMBERS as usize],
            text: TraceText::Off,
        };
        let harness = Stores { regions, ..Stores::default() };
        let world = World::new(Seed(1), options, harness);

        let members: Vec<u64> = (1..=MEMBERS).collect();
        for machine in 0..world.len() {
            machine::bootstrap(world.disk(machine), core, &members);
        }

        let mut cluster = Cluster { world, stores, next: vec![0; stores as usize] };
        for machine in 0..cluster.world.len() {
            cluster.start(machine);
        }

        for store in 0..stores {
            cluster.world.schedule(store * STORE_HEARTBEAT_INTERVAL / stores, Action::Store(store));
            cluster.world.schedule(store * SECOND / stores, Action::Regions(store));
        }
        cluster
    }

    fn start(&mut self, machine: MachineId) {
        let rng = self.world.fork_rng(machine);
        let member = machine::initial_member(machine as u64 + 1);
        let settings = machine::settings(member, ScheduleConfig::default(), true, rng);
        let now = machine::now(self.world.monotonic(machine), self.world.wall(machine));
        let opened = SchedulerProcess::open(self.world.disk(machine), settings, now);
        self.world.start(machine, Member(opened.expect("disk I/O should succeed")), Input::Tick);
    }

    /// Runs the simulation until `condition` holds, and returns the virtual time at that point.
    /// Panics if the condition does not hold within `bound`.
    fn run(&mut self, bound: Time, stage: &str, condition: impl Fn(&Cluster) -> bool) -> Time {
        let end = self.world.now() + bound;
        let mut next_check = self.world.now();
        loop {
            if self.world.now() >= next_check {
                next_check = self.world.now() + SECOND / 10;
                if condition(self) {
                    return self.world.now();
                }
            }

            assert!(self.world.now() < end, "{stage} did not complete within {} s", bound / SECOND);
            if let Some(action) = self.world.step() {
                self.act(action);
            }

            for number in std::mem::take(&mut self.world.harness.changed_regions) {
                self.report_region(number);
            }
            if std::mem::take(&mut self.world.harness.has_new_leader) {
                for store in 0..self.stores {
                    self.world.schedule(1 + store * SECOND / self.stores, Action::Connect(store));
                }
            }
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Connect(store) => {
                let seen = Seen::default();
                self.call(move |core, now| {
                    let _ = core.report_seen(now, StoreId(store + 1), seen);
                });
                self.report_store(store);
                self.report_regions(store, usize::MAX);
            }
            Action::Store(store) => {
                self.report_store(store);
                self.world.schedule(STORE_HEARTBEAT_INTERVAL, action);
            }
            Action::Regions(store) => {
                let regions_per_store = self.world.harness.regions.len() / self.stores as usize;
                self.report_regions(
                    store,
                    regions_per_store.div_ceil((REGION_HEARTBEAT_INTERVAL / SECOND) as usize),
                );
                self.world.schedule(SECOND, action);
            }
        }
    }

    fn report_store(&mut self, store: u64) {
        let store_id = StoreId(store + 1);
        let capacity = 1 << 42;
        let available = 1 << 41;
        let stats = StoreStats { store_id, capacity, available, ..StoreStats::default() };
        self.call(move |core, now| drop(core.store_heartbeat(now, stats)));
    }

    /// Sends heartbeats for the next `count` regions that `store` leads.
    fn report_regions(&mut self, store: u64, count: usize) {
        let led_regions = self.world.harness.regions.len().saturating_sub(store as usize);
        let led_regions = led_regions.div_ceil(self.stores as usize);
        for _ in 0..count.min(led_regions) {
            let next = &mut self.next[store as usize];
            let number = store as usize + *next * self.stores as usize;
            *next = (*next + 1) % led_regions;
            self.report_region(number);
        }
    }

    fn report_region(&mut self, number: usize) {
        let info = self.world.harness.regions[number].clone();
        let step = self.call(move |core, _| core.region_heartbeat(info).ok()?.value);
        if let Some(step) = step.flatten() {
            self.world.harness.execute(&step);
        }
    }

    /// Runs the closure on the scheduler leader's core. Returns `None` if there is no leader.
    fn call<T>(&mut self, call: impl FnOnce(&mut Scheduler, scheduler::Now) -> T) -> Option<T> {
        let leader_machine = self.world.harness.leader_machine;
        let result = self.world.with(leader_machine, |member, context| {
            member
                .0
                .is_serving()
                .then(|| member.0.act(context, call).expect("disk I/O should succeed"))
        });
        result.flatten()
    }

    fn leader(&self) -> Option<&Scheduler> {
        let member = self.world.process(self.world.harness.leader_machine)?;
        member.0.is_serving().then(|| member.0.core())
    }

    /// Returns true if the leader has up-to-date information about every region.
    fn knows_all_regions(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let regions = &self.world.harness.regions;
        let is_known = |info: &RegionInfo| {
            let known = leader.get_region_by_id(info.region.id).ok().and_then(|known| known.value);
            known.is_some_and(|known| {
                known.region == info.region && known.approximate_size == info.approximate_size
            })
        };
        regions.iter().all(is_known)
    }

    /// Returns true if all regions are fully replicated, no operator is pending, and all members
    /// have the same state.
    fn has_converged(&self) -> bool {
        let is_replicated = |info: &RegionInfo| {
            let voters = info.region.peers.iter().filter(|peer| peer.role == PeerRole::Voter);
            voters.count() as u64 == REPLICAS && info.region.peers.len() as u64 == REPLICAS
        };
        let Some(leader) = self.leader() else { return false };
        let is_caught_up =
            |(_, member): (MachineId, &Member)| member.0.core().position() == leader.position();
        leader.operators().value.is_empty()
            && self.world.processes().count() as u64 == MEMBERS
            && self.world.processes().all(is_caught_up)
            && self.world.harness.regions.iter().all(is_replicated)
            && self.knows_all_regions()
    }
}

/// Returns the resident set size of this process, or 0 if it is unavailable.
fn resident_bytes() -> u64 {
    let pages = fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * 4096
}

/// Returns the CPU time used by this thread, or zero if it is unavailable.
fn cpu_time() -> Duration {
    // This also makes the kernel update the counter, which otherwise lags by a timer tick.
    runtime::task::allow_preemption();
    let nanoseconds = fs::read_to_string("/proc/thread-self/schedstat")
        .ok()
        .and_then(|text| text.split(' ').next()?.parse::<u64>().ok());
    Duration::from_nanos(nanoseconds.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    #[test]
    fn cluster_converges_after_scheduler_failover() {
        let results = super::measure(10, 2_000);
        assert!(
            results.leads_after <= results.knows_after
                && results.knows_after <= results.rests_after
        );
    }
}
