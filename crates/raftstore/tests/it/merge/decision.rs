//! The source's log decides the outcome of a merge, and the target follows that decision.

use raftstore::{store::RequestKind, testing::Outcome};
use types::{PeerRole, RegionError};

use super::{FIRST, Pair, SECOND, SPARE, THIRD, for_each_seed};
use crate::common::{config, member, must_get, must_put, ticks};

#[test]
fn source_declines_while_a_store_is_down() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.crash(THIRD);
        pair.begin();
        pair.until("the merge ends", |pair| !pair.is_merging(FIRST));
        pair.expect_service();
        pair.start(THIRD);
        pair.expect_cancelled();
    });
}

#[test]
fn slow_engine_sync_pauses_writes_only_until_the_deadline() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.engine_sync_paused.insert(THIRD);
        pair.begin();
        pair.until("the source is paused", |pair| pair.is_merging(SECOND));
        let token = pair.cluster.put(SECOND, &pair.source, "x", "rejected");
        let not_leader = RegionError::NotLeader { region: pair.source.id, leader: None };
        assert_eq!(pair.error(token), not_leader);
        let token = pair.cluster.get(SECOND, &pair.source, "x", false);
        assert_eq!(pair.outcome(token), Outcome::Read(Some("old".into())));

        ticks(&mut pair, u32::try_from(config().merge_pause_ticks).unwrap());
        let token = pair.cluster.put(SECOND, &pair.source, "y", "new");
        assert_eq!(pair.outcome(token), Outcome::Written(None));
        pair.expect_cancelled();

        pair.engine_sync_paused.clear();
        pair.source = pair.region("x");
        pair.begin();
        pair.expect_merged("old");
    });
}

#[test]
fn split_of_the_source_cancels_the_merge() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        let source = pair.source.clone();
        let children = vec![pair.split_child(&source, "t")];
        pair.request(SECOND, &source, RequestKind::Split { children });
        pair.begin();
        pair.expect_cancelled();
        assert_eq!(pair.region("m").range.end, "t");
    });
}

#[test]
fn conf_change_of_the_source_cancels_the_merge() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        let learner = member(pair.new_id(), SPARE.0, PeerRole::Learner);
        let changes = vec![(Some(PeerRole::Learner), learner)];
        pair.cluster.request(SECOND, &pair.source, RequestKind::ConfChange { changes });
        pair.begin();
        pair.expect_cancelled();
        assert!(pair.region("x").peers.contains(&learner));
    });
}

#[test]
fn target_asks_the_scheduler_if_its_source_replica_was_removed() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.block(pair.source.id, FIRST);
        let moved = pair.remove_peer("x", FIRST);
        pair.begin();
        pair.until("the store asks", |pair| pair.fetched_regions.contains(&(FIRST, moved.id)));
        assert!(pair.is_merging(FIRST));
        pair.region_fetched(FIRST, moved);
        pair.expect_cancelled();
    });
}

/// tikv#6584: a rollback after the commit lost writes. Invariant 2: no deadline of either leader
/// ends a merge whose source is sealed.
#[test]
fn sealed_source_is_absorbed_after_every_deadline() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.seal_without_target_leader();
        ticks(&mut pair, 40);
        pair.isolated.insert(SECOND);
        pair.clear_filters();
        pair.until("a quorum has merged", |pair| pair.is_merged(FIRST) && pair.is_merged(THIRD));
        must_put(&mut pair, "x", "new");
        pair.isolated.clear();
        pair.expect_merged("new");
    });
}

/// tikv#15682: a failed proposal led to both a commit and a rollback. Isolating a leader drops its
/// proposals and moves its leadership.
#[test]
fn merge_has_one_outcome_if_leaders_are_lost_at_any_step() {
    for_each_seed(|seed| {
        for order in [[FIRST, SECOND], [SECOND, FIRST]] {
            for steps in 0.. {
                assert!(steps < 1000, "the merge should end");
                let mut pair = Pair::new(seed);
                pair.request_merge();
                for _ in 0..steps {
                    pair.step();
                }
                if [FIRST, SECOND, THIRD].iter().all(|store| pair.is_merged(*store)) {
                    break;
                }

                for store in order {
                    pair.isolated.insert(store);
                    ticks(&mut pair, 20);
                    pair.isolated.clear();
                }
                pair.expect_either_outcome();
            }
        }
    });
}

/// A write that the source accepted just before the pause is part of the merge.
#[test]
fn write_in_flight_is_merged() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.begin();
        let token = pair.cluster.put(SECOND, &pair.source, "x", "new");
        assert_eq!(pair.outcome(token), Outcome::Written(Some("old".into())));
        pair.expect_merged("new");
        assert_eq!(must_get(&mut pair, "x").as_deref(), Some("new"));
    });
}
