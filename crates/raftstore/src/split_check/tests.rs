//! Split check tests.

#![allow(clippy::unwrap_used, reason = "tests report failure by panicking")]

use engine::{MemoryEngine, WriteBatch};

use super::{RecordKind::*, *};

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
    let found = check(&engine, &all, &limits(141, 100), Layout::RAW).unwrap();
    assert_eq!(found, SplitCheck { size: 140, keys: 14, ..SplitCheck::default() });
    let found = check(&engine, &all, &limits(140, 100), Layout::RAW).unwrap();
    assert_eq!(split_keys(&found), ["k010"]);
    // The key count limit also triggers a split.
    let by_keys = SplitLimits { max_keys: 10, split_keys: 7, ..limits(u64::MAX, u64::MAX) };
    assert_eq!(split_keys(&check(&engine, &all, &by_keys, Layout::RAW).unwrap()), ["k007"]);
}

#[test]
fn large_region_gets_multiple_split_keys() {
    let engine = ten_byte_pairs(100);
    let found = check(&engine, &KeyRange::all(), &limits(140, 100), Layout::RAW).unwrap();
    let expected: Vec<String> = (1..10).map(|tens| format!("k0{tens}0")).collect();
    assert_eq!(split_keys(&found), expected);
    // A small remainder at the end does not get its own region.
    let engine = ten_byte_pairs(102);
    let found = check(&engine, &KeyRange::all(), &limits(140, 100), Layout::RAW).unwrap();
    assert_eq!(split_keys(&found), expected);
    let engine = ten_byte_pairs(999);
    let found = check(&engine, &KeyRange::all(), &limits(20, 10), Layout::RAW).unwrap();
    assert_eq!(found.split_keys.len(), SPLIT_KEYS_MAX);
}

#[test]
fn split_keys_are_strictly_inside_range() {
    // A region with a single large pair cannot be split, whether or not the pair's key is the
    // region's start key.
    let engine = engine([(ColumnFamily::Default, b"k".to_vec(), 1000)]);
    for start in ["", "k"] {
        let range = KeyRange::new(start, "");
        let found = check(&engine, &range, &limits(100, 50), Layout::RAW).unwrap();
        assert_eq!((found.size, split_keys(&found).len()), (1001, 0));
        assert!(halve(&engine, &range, KeyEncoding::Raw).unwrap().split_keys.is_empty());
    }
    let engine = ten_byte_pairs(40);
    let range = KeyRange::new("k010", "k030");
    let found = check(&engine, &range, &limits(140, 100), Layout::RAW).unwrap();
    assert_eq!((found.size, split_keys(&found)), (200, vec!["k020".to_string()]));
    assert_eq!(split_keys(&halve(&engine, &range, KeyEncoding::Raw).unwrap()), ["k020"]);
}

/// A layout in which the length of a write record selects its kind.
const MVCC: Layout<'static> =
    Layout { encoding: KeyEncoding::Encoded, record_kind: &|record| KINDS[record.len()] };
const KINDS: [RecordKind; 4] = [Unchanged, Deleted, ShortPut, LongPut];

/// Creates an engine in which each of `count` keys has the records `history`, oldest first. A stored key
/// has 17 bytes, and a long value has `value_len`.
fn versions(count: usize, history: &[RecordKind], value_len: usize) -> MemoryEngine {
    let mut pairs = Vec::new();
    for number in 0..count {
        for (ts, kind) in (0..).step_by(2).zip(history) {
            let at = |ts: u64| [&encoded(number)[..], &(!ts).to_be_bytes()].concat();
            let len = KINDS.iter().position(|it| it == kind).unwrap();
            pairs.push((ColumnFamily::Write, at(ts + 1), len));
            pairs.extend((*kind == LongPut).then(|| (ColumnFamily::Default, at(ts), value_len)));
        }
    }
    engine(pairs)
}

fn encoded(number: usize) -> Bytes {
    key::encode(format!("k{number:04}").as_bytes())
}

/// All versions of a key must stay in one region, and all column families count towards the size.
#[test]
fn split_never_separates_versions_of_a_key() {
    let engine = versions(3, &[LongPut; 10], 20);
    let all = KeyRange::all();

    // Each version takes 57 bytes in two column families.
    let found = check(&engine, &all, &limits(100, 60), MVCC).unwrap();
    assert_eq!((found.size, found.keys), (3 * 570, 3));
    assert_eq!(found.split_keys, [encoded(1), encoded(2)]);
    assert_eq!(halve(&engine, &all, KeyEncoding::Encoded).unwrap().split_keys, [encoded(1)]);

    // A single user key cannot be split, regardless of the size of its versions.
    let single_key_range = KeyRange::new(encoded(0), encoded(1));
    let found = check(&engine, &single_key_range, &limits(10, 5), MVCC).unwrap();
    assert_eq!((found.keys, found.split_keys.len()), (1, 0));
    assert!(halve(&engine, &single_key_range, KeyEncoding::Encoded).unwrap().split_keys.is_empty());
}

