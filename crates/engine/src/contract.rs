//! The engine contract test suite. Every engine must pass it.
//!
//! Each test is a function that takes a [`Subject`]. [`engine_contract!`](crate::engine_contract)
//! generates the `#[test]` functions for one engine, and `tests/it/contract.rs` invokes it for
//! every engine. Tests that need real files, such as process kills and corruption, are in [`disk`].
//!
//! The reference model is one `BTreeMap` per column family. Randomized tests use fixed seeds, and
//! failure messages include the seed.
#![allow(clippy::unwrap_used, reason = "this is test code, although it is part of the library")]

pub mod basics;
pub mod cursors;
pub mod disk;
pub mod loads;
pub mod model;
pub mod ranges;
pub mod versions;

use std::sync::Arc;

use types::{Bytes, KeyRange};

use crate::{ColumnFamily, Engine, Iter, Snapshot, WriteBatch};

/// An engine under test.
pub trait Subject {
    /// Opens the engine. The first call returns an empty engine. Later calls reopen the same data,
    /// and require the previous instance to be closed.
    fn open(&self) -> Arc<dyn Engine>;
}

/// Generates a module of `#[test]` functions that run the suite against the given [`Subject`]
/// expression.
#[macro_export]
macro_rules! engine_contract {
    ($module:ident, $subject:expr) => {
        mod $module {
            #[allow(unused_imports, reason = "not every subject expression needs the imports")]
            use super::*;

            $crate::engine_contract!(@basics $subject;
                batch_spans_column_families, last_write_to_key_wins,
                empty_value_differs_from_missing_key, deleting_missing_key_succeeds,
                invalid_key_length_is_rejected, keys_can_hold_arbitrary_bytes,
                large_values_round_trip, snapshots_are_immutable, iterators_ignore_later_writes,
                snapshots_outlive_engine_handle, concurrent_readers_see_atomic_batches,
                compaction_removes_overwritten_values, clean_restart_keeps_all_writes,
                statistics_count_batches_and_syncs);
            $crate::engine_contract!(@cursors $subject;
                iterator_scans_in_both_directions, iterator_changes_direction_at_any_key,
                iterator_respects_range_bounds, empty_range_yields_no_keys,
                seek_revalidates_exhausted_iterator, seeks_are_clamped_to_range,
                oversized_seek_keys_are_ordered_correctly, random_iterator_moves_match_model,
                bounded_iterator_skips_tombstones_or_fails);
            $crate::engine_contract!(@model $subject;
                random_operations_match_model);
            $crate::engine_contract!(@ranges $subject;
                delete_range_keeps_other_keys, delete_range_handles_large_ranges,
                approximate_size_is_within_tolerance, middle_key_is_strictly_inside_range,
                middle_key_splits_range_evenly);
            $crate::engine_contract!(@loads $subject;
                loaded_pairs_are_visible_and_persistent);
            $crate::engine_contract!(@versions $subject;
                newest_version_resolves_to_its_value);
        }
    };
    (@$topic:ident $subject:expr; $($name:ident),+) => {
        $(
            #[test]
            fn $name() {
                $crate::contract::$topic::$name(&$subject);
            }
        )+
    };
}

pub(crate) fn put(engine: &dyn Engine, cf: ColumnFamily, key: &[u8], value: &[u8]) {
    let mut batch = WriteBatch::new();
    batch.put(cf, key.to_vec(), value.to_vec());
    engine.write(batch).unwrap();
}

pub(crate) fn get(engine: &dyn Engine, cf: ColumnFamily, key: &[u8]) -> Option<Bytes> {
    engine.snapshot().unwrap().get(cf, key).unwrap()
}

/// Returns the keys in `range`, using a forward scan.
pub(crate) fn keys(snapshot: &dyn Snapshot, cf: ColumnFamily, range: &KeyRange) -> Vec<Bytes> {
    let mut iter = snapshot.iter(cf, range).unwrap();
    let mut out = Vec::new();
    let mut more = iter.seek_to_first().unwrap();
    while more {
        out.push(iter.key_bytes());
        more = iter.next().unwrap();
    }
    out
}

/// Returns all pairs in a column family, using a forward scan.
pub(crate) fn pairs(snapshot: &dyn Snapshot, cf: ColumnFamily) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut iter = snapshot.iter(cf, &KeyRange::all()).unwrap();
    let mut out = Vec::new();
    let mut more = iter.seek_to_first().unwrap();
    while more {
        out.push(pair(&*iter));
        more = iter.next().unwrap();
    }
    out
}

/// Returns the iterator's current pair, after checking that the slice and `Bytes` accessors agree.
pub(crate) fn pair(iter: &dyn Iter) -> (Vec<u8>, Vec<u8>) {
    assert!(iter.valid());
    assert_eq!((iter.key(), iter.value()), (&iter.key_bytes()[..], &iter.value_bytes()[..]));
    (iter.key().to_vec(), iter.value().to_vec())
}
