//! The tests of TinyKV course project 3B, ported in the same way as `project2b.rs`.
//!
//! The original tests reuse the IDs of removed peers. This implementation never reuses a peer ID,
//! so that a stale message cannot reach a new peer. These tests therefore use a fresh ID when they
//! add a peer back to a store.

use crate::course::{Course, SECOND, Settings, bytes, check_rule, generic::GenericTest};
use raftstore::{SplitChild, store::RequestKind, testing::Outcome};
use types::{Bytes, PeerId, Region, RegionError, RegionId, key};

const LIMIT: Option<u64> = Some(100);

#[test]
fn test_transfer_leader_3b() {
    let mut course = Course::new(1, 5, Settings::default());
    course.must_transfer_leader(1, 1);
    course.advance(SECOND);
    for peer in 2..=5 {
        course.must_transfer_leader(1, peer);
    }
}

#[test]
fn test_basic_conf_change_3b() {
    let mut course = Course::new(1, 5, Settings::default());
    course.must_transfer_leader(1, 1);
    for store in 2..=5 {
        course.must_remove_peer(1, store, store);
    }
    // Peer 1 is now the only member.
    course.must_put("k1", "v1");
    course.must_get("k1", "v1");
    course.must_have_none(2, "k1");

    course.must_add_peer(1, 2, 12);
    course.must_put("k2", "v2");
    course.must_get("k2", "v2");
    course.must_have(2, "k1", "v1");
    course.must_have(2, "k2", "v2");
    assert!(course.region("k1").epoch.conf_ver > 1);
    course.must_have_none(5, "k1");

    course.must_add_peer(1, 3, 13);
    course.must_remove_peer(1, 2, 12);
    course.must_put("k3", "v3");
    course.must_get("k3", "v3");
    for (key, value) in [("k1", "v1"), ("k2", "v2"), ("k3", "v3")] {
        course.must_have(3, key, value);
    }
    // Removing a peer deletes its data.
    course.must_have_none(2, "k1");
    course.must_have_none(2, "k2");

    course.must_add_peer(1, 2, 22);
    for (key, value) in [("k1", "v1"), ("k2", "v2"), ("k3", "v3")] {
        course.must_have(2, key, value);
    }
    course.must_remove_peer(1, 2, 22);
    course.must_add_peer(1, 2, 32);
    course.must_remove_peer(1, 3, 13);
    course.must_put("k4", "v4");
    course.must_have(2, "k1", "v1");
    course.must_have(2, "k4", "v4");
    course.must_have_none(3, "k1");
    course.must_have_none(3, "k4");
}

#[test]
fn test_conf_change_remove_leader_3b() {
    let mut course = Course::new(1, 5, Settings { log_gc_limit: Some(10), split: None });
    course.must_transfer_leader(1, 1);
    course.must_remove_peer(1, 1, 1);
    course.must_put("k0", "v0");
    course.must_have(2, "k0", "v0");
    course.must_have_none(1, "k0");
    course.must_add_peer(1, 1, 11);
    course.must_have(1, "k0", "v0");

    // Remove the leader of a two-peer group.
    course.must_transfer_leader(1, 2);
    for store in 3..=5 {
        course.must_remove_peer(1, store, store);
    }
    course.must_remove_peer(1, 2, 2);
    course.must_put("k1", "v1");
    course.must_have(1, "k1", "v1");
    course.must_have_none(2, "k1");
    course.must_add_peer(1, 2, 12);
    course.must_have(2, "k1", "v1");
}

/// The base settings for tests with random conf changes.
const CONF_CHANGE: GenericTest = GenericTest { confchange: true, ..GenericTest::NONE };

#[test]
fn test_conf_change_recover_3b() {
    GenericTest { clients: 1, crash: true, ..CONF_CHANGE }.run();
}

#[test]
fn test_conf_change_recover_many_clients_3b() {
    GenericTest { clients: 20, crash: true, ..CONF_CHANGE }.run();
}

#[test]
fn test_conf_change_unreliable_3b() {
    GenericTest { clients: 5, unreliable: true, ..CONF_CHANGE }.run();
}

#[test]
fn test_conf_change_unreliable_recover_3b() {
    GenericTest { clients: 5, unreliable: true, crash: true, ..CONF_CHANGE }.run();
}

#[test]
fn test_conf_change_snapshot_unreliable_recover_3b() {
    let test = GenericTest { clients: 5, unreliable: true, crash: true, ..CONF_CHANGE };
    GenericTest { maxraftlog: LIMIT, ..test }.run();
}

