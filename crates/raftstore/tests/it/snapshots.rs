//! Tests for snapshot concurrency limits, file cleanup, and races with splits and conf changes.

use crate::common::{config, converge, must_change_region, must_put, random_steps_until, ticks};
use raftstore::{
    StoreConfig,
    snapshot::Descriptor,
    store::{Input, RequestKind},
    testing::Cluster,
};
use runtime::Fs;
use types::{Cf, KeyRange, Peer, PeerId, PeerRole, Region, RegionId, StoreId};

/// Builds a cluster with five regions on three stores, where one store needs a snapshot of every
/// region. Returns the cluster and that store.
fn cluster_with_lagging_store(seed: u64, config: StoreConfig) -> (Cluster, StoreId) {
    let mut cluster = Cluster::new(seed, 3, 3, config);
    for (from, at) in [("a", "c"), ("c", "e"), ("e", "g"), ("g", "i")] {
        must_put(&mut cluster, from, "1");
        must_change_region(&mut cluster, from, |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, at)],
        });
    }
    converge(&mut cluster);

    let (leader, _) = cluster.leader_of(b"a").unwrap();
    let lagging = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.isolated.insert(lagging);
    for number in 0..40 {
        for prefix in ["a", "c", "e", "g", "i"] {
            must_put(&mut cluster, &format!("{prefix}{number}"), "v");
        }
    }

    cluster.run_until(100, "the logs are compacted", |cluster| {
        let bounds = |node: &raftstore::testing::Node| {
            let regions = node.store.regions().map(|region| region.id.0).collect::<Vec<_>>();
            regions.iter().all(|region| node.log.bounds(*region).unwrap().base_index > 20)
        };
        cluster.nodes.iter().filter(|(id, _)| **id != lagging).all(|(_, node)| bounds(node))
    });
    cluster.isolated.clear();
    (cluster, lagging)
}

#[test]
fn snapshot_concurrency_is_limited_and_files_are_deleted() {
    let config = StoreConfig {
        snapshots_generating_max: 1,
        snapshots_sending_max: 1,
        snapshots_receiving_max: 1,
        snapshot_ticks: 20,
        ..config()
    };
    let (mut cluster, _) = cluster_with_lagging_store(1, config);

    converge(&mut cluster);
    for node in cluster.nodes.values() {
        assert!(
            node.max_snapshot_jobs <= 1,
            "{} snapshots were generated concurrently",
            node.max_snapshot_jobs
        );
    }

    cluster.run_until(100, "all snapshot files are deleted", |cluster| {
        cluster.snapshot_files().is_empty()
    });
    assert!(cluster.nodes.values().all(|node| node.snapshots.generated_count() == 0));
}

/// A store tracks its snapshots only in memory, so it must delete the untracked files after a
/// crash.
#[test]
fn restart_removes_leftover_snapshot_files() {
    let (mut cluster, lagging) = cluster_with_lagging_store(2, config());
    cluster.slow_receivers.insert(lagging);
    cluster
        .run_until(100, "a snapshot is received", |cluster| !cluster.snapshot_files().is_empty());
    cluster.slow_receivers.clear();
    for id in 1..=3 {
        cluster.crash(StoreId(id));
    }
    for id in 1..=3 {
        cluster.start(StoreId(id));
        assert!(cluster.snapshot_files().iter().all(|(store, _)| *store != StoreId(id)));
    }
    converge(&mut cluster);
    assert!(cluster.nodes[&lagging].store.regions().count() > 0);
}

#[test]
fn failed_snapshot_generation_is_retried() {
    let (mut cluster, lagging) =
        cluster_with_lagging_store(3, StoreConfig { snapshot_ticks: 20, ..config() });
    cluster.fail_snapshots = true;
    let mut ticks = 0;
    cluster.run_until(200, "the follower catches up", |cluster| {
        ticks += 1;
        cluster.fail_snapshots = ticks < 10;
        let applied = |id: StoreId| cluster.nodes[&id].store.applied(RegionId(1));
        let (leader, _) = cluster.leader_of(b"a").unwrap();
        applied(lagging) == applied(leader)
    });
    assert!(ticks >= 20, "{ticks} ticks");
    converge(&mut cluster);
}

