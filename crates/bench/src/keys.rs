//! The benchmark dataset: its keys, key selection, and self-verifying values.
//!
//! A key is [`KEY_BYTES`] bytes long and consists of a common prefix and a zero-padded decimal
//! index, so keys sort by index. All keys are built once in a single buffer and handed out as
//! slices of it.
//!
//! A value is `crc32c(key, payload)` as 4 little-endian bytes, followed by a random, incompressible
//! payload. A reader needs only the key to detect a corrupt, torn or misplaced value.
//!
//! The SQL workloads embed the same indexes and values in table keys and rows
//! (`crate::sql`).
//!
//! [`crate::workload`] generates operations on the keys, and [`crate::load`]
//! writes them to the target.

use bytes::{BufMut, Bytes, BytesMut};
use client::Pair;
use types::KeyRange;

use crate::error::OpError;
use crate::{
    checksum::{CHECKSUM_BYTES, checksum},
    sql::TablePart,
    zipf::Zipf,
};

/// The length of a key, without any keyspace prefix. SQL table keys have their own length.
pub const KEY_BYTES: usize = 40;

/// The prefix of all keys outside the SQL table.
pub(crate) const NAME: &[u8] = b"tinykv-bench:";

/// The length of an index entry's value.
const ENTRY_BYTES: usize = 8;

/// An upper bound on all key indexes, including the indexes of keys inserted during a run.
const KEYS_END: u64 = 1 << 62;

/// The Zipf exponent that benchmarks such as YCSB conventionally use.
const ZIPF_EXPONENT: f64 = 0.99;

/// A prime larger than any key count. `rank * SPREAD % count` maps popularity ranks to key indexes
/// one-to-one, and scatters the hot keys over the key range.
const SPREAD: u64 = 2_147_483_647;

/// The size of the pool of random bytes that payloads are copied from.
const POOL_BYTES: usize = 1 << 20;

/// The size of the arena chunks that values are allocated from.
const ARENA_BYTES: usize = 64 << 10;

/// The format of a dataset's keys.
#[derive(Clone, Debug)]
enum KeyFormat {
    /// [`NAME`], followed by the key's index.
    Named,
    /// The row keys or index keys of a SQL table.
    Table(TablePart),
}

impl KeyFormat {
    /// Appends the key with the given index to `out`.
    fn write_key(&self, index: u64, out: &mut Vec<u8>) {
        match self {
            KeyFormat::Table(part) => part.write_key(index, out),
            KeyFormat::Named => {
                let start = out.len();
                out.extend_from_slice(NAME);
                let number = index.to_string();
                out.resize(start + KEY_BYTES - number.len(), b'0');
                out.extend_from_slice(number.as_bytes());
            }
        }
    }
}

/// The benchmark's keys, and the information needed to verify their values.
#[derive(Debug)]
pub struct Dataset {
    keys: Bytes,
    key_bytes: usize,
    format: KeyFormat,
    /// The row header that precedes the checksum in every value. Empty unless values are SQL rows.
    header: Bytes,
    /// An exclusive upper bound on all benchmark keys, including keys left by runs with a larger
    /// dataset.
    end: Bytes,
    count: u64,
    value_bytes: usize,
}

impl Dataset {
    /// Creates a dataset of `count` keys, with values of `value_bytes` bytes. `count` must be at
    /// least 1, and a value must have room for its 4-byte checksum.
    pub fn new(count: u64, value_bytes: usize) -> Dataset {
        let end = types::key::prefix_end(NAME).into();
        Dataset::with_format(KeyFormat::Named, Bytes::new(), end, count, value_bytes)
    }

    /// Creates a dataset stored in a SQL table. For index entries, `value_bytes` is ignored and
    /// values are always [`ENTRY_BYTES`] bytes long.
    pub(crate) fn of_table(part: TablePart, count: u64, value_bytes: usize) -> Dataset {
        let value_bytes = if part == TablePart::IndexEntries { ENTRY_BYTES } else { value_bytes };
        let mut end = Vec::new();
        part.write_key(KEYS_END, &mut end);
        let header = part.header(value_bytes);
        Dataset::with_format(KeyFormat::Table(part), header, end.into(), count, value_bytes)
    }

