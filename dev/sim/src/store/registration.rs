//! Drives each store's [`Registration`] in the simulated cluster. Clones of a store's data
//! directory also try to register, and the scheduler must reject the clones.

use raftstore::store::Input as StoreInput;
use runtime::Rng;
use scheduler::{
    ClusterConfig, Error, JoinRequest, ProbeResult, Record, Responder, Response, Scheduler, Store,
    StoreStats,
};
use store_control::Registration;
use types::{FeatureLevel, Incarnation, RegistrationState, StoreId, incarnation::Verdict};

use super::{
    machine::{Disks, Process, ProcessContext, fatal},
    operators::{RPC_LATENCY_MAX, rpc_latency},
    process::{Event, StoreProcess},
    sickness::{DISK_SCALE, ZONES},
    world::World,
};
use crate::{
    counts::count,
    scheduler::{CoreRequest, Input},
    world::{Disk, MachineId},
};

/// The probability that a store begins a new incarnation when it sends a heartbeat.
const INCARNATION_PROBABILITY: f64 = 0.02;

/// A store, or a clone of one, that is trying to register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Registrant {
    pub(super) store: StoreId,
    /// The store's machine. For a clone, this is the machine of the original store.
    pub(super) machine: MachineId,
    pub(super) is_clone: bool,
}

/// Clones of store data directories. The clones later try to register as if they ran on other
/// machines.
#[derive(Debug, Default)]
pub(super) struct Clones(Vec<(Registrant, Disks)>);

impl Clones {
    /// Clones the data directory of the store on `machine`.
    pub(super) fn make(&mut self, world: &mut World, machine: MachineId) {
        let store = world.harness.stores[machine];
        let registrant = Registrant { store, machine, is_clone: true };
        self.0.push((registrant, world.disk_mut(machine).copy()));
    }

    /// Makes a random subset of the clones try to register, from an address outside the simulated
    /// machines.
    pub(super) fn start(&self, world: &mut World, rng: &mut Rng) {
        for (registrant, disks) in &self.0 {
            if rng.chance(0.1) {
                let registration_state = begin_incarnation(disks, rng);
                let mut request = join_request(
                    world.harness.options.stores_report_clocks,
                    registrant.store,
                    world.len(),
                    registration_state,
                );
                request.probe.is_duplicate = world.original_responds(registrant);
                world.send_registration(*registrant, request);
            }
        }
    }

    /// Discards a clone whose registration was rejected.
    pub(super) fn on_rejected(&mut self, registrant: Registrant) {
        self.0.retain(|(copy, _)| *copy != registrant);
        count("disk_clones_rejected");
    }
}

/// Builds a store's registration request. The scheduler expects clock reports only from stores that
/// name their binary.
pub(super) fn join_request(
    reports_clock: bool,
    store: StoreId,
    machine: MachineId,
    registration_state: Option<RegistrationState>,
) -> JoinRequest {
    let binary = if reports_clock { "tinykv-0.6.0" } else { "" };
    JoinRequest {
        store: Store {
            git_hash: binary.to_owned(),
            id: store,
            address: format!("machine-{machine}:20160"),
            labels: vec![("zone".to_owned(), (machine % ZONES).to_string())],
            ..Store::default()
        },
        first_regions: Vec::new(),
        supported_level: FeatureLevel::NEWEST,
        registration: registration_state,
        probe: ProbeResult { responder: Responder::SameProcess, is_duplicate: false },
    }
}

/// Reads the registration state of a store.
pub(super) fn load(disks: &Disks) -> Registration {
    Registration::load(&*disks.engine(), FeatureLevel::NEWEST).expect("engine read should succeed")
}

/// Begins a new incarnation of a stopped store's data, and returns the state to send to the
/// scheduler.
fn begin_incarnation(disks: &Disks, rng: &mut Rng) -> Option<RegistrationState> {
    let mut state = load(disks);
    state.begin_incarnation(&*disks.engine(), rng.u64()).expect("engine write should succeed");
    state.state().cloned()
}

impl World {
    /// Starts registering the store on `machine`. The request is retried until it succeeds, and the
    /// store only starts after that.
    pub(super) fn register(&mut self, machine: MachineId) {
        if !self.harness.pending_joins.contains_key(&machine) {
            let mut rng = self.fork_rng(machine);
            let disks = self.disk(machine);
            let registration_state = begin_incarnation(disks, &mut rng);
            let request = join_request(
                self.harness.options.stores_report_clocks,
                self.harness.stores[machine],
                machine,
                registration_state,
            );
            self.harness.pending_joins.insert(machine, request);
        }
        self.retry_registration(machine);
    }

    /// Sends the pending registration request of `machine`, if there is such a request and the
    /// machine can reach the scheduler.
    pub(super) fn retry_registration(&mut self, machine: MachineId) {
        let Some(request) = self.harness.pending_joins.get(&machine).cloned() else { return };
        let registrant = Registrant { store: request.store.id, machine, is_clone: false };
        if self.reaches_scheduler(machine) {
            self.send_registration(registrant, request);
        }
    }

    /// Returns true if the store from which `copy` was cloned would respond to a probe from the
    /// scheduler.
    fn original_responds(&self, copy: &Registrant) -> bool {
        self.harness.stores[copy.machine] == copy.store
            && self.process(copy.machine).is_some()
            && self.freeze_scope(copy.machine).is_none()
            && self.reaches_scheduler(copy.machine)
    }

