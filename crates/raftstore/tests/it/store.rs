//! Tests for replication, reads, splits, conf changes and crash recovery on the deterministic test
//! cluster.

use std::{cell::Cell, rc::Rc};

use crate::common::{
    config, converge, member, must_change_region, must_get, must_put, random_steps_until, ticks,
};
use raftstore::{
    SplitChild, StoreConfig, StoreMessage,
    message::MessageBody,
    store::{DiskSpace, Input, RequestKind},
    testing::{Cluster, Outcome, command},
};
use types::{Peer, PeerId, PeerRole, Region, RegionError, RegionId, StoreId};

#[test]
fn single_store_serves_and_survives_crash() {
    let mut cluster = Cluster::new(1, 1, 1, config());
    must_put(&mut cluster, "a", "1");
    assert_eq!(must_get(&mut cluster, "a").as_deref(), Some("1"));
    assert_eq!(must_get(&mut cluster, "b"), None);
    cluster.crash(StoreId(1));
    cluster.start(StoreId(1));
    assert_eq!(must_get(&mut cluster, "a").as_deref(), Some("1"));
}

#[test]
fn log_failure_is_reported_despite_pending_entries() {
    let mut cluster = Cluster::new(1, 1, 1, config());
    must_put(&mut cluster, "a", "1");
    let (id, region) = cluster.leader_of(b"a").unwrap();
    cluster.put(id, &region, "b", "1");
    let node = cluster.nodes.get_mut(&id).unwrap();
    let synced = node.sync_log().unwrap();
    node.break_log();
    // The fsync notification commits the write, but the write's entry can no longer be read from
    // the failed log.
    node.store.step(Input::LogSynced(synced)).unwrap();
    let result = node.store.handle_ready();
    assert!(matches!(result, Err(raftstore::Error::Log(_))), "{result:?}");
}

#[test]
fn three_stores_survive_leader_crash() {
    let mut cluster = Cluster::new(2, 3, 3, config());
    for number in 0..50 {
        must_put(&mut cluster, &format!("k{number}"), "v");
    }
    let (leader, _) = cluster.leader_of(b"k1").unwrap();
    cluster.crash(leader);
    must_put(&mut cluster, "after", "v");
    cluster.start(leader);
    converge(&mut cluster);
    assert_eq!(must_get(&mut cluster, "k49").as_deref(), Some("v"));
}

