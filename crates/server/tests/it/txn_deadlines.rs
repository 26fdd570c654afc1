//! Tests of transactional keys with deadlines, as TiKV's clients and tinykv's own read them.

use std::time::Duration;

use proto::kvrpcpb::{
    BatchGetRequest, KvPair, Mutation, MvccGetByKeyRequest, Op, PessimisticLockRequest,
    PessimisticLockWakeUpMode, ScanRequest, ScanResponse,
};
use server::Server;
use testkit::{
    http::http,
    wire::{self, Txn, mutation},
};
use types::{ApiMode, timestamp::LOGICAL_BITS};

use crate::common::{cluster, cluster_with, dir_before_upgrade, on_disk, txn_at};

/// A deadline that has long passed, and one in the year 2286.
const PAST: u64 = 5 << LOGICAL_BITS;
const FUTURE: u64 = 10_000_000_000_000 << LOGICAL_BITS;

fn put_until(key: &'static str, tinykv_deadline: u64) -> Mutation {
    Mutation { tinykv_deadline, ..mutation(Op::Put, key, "v") }
}

/// Starts a cluster with three keys that commit at 11: `a` expires at `PAST`, `b` never, and `c` at
/// `FUTURE`.
async fn fixture() -> (Server, Txn) {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    let puts = vec![put_until("a", PAST), put_until("b", 0), put_until("c", FUTURE)];
    assert_eq!(txn.prewrite(10, puts).await, []);
    assert_eq!(txn.commit(10, 11, &["a", "b", "c"]).await.error, None);
    (server, txn)
}

async fn scan(txn: &mut Txn, version: u64, request: ScanRequest) -> ScanResponse {
    let request = ScanRequest { context: Some(txn.context.clone()), version, ..request };
    txn.client.kv_scan(request).await.unwrap().into_inner()
}

async fn batch_get(txn: &mut Txn, version: u64) -> Vec<KvPair> {
    let context = Some(txn.context.clone());
    let keys = vec!["a".into(), "b".into(), "c".into()];
    let request = BatchGetRequest { context, keys, version, ..Default::default() };
    txn.client.kv_batch_get(request).await.unwrap().into_inner().pairs
}

#[tokio::test]
async fn all_reads_agree_and_return_the_deadline() {
    let (_server, mut txn) = fixture().await;
    let pair = |key: &'static str, tinykv_deadline| KvPair {
        key: key.into(),
        value: "v".into(),
        tinykv_deadline,
        ..KvPair::default()
    };
    let all = [pair("a", PAST), pair("b", 0), pair("c", FUTURE)];

    for (version, expected) in [(PAST - 1, &all[..]), (PAST, &all[1..]), (u64::MAX, &all[1..])] {
        for is_stale in [false, true] {
            txn.context.stale_read = is_stale;
            assert_eq!(txn.scan(version).await, expected);
            assert_eq!(batch_get(&mut txn, version).await, expected);
            assert_eq!(txn.get(version, "a").await.not_found, version >= PAST);
            assert_eq!(txn.get(version, "c").await.tinykv_deadline, FUTURE);
        }
    }

    let versioned = ScanRequest { limit: 9, tinykv_needs_commit_ts: true, ..Default::default() };
    let pairs = scan(&mut txn, PAST, versioned).await.pairs;
    assert_eq!(Vec::from_iter(pairs.iter().map(|pair| pair.commit_ts)), [11, 11]);

    let request = MvccGetByKeyRequest { context: Some(txn.context.clone()), key: "a".into() };
    let info = txn.client.mvcc_get_by_key(request).await.unwrap().into_inner().info.unwrap();
    assert_eq!(info.writes[0].tinykv_deadline, PAST);
}

