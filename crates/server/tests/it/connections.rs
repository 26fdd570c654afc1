//! Tests that heavy or unusual client traffic neither closes the connection nor disrupts other
//! requests.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use proto::{
    kvrpcpb::{self, RawPutResponse},
    tikvpb::{
        BatchCommandsRequest,
        batch_commands_request::{Request, request::Cmd},
        batch_commands_response::response::Cmd as Reply,
    },
};
use testkit::WithDeadline;
use testkit::wire;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::oneshot,
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tower::Service as _;
use types::{ApiMode, Bytes, limits, parse::ByteSize};

use crate::common::{cluster, cluster_with, context, dial, tikv};

/// Encodes an HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[tokio::test]
async fn mass_cancellation_keeps_connection_open() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;

    let server = cluster(ApiMode::V1).await;
    let mut stream = TcpStream::connect(server.ready().store().unwrap()).await.unwrap();

    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(SETTINGS, 0, 0, &[]));
    for call in 0..500 {
        // HPACK static table indexes for POST, http and /. Flag 4 is END_HEADERS.
        sent.extend(frame(HEADERS, 4, 2 * call + 1, &[0x83, 0x86, 0x84]));
        // Error code 8 is CANCEL.
        sent.extend(frame(RST_STREAM, 0, 2 * call + 1, &[0, 0, 0, 8]));
    }
    sent.extend(frame(PING, 0, 0, b"are you?"));
    stream.write_all(&sent).await.unwrap();

    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        let [a, b, c, kind, flags, ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut payload).await.unwrap();
        assert_ne!(kind, GOAWAY, "{}", String::from_utf8_lossy(&payload));
        if (kind, flags) == (PING, 1) {
            return assert_eq!(payload, b"are you?");
        }
    }
}

#[tokio::test]
async fn stream_survives_exceeding_in_flight_limit() {
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, b"k").await;
    let batch = |ids: std::ops::Range<u64>| {
        let put = |id: u64| {
            wire::raw_put(Some(context.clone()), id.to_be_bytes().to_vec().into(), "v".into())
        };
        let requests = ids.clone().map(|id| Request { cmd: Some(Cmd::RawPut(put(id))) }).collect();
        BatchCommandsRequest { requests, request_ids: ids.collect(), ..Default::default() }
    };

    let command_count = limits::STREAM_COMMANDS_MAX as u64 + 1000;
    let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
    let requests = UnboundedReceiverStream::new(receiver);
    sender.send(batch(0..command_count)).unwrap();
    let mut client = tikv(&server).await;
    let mut responses = client.batch_commands(requests).await.unwrap().into_inner();

    let mut responded_ids = BTreeSet::new();
    let mut rejected = 0;
    while (responded_ids.len() as u64) < command_count {
        let response = responses.message().with_deadline().await.unwrap().unwrap();
        for (id, reply) in response.request_ids.into_iter().zip(response.responses) {
            let Some(Reply::RawPut(put)) = reply.cmd else { panic!("{reply:?}") };
            rejected +=
                usize::from(put.region_error.is_some_and(|error| error.server_is_busy.is_some()));
            assert!(responded_ids.insert(id) && put.error.is_empty());
        }
    }
    assert!(rejected > 0 && rejected < command_count as usize, "{rejected} of {command_count}");

    sender.send(batch(command_count..command_count + 1)).unwrap();
    assert_eq!(
        responses.message().with_deadline().await.unwrap().unwrap().request_ids,
        [command_count]
    );
}

#[tokio::test]
async fn oversized_batch_get_does_not_end_stream() {
    const TOO_LARGE: u64 = 60;
    let server = cluster(ApiMode::V1).await;
    let context = context(&server, b"k").await;
    let get = |id| {
        let keys = vec![Bytes::from("k"); if id == TOO_LARGE { 300_000 } else { 5120 }];
        let context = Some(context.clone());
        let get = kvrpcpb::BatchGetRequest { context, keys, version: 5, ..Default::default() };
        Request { cmd: Some(Cmd::BatchGet(get)) }
    };
    let (sender, messages) = tokio::sync::mpsc::unbounded_channel();
    let send = |request_ids: Vec<u64>| {
        let requests = request_ids.iter().copied().map(get).collect();
        sender.send(BatchCommandsRequest { requests, request_ids, ..Default::default() }).unwrap();
    };
    send(Vec::from_iter(0..62));
    send(vec![62]);

    let mut client = tikv(&server).await;
    let messages = UnboundedReceiverStream::new(messages);
    let mut responses = client.batch_commands(messages).await.unwrap().into_inner();
    let mut pending = BTreeSet::from_iter(0..63);
    while !pending.is_empty() {
        let response = responses.message().with_deadline().await.unwrap().unwrap();
        for (id, reply) in response.request_ids.into_iter().zip(response.responses) {
            let Some(Reply::BatchGet(reply)) = reply.cmd else { panic!("{reply:?}") };
            // On a busy machine, admission control asks for a resend.
            if reply.region_error.as_ref().is_some_and(|error| error.message.contains("TK5008")) {
                send(vec![id]);
                continue;
            }

            match id {
                TOO_LARGE => assert!(reply.error.unwrap().abort.contains("smaller requests")),
                _ => assert_eq!((reply.error, reply.region_error), (None, None)),
            }
            assert!(pending.remove(&id), "request {id} has two responses");
        }
    }
}

