//! End-to-end tests of pessimistic locks: lock waiting, wake-up order, timeouts, deadlock
//! detection and shared locks.

mod shared;

use proto::{
    deadlock::{
        DeadlockRequest, DeadlockRequestType, WaitForEntriesRequest, WaitForEntry,
        deadlock_client::DeadlockClient,
    },
    kvrpcpb::{
        self, Op, PessimisticLockKeyResultType, PessimisticLockRequest, PessimisticLockResponse,
        PessimisticLockWakeUpMode, PessimisticRollbackRequest, PrewriteRequest,
        prewrite_request::PessimisticAction,
    },
    tikvpb::tikv_client::TikvClient,
};
use testkit::wire;
use testkit::{WithDeadline, eventually};
use tonic::transport::Channel;
use types::{ApiMode, Bytes, key};

use crate::common::{Deadline, cluster, context, dial, lookup, tikv};

#[derive(Clone)]
struct Client {
    client: TikvClient<Channel>,
    context: kvrpcpb::Context,
}

async fn client(server: &server::Server) -> Client {
    Client { client: tikv(server).await, context: context(server, &key::encode(b"a")).await }
}

impl Client {
    fn request(
        &self,
        start_ts: u64,
        for_update_ts: u64,
        key: &'static str,
    ) -> PessimisticLockRequest {
        PessimisticLockRequest {
            primary_lock: "a".into(),
            for_update_ts,
            ..wire::pessimistic_lock(Some(self.context.clone()), start_ts, key.into())
        }
    }

    async fn send(&self, request: PessimisticLockRequest) -> PessimisticLockResponse {
        let response = self.client.clone().kv_pessimistic_lock(request).await.unwrap().into_inner();
        assert_eq!(response.region_error, None);
        response
    }

    /// Sends a lock request in a background task.
    fn spawn_request(
        &self,
        request: PessimisticLockRequest,
    ) -> tokio::task::JoinHandle<PessimisticLockResponse> {
        let this = self.clone();
        tokio::spawn(async move { this.send(request).await })
    }

    async fn lock(&self, start_ts: u64, key: &'static str) {
        assert_eq!(self.send(self.request(start_ts, start_ts, key)).await.errors, []);
    }

    async fn rollback(&self, start_ts: u64, key: &'static str) {
        self.rollback_keys(start_ts, vec![key.into()]).await;
    }

    async fn rollback_keys(&self, start_ts: u64, keys: Vec<Bytes>) {
        let request = PessimisticRollbackRequest {
            context: Some(self.context.clone()),
            start_version: start_ts,
            for_update_ts: start_ts,
            keys,
        };
        let response = self.client.clone().kv_pessimistic_rollback(request).await.unwrap();
        assert_eq!(response.into_inner().errors, []);
    }

    /// Prewrites and commits `value` to the already locked key `a`.
    async fn commit(&self, (start_ts, for_update_ts, commit_ts): (u64, u64, u64), value: String) {
        let key = Bytes::from_static(b"a");
        let put = wire::put(key.clone(), value.into());
        let request = PrewriteRequest {
            for_update_ts,
            pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck.into()],
            ..wire::prewrite(Some(self.context.clone()), start_ts, vec![put])
        };
        let response = self.client.clone().kv_prewrite(request).await.unwrap().into_inner();
        assert_eq!((response.region_error, response.errors), (None, vec![]));

        let request = wire::commit(Some(self.context.clone()), start_ts, commit_ts, vec![key]);
        let response = self.client.clone().kv_commit(request).await.unwrap().into_inner();
        assert_eq!((response.region_error, response.error), (None, None));
    }
}

/// Waits until the deadlock detector's wait-for graph has exactly `count` entries.
async fn wait_for_waiters(server: &server::Server, count: usize) {
    let mut detector = DeadlockClient::new(dial(server.ready().store()).await);
    let entries = async || {
        let waiting = detector.get_wait_for_entries(WaitForEntriesRequest {}).await.unwrap();
        waiting.into_inner().entries
    };
    eventually("the wait-for graph has the expected size", entries, |entries| {
        entries.len() == count
    })
    .await;
}

#[tokio::test]
async fn waiter_gets_conflict_after_rollback() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.lock(10, "a").await;
    let waiter = client.spawn_request(client.request(20, 20, "a"));
    wait_for_waiters(&server, 1).await;
    client.rollback(10, "a").await;

    let conflict = waiter.await.unwrap().errors.remove(0).conflict.unwrap();
    assert_eq!(conflict.reason(), kvrpcpb::write_conflict::Reason::PessimisticRetry);
    assert_eq!((conflict.conflict_ts, conflict.conflict_commit_ts), (10, 10));
    wait_for_waiters(&server, 0).await;
    client.lock(30, "a").await;
}

