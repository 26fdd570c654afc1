//! End-to-end tests of two-phase commit. They call the transactional RPCs directly instead of using
//! a client library.

use proto::{
    kvrpcpb::{
        self, CheckTxnStatusRequest, GetRequest, Mutation, Op, PrewriteRequest, ScanLockRequest,
    },
    tinykv::kvrpc,
    tinykvpb::tiny_kv_client::TinyKvClient,
};
use testkit::wire::{self, Txn, mutation};
use types::{ApiMode, key};

use crate::common::{cluster, cluster_with, context, dial, lookup, tikv, txn_at};

#[tokio::test]
async fn two_phase_commit_with_snapshot_reads() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, &key::encode(b"a")).await;
    let mut txn = Txn { client: tikv(&server).await, context };
    let both = || vec![mutation(Op::Put, "a", "1"), mutation(Op::Put, "b", "2")];
    assert_eq!(txn.prewrite(10, both()).await, []);
    assert_eq!(txn.prewrite(10, both()).await, [], "prewrite should be idempotent");
    // The lock blocks reads at later timestamps, but not reads at earlier timestamps.
    let locked = txn.get(11, "a").await.error.unwrap().locked.unwrap();
    assert_eq!((locked.lock_version, &locked.primary_lock[..]), (10, &b"a"[..]));
    assert!(txn.get(9, "a").await.not_found);
    let pairs = txn.scan(11).await;
    assert!(pairs.len() == 2 && pairs.iter().all(|pair| pair.error.is_some()), "{pairs:?}");
    assert_eq!(txn.commit(10, 20, &["a", "b"]).await.error, None);
    assert_eq!(txn.commit(10, 20, &["a", "b"]).await.error, None, "commit should be idempotent");
    assert_eq!(txn.get(20, "a").await.value, "1");
    assert!(txn.get(19, "a").await.not_found);
    assert_eq!(txn.scan(u64::MAX).await.len(), 2);

    let conflict = txn.prewrite(15, vec![mutation(Op::Put, "a", "x")]).await;
    let conflict = conflict[0].conflict.as_ref().unwrap();
    assert_eq!((conflict.start_ts, conflict.conflict_commit_ts), (15, 20));
    assert_eq!(txn.prewrite(30, vec![mutation(Op::Del, "a", "")]).await, []);
    assert_eq!(txn.commit(30, 31, &["a"]).await.error, None);
    assert!(txn.get(31, "a").await.not_found);
    assert_eq!(txn.get(30, "a").await.value, "1");
    // Committing a key that was never prewritten fails.
    let missing = txn.commit(40, 41, &["c"]).await.error.unwrap();
    assert!(missing.txn_lock_not_found.is_some() && !missing.retryable.is_empty());
}

#[tokio::test]
async fn reads_return_commit_ts_on_request() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    txn.put(10, 20, &["a", "b"], "1").await;
    assert_eq!(txn.get(30, "a").await.commit_ts, 0);
    let request = |context: &kvrpcpb::Context, key: &'static str| GetRequest {
        context: Some(context.clone()),
        key: key.into(),
        version: 50,
        need_commit_ts: true,
    };
    let found = txn.client.kv_get(request(&txn.context, "a")).await.unwrap().into_inner();
    assert_eq!((&found.value[..], found.commit_ts), (&b"1"[..], 20));
    let batch = kvrpcpb::BatchGetRequest {
        context: Some(txn.context.clone()),
        keys: vec!["a".into(), "b".into(), "c".into()],
        version: 50,
        need_commit_ts: true,
    };
    let found = txn.client.kv_batch_get(batch).await.unwrap().into_inner().pairs;
    assert_eq!(found.iter().map(|pair| pair.commit_ts).collect::<Vec<_>>(), [20, 20]);

    // A lock has no commit timestamp. A read with `need_commit_ts` is therefore blocked by the
    // lock, even if the client knows that the transaction has committed.
    assert_eq!(txn.prewrite(40, vec![mutation(Op::Put, "a", "2")]).await, []);
    let context = kvrpcpb::Context { committed_locks: vec![40], ..txn.context.clone() };
    let found = txn.client.kv_get(request(&context, "a")).await.unwrap().into_inner();
    assert!(found.error.unwrap().locked.is_some());
    let without = GetRequest { need_commit_ts: false, ..request(&context, "a") };
    assert_eq!(txn.client.kv_get(without).await.unwrap().into_inner().value, "2");
}

