//! Contract tests for range operations: deletion, approximate size and middle key.

use types::KeyRange;

use super::{Subject, get, keys, put};
use crate::{ColumnFamily, Engine, WriteBatch};

use std::sync::Arc;

/// Checks that a range deletion includes its start key, excludes its end key and leaves other
/// column families unchanged. The deletion must also be idempotent and must not hide later writes.
pub fn delete_range_keeps_other_keys(subject: &dyn Subject) {
    for flushed in [false, true] {
        let engine = subject.open();
        for cf in [ColumnFamily::Default, ColumnFamily::Lock] {
            for key in ["a", "b", "c", "d", "e"] {
                put(&*engine, cf, key.as_bytes(), b"1");
            }
        }
        if flushed {
            engine.flush().unwrap();
        }

        let remaining_keys = |cf| keys(&*engine.snapshot().unwrap(), cf, &KeyRange::all());
        let range = KeyRange::new("b", "d");
        for _ in 0..2 {
            engine.delete_range(ColumnFamily::Default, &range).unwrap();
            assert_eq!(remaining_keys(ColumnFamily::Default), ["a", "d", "e"]);
        }
        assert_eq!(remaining_keys(ColumnFamily::Lock), ["a", "b", "c", "d", "e"]);
        assert_eq!(get(&*engine, ColumnFamily::Default, b"b"), None);

        for empty_range in
            [KeyRange::new("d", "b"), KeyRange::new("d", "d"), KeyRange::new("x", "")]
        {
            engine.delete_range(ColumnFamily::Default, &empty_range).unwrap();
        }
        assert_eq!(remaining_keys(ColumnFamily::Default), ["a", "d", "e"]);

        put(&*engine, ColumnFamily::Default, b"c", b"2");
        assert_eq!(remaining_keys(ColumnFamily::Default), ["a", "c", "d", "e"]);
        engine.delete_range(ColumnFamily::Default, &KeyRange::new("", "c")).unwrap();
        assert_eq!(remaining_keys(ColumnFamily::Default), ["c", "d", "e"]);
        engine.delete_range(ColumnFamily::Default, &KeyRange::new("d", "")).unwrap();
        assert_eq!(remaining_keys(ColumnFamily::Default), ["c"]);
        engine.delete_range(ColumnFamily::Default, &KeyRange::all()).unwrap();
        assert!(remaining_keys(ColumnFamily::Default).is_empty());

        let after =
            || keys(&*subject.open().snapshot().unwrap(), ColumnFamily::Lock, &KeyRange::all());
        drop(engine);
        assert_eq!(after(), ["a", "b", "c", "d", "e"]);
    }
}

/// Checks the deletion of large ranges, one of them unbounded. An older snapshot must still see the
/// keys after a compaction, and the keys must stay deleted after a restart.
pub fn delete_range_handles_large_ranges(subject: &dyn Subject) {
    let engine = subject.open();
    let long = "k".repeat(1000);
    for chunk in 0..60 {
        let mut batch = WriteBatch::new();
        for i in 0..100 {
            batch.put(ColumnFamily::Default, format!("{long}{:06}", chunk * 100 + i), "v");
            batch.put(ColumnFamily::Write, format!("{:06}", chunk * 100 + i), "v");
        }
        engine.write(batch).unwrap();
        if chunk == 40 {
            engine.flush().unwrap();
        }
    }

    let before = engine.snapshot().unwrap();
    engine.delete_range(ColumnFamily::Default, &KeyRange::new(long.clone(), "")).unwrap();
    engine.delete_range(ColumnFamily::Write, &KeyRange::new("001000", "005000")).unwrap();
    let check = |engine: &dyn Engine| {
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(keys(&*snapshot, ColumnFamily::Default, &KeyRange::all()).len(), 0);
        assert_eq!(keys(&*snapshot, ColumnFamily::Write, &KeyRange::all()).len(), 2000);
    };

    check(&*engine);
    engine.compact().unwrap();
    check(&*engine);
    for cf in [ColumnFamily::Default, ColumnFamily::Write] {
        assert_eq!(keys(&*before, cf, &KeyRange::all()).len(), 6000);
    }

    drop((engine, before));
    let engine = subject.open();
    check(&*engine);
    engine.flush().unwrap();
    check(&*engine);
}

/// The number of key-value pairs that [`open_filled`] writes. The total is large enough that
/// engines estimate the middle key instead of finding it with a full scan.
const PAIRS: u32 = 6000;

/// Opens an engine with [`PAIRS`] pairs of about 1 KiB each, spread over three SSTs and the
/// memtable.
fn open_filled(subject: &dyn Subject) -> Arc<dyn Engine> {
    let engine = subject.open();
    let mut rng = runtime::Rng::new(3);
    for part in 0..4_u32 {
        let mut batch = WriteBatch::new();
        for i in (part..PAIRS).step_by(4) {
            let mut value = vec![0; 1000];
            rng.fill(&mut value); // incompressible
            batch.put(ColumnFamily::Default, format!("key-{i:06}"), value);
        }
        engine.write(batch).unwrap();
        if part < 3 {
            engine.flush().unwrap();
        }
    }
    engine
}

