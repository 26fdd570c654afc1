//! The reads of a serializable transaction, each with its result or a digest of it.
//!
//! A result is what the store returned, without the transaction's buffered writes. A scan is
//! recorded as the command that was sent, so repeating it needs no range arithmetic.

use std::{collections::BTreeMap, sync::Arc};

use sha2::{Digest as _, Sha256};
use types::{Bytes, Deadline, KeyRange, TimeStamp, limits, marks::mutant};

use super::{
    command::{Command, Count, ReadAt},
    reads::Detail,
};
use crate::request::{Direction, Pair, VersionedPair};

/// The approximate memory of one recorded read, without its keys.
pub(super) const READ_OVERHEAD_BYTES: usize = 128;

/// A set copies values until it has reached this size, and hashes the rest. Copying and comparing
/// are much faster than hashing.
const COPY_BYTES_MAX: usize = 64 << 10;

type Digest = [u8; 32];

/// The reads that a commit must repeat.
#[derive(Clone, Debug, Default)]
pub struct ReadSet {
    keys: BTreeMap<Bytes, KeyRead>,
    scans: BTreeMap<Scan, Digest>,
    /// The counted and the deleted ranges, by their start and end.
    ranges: BTreeMap<(Bytes, Bytes), RangeRead>,
    bytes: usize,
}

/// The result of reading one key.
#[derive(Clone, Debug)]
pub(super) struct KeyRead {
    value: ValueRead,
    /// The version and the deadline, if the application has seen them.
    version: Option<(TimeStamp, Option<Deadline>)>,
}

#[derive(Clone, Debug)]
enum ValueRead {
    Absent,
    Copied(Bytes),
    Hashed { digest: Digest, value_len: usize },
}

impl KeyRead {
    fn value_len(&self) -> usize {
        match &self.value {
            ValueRead::Absent => 0,
            ValueRead::Copied(value) => value.len(),
            ValueRead::Hashed { value_len, .. } => *value_len,
        }
    }

    /// Returns whether a second read of the key has the same result.
    fn matches(&self, pair: Option<&VersionedPair>) -> bool {
        let Some(pair) = pair else { return matches!(self.value, ValueRead::Absent) };
        let has_value = match &self.value {
            ValueRead::Absent => false,
            ValueRead::Copied(value) => *value == pair.value,
            ValueRead::Hashed { digest, .. } => digest_of([pair], Detail::Values) == *digest,
        };
        has_value && self.version.is_none_or(|seen| seen == (pair.version, pair.deadline))
    }
}

/// The keys that a count or a range deletion has found. A deleted key may expire before the commit,
/// because the application has not seen it.
#[derive(Clone, Debug)]
enum RangeRead {
    /// The number of keys, and the deadlines of those that may expire.
    Count { keys: u64, deadlines: Arc<[Deadline]> },
    /// The keys themselves.
    Keys(Arc<[VersionedPair]>),
}

/// A scan command without its timestamp.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Scan {
    start: Bytes,
    end: Bytes,
    limit: usize,
    keys_only: bool,
    is_reverse: bool,
    detail: Detail,
}

impl ReadSet {
    /// Records that the get, batch get or scan `command` returned `pairs`.
    pub(super) fn record(&mut self, command: &Command, pairs: &[VersionedPair], detail: Detail) {
        if pairs.is_empty() && mutant!("serializable_skips_empty_reads") {
            return;
        }

        match command {
            Command::Get { key, .. } => self.record_key(key, pairs.first(), detail),
            Command::BatchGet { keys, .. } => {
                let found = by_key(pairs);
                for key in keys {
                    self.record_key(key, found.get(key).copied(), detail);
                }
            }
            Command::Scan { range, limit, keys_only, direction, .. } => {
                let scan = Scan {
                    start: Bytes::copy_from_slice(&range.start),
                    end: Bytes::copy_from_slice(&range.end),
                    limit: *limit,
                    keys_only: *keys_only,
                    is_reverse: *direction == Direction::Reverse,
                    detail,
                };
                if !self.scans.contains_key(&scan)
                    && self.reserve(scan.start.len() + scan.end.len())
                {
                    self.scans.insert(scan, digest_of(pairs, detail));
                }
            }
            _ => {}
        }
    }

