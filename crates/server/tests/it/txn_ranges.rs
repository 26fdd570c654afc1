//! End-to-end tests of range operations: `KvDeleteRange`, `UnsafeDestroyRange` and `SplitRegion`.

use proto::{
    kvrpcpb::{
        self, DeleteRangeRequest, Op, SplitRegionRequest, SplitRegionResponse,
        UnsafeDestroyRangeRequest,
    },
    tikvpb::{
        batch_commands_request::request::Cmd, batch_commands_response::response::Cmd as Reply,
    },
};
use testkit::{WithDeadline, eventually};
use testkit::{
    patient,
    wire::{self, mutation},
};
use types::{ApiMode, Code, KeyRange, key, limits};

use crate::common::{cluster, context, metric, tikv, txn_at};

#[tokio::test]
async fn delete_range_removes_versions_and_locks() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    txn.put(10, 11, &["a", "b", "c"], "old").await;
    txn.put(20, 21, &["a", "b", "c"], "new").await;
    assert_eq!(txn.prewrite(30, vec![mutation(Op::Put, "bb", "1")]).await, []);
    let context = txn.context.clone();
    let range = |start: &'static str, end: &'static str| DeleteRangeRequest {
        context: Some(context.clone()),
        start_key: start.into(),
        end_key: end.into(),
        ..DeleteRangeRequest::default()
    };
    let notify_only = DeleteRangeRequest { notify_only: true, ..range("", "") };
    let response = txn.client.kv_delete_range(notify_only).await.unwrap().into_inner();
    assert_eq!((&response.error[..], response.region_error), ("", None));
    let response = txn.client.kv_delete_range(range("b", "c")).await.unwrap().into_inner();
    assert_eq!((&response.error[..], response.region_error), ("", None));
    for (version, value) in [(11, "old"), (21, "new")] {
        let pairs = txn.scan(version).await;
        let found: Vec<_> = pairs.iter().map(|pair| (&pair.key[..], &pair.value[..])).collect();
        assert_eq!(found, [(&b"a"[..], value.as_bytes()), (b"c", value.as_bytes())]);
    }
    assert!(txn.get(100, "bb").await.not_found, "the lock in the deleted range should be removed");

    // Delete all keys, this time through `BatchCommands`.
    let batch = wire::batch(7, Cmd::DeleteRange(range("", "")));
    let mut responses =
        txn.client.batch_commands(tokio_stream::iter([batch])).await.unwrap().into_inner();
    let response = responses.message().with_deadline().await.unwrap().unwrap();
    assert_eq!(response.request_ids, [7]);
    let Some(Reply::DeleteRange(response)) = &response.responses[0].cmd else {
        panic!("unexpected response: {response:?}")
    };
    assert_eq!((&response.error[..], response.region_error.as_ref()), ("", None));
    assert!(txn.scan(100).await.is_empty());
}

#[tokio::test]
async fn destroy_range_removes_versions_and_locks() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    txn.put(10, 11, &["a", "b"], "1").await;
    assert_eq!(txn.prewrite(30, vec![mutation(Op::Put, "b", "2")]).await, []);
    let destroy = UnsafeDestroyRangeRequest {
        start_key: "b".into(),
        end_key: "c".into(),
        ..UnsafeDestroyRangeRequest::default()
    };
    let response = txn.client.unsafe_destroy_range(destroy).await.unwrap().into_inner();
    assert_eq!((&response.error[..], response.region_error), ("", None));
    assert_eq!(txn.scan(100).await.len(), 1);
}

/// Returns the start key of each region, decoded to a user key.
fn starts(response: &SplitRegionResponse) -> Vec<Vec<u8>> {
    let start = |region: &proto::metapb::Region| {
        if region.start_key.is_empty() {
            Vec::new()
        } else {
            key::decode_exact(&region.start_key)
                .expect("start key should be an encoded transactional key")
        }
    };
    response.regions.iter().map(start).collect()
}