#[test]
fn test_conf_change_snapshot_unreliable_recover_concurrent_partition_3b() {
    let test = GenericTest { clients: 5, unreliable: true, crash: true, ..CONF_CHANGE };
    GenericTest { partitions: true, maxraftlog: LIMIT, ..test }.run();
}

#[test]
fn test_one_split_3b() {
    let mut course = Course::new(1, 5, Settings { log_gc_limit: None, split: Some((800, 500)) });
    course.must_put("k1", "v1");
    course.must_put("k2", "v2");
    let region = course.region("k1");
    assert_eq!(course.region("k2").id, region.id);

    course.partition(&[1, 2, 3, 4], &[5]);
    for number in 100..200 {
        course.must_put(&format!("k{number}"), &format!("v{number}"));
    }
    course.advance(200);
    course.heal();

    let (left, right) = (course.region("k1"), course.region("k2"));
    assert_ne!(left.id, right.id);
    assert_eq!(left.range.start, region.range.start);
    assert_eq!(left.range.end, right.range.start);
    assert_eq!(right.range.end, region.range.end);

    let leader = course.leader("k1");
    let outcome = course.request_once(|cluster| cluster.get(leader, &left, "k2", false));
    let Outcome::Error(RegionError::KeyNotInRegion { key, region }) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!((key, *region), (bytes("k2"), left));

    course.must_have(5, "k100", "v100");
}

/// The base settings for tests with region splits.
const SPLIT: GenericTest = GenericTest { split: true, ..GenericTest::NONE };

#[test]
fn test_split_recover_3b() {
    GenericTest { clients: 1, crash: true, ..SPLIT }.run();
}

#[test]
fn test_split_recover_many_clients_3b() {
    GenericTest { clients: 20, crash: true, ..SPLIT }.run();
}

#[test]
fn test_split_unreliable_3b() {
    GenericTest { clients: 5, unreliable: true, ..SPLIT }.run();
}

#[test]
fn test_split_unreliable_recover_3b() {
    GenericTest { clients: 5, unreliable: true, crash: true, ..SPLIT }.run();
}

#[test]
fn test_split_conf_change_snapshot_unreliable_recover_3b() {
    let test = GenericTest { clients: 5, unreliable: true, crash: true, ..SPLIT };
    GenericTest { confchange: true, maxraftlog: LIMIT, ..test }.run();
}

#[test]
fn test_split_conf_change_snapshot_unreliable_recover_concurrent_partition_3b() {
    let test = GenericTest { clients: 5, unreliable: true, crash: true, ..SPLIT };
    GenericTest { partitions: true, confchange: true, maxraftlog: LIMIT, ..test }.run();
}

#[test]
fn rules_of_split() {
    let mut course = Course::new(1, 1, Settings::default());
    // The rules below explain a wrong split better than the store's invariants do.
    course.cluster.checks_invariants = false;
    let (leader, parent) = (course.leader(""), course.region(""));
    let child = |start, id| SplitChild {
        start: bytes(start),
        region_id: RegionId(id),
        peer_ids: vec![PeerId(10 * id + 1)],
    };
    let split = RequestKind::Split { children: vec![child("g", 2), child("p", 3)] };
    let outcome = course.request_once(|cluster| cluster.request(leader, &parent, split));
    let Outcome::Changed(regions) = outcome else { panic!("the split failed: {outcome:?}") };

    let trace = |detail: &dyn Fn(&Region) -> String| {
        Vec::from_iter(regions.iter().map(|it| format!("region {} {}", it.id, detail(it))))
    };
    let bound = |bound: &Bytes, open: &str| {
        if bound.is_empty() { open.to_owned() } else { key::display(bound) }
    };
    check_rule(
        "The regions cover the parent's range, without a gap or an overlap.",
        &trace(&|it| format!("[{}, {})", bound(&it.range.start, "-∞"), bound(&it.range.end, "+∞"))),
        &["region 1 [-∞, g)", "region 2 [g, p)", "region 3 [p, +∞)"],
    );
    check_rule(
        "The version of all regions rises by the number of children, and conf_ver stays.",
        &trace(&|it| it.epoch.to_string()),
        &["region 1 1/3", "region 2 1/3", "region 3 1/3"],
    );
    check_rule(
        "A child has new peers on the parent's stores.",
        &trace(&|it| {
            it.peers.iter().map(|peer| format!("{}@{}", peer.id, peer.store_id)).collect()
        }),
        &["region 1 1@1", "region 2 21@1", "region 3 31@1"],
    );
}
