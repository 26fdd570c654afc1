//! A standby: a cluster that keeps replaying another cluster's continuous backup.
//!
//! The standby's scheduler stores all progress ([`types::standby`]), so each command can be killed
//! and rerun on any machine.
//!
//! Invariants:
//! 1. A process writes only after all stores have fenced the previous one (`claim.rs`).
//! 2. The cluster holds all changes up to `checkpoint_ts`, and none after `target_ts`. A replay from
//!    `checkpoint_ts` to `target_ts` or later therefore ends at a consistent state (`follower.rs`).
//! 3. Every snapshot that a reader can get holds whole transactions of the source (`apply.rs`).
//! 4. No transactional key expires by the standby's clock before the promotion (`deadlines.rs`).

mod apply;
mod checks;
mod claim;
mod deadlines;
mod follower;
mod gc;
pub(super) mod snapshot;

use std::time::Duration;

use client::Client;
use futures_util::future::LocalBoxFuture;
use tokio::time::sleep;
use types::{
    ClusterId, Code, KeyRange, StoreId, TimeStamp,
    standby::{Phase, Standby},
};

use self::{claim::Claim, follower::Follower};
use super::{
    Placement, Repository,
    history::{self, History},
    retry::with_retries,
    whole_cluster,
};
use crate::{Error, Head, Result};

/// How often a follower reads the head of the log.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a failure, and between reports that a command is still waiting.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A report of progress.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Notice {
    /// The restore of the base backup with this name has started.
    Loading(String),
    /// The restore of a base backup has returned this warning.
    LoadWarning(String),
    /// The cluster holds the source's data as of this timestamp.
    Checkpoint(TimeStamp),
    /// The log is unreadable after the standby's checkpoint, so a newer base replaces that part.
    Gap(Error),
    /// The promotion omits the changes in this backup, which is newer than the last checkpoint.
    NewerBackup(String),
    /// The log was closed by a gap or a repair, so the source may have later changes.
    ClosedLog(String),
    /// A range deletion may have come before or after the last checkpoint.
    Inexact,
    /// A step has failed, and will be retried.
    Retrying(Error),
    /// The cluster could not record where its history begins. The string is the full warning.
    HistoryNotRecorded(String),
    /// A GC round has failed.
    GcFailed(Error),
    /// The scheduler has rejected the source's policies for this reason.
    SkippedPolicies(String),
    /// The stores cannot satisfy the copied placement rules. The string is the full warning.
    UnmetPlacement(String),
    /// These stores have not confirmed the write fence yet.
    WaitingForStores(Vec<StoreId>),
    /// The cluster's timestamps are this far behind the replayed data.
    WaitingForTso(Duration),
    /// The promotion has started to rewrite the transactional keys that expire.
    ResumingDeadlines,
}

/// A receiver of notices.
pub type Report<'a> = &'a (dyn Fn(Notice) + Sync);

/// Makes an empty cluster a standby, or takes over from its previous follower, and replays the
/// backup until a promotion starts. `source` selects a cluster if the repository has several.
///
/// # Errors
/// Returns an error if the cluster cannot be a standby of `source`, if another follower takes over,
/// or if the cluster rejects the data. Outages and corrupt files are reported and retried.
pub fn follow<'a>(
    client: &'a Client,
    repository: &'a Repository,
    source: Option<ClusterId>,
    placement: Placement,
    report: Report<'a>,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let (_, client) = &whole_cluster(client).await?;
        let claim = start_following(client, repository, source, report).await?;
        let owner = claim.state().owner();
        let follower = Follower::new(claim, repository, placement, report);
        let error = tokio::select! {
            error = keep_replaying(follower, report) => error,
            never = gc::run(client, owner, report) => match never {},
        };

        match claim::read(client).await?.phase {
            Phase::Promoting | Phase::Promoted => Ok(()),
            _ => Err(error),
        }
    })
}

/// Fences the follower, replays the backup up to its last checkpoint, and opens the cluster to all
/// writers. Returns the final state. The call changes nothing in a promoted cluster.
///
/// # Errors
/// Returns an error if the cluster is not a standby, or if the last checkpoint cannot be reached.
/// The cluster then stays read-only.
pub fn promote<'a>(
    client: &'a Client,
    repository: &'a Repository,
    placement: Placement,
    report: Report<'a>,
) -> LocalBoxFuture<'a, Result<Standby>> {
    Box::pin(async move {
        let (_, client) = &whole_cluster(client).await?;
        let state = claim::read(client).await?;
        checks::is_standby(&state)?;
        if state.phase != Phase::Promoted {
            // A promotion that cannot succeed must not stop the follower. If the follower is fenced
            // already, the promotion first replays what it can, because `--force` replays nothing.
            let newest = newest_log(repository, Some(state.source)).await?;
            checks::can_promote(&state, &newest)?;
            if state.phase != Phase::Promoting {
                checks::can_reach(repository, &state, &newest).await?;
            }
        }

        let mut claim = Claim::for_promotion(client, report).await?;
        if claim.state().is_fenced() {
            claim = Follower::new(claim, repository, placement, report).finish().await?;
        }
        open(claim, report).await
    })
}

