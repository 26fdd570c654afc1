//! Tests for snapshot transfer between stores.

use bytes::Bytes;
use prost::Message as _;
use proto::internal::{
    SnapshotBegin, SnapshotData, SnapshotEnd, SnapshotPart, snapshot_part::Part,
};
use raft::MessageBody;
use raftstore::{message::MessageBody as StoreBody, snapshot::Rejection};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use types::{StoreId, limits};

use super::{
    messages::{SENDER, peer},
    node::{AddressBook, CLUSTER, Node, TestSnapshot},
};
use crate::{Counter, Options, wire};

const OTHER: StoreId = StoreId(2);

async fn pair() -> (Node, Node) {
    let addresses = AddressBook::default();
    (Node::start(SENDER, &addresses).await, Node::start(OTHER, &addresses).await)
}

fn begin(node: &Node, snap: &TestSnapshot) -> SnapshotPart {
    let message = Bytes::from(wire::to_wire(snap.message.clone()).encode_to_vec());
    let crc32c = crc32c::crc32c(&message);
    let begin = SnapshotBegin {
        hello: Some(node.hello()),
        message,
        crc32c,
        is_offer: false,
        is_urgent: false,
    };
    SnapshotPart { part: Some(Part::Begin(begin)) }
}

fn data(offset: u64, data: &[u8]) -> SnapshotPart {
    let crc32c = crc32c::crc32c(data);
    let data = Bytes::copy_from_slice(data);
    SnapshotPart { part: Some(Part::Data(SnapshotData { plain_bytes: 0, offset, data, crc32c })) }
}

fn end(bytes: &[u8]) -> SnapshotPart {
    let end = SnapshotEnd { bytes: bytes.len() as u64, crc32c: crc32c::crc32c(bytes) };
    SnapshotPart { part: Some(Part::End(end)) }
}

/// Sends `parts` to `node` as one snapshot stream and returns the result.
async fn send_parts(node: &Node, parts: Vec<SnapshotPart>) -> Result<(), Status> {
    let response = node.client().await.snapshot(tokio_stream::iter(parts)).await;
    response.map(|_| ())
}

fn outcome(snap: &TestSnapshot, arrived: bool) -> (types::RegionId, types::PeerId, bool) {
    (snap.message.region_id, snap.message.to.id, arrived)
}

#[tokio::test]
async fn snapshot_file_arrives_intact_before_its_message() {
    let (sender, receiver) = pair().await;
    let snap = TestSnapshot::new(4, OTHER, 5 * limits::SNAPSHOT_PART_BYTES);
    let bytes = snap.bytes();
    sender.send_snapshot(&snap);
    let events = receiver.wait_for_events(|events| !events.messages.is_empty()).await;
    assert_eq!(events.messages, std::slice::from_ref(&snap.message));
    assert!(receiver.received(&snap).as_ref() == Some(&bytes));
    let events = sender.wait_for_events(|events| !events.snapshots.is_empty()).await;
    assert_eq!(events.snapshots, [outcome(&snap, true)]);
    assert_eq!(sender.count(Counter::SnapshotsSent), 1);

    let on_wire = sender.count(Counter::SnapshotBytesSent);
    assert!((1..bytes.len() as u64 / 10).contains(&on_wire), "the parts should be compressed");
    receiver.wait_until(|receiver| receiver.count(Counter::SnapshotsReceived) == 1).await;
    assert_eq!(receiver.count(Counter::SnapshotBytesReceived), on_wire);
    assert_eq!(receiver.files().len(), 1);
}

#[tokio::test]
async fn concurrent_snapshots_are_each_reported_once() {
    let (sender, receiver) = pair().await;
    let count = limits::SNAPSHOT_RECEIVES_MAX as u64;
    let all: Vec<TestSnapshot> =
        (1..=count).map(|region| TestSnapshot::new(region, OTHER, 100_000)).collect();
    for snap in &all {
        sender.send_snapshot(snap);
    }
    let mut events =
        sender.wait_for_events(|events| events.snapshots.len() == all.len()).await.snapshots;
    events.sort();
    assert_eq!(events, all.iter().map(|snap| outcome(snap, true)).collect::<Vec<_>>());
    assert_eq!(receiver.events().messages.len(), all.len());
}