#[test]
fn follower_returns_not_leader_with_hint() {
    let mut cluster = Cluster::new(3, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let other = *cluster.nodes.keys().find(|id| **id != leader).unwrap();

    let token = cluster.put(other, &region, "a", "2");
    let Outcome::Error(RegionError::NotLeader { leader: hint, .. }) = &cluster.outcomes[&token]
    else {
        panic!("{:?}", cluster.outcomes[&token]);
    };
    assert_eq!(hint.map(|peer| peer.store_id), Some(leader));

    let token = cluster.put(leader, &Region { id: RegionId(9), ..region.clone() }, "a", "2");
    assert!(matches!(cluster.outcomes[&token], Outcome::Error(RegionError::RegionNotFound { .. })));

    // A follower serves a replica read after getting a read index from the leader.
    let token = cluster.get(other, &region, "a", true);
    cluster.run_until(20, "the follower read completes", |cluster| {
        cluster.outcomes.contains_key(&token)
    });
    assert_eq!(cluster.outcomes[&token], Outcome::Read(Some("1".into())));
}

#[test]
fn read_waits_for_new_leaders_first_commit() {
    for loses_leadership in [false, true] {
        let mut cluster = Cluster::new(4, 3, 3, config());
        must_put(&mut cluster, "a", "1");
        let (old, _) = cluster.leader_of(b"a").unwrap();
        cluster.isolated.insert(old);

        // Drop all appends, so that the new leader cannot commit an entry in its term.
        cluster.add_filter(|message, _| match &message.body {
            MessageBody::Raft { message, .. } => {
                matches!(message.body, raft::MessageBody::Append { .. })
            }
            _ => false,
        });
        cluster.run_until(100, "a new leader is elected", |cluster| {
            cluster.leader_of(b"a").is_some_and(|(leader, _)| leader != old)
        });

        let (new, region) = cluster.leader_of(b"a").unwrap();
        let token = cluster.get(new, &region, "a", false);
        assert_eq!(cluster.outcomes.get(&token), None);

        if loses_leadership {
            cluster.isolated.insert(new);
        }
        cluster.isolated.remove(&old);
        cluster.clear_filters();
        cluster
            .run_until(100, "the read completes", |cluster| cluster.outcomes.contains_key(&token));
        match (&cluster.outcomes[&token], loses_leadership) {
            (Outcome::Read(value), false) => assert_eq!(value.as_deref(), Some(&b"1"[..])),
            (Outcome::Error(RegionError::NotLeader { .. }), true) => {}
            (other, _) => panic!("{other:?}"),
        }
    }
}

#[test]
fn lagging_follower_catches_up_by_snapshot() {
    let mut cluster = Cluster::new(4, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, _) = cluster.leader_of(b"a").unwrap();
    let lagging = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.isolated.insert(lagging);
    for number in 0..100 {
        must_put(&mut cluster, &format!("k{number:03}"), "v");
    }
    cluster.run_until(100, "the log is compacted", |cluster| {
        let (leader, _) = cluster.leader_of(b"a").unwrap();
        cluster.nodes[&leader].store.raft_status(RegionId(1)).unwrap().first_index > 60
    });
    cluster.isolated.clear();
    converge(&mut cluster);
    cluster.crash(lagging);
    cluster.start(lagging);
    converge(&mut cluster);
}

#[test]
fn split_regions_both_serve() {
    let mut cluster = Cluster::new(5, 3, 3, config());
    for key in ["a", "m", "z"] {
        must_put(&mut cluster, key, "1");
    }
    let (_, old) = cluster.leader_of(b"a").unwrap();

    let regions = must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    assert_eq!(regions.len(), 2);
    assert_eq!(regions[0].range.end, regions[1].range.start);
    assert_eq!((regions[0].epoch.version, regions[1].epoch.version), (2, 2));

    must_put(&mut cluster, "b", "2");
    must_put(&mut cluster, "n", "2");
    for (key, value) in [("a", "1"), ("b", "2"), ("m", "1"), ("n", "2"), ("z", "1")] {
        assert_eq!(must_get(&mut cluster, key).as_deref(), Some(value), "{key}");
    }

    // A request with the old epoch fails, and the error lists both new regions.
    let (leader, _) = cluster.leader_of(b"a").unwrap();
    let token = cluster.put(leader, &old, "z", "3");
    let Outcome::Error(RegionError::EpochNotMatch { regions }) = &cluster.outcomes[&token] else {
        panic!("{:?}", cluster.outcomes[&token]);
    };
    assert_eq!(regions.len(), 2);

    for id in 1..=3 {
        cluster.crash(StoreId(id));
        cluster.start(StoreId(id));
    }
    assert_eq!(must_get(&mut cluster, "n").as_deref(), Some("2"));
    converge(&mut cluster);
}

#[test]
fn conf_change_adds_and_removes_peers() {
    let mut cluster = Cluster::new(6, 4, 3, config());
    for number in 0..30 {
        must_put(&mut cluster, &format!("k{number}"), "v");
    }

    let add = |role| {
        move |_: &mut Cluster, _: &Region| RequestKind::ConfChange {
            changes: vec![(Some(role), member(44, 4, role))],
        }
    };
    must_change_region(&mut cluster, "a", add(PeerRole::Learner));
    converge(&mut cluster);
    must_change_region(&mut cluster, "a", add(PeerRole::Voter));
    converge(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    assert_eq!(region.peers.len(), 4);

    let removed = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, removed)],
    });
    cluster.run_until(200, "the removed peer is destroyed", |cluster| {
        cluster.nodes[&removed.store_id].store.regions().count() == 0
    });
    assert!(
        cluster.pairs(removed.store_id, &region).is_empty(),
        "the removed peer's data should be deleted"
    );
    must_put(&mut cluster, "after", "v");
    converge(&mut cluster);

    // Add a new peer on the same store. The first request adds a learner, and the second promotes
    // it.
    let readded = member(55, removed.store_id.0, PeerRole::Voter);
    for _ in 0..2 {
        must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
            changes: vec![(Some(PeerRole::Voter), readded)],
        });
        converge(&mut cluster);
    }
    let (_, region) = cluster.leader_of(b"a").unwrap();
    assert!(region.peers.contains(&readded), "the new peer should be promoted to voter");
    assert_eq!(cluster.nodes[&removed.store_id].store.regions().count(), 1);
}

