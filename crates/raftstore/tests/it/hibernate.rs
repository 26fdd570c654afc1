//! Hibernation tests. Hibernated regions must send no Raft messages, wake when needed, and never
//! serve stale reads.

use std::{cell::RefCell, rc::Rc};

use crate::common::{
    config, converge, member, must_change_region, must_get, must_put, set_role, ticks,
};
use raft::ReadMode;
use raftstore::{
    StoreConfig,
    message::MessageBody,
    store::RequestKind,
    testing::{Cluster, Outcome, TICK},
};
use types::{Bytes, PeerRole, Region, RegionError, RegionId, StoreId};

/// Builds a cluster with one region, and waits until all of its peers hibernate.
fn hibernated_cluster(seed: u64, config: StoreConfig) -> (Cluster, StoreId, Region) {
    let mut cluster = Cluster::new(seed, 3, 3, config);
    must_put(&mut cluster, "a", "1");
    wait_all_hibernated(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    (cluster, leader, region)
}

fn wait_all_hibernated(cluster: &mut Cluster) {
    cluster.run_until(80, "all regions hibernate", |cluster| {
        let is_hibernated = |node: &raftstore::testing::Node| {
            node.store.hibernated_count() == node.store.regions().count()
        };
        cluster.nodes.values().all(is_hibernated)
    });
}

#[test]
fn idle_region_hibernates_and_wakes_on_request() {
    let (mut cluster, leader, region) = hibernated_cluster(1, config());
    let term = cluster.nodes[&leader].store.raft_status(region.id).unwrap().term;

    let before = cluster.sent;
    ticks(&mut cluster, 100);
    // The only traffic is pings. Every two ticks, each of the three stores pings the other two.
    // Every ten ticks, it also exchanges an echo with them.
    assert_eq!(cluster.sent - before, 300 + 120);

    must_put(&mut cluster, "b", "2");
    assert_eq!(must_get(&mut cluster, "a").as_deref(), Some("1"));
    assert!(cluster.nodes.values().all(|node| node.store.hibernated_count() == 0));

    wait_all_hibernated(&mut cluster);
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    let token = cluster.get(follower, &region, "b", true);
    cluster.run_until(20, "the follower read completes", |cluster| {
        cluster.outcomes.contains_key(&token)
    });
    assert_eq!(cluster.outcomes[&token], Outcome::Read(Some(Bytes::from_static(b"2"))));

    // A write sent to a follower is rejected without waking any peer.
    wait_all_hibernated(&mut cluster);
    let token = cluster.put(follower, &region, "c", "3");
    assert!(matches!(cluster.outcomes[&token], Outcome::Error(_)));
    assert!(cluster.nodes.values().all(|node| node.store.hibernated_count() == 1));

    let status = cluster.nodes[&leader].store.raft_status(region.id).unwrap();
    assert_eq!(status.term, term, "hibernation should not cause an election");
}

#[test]
fn ping_traffic_is_independent_of_region_count() {
    let mut cluster = Cluster::new(2, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let keys: Vec<String> = (0..50).map(|number| format!("k{number:02}")).collect();
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: keys.iter().map(|key| cluster.split_child(region, key)).collect(),
    });
    converge(&mut cluster);
    wait_all_hibernated(&mut cluster);
    let before = cluster.sent;
    ticks(&mut cluster, 100);
    assert_eq!(cluster.sent - before, 300 + 120);
}

#[test]
fn followers_wake_and_elect_when_leader_store_fails() {
    for seed in 0..10 {
        let (mut cluster, leader, region) = hibernated_cluster(seed, config());
        cluster.crash(leader);
        // The followers wake after the store timeout of 8 ticks. The election usually finishes
        // within another 8 ticks.
        cluster.run_until(60, "a new leader is elected", |cluster| {
            cluster.leader_of(b"a").is_some_and(|(other, _)| other != leader)
        });
        must_put(&mut cluster, "b", "2");
        cluster.start(leader);
        converge(&mut cluster);
        assert_eq!(cluster.leader_of(b"a").unwrap().1, region);
    }
}

#[test]
fn leader_that_pings_but_receives_nothing_is_replaced() {
    let (mut cluster, leader, _) = hibernated_cluster(1, config());
    cluster.add_filter(move |message, _| message.to.store_id == leader);
    cluster.run_until(80, "a new leader is elected", |cluster| {
        cluster.leader_of(b"a").is_some_and(|(other, _)| other != leader)
    });
    must_put(&mut cluster, "b", "2");
}

