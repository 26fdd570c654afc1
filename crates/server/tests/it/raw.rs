//! End-to-end tests of raw commands, sent as unary RPCs, in `BatchCommands`, and through the TinyKV
//! course's service.

use std::collections::BTreeMap;

use proto::{
    kvrpcpb::{
        self, KvPair, RawBatchPutRequest, RawCasRequest, RawDeleteRangeRequest, RawGetRequest,
        RawPutRequest, RawScanRequest,
    },
    tikvpb::{
        BatchCommandsEmptyRequest, BatchCommandsRequest,
        batch_commands_request::{Request, request::Cmd as Command},
        batch_commands_response::response::Cmd as Reply,
    },
    tinykv::kvrpc,
    tinykvpb::tiny_kv_client::TinyKvClient,
};
use server::Config;
use testkit::WithDeadline;
use testkit::wire;
use types::{ApiMode, Bytes, parse::ByteSize};

use crate::common::{cluster, cluster_with, context, dial, tikv};

fn put(context: &kvrpcpb::Context, key: &'static str, value: &'static str) -> RawPutRequest {
    wire::raw_put(Some(context.clone()), key.into(), value.into())
}

fn get(context: &kvrpcpb::Context, key: &'static str) -> RawGetRequest {
    wire::raw_get(Some(context.clone()), key.into())
}

#[tokio::test]
async fn unary_put_get_scan_and_cas() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, b"").await;
    let mut client = tikv(&server).await;
    for (key, value) in [("a", "1"), ("b", ""), ("c", "3")] {
        let response = client.raw_put(put(&context, key, value)).await.unwrap().into_inner();
        assert_eq!((response.region_error, response.error.as_str()), (None, ""));
    }
    assert_eq!(client.raw_get(get(&context, "a")).await.unwrap().into_inner().value, "1");
    let empty = client.raw_get(get(&context, "b")).await.unwrap().into_inner();
    assert_eq!(
        (empty.value.len(), empty.not_found),
        (0, false),
        "an empty value should be distinct from a missing key"
    );
    assert!(client.raw_get(get(&context, "x")).await.unwrap().into_inner().not_found);

    let scan = |reverse, start: &'static str, end: &'static str| RawScanRequest {
        context: Some(context.clone()),
        start_key: start.into(),
        end_key: end.into(),
        limit: 2,
        reverse,
        ..RawScanRequest::default()
    };
    let keys = |response: kvrpcpb::RawScanResponse| {
        response.kvs.into_iter().map(|pair| pair.key).collect::<Vec<_>>()
    };
    assert_eq!(keys(client.raw_scan(scan(false, "", "")).await.unwrap().into_inner()), ["a", "b"]);
    assert_eq!(keys(client.raw_scan(scan(true, "", "b")).await.unwrap().into_inner()), ["c", "b"]);

    let cas = |expected: Option<&'static str>, new: &'static str| RawCasRequest {
        context: Some(context.clone()),
        key: "a".into(),
        value: new.into(),
        previous_not_exist: expected.is_none(),
        previous_value: expected.unwrap_or_default().into(),
        ..RawCasRequest::default()
    };
    let failed_cas = client.raw_compare_and_swap(cas(None, "2")).await.unwrap().into_inner();
    assert!(!failed_cas.succeed && failed_cas.previous_value == "1");
    assert!(client.raw_compare_and_swap(cas(Some("1"), "2")).await.unwrap().into_inner().succeed);
    assert_eq!(client.raw_get(get(&context, "a")).await.unwrap().into_inner().value, "2");
}

