//! Power losses during a merge.

use engine::Engine;
use raftstore::StoreConfig;

use super::{FIRST, Pair, SECOND, THIRD, for_each_seed};
use crate::common::{config, must_put, ticks};

#[test]
fn merge_ends_after_a_restart_at_any_step() {
    let all = [FIRST, SECOND, THIRD];
    for (seed, stores) in (1..).zip([&[FIRST][..], &[SECOND], &[THIRD], &all]) {
        for steps in 0.. {
            assert!(steps < 1000, "the merge should end");
            let mut pair = Pair::new(seed);
            pair.request_merge();
            for _ in 0..steps {
                pair.step();
            }
            let was_sealed = all.iter().any(|id| pair.is_sealed(*id) || pair.is_merged(*id));
            let is_last = pair.nodes.values().all(|it| it.log.bounds(pair.source.id.0).is_none());

            for store in stores {
                pair.crash(*store);
            }
            for store in stores {
                pair.start(*store);
            }

            pair.expect_either_outcome();
            if was_sealed {
                pair.expect_merged("old");
            }
            if is_last {
                break;
            }
        }
    }
}

/// tikv#5868: a restart lost the merging flag, and the source compacted its log.
#[test]
fn restart_of_all_stores_keeps_the_seal() {
    for_each_seed(|seed| {
        let eager = StoreConfig { log_gc_entries: 1, log_gc_retain_entries: 0, ..config() };
        let mut pair = Pair::with(seed, 3, eager);
        pair.seal_without_target_leader();
        for store in [FIRST, SECOND, THIRD] {
            pair.nodes[&store].engine.sync().unwrap();
            pair.crash(store);
            pair.start(store);
        }
        ticks(&mut pair, 60);
        pair.clear_filters();
        pair.expect_merged("old");
    });
}

/// tikv#5868, with local log GC: a follower of the source keeps `Seal` in its log. As the next
/// leader, that follower must send `Seal` to the store that leads the target.
#[test]
fn sealed_source_keeps_its_log() {
    for_each_seed(|seed| {
        let mut pair = Pair::with(seed, 3, StoreConfig { log_idle_ticks: 5, ..config() });
        pair.seal_without_target_leader();
        // Move `Seal` into an old log segment.
        for _ in 0..8 {
            must_put(&mut pair, "b", &"v".repeat(30_000));
        }
        ticks(&mut pair, 40);
        pair.crash(SECOND);
        pair.clear_filters();
        pair.until("the merge is committed", |pair| pair.is_merged(FIRST));
        pair.start(SECOND);
        pair.expect_merged("old");
    });
}

/// cockroach#33120: a crash lost the applied state that a store had acknowledged. Invariant 3: the
/// store still has the source's data when it applies `Commit`.
#[test]
fn acknowledgement_survives_a_power_loss() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.propose_seal();
        pair.crash_keeping(THIRD, 0);
        pair.until("a quorum has merged", |pair| pair.is_merged(FIRST) && pair.is_merged(SECOND));
        // The scheduler reports the merge before the restarted store has replayed any entry.
        pair.start(THIRD);
        let merged = pair.region("x");
        pair.region_fetched(THIRD, merged);
        pair.expect_merged("old");
    });
}

#[test]
fn lost_commit_is_replayed_from_the_log() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.propose_seal();
        pair.engine_sync_paused.insert(THIRD);
        pair.expect_merged("old");
        must_put(&mut pair, "x", "new");
        pair.settle();
        pair.crash_keeping(THIRD, 0);
        pair.start(THIRD);
        assert!(!pair.is_merged(THIRD) && pair.has_peer(THIRD, pair.source.id));
        pair.expect_merged("new");
    });
}

#[test]
fn merge_ends_if_the_store_that_leads_the_source_has_a_reset_target() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        let (target, source) = (pair.target.id, pair.source.id);
        pair.nodes[&SECOND].engine.sync().unwrap();
        pair.crash(SECOND);
        pair.lose_log(SECOND);

        // The store gets its source repaired and leads it, but hears nothing of the target.
        pair.block(target, SECOND);
        pair.start(SECOND);
        must_put(&mut pair, "x", "old");
        pair.lead("x", SECOND);
        assert_eq!(pair.region("x").id, source);
        pair.begin();
        ticks(&mut pair, 30);
        assert!(pair.is_merging(FIRST) && pair.nodes[&SECOND].store.has_reset_peers());

        pair.clear_filters();
        pair.expect_either_outcome();
        assert!(!pair.nodes[&SECOND].store.has_reset_peers());
    });
}