#[test]
fn offline_follower_catches_up_after_hibernation() {
    let (mut cluster, leader, _) = hibernated_cluster(3, config());
    let offline = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.crash(offline);
    ticks(&mut cluster, 50);
    cluster.start(offline);
    must_put(&mut cluster, "b", "2");
    converge(&mut cluster);
    wait_all_hibernated(&mut cluster);
    // The region hibernates without the isolated member, which must still catch up.
    cluster.isolated.insert(offline);
    must_put(&mut cluster, "c", "3");
    ticks(&mut cluster, 100);
    assert_eq!(cluster.nodes[&leader].store.hibernated_count(), 1);
    cluster.isolated.clear();
    converge(&mut cluster);
}

/// On a store with many awake regions, a woken leader hibernates again before it sends a heartbeat.
/// A restarted follower must still discover that leader.
#[test]
fn restarted_store_finds_quickly_hibernating_leader() {
    let (mut cluster, leader, _) =
        hibernated_cluster(5, StoreConfig { hibernate_ticks: 1, ..config() });
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.crash(follower);
    cluster.start(follower);
    // Wait longer than an election timeout. The follower's vote request wakes the leader.
    ticks(&mut cluster, 50);
    wait_all_hibernated(&mut cluster);
    converge(&mut cluster);
}

/// A hibernated leader receives no ticks, so its Raft progress still shows the learner as
/// responsive. The leader must use store liveness to reject the promotion.
#[test]
fn unreachable_learner_of_hibernated_region_is_not_promoted() {
    let mut cluster = Cluster::new(11, 4, 3, config());
    must_put(&mut cluster, "a", "1");
    let change =
        |role| RequestKind::ConfChange { changes: vec![(Some(role), member(44, 4, role))] };
    must_change_region(&mut cluster, "a", |_, _| change(PeerRole::Learner));
    converge(&mut cluster);

    // The region cannot hibernate until the snapshot cached for the learner expires.
    ticks(&mut cluster, 80);
    wait_all_hibernated(&mut cluster);
    cluster.isolated.insert(StoreId(4));
    ticks(&mut cluster, 10);

    let (leader, region) = cluster.leader_of(b"a").unwrap();
    assert_eq!(cluster.nodes[&leader].store.hibernated_count(), 1);
    let token = cluster.request(leader, &region, change(PeerRole::Voter));
    let outcome = &cluster.outcomes[&token];
    assert!(matches!(outcome, Outcome::Error(RegionError::ServerIsBusy { .. })), "{outcome:?}");

    cluster.isolated.clear();
    must_change_region(&mut cluster, "a", |_, _| change(PeerRole::Voter));
}

/// A hibernated leader counts no ticks, and another leader may be elected in the meantime. The old
/// leader must therefore have no lease when it wakes.
#[test]
fn woken_leader_confirms_leadership_before_reading() {
    for seed in 0..10 {
        let mut config = config();
        config.core.read_mode = ReadMode::Lease { ticks: 7, drift_percent: 5 };
        let (mut cluster, leader, region) = hibernated_cluster(seed, config);
        let term =
            |cluster: &Cluster| cluster.nodes[&leader].store.raft_status(RegionId(1)).unwrap().term;
        let old_term = term(&cluster);

        cluster.isolated.insert(leader);
        let find_new_leader = |cluster: &Cluster| {
            let is_leader = |node: &raftstore::testing::Node| {
                node.store.raft_status(RegionId(1)).unwrap().role == raft::RoleKind::Leader
            };
            cluster
                .nodes
                .iter()
                .find(|(id, node)| **id != leader && is_leader(node))
                .map(|(id, _)| *id)
        };
        cluster
            .run_until(40, "a new leader is elected", |cluster| find_new_leader(cluster).is_some());

        let other = find_new_leader(&cluster).unwrap();
        let token = cluster.put(other, &region, "a", "2");
        cluster
            .run_until(20, "the write completes", |cluster| cluster.outcomes.contains_key(&token));
        assert!(matches!(cluster.outcomes[&token], Outcome::Written(_)));

        assert_eq!(term(&cluster), old_term, "the isolated leader should still be in its old term");
        assert_eq!(cluster.nodes[&leader].store.hibernated_count(), 1);
        let token = cluster.get(leader, &region, "a", false);
        assert!(!matches!(cluster.outcomes.get(&token), Some(Outcome::Read(_))), "seed {seed}");
        ticks(&mut cluster, 40);
        assert!(!matches!(cluster.outcomes.get(&token), Some(Outcome::Read(_))), "seed {seed}");

        cluster.isolated.clear();
        converge(&mut cluster);
    }
}

