//! A store's background work: log fsyncs, log maintenance, split checks and the applier.

use raft_log::Ticket;
use raftstore::{
    apply::{Applied, Task},
    split_check::{KeyForm, SplitJob},
    store::Input,
};
use types::RegionId;

use super::{Done, Event, Hands, OrFails, StoreProcess, disk_delay, exponential};
use crate::store::machine::Answer;

impl StoreProcess {
    pub(super) fn sync_log(&mut self, hands: &mut Hands<'_>) -> Done {
        if self.syncs_log {
            self.syncs_log_again = true;
            return Ok(());
        }
        self.syncs_log = true;
        // The data may become durable long before the completion is reported.
        let done = match hands.rng.chance(0.5) {
            true => Some(self.log_writer.sync().or_fails("log fsync succeeds")?),
            false => None,
        };
        let delay = disk_delay(hands);
        hands.after(delay, Event::LogSync(done).into());
        Ok(())
    }

    pub(super) fn log_is_synced(&mut self, done: Option<Ticket>, hands: &mut Hands<'_>) -> Done {
        let ticket = match done {
            Some(ticket) => ticket,
            None => self.log_writer.sync().or_fails("log fsync succeeds")?,
        };
        self.syncs_log = false;
        if std::mem::take(&mut self.syncs_log_again) {
            self.sync_log(hands)?;
        }
        self.input(Input::LogSynced(ticket), hands)
    }

    /// Runs a bounded amount of log maintenance. It is skipped during an fsync, which occupies the
    /// same thread.
    pub(super) fn maintain(&mut self, hands: &mut Hands<'_>) -> Done {
        if self.syncs_log {
            return Ok(());
        }
        let done = self.log_writer.maintain(16 << 10).or_fails("log maintenance succeeds")?;
        self.input(Input::LogSynced(done.durable), hands)
    }

    pub(super) fn check_split(&mut self, job: SplitJob, hands: &mut Hands<'_>) -> Done {
        // Keys that are not valid encoded keys are used as they are.
        let limits = &hands.outside.options.store.split;
        let found = job.run(&*hands.disk.engine, limits, KeyForm::Encoded);
        let found = found.or_fails("split check succeeds")?;
        let SplitJob { region_id, epoch, .. } = job;
        self.input(Input::SplitChecked { region_id, epoch, found }, hands)
    }

    // Applier.

    pub(super) fn give(&mut self, task: Task, hands: &mut Hands<'_>) {
        if let Task::Entries { region_id, peer_id, entries } = &task {
            let term = self.store.raft_status(*region_id).map(|status| status.term);
            hands.outside.judge.commits(*region_id, *peer_id, term, entries);
        }
        self.tasks.push_back(task);
        self.wake_applier(hands);
    }

    fn wake_applier(&mut self, hands: &mut Hands<'_>) {
        if !self.applies && !self.tasks.is_empty() {
            self.applies = true;
            let lag = exponential(hands.rng, hands.outside.options.apply_lag);
            let delay = self.applier_stalled_until.saturating_sub(hands.now()) + lag;
            hands.after(delay, Event::Apply.into());
        }
    }

    pub(super) fn apply(&mut self, hands: &mut Hands<'_>) -> Done {
        let count = hands.rng.range(1..=self.tasks.len() as u64) as usize;
        let tasks = self.tasks.drain(..count).collect();
        let results = self.applier.apply(tasks).or_fails("apply succeeds")?;
        hands.outside.judge.applies(self.store_id, &*hands.disk.engine, &results);
        let delay = exponential(hands.rng, hands.outside.options.applied_delay);
        hands.after(delay, Event::Applied(results).into());
        Ok(())
    }

    pub(super) fn applied(&mut self, results: Vec<Applied<Answer>>, hands: &mut Hands<'_>) -> Done {
        self.applies = false;
        let ids: Vec<RegionId> = results.iter().map(|applied| applied.region_id).collect();
        let moved = results.iter().any(|applied| !applied.effects.is_empty());
        if moved {
            hands.outside.judge.sees_peers(self.store_id, &self.store);
        }
        self.input(Input::Applied(results), hands)?;
        for region in ids {
            hands.outside.judge.sees_numbers(self.store_id, region, self);
        }
        if moved {
            hands.outside.judge.sees_regions(self.store_id, &self.store);
        }
        self.wake_applier(hands);
        Ok(())
    }
}
