//! Drives each store's [`Registration`] in the simulated cluster. Clones of a store's data
//! directory also try to register, and the scheduler must reject them.

use raftstore::store::Input as StoreInput;
use runtime::Rng;
use scheduler::{
    Answer, ClusterConfig, Error, Found, Joining, Record, Scheduler, Store, StoreStats, There,
};
use store_control::Registration;
use types::{FeatureLevel, Incarnation, Standing, StoreId, standing::Verdict};

use super::{
    machine::{Disks, Hands, Process},
    operators::{CALL_TAKES, call},
    process::{Event, StoreProcess},
    world::World,
};
use crate::{
    counts::count,
    scheduler::{Input, Question},
    world::{Disk, MachineId},
};

/// The probability that a store begins a new incarnation with a heartbeat.
const INCARNATIONS: f64 = 0.02;

/// A store, or a clone of one, that is trying to register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claimant {
    pub(super) store: StoreId,
    /// The store's machine. For a clone, this is the machine of the original.
    pub(super) machine: MachineId,
    pub(super) is_copy: bool,
}

/// Clones of store data directories, which are later started on other machines.
#[derive(Debug, Default)]
pub(super) struct Copies(Vec<(Claimant, Disks)>);

impl Copies {
    /// Clones the data directory of the store on `machine`.
    pub(super) fn make(&mut self, world: &mut World, machine: MachineId) {
        let store = world.outside.stores[machine];
        let claimant = Claimant { store, machine, is_copy: true };
        self.0.push((claimant, world.disk_mut(machine).copy()));
    }

    /// Makes a random subset of the clones try to register, from an address outside the simulated
    /// machines.
    pub(super) fn start(&self, world: &mut World, rng: &mut Rng) {
        for (claimant, disks) in &self.0 {
            if rng.chance(0.1) {
                let standing = begin_incarnation(disks, &mut load(disks), rng);
                let mut joining = joining(claimant.store, world.len(), standing);
                joining.found.runs_elsewhere = world.answers(claimant);
                world.claim(*claimant, joining);
            }
        }
    }

    /// Discards a clone whose registration was rejected.
    pub(super) fn are_refused(&mut self, claimant: Claimant) {
        self.0.retain(|(copy, _)| *copy != claimant);
        count("copies_refused");
    }
}

/// Builds a store's registration request.
pub(super) fn joining(store: StoreId, machine: MachineId, standing: Option<Standing>) -> Joining {
    Joining {
        store: Store { id: store, address: format!("machine-{machine}"), ..Store::default() },
        first_regions: Vec::new(),
        knows: FeatureLevel::NEWEST,
        standing,
        found: Found { there: There::Itself, runs_elsewhere: false },
    }
}

/// Reads the registration state of a store.
pub(super) fn load(disks: &Disks) -> Registration {
    Registration::load(&*disks.engine, FeatureLevel::NEWEST).expect("memory engine read should succeed")
}

/// Begins a new incarnation of a store's data, and returns the state to send to the scheduler.
fn begin_incarnation(disks: &Disks, state: &mut Registration, rng: &mut Rng) -> Option<Standing> {
    state.begin_incarnation(&*disks.engine, rng.u64()).expect("memory engine write should succeed");
    state.standing().cloned()
}

impl World {
    /// Starts registering the store on `machine`. The request is retried until it succeeds, and
    /// only then does the store start.
    pub(super) fn want_place(&mut self, machine: MachineId) {
        if !self.outside.waiting.contains_key(&machine) {
            let mut rng = self.fork_rng(machine);
            let disks = self.disk(machine);
            let standing = begin_incarnation(disks, &mut load(disks), &mut rng);
            let joining = joining(self.outside.stores[machine], machine, standing);
            self.outside.waiting.insert(machine, joining);
        }
        self.ask_for_place(machine);
    }

    /// Sends the pending registration request of `machine`, if it has one and can reach the
    /// scheduler.
    pub(super) fn ask_for_place(&mut self, machine: MachineId) {
        let Some(joining) = self.outside.waiting.get(&machine).cloned() else { return };
        let claimant = Claimant { store: joining.store.id, machine, is_copy: false };
        if self.is_heard(machine) {
            self.claim(claimant, joining);
        }
    }