/// Checks that size estimates are within a third of the true size for data in SSTs. An estimate may
/// additionally be off by the size of the unflushed data. The estimate for an empty range must be
/// close to zero.
pub fn approximate_size_is_within_tolerance(subject: &dyn Subject) {
    let engine = open_filled(subject);
    let size = |start: &str, end: &str| {
        engine
            .approximate_size(
                ColumnFamily::Default,
                &KeyRange::new(start.to_owned(), end.to_owned()),
            )
            .unwrap() as f64
    };

    let check = |unflushed_fraction: f64| {
        for (start, end, pairs) in
            [("", "", 6000.0), ("key-001500", "key-004500", 3000.0), ("key-003000", "", 3000.0)]
        {
            let found = size(start, end);
            let actual = pairs * 1010.0;
            let low = actual * (0.67 - unflushed_fraction);
            // Allow a fixed error in addition to the relative error. Engines locate the range
            // bounds within an SST only approximately, to within 256 KiB.
            assert!(
                low - 800e3 <= found && found <= actual * 1.33 + 800e3,
                "{start}..{end}: estimated {found}, actual {actual}"
            );
        }
        assert!(size("key-001500", "key-004500") < size("", "") + 1.0);
    };

    check(0.25);
    engine.flush().unwrap();
    check(0.0);

    for empty_range in [("x", ""), ("key-003000", "key-001500"), ("", "a")] {
        assert!(size(empty_range.0, empty_range.1) < 1000.0, "{empty_range:?}");
    }
    assert_eq!(engine.approximate_size(ColumnFamily::Lock, &KeyRange::all()).unwrap(), 0);
}

/// Checks the middle key of small ranges. A range with fewer than two keys has no middle key, and
/// the first key is never chosen.
pub fn middle_key_is_strictly_inside_range(subject: &dyn Subject) {
    for flushed in [false, true] {
        let engine = subject.open();
        engine.delete_range(ColumnFamily::Lock, &KeyRange::all()).unwrap();
        let middle = |range: &KeyRange| {
            if flushed {
                engine.flush().unwrap();
            }
            engine.middle_key(ColumnFamily::Lock, range).unwrap()
        };

        assert_eq!(middle(&KeyRange::all()), None);
        put(&*engine, ColumnFamily::Lock, b"a", &[b'x'; 1000]);
        assert_eq!(middle(&KeyRange::all()), None);
        put(&*engine, ColumnFamily::Lock, b"b", b"");
        assert_eq!(middle(&KeyRange::all()).unwrap(), "b");

        put(&*engine, ColumnFamily::Lock, b"c", b"");
        let found = middle(&KeyRange::all()).unwrap();
        assert!(found == "b" || found == "c", "{found:?}");
        assert_eq!(middle(&KeyRange::new("b", "")).unwrap(), "c");
        assert_eq!(middle(&KeyRange::new("", "b")), None);
        assert_eq!(middle(&KeyRange::new("c", "")), None);
        assert_eq!(middle(&KeyRange::new("c", "a")), None);

        put(&*engine, ColumnFamily::Lock, b"d", &[b'x'; 1000]);
        put(&*engine, ColumnFamily::Lock, b"e", &[b'x'; 1000]);
        let found = middle(&KeyRange::all()).unwrap();
        assert!("a" < found && found <= "e", "{found:?}");
    }
}

/// Checks that between one third and two thirds of a large range's bytes precede its middle key.
/// Covers full and partial ranges, before and after a flush.
pub fn middle_key_splits_range_evenly(subject: &dyn Subject) {
    let engine = open_filled(subject);
    let number = |key: &[u8]| std::str::from_utf8(&key[4..]).unwrap().parse::<f64>().unwrap();

    for _ in 0..2 {
        for (start, end, low, high) in [
            ("", "", 0.0, 6000.0),
            ("key-000400", "key-001000", 400.0, 1000.0),
            ("key-001", "", 1000.0, 6000.0),
        ] {
            let middle = engine
                .middle_key(ColumnFamily::Default, &KeyRange::new(start, end))
                .unwrap()
                .unwrap();
            let share = (number(&middle) - low) / (high - low);
            assert!((0.33..0.67).contains(&share), "{start}..{end}: {middle:?}");
            assert!(
                get(&*engine, ColumnFamily::Default, &middle).is_some(),
                "the middle key must exist"
            );
        }
        engine.flush().unwrap();
    }

    // Deleted data may skew the estimate, but the middle key must still be one of the live keys.
    engine.delete_range(ColumnFamily::Default, &KeyRange::new("key-000100", "")).unwrap();
    let middle = engine.middle_key(ColumnFamily::Default, &KeyRange::all()).unwrap().unwrap();
    assert!(number(&middle) > 0.0 && number(&middle) < 100.0, "{middle:?}");
}
