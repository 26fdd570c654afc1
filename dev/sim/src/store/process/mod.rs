//! One store in virtual time: the real store, its log, its applier, its snapshots and its request path.
//!
//! A store says what is to be done and is told when it was. Here everything between the two takes as long as the seed
//! says: the sync of its log, that of its engine, its applier, the news of what was applied, snapshots and their files,
//! the way of a read from the store to the engine.

mod event;
mod letters;
mod reads;
mod txns;
mod work;

use std::{collections::VecDeque, path::Path, sync::Arc, time::Duration};

use engine::Engine;
use raft::ReadMode;
use raft_log::{RaftLog, RaftLogWriter};
use raftstore::{
    Applier, Error, Store, StoreConfig,
    apply::Task,
    shell::{TickTimes, Views},
    snapshot::{Descriptor, Snapshots},
    store::{Input, Output, Response},
};
use runtime::{Clock, Fs, Rng, sim::SimClock};
use storage::{Driven, Driver, Storage, StorageOptions, StoreIdent, identity};
use store_control::Registration;
use types::{ApiMode, ClusterId, FeatureLevel, KeyMode, StoreId};

use super::{
    command::Kv,
    machine::{Answer, Disks, Hands, Mail, fails},
    operators,
    outside::{Fate, Outside},
    registration,
    txn::{self, LatchesTxn, StoreTimestamps, tasks::Tasks},
};
use crate::{
    scheduler::EPOCH,
    world::{Rest, Time, network::exponential},
};

pub(super) use self::{
    event::{Event, Letter},
    txns::FIRST_TOKEN,
};

/// Microseconds for which a store reads its mail, on the average, and how often it reads more than one piece at once, in
/// runs where it does.
const MAIL_TIME: u64 = 300;
const MAIL_SHARE: f64 = 0.3;

/// What a step came to: an error ends the process.
type Done<T = ()> = Result<T, Failure>;

