//! Contract tests for bulk loading.

use types::{Bytes, KeyRange};

use super::{Subject, get, pairs, put};
use crate::{ColumnFamily, Engine};

const VALUE_BYTES: usize = 4096;

fn pair(number: u32) -> (Bytes, Bytes) {
    let value: Vec<u8> = number.to_be_bytes().into_iter().cycle().take(VALUE_BYTES).collect();
    (format!("m{number:06}").into(), value.into())
}

/// Checks three bulk loads: an empty one, a small one, and one that is large enough for SST
/// ingestion. The loaded range contains a deleted key, and other keys exist before and after the
/// range. The loaded pairs must be invisible to older snapshots, must be deletable and must survive
/// a restart.
pub fn loaded_pairs_are_visible_and_persistent(subject: &dyn Subject) {
    let neighbours = [(b"a".to_vec(), b"1".to_vec()), (b"z".to_vec(), b"2".to_vec())];
    for count in [0, 10, 3000] {
        let engine = subject.open();
        for (key, value) in neighbours.clone() {
            put(&*engine, ColumnFamily::Default, &key, &value);
            put(&*engine, ColumnFamily::Lock, &key, &value);
        }
        put(&*engine, ColumnFamily::Default, &pair(7).0, b"old");
        engine.delete_range(ColumnFamily::Default, &KeyRange::new("b", "y")).unwrap();
        assert_eq!(get(&*engine, ColumnFamily::Default, &pair(7).0), None);
        let before = engine.snapshot().unwrap();

        engine.load(ColumnFamily::Default, &mut (0..count).map(pair)).unwrap();
        assert_eq!(pairs(&*before, ColumnFamily::Default), neighbours);
        drop(before);

        let check = |engine: &dyn Engine, removed: Option<u32>| {
            let remaining = (0..count).filter(|number| Some(*number) != removed).map(pair);
            let mut expected: Vec<_> =
                remaining.map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
            expected.extend(neighbours.clone());
            expected.sort();
            let snapshot = engine.snapshot().unwrap();
            assert!(
                pairs(&*snapshot, ColumnFamily::Default) == expected,
                "wrong contents after loading {count} pairs"
            );
            assert_eq!(pairs(&*snapshot, ColumnFamily::Lock), neighbours);
            let (key, value) = pair(count / 2);
            let exists = count != 0 && removed.is_none();
            assert_eq!(get(engine, ColumnFamily::Default, &key), exists.then_some(value));
        };
        check(&*engine, None);

        let removed = count / 2;
        let range = KeyRange::new(pair(removed).0, pair(removed + 1).0);
        engine.delete_range(ColumnFamily::Default, &range).unwrap();
        check(&*engine, Some(removed));

        engine.sync().unwrap();
        drop(engine);
        let engine = subject.open();
        check(&*engine, Some(removed));
        engine.compact().unwrap();
        check(&*engine, Some(removed));
        engine.delete_range(ColumnFamily::Default, &KeyRange::all()).unwrap();
    }
}
