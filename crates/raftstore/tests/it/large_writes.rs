//! Fairness between the large writes of some regions and the small writes of others.

use raftstore::{
    StoreConfig,
    store::{RequestKind, Token},
    testing::{Cluster, Outcome},
};
use types::{RegionError, StoreId};

use crate::common::{for_each_seed, must_change_region, must_get, must_put, ticks};

const STORE: StoreId = StoreId(1);
const KEYS: [&str; 3] = ["a", "h", "p"];

/// One value of this size fills the window for large writes.
const LARGE: usize = 2000;

/// Returns a store with one region for each of `KEYS`, which has just served many small writes.
fn cluster(seed: u64) -> Cluster {
    let mut config = StoreConfig::new(StoreId(0));
    config.large_write_bytes = 100;
    config.inbox_request_bytes_max = 10 * LARGE;

    let mut cluster = Cluster::new(seed, 1, 1, config);
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: KEYS[1..].iter().map(|key| cluster.split_child(region, key)).collect(),
    });
    for key in KEYS {
        must_put(&mut cluster, key, "old");
    }
    for _ in 0..15 {
        put(&mut cluster, "a", 1);
    }
    while cluster.work(STORE) {}
    cluster
}

fn put(cluster: &mut Cluster, key: &str, bytes: usize) -> Token {
    let (_, region) = cluster.leader_of(key.as_bytes()).unwrap();
    cluster.put(STORE, &region, key, &"v".repeat(bytes))
}

/// Returns the number of each region's entries that are proposed but not applied.
fn in_flight(cluster: &Cluster) -> [u64; 3] {
    KEYS.map(|key| {
        let (_, region) = cluster.leader_of(key.as_bytes()).unwrap();
        let status = cluster.nodes[&STORE].store.raft_status(region.id).unwrap();
        status.last_index - status.applied
    })
}

#[test]
fn small_write_waits_for_one_large_write_and_regions_take_turns() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        put(&mut cluster, "a", 1);
        let tokens = ["h", "h", "h", "h", "p"].map(|key| put(&mut cluster, key, LARGE));
        put(&mut cluster, "a", 1);
        assert_eq!(in_flight(&cluster), [2, 1, 0]);

        while !cluster.outcomes.contains_key(&tokens[4]) {
            assert!(cluster.work(STORE));
        }
        assert!(!cluster.outcomes.contains_key(&tokens[2]));
    });
}

#[test]
fn bulk_load_is_not_limited_by_its_own_small_writes() {
    let mut cluster = cluster(1);
    ticks(&mut cluster, 20);
    for _ in 0..10 {
        put(&mut cluster, "h", LARGE);
        put(&mut cluster, "h", 1);
    }
    assert_eq!(in_flight(&cluster), [0, 20, 0]);
}

#[test]
fn large_writes_pause_for_twice_as_long_as_they_filled_the_window() {
    let mut cluster = cluster(1);
    put(&mut cluster, "h", LARGE);
    let waiting = put(&mut cluster, "p", LARGE);
    for _ in 0..2 {
        cluster.tick(STORE);
        while cluster.work(STORE) {}
        assert!(!cluster.outcomes.contains_key(&waiting));
    }

    cluster.tick(STORE);
    assert_eq!(in_flight(&cluster), [0, 0, 1]);
}

#[test]
fn later_writes_and_barriers_do_not_overtake_a_waiting_write() {
    let mut cluster = cluster(1);
    for (key, bytes) in [("a", 1), ("h", LARGE), ("h", LARGE), ("p", LARGE), ("p", 1)] {
        put(&mut cluster, key, bytes);
    }
    assert_eq!(in_flight(&cluster), [1, 1, 2]);

    let (_, region) = cluster.leader_of(b"a").unwrap();
    cluster.request(STORE, &region, RequestKind::Barrier);
    assert_eq!(in_flight(&cluster), [1, 2, 2]);
    ticks(&mut cluster, 2);
    assert_eq!(must_get(&mut cluster, "p").as_deref(), Some("v"));
}

#[test]
fn stuck_write_does_not_block_other_regions() {
    let mut cluster = cluster(1);
    cluster.stalled.insert(STORE);
    for (key, bytes) in [("a", 1), ("h", LARGE), ("p", LARGE)] {
        put(&mut cluster, key, bytes);
    }
    for _ in 0..12 {
        put(&mut cluster, "a", 1);
        cluster.tick(STORE);
        while cluster.work(STORE) {}
    }
    assert_eq!(in_flight(&cluster), [13, 1, 1]);
}

#[test]
fn full_queue_rejects_only_the_writes_that_would_wait() {
    let mut cluster = cluster(1);
    put(&mut cluster, "a", 1);
    let large = [(); 12].map(|()| put(&mut cluster, "h", LARGE));
    let small = put(&mut cluster, "a", 1);
    ticks(&mut cluster, 20);

    let outcome = |token| &cluster.outcomes[&token];
    assert!(matches!(outcome(large[11]), Outcome::Error(RegionError::ServerIsBusy { .. })));
    assert!(matches!(outcome(large[8]), Outcome::Written(_)));
    assert!(matches!(outcome(small), Outcome::Written(_)));
}
