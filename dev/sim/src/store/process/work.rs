//! A store's background work: log fsyncs, log maintenance, split checks, key retirement, the
//! applier and the engine's flushes and compactions.

use engine::Work;
use raft_log::Ticket;
use raftstore::{
    Error,
    apply::{Applied, Prefetch, Task},
    split_check::{KeyEncoding, Layout, SplitJob},
    store::{EntryFetch, Input},
};
use types::RegionId;

use super::{
    Event, OrViolates, ProcessContext, StepResult, StoreProcess, Volume, check_engine, disk_delay,
    exponential,
};
use crate::{
    counts::count,
    rng::pick,
    store::machine::{WriteResult, fatal},
};

/// The maximum number of tasks that a slow engine absorbs at once.
const SLOW_BATCH_TASKS: usize = 4;

/// The mean latency of a disk read, in microseconds.
const READ_LATENCY: u64 = 2_000;

/// The I/O budget of one step of log maintenance.
const MAINTENANCE_BYTES: u64 = 16 << 10;

/// The interval at which work that waits for disk space or for a flush is retried, in microseconds.
const SPACE_RETRY: u64 = 200_000;

impl StoreProcess {
    pub(super) fn sync_log(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        if self.is_syncing_log {
            self.needs_log_sync = true;
            return Ok(());
        }
        self.is_syncing_log = true;
        if let Some(volume) = &mut self.volume {
            // The disk must not write the entries that arrive in the meantime.
            let bytes = self.log.unsynced_bytes();
            let ticket = self.log_writer.sync().or_violates("log fsync succeeds")?;
            volume.sync_log(ticket, bytes, context);
            return Ok(());
        }

        // Sometimes fsync right away, because data may become durable long before the completion is
        // reported.
        let early_ticket =
            if context.rng.chance(0.5) { Some(self.write_log(context)?) } else { None };
        let delay = disk_delay(context);
        context.after(delay, Event::LogSync(early_ticket).into());
        Ok(())
    }

    pub(super) fn on_log_synced(
        &mut self,
        early_ticket: Option<Ticket>,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        if let Some(volume) = &mut self.volume {
            volume.on_log_synced(context.now());
        }
        let mut ticket = match early_ticket {
            Some(ticket) => ticket,
            None => self.write_log(context)?,
        };

        // As in production, the log thread recycles segments if it has no time for maintenance.
        if std::mem::take(&mut self.has_missed_maintenance) || self.needs_log_sync {
            let recycled =
                context.disk.with_space_limit(|_| self.log_writer.recycle(MAINTENANCE_BYTES));
            ticket = recycled.or_violates("log maintenance succeeds")?.durable;
        }

        self.is_syncing_log = false;
        if std::mem::take(&mut self.needs_log_sync) {
            self.sync_log(context)?;
        }
        self.input(Input::LogSynced(ticket), context)
    }

    fn write_log(&mut self, context: &mut ProcessContext<'_>) -> StepResult<Ticket> {
        let synced = context.disk.with_space_limit(|_| self.log_writer.sync());
        if self.log.statistics().is_waiting_for_space {
            count("log_writes_out_of_space");
        }
        synced.or_violates("log fsync succeeds")
    }

    /// Reads entries now and delivers them later, so that the log can change in between.
    pub(super) fn fetch_entries(
        &self,
        fetch: EntryFetch,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        let fetched = fetch.run(&self.log).or_violates("log read succeeds")?;
        let delay = read_delay(context);
        context.after(delay, Event::Store(Box::new(Input::EntriesFetched(fetched))).into());
        Ok(())
    }

    /// Returns the bytes of entries that wait in memory for the log writer.
    pub(in crate::store) fn unsynced_bytes(&self) -> u64 {
        self.log.statistics().unsynced_bytes
    }

    /// Runs a bounded amount of log maintenance. Does nothing while an fsync is in flight, because
    /// maintenance and fsyncs share one thread in production.
    pub(super) fn maintain(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        if self.is_syncing_log {
            self.has_missed_maintenance = true;
            return Ok(());
        }
        let mut durable = self.log.durable();
        for _ in 0..context.harness.options.maintenance_steps {
            let step =
                context.disk.with_space_limit(|_| self.log_writer.maintain(MAINTENANCE_BYTES));
            let step = step.or_violates("log maintenance succeeds")?;
            durable = step.durable;
            if !step.more {
                break;
            }
        }
        self.input(Input::LogSynced(durable), context)
    }

