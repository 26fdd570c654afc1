//! The `tikvpb.Tikv` gRPC service, with its unary calls and the BatchCommands stream. The methods
//! are thin wrappers around [`KvService`].
//!
//! The unary calls are generated from [`rpc::kv_methods`]. A method that is neither in that table
//! nor defined here returns UNIMPLEMENTED.

use std::pin::pin;

use proto::{
    Batch, StreamPermits, kvrpcpb,
    tikvpb::{BatchCommandsResponse, tikv_server::Tikv},
};
use rpc::{
    auth::StreamAuthorizer,
    convert::key_range,
    methods::KvMethod,
    net::{
        acceptor::{Caller, check_scope},
        listen::{self, Phase},
    },
};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream, metadata::MetadataMap};

use super::batch_commands::BatchCommands;
use crate::kv::{KvService, call, errors::ErrorResponse};

/// A store's implementation of the TiKV client API.
#[derive(Clone, Debug)]
pub(crate) struct TikvService {
    kv: KvService,
    phase: watch::Receiver<Phase>,
}

impl TikvService {
    pub(crate) fn new(kv: KvService, phase: watch::Receiver<Phase>) -> TikvService {
        TikvService { kv, phase }
    }
}

/// Returns whether a final error must be a gRPC status. The raw scan of TiKV's Python client reads
/// no error field at all. client-go and client-java would retry a status.
fn needs_status(method: KvMethod, headers: &MetadataMap) -> bool {
    let agent = || headers.get("user-agent").and_then(|agent| agent.to_str().ok());
    method == KvMethod::RawScan
        && !agent().is_some_and(|agent| agent.contains("grpc-go") || agent.contains("grpc-java"))
}

/// The message types that the [`rpc::kv_methods`] table refers to.
mod messages {
    pub(super) use proto::{
        coprocessor::{Request as CoprocessorRequest, Response as CoprocessorResponse},
        kvrpcpb::*,
    };
}

macro_rules! service {
    ($($role:ident $method:ident $(as $wire:literal)?: $handler:ident($request:ident) -> $response:ident $(, batch $command:ident)?;)*) => {
        impl Tikv for TikvService {
            $(
                async fn $handler(
                    &self,
                    request: Request<messages::$request>,
                ) -> Result<Response<messages::$response>, Status> {
                    check_scope(&request)?;
                    let kv = self.kv.for_caller(&request);
                    let call = kv.call(KvMethod::$method, request.get_ref(), kv.latency().now());
                    let call = call.unary(request.metadata());
                    let needs_status = needs_status(KvMethod::$method, request.metadata());
                    let handler = pin!(kv.$handler(request.into_inner()));
                    let response = kv.redacted(kv.serve(&call, handler).await);
                    match response.region_error() {
                        Some(error) if needs_status && error.raft_entry_too_large.is_some() => {
                            Err(Status::failed_precondition(&error.message))
                        }
                        _ => response.into_unary(),
                    }
                }
            )*

            async fn get_store_safe_ts(
                &self,
                request: Request<kvrpcpb::StoreSafeTsRequest>,
            ) -> Result<Response<kvrpcpb::StoreSafeTsResponse>, Status> {
                let range = request.into_inner().key_range.map(key_range).unwrap_or_default();
                let safe_ts = self.kv.storage().resolved_ts(&range).0;
                Ok(Response::new(kvrpcpb::StoreSafeTsResponse { safe_ts }))
            }

            async fn get_health_feedback(
                &self,
                _: Request<kvrpcpb::GetHealthFeedbackRequest>,
            ) -> Result<Response<kvrpcpb::GetHealthFeedbackResponse>, Status> {
                let health_feedback = Some(self.kv.health());
                Ok(Response::new(kvrpcpb::GetHealthFeedbackResponse {
                    health_feedback,
                    ..kvrpcpb::GetHealthFeedbackResponse::default()
                }))
            }

            async fn batch_commands(
                &self,
                request: Request<Streaming<Batch>>,
            ) -> Result<Response<BoxStream<BatchCommandsResponse>>, Status> {
                let caller = request.extensions().get::<Caller>().filter(|caller| caller.has_limits());
                let authorizer = caller.cloned().map(StreamAuthorizer::new);
                let kv = match authorizer.as_ref().and_then(StreamAuthorizer::limits) {
                    Some(limits) => self.kv.with_limits(limits.clone()),
                    None => self.kv.clone(),
                };
                let permits = request.extensions().get::<StreamPermits>().cloned().unwrap_or_default();
                let fails_fast = call::asks_to_fail_fast(request.metadata());
                let requests = listen::while_running(request.into_inner(), &self.phase);
                let responses = BatchCommands::new(kv, requests, permits, authorizer, fails_fast);
                Ok(Response::new(Box::pin(responses)))
            }
        }
    };
}

rpc::kv_methods!(service);
