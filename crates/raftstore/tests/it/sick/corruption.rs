//! Replicas whose data the engine cannot read.

use engine::Engine;
use types::KeyRange;

use super::*;
use crate::common::{for_each_seed, must_get};

fn corrupt(cluster: &Cluster, store: StoreId, key: &str) {
    cluster.nodes[&store].engine.corrupt(&KeyRange::new(key.to_owned(), format!("{key}0")));
}

fn wait_for_repair(cluster: &mut Cluster) {
    cluster.run_until(400, "no data is corrupt", |cluster| {
        cluster.nodes.values().all(|node| node.engine.corrupt_ranges().is_empty())
    });
    converge(cluster);
}

#[test]
fn only_corrupt_replicas_are_rebuilt() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        ticks(&mut cluster, 50);
        corrupt(&cluster, LEADER, "a");
        corrupt(&cluster, SECOND, "a");
        corrupt(&cluster, SECOND, "x");
        wait_for_repair(&mut cluster);

        let rebuilt = ALL.map(|store| cluster.nodes[&store].store.health().rebuilt_replicas);
        assert_eq!(rebuilt, [1, 2, 0]);
        for key in KEYS {
            assert_eq!(must_get(&mut cluster, key).unwrap(), "old");
        }
    });
}

/// The test state machine reads every key that it writes.
#[test]
fn entry_that_needs_corrupt_data_halts_only_its_replica() {
    for store in [LEADER, THIRD] {
        let mut cluster = cluster(1);
        cluster.fail_snapshots = true;
        let (_, region) = cluster.leader_of(b"a").unwrap();
        cluster.stalled.insert(store);
        cluster.put(LEADER, &region, "a", "new");
        ticks(&mut cluster, 4);
        corrupt(&cluster, store, "a");
        cluster.stalled.clear();

        overwrite(&mut cluster, 2);
        assert_eq!(cluster.nodes[&store].store.health().corrupt_regions, [region.id]);
        cluster.fail_snapshots = false;
        wait_for_repair(&mut cluster);
    }
}

#[test]
fn region_without_an_intact_replica_keeps_its_data_and_serves_the_rest() {
    let mut cluster = cluster(1);
    must_put(&mut cluster, "b", "intact");
    for store in ALL {
        corrupt(&cluster, store, "a");
    }
    ticks(&mut cluster, 200);

    must_put(&mut cluster, "c", "new");
    assert_eq!(must_get(&mut cluster, "b").unwrap(), "intact");
    assert_eq!(leaders_on(&cluster, LEADER), KEYS.len());
    for node in cluster.nodes.values() {
        assert_eq!(node.store.health().corrupt_count, 1);
    }
}

#[test]
fn only_intact_replica_is_kept_after_the_corrupt_ones_restart() {
    let mut cluster = cluster(1);
    cluster.crash(THIRD);
    for store in [LEADER, SECOND] {
        // A replayed write would read the corrupt key, and halt the replica.
        cluster.nodes[&store].engine.sync().unwrap();
        corrupt(&cluster, store, "a");
        cluster.crash(store);
        cluster.start(store);
        assert_eq!(cluster.nodes[&store].store.health().corrupt_regions.len(), 1);
    }
    ticks(&mut cluster, 100);

    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let intact = *region.peer_on(THIRD).unwrap();
    for kind in [
        RequestKind::ConfChange { changes: vec![(None, intact)] },
        RequestKind::ConfChange { changes: vec![(Some(types::PeerRole::Learner), intact)] },
        RequestKind::Merge { source: cluster.leader_of(b"h").unwrap().1 },
    ] {
        let token = cluster.request(leader, &region, kind);
        ticks(&mut cluster, 5);
        let outcome = format!("{:?}", cluster.outcomes[&token]);
        assert!(outcome.contains("no intact replica"), "{outcome}");
    }

    cluster.start(THIRD);
    wait_for_repair(&mut cluster);
    assert_eq!(must_get(&mut cluster, "a").unwrap(), "old");
}

#[test]
fn peer_that_missed_a_split_is_kept_for_a_corrupt_child() {
    let mut cluster = cluster(1);
    must_put(&mut cluster, "d", "old");
    converge(&mut cluster);
    cluster.crash(THIRD);
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "c")],
    });
    for store in [LEADER, SECOND] {
        corrupt(&cluster, store, "d");
    }
    ticks(&mut cluster, 20);

    let (leader, parent) = cluster.leader_of(b"a").unwrap();
    let changes = vec![(None, *parent.peer_on(THIRD).unwrap())];
    let token = cluster.request(leader, &parent, RequestKind::ConfChange { changes });
    ticks(&mut cluster, 5);
    let outcome = format!("{:?}", cluster.outcomes[&token]);
    assert!(outcome.contains("no intact replica"), "{outcome}");

    cluster.start(THIRD);
    wait_for_repair(&mut cluster);
    assert_eq!(must_get(&mut cluster, "d").unwrap(), "old");
}

