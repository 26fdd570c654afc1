//! A store's background work: log fsyncs, log maintenance, split checks, the applier and the
//! engine's flushes and compactions.

use engine::Work;
use raft_log::Ticket;
use raftstore::{
    apply::{Applied, Task},
    split_check::{KeyEncoding, SplitJob},
    store::Input,
};
use types::RegionId;

use super::{
    Event, OrViolates, ProcessContext, StepResult, StoreProcess, check_engine, disk_delay,
    exponential,
};
use crate::{rng::pick, store::machine::WriteResult};

impl StoreProcess {
    pub(super) fn sync_log(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        if self.is_syncing_log {
            self.needs_log_sync = true;
            return Ok(());
        }
        self.is_syncing_log = true;
        // Sometimes fsync right away, because data may become durable long before the completion is
        // reported.
        let early_ticket = if context.rng.chance(0.5) {
            Some(self.log_writer.sync().or_violates("log fsync succeeds")?)
        } else {
            None
        };
        let delay = disk_delay(context);
        context.after(delay, Event::LogSync(early_ticket).into());
        Ok(())
    }

    pub(super) fn on_log_synced(
        &mut self,
        early_ticket: Option<Ticket>,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        let ticket = match early_ticket {
            Some(ticket) => ticket,
            None => self.log_writer.sync().or_violates("log fsync succeeds")?,
        };
        self.is_syncing_log = false;
        if std::mem::take(&mut self.needs_log_sync) {
            self.sync_log(context)?;
        }
        self.input(Input::LogSynced(ticket), context)
    }

    /// Runs a bounded amount of log maintenance. Does nothing while an fsync is in flight, because
    /// maintenance and fsyncs share one thread in production.
    pub(super) fn maintain(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        if self.is_syncing_log {
            return Ok(());
        }
        let maintained =
            self.log_writer.maintain(16 << 10).or_violates("log maintenance succeeds")?;
        self.input(Input::LogSynced(maintained.durable), context)
    }

    pub(super) fn check_split(
        &mut self,
        job: SplitJob,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        // `KeyEncoding::Encoded` strips the timestamp suffix from transactional keys. It also works
        // for the non-transactional clients' keys, which have no suffix and are left unchanged.
        let limits = &context.harness.options.store.split;
        let found = job.run(&*context.disk.engine(), limits, KeyEncoding::Encoded);
        let found = found.or_violates("split check succeeds")?;
        let SplitJob { region_id, epoch, .. } = job;
        self.input(Input::SplitChecked { region_id, epoch, found }, context)
    }

    // Applier.

    pub(super) fn enqueue_apply(&mut self, task: Task, context: &mut ProcessContext<'_>) {
        if let Task::Entries { region_id, peer_id, entries } = &task {
            let term = self.store.raft_status(*region_id).map(|status| status.term);
            context.harness.checker.on_commit(*region_id, *peer_id, term, entries);
        }
        self.tasks.push_back(task);
        self.wake_applier(context);
    }

    fn wake_applier(&mut self, context: &mut ProcessContext<'_>) {
        if !self.is_applying && !self.tasks.is_empty() {
            self.is_applying = true;
            let lag = exponential(context.rng, context.harness.options.apply_lag);
            let delay = self.applier_stalled_until.saturating_sub(context.now()) + lag;
            context.after(delay, Event::Apply.into());
        }
    }

    pub(super) fn apply(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        let count = context.rng.range(1..=self.tasks.len() as u64) as usize;
        let tasks = self.tasks.drain(..count).collect();
        let results = self.applier.apply(tasks).or_violates("apply succeeds")?;
        check_engine(context)?;
        context.harness.checker.on_apply(self.store_id, &*context.disk.engine(), &results);
        let delay = exponential(context.rng, context.harness.options.applied_delay);
        context.after(delay, Event::Applied(results).into());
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
        self.input(Input::Applied(results), context)?;
        for region in ids {
            context.harness.checker.check_indexes(self.store_id, region, self);
        }
        if has_effects {
            context.harness.checker.check_regions(self.store_id, &self.store);
        }
        self.wake_applier(context);
        Ok(())
    }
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
    let Some((lsm, files)) = context.disk.lsm() else { return Ok(()) };

    lsm.set_clock(now);
    let work = *pick(context.rng, &[Work::Flush, Work::Compact, Work::Compact, Work::DeleteFiles]);
    let result = if context.harness.faults_ended {
        lsm.step(files, work)
    } else {
        lsm.step_with_faults(files, work)
    };

    context.trace.note(files.fs().operations());
    context.line(|| format!("engine step {work:?}: {result:?}"));
    result.map(drop).or_violates("engine keeps running")
}