    /// Returns true if the original of the given clone would respond to the scheduler.
    fn answers(&self, copy: &Claimant) -> bool {
        self.outside.stores[copy.machine] == copy.store
            && self.process(copy.machine).is_some()
            && self.rest(copy.machine).is_none()
            && self.is_heard(copy.machine)
    }

    /// Returns true if `machine` and the scheduler leader can reach each other.
    fn is_heard(&self, machine: MachineId) -> bool {
        let scheduler = self.outside.scheduler();
        let is_blocked = |from, to| self.network.is_blocked(from, to);
        !is_blocked(machine, scheduler) && !is_blocked(scheduler, machine)
    }

    fn claim(&mut self, claimant: Claimant, joining: Joining) {
        self.ask(Box::new(move |core, _| {
            // An up-to-date clone cannot be distinguished from the original while the original is
            // unreachable.
            if claimant.is_copy && !joining.found.runs_elsewhere && !is_outdated(core, &joining) {
                return None;
            }
            let joined = core.join(joining, ClusterConfig::default());
            let after = joined.as_ref().map_or(core.position(), |answer| answer.after);
            let joined = joined.map(|_| ());
            let then = move |hands: &mut Hands<'_>| hands.outside.joined.push((claimant, joined));
            Some((after, Box::new(then)))
        }));
    }
}

/// Returns true if the scheduler knows of a newer incarnation of this store's data.
fn is_outdated(core: &Scheduler, joining: &Joining) -> bool {
    let of_store = |record| match record {
        Record::StoreIncarnation { store, counter, number } if store == joining.store.id => {
            Some(Incarnation { counter, number })
        }
        _ => None,
    };
    let newest = core.snapshot().into_iter().find_map(of_store);
    let standing = joining.standing.as_ref();
    newest.zip(standing).is_some_and(|(known, own)| own.verdict(known) == Verdict::Outdated)
}

impl StoreProcess {
    /// Sends a store heartbeat, occasionally with a new incarnation. For a new scheduler leader, it
    /// also reports the highest ids and timestamps that the store has seen.
    pub(super) fn beat(&mut self, hands: &mut Hands<'_>) {
        let (store_id, machine, life) = (self.store_id, hands.machine(), hands.life());
        if !self.registration.is_pending() && hands.rng.chance(INCARNATIONS) {
            begin_incarnation(hands.disk, &mut self.registration, hands.rng);
        }
        let is_known = hands.outside.greeted.contains(&store_id);
        let seen = if is_known { None } else { self.storage.seen().ok() };
        let (standing, is_greeting) = (self.registration.standing().cloned(), seen.is_some());
        let (newest, is_new) = (self.registration.incarnation(), self.registration.is_pending());
        let stats =
            StoreStats { store_id, capacity: 1 << 40, available: 1 << 39, ..StoreStats::default() };
        let question: Question<Process> = Box::new(move |core, now| {
            if let Some(seen) = seen {
                let _ = core.store_has_seen(now, store_id, seen).ok()?;
            }
            let mut kept = core.stay(store_id, FeatureLevel::NEWEST, standing.clone());
            if matches!(kept, Err(Error::StoreNotFound { .. })) {
                // The scheduler was rolled back to before this store registered.
                let joining = joining(store_id, machine, standing);
                let joined = core.join(joining, ClusterConfig::default());
                kept = joined.map(|Answer { after, .. }| Answer { value: (), after });
            }
            let _ = core.store_heartbeat(now, stats);
            let after = kept.as_ref().map_or(core.position(), |answer| answer.after);
            let then = move |hands: &mut Hands<'_>| {
                if is_greeting {
                    let scheduler = hands.machine();
                    hands.outside.greets(store_id, scheduler, hands.now());
                    // A new leader only has the persisted region state, so send heartbeats for all
                    // regions.
                    hands.tell(1, life, Event::Store(Box::new(StoreInput::ReportAll)).into());
                }
                if is_new || kept.is_err() {
                    hands.tell(1, life, Event::Stays(kept.map(|_| newest)).into());
                }
            };
            Some((after, Box::new(then)))
        });
        // Use a fixed latency, so that heartbeats stay in order as they would on a single
        // connection.
        let scheduler = hands.outside.scheduler();
        if call(scheduler, hands).is_some() {
            hands.reach(CALL_TAKES, scheduler, Input::ForLeader(question).into());
        }
    }
}
