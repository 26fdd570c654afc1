//! The `tinykv.internal.StoreMonitor` service, from which the dashboard gets a store's counters,
//! locks and lock waits. The service also provides the store's part of a debug bundle.
//!
//! The service reads only local state. It sends no Raft message, so hibernated regions stay
//! hibernated.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Router,
    body::{Body, to_bytes},
};
use engine::{ColumnFamily, Snapshot};
use proto::internal::{
    ListTransactionsRequest, LockHolder, LockWait, ProbeRequest, StoreDiagnostics, StoreProbe,
    StoreTransactions, store_monitor_server::StoreMonitor,
};
use rpc::monitoring::{health::node_security, usage::UsageMeter};
use storage::{Error, Storage};
use tls::Security;
use tonic::{Request, Response, Status, codegen::Service as _};
use txn::{Lock, LockKind};
use types::{ApiMode, ApiVersion, Bytes, KeyRange, RequestContext, key};

use crate::kv::{KvService, errors, reads::ReadBudget};

/// The limits of one lock scan. An open transactions page repeats the scan every two seconds.
const SCANNED_LOCKS_MAX: u64 = 20_000;
const PAGE_LOCKS: usize = 256;
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for finding transactional data, which must not make a probe time out.
const TXN_DATA_TIMEOUT: Duration = Duration::from_millis(200);

/// The number of transactions and of lock waits in a response.
const HOLDERS_MAX: usize = 100;
const WAITS_MAX: usize = 200;

/// Keys are cut to this length. The dashboard shows less than that.
const KEY_BYTES_MAX: usize = 256;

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

    /// Returns whether the store holds a committed transactional key, or false if the search fails.
    async fn has_txn_data(&self) -> bool {
        let storage = self.kv.storage().clone();
        let search = self.kv.reads().run(LONG_READ_STEPS, TXN_DATA_TIMEOUT, move |_| {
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
        request: Request<ListTransactionsRequest>,
    ) -> Result<Response<StoreTransactions>, Status> {
        self.check_cluster(request.get_ref().cluster_id)?;
        let storage = self.kv.storage().clone();
        let scan = move |budget: &ReadBudget<'_>| scan_locks(&storage, budget);
        let scanned = self.kv.reads().run(LONG_READ_STEPS, SCAN_TIMEOUT, scan).await;
        let (found, _) = scanned.map_err(|error| Status::unavailable(errors::text(&error)))?;
        let edges = self.kv.storage().lock_wait_edges(WAITS_MAX);
        let waits = edges.iter().map(|edge| LockWait {
            waiter_ts: edge.start_ts.0,
            holder_ts: edge.wait_for_ts.0,
            key: shorten(&edge.key),
        });
        Ok(Response::new(StoreTransactions { waits: waits.collect(), ..found }))
    }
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

/// Finds the oldest transactions with locks in the regions that this store leads. The locks of
/// other regions are skipped, because their leaders report them.
fn scan_locks(storage: &Storage, budget: &ReadBudget<'_>) -> Result<StoreTransactions, Error> {
    let views = storage.raft().views();
    let mut holders = BTreeMap::new();
    let mut scanned_locks = 0;
    let mut next = Some(Bytes::new());

    while let Some(start) = next.take_if(|_| scanned_locks < SCANNED_LOCKS_MAX) {
        budget.check(0)?;
        let range = KeyRange { start, end: Bytes::new() };
        let locks;
        (locks, next) =
            inspect(storage, |snapshot| txn::find_locks(snapshot, &range, |_| true, PAGE_LOCKS))?;
        scanned_locks += locks.len() as u64;

        // Count only the locks of regions that this store leads, so that replicas are not counted
        // twice.
        for (key, lock) in &locks {
            if views.at(&key::encode(key)).is_some_and(|view| view.is_leader()) {
                add_lock(&mut holders, key, lock);
            }
        }
    }

    let holders = holders.into_values().collect();
    Ok(StoreTransactions { holders, waits: Vec::new(), scanned_locks, is_complete: next.is_none() })
}

/// Adds a lock to its transaction, and keeps only the oldest transactions.
fn add_lock(holders: &mut BTreeMap<u64, LockHolder>, key: &[u8], lock: &Lock) {
    let holder = holders.entry(lock.start_ts.0).or_insert_with(|| LockHolder {
        start_ts: lock.start_ts.0,
        primary: shorten(&lock.primary),
        first_key: shorten(key),
        ..LockHolder::default()
    });
    holder.locks += 1;
    holder.ttl_ms = holder.ttl_ms.max(lock.ttl);
    holder.has_prewrite |= lock.kind != LockKind::Pessimistic;
    if holders.len() > HOLDERS_MAX {
        holders.pop_last();
    }
}

fn shorten(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])
}

#[cfg(test)]
mod tests {
    use types::TimeStamp;

    use super::*;

    #[test]
    fn only_the_oldest_transactions_are_kept() {
        let mut holders = BTreeMap::new();
        for (key, kind, ttl) in [(b"a", LockKind::Pessimistic, 9), (b"b", LockKind::Put, 3)] {
            for start_ts in (1..=3 * HOLDERS_MAX as u64).rev() {
                let lock = Lock::new(kind, vec![0; 4096], TimeStamp(start_ts), ttl);
                add_lock(&mut holders, key, &lock);
            }
        }
        assert!(holders.keys().copied().eq(1..=HOLDERS_MAX as u64));
        let LockHolder { ttl_ms, primary, first_key, locks, has_prewrite, .. } = &holders[&1];
        assert_eq!((*ttl_ms, *locks, *has_prewrite), (9, 2, true));
        assert_eq!((primary.len(), &first_key[..]), (KEY_BYTES_MAX, &b"a"[..]));
    }
}
