//! Slow jobs that run off the poll and apply threads. Engine syncs, snapshot generation,
//! installations, split checks and the two kinds of disk reads each have a thread, so that they do
//! not wait for each other.
//!
//! A job can fail because of corrupt data or a full disk. It then logs the error, and the store
//! retries later. Only a poisoned engine or log, or a failed engine sync stops the store.

use std::{
    num::NonZeroU64,
    sync::{Arc, mpsc},
};

use engine::Engine;
use runtime::{Clock, LogLimiter};
use types::RegionId;

use super::{
    Events,
    inbox::{Inbox, InboxItem},
};
use crate::{
    apply::{Prefetch, RangeJob, Task},
    error::{Error, Result},
    snapshot::Snapshots,
    split_check::{KeyEncoding, Layout, RecordKind, SplitJob},
    state::ApplyState,
    store::{EntryFetch, Input},
};

/// A background job.
#[derive(Debug)]
pub(super) enum Job {
    SyncEngine,
    GenerateSnapshot { region_id: RegionId },
    DeleteReceivedSnapshot { region_id: RegionId, applied: ApplyState },
    DeleteGeneratedSnapshot { region_id: RegionId, applied: ApplyState },
    Range(RangeJob),
    CheckSplit(SplitJob),
    FetchEntries(EntryFetch),
    Prefetch(Prefetch),
}

/// The name and the queue of each job thread.
pub(super) type JobReceivers = Vec<(&'static str, mpsc::Receiver<Job>)>;

/// The queues of the job threads. The threads exit when all clones have been dropped.
#[derive(Clone, Debug)]
pub(super) struct JobQueues {
    syncs: mpsc::Sender<Job>,
    generations: mpsc::Sender<Job>,
    installs: mpsc::Sender<Job>,
    checks: mpsc::Sender<Job>,
    fetches: mpsc::Sender<Job>,
    prefetches: mpsc::Sender<Job>,
}

impl JobQueues {
    pub(super) fn new() -> (JobQueues, JobReceivers) {
        let mut receivers = Vec::new();
        let mut queue = |name| {
            let (sender, receiver) = mpsc::channel();
            receivers.push((name, receiver));
            sender
        };
        let queues = JobQueues {
            syncs: queue("raft-sync"),
            generations: queue("raft-generate"),
            installs: queue("raft-install"),
            checks: queue("raft-jobs"),
            fetches: queue("raft-fetch"),
            prefetches: queue("raft-prefetch"),
        };
        (queues, receivers)
    }

    pub(super) fn submit(&self, job: Job) {
        let queue = match job {
            Job::SyncEngine => &self.syncs,
            Job::GenerateSnapshot { .. } | Job::DeleteGeneratedSnapshot { .. } => &self.generations,
            Job::Range(_) => &self.installs,
            Job::FetchEntries(_) => &self.fetches,
            Job::Prefetch(_) => &self.prefetches,
            // An installation may be waiting for the disk space that the deletion frees.
            Job::CheckSplit(_) | Job::DeleteReceivedSnapshot { .. } => &self.checks,
        };
        // A job thread exits early only if the store is stopping.
        let _ = queue.send(job);
    }
}

/// A callback that returns the current key encoding. The encoding is not fixed at startup, because
/// a cluster's key mode may be chosen after the store starts.
pub type KeyEncodingFn = Arc<dyn Fn() -> KeyEncoding + Send + Sync>;

/// The resources of a job thread.
#[derive(Clone)]
pub(super) struct JobContext {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) log: raft_log::RaftLog,
    pub(super) snapshots: Snapshots,
    pub(super) key_encoding: KeyEncodingFn,
    /// See [`StateMachine::record_kind`](crate::StateMachine::record_kind).
    pub(super) record_kind: fn(&[u8], u64) -> RecordKind,
    pub(super) events: Arc<dyn Events>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) log_limiter: LogLimiter,
}

impl JobContext {
    /// Runs jobs in order until the store stops. The next startup repeats the remaining ones.
    pub(super) fn run<A, W>(mut self, jobs: &mpsc::Receiver<Job>, inbox: &Inbox<A, W>) {
        for job in jobs.iter().take_while(|_| !inbox.is_closed()) {
            let result = self.run_job(job, inbox).and_then(|()| Ok(self.engine.check_poison()?));
            if let Err(error) = result {
                return inbox.fail(error);
            }
        }
    }

    pub(super) fn run_job<A, W>(&mut self, job: Job, inbox: &Inbox<A, W>) -> Result<()> {
        let report = |input| inbox.push_unbounded(InboxItem::Input(input));
        match job {
            Job::SyncEngine => {
                self.engine.sync()?;
                report(Input::EngineSynced);
            }
            Job::GenerateSnapshot { region_id } => {
                let descriptor = self.snapshots.generate(region_id).unwrap_or_else(|error| {
                    self.events.snapshot_failed(region_id, &error);
                    None
                });
                report(Input::SnapshotGenerated { region_id, descriptor });
            }
            Job::DeleteReceivedSnapshot { region_id, applied } => {
                if let Err(error) = self.snapshots.delete_received(region_id, applied) {
                    self.log("failed to delete snapshot", Some(region_id), &error);
                }
            }
            Job::DeleteGeneratedSnapshot { region_id, applied } => {
                self.snapshots.delete_generated(region_id, applied);
            }
            Job::Range(job) => {
                let result = job.run(&*self.engine);
                if let Some(error) = result.error() {
                    self.log("failed to install or delete region data", result.region_id(), error);
                }
                inbox.push_unbounded(InboxItem::JobDone(Box::new(Task::Finish(result))));
            }
            Job::FetchEntries(fetch) => report(Input::EntriesFetched(fetch.run(&self.log)?)),
            Job::Prefetch(prefetch) => {
                if let Err(error) = prefetch.run(&*self.engine) {
                    self.log("failed to read data for the applier", None, &error.into());
                }
                inbox.push_unbounded(InboxItem::JobDone(Box::new(Task::Prefetched)));
            }
            Job::CheckSplit(job) => {
                let SplitJob { region_id, epoch, .. } = job;
                let now_ms = self.clock.wall_ms();
                let record_kind = |record: &[u8]| (self.record_kind)(record, now_ms);
                let layout = Layout { encoding: (self.key_encoding)(), record_kind: &record_kind };
                let found = job.run(&*self.engine, layout);
                let found = found.unwrap_or_else(|error| {
                    self.log("split check failed", Some(region_id), &error);
                    job.estimate(&*self.engine)
                });
                report(Input::SplitChecked { region_id, epoch, found });
            }
        }
        Ok(())
    }

    fn log(&mut self, message: &str, region_id: Option<RegionId>, error: &Error) {
        let Some(suppressed) = self.log_limiter.admit(self.clock.monotonic()) else { return };
        let region = region_id.map(|id| id.0);
        tracing::warn!(region, %error, suppressed = NonZeroU64::new(suppressed), "{message}");
    }
}