#[test]
fn only_the_current_put_of_a_key_is_live() {
    for (history, live_bytes) in [
        (&[LongPut, LongPut][..], 20 + 80),
        (&[LongPut, Unchanged, Unchanged], 20 + 80),
        (&[LongPut, ShortPut], 19),
        (&[LongPut, Deleted, Unchanged], 0),
        (&[Unchanged], 0),
    ] {
        let engine = versions(1, history, 63);
        let found = scan(&engine, &KeyRange::all(), &SplitLimits::NONE, MVCC).unwrap();
        assert_eq!(found.size - found.garbage_bytes, live_bytes, "{history:?}");
        assert_eq!(found.garbage_keys, u64::from(live_bytes == 0), "{history:?}");
    }
}

/// Each version has 100 bytes, so the limits allow 150 live keys and 1,200 versions.
#[test]
fn garbage_splits_a_region_only_beyond_its_allowance() {
    let limits = SplitLimits { max_keys: 150, split_keys: 100, ..limits(15_000, 10_000) };
    let split = |count, history: &[RecordKind]| {
        scan(&versions(count, history, 63), &KeyRange::all(), &limits, MVCC).unwrap().split_keys
    };
    assert!(split(30, &[LongPut; 39]).is_empty());
    assert_eq!(split(30, &[LongPut; 40]), [encoded(20)]);

    assert!(split(149, &[LongPut; 5]).is_empty());
    assert_eq!(split(150, &[LongPut; 5]), [encoded(100)]);

    assert!(split(1199, &[ShortPut, Deleted]).is_empty());
    assert_eq!(split(1200, &[ShortPut, Deleted]), [encoded(800)]);
}

/// A restart would otherwise read every region that has outgrown the limits with garbage.
#[test]
fn garbage_is_estimated_from_the_start_of_the_region() {
    let engine = versions(400, &[LongPut; 10], 987);
    let found = check(&engine, &KeyRange::all(), &limits(1 << 20, 1 << 19), MVCC).unwrap();
    assert!(found.is_estimate && found.size == 4000 * 1024, "{found:?}");
    assert!((390..410).contains(&((found.size - found.garbage_bytes) / 1024)), "{found:?}");
}

#[test]
fn empty_region_is_not_split() {
    let engine = ten_byte_pairs(0);
    let empty_result = SplitCheck::default();
    assert_eq!(check(&engine, &KeyRange::all(), &limits(0, 0), Layout::RAW).unwrap(), empty_result);
    assert_eq!(halve(&engine, &KeyRange::all(), KeyEncoding::Raw).unwrap(), empty_result);
}

/// If a region is well below the limits, the check scans only its start and estimates the rest.
#[test]
fn medium_region_size_is_estimated() {
    let key = |number: u32| format!("k{number:05}").into_bytes();
    let engine = engine((0..4000).map(|number| (ColumnFamily::Default, key(number), 1018)));
    let size = 4000 * 1024;
    let keys = SplitLimits { max_keys: 1 << 20, ..limits(12 << 20, 8 << 20) };
    let found = check(&engine, &KeyRange::all(), &keys, Layout::RAW).unwrap();
    assert_eq!((found.size, found.split_keys.len()), (size, 0));
    assert!((3990..=4010).contains(&found.keys), "{found:?}");
    let found = check(&engine, &KeyRange::all(), &limits(2 << 20, 1 << 20), Layout::RAW).unwrap();
    assert_eq!((found.size, found.keys, found.split_keys.len()), (size, 4000, 2));
}

#[test]
fn scan_counts_keys_that_an_estimate_misses() {
    let key = |number: u32| format!("k{number:05}").into_bytes();
    let len = |number| if number < 20 { 64 << 10 } else { 1 };
    let engine = engine((0..5000).map(|number| (ColumnFamily::Default, key(number), len(number))));
    let all = KeyRange::all();
    let limits = SplitLimits::default();
    let estimated = check(&engine, &all, &limits, Layout::RAW).unwrap();
    assert!(estimated.is_estimate && estimated.keys < 100, "{estimated:?}");
    let scanned = scan(&engine, &all, &limits, Layout::RAW).unwrap();
    assert_eq!((scanned.is_estimate, scanned.keys), (false, 5000));
}