    /// Records a read of `key`. `pair` is `None` if the key does not exist.
    pub(super) fn record_key(&mut self, key: &Bytes, pair: Option<&VersionedPair>, detail: Detail) {
        let version =
            pair.filter(|_| detail == Detail::Versions).map(|pair| (pair.version, pair.deadline));
        if let Some(read) = self.keys.get_mut(key) {
            read.version = read.version.or(version);
            return;
        }
        if !self.reserve(key.len()) {
            return;
        }

        // Copy the key and the value, because they may share their buffer with a large response.
        let value = match pair {
            None => ValueRead::Absent,
            Some(pair) if self.bytes + pair.value.len() <= COPY_BYTES_MAX => {
                self.bytes += pair.value.len();
                ValueRead::Copied(Bytes::copy_from_slice(&pair.value))
            }
            Some(pair) => ValueRead::Hashed {
                digest: digest_of([pair], Detail::Values),
                value_len: pair.value.len(),
            },
        };
        self.keys.insert(Bytes::copy_from_slice(key), KeyRead { value, version });
    }

    /// Records that the snapshot has `keys` keys in `range`.
    pub(super) fn record_count(&mut self, range: &KeyRange, keys: u64) {
        if !self.ranges.contains_key(&(range.start.clone(), range.end.clone())) {
            self.record_range(range, 0, RangeRead::Count { keys, deadlines: Arc::default() });
        }
    }

    /// Records that the transaction deletes the keys `stored`, which are all keys of `range`, without
    /// pessimistic locks. The prewrite proves that those keys are unchanged, so a count suffices to
    /// find a new key.
    pub(super) fn record_deletion(&mut self, range: &KeyRange, stored: &[VersionedPair]) {
        let deadlines: Arc<[Deadline]> = stored.iter().filter_map(|pair| pair.deadline).collect();
        let keys = stored.len() as u64;
        self.record_range(range, deadlines.len(), RangeRead::Count { keys, deadlines });
    }

    /// Like [`ReadSet::record_deletion`], if another transaction may have deleted one of the keys
    /// before this one has locked it. A count would then miss a new key.
    pub(super) fn record_locked_deletion(&mut self, range: &KeyRange, stored: Vec<VersionedPair>) {
        self.record_range(range, stored.len(), RangeRead::Keys(stored.into()));
    }

    /// The keys of a deletion belong to the write buffer, so each of the `items` counts as 8 bytes.
    fn record_range(&mut self, range: &KeyRange, items: usize, read: RangeRead) {
        if self.reserve(range.start.len() + range.end.len() + items * 8) {
            let bounds = (Bytes::copy_from_slice(&range.start), Bytes::copy_from_slice(&range.end));
            self.ranges.insert(bounds, read);
        }
    }

    /// Accounts for one more read. Returns false if the set is full.
    fn reserve(&mut self, key_bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_add(key_bytes + READ_OVERHEAD_BYTES);
        !self.has_overflowed()
    }

    /// Forgets the read of a key that the commit locks. The prewrite checks that key for conflicts.
    pub(super) fn remove_key(&mut self, key: &Bytes) {
        self.keys.remove(key);
    }

    /// Returns whether some reads were not recorded, because the set was full.
    pub(super) fn has_overflowed(&self) -> bool {
        self.bytes > limits::CLIENT_READ_SET_BYTES_MAX
    }

