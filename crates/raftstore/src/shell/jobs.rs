//! Slow jobs that run off the poll thread: engine fsyncs, snapshot generation and deletion, and
//! split checks.

use std::sync::{Arc, mpsc};

use engine::Engine;
use types::RegionId;

use super::inbox::{Inbox, Mail};
use crate::{
    error::Result,
    snapshot::Snapshots,
    split_check::{KeyForm, SplitJob, SplitLimits},
    state::ApplyState,
    store::Input,
};

/// A background job.
#[derive(Debug)]
pub(super) enum Job {
    SyncEngine,
    MakeSnapshot { region_id: RegionId },
    ForgetSnapshot { region_id: RegionId, applied: ApplyState },
    ForgetMade { region_id: RegionId, applied: ApplyState },
    CheckSplit(SplitJob),
}

/// Returns the current key encoding. It is a callback because a cluster's key mode may be chosen
/// after the store starts.
pub type KeyFormNow = Arc<dyn Fn() -> KeyForm + Send + Sync>;

/// The resources that background jobs use.
#[derive(Clone)]
pub(super) struct Tools {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) snapshots: Snapshots,
    pub(super) limits: SplitLimits,
    pub(super) key_form: KeyFormNow,
}

/// Runs jobs in order, until the channel is closed or a job fails.
pub(super) fn run<A, W>(jobs: &mpsc::Receiver<Job>, tools: &Tools, inbox: &Arc<Inbox<A, W>>) {
    for job in jobs {
        match work(job, tools) {
            Ok(Some(input)) => inbox.done(Mail::Done(input)),
            Ok(None) => {}
            Err(error) => {
                inbox.fail(error);
                return;
            }
        }
    }
}

fn work<A>(job: Job, tools: &Tools) -> Result<Option<Input<A>>> {
    let Tools { engine, snapshots, limits, key_form } = tools;
    match job {
        Job::SyncEngine => {
            engine.sync()?;
            Ok(Some(Input::EngineSynced))
        }
        Job::MakeSnapshot { region_id } => {
            let descriptor = match snapshots.make(&**engine, region_id) {
                Ok(descriptor) => descriptor,
                // A failure to write the file, such as a full disk, is not fatal and the peer
                // retries later. An engine failure is fatal. The engine keeps returning that error,
                // so probe it to distinguish the two.
                Err(_) => engine.snapshot().map(|_| None)?,
            };
            Ok(Some(Input::SnapshotMade { region_id, descriptor }))
        }
        Job::ForgetSnapshot { region_id, applied } => {
            snapshots.forget_received(region_id, applied)?;
            Ok(None)
        }
        Job::ForgetMade { region_id, applied } => {
            snapshots.forget_made(region_id, applied)?;
            Ok(None)
        }
        Job::CheckSplit(job) => {
            let found = job.run(&**engine, limits, key_form())?;
            let SplitJob { region_id, epoch, .. } = job;
            Ok(Some(Input::SplitChecked { region_id, epoch, found }))
        }
    }
}