#[tokio::test]
async fn waiter_gets_conflict_or_force_locks_after_commit() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.lock(10, "a").await;
    let normal = client.spawn_request(client.request(20, 20, "a"));
    let forced = client.spawn_request(PessimisticLockRequest {
        wake_up_mode: PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
        ..client.request(30, 30, "a")
    });
    wait_for_waiters(&server, 2).await;
    client.commit((10, 10, 40), "1".into()).await;
    let conflict = normal.await.unwrap().errors.remove(0).conflict.unwrap();
    assert_eq!(conflict.conflict_commit_ts, 40);
    assert_eq!(conflict.reason(), kvrpcpb::write_conflict::Reason::PessimisticRetry);
    // The first waiter did not take the lock, so the second waiter is woken next.
    let result = forced.await.unwrap().results.remove(0);
    assert_eq!(result.r#type(), PessimisticLockKeyResultType::LockResultLockedWithConflict);
    assert_eq!((result.locked_with_conflict_ts, &result.value[..]), (40, &b"1"[..]));
}

#[tokio::test]
async fn lock_wait_respects_timeout() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.lock(10, "a").await;
    for wait_timeout in [-1, 5] {
        let request = PessimisticLockRequest { wait_timeout, ..client.request(20, 20, "a") };
        let locked = client.send(request).await.errors.remove(0).locked.unwrap();
        assert_eq!(locked.lock_version, 10);
        // Only a request that waited reports the time since the lock was last updated.
        assert_eq!(locked.duration_to_last_update_ms > 0, wait_timeout == 5);
    }
    wait_for_waiters(&server, 0).await;
}

#[tokio::test]
async fn lock_wait_ends_when_primary_ttl_expires() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    let now = lookup(&server).await.min_ts().await;
    let at = |seconds_ago: u64| (now.physical as u64 - 1000 * seconds_ago) << 18;

    // Returns the wait time that the response reports. The time is non-zero if the wait timed out,
    // and 0 if the wait ended because the lock's TTL expired.
    let waited_ms = async |start_ts, key, wait_timeout| {
        let request =
            PessimisticLockRequest { wait_timeout, ..client.request(start_ts, start_ts, key) };
        client.send(request).await.errors.remove(0).locked.unwrap().duration_to_last_update_ms
    };
    let heart_beat = async |advise_lock_ttl| {
        let request = kvrpcpb::TxnHeartBeatRequest {
            context: Some(client.context.clone()),
            primary_lock: "a".into(),
            start_version: at(60),
            advise_lock_ttl,
            ..Default::default()
        };
        assert_eq!(
            client.client.clone().kv_txn_heart_beat(request).await.unwrap().into_inner().error,
            None
        );
    };

    client.lock(at(60), "a").await;
    client.lock(at(60), "b").await;
    // Both locks have expired, so no request waits. That includes the last request, whose timestamp
    // predates the expiry.
    for (waiter, key) in [(at(0), "a"), (at(0), "b"), (at(59), "b")] {
        assert_eq!(waited_ms(waiter, key, 0).await, 0);
    }

    // Extend the TTL slightly, so that the locks expire during the wait or just before it.
    heart_beat(60_200).await;
    assert_eq!(waited_ms(at(0), "b", 0).await, 0);

    // The secondary lock's own TTL has expired, but its transaction is still alive.
    heart_beat(3_600_000).await;
    assert_ne!(waited_ms(at(0), "b", 50).await, 0);
}

#[tokio::test]
async fn deadlock_is_reported_immediately() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.lock(10, "a").await;
    client.lock(20, "b").await;
    let waiter = client.spawn_request(client.request(10, 10, "b"));
    wait_for_waiters(&server, 1).await;
    let deadlock =
        client.send(client.request(20, 20, "a")).await.errors.remove(0).deadlock.unwrap();
    assert_eq!((deadlock.lock_ts, &deadlock.lock_key[..]), (10, &b"a"[..]));
    let chain: Vec<_> =
        deadlock.wait_chain.iter().map(|wait| (wait.txn, wait.wait_for_txn)).collect();
    assert_eq!(chain, [(10, 20), (20, 10)]);
    assert_eq!(deadlock.deadlock_key_hash, deadlock.wait_chain[0].key_hash);
    client.rollback(20, "b").await;
    assert!(waiter.await.unwrap().errors[0].conflict.is_some());
}

