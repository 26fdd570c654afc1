//! Resolved timestamp tests. The resolved timestamp must reach every replica and must never advance
//! unsafely. Advancing it must not wake hibernated regions.

use crate::common::{config, converge, must_change_region, must_put, ticks};
use raftstore::{
    store::{Input, RequestKind},
    testing::{Cluster, Outcome},
};
use types::{Bytes, KeyRange, RegionId, StoreId, TimeStamp};

/// Returns a region's resolved timestamp on each store.
fn resolved(cluster: &Cluster, region: RegionId) -> Vec<u64> {
    let resolved_ts =
        |node: &raftstore::testing::Node| node.resolved.get(&region).map_or(0, |ts| ts.0);
    cluster.nodes.values().map(resolved_ts).collect()
}

/// Waits for the leader's next lock scan, completes the scan with `ts` and `locked`, and runs the
/// cluster until the `CheckLeader` round has finished.
fn resolve(cluster: &mut Cluster, leader: StoreId, ts: u64, locked: &[(KeyRange, TimeStamp)]) {
    cluster.run_until(30, "the store requests a lock scan", |cluster| {
        cluster.resolve(leader, ts, locked)
    });
    ticks(cluster, 3);
}

#[test]
fn resolved_ts_reaches_every_replica() {
    let mut cluster = Cluster::new(1, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    resolve(&mut cluster, leader, 100, &[]);
    assert_eq!(resolved(&cluster, region.id), [100; 3]);
    // Every replica has published a view with no snapshot installation in progress.
    assert!(cluster.nodes.values().all(|node| node.views[&region.id].installs == Some(0)));
}

#[test]
fn lock_holds_back_only_its_own_region() {
    let mut cluster = Cluster::new(2, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let regions = must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m"), cluster.split_child(region, "t")],
    });
    converge(&mut cluster);

    let leader = cluster.leader_of(b"a").unwrap().0;
    for key in ["m", "t"] {
        let mut attempts = 0;
        while cluster.leader_of(key.as_bytes()).unwrap().0 != leader {
            attempts += 1;
            assert!(attempts <= 100, "the leader of {key} should move to store {leader}");
            let (other, region) = cluster.leader_of(key.as_bytes()).unwrap();
            let to = region.peer_on(leader).unwrap().id;
            cluster.request(other, &region, RequestKind::TransferLeader { to });
            ticks(&mut cluster, 5);
        }
        must_put(&mut cluster, key, "1");
    }

    // Lock one key of the middle region at timestamp 50, and its whole range at timestamp 70.
    let locked =
        [(KeyRange::new("n", "n\0"), TimeStamp(50)), (KeyRange::new("m", "t"), TimeStamp(70))];
    ticks(&mut cluster, 12);
    resolve(&mut cluster, leader, 100, &locked);
    let found: Vec<Vec<u64>> = regions.iter().map(|region| resolved(&cluster, region.id)).collect();
    assert_eq!(found, [[100; 3], [50; 3], [100; 3]]);
}

