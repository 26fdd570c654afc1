//! Contract tests for batches, snapshots and restarts.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use runtime::Rng;
use types::{ErrorClass, KeyRange};

use super::{Subject, get, keys, pairs, put};
use crate::{ColumnFamily, Engine, Error, KEY_BYTES_MAX, WriteBatch};

/// Checks that one batch can write the same key to every column family, and that an older snapshot
/// sees none of these writes.
pub fn batch_spans_column_families(subject: &dyn Subject) {
    let engine = subject.open();
    let before = engine.snapshot().unwrap();
    let mut batch = WriteBatch::new();
    for cf in ColumnFamily::ALL {
        batch.put(cf, "key", cf.name());
    }
    engine.write(batch).unwrap();
    for cf in ColumnFamily::ALL {
        assert_eq!(get(&*engine, cf, b"key").unwrap(), cf.name());
        assert_eq!(before.get(cf, b"key").unwrap(), None);
    }
    engine.write(WriteBatch::new()).unwrap();
}

/// Checks that the last write to a key wins, both within a batch and across batches.
pub fn last_write_to_key_wins(subject: &dyn Subject) {
    let engine = subject.open();
    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Default, "twice", "1");
    batch.put(ColumnFamily::Default, "twice", "2");
    batch.put(ColumnFamily::Default, "gone", "1");
    batch.delete(ColumnFamily::Default, "gone");
    batch.delete(ColumnFamily::Default, "back");
    batch.put(ColumnFamily::Default, "back", "1");
    engine.write(batch).unwrap();

    let check = |engine: &dyn Engine| {
        assert_eq!(get(engine, ColumnFamily::Default, b"twice").unwrap(), "2");
        assert_eq!(get(engine, ColumnFamily::Default, b"gone"), None);
        assert_eq!(get(engine, ColumnFamily::Default, b"back").unwrap(), "1");
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(keys(&*snapshot, ColumnFamily::Default, &KeyRange::all()), ["back", "twice"]);
    };
    check(&*engine);

    drop(engine);
    let engine = subject.open();
    check(&*engine);
    engine.flush().unwrap();
    check(&*engine);

    put(&*engine, ColumnFamily::Default, b"twice", b"3");
    assert_eq!(get(&*engine, ColumnFamily::Default, b"twice").unwrap(), "3");
}

/// Checks that an empty value is distinct from a missing key, for point reads and iterators, before
/// and after a flush.
pub fn empty_value_differs_from_missing_key(subject: &dyn Subject) {
    let engine = subject.open();
    put(&*engine, ColumnFamily::Default, b"empty", b"");
    for _ in 0..2 {
        assert_eq!(get(&*engine, ColumnFamily::Default, b"empty").unwrap(), "");
        assert_eq!(get(&*engine, ColumnFamily::Default, b"missing"), None);
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(pairs(&*snapshot, ColumnFamily::Default), [(b"empty".to_vec(), vec![])]);
        engine.flush().unwrap();
    }
}

/// Checks that deleting a missing key succeeds and leaves the key missing.
pub fn deleting_missing_key_succeeds(subject: &dyn Subject) {
    let engine = subject.open();
    let mut batch = WriteBatch::new();
    batch.delete(ColumnFamily::Lock, "key");
    engine.write(batch.clone()).unwrap();
    put(&*engine, ColumnFamily::Lock, b"key", b"1");
    engine.write(batch.clone()).unwrap();
    engine.write(batch).unwrap();
    assert_eq!(get(&*engine, ColumnFamily::Lock, b"key"), None);
    engine.delete_range(ColumnFamily::Lock, &KeyRange::all()).unwrap();
}

/// Checks that a batch with an empty or oversized key is rejected entirely and does not poison the
/// engine.
pub fn invalid_key_length_is_rejected(subject: &dyn Subject) {
    let engine = subject.open();
    for bad in [vec![], vec![b'k'; KEY_BYTES_MAX + 1]] {
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Default, "good", "1");
        batch.put(ColumnFamily::Default, bad.clone(), "1");
        let error = engine.write(batch).unwrap_err();
        assert!(matches!(error, Error::KeyLength { len } if len == bad.len()), "{error}");
        assert_eq!(error.class(), ErrorClass::Invalid);
        let mut batch = WriteBatch::new();
        batch.delete(ColumnFamily::Default, bad.clone());
        engine.write(batch).unwrap_err();
        assert_eq!(get(&*engine, ColumnFamily::Default, b"good"), None);
        assert_eq!(get(&*engine, ColumnFamily::Default, &bad), None);
    }
    put(&*engine, ColumnFamily::Default, b"good", b"1");
    engine.sync().unwrap();
}

