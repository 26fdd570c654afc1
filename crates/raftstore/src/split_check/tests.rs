//! Split check tests.

#![allow(clippy::unwrap_used, reason = "tests report failure by panicking")]

use engine::{MemoryEngine, WriteBatch};

use super::*;

fn limits(max_bytes: u64, split_bytes: u64) -> SplitLimits {
    SplitLimits { max_bytes, split_bytes, max_keys: u64::MAX, split_keys: u64::MAX }
}

fn engine(pairs: impl IntoIterator<Item = (ColumnFamily, Vec<u8>, usize)>) -> MemoryEngine {
    let engine = MemoryEngine::new();
    let mut batch = WriteBatch::new();
    for (cf, key, len) in pairs {
        batch.put(cf, key, vec![b'v'; len]);
    }
    engine.write(batch).unwrap();
    engine
}

/// Creates an engine with `count` pairs of 10 bytes each, with the keys `k000`, `k001` and so on.
fn ten_byte_pairs(count: usize) -> MemoryEngine {
    engine(
        (0..count).map(|number| (ColumnFamily::Default, format!("k{number:03}").into_bytes(), 6)),
    )
}

fn split_keys(found: &SplitCheck) -> Vec<String> {
    found.split_keys.iter().map(|key| String::from_utf8(key.to_vec()).unwrap()).collect()
}

#[test]
fn region_splits_where_size_exceeds_limit() {
    let engine = ten_byte_pairs(14);
    let all = KeyRange::all();
    let found = check(&engine, &all, &limits(141, 100), KeyEncoding::Raw).unwrap();
    assert_eq!(found, SplitCheck { size: 140, keys: 14, ..SplitCheck::default() });
    let found = check(&engine, &all, &limits(140, 100), KeyEncoding::Raw).unwrap();
    assert_eq!(split_keys(&found), ["k010"]);
    // The key count limit also triggers a split.
    let by_keys = SplitLimits { max_keys: 10, split_keys: 7, ..limits(u64::MAX, u64::MAX) };
    assert_eq!(split_keys(&check(&engine, &all, &by_keys, KeyEncoding::Raw).unwrap()), ["k007"]);
}

#[test]
fn large_region_gets_multiple_split_keys() {
    let engine = ten_byte_pairs(100);
    let found = check(&engine, &KeyRange::all(), &limits(140, 100), KeyEncoding::Raw).unwrap();
    let expected: Vec<String> = (1..10).map(|tens| format!("k0{tens}0")).collect();
    assert_eq!(split_keys(&found), expected);
    // A small remainder at the end does not get its own region.
    let engine = ten_byte_pairs(102);
    let found = check(&engine, &KeyRange::all(), &limits(140, 100), KeyEncoding::Raw).unwrap();
    assert_eq!(split_keys(&found), expected);
    let engine = ten_byte_pairs(999);
    let found = check(&engine, &KeyRange::all(), &limits(20, 10), KeyEncoding::Raw).unwrap();
    assert_eq!(found.split_keys.len(), SPLIT_KEYS_MAX);
}

#[test]
fn split_keys_are_strictly_inside_range() {
    // A region with a single large pair cannot be split, whether or not the pair's key is the
    // region's start key.
    let engine = engine([(ColumnFamily::Default, b"k".to_vec(), 1000)]);
    for start in ["", "k"] {
        let range = KeyRange::new(start, "");
        let found = check(&engine, &range, &limits(100, 50), KeyEncoding::Raw).unwrap();
        assert_eq!((found.size, split_keys(&found).len()), (1001, 0));
        assert!(halve(&engine, &range, KeyEncoding::Raw).unwrap().split_keys.is_empty());
    }
    let engine = ten_byte_pairs(40);
    let range = KeyRange::new("k010", "k030");
    let found = check(&engine, &range, &limits(140, 100), KeyEncoding::Raw).unwrap();
    assert_eq!((found.size, split_keys(&found)), (200, vec!["k020".to_string()]));
    assert_eq!(split_keys(&halve(&engine, &range, KeyEncoding::Raw).unwrap()), ["k020"]);
}

