//! End-to-end tests of pipelined transactions: flushes, region-wide resolution, restarts, splits,
//! GC and the resolved timestamp.

use std::time::Duration;

use client::Client;
use proto::kvrpcpb::{
    BroadcastTxnStatusRequest, BufferBatchGetRequest, FlushRequest, KeyError, Mutation, Op,
    ScanLockRequest, StoreSafeTsRequest, TxnHeartBeatRequest, TxnStatus,
};
use server::{Config, Server};
use testkit::eventually;
use testkit::{
    patient,
    wire::{self, Txn, mutation},
};
use types::{ApiMode, KeyRange, TimeStamp, key};

use crate::common::{cluster, cluster_with, split_at, txn_at};

/// The primary key of every transaction.
const PRIMARY: &str = "a";

/// A lock TTL that outlasts any test, in milliseconds.
const HOUR: u64 = 3_600_000;

async fn connect(server: &Server) -> Client {
    let endpoint = server.ready().scheduler.unwrap().to_string();
    patient::connect([endpoint]).await
}

async fn flush(
    txn: &mut Txn,
    start_ts: u64,
    generation: u64,
    mutations: Vec<Mutation>,
) -> Vec<KeyError> {
    let request = FlushRequest {
        context: Some(txn.context.clone()),
        primary_key: PRIMARY.into(),
        lock_ttl: HOUR,
        mutations,
        start_ts,
        generation,
        ..FlushRequest::default()
    };
    let response = txn.client.kv_flush(request).await.unwrap().into_inner();
    assert_eq!(response.region_error, None);
    response.errors
}

/// Flushes the primary and `count` rows.
async fn flush_rows(txn: &mut Txn, start_ts: u64, count: usize) {
    let row = |row| Mutation { key: format!("row{row:05}").into(), ..mutation(Op::Put, "", "1") };
    let mutations = (0..count).map(row).chain([mutation(Op::Put, PRIMARY, "1")]).collect();
    assert_eq!(flush(txn, start_ts, 1, mutations).await, []);
}

/// Resolves the transaction's locks in the region of `txn`.
async fn resolve_region(txn: &mut Txn, start_version: u64, commit_version: u64) {
    let context = Some(txn.context.clone());
    let request = wire::resolve_lock(context, start_version, commit_version);
    let response = txn.client.kv_resolve_lock(request).await.unwrap().into_inner();
    assert_eq!((response.region_error, response.error), (None, None));
}

async fn count_locks(txn: &mut Txn, max_version: u64) -> usize {
    let request =
        ScanLockRequest { context: Some(txn.context.clone()), max_version, ..Default::default() };
    let response = txn.client.kv_scan_lock(request).await.unwrap().into_inner();
    assert_eq!((response.region_error, response.error), (None, None));
    response.locks.len()
}

async fn count_visible(client: &Client) -> usize {
    let txn = client.txn().begin().await.unwrap();
    txn.scan(KeyRange::all(), 10_000).await.unwrap().len()
}

#[tokio::test]
async fn flushed_writes_and_generations_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let settings = |config: &mut Config| {
        config.node.data_dir = dir.path().to_owned();
        config.storage.engine = Config::default().storage.engine;
    };
    let first = cluster_with(ApiMode::V1, settings).await;
    let mut txn = txn_at(&first, b"a").await;
    txn.put(1, 2, &["b", "c"], "old").await;
    let drafts = || vec![mutation(Op::Put, "a", "draft"), mutation(Op::Put, "b", "draft")];
    assert_eq!(flush(&mut txn, 10, 1, drafts()).await, []);
    let last = vec![mutation(Op::Put, "a", "new"), mutation(Op::Del, "b", "")];
    assert_eq!(flush(&mut txn, 10, 2, last).await, []);
    drop(txn);
    first.shutdown(Duration::from_secs(10)).await;

    let second = cluster_with(ApiMode::V1, settings).await;
    let mut txn = txn_at(&second, b"a").await;
    assert_eq!(flush(&mut txn, 10, 1, drafts()).await, [], "a delayed flush should be ignored");
    let keys = vec!["a".into(), "b".into(), "c".into()];
    let request = BufferBatchGetRequest { context: Some(txn.context.clone()), keys, version: 10 };
    let pairs = txn.client.kv_buffer_batch_get(request).await.unwrap().into_inner().pairs;
    let pairs: Vec<_> = pairs.iter().map(|pair| (&pair.key[..], &pair.value[..])).collect();
    assert_eq!(pairs, [(&b"a"[..], &b"new"[..]), (b"b", b"")]);
    assert_eq!(txn.commit(10, 20, &[PRIMARY]).await.error, None);
    resolve_region(&mut txn, 10, 20).await;
    assert_eq!(txn.get(20, "a").await.value, "new");
    assert!(txn.get(20, "b").await.not_found);
}

