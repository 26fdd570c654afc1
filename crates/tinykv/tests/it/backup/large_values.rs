//! Tests the largest pairs that any release has stored.

use backup::{Progress, RestoreOptions};
use client::{Client, Pair};
use testkit::wire;
use tinykv::ApiMode;
use types::{Bytes, Code, KeyRange, limits};

use super::{cluster, local_repository, restore_newest, take_backup, tinykv};
use crate::standby::Sites;

/// Commits a pair as an earlier release would have accepted it from any client.
async fn put(client: &Client, key: impl AsRef<[u8]>, value_bytes: usize) {
    let mut txn = client.for_bulk_work().txn().begin().await.unwrap();
    txn.put(key, vec![7; value_bytes]).await.unwrap();
    txn.commit().await.unwrap();
}

async fn assert_same_pairs(source: &Client, target: &Client) {
    let pairs = async |client: &Client| -> Vec<Pair> {
        let snapshot = client.txn().snapshot(client.timestamp().await.unwrap());
        snapshot.scan(KeyRange::all(), 100).await.unwrap()
    };
    assert!(pairs(source).await == pairs(target).await, "the clusters differ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_pairs_are_backed_up_restored_and_copied() {
    for api in [ApiMode::V1, ApiMode::V2] {
        let (source_cluster, source) = cluster(api).await;
        let dir = tempfile::tempdir().unwrap();
        let repository = local_repository(dir.path());
        let prefix_bytes = if api == ApiMode::V2 { 4 } else { 0 };
        put(&source, vec![b'k'; limits::KEY_BYTES_MAX - prefix_bytes], 9_000_000).await;
        take_backup(&source, &repository).await.unwrap();
        put(&source, "largest", limits::ENTRY_BYTES_MAX - 256).await;
        take_backup(&source, &repository).await.unwrap();
        tinykv(&source_cluster, &["backup", "verify", dir.path().to_str().unwrap()]);

        let (_cluster, restored) = cluster(api).await;
        restore_newest(&restored, &repository, RestoreOptions::default()).await.unwrap();
        assert_same_pairs(&source, &restored).await;

        let (_cluster, copied) = cluster(api).await;
        let options = backup::copy::Options::default();
        backup::copy::copy(&source, &copied, &options, &Progress::default()).await.unwrap();
        assert_same_pairs(&source, &copied).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_follows_the_largest_pairs() {
    let sites = Sites::start(ApiMode::V1).await;
    let longest_key = vec![b'a'; limits::KEY_BYTES_MAX];
    for value_bytes in [1, 9_000_000, limits::ENTRY_BYTES_MAX - 256] {
        put(&sites.source, longest_key.clone(), 1).await;
        put(&sites.source, "large", value_bytes).await;
        sites.back_up().await;
        sites.replay().await;
        assert_same_pairs(&sites.source, &sites.target).await;
    }
}

#[tokio::test]
async fn ordinary_clients_cannot_commit_an_oversized_value() {
    let (cluster, client) = cluster(ApiMode::V1).await;
    let value = Bytes::from(vec![7; limits::VALUE_BYTES_MAX + 1]);
    let mut txn = client.txn().begin().await.unwrap();
    txn.put("k", value.clone()).await.unwrap();
    assert_eq!(txn.commit().await.unwrap_err().code(), Code::ValueTooLarge);

    let mut store =
        proto::tikvpb::tikv_client::TikvClient::new(wire::dial_lazy(&cluster.stores()[0]));
    let mutations = vec![wire::put("k".into(), value)];
    let prewrite =
        proto::kvrpcpb::PrewriteRequest { mutations: mutations.clone(), ..Default::default() };
    let flush = proto::kvrpcpb::FlushRequest { mutations, ..Default::default() };
    let prewritten = store.kv_prewrite(prewrite).await.unwrap().into_inner().errors;
    let flushed = store.kv_flush(flush).await.unwrap().into_inner().errors;
    for errors in [prewritten, flushed] {
        assert!(errors[0].abort.contains("TK4107"), "{errors:?}");
    }
}
