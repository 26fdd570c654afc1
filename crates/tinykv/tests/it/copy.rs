//! Tests `tinykv copy` between embedded clusters. `tests/clients/tikvproxy` tests it against a
//! source that behaves like TiKV.
#![cfg(feature = "cli")]

mod tikv_releases;

use std::time::Duration;

use backup::{Progress, copy::Options};
use client::{Keyspace, Pair, TimeToLive};
use tinykv::{ApiMode, Cluster};
use types::{Cf, Code, KeyRange};

use crate::{
    backup::{run, tinykv},
    embedded::Patient,
};

async fn start(api: ApiMode) -> Cluster {
    Cluster::builder().api(api).start().await.unwrap()
}

/// Runs a copy, and checks its exit code and a part of its output.
#[track_caller]
fn copy(source: &Cluster, target: &Cluster, flags: &str, exit: i32, text: &str) {
    let line = format!("copy --from {} {flags}", source.endpoints().join(","));
    let args: Vec<&str> = line.split_whitespace().collect();
    let (code, out, errors) = run(target, &args, b"");
    let output = out + &errors;
    assert!(code == Some(exit) && output.contains(text), "{code:?}: {output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_destroys_target_data_only_on_request() {
    let source = start(ApiMode::V1).await;
    let target = start(ApiMode::V1).await;
    tinykv(&target, &["put", "a/stale", "1", "--txn"]);
    tinykv(&target, &["put", "unrelated", "1"]);
    copy(&source, &target, "--txn --overwrite --yes", 7, "would only delete");

    tinykv(&source, &["put", "a/1", "1", "--txn"]);
    copy(&target, &target, "", 2, "the same cluster");
    copy(&source, &target, "", 7, "key a/stale exists in the target");
    copy(&source, &target, "--overwrite", 7, "--yes is required");
    copy(&source, &target, "--raw", 7, "TK4101");
    copy(&source, &target, "--api v2", 7, "is v1, not v2");
    copy(&source, &target, "--verify", 8, "3 different");
    assert_eq!(tinykv(&target, &["scan", "-o", "plain"]), "a/stale\t1\nunrelated\t1\n");

    copy(&source, &target, "--prefix a/ --overwrite --yes", 0, "1 written, 1 removed");
    assert_eq!(tinykv(&target, &["scan", "-o", "plain"]), "a/1\t1\nunrelated\t1\n");
    assert!(!tinykv(&source, &["barriers"]).contains("tinykv-copy"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_copy_holds_gc_back_and_is_resumed() {
    let source = start(ApiMode::V1).await;
    let target = start(ApiMode::V1).await;
    let from = source.patient_client().await;
    let to = target.patient_client().await;
    let mut txn = from.txn().begin().await.unwrap();
    for n in 0..100 {
        txn.put(format!("{n:03}"), vec![n; 1000]).await.unwrap();
    }
    txn.commit().await.unwrap();

    // The rate limit stalls the copy after its first page.
    let mut options = Options::default();
    options.bytes_per_second = Some(1);
    let progress = Progress::default();
    let mut work = Box::pin(backup::copy::copy(&from, &to, &options, &progress));
    while progress.get().2 == 0 {
        tokio::time::timeout(Duration::from_millis(10), &mut work).await.unwrap_err();
    }
    drop(work);
    assert!(tinykv(&source, &["barriers"]).contains("tinykv-copy"));

    copy(&source, &target, "", 0, "100 keys: 96 written");
    assert_eq!(tinykv(&target, &["export"]), tinykv(&source, &["export"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_keeps_ttls_and_column_families_and_matches_keyspaces_by_name() {
    let source = start(ApiMode::V2).await;
    let target = start(ApiMode::V2).await;
    let from = source.patient_client().await;
    let to = target.patient_client().await;
    let mut shop = Keyspace::new(1, "shop");
    shop.config.insert("gc_management_type".into(), "keyspace_level".into());
    from.create_keyspace(&shop).await.unwrap();
    to.create_keyspace(&Keyspace::new(1, "other")).await.unwrap();
    tinykv(&target, &["put", "k", "kept", "--keyspace", "other"]);
    tinykv(&source, &["put", "k", "txn", "--keyspace", "shop", "--txn"]);
    tinykv(&source, &["put", "k", "raw", "--keyspace", "shop", "--ttl", "5000s", "--raw"]);
    from.raw().with_cf(Cf::Lock).put("k", "").await.unwrap();

    copy(&source, &target, "--keyspace typo", 2, "the source has no keyspace typo");
    copy(&source, &target, "--overwrite --yes", 0, "3 written, 0 removed\ncreated keyspaces: shop");
    assert_eq!(tinykv(&target, &["get", "k", "--keyspace", "other"]), "kept\n");
    assert_eq!(tinykv(&target, &["get", "k", "--keyspace", "shop", "--txn"]), "txn\n");
    assert_eq!(to.raw().with_cf(Cf::Lock).get("k").await.unwrap().unwrap(), "");
    let raw = to.with_keyspace("shop").await.unwrap().raw();
    assert!(matches!(raw.ttl("k").await.unwrap(), TimeToLive::Seconds(4000..=5010)));

    tinykv(&source, &["put", "k", "raw", "--keyspace", "shop", "--raw"]);
    copy(&source, &target, "--keyspace shop --raw", 0, "1 written");
    assert_eq!(raw.ttl("k").await.unwrap(), TimeToLive::Forever);
    copy(&source, &start(ApiMode::V1).await, "--txn", 7, "no keyspace for key");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_after_small_ones_are_read_in_bounded_pages() {
    let source = start(ApiMode::V1).await;
    let target = start(ApiMode::V1).await;
    let from = source.patient_client().await;
    let raw = from.raw();
    raw.batch_put((0..100).map(|n| Pair::new(format!("a{n}"), "1")), None).await.unwrap();
    for n in 0..17 {
        raw.put(format!("b{n}"), vec![n; 1 << 20]).await.unwrap();
    }

    let bounded = from.for_copy(ApiMode::V1).raw();
    let error = bounded.scan(KeyRange::all(), 1000).await.map(drop).unwrap_err();
    assert_eq!(error.code(), Code::EntryTooLarge);
    copy(&source, &target, "", 0, "117 keys: 117 written");
}