#[tokio::test]
async fn batch_of_one_key_has_the_same_pairs_as_a_longer_batch() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    txn.put(10, 20, &["found"], "1").await;
    assert_eq!(txn.prewrite(30, vec![mutation(Op::Put, "locked", "2")]).await, []);

    let mut get = async |keys: &[&'static str]| {
        let batch = kvrpcpb::BatchGetRequest {
            context: Some(txn.context.clone()),
            keys: keys.iter().map(|key| (*key).into()).collect(),
            version: 50,
            need_commit_ts: true,
        };
        txn.client.kv_batch_get(batch).await.unwrap().into_inner()
    };
    for (key, pairs) in [("found", 1), ("locked", 1), ("missing", 0)] {
        let alone = get(&[key]).await;
        assert_eq!((&alone.error, alone.pairs.len()), (&None, pairs), "{key}");
        assert_eq!(alone.pairs, get(&[key, "other"]).await.pairs);
    }
}

#[tokio::test]
async fn mismatched_cluster_id_aborts_request() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    txn.context.cluster_id = server.ready().cluster_id.0;
    txn.put(10, 20, &["a"], "1").await;
    txn.context.cluster_id = 1;
    let rejected = txn.prewrite(30, vec![mutation(Op::Put, "a", "2")]).await;
    assert!(rejected[0].abort.contains("[TK3002]"), "{rejected:?}");
    assert!(txn.get(40, "a").await.error.unwrap().abort.contains("for cluster 1"));
    let everything = kvrpcpb::UnsafeDestroyRangeRequest {
        context: Some(txn.context.clone()),
        ..Default::default()
    };
    let rejected = txn.client.unsafe_destroy_range(everything).await.unwrap().into_inner();
    assert!(rejected.error.contains("[TK3002]"), "{rejected:?}");
    txn.context.cluster_id = 0;
    assert_eq!(txn.get(40, "a").await.value, "1");
}

#[tokio::test]
async fn resolves_locks_of_abandoned_transaction() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, &key::encode(b"a")).await;
    let mut txn = Txn { client: tikv(&server).await, context: context.clone() };
    let start = 100 << 18;
    assert_eq!(
        txn.prewrite(start, vec![mutation(Op::Put, "a", "1"), mutation(Op::Put, "b", "2")]).await,
        []
    );

    let status = |current_ts| CheckTxnStatusRequest {
        context: Some(context.clone()),
        primary_key: "a".into(),
        lock_ts: start,
        current_ts,
        rollback_if_not_exist: true,
        ..CheckTxnStatusRequest::default()
    };
    let alive = txn.client.kv_check_txn_status(status(101 << 18)).await.unwrap().into_inner();
    assert_eq!((alive.lock_ttl, alive.action()), (3000, kvrpcpb::Action::NoAction));
    let expired = txn.client.kv_check_txn_status(status(5000 << 18)).await.unwrap().into_inner();
    assert_eq!((expired.lock_ttl, expired.action()), (0, kvrpcpb::Action::TtlExpireRollback));

    let scan = || ScanLockRequest {
        context: Some(context.clone()),
        max_version: u64::MAX,
        ..ScanLockRequest::default()
    };
    let locks = txn.client.kv_scan_lock(scan()).await.unwrap().into_inner().locks;
    assert_eq!(locks.iter().map(|lock| &lock.key[..]).collect::<Vec<_>>(), [b"b"]);

    let resolve = wire::resolve_lock(Some(context.clone()), start, 0);
    let resolved = txn.client.kv_resolve_lock(resolve).await.unwrap().into_inner();
    assert_eq!((resolved.region_error, resolved.error), (None, None));
    assert!(txn.client.kv_scan_lock(scan()).await.unwrap().into_inner().locks.is_empty());
    assert!(txn.get(5001 << 18, "b").await.not_found);

    // A prewrite that arrives after the rollback is rejected.
    let late = txn.prewrite(start, vec![mutation(Op::Put, "a", "1")]).await;
    assert!(late[0].conflict.is_some(), "{late:?}");
}

#[tokio::test]
async fn one_pc_and_async_commit_ts_exceed_prior_reads() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, &key::encode(b"a")).await;
    let mut txn = Txn { client: tikv(&server).await, context: context.clone() };

    let read_at = wire::compose_ts(&lookup(&server).await.min_ts().await);
    assert!(txn.get(read_at, "a").await.not_found);

    let request = |key: &'static str, try_one_pc| PrewriteRequest {
        use_async_commit: true,
        try_one_pc,
        ..wire::prewrite(Some(context.clone()), 10, vec![mutation(Op::Put, key, "1")])
    };
    let one_pc = txn.client.kv_prewrite(request("a", true)).await.unwrap().into_inner();
    assert!(one_pc.errors.is_empty() && read_at < one_pc.one_pc_commit_ts, "{one_pc:?}");
    assert!(txn.get(read_at, "a").await.not_found);
    assert_eq!(txn.get(one_pc.one_pc_commit_ts, "a").await.value, "1");

    let asynchronous = txn.client.kv_prewrite(request("b", false)).await.unwrap().into_inner();
    assert!(read_at < asynchronous.min_commit_ts, "{asynchronous:?}");
    let at = asynchronous.min_commit_ts;
    assert_eq!(txn.commit(10, at, &["b"]).await.error, None);
    assert_eq!(txn.get(at, "b").await.value, "1");
}

