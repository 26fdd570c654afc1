//! Drives each store's [`Registration`] in the simulated cluster. Copies of a store's directory also try to register, and the
//! scheduler must reject them.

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

/// How often a store that reports begins a new incarnation.
const INCARNATIONS: f64 = 0.02;

/// Who wants a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claimant {
    pub(super) store: StoreId,
    /// Where it lives, or where the store lives of which it is a copy.
    pub(super) machine: MachineId,
    pub(super) is_copy: bool,
}

/// Copies of stores' folders, which somebody starts elsewhere some day.
#[derive(Debug, Default)]
pub(super) struct Copies(Vec<(Claimant, Disks)>);

impl Copies {
    /// Copies the folder of the store on a machine.
    pub(super) fn make(&mut self, world: &mut World, machine: MachineId) {
        let store = world.outside.stores[machine];
        let claimant = Claimant { store, machine, is_copy: true };
        self.0.push((claimant, world.disk_mut(machine).copy()));
    }

    /// Starts some of them, on machines that have no part in this world.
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

    /// They have no place, and end.
    pub(super) fn are_refused(&mut self, claimant: Claimant) {
        self.0.retain(|(copy, _)| *copy != claimant);
        count("copies_refused");
    }
}

/// What a store says of itself when it wants its place.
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
    Registration::load(&*disks.engine, FeatureLevel::NEWEST).expect("the memory engine can be read")
}

/// Begins a new incarnation of a store's data, and returns the state to send to the scheduler.
fn begin_incarnation(disks: &Disks, state: &mut Registration, rng: &mut Rng) -> Option<Standing> {
    state.begin_incarnation(&*disks.engine, rng.u64()).expect("the memory engine can be written");
    state.standing().cloned()
}

impl World {
    /// The store of a machine wants its place. It asks until it has it, and is started then.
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

    /// Who waits for its place asks for it, if the scheduler hears that.
    pub(super) fn ask_for_place(&mut self, machine: MachineId) {
        let Some(joining) = self.outside.waiting.get(&machine).cloned() else { return };
        let claimant = Claimant { store: joining.store.id, machine, is_copy: false };
        if self.is_heard(machine) {
            self.claim(claimant, joining);
        }
    }

    /// Whether the store answers the scheduler of which this is a copy.
    fn answers(&self, copy: &Claimant) -> bool {
        self.outside.stores[copy.machine] == copy.store
            && self.process(copy.machine).is_some()
            && self.rest(copy.machine).is_none()
            && self.is_heard(copy.machine)
    }

    /// Whether a machine and the scheduler's reach each other.
    fn is_heard(&self, machine: MachineId) -> bool {
        let scheduler = self.outside.scheduler();
        let is_blocked = |from, to| self.network.is_blocked(from, to);
        !is_blocked(machine, scheduler) && !is_blocked(scheduler, machine)
    }

    fn claim(&mut self, claimant: Claimant, joining: Joining) {
        self.ask(Box::new(move |core, _| {
            // No program can tell a copy that is as new as its store from the store, if that does not answer.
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

/// Whether the scheduler knows of newer data of this store.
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
    /// The store says that it is there; now and then that its data have a new incarnation; and to a scheduler that has just
    /// been started, what it has seen.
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
                // Its data are from before the store came.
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
                    // It knows of the regions no more than what is written down.
                    hands.tell(1, life, Event::Store(Box::new(StoreInput::ReportAll)).into());
                }
                if is_new || kept.is_err() {
                    hands.tell(1, life, Event::Stays(kept.map(|_| newest)).into());
                }
            };
            Some((after, Box::new(then)))
        });
        // One after the other, as on one connection.
        let scheduler = hands.outside.scheduler();
        if call(scheduler, hands).is_some() {
            hands.reach(CALL_TAKES, scheduler, Input::ForLeader(question).into());
        }
    }
}
