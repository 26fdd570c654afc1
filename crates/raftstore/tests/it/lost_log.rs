//! Tests of stores that run after they have lost their Raft log.

mod rollback;

use engine::Engine;
use raft::HardState;
use raftstore::{
    store::{Input, RequestKind},
    testing::Cluster,
};
use types::{PeerRole, Region, RegionEpoch, RegionId, StoreId, health::ProblemKind};

use crate::common::{
    config, converge, for_each_seed, member, must_change_region, must_get, must_put, ticks,
};

const RESET: StoreId = StoreId(1);
const INTACT: StoreId = StoreId(2);
const LAGGING: StoreId = StoreId(3);

/// Returns a cluster of three stores whose engines have flushed the key `old`.
fn flushed_cluster(seed: u64) -> Cluster {
    let mut config = config();
    config.core.read_mode = raft::ReadMode::Lease { ticks: 7, drift_percent: 0 };
    let mut cluster = Cluster::new(seed, 3, 3, config);
    must_put(&mut cluster, "old", "v");
    converge(&mut cluster);
    for node in cluster.nodes.values() {
        node.engine.sync().unwrap();
    }
    cluster
}

/// Restarts `RESET` without its log, and without the writes since its last flush.
fn lose_log(cluster: &mut Cluster) {
    cluster.crash_keeping(RESET, 0);
    assert!(cluster.lose_log(RESET) > 0);
    cluster.start(RESET);
}

fn has_leader(cluster: &Cluster) -> bool {
    let mut stores = cluster.nodes.values().map(|node| &node.store);
    stores.any(|store| {
        let mut statuses = store.peers().filter_map(|(region, _)| store.raft_status(region));
        statuses.any(|status| status.role == raft::RoleKind::Leader)
    })
}

fn assert_no_leader_is_elected(cluster: &mut Cluster) {
    for _ in 0..100 {
        ticks(cluster, 1);
        assert!(!has_leader(cluster), "{}", cluster.describe());
    }
}

fn await_repair(cluster: &mut Cluster) {
    cluster.run_until(400, "the replicas are repaired", |cluster| {
        !cluster.nodes[&RESET].store.has_reset_peers()
    });
    converge(cluster);
    assert!(!cluster.nodes[&RESET].store.has_reset_peers());
}

#[test]
fn reset_replica_forms_no_quorum_with_a_lagging_one() {
    for_each_seed(|seed| {
        let mut cluster = flushed_cluster(seed);
        cluster.crash(LAGGING);
        must_put(&mut cluster, "new", "v");
        cluster.crash(INTACT);
        lose_log(&mut cluster);
        cluster.start(LAGGING);

        assert_no_leader_is_elected(&mut cluster);
        let problems = cluster.nodes[&RESET].store.health().problems;
        assert!(problems.iter().any(|it| it.kind == ProblemKind::ResetReplicas), "{problems:?}");

        // The mark is durable.
        cluster.crash(RESET);
        cluster.start(RESET);
        assert_no_leader_is_elected(&mut cluster);

        // The repaired replica has the write, and votes again.
        cluster.start(INTACT);
        await_repair(&mut cluster);
        cluster.crash(INTACT);
        assert_eq!(must_get(&mut cluster, "new").as_deref(), Some("v"));
    });
}

#[test]
fn leader_that_remembers_lost_entries_rebuilds_the_replica() {
    for_each_seed(|seed| {
        let mut cluster = flushed_cluster(seed);
        cluster.crash(RESET);
        must_put(&mut cluster, "old", "w");
        cluster.start(RESET);
        must_put(&mut cluster, "new", "v");
        converge(&mut cluster);

        let term = cluster.nodes[&INTACT].store.raft_status(RegionId(1)).unwrap().term;
        lose_log(&mut cluster);
        await_repair(&mut cluster);
        assert_eq!(cluster.nodes[&RESET].store.raft_status(RegionId(1)).unwrap().term, term);
    });
}

#[test]
fn replica_is_repaired_only_once_its_snapshot_is_durable() {
    let mut cluster = flushed_cluster(1);
    cluster.slow_receivers.insert(RESET);
    lose_log(&mut cluster);
    cluster.run_until(200, "a snapshot is sent", |cluster| !cluster.late_snapshots.is_empty());

    cluster.log_sync_paused.insert(RESET);
    cluster.end_slow_snapshots();
    cluster.run_until(200, "the snapshot is accepted", |cluster| {
        cluster.nodes[&RESET].store.raft_status(RegionId(1)).unwrap().vote != HardState::VOTE_LOST
    });
    ticks(&mut cluster, 5);
    let store = &cluster.nodes[&RESET].store;
    assert!(store.has_reset_peers());
    assert!(store.health().problems.iter().any(|it| it.kind == ProblemKind::ResetReplicas));

    cluster.log_sync_paused.clear();
    await_repair(&mut cluster);
}

