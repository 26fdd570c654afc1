//! Tests that short reads run inline on the connection's thread, and that long reads move to the
//! read pool.

use proto::kvrpcpb::{
    BatchGetRequest, KvPair, Op, RawBatchDeleteRequest, RawBatchPutRequest, RawScanRequest,
    ScanRequest,
};
use server::config::EngineKind;
use testkit::eventually;
use testkit::wire::{self, Txn};
use types::{ApiMode, Bytes, parse::ByteSize};

use crate::common::{cluster, cluster_with, context, metric, tikv, txn_at};

/// The metric that counts reads executed in the read pool.
const READ_POOL_READS: &str = "tinykv_read_pool_wait_seconds_count";

fn key(number: usize) -> Bytes {
    format!("key{number:05}").into()
}

/// Applies `op` to the first `count` keys in one transaction.
async fn write(txn: &mut Txn, start_ts: u64, op: Op, count: usize) {
    let keys: Vec<Bytes> = (0..count).map(key).collect();
    let change = |key: &Bytes| wire::key_op(op, key.clone());
    assert_eq!(txn.prewrite(start_ts, keys.iter().map(change).collect()).await, []);
    let commit = wire::commit(Some(txn.context.clone()), start_ts, start_ts + 1, keys);
    assert_eq!(txn.client.kv_commit(commit).await.unwrap().into_inner().error, None);
}

#[tokio::test]
async fn scan_over_many_deleted_keys_moves_to_read_pool() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"key").await;
    write(&mut txn, 10, Op::Put, 5).await;
    assert_eq!(txn.scan(11).await.len(), 5);
    assert_eq!(
        metric(&server, READ_POOL_READS).await,
        0.0,
        "a short scan should run inline regardless of its limit"
    );
    write(&mut txn, 20, Op::Put, 3000).await;
    write(&mut txn, 30, Op::Del, 2995).await;
    assert_eq!(txn.scan(31).await.len(), 5);
    assert_eq!(
        metric(&server, READ_POOL_READS).await,
        1.0,
        "the first scan should run in the read pool, and the second should skip the deleted keys"
    );
}

#[tokio::test]
async fn raw_scan_moves_to_read_pool_for_many_keys_or_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let server = cluster_with(ApiMode::V1, |config| {
        config.storage.engine = EngineKind::Lsm;
        config.node.data_dir = dir.path().to_owned();
    })
    .await;
    let context = Some(context(&server, b"key").await);
    let mut client = tikv(&server).await;
    let pair = |number| KvPair { key: key(number), value: key(number), ..KvPair::default() };
    let put = RawBatchPutRequest {
        context: context.clone(),
        pairs: (0..3000).map(pair).collect(),
        ..RawBatchPutRequest::default()
    };
    assert_eq!(client.raw_batch_put(put).await.unwrap().into_inner().error, "");
    let scan = |limit| RawScanRequest {
        context: context.clone(),
        start_key: key(0),
        limit,
        ..RawScanRequest::default()
    };
    let few = client.raw_scan(scan(100)).await.unwrap().into_inner().kvs;
    assert_eq!(metric(&server, READ_POOL_READS).await, 0.0);
    let many = client.raw_scan(scan(1000)).await.unwrap().into_inner().kvs;
    assert_eq!(metric(&server, READ_POOL_READS).await, 1.0);
    assert_eq!((few.len(), many.len(), &few[..]), (100, 1000, &many[..100]));

    let delete = RawBatchDeleteRequest {
        context: context.clone(),
        keys: (0..2990).map(key).collect(),
        ..RawBatchDeleteRequest::default()
    };
    assert_eq!(client.raw_batch_delete(delete).await.unwrap().into_inner().error, "");
    let last = client.raw_scan(scan(5)).await.unwrap().into_inner().kvs;
    assert_eq!((last.len(), &last[0].key), (5, &key(2990)));
    assert_eq!(metric(&server, READ_POOL_READS).await, 2.0);
}

