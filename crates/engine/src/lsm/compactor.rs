//! Schedules the steps of compactions (`step.rs`), and reports their progress (`rate.rs`).

use std::{
    sync::{
        Arc, Condvar, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use runtime::Clock;
use types::{KeyRange, sometimes};

use super::{
    Core,
    planner::{
        Conditions, Job, Load, Plan, Planner, SMALL_OUTPUT_BYTES, is_read_by_key,
        sweeping_runs_max, upper_runs_max,
    },
    rate::{Debt, Meter, excess_runs},
    space::Purpose,
    step::{Merged, Width},
};
use crate::{
    ColumnFamily, Error, Listener, Options, Pacer, PerCf, Result, WriteRate, open::Environment,
};

/// The maximum number of column families to compact at once. Only two of them hold much data.
/// Further threads help with the steps of those.
pub(super) const LEAD_THREADS_MAX: usize = 2;

/// Planning and committing a step visit every slice. A step therefore has one part per this many
/// SSTs, until it is large enough to hide that cost.
const SSTS_PER_PART: u64 = 256;
const BATCHED_BYTES_MAX: u64 = 128 << 20;

/// The engine rewrites one SST with a stale key per interval, which leaves the
/// disk to readers and writers.
const CONVERSION_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_CONVERSION_INTERVAL: Duration = Duration::from_secs(10);

/// The engine counts as quiet once it has not flushed a full write buffer for this long, and has
/// paid its debt.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// How long [`Compactor::postpone`] lasts.
const POSTPONEMENT: Duration = Duration::from_secs(3);

/// How often to check whether snapshots have released replaced SSTs. They send no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often to retry compactions that lack disk space.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the background compactions.
pub(super) struct Compactor {
    lanes: PerCf<Mutex<Lane>>,
    state: Mutex<State>,
    changed: Condvar,
    is_closed: AtomicBool,
    /// Called after each step, so that the write buffer can release the replaced SSTs.
    pub(super) listener: OnceLock<Listener>,
    clock: Arc<dyn Clock>,
    pacer: Arc<Pacer>,
    pub(super) has_threads: bool,
}

/// The compactions of one column family. They run one step at a time.
struct Lane {
    planner: Planner,
    /// The output of a step that is waiting for its commit.
    merged: Vec<Merged>,
    /// The number of discoveries of damage when the planner was created.
    discoveries: u64,
}

struct State {
    /// Incremented by every event that may have made a compaction due.
    events: u64,
    /// The time at which the engine becomes quiet.
    busy_until: Duration,
    /// Whether the disk is nearly full, so that even an engine in debt tolerates little garbage.
    needs_space: bool,
    meter: Meter,
    /// The time until which only urgent compactions run.
    postponed_until: Duration,
    /// Whether a compaction is waiting for disk space.
    is_paused: bool,
    /// The number of committed steps in each column family.
    steps: PerCf<u64>,
    /// The number of threads that the next step may start.
    spare_threads: usize,
    /// The earliest time for the next conversion of an SST.
    convert_at: Duration,
}

impl State {
    fn load(&self, now: Duration) -> Load {
        let is_in_debt = self.meter.debt() > 0.0 && !self.needs_space;
        if now < self.busy_until || is_in_debt { Load::Busy } else { Load::Quiet }
    }
}

/// The result of an attempt to run a step, in ascending order of significance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    NothingDue,
    NoSpace,
    Done,
}

impl Compactor {
    pub(super) fn new(env: &Environment, options: &Options, pacer: Arc<Pacer>) -> Compactor {
        let clock = env.clock.clone();
        let lane = |cf| {
            Mutex::new(Lane {
                planner: Planner::new(cf, options),
                merged: Vec::new(),
                discoveries: 0,
            })
        };
        let busy_until = clock.monotonic() + QUIET_AFTER;
        Compactor {
            lanes: ColumnFamily::ALL.map(lane),
            state: Mutex::new(State {
                events: 0,
                busy_until,
                needs_space: false,
                meter: Meter::new(options),
                postponed_until: Duration::ZERO,
                is_paused: false,
                steps: PerCf::default(),
                spare_threads: options.worker_threads.saturating_sub(LEAD_THREADS_MAX),
                convert_at: Duration::ZERO,
            }),
            changed: Condvar::new(),
            is_closed: AtomicBool::new(false),
            listener: OnceLock::new(),
            clock,
            pacer,
            has_threads: env.has_threads,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("compactor lock poisoned")
    }

    /// Wakes the compaction threads and any stalled flush.
    pub(super) fn notify(&self) {
        self.state().events += 1;
        self.changed.notify_all();
    }

    pub(super) fn set_load(&self, load: Load) {
        let mut state = self.state();
        let now = self.clock.monotonic();
        let was_busy = state.load(now) == Load::Busy;
        state.busy_until = if load == Load::Busy { now + QUIET_AFTER } else { now };
        state.needs_space = load == Load::Quiet;
        drop(state);
        if was_busy && load == Load::Quiet {
            self.notify();
        }
    }

    pub(super) fn postpone(&self) {
        self.state().postponed_until = self.clock.monotonic() + POSTPONEMENT;
    }

    fn is_postponed(&self) -> bool {
        self.clock.monotonic() < self.state().postponed_until
    }

    /// Returns the current load, and the time until a busy engine may become quiet.
    fn load(&self) -> (Load, Duration) {
        let now = self.clock.monotonic();
        let state = self.state();
        let busy_for = state.busy_until.saturating_sub(now);
        (state.load(now), if busy_for.is_zero() { RETRY_INTERVAL } else { busy_for })
    }

    pub(super) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(super) fn write_rate(&self) -> WriteRate {
        let state = self.state();
        let now = self.now();
        state.meter.rate(now, state.load(now))
    }

    /// Passes an event to the meter, along with the current time and load.
    pub(super) fn record(&self, event: impl FnOnce(&mut Meter, Duration, Load)) {
        let mut state = self.state();
        let now = self.now();
        let load = state.load(now);
        let had_backlog = state.meter.has_backlog();
        event(&mut state.meter, now, load);
        if state.meter.has_backlog() != had_backlog {
            self.pacer.change_backlog(!had_backlog);
        }
    }

    /// Returns true at most once per conversion interval.
    fn take_conversion_permit(&self, load: Load) -> bool {
        let interval =
            if load == Load::Busy { BUSY_CONVERSION_INTERVAL } else { CONVERSION_INTERVAL };
        let now = self.clock.monotonic();
        let mut state = self.state();
        let is_due = now >= state.convert_at;
        if is_due {
            state.convert_at = now + interval;
        }
        is_due
    }

    pub(super) fn on_step_committed(&self, cf: ColumnFamily) {
        self.state().steps[cf as usize] += 1;
        self.notify();
        if let Some(listener) = self.listener.get() {
            listener();
        }
    }

    #[cfg(test)]
    pub(super) fn steps(&self, cf: ColumnFamily) -> u64 {
        self.state().steps[cf as usize]
    }

    /// Makes the compaction threads abandon their steps and exit.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.notify();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    fn wait<'a>(
        &self,
        state: MutexGuard<'a, State>,
        timeout: Duration,
        condition: impl FnMut(&mut State) -> bool,
    ) {
        drop(self.changed.wait_timeout_while(state, timeout, condition));
    }
}

impl Core {
    /// Runs a compaction thread until the engine is closed or poisoned.
    pub(super) fn run_compactions(&self) {
        let compactor = &self.compactor;
        while !compactor.is_closed() {
            let started_at = compactor.clock.monotonic();
            let events = compactor.state().events;
            let (load, busy_for) = compactor.load();

            // An error poisons the engine, which then reports it from every call.
            let Ok(step) = self.checked(|| self.compact_each_cf(load)) else { break };
            let has_deleted = self.delete_replaced_files();
            let has_replaced_files = self.has_replaced_files();
            let is_converting = ColumnFamily::ALL.into_iter().any(|cf| self.needs_conversion(cf));

            // Continue immediately after a step. Otherwise sleep until the next event or the
            // timeout.
            let mut state = compactor.state();
            state.is_paused = step == Step::NoSpace;
            let timeout = match step {
                Step::Done => continue,
                // A step that ran out of space has only deleted its own output.
                Step::NothingDue if has_deleted => continue,
                _ if has_replaced_files => POLL_INTERVAL,
                Step::NoSpace => RETRY_INTERVAL,
                Step::NothingDue if state.postponed_until > started_at => POSTPONEMENT,
                Step::NothingDue if load == Load::Busy => busy_for,
                Step::NothingDue if is_converting => CONVERSION_INTERVAL,
                Step::NothingDue => Duration::MAX,
            };
            compactor.wait(state, timeout, |state| state.events == events);
        }
    }

    /// Implements [`Engine::finish_compactions`](crate::Engine::finish_compactions).
    pub(super) fn finish_compactions(&self, time_limit: Duration) -> Result<()> {
        let deadline = self.compactor.now().saturating_add(time_limit);
        loop {
            // Waiting for a lane also lets its thread commit the step that it has started.
            let mut step = Step::NothingDue;
            for cf in ColumnFamily::ALL {
                let mut lane =
                    self.compactor.lanes[cf as usize].lock().expect("planner lock poisoned");
                step = step.max(self.run_planned_step(cf, &mut lane, Load::Quiet)?);
            }

            self.delete_replaced_files();
            if step != Step::Done || self.compactor.now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Runs one step in each column family that no other thread is compacting.
    pub(super) fn compact_each_cf(&self, load: Load) -> Result<Step> {
        self.for_each_free_lane(|cf, lane| self.run_planned_step(cf, lane, load))
    }

    /// Runs half a step in each column family: either its merge or its commit.
    pub(super) fn advance_each_cf(&self) -> Result<Step> {
        let (load, _) = self.compactor.load();
        self.for_each_free_lane(|cf, lane| self.advance(cf, lane, load))
    }

    fn for_each_free_lane(
        &self,
        work: impl Fn(ColumnFamily, &mut Lane) -> Result<Step>,
    ) -> Result<Step> {
        let mut step = Step::NothingDue;
        for cf in ColumnFamily::ALL {
            if let Ok(mut lane) = self.compactor.lanes[cf as usize].try_lock() {
                step = step.max(work(cf, &mut lane)?);
            }
        }
        Ok(step)
    }

    fn run_planned_step(&self, cf: ColumnFamily, lane: &mut Lane, load: Load) -> Result<Step> {
        let step = self.advance(cf, lane, load)?;
        if lane.merged.is_empty() { Ok(step) } else { self.advance(cf, lane, load) }
    }

    /// Commits the lane's merged step. If there is none, plans and merges the next step.
    fn advance(&self, cf: ColumnFamily, lane: &mut Lane, load: Load) -> Result<Step> {
        let step = if lane.merged.is_empty() {
            self.with_width(|width| self.merge_planned(cf, lane, load, width))
        } else {
            self.commit_step(cf, &std::mem::take(&mut lane.merged)).map(|()| Step::Done)
        };
        match step {
            Ok(Step::Done) if lane.merged.is_empty() => self.measure_debt(&[cf]),
            Ok(Step::NothingDue | Step::NoSpace) => {
                self.compactor.record(|meter, _, _| meter.forgive(cf));
            }
            Err(Error::DiskFull { .. }) => lane.planner.abandon(),
            // The next plan avoids the new hole.
            Err(Error::CorruptData { .. }) => return Ok(Step::Done),
            _ => {}
        }
        unless_retryable(step)
    }

    fn merge_planned(
        &self,
        cf: ColumnFamily,
        lane: &mut Lane,
        load: Load,
        width: Width,
    ) -> Result<Step> {
        let discoveries = self.damage().discoveries();
        if lane.discoveries != discoveries {
            lane.discoveries = discoveries;
            lane.planner = Planner::new(cf, &self.files.options);
        }

        let runs = self.version()[cf as usize].clone();
        let holes = self.damage().holes(cf, &runs);

        // A busy engine would fall behind, and too many runs would slow down reads.
        let runs_max = 2 * upper_runs_max(cf, &runs, load, &self.files.options);
        if load == Load::Quiet && runs.upper().len() <= runs_max && self.compactor.is_postponed() {
            return Ok(Step::NothingDue);
        }

        let plan = lane.planner.next(Conditions {
            runs: &runs,
            holes: &holes,
            load,
            sweeping_runs_max: self.sweeping_runs_max(cf),
            is_read_by_key: is_read_by_key(cf, &self.version()),
            spare_bytes: self.spare_bytes(),
            reclamation_bytes: self.space.spare_bytes(Purpose::Reclamation),
            small_output_bytes: self.space.scaled(SMALL_OUTPUT_BYTES),
            may_convert: self.needs_conversion(cf) && self.compactor.take_conversion_permit(load),
            step_ssts: width.parts,
        })?;

        match plan {
            Plan::Run(jobs) => lane.merged = self.merge_step(cf, jobs, width, &holes)?,
            Plan::RunInHole(job) => {
                lane.merged = self.merge_step(cf, std::slice::from_mut(job), width, &[])?;
            }
            Plan::Incomplete => {}
            Plan::NoSpace => return Ok(Step::NoSpace),
            Plan::NothingDue => return Ok(Step::NothingDue),
        }
        Ok(Step::Done)
    }

    /// Measures the debt of these column families after a commit.
    pub(super) fn measure_debt(&self, cfs: &[ColumnFamily]) {
        for &cf in cfs {
            let runs = &self.version()[cf as usize];
            let runs = runs.without(&self.damage().holes(cf, runs));
            match Debt::of(&runs, self.sweeping_runs_max(cf), &self.files.options) {
                Ok(debt) => self.compactor.record(|meter, now, _| meter.set_debt(now, cf, debt)),
                // The planner reads the same summaries, and handles the error.
                Err(error) => tracing::debug!(%error, "cannot measure the compaction debt"),
            }
        }

        // A compaction that finds nothing to do forgives the debt.
        self.compactor.notify();
    }

    fn sweeping_runs_max(&self, cf: ColumnFamily) -> usize {
        sweeping_runs_max(cf, &self.version(), &self.files.options)
    }

    fn needs_conversion(&self, cf: ColumnFamily) -> bool {
        self.tables.load()[cf as usize].stale_key_ssts > 0
    }

    /// Calls `work` with the width of the next step, and reserves its threads meanwhile.
    fn with_width<T>(&self, work: impl FnOnce(Width) -> T) -> T {
        // The headroom covers one part. Each further part needs more disk space.
        let sst_bytes = self.files.options.sst_bytes;
        let spare_bytes = self.spare_bytes().saturating_sub(self.headroom.load(Ordering::Relaxed));
        let affordable = spare_bytes / (2 * sst_bytes);
        let batched = (self.files.count() / SSTS_PER_PART).min(BATCHED_BYTES_MAX / sst_bytes);

        let mut state = self.compactor.state();
        let helpers = affordable.min(state.spare_threads as u64) as usize;
        state.spare_threads -= helpers;
        drop(state);

        let threads = 1 + helpers;
        let result = work(Width { parts: threads.max(batched.min(affordable) as usize), threads });
        self.compactor.state().spare_threads += helpers;
        result
    }

    /// Returns the free disk space that compactions may use.
    fn spare_bytes(&self) -> u64 {
        self.space.spare_bytes(Purpose::Compaction)
    }

    /// Merges all runs of every column family outside its holes, and returns when that is done.
    pub(super) fn compact_all(&self) -> Result<()> {
        for cf in ColumnFamily::ALL {
            let step = self.checked(|| unless_retryable(self.compact_cf(cf)));
            self.compactor.notify();
            if step? == Step::NoSpace {
                return Err(Error::DiskFull { path: self.dir.clone() });
            }
        }
        Ok(())
    }

    fn compact_cf(&self, cf: ColumnFamily) -> Result<Step> {
        let job = Job::all_runs(&self.version()[cf as usize], &KeyRange::all());
        let Some(mut job) = job else { return Ok(Step::NothingDue) };
        let mut lane = self.compactor.lanes[cf as usize].lock().expect("planner lock poisoned");
        if self.spare_bytes() < self.headroom.load(Ordering::Relaxed) {
            return Ok(Step::NoSpace);
        }
        if !lane.merged.is_empty() {
            self.advance(cf, &mut lane, Load::Busy)?;
        }

        loop {
            let jobs = std::slice::from_mut(&mut job);
            let holes = self.damage().holes(cf, &self.version()[cf as usize]);
            let merged = self.with_width(|width| self.merge_step(cf, jobs, width, &holes));
            let merged = match merged {
                Err(Error::CorruptData { .. }) => continue,
                merged => merged?,
            };
            if merged.is_empty() {
                return Ok(Step::Done);
            }
            self.commit_step(cf, &merged)?;

            // Keep up with concurrent flushes, which would otherwise stall.
            if !job.range.is_empty() {
                self.run_planned_step(cf, &mut lane, Load::Busy)?;
            }
            self.delete_replaced_files();
        }
    }

    /// Delays a flush or a bulk load while a column family has its maximum debt in runs. Writers that
    /// keep to the limit of `rate.rs` never get there. A flush waits for one step at most per
    /// excess run, and not for compactions that lack disk space, because deletions must still be
    /// possible.
    pub(super) fn wait_at_run_limit(&self) -> Result<()> {
        let steps_before = self.compactor.state().steps;
        loop {
            self.poison.check()?;
            let events = self.compactor.state().events;
            let excess = ColumnFamily::ALL.map(|cf| {
                let runs = &self.version()[cf as usize];
                excess_runs(
                    &runs.without(&self.damage().holes(cf, runs)),
                    self.sweeping_runs_max(cf),
                ) as u64
            });
            let state = self.compactor.state();
            let has_waited = |cf: usize| steps_before[cf] + excess[cf] <= state.steps[cf];
            if (0..excess.len()).all(has_waited) || state.is_paused || self.compactor.is_closed() {
                return Ok(());
            }

            if self.compactor.has_threads {
                self.compactor.wait(state, POLL_INTERVAL, |state| state.events == events);
                continue;
            }
            drop(state);
            sometimes!("engine delays a flush for compactions");
            if self.compact_each_cf(Load::Busy)? != Step::Done {
                return Ok(());
            }
        }
    }
}

/// Filters out the errors of a step that has changed nothing, and can therefore be retried.
fn unless_retryable(step: Result<Step>) -> Result<Step> {
    match step {
        Err(Error::DiskFull { .. }) => Ok(Step::NoSpace),
        Err(Error::Interrupted) => Ok(Step::NothingDue),
        step => step,
    }
}
