//! End-to-end tests of shared locks, and of the resource group tags of waiting requests.

use std::time::Duration;

use proto::kvrpcpb::{
    ApiVersion, GetLockWaitInfoRequest, LockInfo, Op, PessimisticLockRequest,
    PessimisticLockResponse, ScanLockRequest, context::Keyspace,
};
use server::Config;
use testkit::eventually;
use testkit::patient;
use types::{ApiMode, key};

use super::{Client, client, wait_for_waiters};
use crate::common::{Deadline, cluster, cluster_with, context, tikv};

impl Client {
    /// Builds a request whose resource group tag names the transaction.
    fn tagged(&self, start_ts: u64, key: &'static str, op: Op) -> PessimisticLockRequest {
        let mut request = PessimisticLockRequest {
            primary_lock: key.into(),
            ..self.request(start_ts, start_ts, key)
        };
        request.mutations[0].set_op(op);
        request.context.as_mut().unwrap().resource_group_tag = format!("sql {start_ts}").into();
        request
    }

    async fn share(&self, start_ts: u64, key: &'static str) {
        assert_eq!(
            self.send(self.tagged(start_ts, key, Op::SharedPessimisticLock)).await.errors,
            []
        );
    }

    /// Sends a request in the background, and repeats it after each wait, as clients do.
    fn keep_waiting(
        &self,
        request: PessimisticLockRequest,
    ) -> tokio::task::JoinHandle<PessimisticLockResponse> {
        let this = self.clone();
        tokio::spawn(async move {
            let deadline = Deadline::new("the lock is released");
            loop {
                deadline.check();
                let response = this.send(request.clone()).await;
                if response
                    .errors
                    .iter()
                    .all(|error| error.locked.is_none() && error.conflict.is_none())
                {
                    return response;
                }
            }
        })
    }

    /// Waits until GetLockWaitInfo lists exactly these (waiter, holder) pairs, with their tags.
    async fn wait_for_edges(&self, expected: &[(u64, u64)]) {
        let edges = async || {
            let request = GetLockWaitInfoRequest { context: Some(self.context.clone()) };
            let response = self.client.clone().get_lock_wait_info(request).await.unwrap();
            let mut edges = Vec::new();
            for entry in response.into_inner().entries {
                assert_eq!(entry.resource_group_tag, format!("sql {}", entry.txn));
                edges.push((entry.txn, entry.wait_for_txn));
            }
            edges.sort_unstable();
            edges
        };
        eventually("the expected requests wait", edges, |edges| edges == expected).await;
    }

    async fn scan_locks(&self, max_version: u64, limit: u32) -> Vec<LockInfo> {
        let context = Some(self.context.clone());
        let request = ScanLockRequest { context, max_version, limit, ..Default::default() };
        self.client.clone().kv_scan_lock(request).await.unwrap().into_inner().locks
    }
}

fn versions<'a>(locks: impl IntoIterator<Item = &'a LockInfo>) -> Vec<u64> {
    locks.into_iter().map(|lock| lock.lock_version).collect()
}

#[tokio::test]
async fn writer_waits_for_every_holder_and_goes_before_later_readers() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.share(10, "k").await;
    client.share(20, "k").await;

    let mut fair = client.tagged(30, "k", Op::PessimisticLock);
    fair.set_wake_up_mode(super::PessimisticLockWakeUpMode::WakeUpModeForceLock);
    let writer = client.keep_waiting(fair);
    // The writer closes the lock before it adds its edges to the wait-for graph.
    wait_for_waiters(&server, 2).await;
    let readers =
        [40, 50].map(|ts| client.keep_waiting(client.tagged(ts, "k", Op::SharedPessimisticLock)));

    client.rollback(10, "k").await;
    client.wait_for_edges(&[(30, 20), (40, 20), (50, 20)]).await;

    client.rollback(20, "k").await;
    assert_eq!(writer.await.unwrap().errors, []);

    client.rollback(30, "k").await;
    for reader in readers {
        assert_eq!(reader.await.unwrap().errors, []);
    }
    assert_eq!(versions(&client.scan_locks(50, 0).await[0].shared_lock_infos), [40, 50]);
}

#[tokio::test]
async fn queued_readers_are_all_woken() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.lock(10, "k").await;
    let readers = [20, 30, 40]
        .map(|ts| client.spawn_request(client.tagged(ts, "k", Op::SharedPessimisticLock)));
    client.wait_for_edges(&[(20, 10), (30, 10), (40, 10)]).await;
    client.rollback(10, "k").await;
    for reader in readers {
        assert!(reader.await.unwrap().errors[0].conflict.is_some());
    }
}