#[test]
fn removed_leader_is_destroyed_and_replaced() {
    let mut cluster = Cluster::new(7, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let leader_peer = *region.peer_on(leader).unwrap();
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, leader_peer)],
    });
    must_put(&mut cluster, "b", "2");
    cluster.run_until(200, "the old leader is destroyed", |cluster| {
        cluster.nodes[&leader].store.regions().count() == 0
    });
    assert_ne!(cluster.leader_of(b"a").unwrap().0, leader);
}

#[test]
fn peer_that_missed_its_removal_is_notified() {
    let mut cluster = Cluster::new(8, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let removed = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    cluster.isolated.insert(removed.store_id);
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, removed)],
    });
    cluster.isolated.clear();
    cluster.run_until(200, "the removed peer is destroyed", |cluster| {
        cluster.nodes[&removed.store_id].store.regions().count() == 0
    });
}

#[test]
fn isolated_peer_learns_of_removal_from_scheduler() {
    let mut cluster = Cluster::new(8, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, before) = cluster.leader_of(b"a").unwrap();
    let removed = *before.peers.iter().find(|peer| peer.store_id != leader).unwrap();

    cluster.isolated.insert(removed.store_id);
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, removed)],
    });
    cluster.run_until(200, "the peer queries the scheduler", |cluster| {
        cluster.fetched_regions.contains(&(removed.store_id, before.id))
    });

    let (_, after) = cluster.leader_of(b"a").unwrap();
    cluster.region_fetched(removed.store_id, before.clone());
    assert_eq!(
        cluster.nodes[&removed.store_id].store.regions().count(),
        1,
        "an old region state should not destroy the peer"
    );

    cluster.region_fetched(leader, after.clone());
    assert_eq!(
        cluster.nodes[&leader].store.regions().count(),
        1,
        "a current member should not be destroyed"
    );

    cluster.region_fetched(removed.store_id, after);
    cluster.run_until(200, "the removed peer is destroyed", |cluster| {
        cluster.nodes[&removed.store_id].store.regions().count() == 0
    });
    assert!(
        cluster.pairs(removed.store_id, &before).is_empty(),
        "the removed peer's data should be deleted"
    );
}

#[test]
fn uninitialized_peer_learns_of_removal_from_scheduler() {
    let mut cluster = Cluster::new(8, 4, 3, config());
    must_put(&mut cluster, "a", "1");
    cluster.fail_snapshots = true;
    let learner = member(44, 4, PeerRole::Learner);
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(Some(PeerRole::Learner), learner)],
    });
    let peer_exists =
        |cluster: &Cluster, region| cluster.nodes[&StoreId(4)].store.raft_status(region).is_some();
    let region_id = cluster.leader_of(b"a").unwrap().1.id;
    cluster.run_until(200, "the learner is created", |cluster| peer_exists(cluster, region_id));
    let (_, with_learner) = cluster.leader_of(b"a").unwrap();

    cluster.isolated.insert(StoreId(4));
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, learner)],
    });
    cluster.run_until(200, "the learner queries the scheduler", |cluster| {
        cluster.fetched_regions.contains(&(StoreId(4), region_id))
    });

    let (_, without_learner) = cluster.leader_of(b"a").unwrap();
    let mut before = with_learner.clone();
    before.peers.pop();
    before.epoch.conf_ver -= 1;
    for old in [before, with_learner] {
        cluster.region_fetched(StoreId(4), old);
        assert!(
            peer_exists(&cluster, region_id),
            "an old region state should not destroy the peer"
        );
    }

    cluster.region_fetched(StoreId(4), without_learner);
    assert!(!peer_exists(&cluster, region_id));
}

#[test]
fn joint_conf_change_replaces_peer() {
    let mut cluster = Cluster::new(9, 4, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let old = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();

    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(Some(PeerRole::Learner), member(44, 4, PeerRole::Learner))],
    });

    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![
            (Some(PeerRole::Voter), member(44, 4, PeerRole::Voter)),
            (Some(PeerRole::Learner), old),
        ],
    });
    cluster.run_until(200, "the region leaves the joint configuration", |cluster| {
        let (_, region) = cluster.leader_of(b"a").unwrap();
        region.peers.iter().all(|peer| matches!(peer.role, PeerRole::Voter | PeerRole::Learner))
    });

    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, old)],
    });
    must_put(&mut cluster, "b", "2");
    converge(&mut cluster);

    let (_, region) = cluster.leader_of(b"a").unwrap();
    assert_eq!(region.peers.len(), 3);
    assert!(region.peer_on(StoreId(4)).is_some());
}

