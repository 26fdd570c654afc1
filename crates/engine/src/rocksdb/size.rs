//! Estimates the size and the middle key of a range in a RocksDB database.
//!
//! RocksDB can estimate the size of any range from its SST indexes and memtable samples. The middle
//! key is found by bisecting the key space with those estimates. This takes about sixty estimates
//! and does not scan the data.
//!
//! RocksDB's estimates count bytes on disk. They are scaled by the compression ratio of the SSTs that
//! may hold the range, so that the size of a region does not depend on compression.

use std::sync::Arc;

use ::rust_rocksdb::{Range, ReadOptions, SizeApproximationFlags};
use types::{Bytes, KeyRange, sync::Mutex};

use super::{Core, View, iter::RocksIter};
use crate::{
    ColumnFamily, Iter, KEY_BYTES_MAX, Result,
    middle::{EXACT_SCAN_BYTES_MAX, chunk_per_pair, middle_of, resolve_guess},
};

/// The maximum number of steps in the binary search for a range's middle key. Each step halves the
/// key interval that contains the middle key.
const STEPS_MAX: usize = 128;

/// The size of the sequence number and type that RocksDB appends to each key.
const KEY_SUFFIX_BYTES: u64 = 8;

/// Returns the approximate uncompressed size of the keys and values in `range`.
pub(super) fn bytes(core: &Core, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
    scaled_bytes(core, cf, range, compression_ratio(core, cf, range)?)
}

/// Returns a key that splits `range` roughly in half by size.
pub(super) fn middle_key(view: &View, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
    let core = &view.0.core;
    let mut iter = RocksIter::new(view, cf, range);
    let ratio = compression_ratio(core, cf, range)?;
    let total = scaled_bytes(core, cf, range, ratio)?;
    if total <= EXACT_SCAN_BYTES_MAX {
        let pairs = chunk_per_pair(&mut iter)?;
        return resolve_guess(&mut iter, &middle_of(&pairs));
    }

    // Bisect the key space until the approximate size before the key is half of the total.
    if !iter.seek_to_first()? {
        return Ok(None);
    }
    let mut low = iter.key().to_vec();
    iter.seek_to_last()?;
    let mut high = iter.key().to_vec();
    for _ in 0..STEPS_MAX {
        let Some(middle) = between(&low, &high) else { break };
        let before =
            scaled_bytes(core, cf, &KeyRange::new(range.start.clone(), middle.clone()), ratio)?;
        if before < total / 2 { low = middle } else { high = middle }
    }
    resolve_guess(&mut iter, &high)
}

/// Estimates the size of `range`, given the compression ratio of its SSTs.
fn scaled_bytes(core: &Core, cf: ColumnFamily, range: &KeyRange, ratio: f64) -> Result<u64> {
    if range.is_empty() {
        return Ok(0);
    }
    let past_last_key = [0xff; KEY_BYTES_MAX + 1];
    let end = if range.end.is_empty() { &past_last_key[..] } else { &range.end[..] };
    let estimate = |flags| {
        let ranges = [Range::new(&range.start, end)];
        let found =
            core.database.get_approximate_sizes_cf_with_flags(core.cf_handle(cf), flags, &ranges);
        found.map(|sizes| sizes[0]).map_err(|error| core.fail("size estimation", error))
    };

    let in_memory = estimate(SizeApproximationFlags::INCLUDE_MEMTABLE)?;
    let on_disk = estimate(SizeApproximationFlags::INCLUDE_FILES)?;
    Ok(in_memory + (on_disk as f64 * ratio) as u64)
}

/// Returns the compression ratio of the SSTs that a seek in `range` visits, and at least 1.
///
/// The bindings expose the properties of a range's SSTs only to a table filter. This filter rejects
/// every SST, so the seek reads no data block.
fn compression_ratio(core: &Core, cf: ColumnFamily, range: &KeyRange) -> Result<f64> {
    if range.is_empty() || !core.compression.is_enabled() {
        return Ok(1.0);
    }

    let totals = Arc::new(Mutex::new((0, 0)));
    let collected = Arc::clone(&totals);
    let mut options = ReadOptions::default();
    options.set_table_filter(move |table| {
        let (data_bytes, file_bytes) = &mut *collected.lock();
        let suffix_bytes = KEY_SUFFIX_BYTES * table.num_entries();
        *data_bytes += table.raw_key_size().saturating_sub(suffix_bytes) + table.raw_value_size();
        *file_bytes += table.data_size() + table.index_size() + table.filter_size();
        false
    });
    if !range.end.is_empty() {
        options.set_iterate_upper_bound(&range.end[..]);
    }

    let mut iter = core.database.raw_iterator_cf_opt(core.cf_handle(cf), options);
    iter.seek(&range.start);
    iter.status().map_err(|error| core.fail("size estimation", error))?;

    let (data_bytes, file_bytes): (u64, u64) = *totals.lock();
    Ok((data_bytes as f64 / file_bytes.max(1) as f64).max(1.0))
}

/// Returns a key about halfway between `low` and `high`. In each key, the eight bytes after the two
/// keys' common prefix are read as a big-endian integer, and the two integers are averaged. Returns
/// `None` if no integer lies strictly between them.
fn between(low: &[u8], high: &[u8]) -> Option<Vec<u8>> {
    let common = low.iter().zip(high).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let mut bytes = [0; 8];
        let rest = &key[common..];
        let len = rest.len().min(8);
        bytes[..len].copy_from_slice(&rest[..len]);
        u64::from_be_bytes(bytes)
    };
    let (a, b) = (number(low), number(high));
    let middle = a + b.checked_sub(a)? / 2;
    (a < middle).then(|| [&low[..common], &middle.to_be_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn midpoint_is_strictly_between_bounds() {
        for (low, high) in [
            ("a", "c"),
            ("key-0001", "key-0009"),
            ("", "z"),
            ("ab", "abc"),
            ("k", "kkkkkkkkkkkkkkkk"),
        ] {
            let found = between(low.as_bytes(), high.as_bytes()).unwrap();
            assert!(
                low.as_bytes() < &found[..] && &found[..] < high.as_bytes(),
                "{low} {found:?} {high}"
            );
        }
        assert_eq!(between(b"same", b"same"), None);
        assert_eq!(between(b"a", b"a\0"), None);
        assert_eq!(between(b"b", b"a"), None);
    }

    #[test]
    fn bisection_terminates() {
        let (mut low, high) = (b"a".to_vec(), b"zzzz".to_vec());
        let steps = std::iter::from_fn(|| {
            low = between(&low, &high)?;
            Some(())
        });
        assert!(steps.count() < STEPS_MAX);
    }
}