    fn with_format(
        format: KeyFormat,
        header: Bytes,
        end: Bytes,
        count: u64,
        value_bytes: usize,
    ) -> Dataset {
        assert!(
            count >= 1 && value_bytes >= CHECKSUM_BYTES,
            "dataset needs at least one key and values large enough for a checksum"
        );

        // All keys have the same length, and share one buffer.
        let mut keys = Vec::new();
        format.write_key(0, &mut keys);
        let key_bytes = keys.len();
        keys.reserve_exact((count as usize - 1) * key_bytes);
        for index in 1..count {
            format.write_key(index, &mut keys);
        }

        Dataset { keys: keys.into(), key_bytes, format, header, end, count, value_bytes }
    }

    /// Returns the number of keys.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the value size, excluding any SQL row header.
    pub(crate) fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Returns the size of a stored value, including any SQL row header.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.header.len() + self.value_bytes
    }

    /// Returns the key with the given index. If `index` is [`Dataset::count`] or greater, the key
    /// exists in the target only if a workload has inserted it.
    pub fn key(&self, index: u64) -> Bytes {
        if self.count <= index {
            let mut key = Vec::with_capacity(self.key_bytes);
            self.format.write_key(index, &mut key);
            return key.into();
        }
        let start = index as usize * self.key_bytes;
        self.keys.slice(start..start + self.key_bytes)
    }

    /// Returns the range of all benchmark keys from `start` on.
    pub fn range_from(&self, start: Bytes) -> KeyRange {
        KeyRange { start, end: self.end.clone() }
    }

    /// Verifies the result of reading `key`. A key beyond the dataset may be absent, because its
    /// insert may still be in flight.
    ///
    /// # Errors
    /// Returns `Missing` if a loaded key is absent, or `Mismatch` if the value is wrong.
    pub fn verify_get(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), OpError> {
        match value {
            Some(value) => self.verify(key, value),
            None if *key <= self.key(self.count - 1)[..] => Err(OpError::Missing),
            None => Ok(()),
        }
    }

    /// Verifies the result of a scan that starts at an existing key.
    ///
    /// # Errors
    /// Returns `Missing` if there are no pairs, or `Mismatch` if a value is wrong.
    pub fn verify_scan(&self, pairs: &[Pair]) -> Result<(), OpError> {
        if pairs.is_empty() {
            return Err(OpError::Missing);
        }
        pairs.iter().try_for_each(|pair| self.verify(&pair.key, &pair.value))
    }

    /// Verifies that `value` is intact and was written for `key`.
    pub(crate) fn verify(&self, key: &[u8], value: &[u8]) -> Result<(), OpError> {
        match value.strip_prefix(&self.header[..]) {
            Some(value) => Dataset::verify_bare(key, value),
            None => Err(OpError::Mismatch),
        }
    }

    /// Like [`Dataset::verify`], but for a value without its SQL row header.
    pub(crate) fn verify_bare(key: &[u8], value: &[u8]) -> Result<(), OpError> {
        let Some((stored, payload)) = value.split_first_chunk::<CHECKSUM_BYTES>() else {
            return Err(OpError::Mismatch);
        };
        if u32::from_le_bytes(*stored) == checksum(key, payload) {
            Ok(())
        } else {
            Err(OpError::Mismatch)
        }
    }
}

/// Builds values in an arena. Each value is a slice of an arena chunk, so building a value copies
/// bytes but does not allocate.
#[derive(Debug)]
pub struct Values {
    pool: Vec<u8>,
    arena: BytesMut,
    payload_bytes: usize,
    /// The row header to prepend to every value.
    header: Bytes,
}

impl Values {
    /// Creates a builder for the values of `dataset`.
    pub fn of(dataset: &Dataset, rng: &mut fastrand::Rng) -> Values {
        Values { header: dataset.header.clone(), ..Values::new(dataset.value_bytes, rng) }
    }

    /// Creates a builder for values of `value_bytes` bytes, which must be at least
    /// [`CHECKSUM_BYTES`].
    pub(crate) fn new(value_bytes: usize, rng: &mut fastrand::Rng) -> Values {
        let payload_bytes = value_bytes - CHECKSUM_BYTES;
        let mut pool = vec![0; POOL_BYTES + payload_bytes];
        rng.fill(&mut pool);
        Values { pool, arena: BytesMut::new(), payload_bytes, header: Bytes::new() }
    }