/// Like [`promote`], but replays nothing. [`Standby::is_consistent`] tells whether the data ends
/// at a checkpoint.
///
/// A rebuilt scheduler forgets that its cluster was a standby. The call then only resumes the
/// deadlines, and returns the phase [`Phase::Off`].
///
/// # Errors
/// Returns an error if the cluster is unavailable or is not a standby.
pub fn force_promote<'a>(
    client: &'a Client,
    report: Report<'a>,
) -> LocalBoxFuture<'a, Result<Standby>> {
    Box::pin(async move {
        let (_, client) = &whole_cluster(client).await?;
        let state = claim::read(client).await?;
        if state.phase == Phase::Off
            && client.supports_deadlines().await?
            && deadlines::resume(client).await? > 0
        {
            return Ok(state);
        }
        open(Claim::for_promotion(client, report).await?, report).await
    })
}

async fn start_following(
    client: &Client,
    repository: &Repository,
    source: Option<ClusterId>,
    report: Report<'_>,
) -> Result<Claim> {
    let state = claim::read(client).await?;
    let source = source.or(state.is_fenced().then_some(state.source));
    let log = newest_log(repository, source).await?.header;
    checks::can_follow(&state, log.cluster)?;

    // Check before the fence, so that a wrong endpoint does not stop a production cluster.
    if !state.is_fenced() {
        checks::can_become_standby(client, &log).await?;
    }
    let mut claim = Claim::for_following(client, log.cluster, report).await?;
    if claim.state().phase != Phase::Preparing {
        return Ok(claim);
    }

    // A writer may have been faster than the fence.
    if let Err(error) = checks::can_become_standby(claim.client(), &log).await {
        claim.release(Phase::Off, report).await?;
        return Err(error);
    }
    claim.update(|state| state.phase = Phase::Following).await?;
    Ok(claim)
}

/// Replays new segments until a failure that no retry can fix.
async fn keep_replaying(mut follower: Follower<'_>, report: Report<'_>) -> Error {
    loop {
        match follower.poll().await {
            Ok(()) => sleep(POLL_INTERVAL).await,
            Err(error) if is_permanent(&error) => return error,
            Err(error) => {
                report(Notice::Retrying(error));
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

fn is_permanent(error: &Error) -> bool {
    match error {
        Error::Cluster(error) => super::retry::is_final(error),
        Error::Storage { .. }
        | Error::Corrupt { .. }
        | Error::NotFound(_)
        | Error::Placement(_)
        | Error::NotRestorable(_) => false,
        _ => true,
    }
}

/// Ends a promotion. Values may contain timestamps of the source, so the cluster's own timestamps
/// must pass those first.
async fn open(mut claim: Claim, report: Report<'_>) -> Result<Standby> {
    let target_ms = claim.state().target_ts.physical_ms();
    loop {
        let now_ms = with_retries(async || claim.client().timestamp().await).await?.physical_ms();
        if now_ms > target_ms {
            break;
        }
        let behind = Duration::from_millis(target_ms - now_ms + 1);
        report(Notice::WaitingForTso(behind));
        sleep(behind.min(RETRY_INTERVAL)).await;
    }

    if claim.state().has_deadlines {
        // Readers would see the keys of one transaction expire in different batches.
        report(Notice::ResumingDeadlines);
        claim.close(report).await?;
        deadlines::resume(claim.client()).await?;
    }

    // Without this record, TiDB could resume a flashback of the source and erase the data.
    let state = claim.state();
    if state.is_fenced() {
        let all = [KeyRange::all()];
        let recorded = history::record(claim.client(), &all, state.target_ts, History::Begins);
        if let Some(warning) = recorded.await? {
            report(Notice::HistoryNotRecorded(warning));
        }
    }

    claim.release(Phase::Promoted, report).await?;
    Ok(claim.state())
}

/// Returns the newest log of `source`, or of the repository's only cluster.
async fn newest_log(repository: &Repository, source: Option<ClusterId>) -> Result<Head> {
    let (mut heads, mut unreadable) = repository.heads().await?;
    heads.retain(|head| source.is_none_or(|source| source == head.header.cluster));
    let Some(newest) = heads.pop() else {
        let of = source.map(|source| format!(" of cluster {source}")).unwrap_or_default();
        let missing = Error::NotFound(format!("found no continuous backup{of}"));
        return Err(unreadable.pop().unwrap_or(missing));
    };

    match heads.iter().find(|head| head.header.cluster != newest.header.cluster) {
        Some(other) => Err(rejected(format!(
            "found continuous backups of clusters {} and {}; choose one with --cluster ID",
            other.header.cluster, newest.header.cluster
        ))),
        None => Ok(newest),
    }
}

fn rejected(message: impl Into<String>) -> Error {
    client::Error::refused(Code::InvalidRequest, message.into()).into()
}
