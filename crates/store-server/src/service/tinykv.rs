//! The `tinykvpb.TinyKv` service, which is the API of the TinyKV course.
//!
//! The service reuses TiKV's messages where the wire format is the same. The differences from TiKV
//! are:
//!
//! - RawScan and CheckTxnStatus have their own messages.
//! - The `Rollback` and `Lock` values of a mutation's `op` are swapped.
//! - CheckTxnStatus always rolls back a transaction that it does not find.
//! - While one region holds all keys, only coprocessor requests need a context.
//! - Locks expire one millisecond earlier.
//! - With `compat.tinykv-commit-missing`, committing a key that was never prewritten succeeds
//!   instead of failing.

use std::pin::pin;

use proto::{coprocessor, kvrpcpb, tinykv::kvrpc, tinykvpb::tiny_kv_server::TinyKv};
use rpc::{convert, methods::KvMethod};
use tonic::{Request, Response, Status};
use txn::commands::TtlRule;

use crate::kv::{KvService, call::Call, errors::ErrorResponse, request::KvRequest, txn::OnMissing};

/// A store's implementation of the TinyKV course API.
#[derive(Clone, Debug)]
pub(crate) struct TinyKvService {
    kv: KvService,
    /// How to respond to a commit of a key that was never prewritten.
    on_missing: OnMissing,
}

impl TinyKvService {
    pub(crate) fn new(kv: KvService, on_missing: OnMissing) -> TinyKvService {
        TinyKvService { kv: kv.for_course(), on_missing }
    }

    fn call(&self, method: KvMethod, request: &Request<impl KvRequest>) -> Call {
        self.kv.call(method, request.get_ref(), self.kv.latency().now()).unary(request.metadata())
    }

    /// The clients of the course's standalone server name no region, so this addresses their
    /// requests to the only one.
    fn route(&self, context: &mut Option<kvrpcpb::Context>) {
        let storage = self.kv.storage();
        let context = context.get_or_insert_default();
        if context.region_id == 0
            && let Some(region) = storage.region_at(b"")
            && region.range.end.is_empty()
        {
            context.region_id = region.id.0;
            context.region_epoch = Some(convert::epoch_to_proto(region.epoch));
            context.peer = region.peer_on(storage.ident().store_id).map(convert::peer_to_proto);
        }
    }
}

/// Converts a response for the course's clients. They do not know `ServerIsBusy`, and back off after an
/// unknown error. The `StaleCommand` beside it would make them retry in a busy loop instead.
macro_rules! reply {
    ($response:expr) => {{
        let mut response = $response;
        if let Some(error) = &mut response.region_error {
            error.stale_command.take_if(|_| error.server_is_busy.is_some());
        }
        response.into_unary()
    }};
}

