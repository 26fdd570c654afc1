//! The `tinykv.internal.StoreMonitor` service, which serves the dashboard, debug bundles, and the
//! commands `top`, `locks` and `du`.
//!
//! Except to end a transaction, the service reads only local state. It sends no Raft message, so
//! hibernated regions stay hibernated.

mod locks;
mod space;

use std::time::Duration;

use axum::{
    Router,
    body::{Body, to_bytes},
};
use engine::{ColumnFamily, Snapshot};
use proto::internal::{
    EndTransactionRequest, EndTransactionResponse, MeasureSpaceRequest, ProbeRequest, SpacePage,
    StoreDiagnostics, StoreProbe, StoreProfile, StoreTransactions, WorkloadRequest,
    store_monitor_server::StoreMonitor,
};
use rpc::{
    auth::{KeyScope, Limits},
    monitoring::{health::node_security, usage::UsageMeter},
    net::acceptor::check_scope,
};
use storage::{Error, Storage};
use tls::Security;
use tonic::{Request, Response, Status, codegen::Service as _};
use types::{ApiMode, ApiVersion, KeyRange, RequestContext, key::structure::keyspace_of};

use crate::{
    kv::{KvService, errors},
    workers::mvcc_gc::learn_key_mode,
};

/// The time limit for finding transactional data, which must not make a probe time out.
const TXN_DATA_TIMEOUT: Duration = Duration::from_millis(200);

/// An estimated cost that makes a read start in the read pool.
const LONG_READ_STEPS: usize = usize::MAX;

/// A store's monitoring service.
#[derive(Clone, Debug)]
pub(crate) struct MonitorService {
    kv: KvService,
    security: Security,
    memory_limit_bytes: u64,
    usage: UsageMeter,
    /// The routes of the status port, which is often unreachable from other machines.
    status: Router,
}

/// The keys that a caller has asked for, and may see.
#[derive(Clone, Debug, Default)]
struct Visible {
    keyspace: Option<u32>,
    scope: Option<KeyScope>,
}

impl Visible {
    fn to(request: &Request<WorkloadRequest>) -> Visible {
        let scope = Limits::of_request(request).and_then(|limits| limits.scope().cloned());
        Visible { keyspace: request.get_ref().keyspace, scope }
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.has_keyspace(keyspace_of(key))
            && self.scope.as_ref().is_none_or(|scope| scope.contains(key))
    }

    fn has_keyspace(&self, keyspace: Option<u32>) -> bool {
        self.keyspace.is_none() || self.keyspace == keyspace
    }
}

impl MonitorService {
    pub(crate) fn new(
        kv: KvService,
        security: Security,
        memory_limit_bytes: u64,
        status: Router,
    ) -> Self {
        let usage = UsageMeter::new(kv.reads().clock().clone());
        MonitorService { kv, security, memory_limit_bytes, usage, status }
    }

    fn check_store(&self, request: &ProbeRequest) -> Result<(), Status> {
        self.check_cluster(request.cluster_id)?;
        match self.kv.storage().ident().store_id {
            own if own.0 == request.node_id => Ok(()),
            own => Err(Status::failed_precondition(format!("store {own} now uses this address"))),
        }
    }

    /// Returns the body that the status port serves at `path`.
    async fn status_page(&self, path: &'static str) -> Result<String, Status> {
        let mut request = http::Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static(path);
        let Ok(response) = self.status.clone().call(request).await;

        let body = to_bytes(response.into_body(), usize::MAX).await;
        let body =
            body.map_err(|error| Status::internal(format!("cannot read {path}: {error}")))?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    fn check_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        match self.kv.storage().ident().cluster_id {
            own if own.0 == cluster_id => Ok(()),
            own => Err(Status::failed_precondition(format!("belongs to cluster {own}"))),
        }
    }

