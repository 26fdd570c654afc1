//! Handlers for the RPCs of pipelined transactions (see `txn::pipelined`): KvFlush,
//! KvBufferBatchGet and BroadcastTxnStatus.

use std::{num::NonZeroU64, pin::pin, sync::Arc};

use engine::Snapshot;
use proto::kvrpcpb::{
    BroadcastTxnStatusRequest, BroadcastTxnStatusResponse, BufferBatchGetRequest,
    BufferBatchGetResponse, FlushRequest, FlushResponse, IsolationLevel,
};
use rpc::convert::context;
use storage::ReadTarget;
use txn::{KeyError, Read, commands::Prewrite, pipelined::read_flushed};
use types::{Region, TimeStamp};

use super::convert_txn::{self, SharedLockForm};
use crate::kv::{
    KvService, attach_reservation,
    errors::{ErrorResponse, KeyErrorResponse},
    reads::ReadBudget,
};

impl KvService {
    /// Writes one batch of a running transaction's mutations as locks.
    pub(crate) async fn kv_flush(&self, request: FlushRequest) -> FlushResponse {
        let context = context(request.context.as_ref());
        let command = match flush(request) {
            Ok(command) => command,
            Err(reason) => return FlushResponse::from_key_error(KeyError::InvalidRequest(reason)),
        };
        if let Err(failure) = self.admit_prewrite(&context, &command).await {
            return failure.into_response();
        }
        self.run(&context, command, |result, response: &mut FlushResponse| {
            response.errors = result.errors.into_iter().map(convert_txn::key_error).collect();
            // client-go aborts a flush that receives a nested shared lock.
            SharedLockForm::Flat.apply(&mut response.errors);
        })
        .await
    }

    /// Reads the writes that a transaction has flushed.
    pub(crate) async fn kv_buffer_batch_get(
        &self,
        request: BufferBatchGetRequest,
    ) -> BufferBatchGetResponse {
        let mut context = request.context;
        if let Some(context) = &mut context {
            // The read must see the latest flush, and other transactions' locks cannot block it.
            context.stale_read = false;
            context.set_isolation_level(IsolationLevel::Rc);
        }

        let keys = Arc::new(crate::kv::without_oversized(request.keys));
        let target = ReadTarget::Keys(&keys);
        let keys_to_read = Arc::clone(&keys);
        let read =
            move |_: &ReadBudget<'_>, read: &Read<'_>, snapshot: &dyn Snapshot, _: &Region| {
                read_flushed(snapshot, read.version, &keys_to_read)
            };
        let result = self.read_as_of(context, request.version, target, read);
        let (found, reservation) = match self.await_split_reports(pin!(result)).await {
            Ok((Ok(found), reservation)) => (found, reservation),
            Ok((Err(error), _)) => return BufferBatchGetResponse::from_key_error(error),
            Err(error) => return BufferBatchGetResponse::failed(&error),
        };

        let mut pairs: Vec<_> = found.into_iter().map(convert_txn::pair).collect();
        attach_reservation(&mut pairs, reservation);
        BufferBatchGetResponse { pairs, ..BufferBatchGetResponse::default() }
    }

    /// Records how late pipelined transactions will commit, so that the resolved timestamp can pass
    /// their locks.
    ///
    /// The announcement of a restricted caller is ignored. The store cannot verify it, and a false
    /// bound would hide another client's commit from stale reads.
    #[expect(clippy::unused_async, reason = "every handler in the method table is async")]
    pub(crate) async fn broadcast_txn_status(
        &self,
        request: BroadcastTxnStatusRequest,
    ) -> BroadcastTxnStatusResponse {
        let context = context(request.context.as_ref());
        if self.limits().is_some() || self.storage().check_cluster(&context).is_err() {
            return BroadcastTxnStatusResponse::default();
        }
        let bounds = self.storage().commit_bounds();
        for status in request.txn_status {
            let start_ts = TimeStamp(status.start_ts);
            // A heartbeat that races with the commit can raise the client's `min_commit_ts` above
            // the commit timestamp, so the commit timestamp takes precedence.
            let bound = if status.commit_ts == 0 { status.min_commit_ts } else { status.commit_ts };
            if status.is_completed {
                bounds.remove(start_ts)
            } else {
                bounds.raise(start_ts, TimeStamp(bound))
            }
        }
        BroadcastTxnStatusResponse::default()
    }
}

/// Converts a flush request.
fn flush(request: FlushRequest) -> Result<Prewrite, String> {
    let Some(generation) = NonZeroU64::new(request.generation) else {
        return Err(format!(
            "cannot flush transaction {}: the generation must be greater than 0",
            request.start_ts
        ));
    };

    let assertion_level = convert_txn::assertion_level(request.assertion_level());
    let mutation = |mutation| convert_txn::mutation(mutation, Default::default());
    let prewrite = Prewrite {
        mutations: request.mutations.into_iter().map(mutation).collect::<Result<_, _>>()?,
        primary: request.primary_key,
        start_ts: TimeStamp(request.start_ts),
        lock_ttl: request.lock_ttl,
        min_commit_ts: TimeStamp(request.min_commit_ts),
        assertion_level,
        ..Prewrite::default()
    };
    Ok(prewrite.into_flush(generation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_needs_a_generation() {
        let request = |generation| FlushRequest { start_ts: 7, generation, ..Default::default() };
        let error = flush(request(0)).unwrap_err();
        assert!(error.contains("generation"), "{error}");
        let command = flush(request(3)).unwrap();
        assert_eq!((command.generation, command.min_commit_ts), (3, TimeStamp(8)));
    }
}
