//! End-to-end tests of the coprocessor cache, in which the test takes TiDB's part. The `storage`
//! crate tests that each kind of change yields a new data version.

use std::time::Duration;

use proto::tipb::{Expr, ExprType, FieldType, Projection, ScalarFuncSig};
use storage::GcPass;
use types::TimeStamp;

use super::*;
use crate::{
    common::now,
    txn_replicas::{start_three_replicas, transfer},
};

impl Table {
    /// Returns a request for all rows, with the cache enabled.
    fn scan(&self, start_ts: u64) -> Request {
        Request { is_cache_enabled: true, ..self.request(start_ts, vec![rows(0, 99)]) }
    }

    /// Repeats `request` with the latest version until it hits, and returns the hit. A background
    /// entry, such as a log compaction, can cause a miss at any time.
    async fn hit(&mut self, mut request: Request) -> Response {
        let send = async || {
            let response = self.send(request.clone()).await;
            request.cache_if_match_version = response.cache_last_version;
            response
        };
        eventually("the request hits the cache", send, |response| response.is_cache_hit).await
    }

    /// Scans all rows with the version of `cached`.
    async fn rescan(&mut self, start_ts: u64, cached: &Response) -> Response {
        let request =
            Request { cache_if_match_version: cached.cache_last_version, ..self.scan(start_ts) };
        let send = async || self.send(request.clone()).await;
        eventually("the region serves reads", send, |got| got.region_error.is_none()).await
    }

    async fn is_cacheable(&mut self, request: Request) -> bool {
        let response = self.send(request).await;
        assert!(!response.data.is_empty(), "{response:?}");
        assert_eq!(response.can_be_cached, response.cache_last_version != 0);
        response.can_be_cached
    }

    /// Returns a request that deletes a row with 1PC.
    fn deletion(&self, start_version: u64, handle: i64) -> kvrpcpb::PrewriteRequest {
        kvrpcpb::PrewriteRequest {
            try_one_pc: true,
            lock_ttl: 0,
            ..wire::prewrite(
                Some(self.txn.context.clone()),
                start_version,
                vec![wire::key_op(Op::Del, row(handle))],
            )
        }
    }

    /// Destroys the first row on one store.
    async fn destroy_first_row(&mut self) {
        let request = kvrpcpb::UnsafeDestroyRangeRequest {
            context: None,
            start_key: row(0),
            end_key: row(1),
        };
        let response = self.txn.client.unsafe_destroy_range(request).await.unwrap();
        assert_eq!(response.into_inner().error, "");
    }
}

#[tokio::test]
async fn hit_skips_the_scan_until_the_rows_change() {
    let mut table = Table::with(0..3, |_| {}).await;
    table.txn.context.record_scan_stat = true;
    let cached = table.hit(table.scan(20)).await;
    let scan = cached.exec_details_v2.clone().unwrap().scan_detail_v2.unwrap();
    assert_eq!((cached.data.len(), scan.total_versions), (0, 0));

    table.prewrite(30, 2..3, Op::Del).await;
    assert!(table.rescan(40, &cached).await.locked.is_some());
    table.commit(30, 31, 2..3).await;
    assert_eq!(handles(&table.rescan(40, &cached).await), [0, 1]);
    assert!(!table.is_cacheable(table.scan(30)).await);

    let cached = table.hit(table.scan(40)).await;
    table.destroy_first_row().await;
    assert_eq!(handles(&table.rescan(40, &cached).await), [1]);

    let server = &table.server;
    assert_eq!(metric(server, "tinykv_coprocessor_cache_hits_total").await, 2.0);
    assert_eq!(metric(server, "tinykv_coprocessor_cache_uncacheable_total").await, 1.0);
    assert!(metric(server, "tinykv_coprocessor_cache_misses_total").await >= 5.0);
}

/// tikv#6690: the response to an old read was reused for a read that should see newer rows.
#[tokio::test]
async fn response_that_has_passed_newer_data_is_not_cacheable() {
    let mut table = Table::with(0..9, |_| {}).await;
    table.prewrite(30, 2..4, Op::Del).await;
    table.commit(30, 31, 2..3).await;

    for isolation in [kvrpcpb::IsolationLevel::Si, kvrpcpb::IsolationLevel::Rc] {
        table.txn.context.set_isolation_level(isolation);
        for first in [rows(0, 3), rows(2, 3), rows(3, 5), rows(3, 4)] {
            let ranges = vec![first, rows(5, 6), rows(6, 9)];
            assert!(!table.is_cacheable(Request { ranges, ..table.scan(20) }).await);
        }

        let ranges = vec![rows(0, 2), rows(4, 5), rows(6, 9)];
        assert!(table.is_cacheable(Request { ranges, ..table.scan(20) }).await);
        assert!(table.is_cacheable(Request { paging_size: 1, ..table.scan(20) }).await);
    }
}

