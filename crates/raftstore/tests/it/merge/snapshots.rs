//! Snapshots of the target and the source before, during and after a merge.

use types::{Cf, KeyRange, Modify};

use super::{FIRST, Pair, SECOND, SPARE, THIRD, for_each_seed, long_pause};
use crate::common::{converge, must_put, ticks};

/// Commits a merge without the third store, deletes the source's key `x`, and truncates the
/// target's log. The third store then needs a snapshot that covers the source's keys.
fn third_needs_wide_snapshot(seed: u64) -> Pair {
    let mut pair = Pair::new(seed);
    pair.commit_without_third();
    let merged = pair.region("x");
    pair.write(FIRST, &merged, &Modify::Delete { cf: Cf::Default, key: "x".into() });
    must_put(&mut pair, "y", "new");
    pair.compact_past("b", THIRD);
    pair
}

/// tikv#8301: the removal of the source and the installation of the snapshot were not atomic.
#[test]
fn wide_snapshot_survives_a_power_loss_at_each_write() {
    for_each_seed(|seed| {
        for kept in 0.. {
            let mut pair = third_needs_wide_snapshot(seed);
            pair.engine_sync_paused.insert(THIRD);
            pair.clear_filters();
            pair.until("the snapshot is installed", |pair| pair.is_merged(THIRD));
            if pair.nodes[&THIRD].engine.unsynced() < kept {
                assert!(kept > 3, "an installation should take several writes");
                break;
            }

            pair.crash_keeping(THIRD, kept);
            pair.engine_sync_paused.clear();
            pair.start(THIRD);
            pair.settle();

            assert!(!pair.has_peer(THIRD, pair.source.id));
            assert_eq!(pair.stored(THIRD, "x"), None);
            assert_eq!(pair.stored(THIRD, "y").as_deref(), Some("new"));
        }
    });
}

#[test]
fn snapshot_after_a_later_split_removes_all_keys_of_the_source() {
    for_each_seed(|seed| {
        let mut pair = third_needs_wide_snapshot(seed);
        let (_, child) = pair.split("t");
        pair.clear_filters();
        pair.block(child.id, THIRD);
        pair.until("the snapshot is installed", |pair| pair.is_merged(THIRD));
        assert_eq!(pair.stored(THIRD, "x"), None);
        pair.clear_filters();
        pair.settle();
        assert_eq!(pair.stored(THIRD, "y").as_deref(), Some("new"));
    });
}

/// tikv#4198: the source was destroyed for a snapshot that Raft then ignored. Invariant 6: the
/// destruction must not clear the keys that the target gains from its log.
#[test]
fn ignored_snapshot_leaves_the_source_alone() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        let target = pair.target.id;
        pair.commit_without_third();

        // The second store keeps its log, because its engine does not sync.
        pair.engine_sync_paused.insert(SECOND);
        pair.compact_past("b", THIRD);
        pair.slow_snapshots.insert(target);
        pair.stalled.insert(THIRD);
        pair.clear_filters();
        pair.until("the snapshot is in flight", |pair| !pair.late_snapshots.is_empty());

        pair.lead("a", SECOND);
        pair.until("the log has caught up", |pair| {
            pair.status(THIRD, target).committed == pair.status(SECOND, target).last_index
        });

        pair.end_slow_snapshots();
        pair.stalled.clear();
        pair.expect_merged("old");
        assert_eq!(pair.nodes[&THIRD].views[&target].installs, Some(0));
    });
}

/// tikv#12663: a follower's log began after the point from which the merge had to catch it up.
/// Invariant 3: the merge waits until that follower has installed its snapshot.
#[test]
fn merge_waits_for_a_snapshot_of_the_source() {
    for_each_seed(|seed| {
        let mut pair = Pair::with(seed, 3, long_pause());
        let source = pair.source.id;
        pair.block(source, THIRD);
        must_put(&mut pair, "x", "new");
        pair.compact_past("y", THIRD);
        pair.slow_snapshots.insert(source);
        pair.clear_filters();
        pair.until("the snapshot is in flight", |pair| !pair.late_snapshots.is_empty());
        pair.begin();
        ticks(&mut pair, 10);
        assert!(pair.is_merging(THIRD) && !pair.is_sealed(SECOND));
        pair.end_slow_snapshots();
        pair.expect_merged("new");
    });
}

#[test]
fn snapshot_of_the_target_carries_the_pending_merge() {
    for_each_seed(|seed| {
        let mut pair = Pair::with(seed, 3, long_pause());
        pair.block(pair.target.id, THIRD);
        pair.begin();
        pair.compact_past("b", THIRD);
        pair.clear_filters();
        pair.expect_merged("old");
        assert_eq!(pair.nodes[&THIRD].views[&pair.target.id].installs, Some(1));
    });
}

/// cockroach#36611: an old snapshot of the merged region could overwrite a newer region.
/// Invariant 5: only a higher version proves that a replica is dead.
#[test]
fn old_wide_snapshot_does_not_replace_a_newer_region() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.begin();
        pair.expect_merged("old");

        pair.cluster.slow_snapshots.insert(pair.target.id);
        pair.add_learner("a");
        pair.until("the snapshot is in flight", |pair| !pair.late_snapshots.is_empty());

        let (_, child) = pair.split("m");
        must_put(&mut pair, "x", "new");
        pair.until("the child has the write", |pair| {
            pair.stored(SPARE, "x").as_deref() == Some("new")
        });

        pair.end_slow_snapshots();
        while pair.work(SPARE) {}
        assert!(pair.has_peer(SPARE, child.id));
        assert_eq!(pair.stored(SPARE, "x").as_deref(), Some("new"));

        converge(&mut pair);
        assert_eq!(pair.pairs(SPARE, &pair.target).len(), 1);
        assert_eq!(pair.region("x").range, KeyRange::new("m", ""));
    });
}
