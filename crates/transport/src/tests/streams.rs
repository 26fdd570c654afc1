//! Tests for message delivery between stores, and for the rejection of invalid streams.

use bytes::Bytes;
use proto::internal::{MessageBatch, StreamHello};
use raftstore::{StoreMessage, shell::Transport as _};
use tonic::{Code, Status};
use types::{ClusterId, StoreId, limits};

use super::{
    messages::{SENDER, append, commit, heartbeat, numbered},
    node::{AddressBook, CLUSTER, Node, TestSnapshot, numbers},
};
use crate::{Counter, Options, wire};

const OTHER: StoreId = StoreId(2);

async fn pair() -> (Node, Node, AddressBook) {
    let addresses = AddressBook::default();
    let sender = Node::start(SENDER, &addresses).await;
    let receiver = Node::start(OTHER, &addresses).await;
    (sender, receiver, addresses)
}

fn batch(hello: Option<StreamHello>, messages: &[StoreMessage]) -> MessageBatch {
    let mut payload = Vec::new();
    for message in messages.iter().cloned() {
        wire::put(message, &mut payload);
    }
    let payload = Bytes::from(payload);
    MessageBatch { hello, crc32c: crc32c::crc32c(&payload), payload }
}

/// Sends `batches` to `node` as one stream and returns the result.
async fn send_batches(node: &Node, batches: Vec<MessageBatch>) -> Result<(), Status> {
    let response = node.client().await.messages(tokio_stream::iter(batches)).await;
    response.map(|_| ())
}

#[tokio::test]
async fn messages_arrive_in_order() {
    let (sender, receiver, _addresses) = pair().await;
    for start in (0..10_000).step_by(100) {
        let sent = (start..start + 100).map(|number| numbered(number % 7, OTHER, number));
        sender.transport.send(sent.collect());
    }
    let events = receiver.wait_for_events(|events| events.messages.len() == 10_000).await;
    assert_eq!(numbers(&events.messages), (0..10_000).collect::<Vec<_>>());
    assert_eq!(sender.count(Counter::Sent), 10_000);
    assert_eq!(receiver.count(Counter::Received), 10_000);
    assert_eq!(sender.count(Counter::SentBatches), receiver.count(Counter::ReceivedBatches));
    assert_eq!(sender.count(Counter::SentBytes), receiver.count(Counter::ReceivedBytes));
}

#[tokio::test]
async fn mixed_batch_is_routed_per_store_in_order() {
    let (sender, receiver, addresses) = pair().await;
    let third = Node::start(StoreId(3), &addresses).await;
    let to = |number: u64| if number.is_multiple_of(3) { StoreId(3) } else { OTHER };
    sender.transport.send((0..3000).map(|number| numbered(1, to(number), number)).collect());
    let events = third.wait_for_events(|events| events.messages.len() == 1000).await;
    assert_eq!(numbers(&events.messages), (0..3000).step_by(3).collect::<Vec<_>>());
    let events = receiver.wait_for_events(|events| events.messages.len() == 2000).await;
    let expected: Vec<u64> = (0..3000).filter(|number| to(*number) == OTHER).collect();
    assert_eq!(numbers(&events.messages), expected);
}

#[tokio::test]
async fn largest_entry_arrives_intact() {
    let (sender, receiver, _addresses) = pair().await;
    let data = Bytes::from(vec![5; limits::ENTRY_BYTES_MAX]);
    let sent = vec![append(1, OTHER, data.clone()), append(1, OTHER, data), commit(1, OTHER)];
    sender.transport.send(sent.clone());
    let events = receiver.wait_for_events(|events| events.messages.len() == 3).await;
    assert!(events.messages == sent);
}

#[tokio::test]
async fn reports_unreachable_then_reconnects_to_new_address() {
    let (sender, receiver, addresses) = pair().await;
    sender.transport.send(vec![heartbeat(1, OTHER)]);
    receiver.wait_for_events(|events| !events.messages.is_empty()).await;

    receiver.kill().await;
    let events = sender
        .send_until(
            || heartbeat(1, OTHER),
            sender.wait_for_events(|events| !events.unreachable.is_empty()),
        )
        .await;
    assert_eq!(events.unreachable[0], (heartbeat(1, OTHER).region_id, heartbeat(1, OTHER).to.id));

    let receiver = Node::start(OTHER, &addresses).await;
    sender
        .send_until(
            || heartbeat(1, OTHER),
            receiver.wait_for_events(|events| !events.messages.is_empty()),
        )
        .await;
}