#[tokio::test]
async fn batch_returns_one_response_per_command() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, b"").await;
    let mut client = tikv(&server).await;
    client.raw_put(put(&context, "k", "v")).await.unwrap();

    let commands = vec![
        Some(Command::RawGet(get(&context, "k"))),
        Some(Command::RawPut(put(&context, "p", "q"))),
        Some(Command::RawScan(RawScanRequest {
            context: Some(context.clone()),
            limit: 1000,
            ..RawScanRequest::default()
        })),
        Some(Command::Empty(BatchCommandsEmptyRequest { test_id: 7, delay_time: 0 })),
        Some(Command::Get(kvrpcpb::GetRequest::default())),
        None,
        Some(Command::FlashbackToVersion(kvrpcpb::FlashbackToVersionRequest::default())),
    ];
    let expected = commands.len();
    let ids: Vec<u64> = (100..100 + expected as u64).collect();
    let batch = BatchCommandsRequest {
        request_ids: ids.clone(),
        requests: commands.into_iter().map(|cmd| Request { cmd }).collect(),
        ..BatchCommandsRequest::default()
    };
    let mut responses =
        client.batch_commands(tokio_stream::iter([batch])).await.unwrap().into_inner();
    let mut replies = BTreeMap::new();
    while let Some(batch_response) = responses.message().with_deadline().await.unwrap() {
        assert_eq!(batch_response.request_ids.len(), batch_response.responses.len());
        for (id, response) in batch_response.request_ids.into_iter().zip(batch_response.responses) {
            assert!(
                replies.insert(id, response.cmd).is_none(),
                "duplicate response for request {id}"
            );
        }
    }
    assert_eq!(replies.keys().copied().collect::<Vec<_>>(), ids);
    assert!(
        matches!(&replies[&100], Some(Reply::RawGet(batch_response)) if batch_response.value == "v")
    );
    assert!(
        matches!(&replies[&101], Some(Reply::RawPut(batch_response)) if batch_response.error.is_empty())
    );
    assert!(
        matches!(&replies[&102], Some(Reply::RawScan(batch_response)) if !batch_response.kvs.is_empty())
    );
    assert!(
        matches!(&replies[&103], Some(Reply::Empty(batch_response)) if batch_response.test_id == 7)
    );
    assert!(
        matches!(&replies[&104], Some(Reply::Get(batch_response)) if batch_response.region_error.is_some())
    );
    assert_eq!(replies[&105], None, "an unknown command should get an empty response");
    let Some(Reply::FlashbackToVersion(rejected)) = &replies[&106] else {
        panic!("{:?}", replies[&106])
    };
    assert!(
        rejected.error.contains("commit_ts 0 is not above start_ts 0"),
        "an invalid command should be rejected in its own response type"
    );
    assert_eq!(client.raw_get(get(&context, "p")).await.unwrap().into_inner().value, "q");
}

#[tokio::test]
async fn batch_may_exceed_single_request_size_limit() {
    // With a lower memory limit, some of the requests would be rejected as busy.
    let high_memory = |config: &mut Config| config.memory.limit = ByteSize::gib(1);
    let server = cluster_with(ApiMode::V1, high_memory).await;
    let context = context(&server, b"").await;
    let mut client = tikv(&server).await;

    // Clients do not limit the total size of a batch.
    let value = Bytes::from(vec![7; 4 << 20]);
    let put = |key: &'static str| {
        let value = value.clone();
        Command::RawPut(RawPutRequest { value, ..put(&context, key, "") })
    };
    let batch = BatchCommandsRequest {
        request_ids: (0..5).collect(),
        requests: ["a", "b", "c", "d", "e"].map(|key| Request { cmd: Some(put(key)) }).into(),
        ..BatchCommandsRequest::default()
    };
    assert!(5 * value.len() > types::limits::MESSAGE_BYTES_MAX);

    let mut responses =
        client.batch_commands(tokio_stream::iter([batch])).await.unwrap().into_inner();
    let mut completed = 0;
    while let Some(batch_response) = responses.message().with_deadline().await.unwrap() {
        for response in batch_response.responses {
            assert_eq!(response.cmd, Some(Reply::RawPut(Default::default())));
            completed += 1;
        }
    }
    assert_eq!(completed, 5);
}

#[tokio::test]
async fn tinykv_course_service_shares_the_port() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, b"").await;
    let mut client = TinyKvClient::new(dial(server.ready().store()).await);
    client.raw_put(put(&context, "k", "v")).await.unwrap();
    assert_eq!(client.raw_get(get(&context, "k")).await.unwrap().into_inner().value, "v");

    let scan = kvrpc::RawScanRequest {
        context: Some(context),
        limit: 10,
        cf: "default".into(),
        start_key: "".into(),
    };
    let response = client.raw_scan(scan.clone()).await.unwrap().into_inner();
    assert_eq!((response.error.as_str(), response.kvs.len()), ("", 1));

    let response = client
        .raw_scan(kvrpc::RawScanRequest { cf: "nonsense".into(), ..scan })
        .await
        .unwrap()
        .into_inner();
    assert!(response.error.contains("TK4105") && response.kvs.is_empty(), "{response:?}");
}

