//! Tests of MVCC GC below the scheduler's safe point, and of the requests that are rejected as a
//! result.

mod automatic;
mod keyspaces;
mod open_transactions;
mod tidb;

use std::time::Duration;

use proto::{
    kvrpcpb::{
        self, BatchGetRequest, GcRequest, MvccGetByKeyRequest, Op, PrewriteRequest, ScanLockRequest,
    },
    pdpb,
};
use server::{Config, Server, config::EngineKind};
use storage::GcPass;
use testkit::eventually;
use testkit::wire::{self, Txn, mutation};
use tonic::Code;
use types::{ApiMode, TimeStamp};

use crate::common::{cluster, cluster_with, header, lookup, pd, txn_at};

const TOO_OLD: &str = "GC life time is shorter than transaction duration";

/// Returns the commit timestamps of a key's write records.
async fn versions(txn: &mut Txn, key: &'static str) -> Vec<u64> {
    let request = MvccGetByKeyRequest { context: Some(txn.context.clone()), key: key.into() };
    let found = txn.client.mvcc_get_by_key(request).await.unwrap().into_inner();
    assert_eq!((found.region_error, &found.error[..]), (None, ""));
    found.info.unwrap().writes.iter().map(|write| write.commit_ts).collect()
}

async fn set_safe_point(server: &Server, safe_point: u64) {
    let update = pdpb::UpdateGcSafePointRequest { header: header(server), safe_point };
    let response = pd(server).await.update_gc_safe_point(update).await.unwrap().into_inner();
    assert_eq!(response.new_safe_point, safe_point);
}

/// Writes three versions of `a` and `b`, a put and a delete of `c`, and a rollback of `d`.
async fn write_fixture(txn: &mut Txn) {
    for (start, value) in [(10, "1"), (20, "2"), (30, "3")] {
        txn.put(start, start + 1, &["a", "b"], value).await;
    }
    txn.put(12, 13, &["c"], "1").await;
    assert_eq!(txn.prewrite(14, vec![mutation(Op::Del, "c", "")]).await, []);
    assert_eq!(txn.commit(14, 15, &["c"]).await.error, None);
    let rollback = wire::rollback(Some(txn.context.clone()), 16, vec!["d".into()]);
    assert_eq!(txn.client.kv_batch_rollback(rollback).await.unwrap().into_inner().error, None);
}

/// Waits for a GC pass to finish. GC processes keys in order and `d` is the last key, so the pass
/// is complete once the records of `d` are gone.
async fn wait_for_gc(txn: &mut Txn) {
    wait_for_versions(txn, "d", &[]).await;
}

/// Waits until [`versions`] returns `expected` for `key`.
async fn wait_for_versions(txn: &mut Txn, key: &'static str, expected: &[u64]) {
    let what = format!("key {key:?} has the versions {expected:?}");
    eventually(&what, async || versions(txn, key).await, |found| found == expected).await;
}

fn poll_frequently(config: &mut Config) {
    config.gc.poll_safe_point_interval = Duration::from_millis(10);
}