/// Waits for 200 connection attempts. If `notify_alive` did not skip the backoff, the sender would
/// make only about 30 attempts per minute and the test would time out.
#[tokio::test]
async fn alive_notification_skips_reconnect_backoff() {
    let addresses = AddressBook::default();
    let sender = Node::start(SENDER, &addresses).await;
    let notify = || {
        sender.transport.shared.notify_alive(OTHER);
        heartbeat(1, OTHER)
    };
    sender.send_until(notify, sender.wait_until(|_| addresses.lookups() >= 200)).await;
}

#[tokio::test]
async fn address_is_resolved_again_only_after_dial_failure() {
    let (sender, receiver, addresses) = pair().await;
    sender.transport.send(vec![heartbeat(1, OTHER)]);
    receiver.wait_for_events(|events| !events.messages.is_empty()).await;
    // This message has the wrong source store, so the receiver closes the stream. The receiver's
    // address does not change.
    let mut wrong = heartbeat(2, OTHER);
    wrong.from.store_id = StoreId(9);
    sender.transport.send(vec![wrong]);
    sender.wait_until(|sender| sender.count(Counter::Disconnects) > 0).await;
    let again = receiver.wait_for_events(|events| events.messages.len() > 1);
    sender.send_until(|| heartbeat(1, OTHER), again).await;
    assert_eq!(addresses.lookups(), 1);
}

#[tokio::test]
async fn dropped_responses_are_not_reported_as_unreachable() {
    let addresses = AddressBook::default();
    let sender = Node::start(SENDER, &addresses).await;
    sender.transport.send(vec![numbered(1, OTHER, 1), heartbeat(2, OTHER)]);
    let events = sender.wait_for_events(|events| !events.unreachable.is_empty()).await;
    assert_eq!(events.unreachable, [(heartbeat(2, OTHER).region_id, heartbeat(2, OTHER).to.id)]);
    assert_eq!(sender.count(Counter::DroppedDisconnected), 2);
}

#[tokio::test]
async fn stalled_store_fills_queue_and_is_reported_unreachable() {
    let addresses = AddressBook::default();
    let sender = Node::start(SENDER, &addresses).await;
    // This listener accepts connections but never reads from them.
    let stalled = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    addresses.set(OTHER, stalled.local_addr().unwrap().to_string());

    let data = Bytes::from(vec![0; 1 << 20]);
    for region in 0..40 {
        sender.transport.send(vec![append(region, OTHER, data.clone())]);
    }
    let dropped = sender.count(Counter::DroppedFull);
    assert!(
        (40 - 32..).contains(&dropped),
        "at most 32 MiB should fit in the queue, but only {dropped} messages were dropped"
    );

    let events =
        sender.wait_for_events(|events| dropped as usize <= events.unreachable.len()).await;
    let last = append(39, OTHER, data);
    assert!(events.unreachable.contains(&(last.region_id, last.to.id)));
}

#[tokio::test]
async fn full_inbox_drops_messages() {
    let (sender, receiver, _addresses) = pair().await;
    *receiver.inbox.capacity.lock() = 3;
    sender.transport.send((0..10).map(|number| numbered(1, OTHER, number)).collect());
    receiver.wait_until(|receiver| receiver.count(Counter::Received) == 10).await;
    receiver.wait_until(|receiver| receiver.count(Counter::ReceivedDropped) == 7).await;
    assert_eq!(numbers(&receiver.events().messages), [0, 1, 2]);
}

#[tokio::test]
async fn rejects_store_from_another_cluster() {
    let addresses = AddressBook::default();
    let sender = Node::start(SENDER, &addresses).await;
    let receiver = Node::start_in(ClusterId(8), OTHER, &addresses, Options::default()).await;
    sender.transport.send(vec![heartbeat(1, OTHER)]);
    sender.wait_until(|sender| sender.count(Counter::Disconnects) > 0).await;
    assert_eq!(receiver.count(Counter::Rejected), 1);
    assert!(receiver.events().messages.is_empty());
}