    /// Builds a random value with a valid checksum for `key`.
    pub fn build(&mut self, key: &[u8], rng: &mut fastrand::Rng) -> Bytes {
        let offset = rng.usize(..POOL_BYTES);
        let payload = &self.pool[offset..offset + self.payload_bytes];
        let len = self.header.len() + CHECKSUM_BYTES + payload.len();
        if len > self.arena.capacity() {
            // `reserve` reuses the current chunk if all values sliced from it have been dropped.
            self.arena.reserve(ARENA_BYTES.max(len));
        }
        self.arena.put_slice(&self.header);
        self.arena.put_u32_le(checksum(key, payload));
        self.arena.put_slice(payload);
        self.arena.split().freeze()
    }
}

/// Chooses the key for the next operation.
#[derive(Clone, Debug)]
pub(crate) enum KeyChooser {
    /// All keys are equally likely.
    Uniform {
        /// The number of keys.
        count: u64,
    },
    /// A few hot keys receive most requests.
    Zipfian {
        /// The number of keys.
        count: u64,
        /// The distribution of popularity ranks.
        ranks: Zipf,
    },
    /// The most recently inserted keys receive most requests.
    Latest {
        /// The number of keys.
        count: u64,
        /// The distribution of age ranks, where rank 1 is the newest key.
        ranks: Zipf,
    },
}

impl KeyChooser {
    /// Creates a uniform chooser over `count` keys.
    pub(crate) fn uniform(count: u64) -> KeyChooser {
        KeyChooser::Uniform { count }
    }

    /// Creates a Zipfian chooser (exponent 0.99) whose hot keys are scattered over the key range.
    pub(crate) fn zipfian(count: u64) -> KeyChooser {
        KeyChooser::Zipfian { count, ranks: Zipf::new(count, ZIPF_EXPONENT) }
    }

    /// Creates a Zipfian chooser (exponent 0.99) that favours the newest keys, which have the
    /// highest indexes.
    pub(crate) fn latest(count: u64) -> KeyChooser {
        KeyChooser::Latest { count, ranks: Zipf::new(count, ZIPF_EXPONENT) }
    }

