//! Resolved timestamp tests. The timestamp must reach every replica, never advance unsafely, and
//! not wake hibernated regions.

use crate::common::{config, converge, must, must_put, ticks};
use raftstore::{
    store::{Input, RequestKind},
    testing::{Cluster, Fate},
};
use types::{Bytes, KeyRange, RegionId, StoreId, TimeStamp};

/// Returns a region's resolved timestamp on each store.
fn resolved(cluster: &Cluster, region: RegionId) -> Vec<u64> {
    let of = |node: &raftstore::testing::Node| node.resolved.get(&region).map_or(0, |ts| ts.0);
    cluster.nodes.values().map(of).collect()
}

/// Waits for the leader's next lock scan, completes it with `ts` and `locked`, and lets the round
/// finish.
fn resolve(cluster: &mut Cluster, leader: StoreId, ts: u64, held: &[(KeyRange, TimeStamp)]) {
    cluster.until(30, "the store requests a lock scan", |cluster| cluster.resolve(leader, ts, held));
    ticks(cluster, 3);
}

#[test]
fn every_replica_learns_up_to_where_it_has_everything() {
    let mut cluster = Cluster::new(1, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    resolve(&mut cluster, leader, 100, &[]);
    assert_eq!(resolved(&cluster, region.id), [100; 3]);
    // Every replica has published a view with no snapshot installation in progress.
    assert!(cluster.nodes.values().all(|node| node.views[&region.id].installs == Some(0)));
}

#[test]
fn a_lock_holds_its_own_region_back_and_no_other() {
    let mut cluster = Cluster::new(2, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let regions = must(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m"), cluster.split_child(region, "t")],
    });
    converge(&mut cluster);
    let leader = cluster.leader_of(b"a").unwrap().0;
    for key in ["m", "t"] {
        while cluster.leader_of(key.as_bytes()).unwrap().0 != leader {
            let (other, region) = cluster.leader_of(key.as_bytes()).unwrap();
            let to = region.peer_on(leader).unwrap().id;
            cluster.request(other, &region, RequestKind::TransferLeader { to });
            ticks(&mut cluster, 5);
        }
        must_put(&mut cluster, key, "1");
    }
    // Lock one key of the middle region at timestamp 50, and its whole range at timestamp 70.
    let held =
        [(KeyRange::new("n", "n\0"), TimeStamp(50)), (KeyRange::new("m", "t"), TimeStamp(70))];
    ticks(&mut cluster, 12);
    resolve(&mut cluster, leader, 100, &held);
    let found: Vec<Vec<u64>> = regions.iter().map(|region| resolved(&cluster, region.id)).collect();
    assert_eq!(found, [[100; 3], [50; 3], [100; 3]]);
}

#[test]
fn what_was_true_of_a_region_is_true_of_its_parts() {
    let mut cluster = Cluster::new(3, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let leader = cluster.leader_of(b"a").unwrap().0;
    resolve(&mut cluster, leader, 100, &[]);
    let regions = must(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    converge(&mut cluster);
    for node in cluster.nodes.values() {
        assert_eq!(node.views[&regions[1].id].resolved_ts, TimeStamp(100));
    }
}

/// An isolated leader may have been deposed without knowing it, and a new leader could commit at
/// any timestamp.
#[test]
fn who_hears_of_no_quorum_resolves_nothing() {
    let mut cluster = Cluster::new(4, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    cluster.until(30, "the store requests a lock scan", |cluster| cluster.nodes[&leader].asks_since.is_some());
    cluster.cut.insert(leader);
    assert!(cluster.resolve(leader, 100, &[]));
    ticks(&mut cluster, 5);
    assert_eq!(resolved(&cluster, region.id), [0; 3]);
    // The timestamp also does not advance after the deposed leader reconnects.
    cluster.until(60, "a new leader is elected", |cluster| {
        cluster.leader_of(b"a").is_some_and(|(other, _)| other != leader)
    });
    cluster.cut.clear();
    ticks(&mut cluster, 3);
    assert_eq!(resolved(&cluster, region.id), [0; 3]);
}

/// A lock scan that started before the peer became leader may have missed locks from earlier terms.
#[test]
fn a_look_that_began_before_its_leader_did_says_nothing() {
    let mut cluster = Cluster::new(5, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let look = |since| Input::Resolve { since, ts: TimeStamp(100), held: Vec::new() };
    cluster.input(leader, look(0));
    ticks(&mut cluster, 3);
    assert_eq!(resolved(&cluster, region.id), [0; 3]);
    cluster.input(leader, look(1_000));
    ticks(&mut cluster, 3);
    assert_eq!(resolved(&cluster, region.id), [100; 3]);
}

#[test]
fn a_replica_that_has_not_applied_everything_waits() {
    let mut cluster = Cluster::new(6, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    converge(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let behind = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.stalled.insert(behind);
    must_put(&mut cluster, "a", "2");
    resolve(&mut cluster, leader, 100, &[]);
    let of = |cluster: &Cluster| cluster.nodes[&behind].resolved.get(&region.id).copied();
    assert_eq!(of(&cluster), None);
    cluster.stalled.clear();
    ticks(&mut cluster, 1);
    assert_eq!(of(&cluster), Some(TimeStamp(100)));
}

#[test]
fn who_sleeps_is_resolved_and_does_not_wake() {
    let mut cluster = Cluster::new(7, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let keys: Vec<String> = (0..50).map(|number| format!("k{number:02}")).collect();
    must(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: keys.iter().map(|key| cluster.split_child(region, key)).collect(),
    });
    converge(&mut cluster);
    cluster.until(80, "all regions hibernate", |cluster| {
        let sleeps =
            |node: &raftstore::testing::Node| node.store.sleeping() == node.store.regions().count();
        cluster.nodes.values().all(sleeps)
    });
    let (before, stores) = (cluster.sent, cluster.nodes.keys().copied().collect::<Vec<_>>());
    let mut ts = 0;
    // Run ten rounds on each store. Two of them include hibernated regions.
    cluster.until(100, "100 ticks have passed", |cluster| {
        ts += 1;
        for store in &stores {
            cluster.resolve(*store, ts, &[]);
        }
        ts == 100
    });
    assert!(cluster.nodes.values().all(|node| node.store.sleeping() == 51));
    assert!(cluster.nodes.values().all(|node| node.resolved.len() == 51));
    assert!(cluster.nodes.values().all(|node| node.resolved.values().all(|ts| 45 < ts.0)));
    // Besides pings, each round costs at most three messages per pair of stores, regardless of the
    // number of regions.
    let rounds = 2 * 3 * 2 * 3;
    assert!(cluster.sent - before <= 300 + rounds, "{} messages", cluster.sent - before);
}

#[test]
fn a_leader_hears_at_which_timestamp_a_follower_reads_before_it_answers() {
    let mut cluster = Cluster::new(8, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.commits = true;
    let token = cluster.get_at(follower, &region, "a", TimeStamp(7));
    ticks(&mut cluster, 3);
    assert_eq!(cluster.fates.get(&token), None, "the read should wait for the in-flight commit");
    cluster.commits = false;
    cluster.until(20, "the read completes", |cluster| cluster.fates.contains_key(&token));
    assert_eq!(cluster.fates[&token], Fate::Read(Some(Bytes::from_static(b"1"))));
    assert_eq!(cluster.read_at, [(leader, TimeStamp(7))]);
}

/// The view must show that a snapshot is being installed, because a read during the installation
/// would see partial data.
#[test]
fn a_view_says_when_a_snapshot_replaces_the_data() {
    let mut cluster = Cluster::new(9, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    converge(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let away = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.cut.insert(away);
    (0..60).for_each(|number| must_put(&mut cluster, &format!("b{number}"), "v"));
    cluster.until(100, "the log is compacted", |cluster| {
        let base = cluster.nodes[&leader].log.bounds(region.id.0).map(|bounds| bounds.base_index);
        base.is_some_and(|base| 30 < base)
    });
    cluster.cut.clear();
    cluster.stalled.insert(away);
    let installs = |cluster: &Cluster| cluster.nodes[&away].views[&region.id].installs;
    cluster.until(200, "the snapshot installation starts", |cluster| installs(cluster).is_none());
    ticks(&mut cluster, 5);
    assert_eq!(installs(&cluster), None, "the installation should still be in progress");
    cluster.stalled.clear();
    converge(&mut cluster);
    assert_eq!(installs(&cluster), Some(1));
}
