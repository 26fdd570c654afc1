//! Recovery of the third store, after it was rolled back or the others were lost during a merge.

use raftstore::{StoreConfig, store::RequestKind, testing::Outcome};
use types::{KeyRange, Peer, PeerRole, Region, RegionEpoch, RegionError, RegionId};

use super::{FIRST, Pair, SECOND, THIRD, for_each_seed, long_pause};
use crate::common::{converge, must_put, set_role, ticks};

/// Seals the source, and then takes the third store back to before the source's last write.
fn roll_back_third_after_its_acknowledgement(seed: u64) -> Pair {
    let mut pair = Pair::new(seed);
    let image = pair.copy_volume(THIRD);
    must_put(&mut pair, "x", "new");
    pair.seal_without_target_leader();
    pair.restore_volume(THIRD, image);
    pair.recover_log(THIRD);
    pair.block(pair.source.id, THIRD);
    pair.start(THIRD);
    pair
}

#[test]
fn rolled_back_target_is_repaired_after_the_merge() {
    for_each_seed(|seed| {
        let mut pair = roll_back_third_after_its_acknowledgement(seed);
        ticks(&mut pair, 20);
        assert_eq!(pair.status(THIRD, pair.target.id).vote, raft::HardState::VOTE_LOST);

        pair.clear_filters();
        pair.expect_merged("new");
    });
}

#[test]
fn target_without_the_forgotten_source_gets_a_snapshot() {
    for_each_seed(|seed| {
        // The leader has not applied `Begin` when it reports the barrier.
        let mut pair = Pair::with(seed, 3, long_pause());
        let image = pair.copy_volume(THIRD);
        must_put(&mut pair, "x", "new");
        converge(&mut pair);
        pair.stalled.insert(FIRST);
        pair.request_merge();
        ticks(&mut pair, 8);
        assert!(pair.is_merging(THIRD) && !pair.is_merging(FIRST));

        pair.restore_volume(THIRD, image);
        pair.recover_log(THIRD);
        pair.block(pair.source.id, THIRD);
        pair.block(pair.source.id, FIRST);
        pair.start(THIRD);
        ticks(&mut pair, 6);
        pair.stalled.clear();
        pair.until("the target is repaired", |pair| pair.is_merging(THIRD));

        pair.clear_filters();
        pair.block(pair.source.id, THIRD);
        pair.until("the third store has merged", |pair| pair.is_merged(THIRD));
        pair.clear_filters();
        pair.expect_merged("new");
    });
}

/// Loses the first two stores, and waits until the third store has no leaders.
fn lose_quorum(pair: &mut Pair) {
    for store in [FIRST, SECOND] {
        pair.isolated.insert(store);
        pair.crash(store);
    }
    ticks(pair, 20);
}

/// Makes the third store the only member of `region`. `range` is the range that recovery plans.
fn force_leader(pair: &mut Pair, region: &Region, range: KeyRange) -> Outcome {
    let epoch = RegionEpoch { conf_ver: region.epoch.conf_ver + 1000, version: 10 };
    let peers = vec![Peer { role: PeerRole::Voter, ..*region.peer_on(THIRD).unwrap() }];
    let planned = Region { id: region.id, range, epoch, peers };
    let token = pair.request(THIRD, region, RequestKind::ForceLeader { region: planned });
    ticks(pair, 2);
    pair.outcome(token)
}

/// Commits the merge on the lost stores only, and recovers the target without the source. Returns
/// the merged region, which the scheduler still has in its cache.
fn recover_target_without_commit(pair: &mut Pair) -> Region {
    pair.commit_without_third();
    let target = pair.target.clone();
    let merged = pair.region("x");
    lose_quorum(pair);
    assert_eq!(force_leader(pair, &target, KeyRange::all()), Outcome::Accepted);
    assert_eq!(pair.region("a").range, target.range);
    merged
}

/// Returns a region that the lost stores have split off `merged`, with the keys of the source.
fn lost_child(pair: &Pair, merged: &Region) -> Region {
    let epoch = RegionEpoch { version: merged.epoch.version + 1, ..merged.epoch };
    Region { id: RegionId(9_999), epoch, ..pair.source.clone() }
}

/// A leader that hibernated and woke on every tick never noticed that it had lost its quorum.
/// Recovery then rejected the region forever, because it still had a leader.
#[test]
fn merging_leader_steps_down_without_a_quorum() {
    for_each_seed(|seed| {
        let mut pair = Pair::with(seed, 3, StoreConfig { hibernate_ticks: 1, ..long_pause() });
        pair.engine_sync_paused.insert(THIRD);
        pair.begin();
        ticks(&mut pair, 3);
        let (leader, target) = pair.leader_of(b"a").unwrap();
        for store in [FIRST, SECOND, THIRD].into_iter().filter(|store| *store != leader) {
            pair.isolated.insert(store);
            pair.crash(store);
        }
        ticks(&mut pair, 40);
        assert_eq!(pair.nodes[&leader].store.raft_status(target.id).unwrap().leader, 0);
    });
}

/// tikv#12627: recovering the source first could lose data, because the target's log then committed
/// the merge.
#[test]
fn target_is_recovered_before_its_source() {
    recover_both_regions_from(PeerRole::Voter);
    recover_both_regions_from(PeerRole::Learner);
}

fn recover_both_regions_from(role: PeerRole) {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.target = set_role(&mut pair, "a", THIRD, Some(role));
        pair.source = set_role(&mut pair, "x", THIRD, Some(role));
        converge(&mut pair);

        let target = pair.target.clone();
        let source = pair.source.clone();
        pair.propose_seal();
        pair.block(target.id, SECOND);
        let begin = pair.status(THIRD, target.id).last_index;
        pair.until("Commit is appended", |pair| begin < pair.status(THIRD, target.id).last_index);
        lose_quorum(&mut pair);
        assert!(pair.is_merging(THIRD));

        let too_early = force_leader(&mut pair, &source, source.range.clone());
        assert_eq!(force_leader(&mut pair, &target, KeyRange::all()), Outcome::Accepted);
        assert!(matches!(too_early, Outcome::Error(RegionError::ServerIsBusy { .. })));
        assert!(pair.is_merged(THIRD) && !pair.has_peer(THIRD, source.id));
        pair.expect_service();
    });
}

#[test]
fn last_copy_of_the_source_survives_until_its_recovery() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        let merged = recover_target_without_commit(&mut pair);
        let child = lost_child(&pair, &merged);
        pair.region_fetched(THIRD, child);
        ticks(&mut pair, 2);
        pair.crash(THIRD);
        pair.start(THIRD);
        pair.region_fetched(THIRD, merged);
        let source = pair.source.clone();
        assert_eq!(force_leader(&mut pair, &source, source.range.clone()), Outcome::Accepted);
        pair.expect_service();
        pair.crash(THIRD);
        pair.start(THIRD);
        pair.expect_service();
        assert!(!pair.has_pending_merge());
    });
}

#[test]
fn source_that_recovery_skips_is_destroyed_in_the_end() {
    let mut pair = Pair::new(1);
    let merged = recover_target_without_commit(&mut pair);
    let source = pair.source.id;
    let child = lost_child(&pair, &merged);
    pair.run_until(1000, "the source is destroyed", |cluster| {
        cluster.region_fetched(THIRD, child.clone());
        cluster.nodes[&THIRD].store.raft_status(source).is_none()
    });
}