#[tokio::test]
async fn splits_region_at_user_keys() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    txn.put(10, 11, &["a", "m", "z"], "1").await;
    let split = |context: &kvrpcpb::Context, keys: &[&'static str]| SplitRegionRequest {
        context: Some(context.clone()),
        split_keys: keys.iter().map(|key| (*key).into()).collect(),
        ..SplitRegionRequest::default()
    };
    let before = txn.context.clone();
    let response =
        txn.client.split_region(split(&before, &["x", "m", "x"])).await.unwrap().into_inner();
    assert_eq!((response.region_error.as_ref(), response.errors.len()), (None, 0));
    assert_eq!(starts(&response), [&b""[..], b"m", b"x"]);
    assert_eq!(
        (&response.left, &response.right),
        (&None, &None),
        "left and right should be unset for a three-way split"
    );
    let version = |region: &proto::metapb::Region| region.region_epoch.unwrap().version;
    assert!(response.regions.iter().all(|region| version(region) == 3), "{response:?}");
    assert_eq!(response.regions[0].id, before.region_id);

    // A request with the old epoch gets all three regions in the error. The scheduler also knows
    // about the new regions.
    let stale = txn.client.split_region(split(&before, &["b"])).await.unwrap().into_inner();
    let current = stale.region_error.unwrap().epoch_not_match.unwrap().current_regions;
    assert_eq!(current.len(), 3);
    let mut last = txn_at(&server, b"z").await;
    assert_eq!(last.context.region_id, response.regions[2].id);
    let region_error = async || {
        last = txn_at(&server, b"z").await;
        last.get(11, "z").await.region_error
    };
    eventually("the new region serves reads", region_error, Option::is_none).await;
    assert_eq!(last.get(11, "z").await.value, "1");

    // Use the deprecated `split_key` field. A two-way split also sets `left` and `right`. Splitting
    // at a region's start key is a no-op.
    let old = SplitRegionRequest {
        context: Some(last.context.clone()),
        split_key: "y".into(),
        ..SplitRegionRequest::default()
    };
    let two = last.client.split_region(old).await.unwrap().into_inner();
    assert_eq!(starts(&two), [&b"x"[..], b"y"]);
    assert_eq!(two.left.as_ref(), Some(&two.regions[0]));
    assert_eq!(two.right.as_ref(), Some(&two.regions[1]));
    let mut context = context(&server, &key::encode(b"x")).await;
    context.region_epoch = two.regions[0].region_epoch;
    let same = last.client.split_region(split(&context, &["x"])).await.unwrap().into_inner();
    assert_eq!(same.regions, [two.regions[0].clone()]);
    let outside = last.client.split_region(split(&context, &["a"])).await.unwrap().into_inner();
    assert!(outside.region_error.unwrap().key_not_in_region.is_some());
    let empty = last.client.split_region(split(&context, &[])).await.unwrap().into_inner();
    assert!(empty.errors[0].abort.contains("empty key"), "{empty:?}");
    // An oversized split key is rejected. It would become a region's start key, and requests that
    // start at that key would then be rejected as too large.
    let long = SplitRegionRequest {
        split_keys: vec![vec![b'x'; limits::KEY_BYTES_MAX + 1].into()],
        ..split(&context, &[])
    };
    let long = last.client.split_region(long).await.unwrap().into_inner();
    assert!(long.errors[0].abort.contains(Code::KeyTooLarge.entry().code), "{long:?}");

    let delete = DeleteRangeRequest {
        context: Some(context),
        start_key: "x".into(),
        end_key: "z".into(),
        ..DeleteRangeRequest::default()
    };
    let beyond = last.client.kv_delete_range(delete).await.unwrap().into_inner();
    assert!(beyond.region_error.unwrap().key_not_in_region.is_some());
}

#[tokio::test]
async fn raw_split_keys_use_stored_encoding() {
    for (api, stored) in
        [(ApiMode::V1, &b"r\0\0\0m"[..]), (ApiMode::V2, &b"r\0\0\0m\0\0\0\xfc"[..])]
    {
        let server = cluster(api).await;
        let at = if api == ApiMode::V1 { b"r".to_vec() } else { key::encode(b"r\0\0\0a").to_vec() };
        let mut context = context(&server, &at).await;
        if api == ApiMode::V2 {
            context.api_version = kvrpcpb::ApiVersion::V2.into();
        }

        let split = SplitRegionRequest {
            context: Some(context),
            split_keys: vec![b"r\0\0\0m"[..].into()],
            is_raw_kv: true,
            ..SplitRegionRequest::default()
        };
        let response = tikv(&server).await.split_region(split).await.unwrap().into_inner();
        assert_eq!((response.region_error.as_ref(), response.errors.len()), (None, 0));
        assert_eq!(response.regions[1].start_key, stored);
    }
}

#[tokio::test]
async fn raw_scan_continues_past_longest_encoded_split_key() {
    let server = cluster(ApiMode::V1).await;
    let split = SplitRegionRequest {
        context: Some(context(&server, b"m").await),
        split_keys: vec![vec![b'm'; limits::KEY_BYTES_MAX].into()],
        ..SplitRegionRequest::default()
    };
    let response = tikv(&server).await.split_region(split).await.unwrap().into_inner();
    assert!(response.regions[1].start_key.len() > limits::KEY_BYTES_MAX);

    let endpoints = [server.ready().scheduler.unwrap().to_string()];
    let raw = patient::connect(endpoints).await.raw();
    for key in ["a", "z"] {
        raw.put(key, "v").await.unwrap();
    }
    for direction in [client::Direction::Forward, client::Direction::Reverse] {
        assert_eq!(raw.scan_with(KeyRange::all(), 9, direction, true).await.unwrap().len(), 2);
    }

    raw.delete_range(KeyRange::new("a", "zz")).await.unwrap();
    assert_eq!(raw.get("z").await.unwrap(), None);
}

#[tokio::test]
async fn transactional_cluster_encodes_split_keys_despite_raw_flag() {
    let server = cluster(ApiMode::V1).await;
    txn_at(&server, b"a").await.put(10, 11, &["a"], "v").await;
    let split = SplitRegionRequest {
        context: Some(context(&server, b"m").await),
        split_keys: vec!["m".into()],
        is_raw_kv: true,
        ..SplitRegionRequest::default()
    };
    let response = tikv(&server).await.split_region(split).await.unwrap().into_inner();
    assert_eq!(response.regions[1].start_key, key::encode(b"m"));
}

#[tokio::test]
async fn delete_range_needs_few_raft_entries() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    let client = patient::connect([server.ready().scheduler.unwrap().to_string()]).await;
    let mut load = client.txn().begin().await.unwrap();
    for number in 0..8000 {
        load.put(format!("k{number}"), "v").await.unwrap();
    }
    load.commit().await.unwrap();
    assert_eq!(
        client.txn().begin().await.unwrap().scan(KeyRange::all(), 9000).await.unwrap().len(),
        8000
    );

    let commands = || metric(&server, "tinykv_storage_commands_total");
    let before = commands().await;
    let request = DeleteRangeRequest { context: Some(txn.context.clone()), ..Default::default() };
    txn.client.kv_delete_range(request).await.unwrap();
    assert!(commands().await - before < 16.0);
    assert!(txn.scan(u64::MAX).await.is_empty());
}