/// What should have happened, and why it has not.
struct Failure(&'static str, Error);

trait OrFails<T> {
    fn or_fails(self, property: &'static str) -> Done<T>;
}

impl<T, E: Into<Error>> OrFails<T> for Result<T, E> {
    fn or_fails(self, property: &'static str) -> Done<T> {
        self.map_err(|error| Failure(property, error.into()))
    }
}

/// A store that runs.
pub(super) struct StoreProcess {
    pub(super) store_id: StoreId,
    pub(super) store: Store<Answer>,
    applier: Applier<Kv>,
    pub(super) log: RaftLog,
    log_writer: RaftLogWriter,
    snapshots: Snapshots,
    /// Given to the applier and not begun.
    tasks: VecDeque<Task>,
    applies: bool,
    /// The applier does nothing before.
    pub(super) applier_stalled_until: Time,
    syncs_log: bool,
    /// The log has to be synced again after the sync that is under way.
    syncs_log_again: bool,
    /// What readers on other threads know.
    views: Arc<Views>,
    clock: Arc<SimClock>,
    /// What the clock shows, in microseconds.
    shown: u64,
    tick_times: TickTimes,
    missed_ticks: u64,
    /// It reads its mail: what comes of it is done later, for all of it at once.
    reads_mail: bool,
    /// Snapshots that are being sent.
    sends: usize,
    pub(super) registration: Registration,
    /// The request path of transactions, its end at the store, and who is on the way.
    pub(super) storage: Storage,
    driver: Driver,
    futures: Tasks,
}

impl StoreProcess {
    /// Starts a store from what its disks have.
    pub(super) fn open(
        store_id: StoreId,
        disks: &Disks,
        outside: &Outside,
        now: u64,
        rng: Rng,
    ) -> raftstore::Result<StoreProcess> {
        let options = &outside.options;
        let fs: Arc<dyn Fs> = Arc::new(disks.files.fs().clone());
        let engine = Arc::clone(&disks.engine) as Arc<dyn Engine>;
        let log_options = raft_log::Options {
            segment_bytes: options.segment_bytes,
            cache_bytes: 16 << 10,
            purge_bytes: 4 * u64::from(options.segment_bytes),
            spares_max: 1,
            grow_bytes: 4 << 10,
        };
        let dir = Path::new("/store");
        let (log, log_writer) = RaftLog::open(Arc::clone(&fs), &dir.join("raft"), &log_options)?;
        let snapshots = Snapshots::open(fs, &dir.join("snapshots"))?;
        let config = StoreConfig { store_id, ..options.store.clone() };
        // As the store's threads have it.
        let lease = match config.core.read_mode {
            ReadMode::Lease { ticks, drift_percent } => {
                Duration::from_micros(options.tick) * ticks * (100 - drift_percent) / 100
            }
            ReadMode::Index => Duration::ZERO,
        };
        let store = Store::open(config, Arc::clone(&engine), log.clone(), &snapshots, rng)?;
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        clock.advance(Duration::from_micros(now));
        let views = Arc::new(Views::new(Arc::clone(&clock) as Arc<dyn Clock>, lease));
        let (driven, driver, entries) =
            Driven::new(ApiMode::V1, log.clone(), Arc::clone(&views), FIRST_TOKEN);
        let storage_options = StorageOptions {
            latch: Some(Arc::new(LatchesTxn)),
            timestamps: Some(Arc::new(StoreTimestamps(outside.port.clone()))),
        };
        let shown = Arc::clone(&clock) as Arc<dyn Clock>;
        let storage = open_storage(store_id, &engine, shown, driven, storage_options);
        let mut registration = registration::load(disks);
        registration.on_registered(FeatureLevel::NEWEST);
        let machine = Kv { padding: options.padding, entries, history: outside.history.clone() };
        Ok(StoreProcess {
            store_id,
            store,
            applier: Applier::new(engine, machine),
            log,
            log_writer,
            snapshots,
            tasks: VecDeque::new(),
            applies: false,
            applier_stalled_until: 0,
            syncs_log: false,
            syncs_log_again: false,
            views,
            clock,
            shown: now,
            tick_times: TickTimes::new(Duration::from_micros(now)),
            missed_ticks: 0,
            reads_mail: false,
            sends: 0,
            registration,
            storage,
            driver,
            futures: Tasks::default(),
        })
    }

    /// Something happens.
    pub(super) fn handle(&mut self, event: Event, hands: &mut Hands<'_>) {
        self.set_clock(hands);
        let done = self.happen(event, hands);
        ends_after(done, hands);
    }

    /// Something happens while it stands still, or while only the readers' threads go on.
    pub(super) fn asleep(
        &mut self,
        rest: Rest,
        event: Event,
        hands: &mut Hands<'_>,
    ) -> Option<Event> {
        match event {
            Event::Tick => {
                self.missed_ticks += 1;
                hands.timer(hands.outside.options.tick, Event::Tick.into());
                None
            }
            event if rest == Rest::Core && event.is_a_readers() => {
                self.set_clock(hands);
                self.reader_goes_on(event, hands)
            }
            event => Some(event),
        }
    }

    /// It goes on: the ticks that it owes come first, as the Raft core demands of its owner.
    pub(super) fn wake(&mut self, hands: &mut Hands<'_>) {
        self.set_clock(hands);
        let done = (0..std::mem::take(&mut self.missed_ticks)).try_for_each(|_| self.tick(hands));
        ends_after(done, hands);
    }

    /// Lets the process's clock show what the machine's does.
    fn set_clock(&mut self, hands: &Hands<'_>) {
        let now = hands.monotonic();
        self.clock.advance(Duration::from_micros(now.saturating_sub(self.shown)));
        self.shown = self.shown.max(now);
        let date = u64::try_from(EPOCH + hands.wall()).unwrap_or(0);
        self.clock.set_wall(Duration::from_micros(date));
    }

    fn tick(&mut self, hands: &mut Hands<'_>) -> Done {
        self.tick_times.begin(Duration::from_micros(self.shown));
        self.input(Input::Tick, hands)
    }

    fn happen(&mut self, event: Event, hands: &mut Hands<'_>) -> Done {
        match event {
            Event::Started => self.begin(hands),
            Event::Tick => {
                hands.timer(hands.outside.options.tick, Event::Tick.into());
                self.tick(hands)?;
                self.maintain(hands)
            }
            Event::Letter(letter) => self.receive(letter, hands),
            Event::Unheard(letter) => self.was_unheard(letter, hands),
            Event::Sent { region_id, to, arrived } => {
                self.sends -= 1;
                self.input(Input::SnapshotSent { region_id, to, arrived }, hands)
            }
            Event::Store(input) => self.input(*input, hands),
            Event::LogSync(done) => self.log_is_synced(done, hands),
            Event::EngineSync => {
                hands.disk.engine.sync().or_fails("an engine is synced")?;
                self.input(Input::EngineSynced, hands)
            }
            Event::Apply => self.apply(hands),
            Event::Applied(results) => self.applied(results, hands),
            Event::MakeSnapshot(region_id) => {
                let made = self.snapshots.make(&*hands.disk.engine, region_id);
                let descriptor = made.or_fails("a snapshot is made")?;
                self.input(Input::SnapshotMade { region_id, descriptor }, hands)
            }
            Event::CheckSplit(job) => self.check_split(job, hands),
            Event::Read { token, region_id, version, term } => {
                self.read(token, (region_id, version, term), hands)
            }
            event if event.is_a_readers() => match self.reader_goes_on(event, hands) {
                Some(event) => self.happen(event, hands),
                None => Ok(()),
            },
            Event::Request(request) => {
                hands.line(|| format!("is asked {request:?}"));
                self.input(Input::Request(*request), hands)
            }
            Event::Stays(Ok(newest)) => {
                if self.registration.incarnation() == newest {
                    self.registration.on_registered(FeatureLevel::NEWEST);
                }
                Ok(())
            }
            Event::Stays(Err(error)) => {
                fails(hands, "a store keeps its place", &error.to_string());
                Ok(())
            }
            Event::Turn => {
                self.reads_mail = false;
                self.turn(hands)
            }
            Event::LeaseRead(..) | Event::Txn(_) => unreachable!("they are readers'"),
        }
    }

    fn begin(&mut self, hands: &mut Hands<'_>) -> Done {
        let outside = &mut *hands.outside;
        outside.judge.starts(self.store_id, self);
        for region in self.store.regions().map(|region| region.id) {
            outside.judge.sees_numbers(self.store_id, region, self);
        }
        if let Some(gc) = outside.options.gc {
            let body = txn::collect(self.storage.clone(), outside.port.clone(), gc);
            self.futures.spawn(0, Box::pin(body));
        }
        self.storage.learn_key_mode(KeyMode::Txn);
        let (port, every) = (outside.port.clone(), outside.options.record_every);
        let body = txn::record_seen(self.storage.clone(), port, every);
        self.futures.spawn(0, Box::pin(body));
        // Clocks are not in step.
        let first = hands.rng.range(1..=hands.outside.options.tick);
        hands.after(first, Event::Tick.into());
        self.turn(hands)
    }

    fn input(&mut self, input: Input<Answer>, hands: &mut Hands<'_>) -> Done {
        self.store.step(input).or_fails("a store goes on")?;
        if self.reads_mail {
            return Ok(());
        }
        if let Some(rng) = &mut hands.outside.mail
            && rng.chance(MAIL_SHARE)
        {
            self.reads_mail = true;
            let delay = exponential(rng, MAIL_TIME);
            hands.after(delay, Event::Turn.into());
            return Ok(());
        }
        self.turn(hands)
    }

    /// Lets a store do what its inputs have brought about.
    fn turn(&mut self, hands: &mut Hands<'_>) -> Done {
        let outputs = self.store.turn().or_fails("a store goes on")?;
        // What others may know first, then what others are told.
        for output in &outputs {
            match output {
                Output::View(view) => {
                    self.views.put((**view).clone(), &self.tick_times);
                    if view.leads() {
                        hands.outside.judge.leads(view.region.id, self);
                    }
                }
                Output::Lease { region_id, lease } => {
                    self.views.renew(*region_id, *lease, &self.tick_times);
                }
                Output::Gone { region_id } => {
                    self.views.remove(*region_id);
                    hands.outside.judge.sees_gone(self.store_id, *region_id);
                }
                Output::Resolved { regions } => self.views.resolve(regions),
                _ => {}
            }
        }
        let mut noted = Vec::new();
        for output in outputs {
            match output {
                Output::View(_)
                | Output::Lease { .. }
                | Output::Gone { .. }
                | Output::Resolved { .. }
                | Output::WasSplit { .. }
                | Output::HandedOver { .. } => {}
                Output::Resolve { since } => {
                    let body = Box::pin(txn::resolve(self.storage.clone(), since));
                    self.futures.spawn(0, body);
                }
                Output::ReadAt { number, range, ts } => {
                    if self.driver.are_over(&range, ts) {
                        noted.push(number);
                    }
                }
                Output::Report(report) => operators::report(*report, hands),
                Output::AskSplit { region, keys } => operators::ask_split(region, keys, hands),
                Output::AskRegion { region_id } => operators::ask_region(region_id, hands),
                Output::CheckSplit(job) => {
                    let delay = disk_delay(hands);
                    hands.after(delay, Event::CheckSplit(job).into());
                }
                Output::Send(message) => self.send(message, hands),
                Output::SyncLog => self.sync_log(hands)?,
                Output::SyncEngine => {
                    let flush = exponential(hands.rng, hands.outside.options.engine_sync);
                    let delay = disk_delay(hands) + flush;
                    hands.after(delay, Event::EngineSync.into());
                }
                Output::Apply(task) => self.give(task, hands),
                Output::Install { peer_id, descriptor } => {
                    let found = self.snapshots.source(&descriptor);
                    let source = found.or_fails("a snapshot is found")?;
                    let Descriptor { region, applied, .. } = descriptor;
                    self.give(Task::Install { peer_id, region, applied, source }, hands);
                }
                Output::MakeSnapshot { region_id } => {
                    let delay = exponential(hands.rng, hands.outside.options.snapshot_delay);
                    hands.after(delay, Event::MakeSnapshot(region_id).into());
                }
                Output::ForgetSnapshot { region_id, applied } => {
                    let forgotten = self.snapshots.forget_received(region_id, applied);
                    forgotten.or_fails("a snapshot is forgotten")?;
                }
                Output::ForgetMade { region_id, applied } => {
                    let forgotten = self.snapshots.forget_made(region_id, applied);
                    forgotten.or_fails("a snapshot is forgotten")?;
                }
                Output::Reply { token, result } if FIRST_TOKEN <= token => {
                    hands.trace.note(token.0);
                    self.driver.answer(token, result.map(|_| ()));
                }
                Output::Reply { token, result } => {
                    let fate = match result {
                        Ok(Response::Written(before)) => Fate::Written(before),
                        Ok(Response::Changed(regions)) => Fate::Done(regions),
                        Ok(Response::Begun) => Fate::Done(Vec::new()),
                        Err(error) => Fate::Error(error),
                    };
                    answer(token, fate, hands);
                }
                Output::Read { token, region_id, version, term } => {
                    let delay = read_delay(hands);
                    hands.after(delay, Event::Read { token, region_id, version, term }.into());
                }
            }
        }
        noted.into_iter().try_for_each(|number| self.input(Input::ReadNoted(number), hands))
    }
}

/// A process that can't go on ends.
fn ends_after(done: Done, hands: &mut Hands<'_>) {
    if let Err(Failure(property, error)) = done {
        fails(hands, property, &error.to_string());
    }
}

/// How long the disk takes for the next thing.
fn disk_delay(hands: &mut Hands<'_>) -> Time {
    let now = hands.now();
    hands.disk.files.free_at(now) - now + hands.disk.files.latency()
}

/// How long a reader's thread takes from one step to the next.
fn read_delay(hands: &mut Hands<'_>) -> Time {
    let delay = exponential(hands.rng, hands.outside.options.read_delay);
    if hands.rng.chance(0.02) { delay * 20 } else { delay }
}

/// Somebody is told what became of a request.
fn answer(token: raftstore::store::Token, fate: Fate, hands: &mut Hands<'_>) {
    hands.trace.note(token.0);
    hands.line(|| format!("{token:?} {fate:?}"));
    hands.outside.answer(token, fate);
}

/// The request path of a store, which says who it is if nobody has said so before.
fn open_storage(
    store_id: StoreId,
    engine: &Arc<dyn Engine>,
    clock: Arc<dyn Clock>,
    driven: Driven,
    options: StorageOptions,
) -> Storage {
    let ident = StoreIdent { cluster_id: ClusterId(1), store_id, api: ApiMode::V1 };
    let known = identity::load(&**engine).expect("the memory engine can be read");
    if known.is_none() {
        identity::bootstrap(&**engine, &ident, &[]).expect("the memory engine can be written");
    }
    Storage::driven(Arc::clone(engine), clock, driven, options).expect("a store has an identity")
}