    /// Ensures that the store knows whether its records are raw or transactional.
    async fn learn_key_mode(&self) -> Result<(), Status> {
        let learned = learn_key_mode(self.kv.storage(), self.kv.scheduler()).await;
        learned.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Returns whether the store holds a committed transactional key, or false if the search fails.
    async fn has_txn_data(&self) -> bool {
        let storage = self.kv.storage().clone();
        let search = self.kv.reads().run(LONG_READ_STEPS, Some(TXN_DATA_TIMEOUT), move |_| {
            inspect(&storage, |snapshot| {
                Ok(snapshot.iter(ColumnFamily::Write, &KeyRange::all())?.seek_to_first()?)
            })
        });
        matches!(tokio::time::timeout(TXN_DATA_TIMEOUT, search).await, Ok(Ok((true, _))))
    }
}

impl StoreMonitor for MonitorService {
    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<StoreProbe>, Status> {
        self.check_store(request.get_ref())?;

        let storage = self.kv.storage();
        let is_v2 = storage.ident().api == ApiMode::V2;
        let has_txn_data = request.get_ref().is_detailed && is_v2 && self.has_txn_data().await;
        let totals = self.kv.latency().totals();
        let usage = self.usage.read();
        Ok(Response::new(StoreProbe {
            start_nonce: usage.start_nonce,
            uptime_ms: usage.uptime_ms,
            read_buckets: totals.reads.into(),
            write_buckets: totals.writes.into(),
            fsync_buckets: storage.statistics().sync_micros.buckets.into(),
            region_errors: totals.region_errors,
            other_errors: totals.other_errors,
            memory_used_bytes: usage.resident_bytes.unwrap_or(0),
            memory_limit_bytes: self.memory_limit_bytes,
            security: Some(node_security(&self.security, request.get_ref())),
            has_txn_data,
            usage: Some(usage),
            data_bytes: Some(storage.engine_disk_bytes()),
        }))
    }

    async fn diagnose(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<StoreDiagnostics>, Status> {
        self.check_store(request.get_ref())?;

        let slow_requests = serde_json::Value::from(self.kv.latency().slow_requests());
        Ok(Response::new(StoreDiagnostics {
            metrics: self.status_page("/metrics").await?,
            settings_json: self.status_page("/config").await?,
            slow_requests_json: slow_requests.to_string(),
        }))
    }

    async fn list_transactions(
        &self,
        request: Request<WorkloadRequest>,
    ) -> Result<Response<StoreTransactions>, Status> {
        self.check_cluster(request.get_ref().cluster_id)?;
        self.learn_key_mode().await?;
        locks::list(&self.kv, Visible::to(&request)).await.map(Response::new).map_err(unavailable)
    }

    async fn end_transaction(
        &self,
        request: Request<EndTransactionRequest>,
    ) -> Result<Response<EndTransactionResponse>, Status> {
        self.check_cluster(request.get_ref().cluster_id)?;
        self.learn_key_mode().await?;
        let ended = locks::end(&self.kv, request.into_inner()).await;
        ended.map(Response::new).map_err(|failure| Status::unavailable(failure.redacted()))
    }

    async fn get_profile(
        &self,
        request: Request<WorkloadRequest>,
    ) -> Result<Response<StoreProfile>, Status> {
        self.check_cluster(request.get_ref().cluster_id)?;
        let visible = Visible::to(&request);

        // A client's load covers all of its keys, so a caller with a prefix sees no client's load.
        let mut profile = self.kv.profile().report(
            self.kv.latency().now(),
            |key| visible.has_key(key),
            |client| visible.scope.is_none() && visible.has_keyspace(client.keyspace()),
        );
        profile.slow_requests = self.kv.latency().slow_requests_with_keys();
        profile.slow_requests.retain(|request| visible.has_key(request.key()));
        Ok(Response::new(profile))
    }

    async fn measure_space(
        &self,
        request: Request<MeasureSpaceRequest>,
    ) -> Result<Response<SpacePage>, Status> {
        check_scope(&request)?;
        self.check_cluster(request.get_ref().cluster_id)?;
        self.learn_key_mode().await?;
        space::measure(&self.kv, request.into_inner()).await.map(Response::new)
    }
}

fn unavailable(error: Error) -> Status {
    Status::unavailable(errors::text(&error))
}

/// Runs `read` on the transactional records of all keyspaces.
fn inspect<T>(
    storage: &Storage,
    read: impl FnOnce(&dyn Snapshot) -> Result<T, txn::Error>,
) -> Result<T, Error> {
    let is_v2 = storage.ident().api == ApiMode::V2;
    let api_version = if is_v2 { ApiVersion::V2 } else { ApiVersion::V1 };
    storage.txn_inspect_local(&RequestContext { api_version, ..RequestContext::default() }, read)
}