#[tokio::test]
async fn missing_receiver_is_reported_as_failure() {
    let addresses = AddressBook::default();
    let sender = Node::start(SENDER, &addresses).await;
    let no_receiver = TestSnapshot::new(1, OTHER, 10);
    sender.send_snapshot(&no_receiver);
    let events = sender.wait_for_events(|events| events.snapshots.len() == 1).await;
    assert_eq!(events.snapshots, [outcome(&no_receiver, false)]);
    assert_eq!(sender.count(Counter::SnapshotsNotSent), 1);
}

#[tokio::test]
async fn unwanted_snapshot_is_rejected_before_its_data_is_sent() {
    let (sender, receiver) = pair().await;
    let snap = TestSnapshot::new(1, OTHER, 1 << 20);

    *receiver.inbox.verdict.lock() = Err(Rejection::Overlap);
    sender.send_snapshot(&snap);
    sender.wait_for_events(|events| events.snapshots.len() == 1).await;

    *receiver.inbox.verdict.lock() = Ok(());
    receiver.fs.set_capacity(Some(1 << 20));
    sender.send_snapshot(&snap);
    let events = sender.wait_for_events(|events| events.snapshots.len() == 2).await;

    assert_eq!(events.snapshots, [outcome(&snap, false); 2]);
    assert_eq!(sender.count(Counter::SnapshotBytesSent), 0);
    assert!(receiver.files().is_empty());
}

#[tokio::test]
async fn full_disk_fails_snapshot_and_removes_file() {
    let (sender, receiver) = pair().await;
    receiver.fs.set_capacity(Some(1 << 20));
    let snap = TestSnapshot::new(1, OTHER, 3 << 20);
    sender.send_snapshot(&snap);
    let events = sender.wait_for_events(|events| !events.snapshots.is_empty()).await;
    assert_eq!(events.snapshots, [outcome(&snap, false)]);
    receiver.wait_until(|receiver| receiver.files().is_empty()).await;
    assert!(receiver.events().messages.is_empty());
}

#[tokio::test]
async fn fsync_failure_fails_snapshot() {
    let (sender, receiver) = pair().await;
    receiver.fs.fail_sync(0);
    let snap = TestSnapshot::new(1, OTHER, 10);
    sender.send_snapshot(&snap);
    let events = sender.wait_for_events(|events| !events.snapshots.is_empty()).await;
    assert_eq!(events.snapshots, [outcome(&snap, false)]);
    assert!(receiver.events().messages.is_empty());
}

#[tokio::test]
async fn full_inbox_fails_snapshot() {
    let (sender, receiver) = pair().await;
    *receiver.inbox.capacity.lock() = 0;
    let snap = TestSnapshot::new(1, OTHER, 10);
    sender.send_snapshot(&snap);
    let events = sender.wait_for_events(|events| !events.snapshots.is_empty()).await;
    assert_eq!(events.snapshots, [outcome(&snap, false)]);
    assert_eq!(receiver.count(Counter::SnapshotsNotReceived), 1);
    assert!(receiver.files().is_empty());
}

#[tokio::test]
async fn sender_disconnect_removes_partial_file() {
    let (_sender, receiver) = pair().await;
    let snap = TestSnapshot::new(1, OTHER, 1000);
    let (parts, sent) = mpsc::channel(8);
    parts.send(begin(&receiver, &snap)).await.unwrap();
    parts.send(data(0, &snap.bytes()[..500])).await.unwrap();
    let mut client = receiver.client().await;
    let response = tokio::spawn(async move { client.snapshot(ReceiverStream::new(sent)).await });
    receiver.wait_until(|receiver| receiver.count(Counter::SnapshotBytesReceived) == 500).await;
    assert_eq!(receiver.files().len(), 1);
    response.abort();
    receiver.wait_until(|receiver| receiver.files().is_empty()).await;
    assert!(receiver.events().messages.is_empty());
}