#[tokio::test]
async fn gc_removes_old_versions_and_rejects_reads_below_safe_point() {
    let server = cluster_with(ApiMode::V1, poll_frequently).await;
    let mut txn = txn_at(&server, b"a").await;
    write_fixture(&mut txn).await;
    assert_eq!(versions(&mut txn, "c").await, [15, 13]);

    set_safe_point(&server, 25).await;
    wait_for_gc(&mut txn).await;
    for key in ["a", "b"] {
        assert_eq!(versions(&mut txn, key).await, [31, 21]);
        assert_eq!(
            (txn.get(25, key).await.value, txn.get(31, key).await.value),
            ("2".into(), "3".into())
        );
        assert_eq!(txn.get(u64::MAX, key).await.value, "3");
        let rejected = txn.get(24, key).await.error.unwrap();
        assert!(rejected.abort.contains(TOO_OLD), "{rejected:?}");
    }
    assert_eq!(versions(&mut txn, "c").await, [0; 0]);

    // Scans and batch gets also report the error in a `KvPair`, because some clients only check the
    // pairs for errors.
    let pairs = txn.scan(24).await;
    assert!(pairs[0].error.as_ref().unwrap().abort.contains(TOO_OLD), "{pairs:?}");
    let batch = BatchGetRequest {
        context: Some(txn.context.clone()),
        keys: vec!["a".into()],
        version: 24,
        ..BatchGetRequest::default()
    };
    let pairs = txn.client.kv_batch_get(batch).await.unwrap().into_inner().pairs;
    assert!(pairs[0].error.as_ref().unwrap().abort.contains(TOO_OLD), "{pairs:?}");

    // A late prewrite of a rolled-back transaction is still rejected, even though GC has removed
    // its rollback record.
    for start in [16, 24] {
        let rejected = txn.prewrite(start, vec![mutation(Op::Put, "d", "late")]).await;
        assert!(rejected[0].abort.contains(TOO_OLD), "{rejected:?}");
    }

    // A transaction may start exactly at the safe point, because TiDB stops GC at its start.
    txn.put(25, 27, &["d"], "in time").await;
    assert_eq!(txn.get(27, "d").await.value, "in time");
}

#[tokio::test]
async fn gc_removes_a_key_once_the_safe_point_reaches_its_deadline() {
    let server = cluster_with(ApiMode::V1, poll_frequently).await;
    let mut txn = txn_at(&server, b"a").await;
    let deadline = TimeStamp::compose(5, 0).0;
    let put = kvrpcpb::Mutation { tinykv_deadline: deadline, ..mutation(Op::Put, "a", "4") };
    write_fixture(&mut txn).await;
    assert_eq!(txn.prewrite(40, vec![put]).await, []);
    assert_eq!(txn.commit(40, 41, &["a"]).await.error, None);

    set_safe_point(&server, deadline - 1).await;
    wait_for_gc(&mut txn).await;
    assert_eq!(versions(&mut txn, "a").await, [41]);

    set_safe_point(&server, deadline).await;
    wait_for_versions(&mut txn, "a", &[]).await;
    let abort = txn.get(deadline - 1, "a").await.error.unwrap().abort;
    assert!(abort.starts_with(TOO_OLD) && abort.contains("[TK4115]"), "{abort}");
}

#[tokio::test]
async fn store_remembers_safe_point_across_restart() {
    let dir = tempfile::tempdir().unwrap();
    let settings = |config: &mut Config| {
        config.node.data_dir = dir.path().to_owned();
        config.storage.engine = EngineKind::Lsm;
    };
    let first =
        cluster_with(ApiMode::V1, |config| (settings(config), poll_frequently(config)).0).await;
    let mut txn = txn_at(&first, b"a").await;
    write_fixture(&mut txn).await;
    set_safe_point(&first, 25).await;
    wait_for_gc(&mut txn).await;
    drop(txn);
    first.shutdown(Duration::from_secs(10)).await;

    let second = cluster_with(ApiMode::V1, |config| {
        settings(config);
        config.gc.poll_safe_point_interval = Duration::from_secs(3600);
    })
    .await;
    let mut txn = txn_at(&second, b"a").await;
    let rejected = txn.get(24, "a").await.error.unwrap();
    assert!(rejected.abort.contains(TOO_OLD), "{rejected:?}");
    assert_eq!(txn.get(25, "a").await.value, "2");
}

