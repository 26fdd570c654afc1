//! The Raft tests of TinyKV course project 2C, ported one to one with their original names, inputs
//! and expected values.
//!
//! The course sends a snapshot of term 11 in a message of term 2. A leader never has entries from a
//! later term than its own, so this core rejects that message. The tests check the rejection and
//! then resend the snapshot in term 11.

use bytes::Bytes;
use raft::{
    ConfState, Error, HardState, MemStorage, Message, MessageBody, RoleKind, Snapshot,
    SnapshotMeta,
    testing::course::{CourseNode, Network},
};

use crate::{course::*, golden::check_rules};

/// Returns a snapshot at index 11 and term 11, the values that the course uses.
fn snapshot(members: &[u64]) -> Snapshot {
    snapshot_at(11, 11, members)
}

fn snapshot_at(index: u64, term: u64, members: &[u64]) -> Snapshot {
    let conf = ConfState::of_voters(members.iter().copied());
    Snapshot { meta: SnapshotMeta { index, term, conf }, data: Bytes::new() }
}

#[test]
fn test_restore_snapshot_2c() {
    let mut r = node(&ids(2));
    r.handle_snapshot(snapshot(&[1, 2, 3]));
    assert_eq!(r.last_index(), 11);
    assert_eq!(r.node.log_term(11), Some(11));
    assert_eq!(r.node.conf().members(), [1, 2, 3]);
}

#[test]
fn test_restore_ignore_snapshot_2c() {
    let mut r = CourseNode::new(1, &ids(2), 10, 1, storage(&entries(&[1, 1, 1])));
    r.set_committed(3);
    r.handle_snapshot(snapshot_at(1, 1, &[1, 2]));
    assert_eq!(r.committed(), 3);
}

#[test]
fn test_provide_snap_2c() {
    let mut r = node(&[1]);
    r.handle_snapshot(snapshot(&[1, 2]));
    r.become_candidate();
    r.become_leader();
    r.read_messages();
    r.set_next(2, 10);
    r.propose(b"somedata").unwrap();
    let messages = r.read_messages();
    assert_eq!(messages.len(), 1);
    assert!(
        matches!(messages[0].body, MessageBody::Snapshot(_)),
        "expected a snapshot, got {messages:?}"
    );
}

/// Sends `snapshot` to node 2 in term 2, as the course does, and checks that the message is
/// rejected. Then resends the snapshot in a valid message of term 11.
fn receive_snapshot(r: &mut CourseNode, snapshot: Snapshot) {
    let before = r.node.status();
    let message = |term| Message {
        from: 1,
        to: 2,
        term,
        body: MessageBody::Snapshot(snapshot.clone().into()),
    };
    assert!(matches!(r.node.step(message(2)), Err(Error::Malformed(_))));
    assert_eq!(r.node.status(), before);
    r.node.step(message(11)).unwrap();
    r.process_readies();
}

#[test]
fn test_restore_from_snap_msg_2c() {
    let mut r = CourseNode::new(2, &ids(2), 10, 1, MemStorage::new([]));
    receive_snapshot(&mut r, snapshot(&[1, 2]));
    assert_eq!(r.leader(), 1);
}

#[test]
fn test_restore_from_snap_with_overlaping_peers_msg_2c() {
    let mut r = CourseNode::new(2, &ids(3), 10, 1, MemStorage::new([]));
    receive_snapshot(&mut r, snapshot(&[2, 3, 4]));
    assert_eq!(r.leader(), 1);
    assert_eq!(r.node.conf().members(), [2, 3, 4]);
}

#[test]
fn test_slow_node_restore_2c() {
    let mut network = Network::new(&[true; 3]);
    network.run_on(1, CourseNode::hup);
    network.isolate(3);

    let propose = |network: &mut Network| {
        network.run_on(1, |r| {
            r.propose(b"").unwrap();
        });
    };
    for _ in 0..=100 {
        propose(&mut network);
    }

    let leader = network.node(1);
    leader.next_entries();
    let applied = leader.node.status().applied;
    let conf = leader.node.conf().clone();
    leader.node.storage_mut().create_snapshot(applied, conf, Bytes::new()).unwrap();
    leader.node.storage_mut().compact(applied).unwrap();

    network.recover();
    network.run_on(1, CourseNode::beat);
    propose(&mut network);
    propose(&mut network);
    let committed = network.node(1).committed();
    assert_eq!(network.node(3).committed(), committed);
    assert_eq!(network.node(3).role(), RoleKind::Follower);
}

#[test]
fn test_raw_node_restart_from_snapshot_2c() {
    let log = [data(1, 3, b"foo")];
    let mut storage = MemStorage::new([]);
    storage.set_hard_state(HardState { term: 1, vote: 0, commit: 3 });
    storage.apply_snapshot(snapshot_at(2, 1, &[1, 2])).unwrap();
    storage.append(&log);
    let mut r = CourseNode::new(1, &[], 10, 1, storage);
    let ready = r.node.ready();
    let expected = raft::Ready { number: 1, committed: log.to_vec(), ..Default::default() };
    assert_eq!(ready, expected);
    r.node.persisted(ready.number);
    r.node.applied(3);
    assert!(!r.node.has_ready());
}

#[test]
fn rules_of_snapshot() {
    check_rules(&[
        "snapshot/snapshot_replaces_compacted_entries",
        "snapshot/snapshot_replaces_config",
        "snapshot/late_snapshot_keeps_the_log",
        "snapshot/old_snapshot_undoes_nothing",
    ]);
}
