//! Hibernation tests. Hibernated regions must send no Raft messages, wake when needed, and never
//! serve stale reads.

use std::{cell::RefCell, rc::Rc};

use crate::common::{config, converge, member, must, must_get, must_put, ticks};
use raft::ReadMode;
use raftstore::{
    StoreConfig,
    message::MessageBody,
    store::RequestKind,
    testing::{Cluster, Fate},
};
use types::{Bytes, PeerRole, Region, RegionError, RegionId, StoreId};

/// Builds a cluster with one region, and waits until all of its peers hibernate.
fn asleep(seed: u64, config: StoreConfig) -> (Cluster, StoreId, Region) {
    let mut cluster = Cluster::new(seed, 3, 3, config);
    must_put(&mut cluster, "a", "1");
    all_sleep(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    (cluster, leader, region)
}

fn all_sleep(cluster: &mut Cluster) {
    cluster.until(80, "all regions hibernate", |cluster| {
        let sleeps =
            |node: &raftstore::testing::Node| node.store.sleeping() == node.store.regions().count();
        cluster.nodes.values().all(sleeps)
    });
}

#[test]
fn an_idle_region_sleeps_and_wakes_when_something_is_wanted() {
    let (mut cluster, leader, region) = asleep(1, config());
    let term = cluster.nodes[&leader].store.raft_status(region.id).unwrap().term;
    let before = cluster.sent;
    ticks(&mut cluster, 100);
    // The only traffic is pings: six every two ticks among three stores.
    assert_eq!(cluster.sent - before, 300);
    must_put(&mut cluster, "b", "2");
    assert_eq!(must_get(&mut cluster, "a").as_deref(), Some("1"));
    assert!(cluster.nodes.values().all(|node| node.store.sleeping() == 0));
    all_sleep(&mut cluster);
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    let token = cluster.get(follower, &region, "b", true);
    cluster.until(20, "the follower read completes", |cluster| cluster.fates.contains_key(&token));
    assert_eq!(cluster.fates[&token], Fate::Read(Some(Bytes::from_static(b"2"))));
    // A write sent to a follower is rejected without waking any peer.
    all_sleep(&mut cluster);
    let token = cluster.put(follower, &region, "c", "3");
    assert!(matches!(cluster.fates[&token], Fate::Error(_)));
    assert!(cluster.nodes.values().all(|node| node.store.sleeping() == 1));
    let status = cluster.nodes[&leader].store.raft_status(region.id).unwrap();
    assert_eq!(status.term, term, "hibernation should not cause an election");
}

#[test]
fn many_sleeping_regions_cost_no_more_than_one() {
    let mut cluster = Cluster::new(2, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let keys: Vec<String> = (0..50).map(|number| format!("k{number:02}")).collect();
    must(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: keys.iter().map(|key| cluster.split_child(region, key)).collect(),
    });
    converge(&mut cluster);
    all_sleep(&mut cluster);
    let before = cluster.sent;
    ticks(&mut cluster, 100);
    assert_eq!(cluster.sent - before, 300);
}

#[test]
fn the_regions_of_a_store_that_is_silent_wake_and_elect() {
    for seed in 0..10 {
        let (mut cluster, leader, region) = asleep(seed, config());
        cluster.crash(leader);
        // The followers wake after the store timeout of 8 ticks. The election usually finishes
        // within 8 more.
        cluster.until(60, "a new leader is elected", |cluster| {
            cluster.leader_of(b"a").is_some_and(|(other, _)| other != leader)
        });
        must_put(&mut cluster, "b", "2");
        cluster.start(leader);
        converge(&mut cluster);
        assert_eq!(cluster.leader_of(b"a").unwrap().1, region);
    }
}

#[test]
fn who_was_away_while_all_slept_catches_up() {
    let (mut cluster, leader, _) = asleep(3, config());
    let away = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.crash(away);
    ticks(&mut cluster, 50);
    cluster.start(away);
    must_put(&mut cluster, "b", "2");
    converge(&mut cluster);
    all_sleep(&mut cluster);
    // A region with an unresponsive member does not hibernate.
    cluster.cut.insert(away);
    must_put(&mut cluster, "c", "3");
    ticks(&mut cluster, 100);
    assert_eq!(cluster.nodes[&leader].store.sleeping(), 0);
    cluster.cut.clear();
    converge(&mut cluster);
}

/// On a store with many awake regions, a leader hibernates again before it sends a heartbeat. A
/// restarted follower must still find that leader.
#[test]
fn a_store_that_starts_again_finds_leaders_that_sleep_at_once() {
    let (mut cluster, leader, _) = asleep(5, StoreConfig { sleep_ticks: 1, ..config() });
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.crash(follower);
    cluster.start(follower);
    // Wait longer than an election timeout. The follower's vote request wakes the leader.
    ticks(&mut cluster, 50);
    all_sleep(&mut cluster);
    converge(&mut cluster);
}

/// A hibernated leader receives no ticks, so its Raft progress still shows the learner as
/// responsive. The leader must use store liveness to reject the promotion.
#[test]
fn a_learner_that_is_gone_since_all_slept_gets_no_vote() {
    let mut cluster = Cluster::new(11, 4, 3, config());
    must_put(&mut cluster, "a", "1");
    let change =
        |role| RequestKind::ChangeMembers { changes: vec![(Some(role), member(44, 4, role))] };
    must(&mut cluster, "a", |_, _| change(PeerRole::Learner));
    converge(&mut cluster);
    // The region cannot hibernate until the snapshot cached for the learner expires.
    ticks(&mut cluster, 80);
    all_sleep(&mut cluster);
    cluster.cut.insert(StoreId(4));
    ticks(&mut cluster, 10);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    assert_eq!(cluster.nodes[&leader].store.sleeping(), 1);
    let token = cluster.request(leader, &region, change(PeerRole::Voter));
    let fate = &cluster.fates[&token];
    assert!(matches!(fate, Fate::Error(RegionError::ServerIsBusy { .. })), "{fate:?}");
    cluster.cut.clear();
    must(&mut cluster, "a", |_, _| change(PeerRole::Voter));
}

/// A hibernated leader counts no ticks, but another leader may be elected in the meantime. It must
/// therefore have no lease when it wakes.
#[test]
fn a_leader_that_wakes_asks_before_it_reads() {
    for seed in 0..10 {
        let mut config = config();
        config.core.read_mode = ReadMode::Lease { ticks: 7, drift_percent: 5 };
        let (mut cluster, leader, region) = asleep(seed, config);
        let term =
            |cluster: &Cluster| cluster.nodes[&leader].store.raft_status(RegionId(1)).unwrap().term;
        let old = term(&cluster);
        cluster.cut.insert(leader);
        let others = |cluster: &Cluster| {
            let leads = |node: &raftstore::testing::Node| {
                node.store.raft_status(RegionId(1)).unwrap().role == raft::RoleKind::Leader
            };
            cluster.nodes.iter().find(|(id, node)| **id != leader && leads(node)).map(|(id, _)| *id)
        };
        cluster.until(40, "a new leader is elected", |cluster| others(cluster).is_some());
        let other = others(&cluster).unwrap();
        let token = cluster.put(other, &region, "a", "2");
        cluster.until(20, "the write completes", |cluster| cluster.fates.contains_key(&token));
        assert!(matches!(cluster.fates[&token], Fate::Written(_)));
        assert_eq!(term(&cluster), old, "the isolated leader should still be in its old term");
        assert_eq!(cluster.nodes[&leader].store.sleeping(), 1);
        let token = cluster.get(leader, &region, "a", false);
        assert!(!matches!(cluster.fates.get(&token), Some(Fate::Read(_))), "seed {seed}");
        ticks(&mut cluster, 40);
        assert!(!matches!(cluster.fates.get(&token), Some(Fate::Read(_))), "seed {seed}");
        cluster.cut.clear();
        converge(&mut cluster);
    }
}

/// A hibernated follower wakes periodically to check that its leader still exists.
#[test]
fn who_sleeps_looks_now_and_then() {
    let (mut cluster, leader, region) = asleep(4, StoreConfig { doze_ticks: 200, ..config() });
    let term = cluster.nodes[&leader].store.raft_status(region.id).unwrap().term;
    ticks(&mut cluster, 400);
    all_sleep(&mut cluster);
    assert_eq!(cluster.nodes[&leader].store.raft_status(region.id).unwrap().term, term);
    assert!(1200 + 20 < cluster.sent, "expected traffic besides pings, got {} messages", cluster.sent);
}

/// On a store with many awake regions, each region hibernates as soon as it can. A write then costs
/// only its replication messages and no heartbeats.
#[test]
fn a_write_to_a_region_that_sleeps_costs_four_messages() {
    let mut cluster = Cluster::new(5, 3, 3, StoreConfig { sleep_ticks: 1, ..config() });
    must_put(&mut cluster, "a", "1");
    all_sleep(&mut cluster);
    let counts = Rc::new(RefCell::new([0; 3]));
    let counting = counts.clone();
    cluster.add_filter(move |message, _| {
        let kind = match &message.body {
            MessageBody::Raft { .. } => 0,
            MessageBody::Sleep { .. } => 1,
            _ => 2,
        };
        counting.borrow_mut()[kind] += 1;
        false
    });
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let writes = 10;
    for _ in 0..writes {
        let token = cluster.put(leader, &region, "a", "2");
        // Keep the write in flight across a tick.
        cluster.tick(leader);
        while cluster.deliver() || (1..=3).any(|id| cluster.work(StoreId(id))) {}
        assert!(matches!(cluster.fates[&token], Fate::Written(_)));
        all_sleep(&mut cluster);
    }
    let [raft, sleep, _] = *counts.borrow();
    assert_eq!((raft, sleep), (4 * writes, 2 * writes));
}