#[tokio::test]
async fn receiver_shutdown_fails_snapshot_and_removes_file() {
    let addresses = AddressBook::default();
    // Limit the rate so that the transfer cannot finish during the test.
    let options = Options { snapshot_bytes_per_second: 1000, ..Options::default() };
    let sender = Node::start_in(CLUSTER, SENDER, &addresses, options).await;
    let receiver = Node::start(OTHER, &addresses).await;
    let snap = TestSnapshot::new(1, OTHER, 2 * limits::SNAPSHOT_PART_BYTES);
    sender.send_snapshot(&snap);
    receiver.wait_until(|receiver| receiver.count(Counter::SnapshotBytesReceived) > 0).await;
    receiver.transport.stop();
    let events = sender.wait_for_events(|events| !events.snapshots.is_empty()).await;
    assert_eq!(events.snapshots, [outcome(&snap, false)]);
    receiver.wait_until(|receiver| receiver.files().is_empty()).await;
}

#[tokio::test]
async fn snapshot_respects_rate_limit() {
    let addresses = AddressBook::default();
    let rate = 10 * limits::SNAPSHOT_PART_BYTES as u64;
    let options = Options { snapshot_bytes_per_second: rate, ..Options::default() };
    let sender = Node::start_in(CLUSTER, SENDER, &addresses, options).await;
    let receiver = Node::start(OTHER, &addresses).await;
    let snap = TestSnapshot::incompressible(1, OTHER, 3 * limits::SNAPSHOT_PART_BYTES);
    let start = Instant::now();
    sender.send_snapshot(&snap);
    receiver.wait_for_events(|events| !events.messages.is_empty()).await;
    // At ten parts per second, the third part starts at least 200 ms after the first.
    assert!(std::time::Duration::from_millis(200) <= start.elapsed());
}

#[tokio::test]
async fn rejects_snapshots_beyond_concurrency_limit() {
    let (sender, receiver) = pair().await;
    let mut streams = Vec::new();
    for region in 1..=limits::SNAPSHOT_RECEIVES_MAX as u64 {
        let (parts, sent) = mpsc::channel(8);
        parts.send(begin(&receiver, &TestSnapshot::new(region, OTHER, 10))).await.unwrap();
        let mut client = receiver.client().await;
        let response =
            tokio::spawn(async move { client.snapshot(ReceiverStream::new(sent)).await });
        streams.push((parts, response));
    }
    receiver.wait_until(|receiver| receiver.files().len() == streams.len()).await;

    let one_more = TestSnapshot::new(9, OTHER, 10);
    let status = send_parts(&receiver, vec![begin(&receiver, &one_more)]).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    let snap = TestSnapshot::new(9, OTHER, 10);
    sender.send_snapshot(&snap);
    let events = sender.wait_for_events(|events| !events.snapshots.is_empty()).await;
    assert_eq!(events.snapshots, [outcome(&snap, false)]);

    // Finishing one transfer frees a slot.
    let (parts, response) = streams.remove(0);
    let bytes = TestSnapshot::new(1, OTHER, 10).bytes();
    parts.send(data(0, &bytes)).await.unwrap();
    parts.send(end(&bytes)).await.unwrap();
    assert!(response.await.unwrap().is_ok());
    sender.send_snapshot(&snap);
    let events = sender.wait_for_events(|events| events.snapshots.len() == 2).await;
    assert_eq!(events.snapshots[1], outcome(&snap, true));
}