#[tokio::test]
async fn detector_serves_remote_stores_and_drops_edges_on_disconnect() {
    let server = cluster(ApiMode::V1).await;
    let edge = |txn, wait_for_txn| DeadlockRequest {
        tp: DeadlockRequestType::Detect.into(),
        entry: Some(WaitForEntry { txn, wait_for_txn, key: "k".into(), ..WaitForEntry::default() }),
        ..DeadlockRequest::default()
    };
    let mut detector = DeadlockClient::new(dial(server.ready().store()).await);
    let (first, requests) = tokio::sync::mpsc::channel(4);
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    let mut responses = detector.detect(requests).await.unwrap().into_inner();

    first.send(edge(1, 2)).await.unwrap();
    first.send(edge(2, 3)).await.unwrap();
    first.send(edge(3, 1)).await.unwrap();
    let found = responses.message().with_deadline().await.unwrap().unwrap();
    assert_eq!(found.wait_chain.len(), 3);
    assert_eq!(found.entry.unwrap().txn, 3);
    wait_for_waiters(&server, 2).await;

    drop((first, responses));
    wait_for_waiters(&server, 0).await;
}

/// Every client increments the same key under a pessimistic lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_clients_make_progress_on_contended_key() {
    const CLIENTS: u64 = 24;
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    let clock = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(100));
    let ticks = clock.clone();
    let now = move || ticks.fetch_add(1, std::sync::atomic::Ordering::SeqCst);

    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..CLIENTS {
        let client = client.clone();
        let now = now.clone();
        tasks.spawn(async move {
            let start_ts = now();
            let deadline = Deadline::new("the client gets the lock");
            loop {
                deadline.check();
                let for_update_ts = now();
                let mut request = client.request(start_ts, for_update_ts, "a");
                request.return_values = true;
                request.is_first_lock = true;
                let response = client.send(request).await;
                if let Some(error) = response.errors.first() {
                    // Retry after a write conflict or a lock wait timeout.
                    assert!(error.conflict.is_some() || error.locked.is_some(), "{error:?}");
                    continue;
                }

                let before = std::str::from_utf8(&response.values[0]).unwrap().parse().unwrap_or(0);
                let after: u64 = before + 1;
                let commit_ts = now();
                client.commit((start_ts, for_update_ts, commit_ts), after.to_string()).await;
                return;
            }
        });
    }
    tasks.join_all().await;

    let context = Some(client.context.clone());
    let get = wire::get(context, "a".into(), now());
    let value = client.client.clone().kv_get(get).await.unwrap().into_inner().value;
    assert_eq!(value, CLIENTS.to_string());
}

#[tokio::test]
async fn rollback_without_keys_releases_all_transaction_locks() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    for key in ["a", "b", "c"] {
        client.lock(10, key).await;
    }
    client.lock(20, "d").await;
    client.rollback_keys(10, Vec::new()).await;
    let scan = kvrpcpb::ScanLockRequest {
        context: Some(client.context.clone()),
        max_version: 100,
        ..Default::default()
    };
    let remaining = client.client.clone().kv_scan_lock(scan).await.unwrap().into_inner().locks;
    assert_eq!(remaining.iter().map(|lock| &lock.key[..]).collect::<Vec<_>>(), [b"d"]);
}

#[tokio::test]
async fn shared_lock_can_be_acquired_and_prewritten() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    let mut request = client.request(10, 10, "a");
    request.mutations[0].set_op(Op::SharedPessimisticLock);
    assert_eq!(client.send(request).await.errors, []);

    let shared = wire::key_op(Op::SharedLock, "a".into());
    let request = PrewriteRequest {
        for_update_ts: 10,
        pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck.into()],
        ..wire::prewrite(Some(client.context.clone()), 10, vec![shared])
    };
    let response = client.client.clone().kv_prewrite(request).await.unwrap().into_inner();
    assert_eq!((response.region_error, response.errors), (None, vec![]));
}

#[tokio::test]
async fn timed_out_force_lock_returns_failed_result() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.lock(10, "a").await;
    let mut request = client.request(20, 20, "a");
    request.set_wake_up_mode(PessimisticLockWakeUpMode::WakeUpModeForceLock);
    request.wait_timeout = 1;
    request.is_first_lock = true;
    let response = client.send(request).await;
    assert!(response.errors[0].locked.is_some(), "{response:?}");
    let results: Vec<_> = response.results.iter().map(|result| result.r#type()).collect();
    assert_eq!(results, [PessimisticLockKeyResultType::LockResultFailed]);
}