#[tokio::test]
async fn v2_gc_removes_versions_and_keeps_raw_data() {
    const KEY: &str = "x\0\0\0a";
    let server = cluster_with(ApiMode::V2, poll_frequently).await;
    let mut raw = txn_at(&server, b"r\0\0\0a").await;
    raw.context.api_version = kvrpcpb::ApiVersion::V2.into();
    let put = kvrpcpb::RawPutRequest {
        context: Some(raw.context.clone()),
        key: "r\0\0\0a".into(),
        value: "raw".into(),
        cf: "write".into(),
        ..Default::default()
    };
    assert_eq!(raw.client.raw_put(put.clone()).await.unwrap().into_inner().error, "");

    let mut txn = txn_at(&server, KEY.as_bytes()).await;
    txn.context.api_version = kvrpcpb::ApiVersion::V2.into();
    txn.put(10, 11, &[KEY], "1").await;
    txn.put(20, 21, &[KEY], "2").await;

    set_safe_point(&server, 25).await;
    wait_for_versions(&mut txn, KEY, &[21]).await;
    let get = kvrpcpb::RawGetRequest { context: put.context, key: put.key, cf: put.cf };
    assert_eq!(raw.client.raw_get(get).await.unwrap().into_inner().value, "raw");
}

#[tokio::test]
async fn kv_gc_is_unimplemented_as_in_tikv() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    let gc = GcRequest { context: Some(txn.context.clone()), safe_point: 10 };
    assert_eq!(txn.client.kv_gc(gc).await.unwrap_err().code(), Code::Unimplemented);
}

#[tokio::test]
async fn rejects_future_timestamps() {
    const FUTURE: &str = "in the future";
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    let now = lookup(&server).await.min_ts().await;
    let seconds = |ahead: i64| ((now.physical + 1000 * ahead) as u64) << 18;
    for far in [seconds(50), seconds(3600), u64::MAX - 1] {
        let rejected = txn.get(far, "a").await.error.unwrap();
        assert!(rejected.abort.contains(FUTURE), "{rejected:?}");
        let rejected = txn.prewrite(far, vec![mutation(Op::Put, "a", "1")]).await;
        assert!(rejected[0].abort.contains(FUTURE), "{rejected:?}");
        let rejected = txn.commit(10, far, &["a"]).await.error.unwrap();
        assert!(rejected.abort.contains(FUTURE), "{rejected:?}");
        let scan = ScanLockRequest {
            context: Some(txn.context.clone()),
            max_version: far,
            ..ScanLockRequest::default()
        };
        let rejected = txn.client.kv_scan_lock(scan).await.unwrap().into_inner().error.unwrap();
        assert!(rejected.abort.contains(FUTURE), "{rejected:?}");
    }
    // The maximum timestamp is valid for reads, but not for writes.
    let rejected = txn.prewrite(u64::MAX, vec![mutation(Op::Put, "a", "1")]).await;
    assert!(rejected[0].abort.contains(FUTURE), "{rejected:?}");
    let rejected = txn.commit(10, u64::MAX, &["a"]).await.error.unwrap();
    assert!(rejected.abort.contains(FUTURE), "{rejected:?}");
    assert!(txn.get(u64::MAX, "a").await.not_found);
    let one_phase = PrewriteRequest {
        try_one_pc: true,
        ..wire::prewrite(Some(txn.context.clone()), 10, vec![mutation(Op::Put, "a", "1")])
    };
    let committed = txn.client.kv_prewrite(one_phase).await.unwrap().into_inner();
    assert_eq!(committed.errors, []);
    let at = committed.one_pc_commit_ts;
    assert!(at <= wire::compose_ts(&lookup(&server).await.min_ts().await), "{at}");

    // GC with a safe point in the future removes nothing and does not cause reads to be rejected.
    txn.put(at, at + 1, &["a"], "2").await;
    let storage = server.storage().unwrap();
    for far in [u64::MAX - 1, u64::MAX] {
        let mut pass = GcPass::new(storage, TimeStamp(far));
        let step = async || {
            assert!(!pass.is_finished(), "GC pass should fail before it finishes");
            pass.step(storage).await
        };
        let rejected = eventually("the GC pass fails", step, Result::is_err).await.unwrap_err();
        assert!(rejected.to_string().contains(FUTURE), "{rejected}");
    }
    assert_eq!(versions(&mut txn, "a").await, [at + 1, at]);
    assert_eq!(txn.get(at, "a").await.value, "1");
}