#[tokio::test]
async fn responses_share_memory_quota_and_oversized_ones_are_rejected() {
    const VALUE: usize = 100 << 10;
    let server = cluster_with(ApiMode::V1, |config| {
        config.server.end_point_memory_quota = ByteSize::mib(1);
    })
    .await;

    let mut txn = txn_at(&server, b"key").await;
    let value = Bytes::from(vec![b'v'; VALUE]);
    let put = |number| wire::put(key(number), value.clone());
    for number in 0..12 {
        assert_eq!(txn.prewrite(10, vec![put(number)]).await, []);
        let commit = wire::commit(Some(txn.context.clone()), 10, 20, vec![key(number)]);
        assert_eq!(txn.client.kv_commit(commit).await.unwrap().into_inner().error, None);
    }

    // Together, these responses are more than twenty times as large as the memory quota.
    let tasks = (0..32).map(|_| {
        let mut client = txn.client.clone();
        let context = Some(txn.context.clone());
        tokio::spawn(async move {
            let scan = ScanRequest {
                context: context.clone(),
                limit: 8,
                version: 30,
                ..ScanRequest::default()
            };
            let scanned = client.kv_scan(scan).await.unwrap().into_inner();
            assert_eq!((scanned.region_error, scanned.pairs.len()), (None, 8));

            let keys = (0..8).map(key).collect();
            let batch = BatchGetRequest {
                context: context.clone(),
                keys,
                version: 30,
                ..BatchGetRequest::default()
            };
            let got = client.kv_batch_get(batch).await.unwrap().into_inner();
            assert_eq!((got.region_error, got.pairs.len()), (None, 8));

            let get = wire::get(context, key(9), 30);
            let got = client.kv_get(get).await.unwrap().into_inner();
            assert_eq!((got.region_error, got.value.len()), (None, VALUE));
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }

    let context = Some(txn.context.clone());
    let scan = ScanRequest { context, limit: 12, version: 30, ..ScanRequest::default() };
    let rejected = txn.client.kv_scan(scan).await.unwrap().into_inner();
    let message = rejected.error.unwrap().abort;
    assert!(message.contains("end-point-memory-quota"), "{message}");
}

#[tokio::test]
async fn responses_above_the_default_quota_take_turns() {
    // The quota is 25 MiB, and each response has 70 MiB.
    let server = cluster_with(ApiMode::V1, |config| {
        config.memory.limit = ByteSize::mib(256);
        config.split.byte_threshold = ByteSize(0);
    })
    .await;
    let mut txn = txn_at(&server, b"key").await;
    let context = Some(txn.context.clone());
    let keys: Vec<Bytes> = (0..70).map(key).collect();

    // The Raft log is smaller than the data, so the store can be busy until it truncates the log.
    let is_served = |error: &Option<Box<proto::errorpb::Error>>| {
        assert!(error.as_ref().is_none_or(|it| it.server_is_busy.is_some()), "{error:?}");
        error.is_none()
    };
    for key in &keys {
        let put = wire::put(key.clone(), vec![7; 1 << 20].into());
        let prewrite = wire::prewrite(context.clone(), 10, vec![put]);
        let send = async || txn.client.kv_prewrite(prewrite.clone()).await.unwrap().into_inner();
        let response = eventually("the prewrite is served", send, |it| is_served(&it.region_error));
        assert_eq!(response.await.errors, []);

        let commit = wire::commit(context.clone(), 10, 20, vec![key.clone()]);
        let send = async || txn.client.kv_commit(commit.clone()).await.unwrap().into_inner();
        let response = eventually("the commit is served", send, |it| is_served(&it.region_error));
        assert_eq!(response.await.error, None);
    }

    let mut lock = wire::pessimistic_lock(context.clone(), 40, key(0));
    lock.mutations =
        keys.iter().map(|key| wire::key_op(Op::PessimisticLock, key.clone())).collect();
    lock.return_values = true;
    let scan =
        ScanRequest { context: context.clone(), limit: 99, version: 30, ..Default::default() };
    let get = BatchGetRequest { context, keys, version: 30, ..Default::default() };

    let [mut scanner, mut getter, mut locker] =
        [(); 3].map(|()| txn.client.clone().max_decoding_message_size(usize::MAX));
    let (scanned, got, locked) = tokio::join!(
        scanner.kv_scan(scan),
        getter.kv_batch_get(get),
        locker.kv_pessimistic_lock(lock)
    );
    assert_eq!(scanned.unwrap().get_ref().pairs.len(), 70);
    assert_eq!(got.unwrap().get_ref().pairs.len(), 70);
    assert_eq!(locked.unwrap().get_ref().values.len(), 70);
}