    /// Returns true if `machine` and the scheduler leader can reach each other.
    pub(super) fn reaches_scheduler(&self, machine: MachineId) -> bool {
        let scheduler = self.harness.scheduler();
        let is_blocked = |from, to| self.network.is_blocked(from, to);
        !is_blocked(machine, scheduler) && !is_blocked(scheduler, machine)
    }

    fn send_registration(&mut self, registrant: Registrant, request: JoinRequest) {
        self.call_scheduler(Box::new(move |core, _| {
            // While the original store is unreachable, the scheduler cannot tell an up-to-date
            // clone from the original. Drop the request in that case.
            if registrant.is_clone && !request.probe.is_duplicate && !is_outdated(core, &request) {
                return None;
            }
            let joined = core.join(request, ClusterConfig::default());
            let after = joined.as_ref().map_or(core.position(), |response| response.after);
            let joined = joined.map(|_| ());
            let mark = core.witnessed_log_mark(registrant.store);
            let respond = move |context: &mut ProcessContext<'_>| {
                context.harness.witnessed_marks.insert(registrant.store, mark);
                context.harness.join_responses.push((registrant, joined))
            };
            Some((after, Box::new(respond)))
        }));
    }
}

/// Returns true if the scheduler knows of a newer incarnation of this store's data.
fn is_outdated(core: &Scheduler, request: &JoinRequest) -> bool {
    let store_incarnation = |record| match record {
        Record::StoreIncarnation { store, counter, number } if store == request.store.id => {
            Some(Incarnation { counter, number })
        }
        _ => None,
    };
    let newest = core.snapshot().into_iter().find_map(store_incarnation);
    let registration_state = request.registration.as_ref();
    newest
        .zip(registration_state)
        .is_some_and(|(known, state)| state.verdict(known) == Verdict::Outdated)
}

impl StoreProcess {
    /// Sends a store heartbeat, occasionally with a new incarnation. If the scheduler leader is
    /// new, also reports the highest IDs and timestamps that the store has seen.
    pub(super) fn heartbeat(&mut self, context: &mut ProcessContext<'_>) {
        let store_id = self.store_id;
        let machine = context.machine();
        let pid = context.pid();
        if !self.registration.is_pending() && context.rng.chance(INCARNATION_PROBABILITY) {
            let engine = context.disk.engine();
            if let Err(error) = self.registration.begin_incarnation(&*engine, context.rng.u64()) {
                return fatal(context, "engine write succeeds", &error.to_string());
            }
            if let Err(error) = context.disk.check_engine() {
                return fatal(context, "engine keeps running", &error.to_string());
            }
        }

        let has_reported_seen = context.harness.reported_seen.contains(&store_id);
        let seen = if has_reported_seen { None } else { self.storage.seen().ok() };
        let registration_state = self.registration.state().cloned();
        let reports_seen = seen.is_some();
        let newest = self.registration.incarnation();
        let is_new = self.registration.is_pending();

        let stats = StoreStats {
            store_id,
            capacity: 1 << 40,
            available: context.disk.free_space().map_or(1 << 39, |free| free * DISK_SCALE),
            health: self.health.monitor.report().clone(),
            receiving_snapshots: self.store.health().receiving_snapshots as u32,
            ..StoreStats::default()
        };
        let faults_ended = context.harness.faults_ended;
        let reports_clock = context.harness.options.stores_report_clocks;

        let request: CoreRequest<Process> = Box::new(move |core, now| {
            // During the faults, the scheduler merges regions that the stores split again at once.
            // Stop those merges, so that the cluster can converge.
            if faults_ended && core.schedule_config().merge_schedule_limit > 0 {
                let config = core.schedule_config().clone();
                core.set_schedule_config(scheduler::ScheduleConfig {
                    merge_schedule_limit: 0,
                    ..config
                });
            }

            if let Some(seen) = seen {
                let _ = core.report_seen(now, store_id, seen).ok()?;
            }
            let mut renewal =
                core.renew_registration(store_id, FeatureLevel::NEWEST, registration_state.clone());
            if matches!(renewal, Err(Error::StoreNotFound { .. })) {
                // The scheduler was rolled back to before this store registered.
                let joining = join_request(reports_clock, store_id, machine, registration_state);
                let joined = core.join(joining, ClusterConfig::default());
                renewal = joined.map(|Response { after, .. }| Response { value: (), after });
            }
            let _ = core.store_heartbeat(now, stats);
            let eviction = core.eviction(store_id);

            let after = renewal.as_ref().map_or(core.position(), |response| response.after);
            let respond = move |context: &mut ProcessContext<'_>| {
                if !context.network.is_blocked(context.machine(), machine) {
                    let delay = 1 + 2 * context.network.lag(context.machine(), machine);
                    context.notify(delay, pid, Event::HeartbeatResponse { eviction }.into());
                }
                if reports_seen {
                    let scheduler = context.machine();
                    context.harness.on_seen_reported(store_id, scheduler, context.now());
                    // A new scheduler leader only knows the persisted region metadata, so ask the
                    // store to send heartbeats for all regions.
                    context.notify(1, pid, Event::Store(Box::new(StoreInput::ReportAll)).into());
                }
                if is_new || renewal.is_err() {
                    context.notify(
                        1,
                        pid,
                        Event::RegistrationResult(renewal.map(|_| newest)).into(),
                    );
                }
            };
            Some((after, Box::new(respond)))
        });

        // Use a fixed latency, so that heartbeats stay in order as they would on a single
        // connection.
        let scheduler = context.harness.scheduler();
        if rpc_latency(scheduler, context).is_some() {
            context.schedule_input(RPC_LATENCY_MAX, scheduler, Input::ForLeader(request).into());
        }
    }
}
