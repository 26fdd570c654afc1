//! Runs compactions in the background, one step at a time.
//!
//! A step merges the start of a job's key range into about one SST and commits the result. The
//! commit narrows the input slices, and each input SST is deleted when its last slice is gone. A
//! compaction of any size therefore needs little temporary space, can be interrupted by a more
//! urgent one, and keeps its progress in a crash.

use std::{
    ops::RangeInclusive,
    sync::{
        Condvar, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use runtime::{
    Clock as _,
    real::{RealClock, disk_space},
};
use types::{KeyRange, limits};

use super::{
    Core,
    merge::Merge,
    planner::{
        Conditions, Job, Load, Plan, Planner, SMALL_OUTPUT_BYTES, WHOLE_TABLE_STEP_SSTS,
        upper_runs_max,
    },
    run::{Run, Slice, subtract},
    runs::{self, BOTTOM},
    writer::write_tables,
};
use crate::{ColumnFamily, Error, Listener, Options, PerCf, Result, successor};

/// The engine counts as quiet once it has not flushed a full write buffer for this long.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// How often to check whether snapshots have released replaced SSTs. They send no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often to retry compactions that lack disk space.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the background compactions.
pub(super) struct Compactor {
    planners: PerCf<Mutex<Planner>>,
    state: Mutex<State>,
    changed: Condvar,
    is_closed: AtomicBool,
    /// The disk space in bytes that compactions must leave free.
    pub(super) reserve: AtomicU64,
    /// Called after each step, so that the write buffer can release the replaced SSTs.
    pub(super) listener: OnceLock<Listener>,
    clock: RealClock,
}

struct State {
    /// Incremented by every event that may have made a compaction due.
    events: u64,
    /// The time at which the engine becomes quiet.
    busy_until: Duration,
    /// Whether a compaction is waiting for disk space.
    is_paused: bool,
    /// The number of committed steps in each column family.
    steps: PerCf<u64>,
}

/// The result of an attempt to run a step, in ascending order of significance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    NothingDue,
    NoSpace,
    Done,
}

/// The uncommitted result of a step.
pub(super) struct Merged {
    /// The IDs of the merged runs.
    runs: RangeInclusive<u64>,
    /// The merged keys.
    range: KeyRange,
    output: Vec<Slice>,
}

impl Compactor {
    pub(super) fn new(options: &Options) -> Compactor {
        let clock = RealClock::new();
        let busy_until = clock.monotonic() + QUIET_AFTER;
        Compactor {
            planners: ColumnFamily::ALL.map(|cf| Mutex::new(Planner::new(cf, options))),
            state: Mutex::new(State {
                events: 0,
                busy_until,
                is_paused: false,
                steps: PerCf::default(),
            }),
            changed: Condvar::new(),
            is_closed: AtomicBool::new(false),
            reserve: AtomicU64::new(limits::DISK_COMPACTION_RESERVE_BYTES),
            listener: OnceLock::new(),
            clock,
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
        let was_busy = now < state.busy_until;
        state.busy_until = if load == Load::Busy { now + QUIET_AFTER } else { now };
        drop(state);
        if was_busy && load == Load::Quiet {
            self.notify();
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

    fn is_closed(&self) -> bool {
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
            let (events, busy_for) = {
                let state = compactor.state();
                (state.events, state.busy_until.saturating_sub(compactor.clock.monotonic()))
            };
            let load = if busy_for.is_zero() { Load::Quiet } else { Load::Busy };

            // An error poisons the engine, which then reports it from every call.
            let Ok(step) = self.checked(|| self.compact_each_cf(load)) else { break };
            let has_replaced_files = self.delete_replaced_files();
            self.files.trim_summaries();

            // Continue immediately after a step. Otherwise sleep until the next event or the
            // timeout.
            let mut state = compactor.state();
            state.is_paused = step == Step::NoSpace;
            let timeout = match step {
                Step::Done => continue,
                _ if has_replaced_files => POLL_INTERVAL,
                Step::NoSpace => RETRY_INTERVAL,
                Step::NothingDue if load == Load::Busy => busy_for,
                Step::NothingDue => Duration::MAX,
            };
            compactor.wait(state, timeout, |state| state.events == events);
        }
    }

    /// Runs one step in each column family that no other thread is compacting.
    pub(super) fn compact_each_cf(&self, load: Load) -> Result<Step> {
        let mut step = Step::NothingDue;
        for cf in ColumnFamily::ALL {
            if let Ok(mut planner) = self.compactor.planners[cf as usize].try_lock() {
                step = step.max(self.run_planned_step(cf, &mut planner, load)?);
            }
        }
        Ok(step)
    }

    fn run_planned_step(
        &self,
        cf: ColumnFamily,
        planner: &mut Planner,
        load: Load,
    ) -> Result<Step> {
        let version = self.version();
        let has_slices = self.has_slices.load(Ordering::Relaxed);
        let runs = &version[cf as usize];
        let spare_bytes = self.spare_bytes();
        let plan = planner.next(Conditions { runs, load, spare_bytes, has_slices })?;
        drop(version);
        let step = match plan {
            Plan::Run(job) => self.run_step(cf, job)?,
            Plan::Incomplete => return Ok(Step::Done),
            Plan::NoSpace => return Ok(Step::NoSpace),
            Plan::NothingDue => return Ok(Step::NothingDue),
        };
        if step == Step::NoSpace {
            planner.abandon();
        }
        Ok(step)
    }

    /// Returns the free disk space that compactions may use.
    fn spare_bytes(&self) -> u64 {
        match disk_space(&self.dir) {
            (0, _) => u64::MAX,
            (_, free) => free.saturating_sub(self.compactor.reserve.load(Ordering::Relaxed)),
        }
    }

    /// Merges all runs of every column family on the calling thread.
    pub(super) fn compact_all(&self) -> Result<()> {
        for cf in ColumnFamily::ALL {
            let job = Job::all_runs(&self.version()[cf as usize], &KeyRange::all());
            let Some(mut job) = job else { continue };
            let planner = &self.compactor.planners[cf as usize];
            let mut planner = planner.lock().expect("planner lock poisoned");

            let mut step = if self.spare_bytes() < self.headroom.load(Ordering::Relaxed) {
                Step::NoSpace
            } else {
                Step::Done
            };
            while step == Step::Done {
                step = self.checked(|| {
                    let step = self.run_step(cf, &mut job)?;
                    // Keep up with concurrent flushes, which would otherwise stall.
                    if step == Step::Done && !job.range.is_empty() {
                        self.run_planned_step(cf, &mut planner, Load::Busy)?;
                    }
                    Ok(step)
                })?;
                self.delete_replaced_files();
            }

            drop(planner);
            self.compactor.notify();
            if step == Step::NoSpace {
                return Err(Error::DiskFull { path: self.dir.clone() });
            }
        }
        Ok(())
    }

    /// Delays a flush while a column family has far more runs than its limit. Each excess run makes
    /// the flush wait for one more compaction step, so writes slow down gradually to the speed of
    /// compaction. A flush does not wait for compactions that lack disk space, because deletions
    /// must still be possible.
    pub(super) fn wait_for_compactions(&self) -> Result<()> {
        let steps_before = self.compactor.state().steps;
        loop {
            self.poison.check()?;
            let events = self.compactor.state().events;
            let excess = ColumnFamily::ALL.map(|cf| {
                let runs = &self.version()[cf as usize];
                let limit = upper_runs_max(cf, runs, Load::Busy, &self.files.options);
                runs.upper().len().saturating_sub(2 * limit + 2) as u64
            });
            let state = self.compactor.state();
            let has_waited = |cf: usize| steps_before[cf] + excess[cf] <= state.steps[cf];
            if (0..excess.len()).all(has_waited) || state.is_paused || self.compactor.is_closed() {
                return Ok(());
            }
            self.compactor.wait(state, POLL_INTERVAL, |state| state.events == events);
        }
    }

    /// Runs the next step of `job`. The caller must hold the planner of `cf`.
    fn run_step(&self, cf: ColumnFamily, job: &mut Job) -> Result<Step> {
        let inputs = self.begin_step(cf)[cf as usize].select(&job.runs).to_vec();
        let step = self.merge_and_commit(cf, &inputs, job);
        self.end_step(cf);

        match step {
            // A step that fails before its commit has changed nothing, so it can be retried.
            Err(Error::DiskFull { .. }) => Ok(Step::NoSpace),
            Err(Error::Interrupted) => Ok(Step::NothingDue),
            step => step,
        }
    }

    /// Merges the start of the job's range, commits the result, and advances `job` past it.
    fn merge_and_commit(&self, cf: ColumnFamily, inputs: &[Run], job: &mut Job) -> Result<Step> {
        let Some(mut range) = runs::span(inputs, &job.range) else { return Ok(Step::NothingDue) };
        if !self.has_slices.load(Ordering::Relaxed) {
            // The commit would rewrite the rest of these slices anyway, so merge them.
            let newer = inputs[1..].iter().flat_map(|run| run.slices_in(&range));
            let end = newer.map(|slice| slice.range.end.clone()).max();
            range.end = range.end.max(end.unwrap_or_default());
        }

        let merged = self.merge_start(cf, inputs, range)?;
        self.commit_step(cf, &merged)?;
        job.range.start = merged.range.end;
        Ok(Step::Done)
    }

    /// Merges the start of `range` into new SSTs. Fails with `DiskFull` if they do not fit.
    pub(super) fn merge_start(
        &self,
        cf: ColumnFamily,
        inputs: &[Run],
        range: KeyRange,
    ) -> Result<Merged> {
        let has_slices = self.has_slices.load(Ordering::Relaxed);
        let sst_bytes = self.files.options.sst_bytes;
        let input_bytes = runs::size(inputs, &range)?.bytes;
        let (step_bytes, file_bytes) = if !has_slices {
            (WHOLE_TABLE_STEP_SSTS * sst_bytes, sst_bytes)
        } else if input_bytes <= sst_bytes / 2 * 3 {
            // Write a slightly larger SST, rather than leave a small one at the end.
            (2 * sst_bytes, u64::MAX)
        } else {
            (sst_bytes.min(input_bytes / 2), u64::MAX)
        };

        let mut merge = Merge::uncached(inputs, &range)?;
        // No older entry can exist below the bottom run, so its tombstones have nothing to hide.
        let keeps_tombstones = inputs[0].id != BOTTOM;
        let mut written = 0;
        let mut merged_to = range.end.clone();
        let mut is_full = false;
        let mut check_space_at = SMALL_OUTPUT_BYTES;

        let entries = std::iter::from_fn(|| {
            while !is_full {
                if self.compactor.is_closed() {
                    return Some(Err(Error::Interrupted));
                }
                let entry = match merge.advance().transpose()? {
                    Ok(entry) if entry.is_tombstone() && !keeps_tombstones => continue,
                    Ok(entry) => entry,
                    error => return Some(error),
                };

                written += (entry.key.user_key.len() + entry.value.len()) as u64;
                if written > check_space_at {
                    check_space_at = written + SMALL_OUTPUT_BYTES;
                    if self.spare_bytes() < entry.value.len() as u64 + SMALL_OUTPUT_BYTES {
                        return Some(Err(Error::DiskFull { path: self.dir.clone() }));
                    }
                }
                is_full = written >= step_bytes;
                if is_full && merge.entry().is_some() {
                    merged_to = successor(&entry.key.user_key);
                }
                return Some(Ok(entry));
            }
            None
        });
        let output = write_tables(&self.files, cf, entries, file_bytes)?;
        let runs = inputs[0].id..=inputs[inputs.len() - 1].id;
        Ok(Merged { runs, range: KeyRange::new(range.start, merged_to), output })
    }

    /// Replaces the inputs of a step with its output, except where other commits have changed the
    /// inputs in the meantime.
    pub(super) fn commit_step(&self, cf: ColumnFamily, merged: &Merged) -> Result<()> {
        self.commit(|version, conflicts| {
            let conflicts = conflicts[cf as usize].take().unwrap_or_default();
            for part in subtract(&merged.range, conflicts) {
                version[cf as usize].replace(&merged.runs, &part, &merged.output);
            }
            Ok(())
        })?;
        self.compactor.state().steps[cf as usize] += 1;
        self.compactor.notify();
        if let Some(listener) = self.compactor.listener.get() {
            listener();
        }
        Ok(())
    }
}
