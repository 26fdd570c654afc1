//! Helpers that find the middle key of a range. The range is divided into chunks of known size, and
//! the middle key comes from the chunk at the midpoint.

use types::Bytes;

use crate::{Iter, Result};

/// For a range of up to this many bytes, engines find the exact middle key with a full scan.
pub(crate) const EXACT_SCAN_BYTES_MAX: u64 = 4 << 20;

/// A contiguous part of a key range.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    /// The last key in the chunk.
    pub(crate) last: Bytes,
    /// The total size of the chunk's keys and values.
    pub(crate) bytes: u64,
}

/// Scans the iterator's whole range and returns a separate chunk for each key-value pair.
pub(crate) fn chunk_per_pair(iter: &mut dyn Iter) -> Result<Vec<Chunk>> {
    let mut chunks = Vec::new();
    let mut more = iter.seek_to_first()?;
    while more {
        let bytes = (iter.key().len() + iter.value().len()) as u64;
        chunks.push(Chunk { last: iter.key_bytes(), bytes });
        more = iter.next()?;
    }
    Ok(chunks)
}

/// Estimates the middle key of a range from the range's `chunks`, which must be sorted by key.
/// Returns the last key of the chunk in which the running total passes half of the total size.
/// Returns an empty key if there are no chunks.
pub(crate) fn middle_of(chunks: &[Chunk]) -> Bytes {
    let half = chunks.iter().map(|chunk| chunk.bytes).sum::<u64>() / 2;
    let mut sum = 0;
    let passes_midpoint = |chunk: &&Chunk| {
        sum += chunk.bytes;
        half < sum
    };
    chunks.iter().find(passes_midpoint).map(|chunk| chunk.last.clone()).unwrap_or_default()
}

/// Resolves the estimated middle key `guess` to a nearby key that exists in the iterator's range.
/// The result is always greater than the first key in the range. Returns `None` if the range has
/// fewer than two keys.
///
/// `guess` can be any key. For example, it may be a deleted key past the last live key, or it may
/// sort at or before the first key.
pub(crate) fn resolve_guess(iter: &mut dyn Iter, guess: &[u8]) -> Result<Option<Bytes>> {
    if !iter.seek_to_first()? {
        return Ok(None);
    }
    let first = iter.key_bytes();
    let found = (iter.seek(guess)? && first < iter.key())
        || (iter.seek_for_prev(guess)? && first < iter.key());
    if !found {
        iter.seek(&first)?;
        if !iter.next()? {
            return Ok(None);
        }
    }
    Ok(Some(iter.key_bytes()))
}

#[cfg(test)]
mod tests {
    use types::KeyRange;

    use super::*;
    use crate::{ColumnFamily, Engine, MemoryEngine, WriteBatch};

    fn chunk(last: &'static str, bytes: u64) -> Chunk {
        Chunk { last: last.into(), bytes }
    }

    #[test]
    fn middle_is_in_chunk_containing_midpoint() {
        assert_eq!(middle_of(&[]), "");
        assert_eq!(middle_of(&[chunk("a", 1)]), "a");
        assert_eq!(middle_of(&[chunk("a", 5), chunk("b", 5)]), "b");
        assert_eq!(middle_of(&[chunk("a", 1), chunk("b", 9), chunk("c", 1)]), "b");
    }

    #[test]
    fn guess_resolves_to_existing_key() {
        let engine = MemoryEngine::new();
        let resolve = |guess: &str| {
            let mut iter =
                engine.snapshot().unwrap().iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
            resolve_guess(&mut *iter, guess.as_bytes()).unwrap()
        };
        let put = |key: &'static str| {
            let mut batch = WriteBatch::new();
            batch.put(ColumnFamily::Default, key, "");
            engine.write(batch).unwrap();
        };

        assert_eq!(resolve("m"), None);
        put("b");
        assert_eq!((resolve(""), resolve("b"), resolve("m")), (None, None, None));

        put("d");
        put("f");
        let expected = [
            ("", "d"),
            ("a", "d"),
            ("b", "d"),
            ("c", "d"),
            ("d", "d"),
            ("e", "f"),
            ("f", "f"),
            ("m", "f"),
        ];
        for (guess, key) in expected {
            assert_eq!(resolve(guess).unwrap(), key, "{guess}");
        }
    }
}