/// All versions of a key must stay in one region, and all column families count towards the size.
#[test]
fn split_never_separates_versions_of_a_key() {
    let versioned =
        |key: &str, ts: u64| [&key::encode(key.as_bytes())[..], &(!ts).to_be_bytes()].concat();
    let mut pairs = Vec::new();
    for key in ["a", "b", "c"] {
        for ts in 1..=10 {
            pairs.push((ColumnFamily::Default, versioned(key, ts), 20));
            pairs.push((ColumnFamily::Write, versioned(key, ts + 1), 3));
        }
        pairs.push((ColumnFamily::Lock, key::encode(key.as_bytes()).to_vec(), 5));
    }
    let engine = engine(pairs);
    let all = KeyRange::all();

    // Each user key takes 584 bytes across all versions and column families.
    let found = check(&engine, &all, &limits(1000, 590), KeyEncoding::Encoded).unwrap();
    assert_eq!((found.size, found.keys), (3 * 584, 3));
    assert_eq!(found.split_keys, [key::encode(b"b"), key::encode(b"c")]);
    assert_eq!(halve(&engine, &all, KeyEncoding::Encoded).unwrap().split_keys, [key::encode(b"b")]);

    // A single user key cannot be split, regardless of the size of its versions.
    let single_key_range = KeyRange::new(key::encode(b"a"), key::encode(b"b"));
    let found = check(&engine, &single_key_range, &limits(10, 5), KeyEncoding::Encoded).unwrap();
    assert_eq!((found.keys, found.split_keys.len()), (1, 0));
    assert!(halve(&engine, &single_key_range, KeyEncoding::Encoded).unwrap().split_keys.is_empty());
}

#[test]
fn empty_region_is_not_split() {
    let engine = ten_byte_pairs(0);
    let empty_result = SplitCheck::default();
    assert_eq!(
        check(&engine, &KeyRange::all(), &limits(0, 0), KeyEncoding::Raw).unwrap(),
        empty_result
    );
    assert_eq!(halve(&engine, &KeyRange::all(), KeyEncoding::Raw).unwrap(), empty_result);
}

/// If a region is well below the limits, the check scans only its start and estimates the rest.
#[test]
fn medium_region_size_is_estimated() {
    let key = |number: u32| format!("k{number:05}").into_bytes();
    let engine = engine((0..4000).map(|number| (ColumnFamily::Default, key(number), 1018)));
    let size = 4000 * 1024;
    let keys = SplitLimits { max_keys: 1 << 20, ..limits(12 << 20, 8 << 20) };
    let found = check(&engine, &KeyRange::all(), &keys, KeyEncoding::Raw).unwrap();
    assert_eq!((found.size, found.split_keys.len()), (size, 0));
    assert!((3990..=4010).contains(&found.keys), "{found:?}");
    let found =
        check(&engine, &KeyRange::all(), &limits(2 << 20, 1 << 20), KeyEncoding::Raw).unwrap();
    assert_eq!((found.size, found.keys, found.split_keys.len()), (size, 4000, 2));
}

#[test]
fn scan_counts_keys_that_an_estimate_misses() {
    let key = |number: u32| format!("k{number:05}").into_bytes();
    let len = |number| if number < 20 { 64 << 10 } else { 1 };
    let engine = engine((0..5000).map(|number| (ColumnFamily::Default, key(number), len(number))));
    let all = KeyRange::all();
    let limits = SplitLimits::default();
    let estimated = check(&engine, &all, &limits, KeyEncoding::Raw).unwrap();
    assert!(estimated.is_estimate && estimated.keys < 100, "{estimated:?}");
    let scanned = scan(&engine, &all, &limits, KeyEncoding::Raw).unwrap();
    assert_eq!((scanned.is_estimate, scanned.keys), (false, 5000));
}
