//! Tests what only links do, and the fallback to gRPC.

use bytes::Bytes;
use raftstore::shell::Transport as _;
use tls::{Security, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use types::{StoreId, limits};

use super::{
    messages::{SENDER, append, commit, vote},
    node::{AddressBook, GRPC_ONLY, Node},
};
use crate::{Counter, link, wire};

const OTHER: StoreId = StoreId(2);

/// Returns a sender that is connected to the store `to`, and that store.
async fn connected(to: StoreId) -> (Node, Node) {
    let addresses = AddressBook::default();
    let sender = Node::start(SENDER, &addresses).await;
    let receiver = Node::start(to, &addresses).await;
    sender.transport.send(vec![vote(1, to)]);
    receiver.wait_for_events(|events| events.messages.len() == 1).await;
    (sender, receiver)
}

async fn open(node: &Node) -> Stream {
    let opened = link::open(&node.address, &Security::default(), &node.hello()).await;
    let mut stream = opened.unwrap().unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), link::ACCEPTS_COMPACT);
    stream
}

fn frame(bulk_len: usize, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    link::put_frame(&mut frame, bulk_len as u32, |out| out.extend(payload));
    frame
}

fn encoded_vote(region: u64) -> Vec<u8> {
    let mut payload = Vec::new();
    wire::put(vote(region, OTHER), &mut payload);
    payload
}

#[tokio::test]
async fn caller_writes_a_small_batch_itself() {
    let (sender, receiver) = connected(OTHER).await;

    // The runtime has one thread, so the connection task cannot run between these lines.
    sender.transport.send(vec![commit(1, OTHER)]);
    assert_eq!(sender.count(Counter::Sent), 2);
    receiver.wait_for_events(|events| events.messages.len() == 2).await;
}

#[tokio::test]
async fn small_append_overtakes_a_partly_sent_append_of_another_region() {
    let (sender, receiver) = connected(OTHER).await;
    let large = append(1, OTHER, Bytes::from(vec![7; limits::ENTRY_BYTES_MAX]));
    sender.transport.send(vec![large.clone()]);
    while sender.count(Counter::Sent) < 2 {
        tokio::task::yield_now().await;
    }

    sender.transport.send(vec![commit(1, OTHER), commit(2, OTHER)]);
    let events = receiver.wait_for_events(|events| events.messages.len() == 4).await;
    assert!(events.messages[1..] == [commit(2, OTHER), large, commit(1, OTHER)]);
}

#[tokio::test]
async fn appends_stay_in_order_when_the_socket_is_full() {
    for to in [OTHER, GRPC_ONLY] {
        let (sender, receiver) = connected(to).await;
        assert_eq!(sender.transport.outbox(to).unwrap().link().is_some(), to == OTHER);

        let sent: Vec<_> = (0..=255).map(|n| append(1, to, vec![n; 60_000].into())).collect();
        for message in &sent {
            sender.transport.send(vec![message.clone()]);
        }
        let events = receiver.wait_for_events(|events| events.messages.len() > sent.len()).await;
        assert!(events.messages[1..] == sent);
    }
}

#[tokio::test]
async fn pings_and_batches_may_come_between_chunks() {
    let node = Node::start(OTHER, &AddressBook::default()).await;
    let bulk = encoded_vote(1);
    let frames = [
        frame(bulk.len(), &bulk[..5]),
        frame(0, &encoded_vote(2)),
        frame(0, &[]),
        frame(bulk.len(), &bulk[5..]),
    ];

    let mut stream = open(&node).await;
    stream.write_all(&frames.concat()).await.unwrap();
    stream.read_u8().await.expect("the ping should get a response");
    let events = node.wait_for_events(|events| events.messages.len() == 2).await;
    assert_eq!(events.messages, [vote(2, OTHER), vote(1, OTHER)]);
}

#[tokio::test]
async fn invalid_frame_closes_the_link_and_is_not_delivered() {
    let node = Node::start(OTHER, &AddressBook::default()).await;
    let mut flipped = frame(0, &encoded_vote(1));
    *flipped.last_mut().unwrap() ^= 1;
    let too_large = frame(limits::MESSAGE_BYTES_MAX + 1, b"chunk");

    for frame in [flipped, too_large, frame(1, b"chunk"), frame(0, b"\xff"), vec![0xff; 12]] {
        let mut stream = open(&node).await;
        stream.write_all(&frame).await.unwrap();
        assert!(stream.read_u8().await.is_err());
    }
    assert_eq!((node.count(Counter::Corrupt), node.count(Counter::Rejected)), (1, 4));
    assert!(node.events().messages.is_empty());
}

#[tokio::test]
async fn link_fails_if_the_receiver_stops_responding() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let outbox = crate::outbox::Outbox::new(OTHER, 1);

    tokio::time::pause();
    let Err(error) =
        link::Sender::run(Stream::Plain(stream), outbox.into(), Default::default()).await;
    assert!(error.to_string().contains("does not respond"), "{error}");
}
