//! A randomized contract test that compares an engine with one `BTreeMap` per column family.

use std::{collections::BTreeMap, sync::Arc};

use runtime::Rng;
use types::KeyRange;

use super::{Subject, pairs};
use crate::{ColumnFamily, Engine, Snapshot, WriteBatch, is_before};

pub(crate) type Model = [BTreeMap<Vec<u8>, Vec<u8>>; 4];

/// Runs thousands of random writes, interleaved with range deletions, flushes, compactions and
/// restarts, and applies the same writes to a `BTreeMap` model. New snapshots must match the
/// current model. An older snapshot must match a copy of the model that was saved when the snapshot
/// was taken.
pub fn random_operations_match_model(subject: &dyn Subject) {
    for seed in 0..2 {
        let mut rng = Rng::new(seed);
        let mut engine = subject.open();
        let mut model = Model::default();
        for cf in ColumnFamily::ALL {
            engine.delete_range(cf, &KeyRange::all()).unwrap();
        }

        let mut snapshots: Vec<(Arc<dyn Snapshot>, Model)> = Vec::new();
        for step in 0..600 {
            match rng.range(0..100) {
                0..80 => write_random_batch(&*engine, &mut model, &mut rng),
                80..88 => {
                    let cf = ColumnFamily::ALL[rng.range(0..4) as usize];
                    let range = random_range(&mut rng);
                    engine.delete_range(cf, &range).unwrap();
                    model[cf as usize].retain(|key, _| !range.contains(key));
                }
                88..94 => snapshots.push((engine.snapshot().unwrap(), model.clone())),
                94..96 => engine.sync().unwrap(),
                96 if rng.chance(0.5) => engine.flush().unwrap(),
                96 => engine.compact().unwrap(),
                97 => {
                    snapshots.clear();
                    drop(engine);
                    engine = subject.open();
                }
                _ => compare(
                    &*engine.snapshot().unwrap(),
                    &model,
                    &mut rng,
                    &format!("seed {seed}, step {step}"),
                ),
            }

            if snapshots.len() == 8 {
                for (snapshot, model) in snapshots.drain(..) {
                    compare(
                        &*snapshot,
                        &model,
                        &mut rng,
                        &format!("seed {seed}, step {step}, older snapshot"),
                    );
                }
            }
        }

        compare(
            &*engine.snapshot().unwrap(),
            &model,
            &mut rng,
            &format!("seed {seed}, final state"),
        );
    }
}

pub(crate) fn write_random_batch(engine: &dyn Engine, model: &mut Model, rng: &mut Rng) {
    let mut batch = WriteBatch::new();
    for _ in 0..rng.range(1..20) {
        let cf = ColumnFamily::ALL[rng.range(0..4) as usize];
        let mut key = random_key(rng);
        if cf == ColumnFamily::Write && rng.chance(0.7) {
            key.extend_from_slice(&rng.range(0..4).to_be_bytes());
        }

        if rng.chance(0.75) {
            let mut value =
                vec![0; if rng.chance(0.05) { 10_000 } else { rng.range(0..40) as usize }];
            rng.fill(&mut value);
            batch.put(cf, key.clone(), value.clone());
            model[cf as usize].insert(key, value);
        } else {
            batch.delete(cf, key.clone());
            model[cf as usize].remove(&key);
        }
    }
    engine.write(batch).unwrap();
}

pub(crate) fn compare(snapshot: &dyn Snapshot, model: &Model, rng: &mut Rng, context: &str) {
    for cf in ColumnFamily::ALL {
        let expected = &model[cf as usize];
        let found = pairs(snapshot, cf);
        assert!(found.iter().map(|(k, v)| (k, v)).eq(expected), "{context}: {cf:?} forward");

        let mut iter = snapshot.iter(cf, &KeyRange::all()).unwrap();
        let mut more = iter.seek_to_last().unwrap();
        for (key, value) in expected.iter().rev() {
            assert!(
                more && iter.key() == key && iter.value() == value,
                "{context}: {cf:?} backward at {key:?}"
            );
            more = iter.prev().unwrap();
        }
        assert!(!more, "{context}: {cf:?} backward");

        // Mix visits with steps and changes of direction.
        let mut unvisited = expected.iter().peekable();
        let mut more = iter.seek_to_first().unwrap();
        while more {
            let end = rng.chance(0.5).then(|| random_key(rng));
            let mut wanted = rng.range(0..100);
            let mut visitor = |key: &[u8], value: &[u8]| {
                let (expected_key, expected_value) = unvisited.peek().unwrap();
                assert!(key == *expected_key && value == *expected_value, "{context}: {key:?}");
                assert!(is_before(key, end.as_deref()), "{context}: {key:?} is past the end");
                unvisited.next_if(|_| wanted > 0).inspect(|_| wanted -= 1).is_some()
            };
            more = iter.visit(end.as_deref(), &mut visitor).unwrap();
            assert_eq!(more.then(|| iter.key()), unvisited.peek().map(|(key, _)| &key[..]));
            assert!(!more || wanted == 0 || !is_before(iter.key(), end.as_deref()), "{context}");
            if more && rng.chance(0.2) {
                iter.seek_for_prev(&iter.key_bytes()).unwrap();
            }
        }

        for _ in 0..20 {
            let key = random_key(rng);
            // Read twice, because the first read may fill a cache that serves the second read.
            for _ in 0..2 {
                let found = snapshot.get(cf, &key).unwrap();
                assert_eq!(
                    found.as_deref(),
                    expected.get(&key).map(|v| &v[..]),
                    "{context}: {cf:?} {key:?}"
                );
            }
        }
    }

    let versions = &model[ColumnFamily::Write as usize];
    for _ in 0..50 {
        let key = random_key(rng);
        let newest = versions.iter().find_map(|(stored, value)| {
            let version = stored.strip_prefix(&key[..])?;
            Some((u64::from_be_bytes(version.try_into().ok()?), value.clone()))
        });
        for _ in 0..2 {
            let found = snapshot.newest(&key).unwrap();
            let found = found.map(|(version, value)| (version, value.to_vec()));
            assert_eq!(found, newest, "{context}: wrong newest version of {key:?}");
        }
    }
}

fn random_key(rng: &mut Rng) -> Vec<u8> {
    (0..rng.range(1..5)).map(|_| b"\x00\x01abz\xfe\xff"[rng.range(0..7) as usize]).collect()
}

pub(crate) fn random_range(rng: &mut Rng) -> KeyRange {
    match rng.range(0..10) {
        0 => KeyRange::new(random_key(rng), ""),
        1 => KeyRange::new("", random_key(rng)),
        _ => KeyRange::new(random_key(rng), random_key(rng)),
    }
}