    /// Returns the index of the next key.
    pub(crate) fn index(&self, rng: &mut fastrand::Rng) -> u64 {
        match self {
            KeyChooser::Uniform { count } => rng.u64(..*count),
            KeyChooser::Zipfian { count, ranks } => (ranks.rank(rng) - 1) * SPREAD % count,
            KeyChooser::Latest { count, ranks } => count - ranks.rank(rng),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_are_forty_bytes_and_sort_by_index() {
        let dataset = Dataset::new(1_001, 16);
        let keys: Vec<Bytes> = (0..dataset.count()).map(|index| dataset.key(index)).collect();
        assert!(keys.is_sorted());
        assert!(
            keys.iter().all(|key| key.len() == KEY_BYTES && key.starts_with(b"tinykv-bench:0"))
        );
        assert!(
            keys.iter().all(|key| *key < dataset.end) && dataset.end.starts_with(b"tinykv-bench")
        );
        assert_eq!(&Dataset::new(8, 16).key(7)[..], b"tinykv-bench:000000000000000000000000007");
    }

    #[test]
    fn inserted_keys_sort_last_and_may_be_absent() {
        let small = Dataset::new(8, 16);
        let large = Dataset::new(1_001, 16);
        assert_eq!(small.key(1_000), large.key(1_000));
        assert!(small.key(1_000) < small.end);
        assert_eq!(small.verify_get(&small.key(7), None), Err(OpError::Missing));
        assert_eq!(small.verify_get(&small.key(8), None), Ok(()));
    }

    #[test]
    fn table_keys_are_sorted_and_values_verify() {
        for part in [TablePart::Rows, TablePart::IndexEntries] {
            let dataset = Dataset::of_table(part, 300, 100);
            let keys: Vec<Bytes> = (0..=300).map(|index| dataset.key(index)).collect();
            assert!(keys.is_sorted() && keys[300] < dataset.end);
            let mut rng = fastrand::Rng::with_seed(3);
            let value = Values::of(&dataset, &mut rng).build(&keys[1], &mut rng);
            dataset.verify(&keys[1], &value).unwrap();
            assert_eq!(dataset.verify(&keys[2], &value), Err(OpError::Mismatch));
            assert_eq!(dataset.verify(&keys[1], &value[1..]), Err(OpError::Mismatch));
        }
    }

    #[test]
    fn verify_rejects_wrong_key_and_corrupt_value() {
        let dataset = Dataset::new(10, 256);
        let mut rng = fastrand::Rng::with_seed(3);
        let mut values = Values::new(256, &mut rng);
        let one = dataset.key(1);
        let two = dataset.key(2);
        let value = values.build(&one, &mut rng);

        assert_eq!(value.len(), 256);
        dataset.verify(&one, &value).unwrap();
        assert!(dataset.verify(&two, &value).is_err());

        for position in [0, 3, 4, 255] {
            let mut corrupt = value.to_vec();
            corrupt[position] ^= 1;
            assert!(
                dataset.verify(&one, &corrupt).is_err(),
                "bit flip in byte {position} was not detected"
            );
        }

        assert!(dataset.verify(&one, &value[..255]).is_err());
        assert!(dataset.verify(&one, b"").is_err());
    }

    #[test]
    fn scan_verifies_all_pairs_and_rejects_empty_result() {
        let dataset = Dataset::new(2, 64);
        let mut rng = fastrand::Rng::with_seed(1);
        let value = Values::new(64, &mut rng).build(&dataset.key(1), &mut rng);
        let pair = |index| Pair { key: dataset.key(index), value: value.clone() };

        assert_eq!(dataset.verify_scan(&[pair(1), pair(1)]), Ok(()));
        assert_eq!(dataset.verify_scan(&[pair(1), pair(0)]), Err(OpError::Mismatch));
        assert_eq!(dataset.verify_scan(&[]), Err(OpError::Missing));
    }

    #[test]
    fn values_stay_valid_across_arena_chunks() {
        let dataset = Dataset::new(1_000, 300);
        let mut rng = fastrand::Rng::with_seed(3);
        let mut values = Values::new(300, &mut rng);
        let built: Vec<Bytes> =
            (0..dataset.count()).map(|index| values.build(&dataset.key(index), &mut rng)).collect();
        for (index, value) in built.iter().enumerate() {
            dataset.verify(&dataset.key(index as u64), value).unwrap();
        }
        assert_ne!(built[0], built[1]);
    }

    #[test]
    fn minimum_value_is_only_a_checksum() {
        let dataset = Dataset::new(1, CHECKSUM_BYTES);
        let mut rng = fastrand::Rng::with_seed(3);
        let value = Values::new(CHECKSUM_BYTES, &mut rng).build(&dataset.key(0), &mut rng);
        assert_eq!(value.len(), CHECKSUM_BYTES);
        dataset.verify(&dataset.key(0), &value).unwrap();
    }

    #[test]
    fn zipfian_ranks_map_to_keys_one_to_one() {
        for count in [1, 10, 1_000, 100_000] {
            let indexes: BTreeSet<u64> = (0..count).map(|rank| rank * SPREAD % count).collect();
            assert_eq!(indexes.len() as u64, count);
        }
    }

    #[test]
    fn choosers_are_deterministic_and_in_bounds() {
        for chooser in [KeyChooser::uniform(100), KeyChooser::zipfian(100), KeyChooser::latest(100)]
        {
            let sample = || {
                let mut rng = fastrand::Rng::with_seed(9);
                (0..1_000).map(|_| chooser.index(&mut rng)).collect::<Vec<_>>()
            };
            assert_eq!(sample(), sample());
            assert!(sample().iter().all(|index| *index < 100));
        }
    }

    #[test]
    fn latest_distribution_favours_newest_key() {
        let chooser = KeyChooser::latest(100);
        let mut rng = fastrand::Rng::with_seed(9);
        let mut counts = [0; 100];
        for _ in 0..10_000 {
            counts[chooser.index(&mut rng) as usize] += 1;
        }
        assert_eq!(counts.iter().max(), Some(&counts[99]));
        assert!(counts[..50].iter().sum::<u32>() < counts[50..].iter().sum());
    }
}