#[tokio::test]
async fn course_requests_need_a_context_only_after_a_split() {
    let server = cluster(ApiMode::V1).await;
    let mut client = TinyKvClient::new(dial(server.ready().store()).await);
    client.raw_put(put(&Default::default(), "k", "v")).await.unwrap();
    let scan = kvrpc::RawScanRequest { limit: 9, ..Default::default() };
    assert_eq!(client.raw_scan(scan.clone()).await.unwrap().into_inner().kvs.len(), 1);

    let split = kvrpcpb::SplitRegionRequest {
        context: Some(context(&server, b"").await),
        split_keys: vec!["b".into()],
        is_raw_kv: true,
        ..Default::default()
    };
    tikv(&server).await.split_region(split).await.unwrap();
    assert!(client.raw_scan(scan).await.unwrap().into_inner().region_error.is_some());
}

#[tokio::test]
async fn invalid_requests_get_typed_errors() {
    let server = cluster(ApiMode::V1).await;
    let good = context(&server, b"").await;
    let mut client = tikv(&server).await;

    let no_context = wire::raw_get(None, "k".into());
    let error = client
        .raw_get(no_context)
        .await
        .unwrap()
        .into_inner()
        .region_error
        .expect("request without a context should fail");
    assert!(error.region_not_found.is_some() || error.store_not_match.is_some(), "{error:?}");

    let mut stale = good.clone();
    stale.region_epoch = Some(proto::metapb::RegionEpoch { conf_ver: 9, version: 9 });
    let error = client
        .raw_get(get(&stale, "k"))
        .await
        .unwrap()
        .into_inner()
        .region_error
        .expect("request with a wrong epoch should fail");
    assert_eq!(
        error.epoch_not_match.expect("error should be EpochNotMatch").current_regions.len(),
        1
    );

    let mut wrong_store = good.clone();
    wrong_store.peer.as_mut().unwrap().store_id += 77;
    let error = client
        .raw_get(get(&wrong_store, "k"))
        .await
        .unwrap()
        .into_inner()
        .region_error
        .expect("request for another store should fail");
    assert!(error.store_not_match.is_some(), "{error:?}");

    let unknown_cf = RawGetRequest { cf: "nonsense".into(), ..get(&good, "k") };
    let error = client.raw_get(unknown_cf).await.unwrap().into_inner().error;
    assert!(error.contains("TK4105"), "{error}");

    let with_ttl = RawPutRequest { ttl: 10, ..put(&good, "k", "v") };
    let error = client.raw_put(with_ttl).await.unwrap().into_inner().error;
    assert!(error.contains("TK4104"), "{error}");

    let long_key = RawGetRequest { key: vec![b'k'; 9000].into(), ..get(&good, "k") };
    let response = client.raw_get(long_key).await.unwrap().into_inner();
    assert!(response.not_found && response.error.is_empty(), "{response:?}");
    let long_key = RawPutRequest { key: vec![b'k'; 9000].into(), ..put(&good, "k", "v") };
    let error = client.raw_put(long_key).await.unwrap().into_inner().error;
    assert!(error.contains("TK4106"), "{error}");

    let status = client.kv_gc(kvrpcpb::GcRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unimplemented);
}

#[tokio::test]
async fn malformed_batch_ends_stream_after_earlier_responses() {
    let server = cluster(ApiMode::V1).await;
    let channel = dial(server.ready().store()).await;
    let batch = |id| {
        wire::batch(id, Command::Empty(BatchCommandsEmptyRequest { test_id: id, delay_time: 0 }))
    };
    let messages = [Raw::Batch(batch(1)), Raw::Bytes(b"\xff\xff\xff"), Raw::Batch(batch(2))];

    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let request = tonic::Request::new(tokio_stream::iter(messages));
    let path = "/tikvpb.Tikv/BatchCommands".parse().unwrap();
    let mut responses = client.streaming(request, path, RawCodec).await.unwrap().into_inner();

    assert_eq!(
        responses
            .message()
            .await
            .unwrap()
            .expect("the first batch should get a response")
            .request_ids,
        [1]
    );
    let status = responses.message().with_deadline().await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Internal, "{status}");
}

