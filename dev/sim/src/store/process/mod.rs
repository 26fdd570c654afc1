//! Drives one store in virtual time, using the real store core, Raft log, applier, snapshots and
//! request path.
//!
//! The store core emits outputs and is notified when they complete. This driver delays each
//! completion by an amount derived from the seed: log and engine fsyncs, applying entries,
//! delivering apply results, building and sending snapshots, and passing a read from the store to
//! the engine.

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

/// In runs with input batching, the mean time in microseconds that a store collects inputs, and the
/// probability that an input starts a batch.
const MAIL_TIME: u64 = 300;
const MAIL_SHARE: f64 = 0.3;

/// The result of a step. An error stops the process.
type Done<T = ()> = Result<T, Failure>;

/// A fatal error, along with the property that it violates.
struct Failure(&'static str, Error);

trait OrFails<T> {
    fn or_fails(self, property: &'static str) -> Done<T>;
}

impl<T, E: Into<Error>> OrFails<T> for Result<T, E> {
    fn or_fails(self, property: &'static str) -> Done<T> {
        self.map_err(|error| Failure(property, error.into()))
    }
}

/// A running store process.
pub(super) struct StoreProcess {
    pub(super) store_id: StoreId,
    pub(super) store: Store<Answer>,
    applier: Applier<Kv>,
    pub(super) log: RaftLog,
    log_writer: RaftLogWriter,
    snapshots: Snapshots,
    /// Tasks queued for the applier.
    tasks: VecDeque<Task>,
    applies: bool,
    /// The applier is stalled until this time.
    pub(super) applier_stalled_until: Time,
    syncs_log: bool,
    /// Whether another log fsync is needed after the one in flight.
    syncs_log_again: bool,
    /// The region state that is published to reader threads.
    views: Arc<Views>,
    clock: Arc<SimClock>,
    /// The current reading of `clock`, in microseconds.
    shown: u64,
    tick_times: TickTimes,
    missed_ticks: u64,
    /// Whether the store is collecting a batch of inputs. Their outputs are processed together
    /// later.
    reads_mail: bool,
    /// The number of snapshots being sent.
    sends: usize,
    pub(super) registration: Registration,
    /// The transactional request path. `driver` connects it to the store, and `futures` holds its
    /// in-flight requests.
    pub(super) storage: Storage,
    driver: Driver,
    futures: Tasks,
}

impl StoreProcess {
    /// Starts a store from the state on its disks.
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
        // Compute the lease duration in the same way as the store's production shell.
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

    /// Handles an event.
    pub(super) fn handle(&mut self, event: Event, hands: &mut Hands<'_>) {
        self.set_clock(hands);
        let done = self.happen(event, hands);
        ends_after(done, hands);
    }

    /// Handles an event while the process or its core thread is frozen. A returned event is queued.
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

    /// Resumes the process. Missed ticks are delivered before any other input, as the Raft core
    /// requires.
    pub(super) fn wake(&mut self, hands: &mut Hands<'_>) {
        self.set_clock(hands);
        let done = (0..std::mem::take(&mut self.missed_ticks)).try_for_each(|_| self.tick(hands));
        ends_after(done, hands);
    }

    /// Synchronises the process's clock with the machine's.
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
                hands.disk.engine.sync().or_fails("engine fsync succeeds")?;
                self.input(Input::EngineSynced, hands)
            }
            Event::Apply => self.apply(hands),
            Event::Applied(results) => self.applied(results, hands),
            Event::MakeSnapshot(region_id) => {
                let made = self.snapshots.make(&*hands.disk.engine, region_id);
                let descriptor = made.or_fails("snapshot build succeeds")?;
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
                hands.line(|| format!("receives {request:?}"));
                self.input(Input::Request(*request), hands)
            }
            Event::Stays(Ok(newest)) => {
                if self.registration.incarnation() == newest {
                    self.registration.on_registered(FeatureLevel::NEWEST);
                }
                Ok(())
            }
            Event::Stays(Err(error)) => {
                fails(hands, "store stays registered", &error.to_string());
                Ok(())
            }
            Event::Turn => {
                self.reads_mail = false;
                self.turn(hands)
            }
            Event::LeaseRead(..) | Event::Txn(_) => unreachable!("reader events are handled above"),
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
        // Stagger the ticks of different stores.
        let first = hands.rng.range(1..=hands.outside.options.tick);
        hands.after(first, Event::Tick.into());
        self.turn(hands)
    }

    fn input(&mut self, input: Input<Answer>, hands: &mut Hands<'_>) -> Done {
        self.store.step(input).or_fails("store keeps running")?;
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

    /// Processes the store's pending outputs.
    fn turn(&mut self, hands: &mut Hands<'_>) -> Done {
        let outputs = self.store.turn().or_fails("store keeps running")?;
        // Publish state to readers before sending any messages or responses.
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
                    let source = found.or_fails("received snapshot is found")?;
                    let Descriptor { region, applied, .. } = descriptor;
                    self.give(Task::Install { peer_id, region, applied, source }, hands);
                }
                Output::MakeSnapshot { region_id } => {
                    let delay = exponential(hands.rng, hands.outside.options.snapshot_delay);
                    hands.after(delay, Event::MakeSnapshot(region_id).into());
                }
                Output::ForgetSnapshot { region_id, applied } => {
                    let forgotten = self.snapshots.forget_received(region_id, applied);
                    forgotten.or_fails("snapshot cleanup succeeds")?;
                }
                Output::ForgetMade { region_id, applied } => {
                    let forgotten = self.snapshots.forget_made(region_id, applied);
                    forgotten.or_fails("snapshot cleanup succeeds")?;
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

/// Stops the process if the step failed.
fn ends_after(done: Done, hands: &mut Hands<'_>) {
    if let Err(Failure(property, error)) = done {
        fails(hands, property, &error.to_string());
    }
}

/// Samples the latency of the next disk operation, including any stall.
fn disk_delay(hands: &mut Hands<'_>) -> Time {
    let now = hands.now();
    hands.disk.files.free_at(now) - now + hands.disk.files.latency()
}

/// Samples the delay between two steps of a reader thread.
fn read_delay(hands: &mut Hands<'_>) -> Time {
    let delay = exponential(hands.rng, hands.outside.options.read_delay);
    if hands.rng.chance(0.02) { delay * 20 } else { delay }
}

/// Sends a response to a client.
fn answer(token: raftstore::store::Token, fate: Fate, hands: &mut Hands<'_>) {
    hands.trace.note(token.0);
    hands.line(|| format!("{token:?} {fate:?}"));
    hands.outside.answer(token, fate);
}

/// Opens a store's request path. Writes the store identity first if the engine has none.
fn open_storage(
    store_id: StoreId,
    engine: &Arc<dyn Engine>,
    clock: Arc<dyn Clock>,
    driven: Driven,
    options: StorageOptions,
) -> Storage {
    let ident = StoreIdent { cluster_id: ClusterId(1), store_id, api: ApiMode::V1 };
    let known = identity::load(&**engine).expect("memory engine read should succeed");
    if known.is_none() {
        identity::bootstrap(&**engine, &ident, &[]).expect("memory engine write should succeed");
    }
    Storage::driven(Arc::clone(engine), clock, driven, options).expect("store should have an identity")
}
