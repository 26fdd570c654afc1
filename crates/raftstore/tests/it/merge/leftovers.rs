//! Replicas of the source that outlive the merge. A store keeps such a replica while its target
//! needs the data, and destroys the replica afterwards.

use engine::Engine as _;
use raftstore::{
    StoreConfig,
    message::{MessageBody, StoreMessage},
    state,
    store::Input,
};
use types::{KeyRange, Peer, PeerId, RegionEpoch};

use super::{FIRST, Pair, SECOND, SPARE, THIRD, for_each_seed};
use crate::common::{config, must_put, ticks};

/// cockroach#31842: the right replica was collected while the left replica still needed it.
/// Invariant 4: the scheduler's state does not destroy a pinned source.
#[test]
fn pinned_source_outlives_the_scheduler_report() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.commit_without_third();
        pair.until("the source asks the scheduler", |pair| {
            pair.fetched_regions.contains(&(THIRD, pair.source.id))
        });
        let merged = pair.region("x");
        pair.region_fetched(THIRD, merged);
        pair.clear_filters();
        pair.expect_merged("old");
    });
}

/// Invariant 4: messages from a later split at the same key do not destroy a pinned source.
#[test]
fn pinned_source_outlives_messages_from_its_successor() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.commit_without_third();
        pair.split("m");
        must_put(&mut pair, "y", "new");
        pair.clear_filters();
        pair.settle();
        assert!(!pair.has_peer(THIRD, pair.source.id));
        assert_eq!(pair.stored(THIRD, "x").as_deref(), Some("old"));
    });
}

/// Leaves the sealed source on the third store without a pending merge. That store's target
/// installs a snapshot from after a split at the source's start key. The new right region cannot
/// reach the third store until the filters are cleared.
fn orphan_on_third(seed: u64) -> Pair {
    let mut pair = Pair::new(seed);
    pair.commit_without_third();
    let (left, right) = pair.split("m");
    must_put(&mut pair, "x", "new");
    pair.compact_past("b", THIRD);
    pair.clear_filters();
    pair.block(right.id, THIRD);
    pair.until("the snapshot is installed", |pair| !pair.is_merging(THIRD));
    assert!(pair.is_sealed(THIRD));
    pair.target = left;
    pair
}

/// Invariant 5: a newer region with the orphan's start key destroys the orphan.
#[test]
fn successor_destroys_the_orphan() {
    for_each_seed(|seed| {
        let mut pair = orphan_on_third(seed);
        pair.clear_filters();
        pair.settle();
        assert_eq!(pair.stored(THIRD, "x").as_deref(), Some("new"));
    });
}

#[test]
fn seal_of_an_earlier_merge_does_not_count() {
    for_each_seed(|seed| {
        let mut pair = orphan_on_third(seed);
        pair.lead("a", THIRD);
        pair.begin();
        pair.until("the merge ends", |pair| !pair.is_merging(THIRD));
        pair.clear_filters();
        pair.settle();
        assert_eq!(pair.region("a"), pair.target);
        assert_eq!(pair.stored(THIRD, "x").as_deref(), Some("new"));
    });
}

/// Invariant 5: the scheduler's state destroys a source whose target has left the store.
#[test]
fn orphan_of_a_removed_target_is_destroyed() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.commit_without_third();
        let moved = pair.remove_peer("a", THIRD);
        pair.region_fetched(THIRD, moved.clone());
        pair.until("the target is destroyed", |pair| !pair.is_merging(THIRD));
        pair.fetched_regions.clear();
        pair.until("the source asks the scheduler", |pair| {
            pair.fetched_regions.contains(&(THIRD, pair.source.id))
        });
        pair.region_fetched(THIRD, moved);
        ticks(&mut pair, 1);
        assert_eq!(pair.nodes[&THIRD].store.peers().count(), 0);
        assert_eq!((pair.stored(THIRD, "a"), pair.stored(THIRD, "x")), (None, None));
    });
}

#[test]
fn removing_a_target_with_a_queued_commit_removes_the_source() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.propose_seal();
        pair.stalled.insert(THIRD);
        pair.until("a quorum has merged", |pair| pair.is_merged(FIRST) && pair.is_merged(SECOND));
        ticks(&mut pair, 3);

        let moved = pair.remove_peer("a", THIRD);
        pair.region_fetched(THIRD, moved);
        assert!(!pair.has_peer(THIRD, pair.target.id) && pair.has_peer(THIRD, pair.source.id));

        pair.stalled.clear();
        ticks(&mut pair, 1);
        for _ in 0..2 {
            assert_eq!(pair.nodes[&THIRD].store.peers().count(), 0);
            assert_eq!((pair.stored(THIRD, "a"), pair.stored(THIRD, "x")), (None, None));
            pair.crash(THIRD);
            pair.start(THIRD);
        }
    });
}

/// tikv#15919: an uninitialized peer of the source stayed forever, because no replica and no
/// scheduler could report its removal.
#[test]
fn uninitialized_peer_of_the_source_expires() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.fail_snapshots = true;
        pair.add_learner("x");
        pair.until("the peer exists", |pair| pair.has_peer(SPARE, pair.source.id));
        pair.isolated.insert(SPARE);
        pair.source = pair.remove_peer("x", SPARE);
        pair.settle();
        pair.begin();
        pair.expect_merged("old");
        pair.until("the peer expires", |pair| !pair.has_peer(SPARE, pair.source.id));
    });
}

#[test]
fn compacted_tombstone_still_keeps_the_source_from_returning() {
    let mut pair = Pair::with(1, 3, StoreConfig { tombstones_max: 0, ..config() });
    let source = pair.source.clone();
    pair.begin();
    pair.expect_merged("old");
    ticks(&mut pair, 50);
    must_put(&mut pair, "b", "syncs the log");
    pair.until("the tombstone is compacted", |pair| {
        let snapshot = pair.nodes[&THIRD].engine.snapshot().unwrap();
        state::region_state(&*snapshot, source.id).unwrap().is_none()
    });

    // Without an epoch and a range, only the tombstone can stop the message.
    let from = *source.peer_on(SECOND).unwrap();
    let mut creates = |to: Peer| {
        let body = raft::MessageBody::Heartbeat { commit: 0, round: 0 };
        let message = raft::Message { from: from.id.0, to: to.id.0, term: 9, body };
        let body = MessageBody::Raft { message, range: KeyRange::all() };
        let epoch = RegionEpoch::default();
        let late = StoreMessage { region_id: source.id, from, to, epoch, promise_ticks: 0, body };
        pair.input(THIRD, Input::Message(Box::new(late)));
        pair.has_peer(THIRD, source.id)
    };
    let destroyed = *source.peer_on(THIRD).unwrap();
    assert!(!creates(destroyed));
    assert!(creates(Peer { id: PeerId(9000), ..destroyed }));
}

#[test]
fn restart_compacts_the_tombstones_of_earlier_merges() {
    let mut pair = Pair::new(1);
    let source = pair.source.id;
    let has_tombstone = |pair: &Pair| {
        let snapshot = pair.nodes[&THIRD].engine.snapshot().unwrap();
        state::region_state(&*snapshot, source).unwrap().is_some()
    };
    pair.begin();
    pair.expect_merged("old");
    ticks(&mut pair, 50);
    must_put(&mut pair, "b", "syncs the log");
    ticks(&mut pair, 50);
    assert!(has_tombstone(&pair));

    pair.config.tombstones_max = 0;
    pair.crash(THIRD);
    pair.start(THIRD);
    pair.until("the tombstone is compacted", |pair| !has_tombstone(pair));
}
