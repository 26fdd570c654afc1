//! The commands of `BatchCommands`, and the three RPC paths that can carry one.

use crate::WithDeadline;
pub use proto::tikvpb::{
    batch_commands_request::request::Cmd as Command,
    batch_commands_response::response::Cmd as Reply,
};
use proto::{
    kvrpcpb::{self, Context},
    tikvpb::{BatchCommandsRequest, batch_commands_request::Request, tikv_client::TikvClient},
    tinykv::kvrpc,
    tinykvpb::tiny_kv_client::TinyKvClient,
};
use tonic::{Status, transport::Channel};

use crate::BoxFuture;

/// The RPC path that a request is sent through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// The command's own method of TiKV's service.
    Unary,
    /// A `BatchCommands` stream.
    Batch,
    /// The TinyKV course's `tinykvpb.TinyKv` service. Commands that this service lacks are sent as
    /// unary TiKV calls.
    Course,
}

/// Builds a batch of one command.
pub fn batch(id: u64, command: Command) -> BatchCommandsRequest {
    let requests = vec![Request { cmd: Some(command) }];
    BatchCommandsRequest { request_ids: vec![id], requests, ..Default::default() }
}

/// Sends a transactional or coprocessor command, and returns its reply or the RPC's error status.
pub fn send(
    channel: Channel,
    via: Via,
    command: Command,
) -> BoxFuture<'static, Result<Reply, Status>> {
    match via {
        Via::Unary => Box::pin(unary(channel, command)),
        Via::Batch => Box::pin(batched(channel, command)),
        Via::Course => Box::pin(course(channel, command)),
    }
}

/// Generates the helper functions that dispatch on the command type.
macro_rules! commands {
    ($($variant:ident: $method:ident,)*) => {
        /// Sets the context of a command that [`send`] supports.
        pub fn set_context(command: &mut Command, context: Context) {
            match command {
                $(Command::$variant(request) => request.context = Some(context),)*
                other => panic!("unsupported command {other:?}"),
            }
        }

        /// Returns whether a reply from [`send`] has a region error that clients retry.
        pub fn has_region_error(reply: &Reply) -> bool {
            match reply {
                $(Reply::$variant(response) => {
                    response.region_error.as_ref().is_some_and(|it| it.raft_entry_too_large.is_none())
                })*
                other => panic!("unexpected response {other:?}"),
            }
        }

        async fn unary(channel: Channel, command: Command) -> Result<Reply, Status> {
            let mut store = TikvClient::new(channel);
            Ok(match command {
                $(Command::$variant(request) => Reply::$variant(store.$method(request).await?.into_inner()),)*
                other => panic!("unsupported command {other:?}"),
            })
        }
    };
}

commands! {
    Get: kv_get,
    Scan: kv_scan,
    BatchGet: kv_batch_get,
    Coprocessor: coprocessor,
    ScanLock: kv_scan_lock,
    Prewrite: kv_prewrite,
    Flush: kv_flush,
    BufferBatchGet: kv_buffer_batch_get,
    Commit: kv_commit,
    Cleanup: kv_cleanup,
    BatchRollback: kv_batch_rollback,
    ResolveLock: kv_resolve_lock,
    CheckTxnStatus: kv_check_txn_status,
    CheckSecondaryLocks: kv_check_secondary_locks,
    TxnHeartBeat: kv_txn_heart_beat,
    PessimisticLock: kv_pessimistic_lock,
    PessimisticRollback: kv_pessimistic_rollback,
}

async fn batched(channel: Channel, command: Command) -> Result<Reply, Status> {
    let batch = batch(1, command);
    let mut responses =
        TikvClient::new(channel).batch_commands(tokio_stream::iter([batch])).await?.into_inner();
    Ok(responses.message().with_deadline().await?.unwrap().responses.remove(0).cmd.unwrap())
}

async fn course(channel: Channel, command: Command) -> Result<Reply, Status> {
    let mut store = TinyKvClient::new(channel.clone());
    Ok(match command {
        Command::ResolveLock(request) => {
            Reply::ResolveLock(store.kv_resolve_lock(request).await?.into_inner())
        }
        Command::Get(request) => Reply::Get(store.kv_get(request).await?.into_inner()),
        Command::CheckTxnStatus(request) => {
            let kvrpcpb::CheckTxnStatusRequest {
                context, primary_key, lock_ts, current_ts, ..
            } = request;
            let request =
                kvrpc::CheckTxnStatusRequest { context, primary_key, lock_ts, current_ts };
            let kvrpc::CheckTxnStatusResponse { region_error, lock_ttl, commit_version, action } =
                store.kv_check_txn_status(request).await?.into_inner();
            Reply::CheckTxnStatus(kvrpcpb::CheckTxnStatusResponse {
                region_error,
                lock_ttl,
                commit_version,
                action,
                ..Default::default()
            })
        }
        other => unary(channel, other).await?,
    })
}