#[tokio::test]
async fn readers_see_all_or_nothing_across_a_split() {
    let server = cluster(ApiMode::V1).await;
    let client = connect(&server).await;
    let start_ts = client.timestamp().await.unwrap().0;
    flush_rows(&mut txn_at(&server, b"a").await, start_ts, 3_000).await;
    split_at(&client, &[key::encode(b"row00500")]).await;
    assert_eq!(count_visible(&client).await, 0);

    let mut left = txn_at(&server, b"a").await;
    let mut right = txn_at(&server, b"z").await;
    let commit_ts = client.timestamp().await.unwrap().0;
    assert_eq!(left.commit(start_ts, commit_ts, &[PRIMARY]).await.error, None);
    resolve_region(&mut right, start_ts, commit_ts).await;
    assert_eq!(count_locks(&mut right, start_ts).await, 0);
    assert_eq!(count_locks(&mut left, start_ts).await, 500);
    assert_eq!(count_visible(&client).await, 3_001);
}

#[tokio::test]
async fn gc_rolls_back_an_abandoned_transaction() {
    let server = cluster(ApiMode::V1).await;
    let client = connect(&server).await;
    let mut txn = txn_at(&server, b"a").await;
    let start_ts = 10;
    flush_rows(&mut txn, start_ts, 1_500).await;
    client.collect_garbage(Duration::from_secs(3600)).await.unwrap();
    assert_eq!(count_locks(&mut txn, start_ts).await, 0);
    assert_ne!(flush(&mut txn, start_ts, 2, vec![mutation(Op::Put, PRIMARY, "2")]).await, []);
    assert_eq!(count_visible(&client).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn resolved_ts_follows_the_announced_min_commit_ts() {
    let interval = Duration::from_millis(10);
    let server =
        cluster_with(ApiMode::V1, |config| config.resolved_ts.advance_ts_interval = interval).await;
    let client = connect(&server).await;
    let mut txn = txn_at(&server, b"a").await;
    let mut store = txn.client.clone();
    let mut wait_for_resolved_ts = async |at_least: u64| {
        let safe_ts = async || {
            let response = store.get_store_safe_ts(StoreSafeTsRequest::default()).await.unwrap();
            response.into_inner().safe_ts
        };
        eventually("the resolved timestamp advances", safe_ts, |safe_ts| *safe_ts >= at_least).await
    };
    let start_ts = client.timestamp().await.unwrap().0;
    flush_rows(&mut txn, start_ts, 1).await;
    let TimeStamp(skipped) = client.timestamp().await.unwrap();
    let TimeStamp(min_commit_ts) = client.timestamp().await.unwrap();
    let heartbeat = TxnHeartBeatRequest {
        context: Some(txn.context.clone()),
        primary_lock: PRIMARY.into(),
        start_version: start_ts,
        min_commit_ts,
        ..TxnHeartBeatRequest::default()
    };
    assert_eq!(txn.client.kv_txn_heart_beat(heartbeat).await.unwrap().into_inner().error, None);
    let early = txn.commit(start_ts, skipped, &[PRIMARY]).await.error.unwrap();
    assert_eq!(early.commit_ts_expired.unwrap().min_commit_ts, min_commit_ts);

    let txn_status = vec![TxnStatus { start_ts, min_commit_ts, ..TxnStatus::default() }];
    let broadcast = BroadcastTxnStatusRequest { context: None, txn_status };
    txn.client.broadcast_txn_status(broadcast).await.unwrap();
    assert_eq!(wait_for_resolved_ts(min_commit_ts - 1).await, min_commit_ts - 1);
    resolve_region(&mut txn, start_ts, 0).await;
    wait_for_resolved_ts(min_commit_ts).await;
}