#[tokio::test]
async fn response_with_a_row_that_will_expire_is_not_cacheable() {
    let mut table = Table::with(0..3, |_| {}).await;
    let deadline = TimeStamp::compose(5, 0).0;
    let put = wire::put(row(1), vec![128, 0, 0, 0, 0, 0].into());
    let put = Mutation { tinykv_deadline: deadline, ..put };
    assert_eq!(table.txn.prewrite(20, vec![put]).await, []);
    table.commit(20, 21, 1..2).await;

    for ranges in [vec![rows(0, 3)], vec![rows(0, 1), rows(1, 2), rows(2, 3)]] {
        for (ts, expected) in [(30, &[0, 1, 2][..]), (deadline, &[0, 2]), (u64::MAX, &[0, 2])] {
            let response = table.send(Request { ranges: ranges.clone(), ..table.scan(ts) }).await;
            assert_eq!(handles(&response), expected);
            assert_eq!(response.can_be_cached, ts >= deadline);
        }
    }
}

#[tokio::test]
async fn only_repeatable_plans_are_cacheable() {
    const DATETIME: i32 = 12;
    const VARCHAR: i32 = 15;
    let mut table = Table::with(0..3, |_| {}).await;

    for (function, tp) in
        [(ScalarFuncSig::SysDateWithoutFsp, DATETIME), (ScalarFuncSig::Uuid, VARCHAR)]
    {
        let call = Expr {
            tp: Some(ExprType::ScalarFunc.into()),
            sig: Some(function.into()),
            field_type: Some(FieldType { tp: Some(tp), collate: Some(63), ..FieldType::default() }),
            ..Expr::default()
        };
        let mut plan = DagRequest::decode(plan()).unwrap();
        plan.executors.push(Executor {
            tp: Some(ExecType::TypeProjection.into()),
            projection: Some(Projection { exprs: vec![call] }),
            ..Executor::default()
        });
        let response =
            table.send(Request { data: plan.encode_to_vec().into(), ..table.scan(20) }).await;
        assert_eq!((&response.other_error[..], response.can_be_cached), ("", false));
        assert_eq!(SelectResponse::decode(response.data).unwrap().error, None);
    }

    assert!(!table.is_cacheable(Request { is_cache_enabled: false, ..table.scan(20) }).await);
    table.txn.context.request_source = client::wire::BACKUP_SOURCE.into();
    assert!(!table.is_cacheable(table.scan(20)).await);
}

/// tikv#13858: the version of a request does not apply to its tasks.
#[tokio::test]
async fn batched_task_runs_beside_a_hit() {
    let mut table = Table::with(0..3, |_| {}).await;
    let kvrpcpb::Context { region_id, region_epoch, peer, .. } = table.txn.context;
    let ranges = vec![rows(1, 9)];
    let task = StoreBatchTask { region_id, region_epoch, peer, ranges, ..Default::default() };

    let response = table.hit(Request { tasks: vec![task], ..table.scan(20) }).await;
    let data = response.batch_responses[0].data.clone();
    assert_eq!(handles(&Response { data, ..Response::default() }), [1, 2]);
}