#[test]
fn unreachable_learner_is_not_promoted() {
    let mut cluster = Cluster::new(10, 4, 3, config());
    must_put(&mut cluster, "a", "1");
    let change =
        |role| RequestKind::ConfChange { changes: vec![(Some(role), member(44, 4, role))] };
    must_change_region(&mut cluster, "a", |_, _| change(PeerRole::Learner));
    ticks(&mut cluster, 20);

    cluster.isolated.insert(StoreId(4));
    for number in 0..40 {
        // Keep writing, so that the region does not hibernate.
        must_put(&mut cluster, "a", &number.to_string());
        ticks(&mut cluster, 1);
    }

    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let token = cluster.request(leader, &region, change(PeerRole::Voter));
    let outcome = &cluster.outcomes[&token];
    assert!(matches!(outcome, Outcome::Error(RegionError::ServerIsBusy { .. })), "{outcome:?}");

    cluster.isolated.clear();
    must_change_region(&mut cluster, "a", |_, _| change(PeerRole::Voter));
    let (_, region) = cluster.leader_of(b"a").unwrap();
    assert_eq!(region.peer_on(StoreId(4)).map(|peer| peer.role), Some(PeerRole::Voter));
}

#[test]
fn invalid_admin_requests_are_rejected_permanently() {
    let mut cluster = Cluster::new(13, 4, 3, config());
    must_put(&mut cluster, "m", "1");
    let (leader, region) = cluster.leader_of(b"m").unwrap();
    let old = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    let new = member(44, 4, PeerRole::Voter);
    let change = |changes| RequestKind::ConfChange { changes };
    let child = cluster.split_child(&region, "m");
    let all = region.peers.iter().map(|peer| (Some(PeerRole::Learner), *peer)).collect();

    for invalid in [
        // Invalid splits: no split key, a duplicate split key, and the wrong number of peers.
        RequestKind::Split { children: vec![] },
        RequestKind::Split { children: vec![child.clone(), child.clone()] },
        RequestKind::Split { children: vec![SplitChild { peer_ids: vec![], ..child }] },
        // Invalid conf changes: a joint change with a brand-new voter, a second peer on a store, a
        // joint change that removes a voter, and a change that leaves no voters.
        change(vec![(Some(PeerRole::Voter), new), (Some(PeerRole::Learner), old)]),
        change(vec![(Some(PeerRole::Learner), member(45, 1, PeerRole::Learner))]),
        change(vec![(None, old), (Some(PeerRole::Learner), new)]),
        change(all),
        RequestKind::TransferLeader { to: PeerId(44) },
    ] {
        let description = format!("{invalid:?}");
        let token = cluster.request(leader, &region, invalid);
        let outcome = &cluster.outcomes[&token];
        assert!(
            matches!(outcome, Outcome::Error(RegionError::Invalid { .. })),
            "{description}: {outcome:?}"
        );
    }

    // A request to promote a learner that has not caught up may succeed later, so the request must
    // not be rejected as invalid.
    must_change_region(&mut cluster, "m", |_, _| change(vec![(Some(PeerRole::Voter), new)]));
    let (leader, region) = cluster.leader_of(b"m").unwrap();
    let token = cluster.request(leader, &region, change(vec![(Some(PeerRole::Voter), new)]));
    let outcome = cluster.outcomes.get(&token);
    assert!(!matches!(outcome, Some(Outcome::Error(RegionError::Invalid { .. }))), "{outcome:?}");
}