const FIRST: StoreId = StoreId(1);
const SECOND: StoreId = StoreId(2);

/// Adds a learner on the second store, and splits the region while the learner's snapshot is
/// delayed. If `delay_child` is set, the child's snapshot is delayed too. Returns the cluster and
/// the child region.
fn split_before_the_snapshot(seed: u64, delay_child: bool) -> (Cluster, Region) {
    let mut cluster = Cluster::new(seed, 2, 1, config());
    must_put(&mut cluster, "a", "1");
    must_put(&mut cluster, "n", "1");

    cluster.slow_snapshots.insert(RegionId(1));
    must_change_region(&mut cluster, "a", |cluster, _| {
        let learner =
            Peer { id: PeerId(cluster.new_id()), store_id: SECOND, role: PeerRole::Learner };
        RequestKind::ConfChange { changes: vec![(Some(PeerRole::Learner), learner)] }
    });
    cluster.run_until(100, "the parent's snapshot is in flight", |cluster| {
        cluster.late_snapshots.len() == 1
    });

    let regions = must_change_region(&mut cluster, "a", |cluster, region| {
        let child = cluster.split_child(region, "m");
        if delay_child {
            cluster.slow_snapshots.insert(child.region_id);
        }
        RequestKind::Split { children: vec![child] }
    });
    (cluster, regions[1].clone())
}

#[test]
fn only_one_of_two_overlapping_snapshots_is_accepted() {
    let (mut cluster, _) = split_before_the_snapshot(4, true);
    cluster.run_until(100, "both snapshots are in flight", |cluster| {
        cluster.late_snapshots.len() == 2
    });
    cluster.end_slow_snapshots();
    converge(&mut cluster);
    assert_eq!(cluster.nodes[&SECOND].store.regions().count(), 2);
    assert_eq!(cluster.snapshot_files(), [], "the dropped snapshot should be deleted too");
}

#[test]
fn split_does_not_recreate_removed_peer() {
    let (mut cluster, child) = split_before_the_snapshot(5, false);
    let peer_exists =
        |cluster: &Cluster| cluster.nodes[&SECOND].store.raft_status(child.id).is_some();
    cluster.run_until(200, "the child exists on the second store", |cluster| {
        cluster.nodes[&SECOND].store.regions().any(|region| region.id == child.id)
    });

    let child_peer = *child.peer_on(SECOND).unwrap();
    must_change_region(&mut cluster, "n", |_, _| RequestKind::ConfChange {
        changes: vec![(None, child_peer)],
    });
    cluster.run_until(200, "the child's peer is destroyed", |cluster| !peer_exists(cluster));

    // The peer's log is removed after the next engine fsync. Until then, the store rejects
    // snapshots for the peer's range.
    cluster.run_until(200, "the child's log is removed", |cluster| {
        cluster.nodes[&SECOND].log.bounds(child.id.0).is_none()
    });

    cluster.end_slow_snapshots();
    cluster.run_until(200, "the split is applied", |cluster| {
        let leader_applied = cluster.nodes[&FIRST].store.applied(RegionId(1));
        cluster.nodes[&SECOND].store.applied(RegionId(1)) == leader_applied
    });

    assert!(!peer_exists(&cluster), "the split should not recreate the removed peer");
    cluster.run_until(100, "the child's data is deleted", |cluster| {
        cluster.pairs(SECOND, &child).is_empty()
    });
    converge(&mut cluster);
}

