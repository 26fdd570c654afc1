//! Tests for draining the leaders of a store before it shuts down.

use crate::common::{config, must_change_region, must_put, ticks};
use raftstore::{
    store::{Input, RequestKind},
    testing::{Cluster, Outcome},
};
use types::StoreId;

/// Builds a cluster with three stores and four regions, and moves all leaders to one store. Returns
/// the cluster and that store.
fn cluster_with_one_leader_store(seed: u64) -> (Cluster, StoreId) {
    let mut cluster = Cluster::new(seed, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    for key in ["g", "m", "t"] {
        must_change_region(&mut cluster, key, |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, key)],
        });
    }

    let leader_store = StoreId(1);
    cluster.run_until(200, "all leaders are on one store", |cluster| {
        let mut is_done = true;
        for key in KEYS {
            let Some((leader, region)) = cluster.leader_of(key.as_bytes()) else { return false };
            if leader != leader_store {
                let to = region.peer_on(leader_store).unwrap().id;
                cluster.request(leader, &region, RequestKind::TransferLeader { to });
                is_done = false;
            }
        }
        is_done
    });
    (cluster, leader_store)
}

const KEYS: [&str; 4] = ["a", "g", "m", "t"];

fn drain(cluster: &mut Cluster, id: StoreId, stopping: &[StoreId]) {
    cluster.input(id, Input::DrainLeaders { stopping: stopping.to_vec() });
}

/// Returns the store of each region's leader.
fn leaders(cluster: &Cluster) -> Vec<StoreId> {
    KEYS.iter().map(|key| cluster.leader_of(key.as_bytes()).unwrap().0).collect()
}

#[test]
fn drain_transfers_all_leaders_and_completes_writes() {
    let (mut cluster, leader_store) = cluster_with_one_leader_store(1);
    let (_, region) = cluster.leader_of(b"a").unwrap();
    let token = cluster.put(leader_store, &region, "b", "2");
    drain(&mut cluster, leader_store, &[]);
    // An election timeout takes at least eight ticks. Finishing within four ticks shows that the
    // leaders were transferred rather than re-elected.
    cluster
        .run_until(4, "the drain finishes", |cluster| cluster.drained.contains_key(&leader_store));
    assert_eq!(cluster.drained[&leader_store], (4, 0));
    assert!(
        matches!(cluster.outcomes[&token], Outcome::Written(_)),
        "{:?}",
        cluster.outcomes[&token]
    );
    assert!(!leaders(&cluster).contains(&leader_store));
}

#[test]
fn drain_transfers_hibernated_leaders() {
    let (mut cluster, leader_store) = cluster_with_one_leader_store(2);
    cluster.run_until(100, "all regions hibernate", |cluster| {
        cluster.nodes[&leader_store].store.hibernated_count() == 4
    });
    drain(&mut cluster, leader_store, &[]);
    cluster
        .run_until(4, "the drain finishes", |cluster| cluster.drained.contains_key(&leader_store));
    assert_eq!(cluster.drained[&leader_store], (4, 0));
}

#[test]
fn drain_skips_dead_peer() {
    for dead in [2, 3] {
        let (mut cluster, leader_store) = cluster_with_one_leader_store(3);
        cluster.crash(StoreId(dead));
        drain(&mut cluster, leader_store, &[]);
        cluster.run_until(10, "the drain finishes", |cluster| {
            cluster.drained.contains_key(&leader_store)
        });
        assert_eq!(cluster.drained[&leader_store], (4, 0));
        assert_eq!(leaders(&cluster), [StoreId(5 - dead); 4]);
    }
}

#[test]
fn two_draining_stores_transfer_to_third() {
    let (mut cluster, leader_store) = cluster_with_one_leader_store(4);
    for id in [1, 2] {
        drain(&mut cluster, StoreId(id), &[]);
    }
    cluster.run_until(20, "store 3 leads all regions", |cluster| {
        KEYS.iter().all(|key| {
            cluster.leader_of(key.as_bytes()).is_some_and(|(leader, _)| leader == StoreId(3))
        })
    });
    cluster.run_until(20, "both drains finish", |cluster| cluster.drained.len() == 2);
    assert_eq!(cluster.drained[&leader_store], (4, 0));
}

#[test]
fn drain_finishes_without_transfer_target() {
    // The drain finishes immediately if there is no other store, or if all other stores are
    // stopping too.
    let mut single = Cluster::new(5, 1, 1, config());
    must_put(&mut single, "a", "1");
    drain(&mut single, StoreId(1), &[]);
    assert_eq!(single.drained[&StoreId(1)], (0, 0));
    let (mut all_stopping, leader_store) = cluster_with_one_leader_store(6);
    drain(&mut all_stopping, leader_store, &[1, 2, 3].map(StoreId));
    assert_eq!(all_stopping.drained[&leader_store], (0, 0));
    assert_eq!(leaders(&all_stopping), [leader_store; 4]);

    // If all other stores are unreachable, the drain gives up after an election timeout. The leader
    // accepts writes until then.
    let (mut cluster, leader_store) = cluster_with_one_leader_store(7);
    cluster.isolated.extend([2, 3].map(StoreId));
    drain(&mut cluster, leader_store, &[]);
    let (_, region) = cluster.leader_of(b"a").unwrap();
    let token = cluster.put(leader_store, &region, "b", "2");
    ticks(&mut cluster, 2);
    assert_eq!(cluster.outcomes.get(&token), None, "the write should be accepted and pending");
    cluster
        .run_until(40, "the drain finishes", |cluster| cluster.drained.contains_key(&leader_store));
    assert_eq!(cluster.drained[&leader_store], (0, 4));
}