/// A peer must keep its acknowledged entries after a crash, even if its store has a tombstone for
/// an earlier peer of the region.
#[test]
fn readded_peer_keeps_acknowledged_entries_after_crash() {
    for seed in 0..30 {
        let mut cluster = Cluster::new(seed, 3, 3, config());
        must_put(&mut cluster, "a", "1");
        let (leader, region) = cluster.leader_of(b"a").unwrap();
        let removed = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
        must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
            changes: vec![(None, removed)],
        });
        cluster.run_until(200, "the removed peer is destroyed", |cluster| {
            cluster.nodes[&removed.store_id].store.regions().count() == 0
        });

        let (leader, region) = cluster.leader_of(b"a").unwrap();
        let readded = Peer { id: PeerId(55), role: PeerRole::Learner, ..removed };
        let changes = vec![(Some(PeerRole::Learner), readded)];
        cluster.request(leader, &region, RequestKind::ConfChange { changes });
        let matched = |cluster: &Cluster| {
            let peers = cluster.nodes[&leader].store.raft_status(region.id).unwrap().peers;
            peers.iter().find(|peer| peer.id == 55).map_or(0, |peer| peer.matched)
        };
        random_steps_until(&mut cluster, "the new peer responds", |cluster| matched(cluster) > 0);
        let matched = matched(&cluster);

        cluster.crash(removed.store_id);
        cluster.start(removed.store_id);
        let status = cluster.nodes[&removed.store_id].store.raft_status(region.id);
        let last = status.map(|status| status.last_index);
        assert!(
            Some(matched) <= last,
            "seed {seed}: acknowledged index {matched}, but the last index is {last:?}"
        );
    }
}

/// A store must fail to open if its log starts after the applied index and no snapshot covers the
/// gap.
#[test]
#[should_panic(expected = "entries are missing")]
fn store_fails_to_open_if_engine_lost_entries() {
    let mut cluster = Cluster::new(10, 1, 1, config());
    must_put(&mut cluster, "a", "1");
    let (_, first) = cluster.leader_of(b"a").unwrap();
    for number in 0..100 {
        must_put(&mut cluster, &format!("k{number}"), "v");
    }
    cluster.run_until(100, "the log is compacted", |cluster| {
        cluster.nodes[&StoreId(1)].store.raft_status(RegionId(1)).unwrap().first_index > 60
    });
    cluster.crash(StoreId(1));
    cluster.lose_engine(StoreId(1), &first);
    cluster.start(StoreId(1));
}

/// Injects a Raft heartbeat for the peer `to`, as if a leader on another store had sent it.
fn inject_heartbeat(cluster: &mut Cluster, region: &Region, to: Peer) {
    inject(cluster, region, to, 90, raft::MessageBody::Heartbeat { commit: 0, round: 1 });
}

fn inject(cluster: &mut Cluster, region: &Region, to: Peer, term: u64, body: raft::MessageBody) {
    let from = *region.peers.iter().find(|peer| peer.store_id != to.store_id).unwrap();
    let message = raft::Message { from: from.id.0, to: to.id.0, term, body };
    let body = MessageBody::Raft { message, range: region.range.clone() };
    let message = StoreMessage {
        region_id: region.id,
        from,
        to,
        epoch: region.epoch,
        promise_ticks: 8,
        body,
    };
    let store = &mut cluster.nodes.get_mut(&to.store_id).unwrap().store;
    store.step(Input::Message(Box::new(message))).unwrap();
}

/// A candidate with a long election timeout may not repeat its request before the peer expires.
#[test]
fn recreated_peer_grants_a_single_pre_vote_after_its_promise() {
    let mut config = config();
    config.core.read_mode = raft::ReadMode::Lease { ticks: 7, drift_percent: 0 };
    let mut cluster = Cluster::new(11, 3, 2, config);
    must_put(&mut cluster, "a", "1");
    let (_, region) = cluster.leader_of(b"a").unwrap();

    let voter = member(33, 3, PeerRole::Voter);
    let is_granted = Rc::new(Cell::new(false));
    let flag = is_granted.clone();
    cluster.add_filter(move |message, _| {
        if let MessageBody::Raft { message, .. } = &message.body
            && message.from == voter.id.0
            && message.body == (raft::MessageBody::PreVoteResponse { granted: true })
        {
            flag.set(true);
        }
        message.from == voter
    });

    // The first peer leaves its term in the log.
    let has_expired =
        |cluster: &mut Cluster| cluster.nodes[&StoreId(3)].store.raft_status(region.id).is_none();
    inject_heartbeat(&mut cluster, &region, voter);
    cluster.run_until(200, "the first peer expires", has_expired);

    let body =
        raft::MessageBody::PreVote { last_index: 9, last_term: 9, commit: 0, commit_term: 0 };
    inject(&mut cluster, &region, voter, 91, body);
    ticks(&mut cluster, 7);
    assert!(!is_granted.get(), "the peer should keep the promise of its predecessor");

    cluster.run_until(200, "the peer grants the pre-vote", |_| is_granted.get());
    cluster.run_until(200, "the second peer expires", has_expired);
}