#[test]
fn split_children_inherit_resolved_ts() {
    let mut cluster = Cluster::new(3, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let leader = cluster.leader_of(b"a").unwrap().0;
    resolve(&mut cluster, leader, 100, &[]);
    let regions = must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    converge(&mut cluster);
    for node in cluster.nodes.values() {
        assert_eq!(node.views[&regions[1].id].resolved_ts, TimeStamp(100));
    }
}

/// An isolated leader must not advance the resolved timestamp. It may have been deposed without
/// knowing, and a new leader could commit at any timestamp.
#[test]
fn leader_without_quorum_does_not_advance_resolved_ts() {
    let mut cluster = Cluster::new(4, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    cluster.run_until(30, "the store requests a lock scan", |cluster| {
        cluster.nodes[&leader].lock_scan_since.is_some()
    });
    cluster.isolated.insert(leader);
    assert!(cluster.resolve(leader, 100, &[]));
    ticks(&mut cluster, 5);
    assert_eq!(resolved(&cluster, region.id), [0; 3]);
    // The timestamp also does not advance after the deposed leader reconnects.
    cluster.run_until(60, "a new leader is elected", |cluster| {
        cluster.leader_of(b"a").is_some_and(|(other, _)| other != leader)
    });
    cluster.isolated.clear();
    ticks(&mut cluster, 3);
    assert_eq!(resolved(&cluster, region.id), [0; 3]);
}

/// A lock scan that started before the peer became leader may have missed locks from earlier terms.
#[test]
fn lock_scan_started_before_election_is_ignored() {
    let mut cluster = Cluster::new(5, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let scanned = |since| Input::LocksScanned { since, ts: TimeStamp(100), locked: Vec::new() };
    cluster.input(leader, scanned(0));
    ticks(&mut cluster, 3);
    assert_eq!(resolved(&cluster, region.id), [0; 3]);
    cluster.input(leader, scanned(1_000));
    ticks(&mut cluster, 3);
    assert_eq!(resolved(&cluster, region.id), [100; 3]);
}

#[test]
fn resolved_ts_waits_for_apply() {
    let mut cluster = Cluster::new(6, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    converge(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let lagging = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.stalled.insert(lagging);
    must_put(&mut cluster, "a", "2");
    resolve(&mut cluster, leader, 100, &[]);
    let resolved_ts = |cluster: &Cluster| cluster.nodes[&lagging].resolved.get(&region.id).copied();
    assert_eq!(resolved_ts(&cluster), None);
    cluster.stalled.clear();
    ticks(&mut cluster, 1);
    assert_eq!(resolved_ts(&cluster), Some(TimeStamp(100)));
}

#[test]
fn hibernated_regions_advance_resolved_ts_without_waking() {
    let mut cluster = Cluster::new(7, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let keys: Vec<String> = (0..50).map(|number| format!("k{number:02}")).collect();
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: keys.iter().map(|key| cluster.split_child(region, key)).collect(),
    });
    converge(&mut cluster);

    cluster.run_until(80, "all regions hibernate", |cluster| {
        let is_hibernated = |node: &raftstore::testing::Node| {
            node.store.hibernated_count() == node.store.regions().count()
        };
        cluster.nodes.values().all(is_hibernated)
    });

    let before = cluster.sent;
    let stores = cluster.nodes.keys().copied().collect::<Vec<_>>();
    let mut ts = 0;
    // Run ten `CheckLeader` rounds on each store. Two of the rounds include hibernated regions.
    cluster.run_until(100, "100 ticks have passed", |cluster| {
        ts += 1;
        for store in &stores {
            cluster.resolve(*store, ts, &[]);
        }
        ts == 100
    });

    assert!(cluster.nodes.values().all(|node| node.store.hibernated_count() == 51));
    assert!(cluster.nodes.values().all(|node| node.resolved.len() == 51));
    assert!(cluster.nodes.values().all(|node| node.resolved.values().all(|ts| ts.0 > 45)));

    // Besides pings, each round costs at most three messages per pair of stores, regardless of the
    // number of regions. The bound is 2 rounds * 3 stores * 2 other stores * 3 messages.
    let round_messages = 2 * 3 * 2 * 3;
    assert!(cluster.sent - before <= 420 + round_messages, "{} messages", cluster.sent - before);
}

#[test]
fn leader_checks_follower_read_ts_before_responding() {
    let mut cluster = Cluster::new(8, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.commit_in_flight = true;
    let token = cluster.get_at(follower, &region, "a", TimeStamp(7));
    ticks(&mut cluster, 3);
    assert_eq!(cluster.outcomes.get(&token), None, "the read should wait for the in-flight commit");
    cluster.commit_in_flight = false;
    cluster.run_until(20, "the read completes", |cluster| cluster.outcomes.contains_key(&token));
    assert_eq!(cluster.outcomes[&token], Outcome::Read(Some(Bytes::from_static(b"1"))));
    assert_eq!(cluster.read_at, [(leader, TimeStamp(7))]);
}

/// The view must show that a snapshot is being installed, because a read during the installation
/// would see partial data.
#[test]
fn view_shows_snapshot_install_in_progress() {
    let mut cluster = Cluster::new(9, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    converge(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let lagging = *cluster.nodes.keys().find(|id| **id != leader).unwrap();

    cluster.isolated.insert(lagging);
    for number in 0..60 {
        must_put(&mut cluster, &format!("b{number}"), "v");
    }
    cluster.run_until(100, "the log is compacted", |cluster| {
        let base = cluster.nodes[&leader].log.bounds(region.id.0).map(|bounds| bounds.base_index);
        base.is_some_and(|base| base > 30)
    });

    cluster.isolated.clear();
    cluster.stalled.insert(lagging);
    let installs = |cluster: &Cluster| cluster.nodes[&lagging].views[&region.id].installs;
    cluster
        .run_until(200, "the snapshot installation starts", |cluster| installs(cluster).is_none());
    ticks(&mut cluster, 5);
    assert_eq!(installs(&cluster), None, "the installation should still be in progress");

    cluster.stalled.clear();
    converge(&mut cluster);
    assert_eq!(installs(&cluster), Some(1));
}