#[tokio::test]
async fn rejects_corrupt_missing_or_duplicate_parts() {
    let (_sender, receiver) = pair().await;
    let snap = TestSnapshot::new(1, OTHER, 1000);
    let bytes = snap.bytes();
    let assert_rejected = async |parts: Vec<SnapshotPart>, code: Code| {
        let mut all = vec![begin(&receiver, &snap)];
        all.extend(parts);
        assert_eq!(send_parts(&receiver, all).await.unwrap_err().code(), code);
        receiver.wait_until(|receiver| receiver.files().is_empty()).await;
    };

    let first = data(0, &bytes[..500]);
    let second = data(500, &bytes[500..]);
    let mut corrupt = second.clone();
    if let Some(Part::Data(data)) = &mut corrupt.part {
        data.crc32c ^= 1;
    }

    assert_rejected(vec![first.clone(), corrupt, end(&bytes)], Code::DataLoss).await;
    assert_rejected(vec![second.clone(), end(&bytes)], Code::InvalidArgument).await;
    assert_rejected(vec![first.clone(), first.clone(), end(&bytes)], Code::InvalidArgument).await;
    assert_rejected(vec![first.clone(), second.clone()], Code::DataLoss).await;
    assert_rejected(vec![first.clone(), end(&bytes[..500])], Code::DataLoss).await;
    assert_rejected(vec![first.clone(), end(&bytes)], Code::InvalidArgument).await;
    let other_bytes = vec![1; bytes.len()];
    assert_rejected(vec![first.clone(), second.clone(), end(&other_bytes)], Code::DataLoss).await;
    assert_rejected(vec![data(0, &[bytes.clone(), bytes.clone()].concat())], Code::DataLoss).await;
    assert_rejected(vec![begin(&receiver, &snap)], Code::InvalidArgument).await;
    assert_rejected(vec![SnapshotPart { part: None }], Code::InvalidArgument).await;

    // A bit has flipped on the sender before it computed the checksums of the parts.
    let mut flipped = bytes.clone();
    flipped[700] ^= 1;
    assert_rejected(vec![data(0, &flipped), end(&flipped)], Code::DataLoss).await;
    assert!(receiver.events().messages.is_empty());

    let complete = vec![begin(&receiver, &snap), first, second, end(&bytes)];
    send_parts(&receiver, complete).await.unwrap();
    assert_eq!(receiver.events().messages.len(), 1);
}

#[tokio::test]
async fn rejects_snapshot_that_mismatches_its_message() {
    let (_sender, receiver) = pair().await;
    let assert_rejected = async |tamper: fn(&mut TestSnapshot)| {
        let mut snap = TestSnapshot::new(1, OTHER, 10);
        tamper(&mut snap);
        let status = send_parts(&receiver, vec![begin(&receiver, &snap)]).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
    };

    fn snapshot(snap: &mut TestSnapshot) -> &mut raft::Snapshot {
        let StoreBody::Raft { message, .. } = &mut snap.message.body else {
            panic!("expected a Raft message")
        };
        let MessageBody::Snapshot(snapshot) = &mut message.body else {
            panic!("expected a snapshot message")
        };
        snapshot
    }

    assert_rejected(|snap| snapshot(snap).data = Bytes::from_static(b"garbage")).await;
    assert_rejected(|snap| snapshot(snap).meta.index += 1).await;
    assert_rejected(|snap| snap.message.region_id.0 += 1).await;
    assert_rejected(|snap| snap.message.to = peer(1, StoreId(3))).await;
    assert_rejected(|snap| snap.message.to.id.0 += 1).await;
    assert_rejected(|snap| snap.message.body = StoreBody::CheckStalePeer).await;

    let mut wrong = begin(&receiver, &TestSnapshot::new(1, OTHER, 10));
    if let Some(Part::Begin(begin)) = &mut wrong.part {
        begin.hello.as_mut().unwrap().cluster_id += 1;
    }
    assert_eq!(
        send_parts(&receiver, vec![wrong]).await.unwrap_err().code(),
        Code::FailedPrecondition
    );
    let status = send_parts(&receiver, vec![data(0, b"bytes")]).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(receiver.files().is_empty());
}