#[test]
fn conf_change_older_than_snapshot_is_ignored() {
    let mut cluster = Cluster::new(6, 4, 3, config());
    must_put(&mut cluster, "a", "1");
    let added =
        Peer { id: PeerId(cluster.new_id()), store_id: StoreId(4), role: PeerRole::Learner };
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(Some(PeerRole::Learner), added)],
    });
    converge(&mut cluster);
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let status =
        |cluster: &Cluster, id: StoreId| cluster.nodes[&id].store.raft_status(region.id).unwrap();
    let mut others =
        region.peers.iter().filter(|peer| ![leader, StoreId(4)].contains(&peer.store_id));
    let lagging_store = others.next().unwrap().store_id;
    let demoted = *others.next().unwrap();

    // Enter a joint configuration. Isolate one store after it has committed the conf change but
    // before it has applied the change. That store then misses the entry that leaves the joint
    // configuration.
    cluster.stalled.insert(lagging_store);
    let changes = vec![(Some(PeerRole::Voter), added), (Some(PeerRole::Learner), demoted)];
    cluster.request(leader, &region, RequestKind::ConfChange { changes });
    let change = status(&cluster, leader).last_index;
    random_steps_until(&mut cluster, "the conf change is committed", |cluster| {
        status(cluster, lagging_store).committed >= change
    });
    cluster.isolated.insert(lagging_store);
    for number in 0..40 {
        must_put(&mut cluster, &format!("a{number}"), "v");
    }
    cluster.run_until(100, "the log is compacted", |cluster| {
        change < status(cluster, leader).first_index
    });
    cluster.isolated.clear();
    cluster.run_until(100, "the follower receives a snapshot", |cluster| {
        change < status(cluster, lagging_store).first_index
    });
    cluster.stalled.clear();
    converge(&mut cluster);
    assert_eq!(status(&cluster, lagging_store).conf, status(&cluster, leader).conf);
}

/// Removes the peer on `store` from the region that contains `key`.
fn remove_peer(cluster: &mut Cluster, key: &str, store: StoreId) {
    must_change_region(cluster, key, |_, region| RequestKind::ConfChange {
        changes: vec![(None, *region.peer_on(store).unwrap())],
    });
}

/// A store loses a split in a crash, and its parent is removed before it replays the split. The
/// child then has a log but no data. The third store is down, so the child's leader needs it.
#[test]
fn split_child_with_a_log_but_no_data_gets_a_snapshot() {
    for seed in 0..24 {
        let mut cluster = Cluster::new(seed, 3, 3, StoreConfig::new(StoreId(0)));
        must_put(&mut cluster, "x", "before");
        let (leader, _) = cluster.leader_of(b"a").unwrap();
        let followers: Vec<_> = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
        let [victim, third] = followers[..] else { unreachable!() };

        cluster.engine_sync_paused.insert(victim);
        let regions = must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, "m")],
        });
        let child = &regions[1];
        for number in 0..seed {
            must_put(&mut cluster, &format!("x{number}"), "v");
        }
        converge(&mut cluster);

        // The victim persists an entry that stays uncommitted.
        cluster.add_filter({
            let child_id = child.id;
            move |message, _| message.region_id == child_id && message.to.store_id == leader
        });
        cluster.put(leader, child, "y", "uncommitted");
        ticks(&mut cluster, 1);
        let last_index = cluster.nodes[&victim].log.bounds(child.id.0).unwrap().last_index;
        cluster.crash_keeping(victim, 0);
        remove_peer(&mut cluster, "a", victim);
        ticks(&mut cluster, 2);
        cluster.crash(third);
        cluster.clear_filters();

        // In every other run, the child also needs a new leader.
        if seed % 2 == 0 {
            cluster.crash(leader);
            cluster.start(leader);
        }
        cluster.engine_sync_paused.clear();
        cluster.start(victim);
        cluster.run_until(300, "the child has its data", |cluster| {
            cluster.nodes[&victim].store.regions().any(|region| region.id == child.id)
        });
        let bounds = cluster.nodes[&victim].log.bounds(child.id.0).unwrap();
        assert!(bounds.last_index >= last_index, "seed {seed}: the child lost entries");

        must_put(&mut cluster, "z", "after");
        cluster.start(third);
        converge(&mut cluster);
        assert_eq!(cluster.pairs(victim, child).len() as u64, seed + 3);
    }
}

/// Builds three stores. The first has a region for each of `keys`, and the others are empty.
fn cluster_with_regions(seed: u64, keys: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(seed, 3, 1, config());
    for key in keys {
        must_put(&mut cluster, key, "1");
        must_change_region(&mut cluster, key, |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, key)],
        });
    }
    cluster
}

fn add_learner(cluster: &mut Cluster, key: &str, store_id: StoreId) {
    let learner = Peer { id: PeerId(cluster.new_id()), store_id, role: PeerRole::Learner };
    must_change_region(cluster, key, |_, _| RequestKind::ConfChange {
        changes: vec![(Some(PeerRole::Learner), learner)],
    });
}

