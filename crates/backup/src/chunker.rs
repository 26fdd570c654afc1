//! Content-defined chunking of sorted key-value pairs.
//!
//! The hash of a key decides whether a new chunk starts at that key. The probability of a boundary
//! is proportional to the size of the pair, so chunks average [`TARGET_BYTES`] for any pair size.
//! The decision does not depend on other keys. An insert or update therefore only affects the
//! surrounding chunk, and all other chunks are deduplicated. In an encrypted repository the hash has a
//! secret seed, so that chunk sizes do not confirm guessed keys.

use client::ExpiringPair;
use encryption::Keyring;
use types::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::chunk::{self, Chunk, ChunkId};

/// The average chunk size. Smaller chunks deduplicate better, but produce more files.
pub(crate) const TARGET_BYTES: u64 = 4 << 20;

/// The maximum chunk size. Several chunks are buffered concurrently, so this limit bounds memory
/// use. Only a chunk with a single pair can be larger.
pub(crate) const MAX_BYTES: u64 = 4 * TARGET_BYTES;

/// Splits the pairs of a section into chunks.
#[derive(Debug)]
pub(crate) struct Chunker {
    target: u64,
    max: u64,
    seed: u64,
    start: Bytes,
    contents: Vec<u8>,
    pairs: u64,
}

/// A complete chunk that has not been stored yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingChunk {
    /// The chunk's start key. See [`Chunk::start`].
    pub(crate) start: Bytes,
    /// The number of pairs in the chunk.
    pub(crate) pairs: u64,
    /// The encoded pairs, uncompressed.
    pub(crate) contents: Vec<u8>,
}

impl PendingChunk {
    /// Hashes the contents and returns the chunk's manifest entry. The caller marks deadlines,
    /// because the contents do not show the kind of key.
    pub(crate) fn to_chunk(&self, keyring: &Keyring) -> Chunk {
        Chunk {
            id: ChunkId::with_keys(keyring, &self.contents),
            start: self.start.clone(),
            pairs: self.pairs,
            bytes: self.contents.len() as u64,
            has_deadlines: false,
        }
    }
}

impl Chunker {
    /// Creates a chunker for a section with the start key `start`.
    pub(crate) fn new(keyring: &Keyring, start: Bytes) -> Chunker {
        let secret = keyring.keyed_hash("tinykv chunk boundary", &[]).unwrap_or_default();
        let seed = u64::from_be_bytes(std::array::from_fn(|index| secret[index]));
        Chunker { seed, ..Chunker::with_target(start, TARGET_BYTES, MAX_BYTES) }
    }

    fn with_target(start: Bytes, target: u64, max: u64) -> Chunker {
        Chunker { target, max, seed: 0, start, contents: Vec::new(), pairs: 0 }
    }

    /// Appends a pair. Returns the previous chunk if this pair starts a new one.
    pub(crate) fn push(&mut self, pair: &ExpiringPair) -> Option<PendingChunk> {
        let len = chunk::encoded_len(pair);
        let is_full = self.contents.len() as u64 + len > self.max;
        let starts_new_chunk = self.pairs != 0 && (is_full || self.is_boundary(&pair.key, len));
        let completed = starts_new_chunk.then(|| self.take(pair.key.clone()));
        chunk::put_pair(&mut self.contents, pair);
        self.pairs += 1;
        completed
    }

    /// Returns the final chunk, or `None` if it is empty.
    pub(crate) fn finish(mut self) -> Option<PendingChunk> {
        (self.pairs != 0).then(|| self.take(Bytes::new()))
    }

    fn take(&mut self, next_start: Bytes) -> PendingChunk {
        PendingChunk {
            start: std::mem::replace(&mut self.start, next_start),
            pairs: std::mem::take(&mut self.pairs),
            contents: std::mem::take(&mut self.contents),
        }
    }

    fn is_boundary(&self, key: &[u8], len: u64) -> bool {
        // Map the key's hash uniformly onto `0..target`.
        let sample =
            (u128::from(xxh3_64_with_seed(key, self.seed)) * u128::from(self.target)) >> 64;
        sample < u128::from(len)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn split(pairs: &[ExpiringPair]) -> Vec<PendingChunk> {
        let mut chunker = Chunker::with_target("a".into(), 1000, 4000);
        let mut chunks: Vec<PendingChunk> =
            pairs.iter().filter_map(|pair| chunker.push(pair)).collect();
        chunks.extend(chunker.finish());
        chunks
    }

    fn pair(number: u64, value: &str) -> ExpiringPair {
        let key = format!("key-{number:05}").into();
        ExpiringPair { key, value: value.to_owned().into(), expire_at_ms: None }
    }

    #[test]
    fn average_chunk_size_is_independent_of_pair_size() {
        for value in ["", "short", &"x".repeat(300)] {
            let pairs: Vec<_> = (0..20_000).map(|number| pair(number, value)).collect();
            let chunks = split(&pairs);
            let bytes: usize = chunks.iter().map(|cut| cut.contents.len()).sum();
            let average = bytes / chunks.len();
            assert!((800..1200).contains(&average), "{average} bytes with values {value:?}");
            assert!(chunks.iter().all(|cut| cut.contents.len() <= 4000));
        }
    }

    #[test]
    fn insert_or_update_changes_only_adjacent_chunks() {
        let mut pairs: Vec<_> = (0..2000).map(|number| pair(2 * number, "some value")).collect();
        let ids = |pairs: &[ExpiringPair]| -> BTreeSet<ChunkId> {
            split(pairs).iter().map(|cut| cut.to_chunk(&Keyring::default()).id).collect()
        };
        let before = ids(&pairs);
        pairs[1000].value = "another".into();
        pairs.insert(500, pair(2 * 500 - 1, "new"));
        let after = ids(&pairs);
        assert!(before.len() > 50);
        assert!(after.difference(&before).count() <= 4, "{:?}", after.difference(&before));
    }

    proptest! {
        #[test]
        fn contiguous_chunks_round_trip_all_pairs(
            numbers in proptest::collection::btree_set(0u64..1000, 0..200),
            len in 0usize..6000,
        ) {
            let value = "v".repeat(len);
            let pairs: Vec<_> = numbers.iter().map(|&number| pair(number, &value)).collect();
            let chunks = split(&pairs);
            let mut found = Vec::new();
            let mut start = Bytes::from("a");
            for cut in &chunks {
                prop_assert_eq!(&cut.start, &start);
                let piece = cut.to_chunk(&Keyring::default());
                found.extend(piece.decode(&Keyring::default(), &chunk::encode(&cut.contents)).unwrap());
                start = Bytes::from(format!("key-{:05}", numbers.iter().nth(found.len()).unwrap_or(&0)));
            }
            prop_assert_eq!(found, pairs);
        }
    }
}