    pub(super) fn sync_engine(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        let synced = context.disk.with_space_limit(|disk| disk.engine().sync());
        if matches!(synced, Err(engine::Error::DiskFull { .. })) {
            count("engine_syncs_out_of_space");
            context.after(SPACE_RETRY, Event::EngineSync.into());
            return Ok(());
        }
        synced.or_violates("engine fsync succeeds")?;
        self.input(Input::EngineSynced, context)
    }

    pub(super) fn check_split(
        &mut self,
        job: SplitJob,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        // `KeyEncoding::Encoded` strips the timestamp suffix from transactional keys. It also works
        // for the non-transactional clients' keys, which have no suffix and are left unchanged.
        let record_kind = |record: &[u8]| storage::record_kind(record, 0);
        let layout = Layout { encoding: KeyEncoding::Encoded, record_kind: &record_kind };
        let found = job.run(&*context.disk.engine(), layout);
        let found = match found {
            Err(error) if is_corrupt_data(&error) => job.estimate(&*context.disk.engine()),
            found => found.or_violates("split check succeeds")?,
        };
        let SplitJob { region_id, epoch, .. } = job;
        self.input(Input::SplitChecked { region_id, epoch, found }, context)
    }

    /// Retires the old encryption keys once no file needs them.
    pub(super) fn retire_old_keys(&self, context: &ProcessContext<'_>) {
        if !self.keys.has_old_keys() {
            return;
        }
        let stale_bytes = context.disk.engine().statistics().stale_key_bytes
            + self.log.statistics().stale_key_bytes
            + self.snapshots.stale_key_bytes();

        // After a disk fault, the store's next write fails too.
        if stale_bytes == 0 && self.keys.retire_old_keys().is_ok() {
            count("key_rotations_completed");
        }
    }

    // Applier.

    /// Returns the bytes of entries that wait in memory for the applier.
    pub(in crate::store) fn unapplied_bytes(&self) -> u64 {
        entry_bytes(&self.tasks)
    }

    pub(super) fn enqueue_apply(&mut self, task: Task, context: &mut ProcessContext<'_>) {
        if let Task::Entries { region_id, peer_id, entries } = &task {
            let term = self.store.raft_status(*region_id).map(|status| status.term);
            context.harness.checker.on_commit(*region_id, *peer_id, term, entries);
        }
        self.tasks.push_back(task);
        self.wake_applier(context);
    }

    pub(super) fn wake_applier(&mut self, context: &mut ProcessContext<'_>) {
        if !self.is_applying && !self.tasks.is_empty() && self.is_apply_due(context) {
            self.is_applying = true;
            let lag = exponential(context.rng, context.harness.options.apply_lag)
                + context.disk.condition.engine_delay;
            let delay = self.applier_stalled_until.saturating_sub(context.now()) + lag;
            context.after(delay, Event::Apply.into());
        }
    }

    pub(super) fn apply(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        let room = self.volume.as_ref().map(Volume::room);
        if room == Some(0) || context.disk.is_engine_waiting_for_space() {
            context.after(SPACE_RETRY, Event::Apply.into());
            return Ok(());
        }

        let mut count = context.rng.range(1..=self.tasks.len() as u64) as usize;
        if context.disk.condition.engine_delay > 0 {
            count = count.min(SLOW_BATCH_TASKS);
        }
        if room.is_some_and(|room| entry_bytes(self.tasks.range(..count)) > room) {
            count = 1;
        }
        let tasks: Vec<_> = self.tasks.drain(..count).collect();
        if let Some(volume) = &mut self.volume {
            volume.on_applied(entry_bytes(&tasks), context);
        }

        let results = self.applier.apply(tasks).or_violates("apply succeeds")?;
        check_engine(context)?;
        context.harness.checker.on_apply(self.store_id, &*context.disk.engine(), &results);
        self.acknowledge(&results, context);
        let delay = exponential(context.rng, context.harness.options.applied_delay);
        context.after(delay, Event::Applied(results).into());

        for job in self.applier.take_jobs() {
            self.range_jobs.push_back(job);
            schedule_range_job(context);
        }
        if let Some(prefetch) = self.applier.take_prefetch() {
            let delay = read_delay(context);
            context.after(delay, Event::Prefetch(prefetch).into());
        }
        Ok(())
    }