#[tokio::test]
async fn rejects_unknown_checksum_algorithm() {
    let server = cluster(ApiMode::V1).await;
    let request = kvrpcpb::RawChecksumRequest {
        context: Some(context(&server, b"").await),
        algorithm: 5,
        ..Default::default()
    };
    let response = tikv(&server).await.raw_checksum(request).await.unwrap().into_inner();
    assert!(final_error(response.region_error).contains("algorithm 5"));
}

/// Returns the message of a region error that TiKV's clients report without a retry.
#[track_caller]
fn final_error(error: Option<Box<proto::errorpb::Error>>) -> String {
    let error = error.expect("clients would take the response for a success");
    assert!(error.raft_entry_too_large.is_some() && error.stale_command.is_none(), "{error:?}");
    error.message
}

#[tokio::test]
async fn raw_reads_of_transactional_data_fail_in_fields_that_clients_read() {
    let server = cluster(ApiMode::V1).await;
    let mut txn = crate::common::txn_at(&server, b"a").await;
    txn.put(10, 11, &["a"], "1").await;
    let wire::Txn { mut client, context: route } = txn;
    let context = || Some(route.clone());

    let scan =
        RawScanRequest { context: context(), limit: 9, cf: "write".into(), ..Default::default() };
    let keys = vec!["a".into()];
    let batch_get = kvrpcpb::RawBatchGetRequest { context: context(), keys, ..Default::default() };
    let batch_scan = kvrpcpb::RawBatchScanRequest { context: context(), ..Default::default() };
    let checksum = kvrpcpb::RawChecksumRequest { context: context(), ..Default::default() };
    for message in [
        client.raw_get(get(&route, "a")).await.unwrap().into_inner().error,
        client.raw_scan(scan.clone()).await.unwrap_err().message().to_owned(),
        final_error(client.raw_batch_get(batch_get).await.unwrap().into_inner().region_error),
        final_error(client.raw_batch_scan(batch_scan).await.unwrap().into_inner().region_error),
        final_error(client.raw_checksum(checksum).await.unwrap().into_inner().region_error),
    ] {
        assert!(message.contains("TK4101"), "{message}");
    }

    // client-java's probe, the course's clients and tinykv's bulk tools are still served.
    assert!(client.raw_get(get(&route, "")).await.unwrap().into_inner().not_found);
    let mut course = TinyKvClient::new(dial(server.ready().store()).await);
    assert!(course.raw_get(get(&route, "a")).await.unwrap().into_inner().not_found);
    let context = Some(kvrpcpb::Context { tinykv_timeout_ms: 60_000, ..route.clone() });
    let records = client.raw_scan(RawScanRequest { context, ..scan }).await.unwrap().into_inner();
    assert!(matches!(&records.kvs[..], [record] if record.error.is_none()), "{records:?}");
}

#[tokio::test]
async fn oversized_raw_read_is_not_taken_for_an_empty_one() {
    let server = cluster_with(ApiMode::V1, |config| {
        config.server.end_point_memory_quota = ByteSize::mib(1);
    })
    .await;
    let context = Some(context(&server, b"").await);
    let mut client = tikv(&server).await;
    let keys: Vec<Bytes> = (1..=12).map(|key| vec![key].into()).collect();
    for key in &keys {
        let put = wire::raw_put(context.clone(), key.clone(), vec![b'v'; 100 << 10].into());
        assert_eq!(client.raw_put(put).await.unwrap().into_inner().error, "");
    }

    let scan = RawScanRequest { context: context.clone(), limit: 12, ..Default::default() };
    let batch = tokio_stream::iter([wire::batch(1, Command::RawScan(scan))]);
    let mut responses = client.batch_commands(batch).await.unwrap().into_inner();
    let mut response = responses.message().with_deadline().await.unwrap().unwrap();
    let Some(Reply::RawScan(scanned)) = response.responses.remove(0).cmd else {
        panic!("a scan should get the response of a scan");
    };
    assert!(final_error(scanned.region_error).contains("TK4108"));

    let get = kvrpcpb::RawBatchGetRequest { context, keys, ..Default::default() };
    let got = client.raw_batch_get(get).await.unwrap().into_inner();
    assert!(final_error(got.region_error).contains("TK4108"));
}