#[test]
fn tombstone_blocks_removed_peer_but_not_newer_one() {
    let mut cluster = Cluster::new(11, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let removed = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, removed)],
    });
    cluster.run_until(200, "the removed peer is destroyed", |cluster| {
        cluster.nodes[&removed.store_id].store.regions().count() == 0
    });

    let (_, newer) = cluster.leader_of(b"a").unwrap();
    let peer_exists =
        |cluster: &Cluster| cluster.nodes[&removed.store_id].store.raft_status(region.id).is_some();
    for restarts in [false, true] {
        if restarts {
            cluster.crash(removed.store_id);
            cluster.start(removed.store_id);
        }
        for known in [&region, &newer] {
            inject_heartbeat(&mut cluster, known, removed);
            assert!(
                !peer_exists(&cluster),
                "the removed peer was recreated (restarts: {restarts})"
            );
        }
    }

    inject_heartbeat(&mut cluster, &newer, Peer { id: PeerId(77), ..removed });
    assert!(peer_exists(&cluster));
}

#[test]
fn message_does_not_create_peer_of_pending_split() {
    let mut cluster = Cluster::new(12, 3, 3, config());
    for key in ["a", "m", "z"] {
        must_put(&mut cluster, key, "1");
    }
    converge(&mut cluster);

    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let lagging = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    cluster.isolated.insert(lagging.store_id);
    let regions = must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });

    let child = regions[1].clone();
    let child_peer = *child.peer_on(lagging.store_id).unwrap();
    inject_heartbeat(&mut cluster, &child, child_peer);
    let status = cluster.nodes[&lagging.store_id].store.raft_status(child.id);
    assert!(status.is_none(), "no peer should be created while the parent owns the range");

    cluster.isolated.clear();
    converge(&mut cluster);
    assert_eq!(cluster.nodes[&lagging.store_id].store.regions().count(), 2);
}

#[test]
fn snapshot_waits_until_range_change_is_durable() {
    let mut cluster = Cluster::new(17, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, _) = cluster.leader_of(b"a").unwrap();
    let third = StoreId(leader.0 % 3 + 1);
    cluster.isolated.insert(third);
    let regions = must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    let child = regions[1].id;

    // Write enough that the child needs a snapshot. The parent still gets the split through its
    // log.
    for number in 0..60 {
        must_put(&mut cluster, &format!("n{number}"), "v");
    }

    cluster.engine_sync_paused.insert(third);
    cluster.isolated.clear();
    let base = |cluster: &Cluster| {
        cluster.nodes[&third].log.bounds(child.0).map_or(0, |bounds| bounds.base_index)
    };
    cluster.run_until(200, "the split is applied", |cluster| {
        cluster.nodes[&third].store.regions().any(|region| region.id == child)
    });

    let mut rounds = 0;
    cluster.run_until(100, "60 ticks have passed", |cluster| {
        rounds += 1;
        assert_eq!(base(cluster), 5, "the snapshot should be rejected until the split is durable");
        rounds == 60
    });

    // The crash may lose the split, in which case the parent replays it from its log.
    cluster.crash(third);
    cluster.start(third);
    cluster.engine_sync_paused.clear();
    converge(&mut cluster);
    assert!(base(&cluster) > 5, "the child should catch up by snapshot");
}

/// Shrinks a two-peer group to one peer, and crashes both stores at varying points during the conf
/// change. The group must elect a leader after the restart.
#[test]
fn last_remaining_peer_leads_after_power_loss() {
    for seed in 0..60 {
        let mut cluster = Cluster::new(seed, 2, 2, config());
        must_put(&mut cluster, "a", "1");
        let (leader, region) = cluster.leader_of(b"a").unwrap();

        let removes_leader = seed % 2 == 0;
        let removed = region.peers.iter().find(|peer| (peer.store_id == leader) == removes_leader);
        let changes = vec![(None, *removed.unwrap())];
        cluster.request(leader, &region, RequestKind::ConfChange { changes });
        for _ in 0..(seed * 7 % 200) {
            cluster.random_step();
        }

        for store in [StoreId(1), StoreId(2)] {
            cluster.crash(store);
        }
        for store in [StoreId(1), StoreId(2)] {
            cluster.start(store);
        }
        must_put(&mut cluster, "b", "2");
    }
}