#[test]
fn rebuild_keeps_the_vote_and_the_acknowledged_entries() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        let (_, region) = cluster.leader_of(b"a").unwrap();
        let status =
            |cluster: &Cluster| cluster.nodes[&THIRD].store.raft_status(region.id).unwrap();

        // The leader has not seen the acknowledgement, so its snapshot lacks the entry.
        cluster.crash(SECOND);
        cluster.add_filter(|message, _| {
            let raftstore::message::MessageBody::Raft { message, .. } = &message.body else {
                return false;
            };
            matches!(message.body, raft::MessageBody::AppendResponse { reject: None, .. })
        });
        cluster.put(LEADER, &region, "b", "acknowledged");
        ticks(&mut cluster, 1);
        let before = status(&cluster);

        corrupt(&cluster, THIRD, "a");
        cluster.run_until(100, "the replica is rebuilt", |cluster| {
            cluster.nodes[&THIRD].store.health().rebuilt_replicas == 1
        });
        cluster.crash(THIRD);
        cluster.start(THIRD);
        let after = status(&cluster);
        assert_eq!((after.term, after.vote), (before.term, before.vote));
        assert_eq!(after.last_index, before.last_index);

        cluster.clear_filters();
        cluster.crash(LEADER);
        cluster.start(SECOND);
        assert_eq!(must_get(&mut cluster, "b").unwrap(), "acknowledged");
    });
}

#[test]
fn crash_does_not_undo_a_rebuild() {
    let mut cluster = cluster(1);
    converge(&mut cluster);
    cluster.nodes[&THIRD].engine.sync().unwrap();
    corrupt(&cluster, THIRD, "a");
    crate::common::random_steps_until(&mut cluster, "the replica is rebuilt", |cluster| {
        cluster.nodes[&THIRD].engine.corrupt_ranges().is_empty()
    });

    for store in ALL {
        cluster.crash_keeping(store, 0);
    }
    cluster.start(THIRD);
    ticks(&mut cluster, 5);
    assert_eq!(cluster.nodes[&THIRD].engine.corrupt_ranges(), []);
}

#[test]
fn rebuild_survives_a_crash_at_any_step() {
    for seed in 0..60 {
        let mut cluster = cluster(seed);
        let (_, region) = cluster.leader_of(b"a").unwrap();
        corrupt(&cluster, THIRD, "a");
        crate::common::random_steps_until(&mut cluster, "the snapshot is accepted", |cluster| {
            cluster.nodes[&THIRD].log.bounds(region.id.0).unwrap().base_index > 5
        });
        for _ in 0..seed % 8 {
            cluster.work(THIRD);
        }

        cluster.crash(THIRD);
        cluster.start(THIRD);
        wait_for_repair(&mut cluster);
    }
}

#[test]
fn replica_that_gets_no_snapshot_follows_the_log_again() {
    let mut cluster = cluster(1);
    cluster.fail_snapshots = true;
    cluster.crash(SECOND);
    corrupt(&cluster, THIRD, "a");
    ticks(&mut cluster, 300);
    must_put(&mut cluster, "b", "needs the corrupt replica");

    cluster.fail_snapshots = false;
    cluster.start(SECOND);
    ticks(&mut cluster, 600);
    wait_for_repair(&mut cluster);
}

#[test]
fn repair_waits_for_as_long_as_its_snapshot_arrives() {
    let mut cluster = cluster(1);
    let (_, region) = cluster.leader_of(b"a").unwrap();
    cluster.slow_receivers.insert(THIRD);
    corrupt(&cluster, THIRD, "a");
    for _ in 0..16 {
        ticks(&mut cluster, 50);
        cluster.input(THIRD, raftstore::store::Input::SnapshotProgress(region.id));
    }

    // No second snapshot can help.
    cluster.fail_snapshots = true;
    cluster.end_slow_snapshots();
    wait_for_repair(&mut cluster);
}

#[test]
fn corrupt_keys_between_replicas_are_deleted() {
    let mut cluster = cluster(1);
    must_change_region(&mut cluster, "h", |_, region| RequestKind::ConfChange {
        changes: vec![(None, *region.peer_on(THIRD).unwrap())],
    });
    converge(&mut cluster);
    cluster.nodes[&THIRD].engine.corrupt(&KeyRange::new("a", "q"));
    wait_for_repair(&mut cluster);
}