#[tokio::test]
async fn locking_reads_return_the_version_and_the_deadline() {
    let (_server, mut txn) = fixture().await;
    let request = wire::pessimistic_lock(Some(txn.context.clone()), PAST + 1, "a".into());
    let locks = ["a", "b", "c"].map(|key| wire::key_op(Op::PessimisticLock, key.into()));
    let request = PessimisticLockRequest { return_values: true, ..request };

    let all = PessimisticLockRequest { mutations: locks.to_vec(), ..request.clone() };
    let response = txn.client.kv_pessimistic_lock(all).await.unwrap().into_inner();
    assert_eq!(response.not_founds, [true, false, false]);
    assert_eq!(response.tinykv_commit_timestamps, [0, 11, 11]);
    assert_eq!(response.tinykv_deadlines, [0, 0, FUTURE]);

    let mut forced = PessimisticLockRequest { mutations: locks[2..].to_vec(), ..request };
    forced.set_wake_up_mode(PessimisticLockWakeUpMode::WakeUpModeForceLock);
    let results = txn.client.kv_pessimistic_lock(forced).await.unwrap().into_inner().results;
    assert_eq!((results[0].tinykv_commit_ts, results[0].tinykv_deadline), (11, FUTURE));
}

#[tokio::test]
async fn count_returns_no_keys_and_stops_at_its_limit_or_a_lock() {
    let (_server, mut txn) = fixture().await;
    let count = async |txn: &mut Txn, version, limit| {
        let request = ScanRequest { limit, key_only: true, ..Default::default() };
        let page = scan(txn, version, ScanRequest { tinykv_may_count: true, ..request }).await;
        assert!(page.pairs.iter().all(|pair| pair.error.is_some()), "{page:?}");
        (page.tinykv_count, page.tinykv_count_deadline, page.tinykv_resume_key, page.pairs.len())
    };

    assert_eq!(count(&mut txn, 20, u32::MAX).await, (3, PAST, "".into(), 0));
    assert_eq!(count(&mut txn, u64::MAX, u32::MAX).await, (2, FUTURE, "".into(), 0));
    assert_eq!(count(&mut txn, PAST, 1).await, (1, 0, "c".into(), 0));

    assert_eq!(txn.prewrite(30, vec![put_until("b", 0), put_until("d", 0)]).await, []);
    assert_eq!(count(&mut txn, 40, u32::MAX).await, (1, PAST, "b".into(), 2));
}

#[tokio::test]
async fn invalid_deadline_is_rejected_and_writes_nothing() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    let delete = Mutation { op: Op::Del.into(), ..put_until("b", FUTURE) };

    for invalid in [delete, put_until("b", 7), put_until("b", FUTURE + 1)] {
        let errors = txn.prewrite(10, vec![put_until("a", 0), invalid]).await;
        let abort = &errors[0].abort;
        assert!(abort.contains("invalid deadline") && abort.contains("[TK4108]"), "{abort}");
    }
    assert_eq!(txn.scan(20).await, []);
}

#[tokio::test]
async fn older_backup_or_copy_fails_instead_of_dropping_a_deadline() {
    let (_server, mut txn) = fixture().await;
    for source in ["tinykv_backup", "tinykv_copy"] {
        for knows_deadlines in [false, true] {
            txn.context.request_source = source.to_owned();
            txn.context.tinykv_knows_deadlines = knows_deadlines;
            assert_eq!(txn.get(20, "b").await.value, "v");

            let get = wire::get(Some(txn.context.clone()), "c".into(), 20);
            for error in [
                txn.client.kv_get(get).await.unwrap().into_inner().error,
                txn.scan(20).await.remove(0).error,
                batch_get(&mut txn, 20).await.remove(0).error,
            ] {
                let is_explained = error.map(|error| error.abort.contains("drop its expiry time"));
                assert_eq!(is_explained, (!knows_deadlines).then_some(true));
            }
        }
    }
}

#[tokio::test]
async fn deadline_needs_the_feature_level_and_works_as_soon_as_it_is_raised() {
    let data = dir_before_upgrade(ApiMode::V1).await;
    let server = cluster_with(ApiMode::V1, on_disk(data.path())).await;
    let mut txn = txn_at(&server, b"a").await;

    let puts = vec![put_until("a", 0), put_until("b", FUTURE)];
    let errors = txn.prewrite(10, puts.clone()).await;
    assert!(errors[0].abort.contains("[TK4116]"), "{errors:?}");
    assert_eq!(txn.scan(20).await, []);

    let raised = http(server.ready().scheduler, "POST", "/pd/api/v1/feature-level", "").await;
    assert_eq!(raised.0, 200, "{raised:?}");
    assert_eq!(txn.prewrite(10, puts).await, []);
    server.shutdown(Duration::ZERO).await;
}
