//! Contract tests for versioned keys and the values that their versions refer to.

use std::{collections::BTreeMap, sync::Arc};

use runtime::Rng;

use super::{Subject, put};
use crate::{ColumnFamily, Snapshot, WriteBatch, versioned};

/// The expected contents, as `key -> version -> (value version, value)`. The engine stores the
/// value version in the write column family, and the value itself in the default column family.
type Model = BTreeMap<u8, BTreeMap<u64, (u64, Vec<u8>)>>;

/// Randomly adds and deletes versions of a few keys, along with their values. Every snapshot must
/// return the version that was newest when the snapshot was taken, even after later writes and on
/// repeated reads.
pub fn newest_version_resolves_to_its_value(subject: &dyn Subject) {
    let mut rng = Rng::new(1);
    let engine = subject.open();
    let mut model = Model::new();
    let mut snapshots = vec![(engine.snapshot().unwrap(), model.clone())];

    for time in 1..1500_u64 {
        let key = rng.range(0..8) as u8;
        match rng.range(0..10) {
            0..3 => {
                let version = u64::MAX - 2 * time;
                let value_version = u64::MAX - 2 * time + 1;
                let mut value = vec![0; rng.range(0..3000) as usize];
                rng.fill(&mut value);
                put(&*engine, ColumnFamily::Default, &versioned(&[key], value_version), &value);
                let record = value_version.to_be_bytes();
                put(&*engine, ColumnFamily::Write, &versioned(&[key], version), &record);
                model.entry(key).or_default().insert(version, (value_version, value));
            }
            3 => {
                let versions = model.entry(key).or_default();
                let old = rng.chance(0.7);
                let removed = if old { versions.pop_last() } else { versions.pop_first() };
                if let Some((version, (value_version, _))) = removed {
                    let mut batch = WriteBatch::new();
                    batch.delete(ColumnFamily::Write, versioned(&[key], version));
                    batch.delete(ColumnFamily::Default, versioned(&[key], value_version));
                    engine.write(batch).unwrap();
                }
            }
            4 => {
                if snapshots.len() == 8 {
                    snapshots.remove(rng.range(0..8) as usize);
                }
                snapshots.push((engine.snapshot().unwrap(), model.clone()));
            }
            5 => compare(&engine.snapshot().unwrap(), &model, key, time),
            _ => {
                let (snapshot, model) = &snapshots[rng.range(0..snapshots.len() as u64) as usize];
                compare(snapshot, model, key, time);
            }
        }
    }
}

fn compare(snapshot: &Arc<dyn Snapshot>, model: &Model, key: u8, time: u64) {
    let expected = model.get(&key).and_then(BTreeMap::first_key_value);
    let found = snapshot.newest(&[key]).unwrap();
    assert_eq!(found.as_ref().map(|(version, _)| version), expected.map(|(version, _)| version));
    if let (Some((version, record)), Some((_, (value_version, value)))) = (found, expected) {
        assert_eq!(record[..], value_version.to_be_bytes());
        let found = snapshot.value_of(&[key], version, *value_version).unwrap();
        assert_eq!(found.as_deref(), Some(&value[..]), "wrong value for key {key} at step {time}");
    }
}
