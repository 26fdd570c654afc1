//! Drives one store in virtual time, using the real store core, Raft log, applier, snapshots and
//! request path.
//!
//! The store core emits outputs that request I/O, and is notified when the I/O completes. This
//! driver delays each completion by an amount derived from the seed. The delayed steps are log and
//! engine fsyncs, applying entries, delivering apply results, building and sending snapshots, and
//! passing a read from the store to the engine.

mod event;
mod health;
mod long_transfer;
mod pacing;
mod reads;
mod transport;
mod txns;
mod volume;
mod work;
mod writes;

use std::{collections::VecDeque, path::Path, rc::Rc, sync::Arc, time::Duration};

use engine::Engine;
use raft::ReadMode;
use raft_log::{RaftLog, RaftLogWriter};
use raftstore::{
    Applier, Error, Store,
    apply::{RangeJob, Task},
    shell::{TickTimes, Views},
    snapshot::Snapshots,
    store::{Input, Output, Response, reset_if_rolled_back},
};
use runtime::{Clock, Fs, Rng, sim::SimClock};
use storage::{Driven, Driver, Storage, StorageOptions, StoreIdent, identity};
use store_control::{Activity, Registration};
use types::{ApiMode, ClusterId, FeatureLevel, StoreId};

use self::{health::Health, pacing::Pacing, writes::Writes};
use super::{
    command::{Kv, decode_value},
    harness::{Harness, Outcome},
    machine::{Disks, NetMessage, ProcessContext, WriteResult, fatal},
    operators, registration,
    txn::{self, Admission, PinKeyMode, StoreTimestamps, tasks::Tasks},
};
use crate::{
    counts::count,
    scheduler::EPOCH,
    world::{FreezeScope, Time, network::exponential},
};

pub(super) use self::{
    event::{Envelope, Event},
    txns::FIRST_TOKEN,
    volume::{Volume, VolumeSpeed},
};

/// Parameters for runs with input batching. `BATCH_WINDOW` is the mean time in microseconds for
/// which a store collects inputs. `BATCH_PROBABILITY` is the probability that an input starts a
/// batch.
const BATCH_WINDOW: u64 = 300;
const BATCH_PROBABILITY: f64 = 0.3;

/// The number of ticks between two checks of a store's invariants. A store also checks them at
/// startup and whenever its regions change. Broken bookkeeping lasts, so a sample finds it.
const INVARIANT_TICKS: u64 = 16;

/// The result of a step. An error stops the process.
type StepResult<T = ()> = Result<T, Failure>;