#[test]
fn leader_without_a_quorum_repairs_no_replica() {
    let mut cluster = flushed_cluster(1);
    cluster.crash(RESET);
    must_put(&mut cluster, "new", "v");
    cluster.start(RESET);
    converge(&mut cluster);

    // The other follower could have elected a new leader with the vote that is lost.
    let (leader, _) = cluster.leader_of(b"new").unwrap();
    cluster.isolated.insert(if leader == INTACT { LAGGING } else { INTACT });
    lose_log(&mut cluster);
    ticks(&mut cluster, 100);
    assert!(cluster.nodes[&RESET].store.has_reset_peers() && !has_leader(&cluster));
}

#[test]
fn leader_keeps_the_voters_that_a_repair_needs() {
    let mut cluster = flushed_cluster(1);
    cluster.slow_receivers.insert(RESET);
    lose_log(&mut cluster);
    cluster.run_until(200, "a snapshot is sent", |cluster| !cluster.late_snapshots.is_empty());

    let (leader, region) = cluster.leader_of(b"old").unwrap();
    let follower = *region.peer_on(if leader == INTACT { LAGGING } else { INTACT }).unwrap();
    let kind = RequestKind::ConfChange { changes: vec![(None, follower)] };
    let token = cluster.request(leader, &region, kind);
    let outcome = format!("{:?}", cluster.outcomes[&token]);
    assert!(outcome.contains("without its log"), "{outcome}");
}

#[test]
fn peer_that_the_engine_has_lost_is_reset_too() {
    let mut cluster = flushed_cluster(1);
    cluster.engine_sync_paused.insert(RESET);
    let regions = must_change_region(&mut cluster, "x", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "x")],
    });
    converge(&mut cluster);
    cluster.engine_sync_paused.clear();

    // The parent is repaired, while no message of the child gets through.
    let child = regions[1].id;
    cluster.add_filter(move |message, _| message.region_id == child);
    lose_log(&mut cluster);
    assert_eq!(cluster.nodes[&RESET].store.regions().count(), 1);
    let bound = cluster.new_id();
    cluster.input(RESET, Input::IdAllocated(bound));
    cluster.run_until(400, "the parent is repaired", |cluster| {
        !cluster.nodes[&RESET].store.has_reset_peers()
    });

    cluster.crash(INTACT);
    cluster.clear_filters();
    ticks(&mut cluster, 100);
    assert!(cluster.leader_of(b"x").is_none(), "{}", cluster.describe());

    cluster.start(INTACT);
    await_repair(&mut cluster);
}

#[test]
fn split_after_the_repair_resets_no_child() {
    for_each_seed(|seed| {
        // No ID is allocated, so only the parent shows that the child is new.
        let mut cluster = flushed_cluster(seed);
        lose_log(&mut cluster);
        await_repair(&mut cluster);

        cluster.crash(INTACT);
        must_change_region(&mut cluster, "x", |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, "x")],
        });
        must_put(&mut cluster, "x", "v");
    });
}

#[test]
fn unsafe_recovery_can_choose_a_reset_replica() {
    let mut cluster = flushed_cluster(1);
    let (_, region) = cluster.leader_of(b"old").unwrap();
    cluster.crash(INTACT);
    cluster.crash(LAGGING);
    lose_log(&mut cluster);

    let epoch = RegionEpoch { conf_ver: 1000, version: 2 };
    let peers = vec![*region.peer_on(RESET).unwrap()];
    let target = Region { epoch, peers, ..region.clone() };
    let force = || RequestKind::ForceLeader { region: target.clone() };
    let token = cluster.request(RESET, &region, force());
    let outcome = format!("{:?}", cluster.outcomes[&token]);
    assert!(outcome.contains("may still have a lease"), "{outcome}");

    assert_no_leader_is_elected(&mut cluster);
    cluster.request(RESET, &region, force());
    assert_eq!(must_get(&mut cluster, "old").as_deref(), Some("v"));

    cluster.crash(RESET);
    cluster.start(RESET);
    must_put(&mut cluster, "new", "v");
}

#[test]
fn sole_replica_resumes_once_the_scheduler_knows_no_other() {
    // The store syncs the engine after the first entry, so that the loss of the log is noticed.
    let mut cluster = Cluster::new(1, 2, 1, config());
    must_put(&mut cluster, "new", "v");
    ticks(&mut cluster, 2);
    let (_, region) = cluster.leader_of(b"new").unwrap();
    lose_log(&mut cluster);

    let mut grown = region.clone();
    grown.epoch.conf_ver += 1;
    grown.peers.push(member(99, 2, PeerRole::Voter));
    cluster.region_fetched(RESET, grown);
    assert_no_leader_is_elected(&mut cluster);

    cluster.region_fetched(RESET, region);
    must_put(&mut cluster, "new", "w");
}
