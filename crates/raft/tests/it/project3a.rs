//! The Raft tests of TinyKV course project 3A, ported one to one with their original names, inputs
//! and expected values.
//!
//! This core differs from the course's Raft in the following ways:
//!
//! - The course proposes conf changes before the leader's no-op entry is applied. Two leaders could
//!   then make conflicting conf changes, so this core rejects such proposals. The tests apply the
//!   no-op first.
//! - A proposal to remove the last voter is rejected. Passing such a change directly to
//!   `apply_conf_change` behaves as in the course.
//! - Conf changes use this crate's encoding, and the tests expect that encoding.

use raft::{
    ConfChange, ConfChangeKind, EntryKind, MemStorage, MessageBody, ProposeError, RoleKind,
    TransferError,
    testing::course::{CourseNode, Network},
};

use crate::{course::*, golden::check_rules};

fn add(id: u64) -> ConfChange {
    ConfChange::single(ConfChangeKind::AddVoter, id)
}

fn remove(id: u64) -> ConfChange {
    ConfChange::single(ConfChangeKind::Remove, id)
}

#[test]
fn test_add_node_3a() {
    let mut r = node(&[1]);
    assert_eq!(r.node.apply_conf_change(&add(2)).members(), [1, 2]);
}

#[test]
fn test_remove_node_3a() {
    let mut r = node(&ids(2));
    assert_eq!(r.node.apply_conf_change(&remove(2)).members(), [1]);
    assert_eq!(r.node.apply_conf_change(&remove(1)).members(), []);
}

#[test]
fn test_commit_after_remove_node_3a() {
    let mut r = CourseNode::new(1, &ids(2), 5, 1, MemStorage::new([]));
    r.become_candidate();
    r.become_leader();
    // The course proposes the conf change at this point and commits it together with the no-op.
    assert_eq!(r.propose_conf_change(remove(2)), Err(ProposeError::ConfChangePending));
    r.step(2, 1, append_ack(1)).unwrap();
    let mut entries = r.next_entries();

    let (index, term) = r.propose_conf_change(remove(2)).unwrap();
    assert!(r.next_entries().is_empty());
    r.propose(b"hello").unwrap();
    r.step(2, term, append_ack(index)).unwrap();
    entries.extend(r.next_entries());
    assert_eq!(entries.len(), 2);
    assert_eq!(entries[0], entry(1, 1));
    assert_eq!(entries[1].kind, EntryKind::ConfChange);

    r.node.apply_conf_change(&remove(2));
    let entries = r.next_entries();
    assert_eq!(entries.len(), 1);
    assert_eq!((entries[0].kind, &entries[0].data[..]), (EntryKind::Normal, &b"hello"[..]));
}

/// Returns a three-node network in which node 1 is the leader.
fn network_with_leader_1() -> Network {
    let mut network = Network::new(&[true; 3]);
    network.run_on(1, CourseNode::hup);
    assert_eq!(network.node(1).leader(), 1);
    network
}

/// Asks node `on` to transfer leadership to `target`. The course sends
/// `MsgTransferLeader{from: target, to: on}`.
fn transfer(network: &mut Network, on: u64, target: u64) {
    network.run_on(on, |r| r.transfer_leader(target).unwrap());
}

fn assert_state(network: &mut Network, role: RoleKind, leader: u64) {
    let r = network.node(1);
    assert_eq!((r.role(), r.leader()), (role, leader));
}

fn propose(network: &mut Network) {
    // Ignore errors. Some course tests propose on a former leader, which drops the proposal.
    network.run_on(1, |r| {
        let _ = r.propose(b"");
    });
}

#[test]
fn test_leader_transfer_to_up_to_date_node_3a() {
    let mut network = network_with_leader_1();
    transfer(&mut network, 1, 2);
    assert_state(&mut network, RoleKind::Follower, 2);
    propose(&mut network);
    transfer(&mut network, 2, 1);
    assert_state(&mut network, RoleKind::Leader, 1);
}

#[test]
fn test_leader_transfer_to_up_to_date_node_from_follower_3a() {
    let mut network = network_with_leader_1();
    transfer(&mut network, 2, 2);
    assert_state(&mut network, RoleKind::Follower, 2);
    propose(&mut network);
    transfer(&mut network, 1, 1);
    assert_state(&mut network, RoleKind::Leader, 1);
}

#[test]
fn test_leader_transfer_to_slow_follower_3a() {
    let mut network = network_with_leader_1();
    network.isolate(3);
    propose(&mut network);
    network.recover();
    assert_eq!(network.node(1).progress(3).unwrap().0, 1);
    transfer(&mut network, 1, 3);
    assert_state(&mut network, RoleKind::Follower, 3);
}

