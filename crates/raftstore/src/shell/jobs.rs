//! Slow jobs that run off the poll thread: engine fsyncs, snapshot generation and deletion, and
//! split checks.

use std::sync::{Arc, mpsc};

use engine::Engine;
use types::RegionId;

use super::{
    Events,
    inbox::{Inbox, InboxItem},
};
use crate::{
    error::Result,
    snapshot::Snapshots,
    split_check::{KeyEncoding, SplitJob, SplitLimits},
    state::ApplyState,
    store::Input,
};

/// A background job.
#[derive(Debug)]
pub(super) enum Job {
    SyncEngine,
    GenerateSnapshot { region_id: RegionId },
    DeleteReceivedSnapshots { region_id: RegionId, applied: ApplyState },
    DeleteGeneratedSnapshot { region_id: RegionId, applied: ApplyState },
    CheckSplit(SplitJob),
}

/// A callback that returns the current key encoding. The encoding is not fixed at startup, because
/// a cluster's key mode may be chosen after the store starts.
pub type KeyEncodingFn = Arc<dyn Fn() -> KeyEncoding + Send + Sync>;

/// The resources that background jobs use.
#[derive(Clone)]
pub(super) struct JobContext {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) snapshots: Snapshots,
    pub(super) limits: SplitLimits,
    pub(super) key_encoding: KeyEncodingFn,
    pub(super) events: Arc<dyn Events>,
}

/// Runs jobs in order, until the channel is closed or a job fails.
pub(super) fn run<A, W>(
    jobs: &mpsc::Receiver<Job>,
    context: &JobContext,
    inbox: &Arc<Inbox<A, W>>,
) {
    for job in jobs {
        match run_job(job, context) {
            Ok(Some(input)) => inbox.push_unbounded(InboxItem::Input(input)),
            Ok(None) => {}
            Err(error) => {
                inbox.fail(error);
                return;
            }
        }
    }
}

fn run_job<A>(job: Job, context: &JobContext) -> Result<Option<Input<A>>> {
    let JobContext { engine, snapshots, limits, key_encoding, events } = context;
    match job {
        Job::SyncEngine => {
            engine.sync()?;
            Ok(Some(Input::EngineSynced))
        }
        Job::GenerateSnapshot { region_id } => {
            let descriptor = match snapshots.generate(&**engine, region_id) {
                Ok(descriptor) => descriptor,
                // A failure to write the file, for example on a full disk, is not fatal, and the
                // peer retries later. An engine failure is fatal. A failed engine fails every later
                // call too, so take an engine snapshot to tell the two cases apart.
                Err(error) => {
                    events.snapshot_failed(region_id, &error);
                    engine.snapshot()?;
                    None
                }
            };
            Ok(Some(Input::SnapshotGenerated { region_id, descriptor }))
        }
        Job::DeleteReceivedSnapshots { region_id, applied } => {
            snapshots.delete_received(region_id, applied)?;
            Ok(None)
        }
        Job::DeleteGeneratedSnapshot { region_id, applied } => {
            snapshots.delete_generated(region_id, applied)?;
            Ok(None)
        }
        Job::CheckSplit(job) => {
            let found = job.run(&**engine, limits, key_encoding())?;
            let SplitJob { region_id, epoch, .. } = job;
            Ok(Some(Input::SplitChecked { region_id, epoch, found }))
        }
    }
}
