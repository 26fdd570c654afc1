//! Handlers for the two phases of TiDB's `FLASHBACK CLUSTER`. [`txn::flashback`] describes the
//! protocol.

use std::{collections::BTreeMap, pin::pin};

use proto::kvrpcpb::{
    FlashbackToVersionRequest, FlashbackToVersionResponse, PrepareFlashbackToVersionRequest,
    PrepareFlashbackToVersionResponse,
};
use rpc::convert::context;
use storage::{Error, TimestampOracle};
use txn::{
    LockInfo, LockKind,
    commands::{PessimisticRollback, ResolveLocks},
    flashback::Flashback,
};
use types::{Bytes, KeyRange, RegionError, RequestContext, TimeStamp, limits};

use super::{convert_txn::lock_to_proto, peers::Failure, status::Status};
use crate::kv::{KvService, errors::ErrorResponse};

impl KvService {
    pub(crate) async fn kv_prepare_flashback_to_version(
        &self,
        request: PrepareFlashbackToVersionRequest,
    ) -> PrepareFlashbackToVersionResponse {
        let context = context(request.context.as_ref());
        let flashback = Flashback {
            start_ts: TimeStamp(request.start_ts),
            version: TimeStamp(request.version),
        };
        let range = KeyRange { start: request.start_key, end: request.end_key };

        let prepared = self.prepare_flashback(&context, flashback, &range);
        respond("prepare", &context, flashback, self.await_split_reports(pin!(prepared)).await)
    }

    pub(crate) async fn kv_flashback_to_version(
        &self,
        request: FlashbackToVersionRequest,
    ) -> FlashbackToVersionResponse {
        let context = context(request.context.as_ref());
        let flashback = Flashback {
            start_ts: TimeStamp(request.start_ts),
            version: TimeStamp(request.version),
        };
        let range = KeyRange { start: request.start_key, end: request.end_key };
        let commit_ts = TimeStamp(request.commit_ts);

        let finished = self.finish_flashback(&context, flashback, &range, commit_ts);
        respond("finish", &context, flashback, self.await_split_reports(pin!(finished)).await)
    }

    async fn prepare_flashback(
        &self,
        context: &RequestContext,
        flashback: Flashback,
        range: &KeyRange,
    ) -> Result<(), Error> {
        if self.predates_restore(flashback, range).await? {
            return Ok(());
        }

        let mut resolved_below = Bytes::new();
        loop {
            let locks = self
                .storage()
                .prepare_flashback(context, flashback, range, &mut resolved_below)
                .await?;
            if locks.is_empty() {
                break;
            }
            self.end_transactions(context, locks).await.map_err(|failure| match failure {
                Failure::Storage(error) => *error,
                Failure::Key(error) => retry(format!("cannot resolve a lock: {error:?}")),
            })?;
        }

        // An async commit can take the timestamp that the TSO allocates next. Use that timestamp up,
        // so that the flashback commits later.
        self.scheduler().timestamp().await.map_err(retry)?;
        Ok(())
    }

    async fn finish_flashback(
        &self,
        context: &RequestContext,
        flashback: Flashback,
        range: &KeyRange,
        commit_ts: TimeStamp,
    ) -> Result<(), Error> {
        // Only fenced keys are reverted, and a fence must be lifted even after a restore.
        let result = self.storage().finish_flashback(context, flashback, range, commit_ts).await;
        if matches!(result, Err(Error::FlashbackNotPrepared(_)))
            && self.predates_restore(flashback, range).await?
        {
            return Ok(());
        }
        result
    }

    /// Returns true if the flashback's job came with restored data. Such a job must succeed without
    /// effect, because TiDB cannot cancel it, and stays read-only while it retries. A flashback has
    /// one commit timestamp, so the restored snapshot has all of its changes or none.
    ///
    /// Rejects any other flashback to before the start of the range's history.
    async fn predates_restore(
        &self,
        flashback: Flashback,
        range: &KeyRange,
    ) -> Result<bool, Error> {
        let Flashback { start_ts, version } = flashback;
        let history = self.scheduler().history(range).await.map_err(retry)?;
        if version < start_ts && start_ts <= history.source_ts.max(history.start_ts) {
            // If the source's timestamps were ahead, this cluster's own jobs are below them too.
            let now = self.scheduler().timestamp().await.map_err(retry)?;
            if version >= history.start_ts && (start_ts..history.source_ts).contains(&now) {
                return Ok(false);
            }
            tracing::warn!(%start_ts, %version, "skipping a flashback that started before a restore");
            return Ok(true);
        }
        if version < history.start_ts {
            return Err(Error::InvalidRequest(format!(
                "flashback failed: version {version} is before {}, where the history of this \
                 restored cluster begins; use `tinykv restore --at` for earlier times",
                history.start_ts
            )));
        }
        Ok(false)
    }

    /// Resolves locks whatever their TTL. The locks of a committed transaction are committed, so that
    /// backups and stale reads from before the flashback see the whole transaction.
    async fn end_transactions(
        &self,
        context: &RequestContext,
        locks: Vec<LockInfo>,
    ) -> Result<(), Failure> {
        let mut groups: BTreeMap<_, Vec<LockInfo>> = BTreeMap::new();
        for lock in locks {
            groups
                .entry((lock.start_ts, lock.kind == LockKind::Pessimistic))
                .or_default()
                .push(lock);
        }

        for ((start_ts, is_pessimistic), locks) in groups {
            let keys = locks.iter().map(|lock| lock.key.clone()).collect();
            if is_pessimistic {
                let rollback =
                    PessimisticRollback { keys, start_ts, for_update_ts: TimeStamp::MAX };
                self.storage().txn_write(context, rollback).await??;
                continue;
            }

            let expired = lock_to_proto(LockInfo { ttl: 0, ..locks[0].clone() });
            let commit_ts = match self.status_of(&expired, TimeStamp::ZERO, TimeStamp::MAX).await? {
                Status::Committed(commit_ts) => commit_ts,
                Status::RolledBack(_) => TimeStamp::ZERO,
                _ => return Err(Failure::busy(format!("transaction {start_ts} has not ended"))),
            };
            let resolve = ResolveLocks { keys, txns: [(start_ts, commit_ts)].into() };
            self.storage().txn_write(context, resolve).await??;
        }
        Ok(())
    }
}

/// Logs the result of a phase, and converts it to a response.
fn respond<R: ErrorResponse>(
    phase: &str,
    context: &RequestContext,
    flashback: Flashback,
    result: Result<(), Error>,
) -> R {
    let region_id = context.region_id;
    let Flashback { start_ts, version } = flashback;
    match result {
        Ok(()) => {
            tracing::info!(%region_id, %start_ts, %version, phase, "flashback phase completed");
            R::default()
        }
        // Both phases are idempotent, so the client may repeat them.
        Err(Error::Region(RegionError::Undetermined { reason })) => R::failed(&retry(reason)),
        Err(error @ (Error::Region(_) | Error::Overloaded { .. })) => R::failed(&error),
        Err(error) => {
            // TiDB retries without showing the error to its user.
            tracing::warn!(%region_id, %start_ts, %version, phase, %error, "flashback phase failed");
            R::failed(&error)
        }
    }
}

fn retry(cause: impl std::fmt::Display) -> Error {
    let reason = format!("flashback was interrupted: {cause}");
    RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_READS_AFTER }.into()
}