/// Checks that keys may contain any bytes, may have the maximum length and are sorted bytewise.
pub fn keys_can_hold_arbitrary_bytes(subject: &dyn Subject) {
    let engine = subject.open();
    let mut all: Vec<Vec<u8>> = vec![
        vec![0],
        vec![0, 0],
        vec![0, 0xff],
        vec![1],
        vec![0xfe, 0xff, 0xff],
        vec![0xff],
        vec![0xff, 0],
        vec![0xff; 9],
    ];
    all.push(vec![0xff; KEY_BYTES_MAX]);
    all.push([vec![b'm'; KEY_BYTES_MAX - 1], vec![0]].concat());
    all.extend((0..=255).map(|byte| vec![b'x', byte]));

    for key in &all {
        put(&*engine, ColumnFamily::Write, key, &key[..key.len().min(3)]);
    }

    all.sort();
    for _ in 0..2 {
        for key in &all {
            assert_eq!(get(&*engine, ColumnFamily::Write, key).unwrap(), key[..key.len().min(3)]);
        }
        assert_eq!(keys(&*engine.snapshot().unwrap(), ColumnFamily::Write, &KeyRange::all()), all);
        engine.flush().unwrap();
    }
}

/// Checks that a batch can hold several 1 MiB values.
pub fn large_values_round_trip(subject: &dyn Subject) {
    let engine = subject.open();
    let value = |i: u8| -> Vec<u8> {
        (0..1_u32 << 20).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8 ^ i).collect()
    };
    let mut batch = WriteBatch::new();
    for i in 0..5 {
        batch.put(ColumnFamily::Default, vec![i], value(i));
    }
    engine.write(batch).unwrap();
    engine.sync().unwrap();
    for _ in 0..2 {
        for i in 0..5 {
            assert!(get(&*engine, ColumnFamily::Default, &[i]).unwrap() == value(i), "value {i}");
        }
        engine.flush().unwrap();
    }
}

/// Checks that writes, deletes, range deletions, flushes and compactions do not affect an existing
/// snapshot.
pub fn snapshots_are_immutable(subject: &dyn Subject) {
    let engine = subject.open();
    for i in 0..50_u8 {
        put(&*engine, ColumnFamily::Default, &[i], b"old");
    }

    let snapshot = engine.snapshot().unwrap();
    let old = pairs(&*snapshot, ColumnFamily::Default);
    let check = || {
        assert_eq!(pairs(&*snapshot, ColumnFamily::Default), old);
        for i in 0..60_u8 {
            assert_eq!(snapshot.get(ColumnFamily::Default, &[i]).unwrap().is_some(), i < 50);
        }
    };

    for i in 0..60_u8 {
        put(&*engine, ColumnFamily::Default, &[i], b"new");
        assert_eq!(get(&*engine, ColumnFamily::Default, &[i]).unwrap(), "new");
    }
    check();
    engine.flush().unwrap();
    check();

    let mut batch = WriteBatch::new();
    for i in 0..20_u8 {
        batch.delete(ColumnFamily::Default, vec![i]);
    }
    engine.write(batch).unwrap();
    check();

    let between = engine.snapshot().unwrap();
    engine.delete_range(ColumnFamily::Default, &KeyRange::all()).unwrap();
    check();
    engine.compact().unwrap();
    check();

    assert_eq!(pairs(&*between, ColumnFamily::Default).len(), 40);
    assert!(pairs(&*engine.snapshot().unwrap(), ColumnFamily::Default).is_empty());
}

/// Checks that concurrent changes do not affect an iterator in mid-scan, even after the snapshot
/// handle has been dropped.
pub fn iterators_ignore_later_writes(subject: &dyn Subject) {
    let engine = subject.open();
    for i in 0..100_u8 {
        put(&*engine, ColumnFamily::Default, &[i], &[i]);
    }

    let mut iter =
        engine.snapshot().unwrap().iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
    assert!(iter.seek(&[10]).unwrap());
    for i in 10..100_u8 {
        assert_eq!((iter.key(), iter.value()), (&[i][..], &[i][..]));
        match i {
            20 => engine
                .delete_range(ColumnFamily::Default, &KeyRange::new(vec![15], vec![40]))
                .unwrap(),
            30 => engine.flush().unwrap(),
            40 => put(&*engine, ColumnFamily::Default, &[41, 0], b"between"),
            50 => {
                for i in 0..100 {
                    put(&*engine, ColumnFamily::Default, &[i], b"new");
                }
            }
            _ => {}
        }
        assert_eq!(iter.next().unwrap(), i < 99);
    }

    assert!(iter.seek_for_prev(&[25]).unwrap());
    assert_eq!(iter.value(), [25]);
}

/// Checks that snapshots and iterators remain usable after the engine handle is dropped.
pub fn snapshots_outlive_engine_handle(subject: &dyn Subject) {
    let engine = subject.open();
    put(&*engine, ColumnFamily::Meta, b"key", b"value");
    let snapshot = engine.snapshot().unwrap();
    drop(engine);
    assert_eq!(snapshot.get(ColumnFamily::Meta, b"key").unwrap().unwrap(), "value");
    let mut iter = snapshot.iter(ColumnFamily::Meta, &KeyRange::all()).unwrap();
    drop(snapshot);
    assert!(iter.seek_to_first().unwrap());
    assert_eq!(iter.value(), b"value");
}