    /// Returns whether a commit has no reads to repeat.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
            && self.scans.is_empty()
            && self.ranges.is_empty()
            && !self.has_overflowed()
    }

    /// Removes a batch of keys, a range or a scan, and returns the check that repeats it at `at`.
    pub(super) fn pop(&mut self, at: ReadAt) -> Option<(Command, Expected)> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < limits::CLIENT_BATCH_KEYS_MAX
            && bytes < limits::CLIENT_BATCH_BYTES_MAX
            && let Some((key, read)) = self.keys.pop_first()
        {
            bytes += key.len() + read.value_len();
            batch.push((key, read));
        }
        if !batch.is_empty() {
            let keys = batch.iter().map(|(key, _)| key.clone()).collect();
            return Some((Command::BatchGet { keys, at }, Expected::Keys(batch)));
        }

        if let Some(((start, end), read)) = self.ranges.pop_first() {
            return Some(read.into_check(KeyRange::new(start, end), at));
        }

        let (scan, digest) = self.scans.pop_first()?;
        let Scan { start, end, limit, keys_only, is_reverse, detail } = scan;
        let range = KeyRange::new(start.clone(), end);
        let direction = if is_reverse { Direction::Reverse } else { Direction::Forward };
        let command = Command::Scan { range, limit, keys_only, direction, at };
        Some((command, Expected::Scan { start, digest, detail }))
    }
}

impl RangeRead {
    /// Returns the read that finds the same keys in `range` at `at`, except for those that expire.
    fn into_check(self, range: KeyRange, at: ReadAt) -> (Command, Expected) {
        let start = range.start.clone();
        let commit_ts = at.version;
        let has_passed = |deadline: &Deadline| deadline.has_passed(commit_ts);

        match self {
            RangeRead::Count { keys, deadlines } => {
                let expired = deadlines.iter().copied().filter(has_passed).count() as u64;
                (Command::Count { range, at }, Expected::Count { start, keys: keys - expired })
            }
            RangeRead::Keys(stored) => {
                let live = stored.iter().filter(|pair| !pair.deadline.iter().any(has_passed));
                let detail = Detail::Values;
                let direction = Direction::Forward;
                let scan =
                    Command::Scan { range, limit: usize::MAX, keys_only: true, direction, at };
                (scan, Expected::Scan { start, digest: digest_of(live, detail), detail })
            }
        }
    }
}

/// The result that a repeated read must have.
#[derive(Debug)]
pub(super) enum Expected {
    Keys(Vec<(Bytes, KeyRead)>),
    Scan { start: Bytes, digest: Digest, detail: Detail },
    Count { start: Bytes, keys: u64 },
}

impl Expected {
    /// Compares `pairs` or `count` with the first result. Returns the first key that has changed, or
    /// the start of the range.
    pub(super) fn find_change(&self, pairs: &[VersionedPair], count: Count) -> Option<&Bytes> {
        match self {
            Expected::Keys(keys) => {
                let found = by_key(pairs);
                let changed =
                    keys.iter().find(|(key, read)| !read.matches(found.get(key).copied()));
                changed.map(|(key, _)| key)
            }
            Expected::Scan { start, digest, detail } => {
                (digest_of(pairs, *detail) != *digest).then_some(start)
            }
            Expected::Count { start, keys } => (count.keys != *keys).then_some(start),
        }
    }
}

fn by_key(pairs: &[VersionedPair]) -> BTreeMap<&Bytes, &VersionedPair> {
    pairs.iter().map(|pair| (&pair.key, pair)).collect()
}

/// Returns the SHA-256 of a sequence of pairs. Each key and value is preceded by its length.
pub fn digest<'a>(pairs: impl IntoIterator<Item = &'a Pair>) -> [u8; 32] {
    let mut hasher = Sha256::new();
    for Pair { key, value } in pairs {
        hash_pair(&mut hasher, key, value);
    }
    hasher.finalize().into()
}

/// Like [`digest`], but also covers the versions and the deadlines if `detail` has them.
fn digest_of<'a>(pairs: impl IntoIterator<Item = &'a VersionedPair>, detail: Detail) -> Digest {
    let mut hasher = Sha256::new();
    for pair in pairs {
        hash_pair(&mut hasher, &pair.key, &pair.value);
        if detail == Detail::Versions {
            hasher.update(pair.version.0.to_be_bytes());
            hasher.update(Deadline::to_wire(pair.deadline).to_be_bytes());
        }
    }
    hasher.finalize().into()
}

fn hash_pair(hasher: &mut Sha256, key: &[u8], value: &[u8]) {
    hasher.update((key.len() as u64).to_be_bytes());
    hasher.update(key);
    hasher.update((value.len() as u64).to_be_bytes());
    hasher.update(value);
}
