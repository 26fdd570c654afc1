//! Leases, reads and resolved timestamps while the source's keys change their owner.

use raft::ReadMode;
use raftstore::{Lease, store::Input, testing::Outcome};
use types::{KeyRange, RegionError, RegionId, StoreId, TimeStamp};

use super::{FIRST, Pair, SECOND, THIRD, for_each_seed};
use crate::common::{config, ticks};

/// Waits for the first store to merge, and overwrites the source's key through the target.
fn write_through_target(pair: &mut Pair) {
    pair.until("the first store has merged", |pair| pair.is_merged(FIRST));
    let merged = pair.region("x");
    let token = pair.put(FIRST, &merged, "x", "new");
    assert_eq!(pair.outcome(token), Outcome::Written(Some("old".into())));
}

/// Commits the merge on the first store only, and writes through the target. The source keeps its
/// leader and a quorum on the other stores.
fn outlive_merge(pair: &mut Pair) {
    pair.propose_seal();
    pair.block(pair.target.id, SECOND);
    pair.stalled.insert(THIRD);
    write_through_target(pair);
    assert!(pair.is_sealed(SECOND));
}

/// Completes a store's next lock scan, and waits for the `CheckLeader` round.
fn resolve(pair: &mut Pair, store: StoreId, ts: u64, locked: &[(KeyRange, TimeStamp)]) {
    pair.nodes.get_mut(&store).unwrap().lock_scan_since = None;
    pair.run_until(30, "the store scans its locks", |cluster| cluster.resolve(store, ts, locked));
    ticks(pair, 3);
}

/// Returns a region's resolved timestamp on each of its stores.
fn resolved(pair: &Pair, region: RegionId) -> [u64; 3] {
    [FIRST, SECOND, THIRD].map(|store| pair.nodes[&store].resolved[&region].0)
}

/// tikv#8034: the source's lease outlived the merge, and its leader served old data.
#[test]
fn source_has_no_lease_once_it_proposes_the_seal() {
    for_each_seed(|seed| {
        let mut config = config();
        config.core.read_mode = ReadMode::Lease { ticks: 6, drift_percent: 0 };
        let mut pair = Pair::with(seed, 3, config);
        let lease = |pair: &Pair| pair.nodes[&SECOND].views[&pair.source.id].lease;
        pair.until("the source has a lease", |pair| lease(pair) != Lease::None);
        pair.propose_seal();
        pair.stalled.insert(SECOND);
        write_through_target(&mut pair);
        assert_eq!(pair.stored(SECOND, "x").as_deref(), Some("old"));
        assert_eq!(lease(&pair), Lease::None);

        let token = pair.cluster.get(SECOND, &pair.source, "x", false);
        ticks(&mut pair, 2);
        pair.stalled.clear();
        pair.error(token);
        pair.expect_merged("new");
    });
}

/// Invariant 1: at most one region serves a key.
#[test]
fn sealed_source_serves_nothing() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        outlive_merge(&mut pair);

        let source = pair.source.clone();
        let tokens = [
            pair.get(SECOND, &source, "x", false),
            pair.get_at(SECOND, &source, "x", TimeStamp(100)),
            pair.put(SECOND, &source, "x", "lost"),
        ];
        for token in tokens {
            assert_eq!(
                pair.error(token),
                RegionError::NotLeader { region: source.id, leader: None }
            );
        }

        pair.clear_filters();
        pair.stalled.clear();
        pair.expect_merged("new");
    });
}

/// cockroach#50265: a frozen range kept closing timestamps. Invariant 7: the source resolves no
/// timestamp at which the target may commit a write.
#[test]
fn sealed_source_resolves_no_timestamp() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        resolve(&mut pair, SECOND, 100, &[]);
        assert_eq!(resolved(&pair, pair.source.id), [100; 3]);
        outlive_merge(&mut pair);
        resolve(&mut pair, SECOND, 200, &[]);
        assert_eq!(resolved(&pair, pair.source.id), [100; 3]);
    });
}

/// tikv#10215: the target's resolved timestamp ignored the source's locks. Invariant 7: a lock in
/// the source can still commit below the timestamp that the target had resolved.
#[test]
fn merged_region_resolves_below_the_locks_of_the_source() {
    for_each_seed(|seed| {
        let mut pair = Pair::new(seed);
        let target = pair.target.id;
        let lock = [(KeyRange::new("x", "x\0"), TimeStamp(50))];
        resolve(&mut pair, FIRST, 100, &lock);
        assert_eq!(resolved(&pair, target), [100; 3]);
        pair.until("a lock scan starts", |pair| pair.nodes[&FIRST].lock_scan_since.is_some());
        let since = pair.nodes[&FIRST].lock_scan_since.unwrap();
        pair.begin();
        pair.expect_merged("old");
        assert_eq!(resolved(&pair, target), [0; 3]);

        // A scan from before the merge may have missed the source's locks.
        pair.input(FIRST, Input::LocksScanned { since, ts: TimeStamp(150), locked: Vec::new() });
        ticks(&mut pair, 3);
        assert_eq!(resolved(&pair, target), [0; 3]);

        resolve(&mut pair, FIRST, 200, &lock);
        assert_eq!(resolved(&pair, target), [50; 3]);
    });
}