/// Checks snapshot isolation under concurrent writes, flushes and compactions. Each snapshot must
/// see either all of a batch or none of it, and must return the same data when read twice. A
/// snapshot must never see older data than a snapshot taken before it.
pub fn concurrent_readers_see_atomic_batches(subject: &dyn Subject) {
    const BATCHES: u64 = 150;
    const KEYS: u64 = 150;

    let engine = subject.open();
    let stop = Arc::new(AtomicBool::new(false));
    let write = |engine: &dyn Engine, number: u64| {
        let mut batch = WriteBatch::new();
        for i in 0..KEYS {
            for cf in ColumnFamily::ALL {
                batch.put(cf, i.to_be_bytes().to_vec(), number.to_be_bytes().to_vec());
            }
        }
        engine.write(batch).unwrap();
    };
    write(&*engine, 0);

    let flusher = runtime::task::spawn("flusher", {
        let engine = engine.clone();
        let stop = stop.clone();
        move || {
            while !stop.load(Ordering::Relaxed) {
                engine.flush().unwrap();
                engine.compact().unwrap();
            }
        }
    });

    let reader = runtime::task::spawn("reader", {
        let engine = engine.clone();
        let stop = stop.clone();
        move || {
            let mut last = [0; 8];
            while !stop.load(Ordering::Relaxed) {
                let snapshot = engine.snapshot().unwrap();
                let first: [u8; 8] =
                    snapshot.get(ColumnFamily::Write, &[0; 8]).unwrap().unwrap()[..]
                        .try_into()
                        .unwrap();
                assert!(last <= first, "snapshot regressed from {last:?} to {first:?}");
                last = first;

                for _ in 0..2 {
                    for cf in ColumnFamily::ALL {
                        let all = pairs(&*snapshot, cf);
                        assert_eq!(all.len() as u64, KEYS);
                        assert!(
                            all.iter().all(|(_, value)| *value == first),
                            "snapshot contains a partial batch"
                        );
                    }
                }
            }
        }
    });

    for number in 1..=BATCHES {
        write(&*engine, number);
    }
    stop.store(true, Ordering::Relaxed);
    flusher.unwrap().join().unwrap();
    reader.unwrap().join().unwrap();
}

/// Checks that a full compaction removes overwritten values from the SSTs and keeps the live ones.
pub fn compaction_removes_overwritten_values(subject: &dyn Subject) {
    // Keep the number of flush rounds low, so that most engine configurations do not start an
    // automatic compaction before the explicit one.
    const ROUNDS: usize = 3;
    const KEYS: u8 = 100;
    const VALUE_BYTES: usize = 4096;

    let engine = subject.open();
    let mut rng = Rng::new(1);
    let mut value = vec![0; VALUE_BYTES];
    for _ in 0..ROUNDS {
        for i in 0..KEYS {
            rng.fill(&mut value);
            put(&*engine, ColumnFamily::Default, &[i], &value);
        }
        engine.flush().unwrap();
    }

    engine.compact().unwrap();
    let sst_bytes = engine.statistics().disk_bytes;
    let live = u64::from(KEYS) * VALUE_BYTES as u64;
    assert!(sst_bytes <= live * 3 / 2, "SSTs use {sst_bytes} bytes for {live} bytes of live data");
    assert_eq!(pairs(&*engine.snapshot().unwrap(), ColumnFamily::Default).len(), usize::from(KEYS));
    assert_eq!(get(&*engine, ColumnFamily::Default, &[KEYS - 1]).unwrap(), value);
}

/// Checks that flushed, synced and unsynced writes all survive a clean shutdown.
pub fn clean_restart_keeps_all_writes(subject: &dyn Subject) {
    for round in 0..4_u8 {
        let engine = subject.open();
        for old in 0..round {
            for i in 0..100_u8 {
                assert_eq!(
                    get(&*engine, ColumnFamily::ALL[i as usize % 4], &[old, i]).unwrap()[..],
                    [old; 7]
                );
            }
        }

        for i in 0..100_u8 {
            put(&*engine, ColumnFamily::ALL[i as usize % 4], &[round, i], &[round; 7]);
        }
        match round {
            0 => engine.flush().unwrap(),
            1 => engine.sync().unwrap(),
            _ => {}
        }
    }
}

/// Checks that the statistics count batches, batch bytes and syncs.
pub fn statistics_count_batches_and_syncs(subject: &dyn Subject) {
    let engine = subject.open();
    let before = engine.statistics();
    put(&*engine, ColumnFamily::Default, b"four", b"sixsix");
    put(&*engine, ColumnFamily::Lock, b"four", b"");
    engine.sync().unwrap();
    engine.sync().unwrap();
    engine.sync().unwrap();
    let after = engine.statistics();
    assert_eq!(after.batches - before.batches, 2);
    assert_eq!(after.batch_bytes - before.batch_bytes, 14);
    assert_eq!(after.syncs - before.syncs, 3);
    assert!(after.memory_bytes + after.disk_bytes > 0);
}
