//! Snapshot tests that reorder messages. Golden scripts cannot express reordering.

use raft::{
    ConfChange, ConfChangeKind, ConfState, Config, ProgressKind, SnapshotStatus, testing::Group,
};

/// Sends a heartbeat from node 1 to node 2 and leaves the response in flight. Delivering that
/// response resumes probing.
fn send_heartbeat(group: &mut Group) {
    for _ in 0..2 {
        group.node(1).tick();
    }
    group.stabilize(&[1]);
    group.deliver(&[2]);
    group.process(2);
}

#[test]
fn append_ack_cancels_stale_snapshot_request() {
    let mut group = Group::new(&ConfState::of_voters([1]), Config::new);
    group.add(Config::new(2), ConfState::default());
    group.node(1).campaign();
    group.stabilize(&[]);
    let learner = ConfChange::single(ConfChangeKind::AddLearner, 2);
    group.node(1).propose_conf_change(learner).unwrap();
    group.process(1);
    group.deliver(&[2]);
    group.process(2);
    let snapshot_request = group.network.clone();
    assert_eq!(snapshot_request.len(), 1);

    group.snapshot(1);
    group.deliver(&[1]);
    group.process(1);
    group.deliver(&[2]);
    group.process(2);
    // Drop the follower's response to the snapshot, but let the driver report success.
    group.network.clear();
    group.node(1).report_snapshot(2, SnapshotStatus::Finished);
    group.node(1).propose("a".into()).unwrap();
    send_heartbeat(&mut group);
    group.deliver(&[1]);
    group.process(1);
    group.deliver(&[2]);
    group.process(2);
    assert_eq!(group.network.len(), 1, "only the append response should be in flight");
    for message in snapshot_request.into_iter().rev() {
        group.network.push_front(message);
    }
    group.deliver(&[1]);
    group.node(1).propose("b".into()).unwrap();
    group.stabilize(&[]);
    let peers = group.node(1).status().peers;
    assert_eq!((peers[1].kind, peers[1].matched), (ProgressKind::Replicate, 4));
}
