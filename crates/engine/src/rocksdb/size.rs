//! Estimates the size and the middle key of a range in a RocksDB database.
//!
//! RocksDB can estimate the size of any range from its SST indexes and memtable samples. The middle
//! key is found by bisecting the key space with those estimates. This takes about sixty estimates
//! and does not scan the data.

use ::rust_rocksdb::{Range, SizeApproximationFlags};
use types::{Bytes, KeyRange};

use super::{Core, View, iter::RocksIter};
use crate::{
    ColumnFamily, Iter, KEY_BYTES_MAX, Result,
    middle::{EXACT_SCAN_BYTES_MAX, chunk_per_pair, middle_of, resolve_guess},
};

/// The maximum number of steps in the binary search for a range's middle key. Each step halves the
/// key interval that contains the middle key.
const STEPS_MAX: usize = 128;

/// Returns the approximate size of the keys and values in `range`.
pub(super) fn bytes(core: &Core, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
    if range.is_empty() {
        return Ok(0);
    }
    let past_last_key = [0xff; KEY_BYTES_MAX + 1];
    let end = if range.end.is_empty() { &past_last_key[..] } else { &range.end[..] };
    let flags = SizeApproximationFlags::INCLUDE_MEMTABLE | SizeApproximationFlags::INCLUDE_FILES;
    let found = core
        .database
        .get_approximate_sizes_cf_with_flags(
            core.cf_handle(cf),
            flags,
            &[Range::new(&range.start, end)],
        )
        .map_err(|error| core.fail("size estimation", error))?;
    Ok(found[0])
}

/// Returns a key that splits `range` roughly in half by size.
pub(super) fn middle_key(view: &View, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
    let core = &view.0.core;
    let mut iter = RocksIter::new(view, cf, range);
    let total = bytes(core, cf, range)?;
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
        let before = bytes(core, cf, &KeyRange::new(range.start.clone(), middle.clone()))?;
        if before < total / 2 { low = middle } else { high = middle }
    }
    resolve_guess(&mut iter, &high)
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