/// A log with few but large entries must be compacted, even if an isolated follower still needs
/// those entries.
#[test]
fn log_is_compacted_by_size() {
    let config = StoreConfig {
        log_gc_entries: 1_000_000,
        log_gc_retain_entries: 1_000_000,
        log_gc_bytes: 20_000,
        ..config()
    };
    let mut cluster = Cluster::new(14, 3, 3, config);
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let lagging = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    let bytes = |cluster: &Cluster, id: StoreId| cluster.nodes[&id].log.bytes(region.id.0);

    cluster.isolated.insert(lagging);
    let value = "v".repeat(1000);
    for number in 0..100 {
        must_put(&mut cluster, &format!("k{number:03}"), &value);
    }
    cluster.run_until(20, "the logs are compacted", |cluster| {
        cluster.nodes.keys().all(|id| *id == lagging || bytes(cluster, *id) <= 21_000)
    });

    // The leader retains up to the byte limit for the isolated follower.
    assert!(bytes(&cluster, leader) > 15_000);
    cluster.isolated.clear();
    converge(&mut cluster);

    // The log size is restored after a restart.
    let before = bytes(&cluster, leader);
    cluster.crash(leader);
    cluster.start(leader);
    assert!(before <= bytes(&cluster, leader));
    converge(&mut cluster);
}

#[test]
fn low_disk_space_rejects_non_urgent_writes() {
    let mut cluster = Cluster::new(15, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    let set_space = |cluster: &mut Cluster, id: StoreId, space: DiskSpace| {
        let store = &mut cluster.nodes.get_mut(&id).unwrap().store;
        store.step(Input::DiskSpace(space)).unwrap();
    };

    // A follower with a full disk does not block writes.
    set_space(&mut cluster, follower, DiskSpace::None);
    must_put(&mut cluster, "b", "2");

    set_space(&mut cluster, leader, DiskSpace::Low);
    let token = cluster.put(leader, &region, "c", "3");
    assert_eq!(
        cluster.outcomes[&token],
        Outcome::Error(RegionError::DiskFull { store: leader, region: region.id })
    );
    assert_eq!(must_get(&mut cluster, "b").as_deref(), Some("2"));

    let key = types::Bytes::from_static(b"b");
    let delete = types::Modify::Delete { cf: types::Cf::Default, key: key.clone() };
    let delete = command(&[delete]);
    let urgent_delete = RequestKind::Write {
        first: key.clone(),
        last: key,
        command: delete,
        term: None,
        unlogged_locks: Vec::new(),
        is_urgent: true,
    };
    let token = cluster.request(leader, &region, urgent_delete);
    cluster.run_until(20, "the delete completes", |cluster| cluster.outcomes.contains_key(&token));
    assert!(matches!(cluster.outcomes[&token], Outcome::Written(_)));

    // The same rules apply to a write that is bound to a term. At low disk space, it is accepted
    // only if it is urgent. A full disk rejects even urgent writes.
    let term = cluster.nodes[&leader].views[&region.id].leader_term.unwrap();
    let cases = [(DiskSpace::Low, true), (DiskSpace::Low, false), (DiskSpace::None, true)];
    for (space, is_urgent) in cases {
        set_space(&mut cluster, leader, space);
        let key = types::Bytes::from_static(b"b");
        let command = command(&[]);
        let kind = RequestKind::Write {
            term: Some(term),
            unlogged_locks: Vec::new(),
            is_urgent,
            first: key.clone(),
            last: key,
            command,
        };
        let token = cluster.request(leader, &region, kind);
        cluster
            .run_until(20, "the write completes", |cluster| cluster.outcomes.contains_key(&token));
        let is_accepted = is_urgent && space == DiskSpace::Low;
        assert_eq!(matches!(cluster.outcomes[&token], Outcome::Written(_)), is_accepted);
    }

    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    set_space(&mut cluster, leader, DiskSpace::Sufficient);
    must_put(&mut cluster, "c", "3");
    assert_eq!(must_get(&mut cluster, "b"), None);
}

#[test]
fn split_child_survives_destroyed_parent() {
    let mut cluster = Cluster::new(18, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    must_put(&mut cluster, "z", "2");
    converge(&mut cluster);

    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let slow = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    cluster.stalled.insert(slow.store_id);
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });

    // Replace the stalled store's peer of the parent before that peer applies the split.
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, slow)],
    });
    let readded = member(55, slow.store_id.0, PeerRole::Learner);
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(Some(PeerRole::Learner), readded)],
    });
    cluster.run_until(200, "the old peer is destroyed", |cluster| {
        let mut regions = cluster.nodes[&slow.store_id].store.regions();
        regions.all(|region| region.peer_on(slow.store_id).is_none_or(|peer| peer.id != slow.id))
    });

    cluster.stalled.clear();
    converge(&mut cluster);
    let (_, child) = cluster.leader_of(b"z").unwrap();
    assert_eq!(cluster.pairs(slow.store_id, &child).len(), 1, "the child's data should be kept");
}