#[tokio::test]
async fn raw_cluster_rejects_transactions() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, b"").await;
    let mut client = tikv(&server).await;
    let put = wire::raw_put(Some(context.clone()), "k".into(), "v".into());
    for cf in ["default", "lock", "write"] {
        let put = kvrpcpb::RawPutRequest { cf: cf.into(), ..put.clone() };
        assert_eq!(client.raw_put(put).await.unwrap().into_inner().error, "");
    }

    let mut txn = Txn { client, context };
    let rejected = txn.prewrite(10, vec![mutation(Op::Put, "a", "1")]).await;
    assert!(rejected[0].abort.contains("raw data"), "{rejected:?}");

    // Raw data in the lock and write column families is not misread as MVCC records, and remains
    // readable.
    let scanned = txn.scan(u64::MAX).await;
    let message = &scanned[0].error.as_ref().unwrap().abort;
    assert!(message.contains("raw data"), "{scanned:?}");
    let context = Some(txn.context.clone());
    let get = wire::raw_get(context, "k".into());
    assert_eq!(txn.client.raw_get(get).await.unwrap().into_inner().value, "v");
}

#[tokio::test]
async fn tinykv_course_service_uses_its_own_enum_values() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, &key::encode(b"a")).await;
    let mut client = TinyKvClient::new(dial(server.ready().store()).await);

    // Op 3 means Lock in the TinyKV course's protocol, but Rollback in TiKV's.
    let prewrite = wire::prewrite(
        Some(context.clone()),
        10,
        vec![Mutation { op: 3, key: "a".into(), ..Mutation::default() }],
    );
    assert!(client.kv_prewrite(prewrite).await.unwrap().into_inner().errors.is_empty());

    let status = kvrpc::CheckTxnStatusRequest {
        context: Some(context),
        primary_key: "z".into(),
        lock_ts: 50,
        current_ts: 60,
    };
    let status = client.kv_check_txn_status(status).await.unwrap().into_inner();
    assert_eq!(status.action(), kvrpcpb::Action::LockNotExistRollback);
}

#[tokio::test]
async fn commit_without_prewrite_fails_unless_course_compat_is_set() {
    for compat in [false, true] {
        let server =
            cluster_with(ApiMode::V1, |config| config.compat.tinykv_commit_missing = compat).await;
        let context = context(&server, &key::encode(b"a")).await;
        let commit = wire::commit(Some(context.clone()), 10, 11, vec!["a".into()]);

        let mut course = TinyKvClient::new(dial(server.ready().store()).await);
        let response = course.kv_commit(commit.clone()).await.unwrap().into_inner();
        assert_eq!((response.error.is_none(), response.region_error), (compat, None));

        let response = tikv(&server).await.kv_commit(commit).await.unwrap().into_inner();
        let error = response.error.expect("the compat setting should not affect the TiKV service");
        assert!(error.txn_lock_not_found.is_some() && !error.retryable.is_empty(), "{error:?}");

        // Nothing was written, with or without the compat setting.
        let mut txn = Txn { client: tikv(&server).await, context };
        assert!(txn.get(u64::MAX, "a").await.not_found);
    }
}

#[tokio::test]
async fn rejects_prewrite_exceeding_raft_entry_size() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    let put = |number: u32| Mutation {
        key: number.to_be_bytes().to_vec().into(),
        ..mutation(Op::Put, "", "v")
    };

    // The request is only 1.5 MiB, but each of the 100,000 locks repeats the 8 KiB primary key. The
    // Raft entry would be about 800 MiB.
    let request = PrewriteRequest {
        primary_lock: vec![0; 8 << 10].into(),
        lock_ttl: 0,
        ..wire::prewrite(Some(txn.context.clone()), 10, (0..100_000).map(put).collect())
    };

    let response = txn.client.kv_prewrite(request).await.unwrap().into_inner();
    let rejected = response.region_error.unwrap().raft_entry_too_large.unwrap();
    assert!(rejected.entry_size > 100_000 * (8 << 10), "{rejected:?}");
    txn.put(10, 20, &["a"], "1").await;
}