#[tokio::test]
async fn deadlock_through_any_holder_reports_the_tags() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.share(10, "k").await;
    client.share(20, "k").await;
    client.lock(30, "a").await;
    let writer = client.keep_waiting(client.tagged(30, "k", Op::PessimisticLock));
    wait_for_waiters(&server, 2).await;
    for holder in [10, 20] {
        let errors = client.send(client.tagged(holder, "a", Op::PessimisticLock)).await.errors;
        let chain = errors[0].deadlock.clone().unwrap().wait_chain;
        let chain: Vec<_> =
            chain.into_iter().map(|wait| (wait.wait_for_txn, wait.resource_group_tag)).collect();
        assert_eq!(chain, [(holder, "sql 30".into()), (30, format!("sql {holder}").into())]);
        client.rollback(holder, "k").await;
        wait_for_waiters(&server, usize::from(holder == 10)).await;
    }
    assert_eq!(writer.await.unwrap().errors, []);
}

#[tokio::test]
async fn upgrade_is_a_deadlock_and_leaves_the_lock_open() {
    let server = cluster(ApiMode::V1).await;
    let client = client(&server).await;
    client.share(10, "k").await;
    let errors = client.send(client.tagged(10, "k", Op::PessimisticLock)).await.errors;
    assert_eq!(errors[0].deadlock.as_ref().unwrap().lock_ts, 10);
    client.share(20, "k").await;
}

#[tokio::test]
async fn holders_survive_a_restart_and_the_rust_client_resolves_them() {
    let dir = tempfile::tempdir().unwrap();
    let settings = |config: &mut Config| {
        config.node.data_dir = dir.path().to_owned();
        config.storage.engine = Config::default().storage.engine;
    };
    let first = cluster_with(ApiMode::V1, settings).await;
    let before = client(&first).await;
    for (start_ts, key) in [(10, "k"), (20, "k"), (30, "k"), (10, "m"), (20, "m")] {
        before.share(start_ts, key).await;
    }
    drop(before);
    first.shutdown(Duration::from_secs(10)).await;

    let second = cluster_with(ApiMode::V1, settings).await;
    let after = client(&second).await;
    let [found] = &after.scan_locks(20, 1).await[..] else { panic!("expected one key") };
    assert_eq!(
        (found.lock_type(), versions(&found.shared_lock_infos)),
        (Op::SharedLock, vec![10, 20])
    );
    // The holders' locks expired long ago. A writer resolves one key, and GC the other.
    let endpoint = second.ready().scheduler.unwrap().to_string();
    let rust = patient::connect([endpoint]).await;
    let mut txn = rust.txn().begin().await.unwrap();
    txn.put("k", "v").await.unwrap();
    txn.commit().await.unwrap();
    assert_eq!(versions(&after.scan_locks(30, 0).await[0].shared_lock_infos), [10, 20]);
    rust.collect_garbage(Duration::from_secs(3600)).await.unwrap();
    assert_eq!(after.scan_locks(30, 0).await, []);
}

#[tokio::test]
async fn v2_lists_holders_separately_and_waits_by_keyspace() {
    const KEY: &str = "x\0\0\0k";
    let server = cluster(ApiMode::V2).await;
    let mut client = Client {
        client: tikv(&server).await,
        context: context(&server, &key::encode(KEY.as_bytes())).await,
    };
    client.context.set_api_version(ApiVersion::V2);
    client.context.keyspace = Some(Keyspace::KeyspaceId(0));
    client.share(10, KEY).await;
    client.share(20, KEY).await;
    assert_eq!(versions(&client.scan_locks(20, 0).await), [10, 20]);
    let request = client.tagged(30, KEY, Op::PessimisticLock);
    let errors =
        client.send(PessimisticLockRequest { wait_timeout: -1, ..request.clone() }).await.errors;
    assert_eq!(versions(errors.iter().filter_map(|error| error.locked.as_deref())), [10, 20]);

    let writer = client.keep_waiting(request);
    client.wait_for_edges(&[(30, 10), (30, 20)]).await;
    client.context.keyspace = Some(Keyspace::KeyspaceId(1));
    let request = GetLockWaitInfoRequest { context: Some(client.context.clone()) };
    assert_eq!(client.client.get_lock_wait_info(request).await.unwrap().into_inner().entries, []);
    writer.abort();
}