/// A fatal error, along with the name of the property that the error violates.
struct Failure(&'static str, Error);

trait OrViolates<T> {
    fn or_violates(self, property: &'static str) -> StepResult<T>;
}

impl<T, E: Into<Error>> OrViolates<T> for Result<T, E> {
    fn or_violates(self, property: &'static str) -> StepResult<T> {
        self.map_err(|error| Failure(property, error.into()))
    }
}

/// A running store process.
pub(super) struct StoreProcess {
    pub(super) store_id: StoreId,
    pub(super) store: Store<WriteResult>,
    applier: Applier<Kv>,
    pub(super) log: RaftLog,
    log_writer: RaftLogWriter,
    snapshots: Snapshots,
    /// Tasks queued for the applier.
    tasks: VecDeque<Task>,
    is_applying: bool,
    /// The installations and deletions that run beside the applier, in order.
    range_jobs: VecDeque<RangeJob>,
    /// The applier is stalled until this time.
    pub(super) applier_stalled_until: Time,
    is_syncing_log: bool,
    /// Whether a tick has skipped log maintenance because of the fsync in flight.
    has_missed_maintenance: bool,
    /// Whether another log fsync is needed after the in-flight fsync completes.
    needs_log_sync: bool,
    /// The region state that is published to reader threads.
    views: Arc<Views>,
    clock: Arc<SimClock>,
    /// The current reading of `clock`, in microseconds.
    clock_reading: u64,
    tick_times: TickTimes,
    ticks: u64,
    missed_ticks: u64,
    /// Whether the store is collecting a batch of inputs. The outputs are only processed when the
    /// batch ends.
    is_batching: bool,
    pacing: Pacing,
    /// The number of snapshots being sent.
    snapshots_in_flight: usize,
    long_transfer: Option<long_transfer::LongTransfer>,
    pub(super) registration: Registration,
    pub(super) health: Health,
    /// The transactional request path. `driver` connects the request path to the store core, and
    /// `futures` holds the in-flight requests.
    pub(super) storage: Storage,
    admission: Rc<Admission>,
    writes: Writes,
    activity: Activity,
    driver: Driver,
    futures: Tasks,
    keys: encryption::DirKeys,
    /// The model of the disk, if its bandwidth is limited.
    pub(super) volume: Option<Volume>,
}

impl StoreProcess {
    /// Starts a store from the state on its disks.
    pub(super) fn open(
        store_id: StoreId,
        disks: &Disks,
        harness: &Harness,
        now: u64,
        rng: Rng,
    ) -> raftstore::Result<StoreProcess> {
        let options = &harness.options;
        let engine = disks.engine();
        let (keys, log, mut log_writer, snapshots) = open_files(disks, options)?;
        if reset_if_rolled_back(&*engine, &log, &snapshots, harness.witnessed_mark(store_id))? {
            log_writer.sync()?;
        }

        let settings_rng = &mut rng.clone().fork();
        let config = options.store_config(store_id, settings_rng);
        let pacing = Pacing::new(config.group_commit_delay_max);
        // Allow for clock drift in the same way as the store's production shell.
        let tick_min = match config.core.read_mode {
            ReadMode::Lease { drift_percent, .. } => {
                Duration::from_micros(options.tick) * (100 - drift_percent) / 100
            }
            ReadMode::Index => Duration::ZERO,
        };
        let store = Store::open(config, Arc::clone(&engine), log.clone(), &snapshots, rng)?;

        let clock = Arc::new(SimClock::new(Duration::ZERO));
        clock.advance(Duration::from_micros(now));
        let views = Arc::new(Views::new(Arc::clone(&clock) as Arc<dyn Clock>, tick_min));
        let (driven, driver, entries) =
            Driven::new(ApiMode::V1, log.clone(), Arc::clone(&views), FIRST_TOKEN);
        let storage_options = StorageOptions {
            key_mode_pinner: Some(Arc::new(PinKeyMode(options.key_mode()))),
            timestamps: Some(Arc::new(StoreTimestamps(harness.port.clone(), store_id))),
            locks: options.lock_policy(settings_rng),
            disk_threads: None,
        };
        let dyn_clock = Arc::clone(&clock) as Arc<dyn Clock>;
        let storage = open_storage(store_id, &engine, dyn_clock, driven, storage_options);

        let mut registration = registration::load(disks);
        registration.on_registered(FeatureLevel::NEWEST);
        let feed = options.feed.map(|feed| (feed.key_mode, harness.feed_recorder.clone()));
        let machine =
            Kv { padding: options.padding, entries, history: harness.history.clone(), feed };

        let mut health =
            Health::new(Duration::from_micros(now), Duration::from_micros(options.tick));
        health.monitor.on_store_opened(store.health());

        Ok(StoreProcess {
            store_id,
            keys,
            store,
            applier: Applier::new(engine, machine),
            log,
            log_writer,
            snapshots,
            tasks: VecDeque::new(),
            is_applying: false,
            range_jobs: VecDeque::new(),
            applier_stalled_until: 0,
            is_syncing_log: false,
            has_missed_maintenance: false,
            needs_log_sync: false,
            views,
            clock,
            clock_reading: now,
            tick_times: TickTimes::new(Duration::from_micros(now)),
            ticks: 0,
            missed_ticks: 0,
            is_batching: false,
            pacing,
            snapshots_in_flight: 0,
            long_transfer: None,
            registration,
            health,
            storage,
            driver,
            admission: Admission::new(harness.port.clone(), harness.options.overload),
            activity: Activity::default(),
            futures: Tasks::default(),
            writes: Writes::default(),
            volume: None,
        })
    }

    /// Handles an event.
    pub(super) fn handle(&mut self, event: Event, context: &mut ProcessContext<'_>) {
        self.set_clock(context);
        let result = self.dispatch(event, context);
        stop_on_error(result, context);
    }

    /// Handles an event while the process or its core thread is frozen. Returns the event if it
    /// must be queued until the process resumes.
    pub(super) fn handle_frozen(
        &mut self,
        scope: FreezeScope,
        event: Event,
        context: &mut ProcessContext<'_>,
    ) -> Option<Event> {
        match event {
            Event::Tick => {
                self.missed_ticks += 1;
                context.timer(context.harness.options.tick, Event::Tick.into());
                None
            }
            event if scope == FreezeScope::Core && event.is_reader_event() => {
                self.set_clock(context);
                self.step_reader(event, context)
            }
            event => Some(event),
        }
    }

    /// Resumes the process. Missed ticks are delivered before any other input, as the Raft core
    /// requires.
    pub(super) fn wake(&mut self, context: &mut ProcessContext<'_>) {
        self.set_clock(context);
        let result =
            (0..std::mem::take(&mut self.missed_ticks)).try_for_each(|_| self.tick(context));
        stop_on_error(result, context);
    }

    /// Sets the process's clock to the machine's current time.
    fn set_clock(&mut self, context: &ProcessContext<'_>) {
        let now = context.monotonic();
        self.clock.advance(Duration::from_micros(now.saturating_sub(self.clock_reading)));
        self.clock_reading = self.clock_reading.max(now);
        let wall = u64::try_from(EPOCH + context.wall()).unwrap_or(0);
        self.clock.set_wall(Duration::from_micros(wall));
    }

    fn tick(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        self.tick_times.record_tick(Duration::from_micros(self.clock_reading));
        self.input(Input::Tick, context)?;

        self.pacing.tick(context);
        self.ticks += 1;
        if self.ticks.is_multiple_of(INVARIANT_TICKS) {
            self.check_invariants(context);
        }
        Ok(())
    }

    /// Runs the components' own checks. They do no I/O, so a disk fault excuses no violation.
    fn check_invariants(&self, context: &mut ProcessContext<'_>) {
        count("invariant_checks");
        for (property, result) in [
            ("store invariants hold", self.store.check_invariants()),
            ("applier invariants hold", self.applier.check_invariants()),
            ("lock invariants hold", self.storage.check_invariants()),
        ] {
            if let Err(violation) = result {
                let details = format!("store {}: {violation}", self.store_id);
                context.harness.checker.fail(property, details);
            }
        }
    }

    fn dispatch(&mut self, event: Event, context: &mut ProcessContext<'_>) -> StepResult {
        match event {
            Event::Request(_) | Event::Txn(_) if context.disk.condition.drops_requests => Ok(()),
            Event::Started => self.on_started(context),
            Event::Tick => {
                context.timer(context.harness.options.tick, Event::Tick.into());
                self.admission.tick(self.store.write_limits(), context.rng);
                self.retire_old_keys(context);
                self.check_health(context)?;
                self.tick(context)?;
                flush_engine_at_random(context)?;
                self.maintain(context)
            }
            Event::Envelope(envelope) => self.receive(envelope, context),
            Event::Undelivered(envelope) => self.on_undelivered(envelope, context),
            Event::SnapshotPart => {
                self.send_snapshot_part(context);
                Ok(())
            }
            Event::SnapshotSent { region_id, to, arrived } => {
                self.snapshots_in_flight -= 1;
                self.input(Input::SnapshotSent { region_id, to, arrived }, context)
            }
            Event::Store(input) => self.input(*input, context),
            Event::LogSync(ticket) => self.on_log_synced(ticket, context),
            Event::EngineSync => self.sync_engine(context),
            Event::DiskOperation => self.on_disk_operation(context),
            Event::Write(write) => self.on_write(*write, context),
            Event::RangeJob => self.run_range_job(context),
            Event::Prefetch(prefetch) => self.run_prefetch(prefetch, context),
            Event::EngineStep => work::step_engine(context),
            Event::Apply => self.apply(context),
            Event::Applied(results) => self.on_applied(results, context),
            Event::GenerateSnapshot(region_id) => {
                let descriptor = match self.snapshots.generate(region_id) {
                    Err(error) if work::is_corrupt_data(&error) => None,
                    generated => generated.or_violates("snapshot build succeeds")?,
                };
                self.input(Input::SnapshotGenerated { region_id, descriptor }, context)
            }
            Event::CheckSplit(job) => self.check_split(job, context),
            Event::Read { token, region_id, version, term } => {
                self.read(token, (region_id, version, term), context)
            }
            event if event.is_reader_event() => match self.step_reader(event, context) {
                Some(event) => self.dispatch(event, context),
                None => Ok(()),
            },
            Event::Request(request) => {
                context.line(|| format!("receives {request:?}"));
                self.input(Input::Request(*request), context)
            }
            Event::RegistrationResult(Ok(newest)) => {
                if self.registration.incarnation() == newest {
                    self.registration.on_registered(FeatureLevel::NEWEST);
                }
                Ok(())
            }
            Event::RegistrationResult(Err(error)) => {
                fatal(context, "store stays registered", &error.to_string());
                Ok(())
            }
            Event::HeartbeatResponse { eviction } => {
                self.health.monitor.on_scheduler_response(self.clock.monotonic());
                self.health.monitor.set_eviction(eviction);
                Ok(())
            }
            Event::Pace => {
                self.pace(None, context)?;
                self.finish_input(context)
            }
            Event::BatchEnd => {
                self.is_batching = false;
                self.process_outputs(context)
            }
            Event::LeaseRead(..) | Event::Txn(_) | Event::Feed(_) => {
                unreachable!("reader events are handled above")
            }
        }
    }

    fn on_started(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        self.check_invariants(context);
        let harness = &mut *context.harness;
        harness.checker.on_store_start(self.store_id, self);
        for region in self.store.regions().map(|region| region.id) {
            harness.checker.check_indexes(self.store_id, region, self);
        }

        if let Some(gc) = harness.options.gc {
            let body = txn::run_gc(self.storage.clone(), harness.port.clone(), gc);
            self.futures.spawn(0, Box::pin(body));
        }
        self.storage.set_key_mode(harness.options.key_mode());
        let port = harness.port.clone();
        let interval = harness.options.persist_timestamp_interval;
        let body = txn::record_seen(self.storage.clone(), self.activity.clone(), port, interval);
        self.futures.spawn(0, Box::pin(body));

        if harness.options.has_idle_periods {
            let port = harness.port.clone();
            let body = txn::report_activity(self.storage.clone(), self.activity.clone(), port);
            self.futures.spawn(0, Box::pin(body));
        }

        if harness.options.overload.is_some() {
            let port = harness.port.clone();
            let options = harness.options.clone();
            let body = txn::clean_up_locks(self.storage.clone(), port, context.rng.fork(), options);
            self.futures.spawn(0, Box::pin(body));
        }

        // Stagger the ticks of different stores.
        let first = context.rng.range(1..=context.harness.options.tick);
        context.after(first, Event::Tick.into());
        work::schedule_engine_step(context);
        self.process_outputs(context)
    }

    fn input(&mut self, input: Input<WriteResult>, context: &mut ProcessContext<'_>) -> StepResult {
        match input {
            Input::Request(request) => self.pace(Some(request), context)?,
            input => self.store.step(input).or_violates("store keeps running")?,
        }
        self.finish_input(context)
    }

    /// Processes the outputs, unless the store collects more inputs first.
    fn finish_input(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        if self.is_batching {
            return Ok(());
        }
        if let Some(rng) = &mut context.harness.batching
            && rng.chance(BATCH_PROBABILITY)
        {
            self.is_batching = true;
            let delay = exponential(rng, BATCH_WINDOW);
            context.after(delay, Event::BatchEnd.into());
            return Ok(());
        }
        self.process_outputs(context)
    }

    /// Processes the store's pending outputs.
    fn process_outputs(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        let outputs = self.store.handle_ready().or_violates("store keeps running")?;
        // Publish state to readers before sending any messages or responses.
        self.publish_views(&outputs, context);

        let mut cleared_reads = Vec::new();
        for output in outputs {
            if let Output::Reply { token, .. } | Output::Read { token, .. } = output {
                self.pacing.on_response(token, self.clock.monotonic());
                self.writes.tickets.remove(&token);
            }
            match output {
                // Views were published above, and log maintenance runs on every tick.
                Output::View(_)
                | Output::Lease { .. }
                | Output::LeaseDuration { .. }
                | Output::PledgesRenewed { .. }
                | Output::PeerStopped { .. }
                | Output::Resolved { .. }
                | Output::ResolveFinished
                | Output::MaintainLog
                | Output::ReportSplit { .. } => {}
                Output::LeadersDrained { .. } => context.stop(),
                Output::ScanLocks { since } => {
                    let body = txn::resolve(self.storage.clone(), self.activity.clone(), since);
                    self.futures.spawn(0, Box::pin(body));
                }
                Output::CheckReadTs { number, range, ts } => {
                    if self.driver.check_read_ts(&range, ts) {
                        cleared_reads.push(number);
                    }
                }
                Output::Report(report) => operators::send_region_heartbeat(*report, context),
                Output::AskSplit { region, keys } => operators::ask_split(region, keys, context),
                Output::AllocateId => operators::allocate_id(context),
                Output::ReportLogMark(mark) => {
                    operators::report_log_mark(self.store_id, mark, context)
                }
                Output::FetchRegion { region_id, start_key } => {
                    operators::fetch_region(region_id, start_key, context)
                }
                Output::CheckSplit(job) => {
                    let delay = disk_delay(context);
                    context.after(delay, Event::CheckSplit(job).into());
                }
                Output::Send(message) => self.send(Box::new(message), context),
                Output::FetchEntries(fetch) => self.fetch_entries(fetch, context)?,
                Output::SyncLog => self.sync_log(context)?,
                Output::SyncEngine if let Some(volume) = &mut self.volume => {
                    volume.sync_engine(context)
                }
                Output::SyncEngine => {
                    let flush = exponential(context.rng, context.harness.options.engine_sync);
                    let delay = disk_delay(context) + flush + context.disk.condition.engine_delay;
                    context.after(delay, Event::EngineSync.into());
                }
                Output::Apply(task) => self.enqueue_apply(task, context),
                Output::Install { peer_id, descriptor } => {
                    self.enqueue_apply(self.snapshots.install_task(peer_id, descriptor), context);
                }
                Output::GenerateSnapshot { region_id } => {
                    let delay = exponential(context.rng, context.harness.options.snapshot_delay);
                    context.after(delay, Event::GenerateSnapshot(region_id).into());
                }
                Output::DeleteReceivedSnapshot { region_id, applied } => {
                    let deleted = self.snapshots.delete_received(region_id, applied);
                    deleted.or_violates("snapshot cleanup succeeds")?;
                }
                Output::CancelSnapshot { region_id, to } => {
                    self.cancel_snapshot(region_id, to, context)
                }
                Output::DeleteGeneratedSnapshot { region_id, applied } => {
                    self.snapshots.delete_generated(region_id, applied);
                }
                Output::Reply { token, result } if token >= FIRST_TOKEN => {
                    context.trace.note(token.0);
                    self.driver.respond(token, result.map(|_| ()));
                }
                Output::Reply { token, result } => {
                    let outcome = match result {
                        Ok(Response::Written(before)) => {
                            Outcome::Written(before.as_deref().map_or(0, decode_value))
                        }
                        Ok(Response::Changed(regions)) => Outcome::Done(regions),
                        Ok(Response::Accepted) => Outcome::Done(Vec::new()),
                        Err(error) => Outcome::Error(error),
                    };
                    respond(token, outcome, context);
                }
                Output::Read { token, region_id, version, term } => {
                    let delay = read_delay(context);
                    context.after(delay, Event::Read { token, region_id, version, term }.into());
                }
            }
        }

        for number in cleared_reads {
            self.input(Input::ReadCleared(number), context)?;
        }
        Ok(())
    }

    fn publish_views(&mut self, outputs: &[Output<WriteResult>], context: &mut ProcessContext<'_>) {
        for output in outputs {
            match output {
                Output::View(view) => {
                    self.views.put((**view).clone(), &self.tick_times);
                    if view.is_leader() {
                        context.harness.checker.check_leader(view.region.id, self);
                    }
                }
                Output::Lease { region_id, lease } => {
                    self.views.renew(*region_id, *lease, &self.tick_times);
                }
                Output::LeaseDuration { ticks } => self.views.set_lease_ticks(*ticks),
                Output::PledgesRenewed { ticks } => {
                    self.views.renew_pledges(ticks, &self.tick_times)
                }
                Output::PeerStopped { region_id } => {
                    self.views.remove(*region_id);
                    context.harness.checker.on_peer_destroyed(self.store_id, *region_id);
                }
                Output::Resolved { regions } => self.views.resolve(regions),
                Output::ResolveFinished => self.views.on_resolve_finished(),
                _ => {}
            }
        }
    }
}

/// Opens the keys, the Raft log and the snapshot files of a store.
pub(super) fn open_files(
    disks: &Disks,
    options: &super::options::Options,
) -> raftstore::Result<(encryption::DirKeys, RaftLog, RaftLogWriter, Snapshots)> {
    let fs: Arc<dyn Fs> = Arc::new(disks.files.fs().clone());
    let dir = Path::new("/store");
    let keys = disks.files.open_keys(dir)?;

    let log_options = raft_log::Options {
        segment_bytes: options.segment_bytes,
        cache_bytes: options.log_cache_bytes,
        purge_bytes: options.purge_segments * u64::from(options.segment_bytes),
        spares_max: 1,
        grow_bytes: 4 << 10,
        // Padding is meant to fill the log, so only the runs without it compress.
        compress_bytes_min: if options.command_padding == 0 { 64 } else { usize::MAX },
        keyring: keys.keyring().clone(),
    };
    let (log, log_writer) = RaftLog::open(Arc::clone(&fs), &dir.join("raft"), &log_options)?;
    log.enable_compression();

    let keyring = keys.keyring().clone();
    let snapshots = Snapshots::open_with_keys(fs, &dir.join("snapshots"), disks.engine(), keyring)?
        .with_stage_bytes_min(options.stage_bytes_min);
    Ok((keys, log, log_writer, snapshots))
}

/// Stops the process if the step or the engine failed.
fn stop_on_error(result: StepResult, context: &mut ProcessContext<'_>) {
    let result = result.and_then(|()| check_engine(context));
    if let Err(Failure(property, error)) = result {
        fatal(context, property, &error.to_string());
    }
}

fn check_engine(context: &ProcessContext<'_>) -> StepResult {
    context.disk.check_engine().or_violates("engine keeps running")
}

/// Occasionally makes the engine durable without a sync request, as a memtable flush does.
fn flush_engine_at_random(context: &mut ProcessContext<'_>) -> StepResult {
    if context.rng.chance(context.harness.options.flush_probability) {
        context.disk.engine().flush().or_violates("engine flush succeeds")?;
    }
    Ok(())
}

/// Samples the latency of the next disk operation, including any stall.
fn disk_delay(context: &mut ProcessContext<'_>) -> Time {
    let now = context.now();
    context.disk.files.free_at(now) - now + context.disk.files.latency()
}

/// Samples the delay between two steps of a reader thread.
fn read_delay(context: &mut ProcessContext<'_>) -> Time {
    let delay = exponential(context.rng, context.harness.options.read_delay);
    if context.rng.chance(0.02) { delay * 20 } else { delay }
}

/// Sends a response to a client.
fn respond(token: raftstore::store::Token, outcome: Outcome, context: &mut ProcessContext<'_>) {
    context.trace.note(token.0);
    context.line(|| format!("{token:?} {outcome:?}"));
    context.harness.respond(token, outcome);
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
    let known = identity::load(&**engine).expect("engine read should succeed");
    if known.is_none() {
        identity::bootstrap(&**engine, &ident, &[]).expect("engine write should succeed");
    }
    Storage::driven(Arc::clone(engine), clock, driven, options)
        .expect("store should have an identity")
}