    pub(super) fn run_prefetch(
        &mut self,
        prefetch: Prefetch,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        // The applier meets any error again.
        if let Err(error) = prefetch.run(&*context.disk.engine()) {
            context.line(|| format!("prefetch failed: {error}"));
        }
        self.enqueue_apply(Task::Prefetched, context);
        Ok(())
    }

    /// Tells the feed checker which entries a leader has applied.
    fn acknowledge(&self, results: &[Applied<WriteResult>], context: &ProcessContext<'_>) {
        let harness = &*context.harness;
        if harness.options.feed.is_none() {
            return;
        }

        let latest_ts = harness.checker.latest_timestamp();
        for applied in results {
            if self.views.find(applied.region_id).is_some_and(|view| view.is_leader()) {
                harness.feed_recorder.acknowledge(
                    applied.region_id,
                    applied.state.index,
                    latest_ts,
                );
            }
        }
    }

    pub(in crate::store) fn has_range_jobs(&self) -> bool {
        !self.range_jobs.is_empty()
    }

    pub(super) fn run_range_job(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        let job = self.range_jobs.pop_front().expect("each event should have a job");
        let result = job.run(&*context.disk.engine());
        if let Some(error) = result.error() {
            fatal(context, "range replacement succeeds", &error.to_string());
            return Ok(());
        }
        self.enqueue_apply(Task::Finish(result), context);
        Ok(())
    }

    pub(super) fn on_applied(
        &mut self,
        results: Vec<Applied<WriteResult>>,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        self.is_applying = false;
        let ids: Vec<RegionId> = results.iter().map(|applied| applied.region_id).collect();
        let has_effects = results.iter().any(|applied| !applied.effects.is_empty());
        if has_effects {
            context.harness.checker.check_peers(self.store_id, &self.store);
        }
        for applied in &results {
            self.views.on_applied(applied.region_id, applied.state.index);
        }
        self.input(Input::Applied(results), context)?;
        for region in ids {
            context.harness.checker.check_indexes(self.store_id, region, self);
        }
        if has_effects {
            self.check_invariants(context);
            context.harness.checker.check_regions(self.store_id, &self.store);
        }
        self.wake_applier(context);
        Ok(())
    }
}

fn entry_bytes<'a>(tasks: impl IntoIterator<Item = &'a Task>) -> u64 {
    let entries = tasks.into_iter().flat_map(|task| match task {
        Task::Entries { entries, .. } => &entries[..],
        _ => &[],
    });
    entries.map(|entry| entry.data.len() as u64).sum()
}

pub(super) fn is_corrupt_data(error: &Error) -> bool {
    matches!(error, Error::Engine(error) if error.is_corrupt_data())
}

fn read_delay(context: &mut ProcessContext<'_>) -> u64 {
    exponential(context.rng, READ_LATENCY) + 1
}

fn schedule_range_job(context: &mut ProcessContext<'_>) {
    let lag = exponential(context.rng, context.harness.options.snapshot_delay / 4);
    let delay = lag + disk_delay(context) + context.disk.condition.engine_delay;
    context.after(delay, Event::RangeJob.into());
}

/// Schedules the next background step of the on-disk engine, if the store uses that engine.
pub(super) fn schedule_engine_step(context: &mut ProcessContext<'_>) {
    let Some(options) = &context.harness.options.lsm else { return };
    let delay = exponential(context.rng, options.step_interval) + disk_delay(context);
    context.after(delay, Event::EngineStep.into());
}

/// Runs one background step of the on-disk engine. A fault may interrupt the step.
pub(super) fn step_engine(context: &mut ProcessContext<'_>) -> StepResult {
    schedule_engine_step(context);
    let now = context.monotonic();
    let work = *pick(context.rng, &[Work::Flush, Work::Compact, Work::Compact, Work::DeleteFiles]);
    let result = context.disk.with_space_limit(|disk| {
        let Some((lsm, files)) = disk.lsm() else { return Ok(false) };
        lsm.set_clock(now);
        lsm.scrub()?;
        if context.harness.faults_ended {
            lsm.step(files, work)
        } else {
            lsm.step_with_faults(files, work)
        }
    });

    context.trace.note(context.disk.files.fs().operations());
    context.line(|| format!("engine step {work:?}: {result:?}"));
    result.map(drop).or_violates("engine keeps running")
}
