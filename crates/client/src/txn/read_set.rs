//! The reads of a serializable transaction, each with its result or a digest of it.
//!
//! A result is what the store returned, without the transaction's buffered writes. A scan is
//! recorded as the command that was sent, so repeating it needs no range arithmetic.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};
use types::{Bytes, KeyRange, limits, marks::mutant};

use super::command::{Command, ReadAt};
use crate::request::{Direction, Pair};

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
    bytes: usize,
}

/// The result of reading one key.
#[derive(Clone, Debug)]
pub(super) enum KeyRead {
    Absent,
    Copied(Bytes),
    Hashed { digest: Digest, value_len: usize },
}

impl KeyRead {
    fn value_len(&self) -> usize {
        match self {
            KeyRead::Absent => 0,
            KeyRead::Copied(value) => value.len(),
            KeyRead::Hashed { value_len, .. } => *value_len,
        }
    }

    /// Returns whether a second read of the key has the same result.
    fn matches(&self, pair: Option<&Pair>) -> bool {
        match (self, pair) {
            (KeyRead::Absent, None) => true,
            (KeyRead::Absent, Some(_)) | (_, None) => false,
            (KeyRead::Copied(value), Some(pair)) => *value == pair.value,
            (KeyRead::Hashed { digest: old, .. }, Some(pair)) => digest([pair]) == *old,
        }
    }
}

/// A scan command without its timestamp.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Scan {
    start: Bytes,
    end: Bytes,
    limit: usize,
    keys_only: bool,
    is_reverse: bool,
}

impl ReadSet {
    /// Records that the get, batch get or scan `command` returned `pairs`.
    pub(super) fn record(&mut self, command: &Command, pairs: &[Pair]) {
        if pairs.is_empty() && mutant!("serializable_skips_empty_reads") {
            return;
        }

        match command {
            Command::Get { key, .. } => self.record_key(key, pairs.first()),
            Command::BatchGet { keys, .. } => {
                let found = by_key(pairs);
                for key in keys {
                    self.record_key(key, found.get(key).copied());
                }
            }
            Command::Scan { range, limit, keys_only, direction, .. } => {
                let scan = Scan {
                    start: Bytes::copy_from_slice(&range.start),
                    end: Bytes::copy_from_slice(&range.end),
                    limit: *limit,
                    keys_only: *keys_only,
                    is_reverse: *direction == Direction::Reverse,
                };
                if !self.scans.contains_key(&scan)
                    && self.reserve(scan.start.len() + scan.end.len())
                {
                    self.scans.insert(scan, digest(pairs));
                }
            }
            _ => {}
        }
    }

    /// Records a read of `key`. `pair` is `None` if the key does not exist.
    pub(super) fn record_key(&mut self, key: &Bytes, pair: Option<&Pair>) {
        if self.keys.contains_key(key) || !self.reserve(key.len()) {
            return;
        }

        // Copy the key and the value, because they may share their buffer with a large response.
        let read = match pair {
            None => KeyRead::Absent,
            Some(pair) if self.bytes + pair.value.len() <= COPY_BYTES_MAX => {
                self.bytes += pair.value.len();
                KeyRead::Copied(Bytes::copy_from_slice(&pair.value))
            }
            Some(pair) => KeyRead::Hashed { digest: digest([pair]), value_len: pair.value.len() },
        };
        self.keys.insert(Bytes::copy_from_slice(key), read);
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
        self.keys.is_empty() && self.scans.is_empty() && !self.has_overflowed()
    }

    /// Removes a scan or a batch of keys, and returns the check that repeats it at `at`.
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

        let (Scan { start, end, limit, keys_only, is_reverse }, digest) = self.scans.pop_first()?;
        let range = KeyRange::new(start.clone(), end);
        let direction = if is_reverse { Direction::Reverse } else { Direction::Forward };
        let command = Command::Scan { range, limit, keys_only, direction, at };
        Some((command, Expected::Scan { start, digest }))
    }
}

/// The result that a repeated read must have.
#[derive(Debug)]
pub(super) enum Expected {
    Keys(Vec<(Bytes, KeyRead)>),
    Scan { start: Bytes, digest: Digest },
}

impl Expected {
    /// Compares `pairs` with the first result. Returns the first key that has changed, or the start
    /// of the scan's range.
    pub(super) fn find_change(&self, pairs: &[Pair]) -> Option<&Bytes> {
        match self {
            Expected::Keys(keys) => {
                let found = by_key(pairs);
                let changed =
                    keys.iter().find(|(key, read)| !read.matches(found.get(key).copied()));
                changed.map(|(key, _)| key)
            }
            Expected::Scan { start, digest: old } => (digest(pairs) != *old).then_some(start),
        }
    }
}

fn by_key(pairs: &[Pair]) -> BTreeMap<&Bytes, &Pair> {
    pairs.iter().map(|pair| (&pair.key, pair)).collect()
}

/// Returns the SHA-256 of a sequence of pairs. Each key and value is preceded by its length.
pub fn digest<'a>(pairs: impl IntoIterator<Item = &'a Pair>) -> [u8; 32] {
    let mut hasher = Sha256::new();
    for Pair { key, value } in pairs {
        hasher.update((key.len() as u64).to_be_bytes());
        hasher.update(key);
        hasher.update((value.len() as u64).to_be_bytes());
        hasher.update(value);
    }
    hasher.finalize().into()
}