/// A hibernated follower wakes periodically to check that its leader still exists.
#[test]
fn hibernated_follower_wakes_periodically() {
    let (mut cluster, leader, region) =
        hibernated_cluster(4, StoreConfig { hibernate_recheck_ticks: 200, ..config() });
    let term = cluster.nodes[&leader].store.raft_status(region.id).unwrap().term;
    ticks(&mut cluster, 400);
    wait_all_hibernated(&mut cluster);
    assert_eq!(cluster.nodes[&leader].store.raft_status(region.id).unwrap().term, term);
    assert!(
        cluster.sent > 1200 + 480 + 20,
        "expected traffic besides pings, got {} messages",
        cluster.sent
    );
}

/// On a store with many awake regions, each region hibernates as soon as it can. A write then costs
/// only its replication messages and no heartbeats.
#[test]
fn write_to_hibernated_region_costs_four_raft_messages() {
    let mut cluster = Cluster::new(5, 3, 3, StoreConfig { hibernate_ticks: 1, ..config() });
    must_put(&mut cluster, "a", "1");
    wait_all_hibernated(&mut cluster);

    let counts = Rc::new(RefCell::new([0; 3]));
    let counting = counts.clone();
    cluster.add_filter(move |message, _| {
        let kind = match &message.body {
            MessageBody::Raft { .. } => 0,
            MessageBody::Hibernate { .. } => 1,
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
        assert!(matches!(cluster.outcomes[&token], Outcome::Written(_)));
        wait_all_hibernated(&mut cluster);
    }

    let [raft, notices, _] = *counts.borrow();
    assert_eq!((raft, notices), (4 * writes, 2 * writes));
}

#[test]
fn region_hibernates_while_its_learner_is_down() {
    let (mut cluster, learner, _) = hibernated_cluster(1, config());
    let region = set_role(&mut cluster, "a", learner, Some(PeerRole::Learner));
    converge(&mut cluster);

    cluster.crash(learner);
    must_put(&mut cluster, "a", "2");
    wait_all_hibernated(&mut cluster);

    cluster.start(learner);
    wait_all_hibernated(&mut cluster);
    let token = cluster.get(learner, &region, "a", true);
    ticks(&mut cluster, 5);
    assert_eq!(cluster.outcomes[&token], Outcome::Read(Some(Bytes::from_static(b"2"))));
}

#[test]
fn removed_voter_that_reaches_only_a_learner_stays_quiet() {
    let (mut cluster, leader, _) = hibernated_cluster(1, config());
    let [learner, removed] = [0, 1].map(|offset| StoreId((leader.0 + offset) % 3 + 1));
    cluster.add_filter(move |it, _| (it.from.store_id, it.to.store_id) == (leader, removed));
    set_role(&mut cluster, "a", removed, None);
    set_role(&mut cluster, "a", learner, Some(PeerRole::Learner));

    let before = cluster.sent;
    ticks(&mut cluster, 100);
    assert!(cluster.sent - before < 1_000, "{} messages", cluster.sent - before);

    cluster.clear_filters();
    converge(&mut cluster);
}

/// A real tick takes 100 ms, so the round trip takes 100 ms and the elections have 6 s.
#[test]
fn distant_stores_elect_a_thousand_leaders_in_time() {
    let config = StoreConfig { early_votes_max: 2_000, ..config() };
    let (mut cluster, leader, _) = hibernated_cluster(1, config);
    cluster.checks_invariants = false;
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: (1..1_000).map(|n| cluster.split_child(region, &format!("k{n:03}"))).collect(),
    });
    wait_all_hibernated(&mut cluster);

    let leaders = |cluster: &Cluster| {
        let views = cluster.nodes.values().flat_map(|node| node.views.values());
        views.filter(|view| view.is_leader()).count()
    };
    cluster.delays = TICK / 2..=TICK / 2;
    cluster.crash(leader);
    assert_eq!(leaders(&cluster), 0);

    for _ in 0..60 * TICK {
        cluster.advance_millisecond();
    }
    assert!(leaders(&cluster) >= 990, "{} leaders", leaders(&cluster));
}