#[tokio::test]
async fn failed_secondary_check_and_split_are_not_taken_for_a_success() {
    let server = cluster(ApiMode::V1).await;
    let wire::Txn { mut client, context } = crate::common::txn_at(&server, b"a").await;

    let check = kvrpcpb::CheckSecondaryLocksRequest {
        context: Some(context.clone()),
        keys: vec!["a".into()],
        start_version: u64::MAX - 1,
    };
    let checked = client.kv_check_secondary_locks(check).await.unwrap().into_inner();
    assert!(final_error(checked.region_error).contains("in the future"));

    let split = kvrpcpb::SplitRegionRequest {
        context: Some(context),
        split_keys: vec![vec![b'k'; 1 << 16].into()],
        ..Default::default()
    };
    let split = client.split_region(split).await.unwrap().into_inner();
    assert!(final_error(split.region_error).contains("too large"));
}

/// A stream message: either a valid batch or arbitrary bytes.
enum Raw {
    Batch(BatchCommandsRequest),
    Bytes(&'static [u8]),
}

/// A codec that encodes [`Raw`] messages and decodes `BatchCommands` responses.
struct RawCodec;

impl tonic::codec::Codec for RawCodec {
    type Encode = Raw;
    type Decode = proto::tikvpb::BatchCommandsResponse;
    type Encoder = RawCodec;
    type Decoder = tonic_prost::ProstDecoder<proto::tikvpb::BatchCommandsResponse>;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> Self::Decoder {
        tonic_prost::ProstDecoder::new(tonic::codec::BufferSettings::default())
    }
}

impl tonic::codec::Encoder for RawCodec {
    type Item = Raw;
    type Error = tonic::Status;

    fn encode(
        &mut self,
        item: Raw,
        out: &mut tonic::codec::EncodeBuf<'_>,
    ) -> Result<(), tonic::Status> {
        match item {
            Raw::Batch(batch) => prost::Message::encode(&batch, out).unwrap(),
            Raw::Bytes(bytes) => bytes::BufMut::put_slice(out, bytes),
        }
        Ok(())
    }
}

/// A rejected range deletion must not delete any key.
#[tokio::test]
async fn delete_range_removes_all_keys_or_none() {
    let server = cluster(ApiMode::V1).await;
    let context = Some(context(&server, b"").await);
    let mut client = tikv(&server).await;
    let key = |number: u32| Bytes::from(format!("{number:05}"));
    let pair = |number| KvPair { key: key(number), value: "v".into(), ..KvPair::default() };
    let put = RawBatchPutRequest {
        context: context.clone(),
        pairs: (0..3000).map(pair).collect(),
        ..RawBatchPutRequest::default()
    };
    assert_eq!(client.raw_batch_put(put).await.unwrap().into_inner().error, "");
    let scan = RawScanRequest { context: context.clone(), limit: 5000, ..Default::default() };

    for (start, end, error, remaining) in
        [(2990, 10, true, 3000), (10, 10, true, 3000), (10, 2990, false, 20), (0, 3000, false, 0)]
    {
        let delete = RawDeleteRangeRequest {
            context: context.clone(),
            start_key: key(start),
            end_key: key(end),
            ..RawDeleteRangeRequest::default()
        };
        let response = client.raw_delete_range(delete).await.unwrap().into_inner();
        assert_eq!((!response.error.is_empty(), response.region_error), (error, None));
        let found = client.raw_scan(scan.clone()).await.unwrap().into_inner().kvs;
        assert_eq!(found.len(), remaining, "after {start}..{end}");
    }
}
