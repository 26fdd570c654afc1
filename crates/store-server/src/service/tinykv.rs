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

use crate::kv::{KvService, errors::ErrorResponse, latency::Call, txn::OnMissing};

/// A store's implementation of the TinyKV course API.
#[derive(Clone, Debug)]
pub(crate) struct TinyKvService {
    kv: KvService,
    /// How to respond to a commit of a key that was never prewritten.
    on_missing: OnMissing,
}

impl TinyKvService {
    pub(crate) fn new(kv: KvService, on_missing: OnMissing) -> TinyKvService {
        TinyKvService { kv, on_missing }
    }

    /// Starts timing a call. The clients of the course's standalone server name no region, so this
    /// addresses their requests to the only one.
    fn start_call(&self, method: KvMethod, context: &mut Option<kvrpcpb::Context>) -> Call {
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
        Call::new(method, Some(context))
    }
}

impl TinyKv for TinyKvService {
    async fn raw_get(
        &self,
        mut request: Request<kvrpcpb::RawGetRequest>,
    ) -> Result<Response<kvrpcpb::RawGetResponse>, Status> {
        let call = self.start_call(KvMethod::RawGet, &mut request.get_mut().context);
        let response = self.kv.raw_get(request.into_inner());
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn raw_put(
        &self,
        mut request: Request<kvrpcpb::RawPutRequest>,
    ) -> Result<Response<kvrpcpb::RawPutResponse>, Status> {
        if let Err(error) = self.kv.fence().check_writable() {
            return kvrpcpb::RawPutResponse::failed(&error).into_unary();
        }

        let call = self.start_call(KvMethod::RawPut, &mut request.get_mut().context);
        let response = self.kv.raw_put(request.into_inner());
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn raw_delete(
        &self,
        mut request: Request<kvrpcpb::RawDeleteRequest>,
    ) -> Result<Response<kvrpcpb::RawDeleteResponse>, Status> {
        if let Err(error) = self.kv.fence().check_writable() {
            return kvrpcpb::RawDeleteResponse::failed(&error).into_unary();
        }

        let call = self.start_call(KvMethod::RawDelete, &mut request.get_mut().context);
        let response = self.kv.raw_delete(request.into_inner());
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn raw_scan(
        &self,
        mut request: Request<kvrpc::RawScanRequest>,
    ) -> Result<Response<kvrpc::RawScanResponse>, Status> {
        let call = self.start_call(KvMethod::RawScan, &mut request.get_mut().context);
        let request = request.into_inner();
        let response = self.kv.raw_scan(kvrpcpb::RawScanRequest {
            context: request.context,
            start_key: request.start_key,
            limit: request.limit,
            cf: request.cf,
            ..kvrpcpb::RawScanRequest::default()
        });
        let scanned = self.kv.latency().timed(call, pin!(response)).await;

        // TiKV's RawScan response reports an error as a key-value pair with an abort error. Move
        // the error to the `error` field of the course's response.
        let (failed, kvs): (Vec<_>, Vec<_>) =
            scanned.kvs.into_iter().partition(|pair| pair.error.is_some());
        let error = failed
            .into_iter()
            .find_map(|pair| pair.error)
            .map(|error| error.abort)
            .unwrap_or_default();
        kvrpc::RawScanResponse { region_error: scanned.region_error, error, kvs }.into_unary()
    }

    async fn kv_get(
        &self,
        mut request: Request<kvrpcpb::GetRequest>,
    ) -> Result<Response<kvrpcpb::GetResponse>, Status> {
        let call = self.start_call(KvMethod::KvGet, &mut request.get_mut().context);
        let kv = self.kv.for_caller(&request);
        let response = kv.kv_get(request.into_inner());
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn kv_scan(
        &self,
        mut request: Request<kvrpcpb::ScanRequest>,
    ) -> Result<Response<kvrpcpb::ScanResponse>, Status> {
        let call = self.start_call(KvMethod::KvScan, &mut request.get_mut().context);
        let kv = self.kv.for_caller(&request);
        let response = kv.kv_scan(request.into_inner());
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn kv_prewrite(
        &self,
        mut request: Request<kvrpcpb::PrewriteRequest>,
    ) -> Result<Response<kvrpcpb::PrewriteResponse>, Status> {
        if let Err(error) = self.kv.fence().check_writable() {
            return kvrpcpb::PrewriteResponse::failed(&error).into_unary();
        }

        let call = self.start_call(KvMethod::KvPrewrite, &mut request.get_mut().context);
        let mut request = request.into_inner();
        for mutation in &mut request.mutations {
            mutation.op = op_from_course(mutation.op);
        }
        let response = self.kv.kv_prewrite(request);
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn kv_commit(
        &self,
        mut request: Request<kvrpcpb::CommitRequest>,
    ) -> Result<Response<kvrpcpb::CommitResponse>, Status> {
        if let Err(error) = self.kv.fence().check_writable() {
            return kvrpcpb::CommitResponse::failed(&error).into_unary();
        }

        let call = self.start_call(KvMethod::KvCommit, &mut request.get_mut().context);
        let response = self.kv.commit(request.into_inner(), self.on_missing);
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn kv_check_txn_status(
        &self,
        mut request: Request<kvrpc::CheckTxnStatusRequest>,
    ) -> Result<Response<kvrpc::CheckTxnStatusResponse>, Status> {
        let call = self.start_call(KvMethod::KvCheckTxnStatus, &mut request.get_mut().context);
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
        let status = self.kv.latency().timed(call, pin!(response)).await;
        if let Some(error) = &status.error {
            // Return a gRPC error, because the course's response has no error field.
            return Err(Status::failed_precondition(format!("{error:?}")));
        }

        let status = status.into_unary()?.into_inner();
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
        let call = self.start_call(KvMethod::KvBatchRollback, &mut request.get_mut().context);
        let response = self.kv.kv_batch_rollback(request.into_inner());
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn kv_resolve_lock(
        &self,
        mut request: Request<kvrpcpb::ResolveLockRequest>,
    ) -> Result<Response<kvrpcpb::ResolveLockResponse>, Status> {
        let call = self.start_call(KvMethod::KvResolveLock, &mut request.get_mut().context);
        let kv = self.kv.for_caller(&request);
        let response = kv.kv_resolve_lock(request.into_inner());
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
    }

    async fn coprocessor(
        &self,
        request: Request<coprocessor::Request>,
    ) -> Result<Response<coprocessor::Response>, Status> {
        let call = Call::new(KvMethod::Coprocessor, request.get_ref().context.as_ref());
        let kv = self.kv.for_caller(&request);
        let response = kv.coprocessor(request.into_inner());
        self.kv.latency().timed(call, pin!(response)).await.into_unary()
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
