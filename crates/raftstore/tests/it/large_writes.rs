//! Fairness between the large writes of some regions and the small writes of others.

use raftstore::{
    StoreConfig,
    store::{RequestKind, Token},
    testing::{Cluster, Outcome},
};
use types::{RegionError, StoreId};

use crate::common::{check, must_change_region, must_get, must_put, ticks};

const STORE: StoreId = StoreId(1);
const KEYS: [&str; 3] = ["a", "h", "p"];

/// One value of this size fills the window for large writes.
const LARGE: usize = 2000;

/// Returns an idle store with one region for each of `KEYS`.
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
    ticks(&mut cluster, 5);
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
    check(&["large_writes_are_unlimited"], |seed| {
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
fn large_writes_alone_are_not_limited() {
    let mut cluster = cluster(1);
    for key in ["h", "h", "p"] {
        put(&mut cluster, key, LARGE);
    }
    assert_eq!(in_flight(&cluster), [0, 2, 1]);
}

#[test]
fn later_writes_and_barriers_do_not_overtake_a_waiting_write() {
    let mut cluster = cluster(1);
    for (key, bytes) in [("a", 1), ("h", LARGE), ("p", LARGE), ("p", 1)] {
        put(&mut cluster, key, bytes);
    }
    assert_eq!(in_flight(&cluster), [1, 1, 0]);

    let (_, region) = cluster.leader_of(b"a").unwrap();
    cluster.request(STORE, &region, RequestKind::Barrier);
    assert_eq!(in_flight(&cluster), [1, 1, 2]);
    ticks(&mut cluster, 2);
    assert_eq!(must_get(&mut cluster, "p").as_deref(), Some("v"));
}

#[test]
fn stuck_write_does_not_block_other_regions() {
    let mut cluster = cluster(1);
    for (key, bytes) in [("a", 1), ("h", LARGE), ("p", LARGE)] {
        put(&mut cluster, key, bytes);
    }
    for _ in 0..4 {
        put(&mut cluster, "a", 1);
        cluster.tick(STORE);
    }
    assert_eq!(in_flight(&cluster), [5, 1, 1]);
}

#[test]
fn full_queue_rejects_only_the_writes_that_would_wait() {
    let mut cluster = cluster(1);
    put(&mut cluster, "a", 1);
    let large = [(); 12].map(|()| put(&mut cluster, "h", LARGE));
    let small = put(&mut cluster, "a", 1);
    ticks(&mut cluster, 5);

    let outcome = |token| &cluster.outcomes[&token];
    assert!(matches!(outcome(large[11]), Outcome::Error(RegionError::ServerIsBusy { .. })));
    assert!(matches!(outcome(large[8]), Outcome::Written(_)));
    assert!(matches!(outcome(small), Outcome::Written(_)));
}