#[tokio::test]
async fn one_phase_commit_lands_above_a_hit() {
    let no_resolved_ts =
        |config: &mut Config| config.resolved_ts.advance_ts_interval = Duration::ZERO;
    let mut table = Table::with(0..3, no_resolved_ts).await;
    // The first 1PC of a term raises `max_ts` by itself.
    table.txn.client.kv_prewrite(table.deletion(20, 0)).await.unwrap();
    let cached = table.hit(table.scan(now(&table.server).await)).await;

    let read_ts = now(&table.server).await;
    table.rescan(read_ts, &cached).await;
    let response = table.txn.client.kv_prewrite(table.deletion(30, 1)).await.unwrap();
    assert!(response.into_inner().one_pc_commit_ts > read_ts);
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_rows_match_a_scan_beside_one_phase_commits() {
    let mut table = Table::with(0..30, |_| {}).await;
    let mut cached = table.send(table.scan(20)).await;

    for handle in 0..30 {
        let mut client = table.txn.client.clone();
        let deletion = table.deletion(now(&table.server).await, handle);
        let read_ts = now(&table.server).await;
        let (written, response) =
            tokio::join!(client.kv_prewrite(deletion), table.rescan(read_ts, &cached));
        assert_ne!(written.unwrap().into_inner().one_pc_commit_ts, 0);

        let scanned = table.rescan(read_ts, &Response::default()).await;
        let served = if response.is_cache_hit { &cached } else { &response };
        assert_eq!(handles(served), handles(&scanned));
        cached = table.send(table.scan(now(&table.server).await)).await;
    }
}

#[tokio::test]
async fn safe_point_applies_to_an_unchanged_region() {
    // API v2 starts with several regions.
    let server = cluster_with(ApiMode::V2, |_| {}).await;
    let mut other = txn_at(&server, b"m").await;
    other.put(10, 11, &["m"], "old").await;
    other.put(12, 13, &["m"], "new").await;
    let txn = txn_at(&server, b"t").await;
    assert_ne!(txn.context.region_id, other.context.region_id);
    let mut table = Table::populate(Table { server, txn, keyspace: b"" }, 0..3).await;
    let cached = table.hit(table.scan(20)).await;

    let storage = table.server.storage().unwrap();
    let mut pass = GcPass::new(storage, TimeStamp(25));
    while !pass.is_finished() {
        pass.step(storage).await.unwrap();
    }
    let response = table.rescan(20, &cached).await;
    assert!(response.other_error.contains("safe point"), "{response:?}");
}

#[tokio::test]
async fn version_is_not_valid_in_another_keyspace() {
    let server = cluster_with(ApiMode::V2, |_| {}).await;
    let mut txn = txn_at(&server, b"x\0\0\x05").await;
    txn.context.api_version = kvrpcpb::ApiVersion::V2.into();
    let mut table = Table::populate(Table { server, txn, keyspace: b"x\0\0\x05" }, 0..3).await;
    let [filled, empty] = [5, 6].map(|id| {
        let key = |handle| [&[b'x', 0, 0, id], &row(handle)[..]].concat().into();
        Request { ranges: vec![KeyRange { start: key(0), end: key(9) }], ..table.scan(20) }
    });

    let cache_if_match_version = table.hit(empty).await.cache_last_version;
    assert_eq!(handles(&table.send(Request { cache_if_match_version, ..filled }).await), [0, 1, 2]);
}

/// A store that is restarted or restored can have other rows under the same IDs and log index.
#[tokio::test]
async fn version_does_not_outlive_its_store() {
    let mut before = Table::with(0..3, |_| {}).await;
    let cached = before.hit(before.scan(20)).await;

    let mut after = Table::with(1..3, |_| {}).await;
    assert_eq!(handles(&after.rescan(20, &cached).await), [1, 2]);
}

#[tokio::test]
async fn each_replica_validates_only_its_own_responses() {
    let (server, replicas) = start_three_replicas(Duration::from_millis(20)).await;
    let txn = txn_at(&server, b"t").await;
    let leader = txn.context.clone();
    let mut table = Table::populate(Table { server, txn, keyspace: b"" }, 0..3).await;
    let read_ts = now(&table.server).await;
    let from_leader = table.hit(table.scan(read_ts)).await;

    let followers = replicas.iter().filter(|replica| Some(replica.peer) != leader.peer);
    for (follower, is_stale_read) in followers.zip([true, false]) {
        let context = follower.read_context(&leader, is_stale_read).unwrap();
        table.txn = Txn { client: follower.client.clone(), context };
        assert_eq!(handles(&table.rescan(read_ts, &from_leader).await), [0, 1, 2]);

        let cached = table.hit(table.scan(read_ts)).await;
        table.destroy_first_row().await;
        assert_eq!(handles(&table.rescan(read_ts, &cached).await), [1, 2]);
    }

    transfer(&table.server, leader.region_id, table.txn.context.peer.unwrap().store_id).await;
    table.txn.context.replica_read = false;
    assert_eq!(handles(&table.rescan(read_ts, &from_leader).await), [1, 2]);
}