#[test]
fn test_leader_transfer_after_snapshot_3a() {
    let mut network = network_with_leader_1();
    network.isolate(3);
    propose(&mut network);
    let leader = network.node(1);
    leader.next_entries();
    let applied = leader.node.status().applied;
    let conf = leader.node.conf().clone();
    leader.node.storage_mut().create_snapshot(applied, conf, "".into()).unwrap();
    leader.node.storage_mut().compact(applied).unwrap();
    network.recover();
    assert_eq!(network.node(1).progress(3).unwrap().0, 1);
    transfer(&mut network, 1, 3);
    network.send(3, 1, 1, MessageBody::HeartbeatResponse { round: 0 });
    assert_state(&mut network, RoleKind::Follower, 3);
}

#[test]
fn test_leader_transfer_to_self_3a() {
    let mut network = network_with_leader_1();
    transfer(&mut network, 1, 1);
    assert_state(&mut network, RoleKind::Leader, 1);
}

#[test]
fn test_leader_transfer_to_non_existing_node_3a() {
    let mut network = network_with_leader_1();
    network.run_on(1, |r| {
        assert_eq!(r.transfer_leader(4), Err(TransferError::NotVoter { target: 4 }));
    });
    network.send(4, 1, 1, MessageBody::TransferLeader { target: 4 });
    assert_state(&mut network, RoleKind::Leader, 1);
}

#[test]
fn test_leader_transfer_receive_higher_term_vote_3a() {
    let mut network = network_with_leader_1();
    network.isolate(3);
    transfer(&mut network, 1, 3);
    network.run_on(2, CourseNode::hup);
    assert_state(&mut network, RoleKind::Follower, 2);
}

#[test]
fn test_leader_transfer_remove_node_3a() {
    let mut network = network_with_leader_1();
    network.node(1).node.apply_conf_change(&remove(3));
    network.run_on(1, |r| {
        assert_eq!(r.transfer_leader(3), Err(TransferError::NotVoter { target: 3 }));
    });
    network.send(3, 1, 1, MessageBody::TransferLeader { target: 3 });
    assert_state(&mut network, RoleKind::Leader, 1);
}

#[test]
fn test_leader_transfer_back_3a() {
    let mut network = network_with_leader_1();
    network.isolate(3);
    transfer(&mut network, 1, 3);
    transfer(&mut network, 1, 1);
    assert_state(&mut network, RoleKind::Leader, 1);
}

#[test]
fn test_leader_transfer_second_transfer_to_another_node_3a() {
    let mut network = network_with_leader_1();
    network.isolate(3);
    transfer(&mut network, 1, 3);
    transfer(&mut network, 1, 2);
    assert_state(&mut network, RoleKind::Follower, 2);
}

#[test]
fn test_transfer_non_member_3a() {
    let mut r = CourseNode::new(1, &[2, 3, 4], 5, 1, MemStorage::new([]));
    r.step(2, r.node.term(), MessageBody::TimeoutNow).unwrap();
    r.step(2, r.node.term(), MessageBody::VoteResponse { granted: true }).unwrap();
    r.step(3, r.node.term(), MessageBody::VoteResponse { granted: true }).unwrap();
    assert_eq!(r.role(), RoleKind::Follower);
}

#[test]
fn test_raw_node_propose_and_conf_change_3a() {
    let mut r = node(&[1]);
    let ready = r.merged_ready();
    assert_eq!((ready.hard_state, ready.entries.len()), (None, 0));
    r.node.campaign();
    let ready = r.merged_ready();
    assert_eq!(ready.role.unwrap().leader, 1);
    r.next_entries();

    r.propose(b"somedata").unwrap();
    r.propose_conf_change(add(1)).unwrap();
    let log = r.log();
    let last = &log[log.len() - 2..];
    assert_eq!(&last[0].data[..], b"somedata");
    assert_eq!((last[1].kind, &last[1].data), (EntryKind::ConfChange, &add(1).encode()));
}

#[test]
fn test_raw_node_propose_add_duplicate_node_3a() {
    let mut r = node(&[1]);
    r.hup();
    assert_eq!(r.leader(), 1);
    r.next_entries();
    for change in [add(1), add(1), add(2)] {
        r.propose_conf_change(change).unwrap();
        for entry in r.next_entries() {
            if entry.kind == EntryKind::ConfChange {
                r.node.apply_conf_change(&ConfChange::decode(&entry.data).unwrap());
            }
        }
    }
    let log = r.log();
    let last: Vec<_> = log[log.len() - 3..].iter().map(|entry| entry.data.clone()).collect();
    assert_eq!(last, [add(1), add(1), add(2)].map(|change| change.encode()));
}

#[test]
fn rules_of_transfer() {
    check_rules(&[
        "transfer/to_lagging_follower",
        "transfer/timeout_now_waits_for_the_whole_log",
        "transfer/writes_continue_until_transferee_is_chosen",
        "transfer/lost_timeout_now_is_resent",
        "read/transfer_ends_lease",
    ]);
}