fn wait_for_key(cluster: &mut Cluster, store: StoreId, key: &str) {
    cluster.run_until(100, "the key arrives", |it| it.value(store, Cf::Default, key).is_some());
}

fn wait_for_range_jobs(cluster: &mut Cluster, store: StoreId, count: usize) {
    cluster.run_until(200, "the jobs are queued", |it| it.nodes[&store].range_jobs.len() == count);
}

#[test]
fn hung_receiver_does_not_delay_other_receivers() {
    let keys = ["a", "b", "c", "d", "e", "f"];
    let mut cluster = cluster_with_regions(1, &keys);
    cluster.slow_receivers.insert(SECOND);
    for key in keys {
        add_learner(&mut cluster, key, SECOND);
    }

    for key in keys {
        add_learner(&mut cluster, key, StoreId(3));
        wait_for_key(&mut cluster, StoreId(3), key);
    }
    assert_eq!(cluster.late_snapshots.len(), 2);
    assert_eq!(cluster.nodes[&FIRST].snapshots.generated_count(), 0, "queued regions pin nothing");

    // The transfers outlast Raft's own snapshot timeout, and are not started again.
    ticks(&mut cluster, config().core.snapshot_ticks + 20);
    assert_eq!(cluster.late_snapshots.len(), 2);
    cluster.end_slow_snapshots();
    converge(&mut cluster);
}

#[test]
fn other_regions_apply_during_an_installation_and_a_deletion() {
    let mut cluster = cluster_with_regions(1, &["a", "b", "c"]);
    add_learner(&mut cluster, "a", SECOND);
    add_learner(&mut cluster, "b", SECOND);
    converge(&mut cluster);

    cluster.range_jobs_paused.insert(SECOND);
    remove_peer(&mut cluster, "b", SECOND);
    add_learner(&mut cluster, "c", SECOND);
    wait_for_range_jobs(&mut cluster, SECOND, 2);
    must_put(&mut cluster, "c2", "1");
    must_put(&mut cluster, "a2", "1");
    wait_for_key(&mut cluster, SECOND, "a2");

    cluster.range_jobs_paused.clear();
    converge(&mut cluster);
    assert_eq!(cluster.value(SECOND, Cf::Default, "b"), None);
}

#[test]
fn peer_that_is_replaced_during_an_installation_keeps_no_old_data() {
    for seed in 0..10 {
        let mut cluster = cluster_with_regions(seed, &["a"]);
        cluster.range_jobs_paused.insert(SECOND);
        add_learner(&mut cluster, "a", SECOND);
        wait_for_range_jobs(&mut cluster, SECOND, 1);

        remove_peer(&mut cluster, "a", SECOND);
        must_put(&mut cluster, "a", "2");
        add_learner(&mut cluster, "a", SECOND);
        ticks(&mut cluster, 5);

        cluster.range_jobs_paused.clear();
        converge(&mut cluster);
        assert_eq!(cluster.snapshot_files(), []);
    }
}

#[test]
fn peer_gets_another_snapshot_if_the_stored_one_is_corrupt() {
    for seed in 0..16 {
        let [is_new, is_header, restarts, writes] = [1, 2, 4, 8].map(|bit| seed & bit != 0);
        let mut cluster = cluster_with_regions(seed, &["a"]);
        if is_new {
            cluster.slow_receivers.insert(SECOND);
            add_learner(&mut cluster, "a", SECOND);
        } else {
            add_learner(&mut cluster, "a", SECOND);
            converge(&mut cluster);
            cluster.nodes[&SECOND].engine.corrupt(&KeyRange::new("a", "b"));
            cluster.slow_receivers.insert(SECOND);
        }

        // Flip a bit after the snapshot has been verified and stored.
        cluster.run_until(100, "the snapshot is stored", |it| it.late_snapshots.len() == 1);
        let (_, path) = cluster.snapshot_files().remove(0);
        let fs = &cluster.nodes[&SECOND].fs;
        let byte = if is_header { 20 } else { fs.read(&path).unwrap().unwrap().len() - 1 };
        fs.flip_bit(&path, byte * 8).unwrap();

        cluster.range_jobs_paused.insert(SECOND);
        cluster.end_slow_snapshots();
        wait_for_range_jobs(&mut cluster, SECOND, 1);
        if writes {
            must_put(&mut cluster, "a2", "1");
        }
        if restarts {
            cluster.crash(SECOND);
            cluster.start(SECOND);
        }

        cluster.range_jobs_paused.clear();
        ticks(&mut cluster, 50);
        converge(&mut cluster);
        assert_eq!(cluster.snapshot_files(), [], "seed {seed}");
    }
}

