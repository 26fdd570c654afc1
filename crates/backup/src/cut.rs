//! Content-defined chunking of sorted key-value pairs.
//!
//! The hash of a key decides whether a new chunk starts at that key. The probability is
//! proportional to the size of the pair, so chunks average [`TARGET_BYTES`] for any pair size. The
//! decision does not depend on other keys. An insert or update therefore only affects the
//! surrounding chunk, and all other chunks are deduplicated.

use client::LastingPair;
use types::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::piece::{self, Piece, PieceId};

/// The average chunk size. Smaller chunks deduplicate better, but produce more files.
pub(crate) const TARGET: u64 = 4 << 20;

/// The maximum chunk size, which bounds memory use because several chunks are buffered
/// concurrently. Only a chunk with a single pair can be larger.
pub(crate) const MOST: u64 = 4 * TARGET;

/// Splits the pairs of a section into chunks.
#[derive(Debug)]
pub(crate) struct Cutter {
    target: u64,
    most: u64,
    start: Bytes,
    contents: Vec<u8>,
    pairs: u64,
}

/// A complete chunk that has not been stored yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cut {
    /// The chunk's start key. See [`Chunk::start`].
    pub(crate) start: Bytes,
    /// The number of pairs in the chunk.
    pub(crate) pairs: u64,
    /// The encoded pairs, uncompressed.
    pub(crate) contents: Vec<u8>,
}

impl Cut {
    /// Hashes the contents and returns the chunk's manifest entry.
    pub(crate) fn piece(&self) -> Piece {
        Piece {
            id: PieceId::of(&self.contents),
            start: self.start.clone(),
            pairs: self.pairs,
            bytes: self.contents.len() as u64,
        }
    }
}

impl Cutter {
    /// Creates a chunker for a section with the start key `start`.
    pub(crate) fn new(start: Bytes) -> Cutter {
        Cutter::with_target(start, TARGET, MOST)
    }

    fn with_target(start: Bytes, target: u64, most: u64) -> Cutter {
        Cutter { target, most, start, contents: Vec::new(), pairs: 0 }
    }

    /// Appends a pair. Returns the previous chunk if this pair starts a new one.
    pub(crate) fn push(&mut self, pair: &LastingPair) -> Option<Cut> {
        let len = piece::encoded_len(pair);
        let is_full = self.most < self.contents.len() as u64 + len;
        let ends = self.pairs != 0 && (is_full || self.begins_with(&pair.key, len));
        let done = ends.then(|| self.take(pair.key.clone()));
        piece::put_pair(&mut self.contents, pair);
        self.pairs += 1;
        done
    }

    /// Returns the final chunk, or `None` if it is empty.
    pub(crate) fn finish(mut self) -> Option<Cut> {
        (self.pairs != 0).then(|| self.take(Bytes::new()))
    }

    fn take(&mut self, next: Bytes) -> Cut {
        Cut {
            start: std::mem::replace(&mut self.start, next),
            pairs: std::mem::take(&mut self.pairs),
            contents: std::mem::take(&mut self.contents),
        }
    }

    fn begins_with(&self, key: &[u8], len: u64) -> bool {
        // Map the key's hash uniformly onto `0..target`.
        let drawn = (u128::from(xxh3_64(key)) * u128::from(self.target)) >> 64;
        drawn < u128::from(len)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn cut(pairs: &[LastingPair]) -> Vec<Cut> {
        let mut cutter = Cutter::with_target("a".into(), 1000, 4000);
        let mut cuts: Vec<Cut> = pairs.iter().filter_map(|pair| cutter.push(pair)).collect();
        cuts.extend(cutter.finish());
        cuts
    }

    fn pair(number: u64, value: &str) -> LastingPair {
        let key = format!("key-{number:05}").into();
        LastingPair { key, value: value.to_owned().into(), expire_at_ms: None }
    }

    #[test]
    fn pieces_have_the_wanted_size_on_average_whatever_the_pairs_are_like() {
        for value in ["", "short", &"x".repeat(300)] {
            let pairs: Vec<_> = (0..20_000).map(|number| pair(number, value)).collect();
            let cuts = cut(&pairs);
            let bytes: usize = cuts.iter().map(|cut| cut.contents.len()).sum();
            let average = bytes / cuts.len();
            assert!((800..1200).contains(&average), "{average} bytes with values {value:?}");
            assert!(cuts.iter().all(|cut| cut.contents.len() <= 4000));
        }
    }

    #[test]
    fn a_changed_or_a_new_pair_changes_the_pieces_around_it_only() {
        let mut pairs: Vec<_> = (0..2000).map(|number| pair(2 * number, "some value")).collect();
        let ids = |pairs: &[LastingPair]| -> BTreeSet<PieceId> {
            cut(pairs).iter().map(|cut| cut.piece().id).collect()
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
        fn all_pairs_come_back_from_pieces_that_follow_each_other(
            numbers in proptest::collection::btree_set(0u64..1000, 0..200),
            len in 0usize..6000,
        ) {
            let value = "v".repeat(len);
            let pairs: Vec<_> = numbers.iter().map(|&number| pair(number, &value)).collect();
            let cuts = cut(&pairs);
            let mut found = Vec::new();
            let mut start = Bytes::from("a");
            for cut in &cuts {
                prop_assert_eq!(&cut.start, &start);
                let piece = cut.piece();
                found.extend(piece.decode(&piece::encode(&cut.contents)).unwrap());
                start = Bytes::from(format!("key-{:05}", numbers.iter().nth(found.len()).unwrap_or(&0)));
            }
            prop_assert_eq!(found, pairs);
        }
    }
}