#[tokio::test]
async fn store_reports_health_feedback() {
    let server = cluster(ApiMode::V1).await;
    let mut client = tikv(&server).await;
    let request = kvrpcpb::GetHealthFeedbackRequest::default();
    let unary = client.get_health_feedback(request.clone()).await.unwrap().into_inner();
    let first = unary.health_feedback.unwrap();
    let store = context(&server, b"k").await.peer.unwrap().store_id;
    assert_eq!((first.store_id, first.slow_score), (store, 1));

    // The first response on a stream carries health feedback, regardless of the request type.
    let requests = [
        wire::batch(1, Cmd::Empty(Default::default())),
        wire::batch(2, Cmd::GetHealthFeedback(request)),
    ];
    let mut responses =
        client.batch_commands(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let mut piggybacked = None;
    let mut requested_feedback = None;
    while let Some(response) = responses.message().with_deadline().await.unwrap() {
        piggybacked = response.health_feedback.or(piggybacked);
        for reply in response.responses {
            if let Some(Reply::GetHealthFeedback(reply)) = reply.cmd {
                requested_feedback = reply.health_feedback;
            }
        }
    }
    let piggybacked = piggybacked.unwrap();
    assert!(first.feedback_seq_no < piggybacked.feedback_seq_no);
    assert_eq!(requested_feedback, Some(piggybacked));
}

#[tokio::test]
async fn large_request_waits_for_quota_without_blocking_small_ones() {
    const LARGE: usize = 7 << 20;
    // With this memory limit, the request quota is 7 MiB.
    let server = cluster_with(ApiMode::V1, |config| config.memory.limit = ByteSize::mib(256)).await;
    let context = context(&server, b"k").await;
    let put =
        |bytes: usize| wire::raw_put(Some(context.clone()), "k".into(), vec![b'v'; bytes].into());

    // Send a large request that stalls midway. Before it stalls, it sends more data than the flow
    // control window holds, which proves that the server has started reading it.
    let (read_signal, is_read) = oneshot::channel();
    let prefix = [&[0][..], &u32::try_from(LARGE).unwrap().to_be_bytes()].concat();
    let chunks = std::iter::once(prefix).chain(std::iter::repeat_n(vec![0; 64 << 10], 5 << 4));
    let stall = stream::once(async {
        read_signal.send(()).unwrap();
        std::future::pending().await
    });
    let chunks = stream::iter(chunks.map(Bytes::from)).chain(stall);
    let body = StreamBody::new(chunks.map(|chunk| Ok::<_, Status>(Frame::data(chunk))));
    let request = http::Request::post("/tikvpb.Tikv/RawPut")
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(body))
        .unwrap();
    let mut channel = dial(server.ready().store()).await;
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let stalled = tokio::spawn(channel.call(request));
    is_read.await.unwrap();

    let quota_released = Arc::new(AtomicBool::new(false));
    let released = Arc::clone(&quota_released);
    let mut client = tikv(&server).await;
    let large = put(LARGE);
    let waiter = tokio::spawn(async move {
        let response = client.raw_put(large).await.unwrap().into_inner();
        assert!(
            released.load(Ordering::SeqCst),
            "large request should wait until the quota is released"
        );
        response
    });
    let mut client = tikv(&server).await;
    for bytes in std::iter::repeat_n(10, 100).chain([1 << 20; 8]) {
        let response = client.raw_put(put(bytes)).await.unwrap().into_inner();
        assert_eq!(response, RawPutResponse::default());
    }
    quota_released.store(true, Ordering::SeqCst);
    stalled.abort();
    assert_eq!(waiter.await.unwrap(), RawPutResponse::default());

    // Concurrent requests on one connection queue for the quota without deadlocking.
    let puts = (0..32).map(|_| {
        let mut client = client.clone();
        let put = put(1 << 20);
        async move { client.raw_put(put).await.unwrap().into_inner().region_error }
    });
    for error in futures_util::future::join_all(puts).await.into_iter().flatten() {
        assert!(error.server_is_busy.is_some(), "{error:?}");
    }
}