#[test]
fn late_snapshot_of_a_parent_does_not_split_off_a_discarded_replica() {
    let (mut cluster, child) = split_before_the_snapshot(4, true);
    must_put(&mut cluster, "n", "2");
    cluster.run_until(100, "both snapshots are stored", |it| it.late_snapshots.len() == 2);

    // The child's snapshot arrives first, and is corrupt.
    let descriptor = Descriptor::of(&cluster.late_snapshots[1]).unwrap();
    let node = &cluster.nodes[&SECOND];
    node.fs.flip_bit(&node.snapshots.received_path(child.id, descriptor.applied), 160).unwrap();
    let parent_snapshot = cluster.late_snapshots.remove(0);
    cluster.end_slow_snapshots();
    while cluster.work(SECOND) {}
    assert!(cluster.nodes[&SECOND].store.raft_status(child.id).is_none());

    cluster.late_snapshots.push(parent_snapshot);
    cluster.end_slow_snapshots();
    converge(&mut cluster);
}

/// The snapshot has the replica's own applied index, and each prefix of its writes may survive.
#[test]
fn crash_during_a_rebuild_loses_no_data() {
    for batches in 0.. {
        let mut cluster = cluster_with_regions(1, &["a"]);
        add_learner(&mut cluster, "a", SECOND);
        converge(&mut cluster);

        cluster.engine_sync_paused.insert(SECOND);
        cluster.nodes[&SECOND].engine.corrupt(&KeyRange::new("a", "b"));
        cluster.run_until(100, "the replica is rebuilt", |cluster| {
            cluster.nodes[&SECOND].store.health().rebuilt_replicas == 1
        });
        if batches > cluster.nodes[&SECOND].engine.unsynced() {
            assert!(batches > 3, "the installation should take several writes");
            break;
        }

        cluster.crash_keeping(SECOND, batches);
        cluster.engine_sync_paused.clear();
        cluster.start(SECOND);
        ticks(&mut cluster, 50);
        converge(&mut cluster);
    }
}

#[test]
fn slow_snapshot_is_healthy_while_it_arrives_and_ends_with_its_recipient() {
    let mut cluster = Cluster::new(1, 2, 1, config());
    let learner = Peer { id: PeerId(900), store_id: StoreId(2), role: PeerRole::Learner };
    let set_role = |cluster: &mut Cluster, role| {
        must_change_region(cluster, "a", |_, _| RequestKind::ConfChange {
            changes: vec![(role, learner)],
        })[0]
            .id
    };
    cluster.slow_receivers.insert(learner.store_id);
    let region_id = set_role(&mut cluster, Some(PeerRole::Learner));

    let problems = |cluster: &Cluster| cluster.nodes[&learner.store_id].store.health().problems;
    for _ in 0..10 {
        cluster.input(learner.store_id, Input::SnapshotProgress(region_id));
        ticks(&mut cluster, 50);
        assert_eq!(problems(&cluster), []);
    }
    ticks(&mut cluster, 200);
    assert_ne!(problems(&cluster), []);
    assert_eq!(cluster.cancelled_snapshots, []);

    set_role(&mut cluster, None);
    ticks(&mut cluster, 5);
    assert_eq!(cluster.cancelled_snapshots, [(region_id, learner.id)]);
}

#[test]
fn store_with_room_for_parts_of_a_region_asks_for_a_split() {
    let asks = |free_mib: u64, mib: u64| {
        let rejection = raftstore::snapshot::Rejection::NoSpace {
            needed: mib << 20,
            available: free_mib << 20,
        };
        rejection.asks_for_split(mib << 20)
    };
    assert_eq!([asks(259, 340), asks(10, 340), asks(60, 40)], [true, false, false]);
}