/// A store must not install a snapshot of a split child while the parent's split is still
/// unapplied.
///
/// The test stalls one store's applier, so that a split and a later snapshot of the parent are both
/// queued there. It then replaces that store's peers of the parent and of the child. The new child
/// peer must wait for the split to be applied before it installs its own snapshot.
#[test]
fn readded_peer_waits_for_unapplied_split() {
    let mut cluster = Cluster::new(19, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    must_put(&mut cluster, "z", "2");
    converge(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let slow = region.peers.iter().find(|peer| peer.store_id != leader).unwrap().store_id;
    cluster.stalled.insert(slow);
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    ticks(&mut cluster, 10);
    cluster.isolated.insert(slow);
    for number in 0..60 {
        must_put(&mut cluster, &format!("b{number}"), "v");
    }
    cluster.isolated.clear();
    let base = |cluster: &Cluster| cluster.nodes[&slow].log.bounds(region.id.0).unwrap().base_index;
    cluster.run_until(200, "the follower receives a snapshot", |cluster| base(cluster) > 40);

    for (key, id) in [("a", 5001), ("z", 5002)] {
        let old = *cluster.leader_of(key.as_bytes()).unwrap().1.peer_on(slow).unwrap();
        let new = member(id, slow.0, PeerRole::Learner);
        must_change_region(&mut cluster, key, |_, _| RequestKind::ConfChange {
            changes: vec![(None, old)],
        });
        must_change_region(&mut cluster, key, |_, _| RequestKind::ConfChange {
            changes: vec![(Some(PeerRole::Learner), new)],
        });
        ticks(&mut cluster, 60);
    }
    cluster.stalled.clear();
    must_put(&mut cluster, "z", "3");
    converge(&mut cluster);
    let (_, child) = cluster.leader_of(b"z").unwrap();
    assert_eq!(cluster.pairs(slow, &child).len(), 1);
}

#[test]
fn term_bound_write_is_rejected_in_later_term() {
    let mut cluster = Cluster::new(17, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let leader_term =
        |cluster: &Cluster, id: StoreId| cluster.nodes[&id].views[&region.id].leader_term;
    let before = leader_term(&cluster, leader).unwrap();
    let write_in = |cluster: &mut Cluster, id: StoreId, term: u64| {
        let key = types::Bytes::from_static(b"a");
        let put =
            types::Modify::Put { cf: types::Cf::Default, key: key.clone(), value: key.clone() };
        let command = command(&[put]);
        let kind = RequestKind::Write {
            term: Some(term),
            unlogged_locks: Vec::new(),
            is_urgent: false,
            first: key.clone(),
            last: key,
            command,
        };
        let token = cluster.request(id, &region, kind);
        cluster
            .run_until(20, "the write completes", |cluster| cluster.outcomes.contains_key(&token));
        cluster.outcomes[&token].clone()
    };
    assert!(matches!(write_in(&mut cluster, leader, before), Outcome::Written(_)));

    // Transfer the leadership away and back. Another leader could have written in between.
    let other = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    let leader_peer = *region.peer_on(leader).unwrap();
    for (from, to) in [(leader, other), (other.store_id, leader_peer)] {
        cluster.request(from, &region, RequestKind::TransferLeader { to: to.id });
        cluster.run_until(60, "the leader transfer completes", |cluster| {
            leader_term(cluster, to.store_id).is_some() && leader_term(cluster, from).is_none()
        });
    }
    let after = leader_term(&cluster, leader).unwrap();
    assert!(before < after);
    let rejected = write_in(&mut cluster, leader, before);
    assert!(matches!(rejected, Outcome::Error(RegionError::NotLeader { .. })), "{rejected:?}");
    assert!(matches!(write_in(&mut cluster, leader, after), Outcome::Written(_)));
}