impl TinyKv for TinyKvService {
    async fn raw_get(
        &self,
        mut request: Request<kvrpcpb::RawGetRequest>,
    ) -> Result<Response<kvrpcpb::RawGetResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::RawGet, &request);
        let response = self.kv.raw_get(request.into_inner());
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn raw_put(
        &self,
        mut request: Request<kvrpcpb::RawPutRequest>,
    ) -> Result<Response<kvrpcpb::RawPutResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::RawPut, &request);
        let response = self.kv.raw_put(request.into_inner());
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn raw_delete(
        &self,
        mut request: Request<kvrpcpb::RawDeleteRequest>,
    ) -> Result<Response<kvrpcpb::RawDeleteResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::RawDelete, &request);
        let response = self.kv.raw_delete(request.into_inner());
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn raw_scan(
        &self,
        mut request: Request<kvrpc::RawScanRequest>,
    ) -> Result<Response<kvrpc::RawScanResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::RawScan, &request);
        let request = request.into_inner();
        let response = self.kv.raw_scan(kvrpcpb::RawScanRequest {
            context: request.context,
            start_key: request.start_key,
            limit: request.limit,
            cf: request.cf,
            ..kvrpcpb::RawScanRequest::default()
        });
        let scanned = self.kv.serve(&call, pin!(response)).await;

        // TiKV's RawScan response reports an error as a key-value pair with an abort error. Move
        // the error to the `error` field of the course's response.
        let (failed, kvs): (Vec<_>, Vec<_>) =
            scanned.kvs.into_iter().partition(|pair| pair.error.is_some());
        let error = failed
            .into_iter()
            .find_map(|pair| pair.error)
            .map(|error| error.abort)
            .unwrap_or_default();
        reply!(kvrpc::RawScanResponse { region_error: scanned.region_error, error, kvs })
    }

    async fn kv_get(
        &self,
        mut request: Request<kvrpcpb::GetRequest>,
    ) -> Result<Response<kvrpcpb::GetResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::KvGet, &request);
        let kv = self.kv.for_caller(&request);
        let response = kv.kv_get(request.into_inner());
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn kv_scan(
        &self,
        mut request: Request<kvrpcpb::ScanRequest>,
    ) -> Result<Response<kvrpcpb::ScanResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::KvScan, &request);
        let kv = self.kv.for_caller(&request);
        let response = kv.kv_scan(request.into_inner());
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn kv_prewrite(
        &self,
        mut request: Request<kvrpcpb::PrewriteRequest>,
    ) -> Result<Response<kvrpcpb::PrewriteResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::KvPrewrite, &request);
        let mut request = request.into_inner();
        for mutation in &mut request.mutations {
            mutation.op = op_from_course(mutation.op);
        }
        let response = self.kv.kv_prewrite(request);
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn kv_commit(
        &self,
        mut request: Request<kvrpcpb::CommitRequest>,
    ) -> Result<Response<kvrpcpb::CommitResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::KvCommit, &request);
        let response = self.kv.commit(request.into_inner(), self.on_missing);
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn kv_check_txn_status(
        &self,
        mut request: Request<kvrpc::CheckTxnStatusRequest>,
    ) -> Result<Response<kvrpc::CheckTxnStatusResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::KvCheckTxnStatus, &request);
        let kv = self.kv.for_caller(&request);
        let request = request.into_inner();
        let response = kv.check_txn_status(
            kvrpcpb::CheckTxnStatusRequest {
                context: request.context,
                primary_key: request.primary_key,
                lock_ts: request.lock_ts,
                current_ts: request.current_ts,
                // The course's clients cannot handle TxnNotFound, so always roll back a missing
                // transaction.
                rollback_if_not_exist: true,
                ..kvrpcpb::CheckTxnStatusRequest::default()
            },
            TtlRule::TinyKv,
        );
        let status = self.kv.serve(&call, pin!(response)).await;
        if let Some(error) = &status.error {
            // Return a gRPC error, because the course's response has no error field.
            return Err(Status::failed_precondition(format!("{error:?}")));
        }

        let status = reply!(status)?.into_inner();
        Ok(Response::new(kvrpc::CheckTxnStatusResponse {
            region_error: status.region_error,
            lock_ttl: status.lock_ttl,
            commit_version: status.commit_version,
            action: status.action,
        }))
    }

    async fn kv_batch_rollback(
        &self,
        mut request: Request<kvrpcpb::BatchRollbackRequest>,
    ) -> Result<Response<kvrpcpb::BatchRollbackResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::KvBatchRollback, &request);
        let response = self.kv.kv_batch_rollback(request.into_inner());
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn kv_resolve_lock(
        &self,
        mut request: Request<kvrpcpb::ResolveLockRequest>,
    ) -> Result<Response<kvrpcpb::ResolveLockResponse>, Status> {
        self.route(&mut request.get_mut().context);
        let call = self.call(KvMethod::KvResolveLock, &request);
        let kv = self.kv.for_caller(&request);
        let response = kv.kv_resolve_lock(request.into_inner());
        reply!(self.kv.serve(&call, pin!(response)).await)
    }

    async fn coprocessor(
        &self,
        request: Request<coprocessor::Request>,
    ) -> Result<Response<coprocessor::Response>, Status> {
        let call = self.call(KvMethod::Coprocessor, &request);
        let kv = self.kv.for_caller(&request);
        let response = kv.coprocessor(request.into_inner());
        reply!(self.kv.serve(&call, pin!(response)).await)
    }
}

/// Converts a mutation's `op` from the course's numbering to TiKV's. The values of Rollback and
/// Lock are swapped.
fn op_from_course(op: i32) -> i32 {
    match kvrpcpb::Op::try_from(op) {
        Ok(kvrpcpb::Op::Lock) => kvrpcpb::Op::Rollback.into(),
        Ok(kvrpcpb::Op::Rollback) => kvrpcpb::Op::Lock.into(),
        _ => op,
    }
}
