//! Merges that succeed, and requests that are rejected.

use raftstore::{StoreConfig, store::RequestKind, testing::Outcome};
use types::{KeyRange, PeerRole, Region, RegionEpoch, RegionError};

use super::{FIRST, Pair, SECOND, THIRD, for_each_seed};
use crate::common::{config, converge, must_get, must_put, set_role, ticks};

/// Invariant 6: ending the source's peer leaves its keys to the target.
#[test]
fn merge_keeps_the_data_of_both_regions() {
    for replicas in [1, 3, 5] {
        for_each_seed(|seed| {
            let mut pair = Pair::with(seed, replicas, config());
            pair.begin();
            pair.expect_merged("old");
            assert_eq!(pair.region("x").range, KeyRange::all());
            pair.expect_service();
            let source = pair.source.id;
            assert!(pair.nodes.values().all(|node| node.log.bounds(source.0).is_none()));
            assert_eq!(pair.reports[&pair.target.id].region, pair.region("x"));
        });
    }
}

#[test]
fn stale_routes_get_region_errors() {
    let mut pair = Pair::new(1);
    pair.begin();
    pair.expect_merged("old");
    let token = pair.cluster.put(SECOND, &pair.source, "x", "new");
    assert_eq!(pair.error(token), RegionError::RegionNotFound { region: pair.source.id });
    let token = pair.cluster.put(FIRST, &pair.target, "a", "new");
    assert_eq!(pair.error(token), RegionError::EpochNotMatch { regions: vec![pair.region("a")] });
}

/// Invariant 1: a key's version grows with each change of owner.
#[test]
fn merged_version_exceeds_both_versions() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        pair.source = pair.split("z").0;
        converge(&mut pair);
        assert!(pair.target.epoch.version < pair.source.epoch.version);
        pair.begin();
        pair.expect_merged("old");
        assert_eq!(pair.region("x").epoch.version, pair.source.epoch.version + 1);
    });
}

/// The middle region is asked to be a source and a target at the same time. It declines to be the
/// source, and the merge succeeds when it is requested again.
#[test]
fn chain_of_three_regions_merges_from_the_right() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        let (middle, right) = pair.split("t");
        converge(&mut pair);
        pair.source = middle.clone();
        pair.request(SECOND, &middle, RequestKind::Merge { source: right });
        pair.begin();
        pair.expect_cancelled();
        pair.source = pair.region("m");
        assert_eq!(pair.source.range, KeyRange::new("m", ""));
        pair.begin();
        pair.expect_merged("old");
    });
}

#[test]
fn chain_of_three_regions_merges_from_the_left() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        let (middle, right) = pair.split("t");
        converge(&mut pair);
        for source in [middle, right] {
            pair.target = pair.region("a");
            pair.source = source;
            pair.begin();
            pair.expect_merged("old");
        }
        assert_eq!(pair.region("a").range, KeyRange::all());
    });
}

#[test]
fn hibernated_regions_merge() {
    // A store with many awake regions hibernates them after a single idle tick.
    for hibernate_ticks in [1, 24] {
        for_each_seed(|seed| {
            let mut pair = Pair::with(seed, 3, StoreConfig { hibernate_ticks, ..config() });
            let all_hibernate = |pair: &Pair, count| {
                [FIRST, SECOND, THIRD].map(|id| pair.nodes[&id].store.hibernated_count())
                    == [count; 3]
            };
            pair.until("both regions hibernate", |pair| all_hibernate(pair, 2));
            ticks(&mut pair, 30);
            pair.begin();
            pair.expect_merged("old");
            pair.until("the merged region hibernates", |pair| all_hibernate(pair, 1));
            assert_eq!(must_get(&mut pair, "x").as_deref(), Some("old"));
        });
    }
}

fn is_invalid(error: &RegionError, text: &str) -> bool {
    matches!(error, RegionError::Invalid { reason, .. } if reason.contains(text))
}

#[test]
fn invalid_merges_are_rejected() {
    let mut pair = Pair::new(1);
    let (middle, right) = pair.split("t");
    converge(&mut pair);
    let left = pair.target.clone();
    let reject = |pair: &mut Pair, store, target: &Region, source: &Region| {
        let token = pair.request(store, target, RequestKind::Merge { source: source.clone() });
        pair.error(token)
    };
    for (store, target, source) in
        [(FIRST, &left, &right), (FIRST, &left, &left), (SECOND, &middle, &left)]
    {
        let error = reject(&mut pair, store, target, source);
        assert!(is_invalid(&error, "not the region's right neighbour"), "{error:?}");
    }
    let error = reject(&mut pair, THIRD, &left, &middle);
    assert!(matches!(error, RegionError::NotLeader { .. }), "{error:?}");
    let stale_target = Region { epoch: RegionEpoch::FIRST, ..left.clone() };
    let error = reject(&mut pair, FIRST, &stale_target, &middle);
    assert!(matches!(error, RegionError::EpochNotMatch { .. }), "{error:?}");
    let stale_source = pair.source.clone();
    let error = reject(&mut pair, FIRST, &left, &stale_source);
    assert!(matches!(error, RegionError::ServerIsBusy { .. }), "{error:?}");

    let with_learner = set_role(&mut pair, "m", THIRD, Some(PeerRole::Learner));
    let error = reject(&mut pair, FIRST, &left, &with_learner);
    assert!(is_invalid(&error, "learner"), "{error:?}");
    let smaller = pair.remove_peer("m", THIRD);
    let error = reject(&mut pair, FIRST, &left, &smaller);
    assert!(is_invalid(&error, "different stores"), "{error:?}");
    assert!(!pair.has_pending_merge());
}

#[test]
fn merging_target_serves_but_keeps_its_range_and_members() {
    let mut pair = Pair::new(1);
    let target = pair.target.clone();
    let children = vec![pair.split_child(&target, "f")];
    let changes = vec![(None, *target.peer_on(THIRD).unwrap())];
    let kinds = [
        RequestKind::Split { children },
        RequestKind::ConfChange { changes },
        RequestKind::Merge { source: pair.source.clone() },
    ];

    pair.block(pair.source.id, FIRST);
    pair.block(pair.source.id, THIRD);
    let begin = pair.request_merge();

    // The applier rejects the first round, which follows `Begin` in the log. The leader rejects the
    // second round without proposing it.
    for _ in 0..2 {
        for token in kinds.clone().map(|kind| pair.request(FIRST, &target, kind)) {
            let error = pair.error(token);
            assert!(matches!(error, RegionError::ServerIsBusy { .. }), "{error:?}");
        }
    }

    assert!(matches!(pair.outcome(begin), Outcome::Changed(_)));
    must_put(&mut pair, "b", "new");
    assert!(pair.is_merging(FIRST));
    assert_eq!(pair.region("a"), target);
}