#[tokio::test]
async fn rejects_invalid_hello_with_reason() {
    let (_sender, receiver, _addresses) = pair().await;
    let assert_rejected = async |tamper: fn(&mut StreamHello), code: Code, reason: &str| {
        let mut hello = receiver.hello();
        tamper(&mut hello);
        let sent = vec![batch(Some(hello), &[heartbeat(1, OTHER)])];
        let status =
            send_batches(&receiver, sent).await.expect_err("the stream should be rejected");
        assert_eq!((status.code(), status.message()), (code, reason));
    };

    let code = Code::FailedPrecondition;
    assert_rejected(
        |hello| hello.cluster_id = 8,
        code,
        "this store belongs to cluster 7, but the stream is for cluster 8",
    )
    .await;
    assert_rejected(
        |hello| hello.to_store = 3,
        code,
        "this is store 2, but the stream is for store 3",
    )
    .await;
    assert_rejected(
        |hello| hello.version = 9,
        code,
        "store 1 uses transport version 9, but this store supports only version 3; upgrade store 2",
    )
    .await;
    assert_rejected(
        |hello| hello.version = 2,
        code,
        "store 1 is too old to run beside this store: it uses transport version 2, not 3; stop \
         every node of the cluster, then start them all with the new binary",
    )
    .await;
    let copied = "sender has an invalid or duplicate store ID 2: was a data directory copied?";
    assert_rejected(|hello| hello.from_store = 2, code, copied).await;

    let status =
        send_batches(&receiver, vec![batch(None, &[heartbeat(1, OTHER)])]).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert_eq!(receiver.count(Counter::Rejected), 6);
    assert!(receiver.events().messages.is_empty());
    assert_eq!(CLUSTER, ClusterId(receiver.hello().cluster_id));
}

#[tokio::test]
async fn corrupt_batch_ends_stream_and_is_not_delivered() {
    let (_sender, receiver, _addresses) = pair().await;
    let good = batch(Some(receiver.hello()), &[heartbeat(1, OTHER)]);
    let mut corrupt = batch(None, &[heartbeat(2, OTHER)]);
    corrupt.crc32c ^= 1;
    let after = batch(None, &[heartbeat(3, OTHER)]);
    let status = send_batches(&receiver, vec![good, corrupt, after]).await.unwrap_err();
    assert_eq!(status.code(), Code::DataLoss);
    assert_eq!(receiver.count(Counter::Corrupt), 1);
    let events = receiver.events();
    assert_eq!(events.messages, [heartbeat(1, OTHER)]);
}

#[tokio::test]
async fn invalid_message_ends_stream() {
    let (_sender, receiver, _addresses) = pair().await;
    let third = StoreId(3);
    let mut wrong_source = heartbeat(1, OTHER);
    wrong_source.from.store_id = third;
    let snapshot = TestSnapshot::new(1, OTHER, 10).message;

    for message in [heartbeat(1, third), wrong_source, snapshot] {
        let sent = batch(Some(receiver.hello()), &[heartbeat(9, OTHER), message]);
        let status = send_batches(&receiver, vec![sent]).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
    }

    let payload = Bytes::from_static(b"\x05garbage");
    let crc32c = crc32c::crc32c(&payload);
    let garbage = MessageBatch { hello: Some(receiver.hello()), payload, crc32c };
    assert_eq!(
        send_batches(&receiver, vec![garbage]).await.unwrap_err().code(),
        Code::InvalidArgument
    );
    assert!(receiver.events().messages.is_empty());
}

#[tokio::test]
async fn snapshot_in_message_batch_is_dropped() {
    let (sender, receiver, _addresses) = pair().await;
    sender.transport.send(vec![TestSnapshot::new(1, OTHER, 10).message, numbered(1, OTHER, 1)]);
    let events = receiver.wait_for_events(|events| !events.messages.is_empty()).await;
    assert_eq!(numbers(&events.messages), [1]);
    assert_eq!(sender.count(Counter::DroppedInvalid), 1);
}

#[tokio::test]
async fn stopping_transport_closes_streams_for_shutdown() {
    let (sender, receiver, _addresses) = pair().await;
    sender.transport.send(vec![heartbeat(1, OTHER)]);
    receiver.wait_for_events(|events| !events.messages.is_empty()).await;
    receiver.transport.stop();
    receiver.drain().await;
    sender.transport.stop();
    sender.transport.send(vec![heartbeat(1, OTHER), heartbeat(1, StoreId(3))]);
}
