//! A cache of recently read values in front of an engine.
//!
//! A point read in an LSM tree searches the memtable and one or two SSTs. It takes three to six
//! microseconds, mostly because of about thirty CPU cache misses. A row cache hit costs one hash
//! and a few CPU cache misses.
//!
//! The cache is set-associative. A key's hash selects a set, and each set has its own lock, a few
//! rows and a size limit. Within a set, rows are evicted with the CLOCK algorithm. This design
//! bounds memory without a global LRU list and keeps lock contention low.
//!
//! Sequence numbers keep the cache consistent with snapshots. Snapshot `n` includes the write
//! batches up to batch `n`. A row is valid for every snapshot whose number is at least the row's
//! `since` field. Before snapshot `n` is published, the writer of batch `n` updates the cached rows
//! of the written keys and records `n` in each affected set. Older snapshots then ignore the
//! updated rows and read from the engine. A value read from snapshot `p` is cached only if no batch
//! after `p` has written a key in the same set.
//!
//! A range deletion or an ingestion *purges* its range. The other rows stay, because each move of a
//! replica would otherwise empty the caches of two stores. A search of all sets would block the
//! writer, so each set applies the recent purges when it is next used.
//!
//! For [`ColumnFamily::Write`], the cache holds only the newest version of each key
//! ([`Snapshot::newest`](crate::Snapshot::newest)). The version is stored at the start of the row's
//! value instead of in the row's key. A version may reference a user value in
//! [`ColumnFamily::Default`]. Once that user value has been read, it is stored in the same row, so
//! a transactional read touches one row instead of two. [`ColumnFamily::Meta`] is read only at
//! startup and is not cached.

use std::{
    borrow::Cow,
    cmp::Ordering,
    collections::VecDeque,
    sync::{
        Mutex, MutexGuard, RwLock,
        atomic::{self, AtomicU64},
    },
};

use bytes::Buf;
use types::{Bytes, KeyRange};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{CacheLoan, ColumnFamily, Result, VERSION_BYTES, batch::owned, cpu_cache::prefetch};

/// The maximum total size of the rows in one set of the set-associative cache.
const SET_BYTES: usize = 8 << 10;

/// The maximum number of rows in one cache set. With this many rows, the set's 16-bit hash tags
/// fill exactly one CPU cache line.
const WAYS: usize = 32;

/// The maximum size of a cached row. A larger row would evict many small rows. It would also gain
/// little from caching, because most of its read time is spent copying the value.
const ROW_BYTES_MAX: usize = SET_BYTES / 4;

/// The memory used by a row in addition to its key and value.
const ROW_OVERHEAD: usize = size_of::<Row>() + 16;

/// The cache takes back lent memory in this many steps.
const LOAN_STEPS: usize = 64;

/// The number of remembered purges. It also bounds the work of applying them: a set drops all its
/// rows if they would need more comparisons.
const PURGES_MAX: usize = 1024;

/// The number of sets from which the cache's size is estimated. A store often asks for its engine's
/// statistics, and a large cache has millions of sets.
const SAMPLED_SETS: usize = 1024;

/// A row cache. The default instance has no capacity and caches nothing.
#[derive(Default)]
pub(crate) struct RowCache {
    sets: Box<[AlignedSet]>,
    /// Receives the memory that no set has needed yet.
    loan: Option<CacheLoan>,
    /// The sum of the peak sizes of the sets. A full cache no longer updates it.
    peak_bytes: Mutex<usize>,
    /// The latest purged ranges with the sequence numbers of their writes, newest first.
    purges: RwLock<VecDeque<(KeyRange, u64)>>,
    /// The number of purges so far. It changes only under the write lock of `purges`.
    purge_count: AtomicU64,
}

/// A cache set that is aligned to two CPU cache lines. CPUs fetch cache lines in pairs, so this
/// alignment avoids false sharing between neighbouring sets.
#[derive(Default)]
#[repr(align(128))]
struct AlignedSet(Mutex<Set>);

#[derive(Default)]
struct Set {
    /// One tag per row, holding the low 16 bits of the hash of the row's key. A lookup compares the
    /// tags first, so it can skip most rows without loading them from memory.
    tags: [u16; WAYS],
    rows: Vec<Row>,
    bytes: usize,
    peak_bytes: u32,
    /// The hand of the CLOCK eviction algorithm: the index in `rows` at which the last eviction
    /// scan stopped.
    hand: u32,
    /// The sequence number of the last batch that wrote a key that hashes to this set. Values read
    /// from older snapshots may be stale, and are not inserted.
    last_write: u64,
    /// The number of purges that this set has applied.
    purge_count: u64,
}

/// A cache entry. It holds the value of a key, or records that the key does not exist.
struct Row {
    /// The column family, key and value, concatenated. A [`ColumnFamily::Write`] row also stores
    /// its version number between the key and the value. It may end with the user value that the
    /// version references in [`ColumnFamily::Default`].
    data: Box<[u8]>,
    /// The sequence number of the oldest snapshot for which the row is valid.
    since: u64,
    key_len: u16,
    /// For a [`ColumnFamily::Write`] row, the length of the referenced user value that is stored at
    /// the end of `data`. `None` if no such value is cached.
    referenced_len: Option<u16>,
    exists: bool,
    used: bool,
}

impl RowCache {
    /// Creates a cache with a capacity of about `bytes`. A capacity of 0 disables caching.
    pub(crate) fn new(bytes: u64) -> RowCache {
        let sets = usize::try_from(bytes).unwrap_or(usize::MAX) / SET_BYTES;
        RowCache { sets: (0..sets).map(|_| AlignedSet::default()).collect(), ..RowCache::default() }
    }

    /// Lends the unused capacity to another cache. Scans add no rows, but profit from blocks.
    pub(crate) fn lending_to(self, loan: Option<CacheLoan>) -> RowCache {
        let loan = loan.filter(|_| !self.sets.is_empty()).inspect(|loan| loan(self.spare_bytes(0)));
        RowCache { loan, ..self }
    }

    /// Blocks all users of the cache until the result is dropped.
    #[cfg(test)]
    pub(crate) fn lock_all(&self) -> impl Sized {
        Vec::from_iter(self.sets.iter().map(lock))
    }

    fn spare_bytes(&self, peak_bytes: usize) -> u64 {
        let capacity = self.sets.len() * SET_BYTES;
        (capacity - peak_bytes.next_multiple_of(capacity / LOAN_STEPS)) as u64
    }

    /// Takes back lent memory if `set` has grown.
    fn reclaim(&self, set: &mut Set) {
        let growth = set.bytes.saturating_sub(set.peak_bytes as usize);
        let Some(loan) = self.loan.as_ref().filter(|_| growth > 0) else { return };
        let mut total = self.peak_bytes.lock().expect("row cache lock poisoned");
        let lent = self.spare_bytes(*total);
        *total += growth;
        set.peak_bytes = set.bytes as u32;

        let spare = self.spare_bytes(*total);
        if spare < lent {
            loan(spare);
        }
    }

    /// Looks up `key` as of the snapshot with sequence number `number`. Returns `None` on a cache
    /// miss, and `Some(None)` if the key is known not to exist.
    pub(crate) fn get(&self, cf: ColumnFamily, key: &[u8], number: u64) -> Option<Option<Bytes>> {
        match cf {
            ColumnFamily::Default | ColumnFamily::Lock => self.read(cf, key, number),
            ColumnFamily::Write | ColumnFamily::Meta => None,
        }
    }

    /// Prefetches the cached rows of `keys` into the CPU cache. A lookup incurs three CPU cache
    /// misses in sequence, as it loads the key's set, then the row, then the row's data. This
    /// method prefetches the sets of all keys, then all rows, then all data, so that the misses of
    /// different keys overlap.
    pub(crate) fn prefetch(&self, cf: ColumnFamily, keys: &[Cow<'_, [u8]>]) {
        let mut slots = Vec::with_capacity(keys.len());
        slots.extend(keys.iter().filter_map(|key| self.locate(cf, key)));
        for (slot, _) in &slots {
            prefetch::<AlignedSet>(slot);
        }
        let each_row = |load: fn(&Row)| {
            for (slot, tag) in &slots {
                let set = lock(slot);
                for i in set.tagged(*tag).take(1) {
                    load(&set.rows[i]);
                }
            }
        };
        each_row(prefetch::<Row>);
        each_row(|row| prefetch::<[u8]>(&row.data));
    }

    /// Caches `value` as the result of reading `key` from the engine snapshot with sequence number
    /// `number`. A `value` of `None` means that the key does not exist.
    pub(crate) fn fill(&self, cf: ColumnFamily, key: &[u8], number: u64, value: Option<&[u8]>) {
        match cf {
            ColumnFamily::Default | ColumnFamily::Lock => {
                self.insert(cf, key, number, value.map(|value| [&[][..], value]));
            }
            ColumnFamily::Write | ColumnFamily::Meta => {}
        }
    }

    /// Returns the cached newest version of `key` (see
    /// [`Snapshot::newest`](crate::Snapshot::newest)), as of the snapshot with sequence number
    /// `number`. Returns `None` on a cache miss.
    fn newest(&self, key: &[u8], number: u64) -> Option<Option<(u64, Bytes)>> {
        let found = self.read(ColumnFamily::Write, key, number)?;
        Some(found.map(|mut value| (value.get_u64(), value)))
    }

    /// Caches the newest version of `key`, as read from the engine snapshot with sequence number
    /// `number`.
    fn fill_newest(&self, key: &[u8], number: u64, newest: Option<&(u64, Bytes)>) {
        let version = newest.map_or(0, |(version, _)| *version).to_be_bytes();
        self.insert(
            ColumnFamily::Write,
            key,
            number,
            newest.map(|(_, value)| [&version[..], value]),
        );
    }

    /// Returns the newest version of `key` as of the snapshot with sequence number `number`. On a
    /// cache miss, calls `find` to read the version from that snapshot, and caches the result.
    pub(crate) fn newest_or(
        &self,
        key: &[u8],
        number: u64,
        find: impl FnOnce() -> Result<Option<(u64, Bytes)>>,
    ) -> Result<Option<(u64, Bytes)>> {
        if let Some(cached) = self.newest(key, number) {
            return Ok(cached);
        }
        let found = find()?;
        self.fill_newest(key, number, found.as_ref());
        Ok(found)
    }

    /// Returns the user value that the given `version` of `key` refers to (see
    /// [`Snapshot::value_of`](crate::Snapshot::value_of)). On a cache miss, calls `find` to read
    /// the value from the snapshot with sequence number `number`. The value is then cached only if
    /// the cache holds `version` as the key's newest version.
    pub(crate) fn value_of_or(
        &self,
        key: &[u8],
        version: u64,
        number: u64,
        find: impl FnOnce() -> Result<Option<Bytes>>,
    ) -> Result<Option<Bytes>> {
        let version = version.to_be_bytes();
        if let Some((mut set, tag)) = self.set(ColumnFamily::Write, key)
            && let Some(row) = set.row(tag, ColumnFamily::Write, key, number)
            && row.value().starts_with(&version)
            && let Some(referenced) = row.referenced()
        {
            return Ok(Some(Bytes::copy_from_slice(referenced)));
        }

        // On a miss, attach the value to the row if the row still holds this version.
        let found = find()?;
        if let Some(referenced) = &found
            && let Some((mut set, tag)) = self.set(ColumnFamily::Write, key)
            && let Some(row) = set.row(tag, ColumnFamily::Write, key, number)
            && row.value().starts_with(&version)
            && let row @ Some(_) = row.with_referenced(referenced)
        {
            set.put(tag, ColumnFamily::Write, key, row);
            self.reclaim(&mut set);
        }
        Ok(found)
    }

    fn read(&self, cf: ColumnFamily, key: &[u8], number: u64) -> Option<Option<Bytes>> {
        let (mut set, tag) = self.set(cf, key)?;
        let row = set.row(tag, cf, key, number)?;
        Some(row.exists.then(|| Bytes::copy_from_slice(row.value())))
    }

    fn insert(&self, cf: ColumnFamily, key: &[u8], number: u64, value: Option<[&[u8]; 2]>) {
        let Some((mut set, tag)) = self.set(cf, key) else { return };
        if set.last_write <= number {
            set.put(tag, cf, key, Row::new(cf, key, number, value));
            self.reclaim(&mut set);
        }
    }

    /// Prefetches the set that [`RowCache::write`] locks for `key` into the CPU cache.
    pub(crate) fn prefetch_write(&self, cf: ColumnFamily, key: &[u8]) {
        if let Some((slot, _)) = split_version(cf, key).and_then(|(key, _)| self.locate(cf, key)) {
            prefetch::<AlignedSet>(slot);
        }
    }

    /// Updates the cache for a write of `key` by the batch with sequence number `number`. A `value`
    /// of `None` is a delete. Must be called before any snapshot that includes the batch is
    /// published.
    pub(crate) fn write(&self, cf: ColumnFamily, key: &[u8], number: u64, value: Option<&[u8]>) {
        let Some((key, version)) = split_version(cf, key) else { return };
        let Some((mut set, tag)) = self.set(cf, key) else { return };
        set.last_write = number;
        // Only update rows that are already cached, so that a bulk write does not evict rows that
        // are being read.
        let Some(i) = set.find(tag, cf, key) else { return };

        let row = &mut set.rows[i];
        let newest = row.exists.then(|| &row.value()[..version.len()]);
        let updated = |value| Row::new(cf, key, number, value);
        match (newest.map_or(Ordering::Less, |newest| version.cmp(newest)), value) {
            // The batch wrote an older version of the key. The cached version is still the newest.
            (Ordering::Greater, _) => {}
            (_, Some(value)) if row.overwrite(number, version, value) => {}
            (_, Some(value)) => set.put(tag, cf, key, updated(Some([version, value]))),
            (_, None) if cf != ColumnFamily::Write => set.put(tag, cf, key, updated(None)),
            // The newest version was deleted. The cache does not know which version is now the
            // newest, so evict the row.
            (Ordering::Equal, None) => set.remove(i),
            // The batch deleted a version that did not exist, so the cached row is still correct.
            (Ordering::Less, None) => {}
        }
        self.reclaim(&mut set);
    }

    /// Drops the rows in `range` of all column families, after a write whose keys are unknown.
    /// `number` is the sequence number of that write. Must be called before any snapshot that
    /// includes the write is published.
    pub(crate) fn purge(&self, range: &KeyRange, number: u64) {
        let mut purges = self.purges.write().expect("row cache lock poisoned");
        purges.push_front((KeyRange::new(owned(&range.start), owned(&range.end)), number));
        purges.truncate(PURGES_MAX);
        self.purge_count.fetch_add(1, atomic::Ordering::Release);
    }

    /// Applies the purges that `set` has missed.
    #[cold]
    fn apply_purges(&self, set: &mut Set) {
        let purges = self.purges.read().expect("row cache lock poisoned");
        let count = self.purge_count.load(atomic::Ordering::Acquire);
        let missed = (count - set.purge_count) as usize;
        let (_, number) = purges.front().expect("a counted purge should be listed");
        let drops_all = missed * set.rows.len() > PURGES_MAX;

        for i in (0..set.rows.len()).rev() {
            let row = &set.rows[i];
            let is_purged = || purges.range(..missed).any(|(range, _)| row.touches(range));
            if drops_all || is_purged() {
                set.remove(i);
            }
        }
        set.last_write = set.last_write.max(*number);
        set.purge_count = count;
    }

    /// Estimates the memory used by the cached rows. The hash spreads them evenly over the sets.
    pub(crate) fn bytes(&self) -> u64 {
        let sample = &self.sets[..self.sets.len().min(SAMPLED_SETS)];
        let bytes: u64 = sample.iter().map(|set| lock(set).bytes as u64).sum();
        bytes * self.sets.len() as u64 / sample.len().max(1) as u64
    }

    /// Locks the set of `key`, and brings it up to date. Also returns the key's hash tag.
    fn set(&self, cf: ColumnFamily, key: &[u8]) -> Option<(MutexGuard<'_, Set>, u16)> {
        let (slot, tag) = self.locate(cf, key)?;
        let mut set = lock(slot);
        if set.purge_count < self.purge_count.load(atomic::Ordering::Acquire) {
            self.apply_purges(&mut set);
        }
        Some((set, tag))
    }

    /// Returns the cache set that `key` hashes to, and the key's 16-bit hash tag. Returns `None` if
    /// the cache is disabled.
    fn locate(&self, cf: ColumnFamily, key: &[u8]) -> Option<(&AlignedSet, u16)> {
        if self.sets.is_empty() {
            return None;
        }
        // The hash does not need to resist collision attacks. Lookups compare the full key, so the
        // worst that colliding keys can do is evict each other.
        let hash = xxh3_64_with_seed(key, cf as u64);
        let slot = ((u128::from(hash) * self.sets.len() as u128) >> 64) as usize;
        Some((&self.sets[slot], hash as u16))
    }
}

fn lock(set: &AlignedSet) -> MutexGuard<'_, Set> {
    set.0.lock().expect("row cache lock poisoned")
}

/// Splits a stored key into the key of its row and its version. Returns `None` if no row can
/// depend on the key.
fn split_version(cf: ColumnFamily, key: &[u8]) -> Option<(&[u8], &[u8])> {
    match cf {
        ColumnFamily::Write => key.split_at_checked(key.len().checked_sub(VERSION_BYTES)?),
        // Unlike `&[]`, this empty slice has a valid pointer, which `memcmp` needs to be fast.
        ColumnFamily::Default | ColumnFamily::Lock => Some((key, &key[..0])),
        ColumnFamily::Meta => None,
    }
}

impl Set {
    /// Returns the indexes of the rows whose 16-bit key hash equals `tag`.
    fn tagged(&self, tag: u16) -> impl Iterator<Item = usize> {
        let tags = self.tags[..self.rows.len()].iter().enumerate();
        tags.filter(move |(_, found)| **found == tag).map(|(i, _)| i)
    }

    fn find(&self, tag: u16, cf: ColumnFamily, key: &[u8]) -> Option<usize> {
        self.tagged(tag).find(|&i| self.rows[i].matches(cf, key))
    }

    /// Returns the row for `key` and marks it as recently used. Returns `None` if the key is not
    /// cached, or if its row is newer than the snapshot with sequence number `number`.
    fn row(&mut self, tag: u16, cf: ColumnFamily, key: &[u8], number: u64) -> Option<&Row> {
        let i = self.find(tag, cf, key)?;
        let row = &mut self.rows[i];
        if number < row.since {
            return None;
        }
        row.used = true;
        Some(row)
    }

    /// Replaces the row for `key`, evicting other rows if necessary. If `row` is `None`, only
    /// removes the old row.
    fn put(&mut self, tag: u16, cf: ColumnFamily, key: &[u8], row: Option<Row>) {
        if let Some(i) = self.find(tag, cf, key) {
            self.remove(i);
        }
        let Some(row) = row else { return };
        while self.rows.len() == WAYS || self.bytes + row.bytes() > SET_BYTES {
            self.evict();
        }
        self.tags[self.rows.len()] = tag;
        self.bytes += row.bytes();
        self.rows.push(row);
    }

    /// Evicts one row with the CLOCK algorithm. The scan clears the `used` flag of each row that it
    /// passes, and evicts the first row whose flag is already clear.
    fn evict(&mut self) {
        loop {
            self.hand = (self.hand + 1) % self.rows.len() as u32;
            if !std::mem::take(&mut self.rows[self.hand as usize].used) {
                return self.remove(self.hand as usize);
            }
        }
    }

    fn remove(&mut self, i: usize) {
        self.tags[i] = self.tags[self.rows.len() - 1];
        let row = self.rows.swap_remove(i);
        self.bytes -= row.bytes();
    }
}

impl Row {
    /// Creates a row, or returns `None` if the row would be too large to cache. `value` is `None`
    /// for a missing key. For an existing key, it holds the encoded version and the stored value.
    /// The version is empty except in [`ColumnFamily::Write`].
    fn new(cf: ColumnFamily, key: &[u8], since: u64, value: Option<[&[u8]; 2]>) -> Option<Row> {
        let [version, rest] = value.unwrap_or_default();
        let data = concat_row([&[cf as u8], key, version, rest])?;
        let key_len = key.len() as u16;
        let exists = value.is_some();
        Some(Row { data, since, key_len, referenced_len: None, exists, used: false })
    }

    /// Returns a copy of this row that also holds `referenced`, the user value that the row's
    /// version refers to. Returns `None` if the copy would be too large to cache.
    fn with_referenced(&self, referenced: &[u8]) -> Option<Row> {
        let prefix_len = self.data.len() - self.referenced_len();
        let data = concat_row([&self.data[..prefix_len], referenced])?;
        let referenced_len = Some(referenced.len() as u16);
        Some(Row { data, referenced_len, used: true, ..*self })
    }

    /// Replaces the value in place. Returns false if the size would change.
    fn overwrite(&mut self, since: u64, version: &[u8], value: &[u8]) -> bool {
        let old = &mut self.data[1 + usize::from(self.key_len)..];
        if old.len() != version.len() + value.len() {
            return false;
        }

        old[..version.len()].copy_from_slice(version);
        old[version.len()..].copy_from_slice(value);
        self.since = since;
        self.referenced_len = None;
        self.exists = true;
        true
    }

    fn key(&self) -> &[u8] {
        &self.data[1..][..usize::from(self.key_len)]
    }

    fn value(&self) -> &[u8] {
        &self.data[1 + usize::from(self.key_len)..self.data.len() - self.referenced_len()]
    }

    fn referenced(&self) -> Option<&[u8]> {
        Some(&self.data[self.data.len() - usize::from(self.referenced_len?)..])
    }

    fn referenced_len(&self) -> usize {
        self.referenced_len.map_or(0, usize::from)
    }

    /// Returns true if `range` may contain the row's key, with or without a version after it.
    fn touches(&self, range: &KeyRange) -> bool {
        range.contains(self.key()) || range.start.starts_with(self.key())
    }

    fn matches(&self, cf: ColumnFamily, key: &[u8]) -> bool {
        self.data[0] == cf as u8 && self.key() == key
    }

    fn bytes(&self) -> usize {
        self.data.len() + ROW_OVERHEAD
    }
}

/// Concatenates `parts` into a row's data. Returns `None` if the row would be too large to cache.
fn concat_row<const N: usize>(parts: [&[u8]; N]) -> Option<Box<[u8]>> {
    let bytes: usize = parts.iter().map(|part| part.len()).sum();
    (bytes + ROW_OVERHEAD <= ROW_BYTES_MAX).then(|| parts.concat().into_boxed_slice())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use runtime::Rng;

    use super::*;

    const CF: ColumnFamily = ColumnFamily::Default;

    /// The write history of each key, as pairs of batch number and resulting value.
    type History = BTreeMap<u8, Vec<(u64, Option<Vec<u8>>)>>;

    fn some(value: &'static str) -> Option<Option<Bytes>> {
        Some(Some(Bytes::from(value)))
    }

    #[test]
    fn row_is_valid_from_its_snapshot_onward() {
        let cache = RowCache::new(1 << 20);
        assert_eq!(cache.get(CF, b"k", 5), None);
        cache.fill(CF, b"k", 5, Some(b"v"));
        cache.fill(CF, b"gone", 5, None);
        assert_eq!((cache.get(CF, b"k", 5), cache.get(CF, b"k", 9)), (some("v"), some("v")));
        assert_eq!(cache.get(CF, b"gone", 5), Some(None));
        assert_eq!(cache.get(CF, b"k", 4), None, "a row must not be visible to older snapshots");
        assert_eq!(cache.get(ColumnFamily::Lock, b"k", 5), None);
        cache.write(CF, b"k", 10, Some(b"w"));
        assert_eq!((cache.get(CF, b"k", 9), cache.get(CF, b"k", 10)), (None, some("w")));
        cache.write(CF, b"k", 11, None);
        assert_eq!((cache.get(CF, b"k", 10), cache.get(CF, b"k", 11)), (None, Some(None)));
    }

    #[test]
    fn prefetch_does_not_change_results() {
        for (bytes, expected) in [(0, None), (SET_BYTES as u64, some("v"))] {
            let cache = RowCache::new(bytes);
            cache.fill(CF, b"k", 1, Some(b"v"));
            cache.prefetch(CF, &["k", "other", "", "k"].map(|key| key.as_bytes().into()));
            assert_eq!((cache.get(CF, b"k", 1), cache.get(CF, b"other", 1)), (expected, None));
        }
    }

    #[test]
    fn stale_fill_after_write_is_ignored() {
        let cache = RowCache::new(1 << 20);
        cache.write(CF, b"k", 7, Some(b"new"));
        cache.fill(CF, b"k", 6, Some(b"old"));
        assert_eq!(cache.get(CF, b"k", 7), None);
        cache.fill(CF, b"k", 7, Some(b"new"));
        assert_eq!(cache.get(CF, b"k", 7), some("new"));
    }

    #[test]
    fn purge_drops_only_the_rows_in_its_range() {
        let cache = RowCache::new(1 << 20);
        for key in [b"a", b"b", b"c"] {
            cache.fill(CF, key, 1, Some(b"v"));
        }
        cache.fill_newest(b"k", 1, Some(&(50, Bytes::from("v"))));

        cache.purge(&KeyRange::new("b", "c"), 2);
        cache.fill(CF, b"b", 1, Some(b"stale"));
        assert_eq!(
            [b"a", b"b", b"c"].map(|key| cache.get(CF, key, 2)),
            [some("v"), None, some("v")]
        );

        cache.purge(&KeyRange::new("k\0", "l"), 3);
        assert_eq!(cache.newest(b"k", 3), None, "the range may contain the newest version");

        cache.purge(&KeyRange::new("a", "b"), 4);
        for number in 5..5 + PURGES_MAX as u64 {
            cache.purge(&KeyRange::new("x", "y"), number);
        }
        assert_eq!(cache.get(CF, b"a", 100), None, "a forgotten purge must still apply");
    }

    #[test]
    fn size_of_a_large_cache_is_estimated_from_a_sample() {
        let cache = RowCache::new((8 * SAMPLED_SETS * SET_BYTES) as u64);
        for i in 0..40_000_u32 {
            cache.fill(CF, &i.to_be_bytes(), 1, Some(b"value"));
        }
        let exact: u64 = cache.sets.iter().map(|set| lock(set).bytes as u64).sum();
        assert!(cache.bytes().abs_diff(exact) < exact / 20, "{} for {exact}", cache.bytes());
    }

    #[test]
    fn eviction_bounds_memory_and_keeps_hot_rows() {
        let cache = RowCache::new(256 << 10);
        let value = [7; 200];
        for i in 0..20_000_u32 {
            cache.fill(CF, &i.to_be_bytes(), 1, Some(&value));
            assert!(
                i % 16 != 0 || cache.get(CF, &0_u32.to_be_bytes(), 1).is_some(),
                "the hot row was evicted at insert {i}"
            );
        }
        assert!(cache.bytes() > (200 << 10) && cache.bytes() <= 256 << 10, "{}", cache.bytes());
        cache.fill(CF, b"large", 1, Some(&[0; ROW_BYTES_MAX]));
        assert_eq!(cache.get(CF, b"large", 1), None);
        RowCache::new(0).fill(CF, b"k", 1, None);
    }

    #[test]
    fn writes_update_cached_newest_version() {
        let cache = RowCache::new(1 << 20);
        let stored = |version: u64| [b"k", &version.to_be_bytes()[..]].concat();
        let put = |version, number, value| {
            cache.write(ColumnFamily::Write, &stored(version), number, Some(value));
        };

        put(50, 1, b"not cached");
        assert_eq!(cache.newest(b"k", 1), None);
        cache.fill_newest(b"k", 1, Some(&(50, Bytes::from("a"))));
        put(40, 2, b"b");
        put(60, 3, b"older");
        let newest = Some(Some((40, Bytes::from("b"))));
        assert_eq!((cache.newest(b"k", 1), cache.newest(b"k", 3)), (None, newest.clone()));

        cache.write(ColumnFamily::Write, &stored(30), 4, None);
        cache.write(ColumnFamily::Write, &stored(50), 5, None);
        assert_eq!(
            cache.newest(b"k", 5),
            newest,
            "deleting other versions must not affect the newest"
        );

        cache.write(ColumnFamily::Write, &stored(40), 6, None);
        assert_eq!(cache.newest(b"k", 6), None, "deleting the newest version must evict the row");
        cache.fill_newest(b"k", 6, None);
        cache.write(ColumnFamily::Write, &stored(40), 7, None);
        assert_eq!(cache.newest(b"k", 7), Some(None));

        put(70, 8, b"c");
        assert_eq!(cache.newest(b"k", 8), Some(Some((70, Bytes::from("c")))));
    }

    #[test]
    fn referenced_value_is_cached_with_newest_version() {
        let cache = RowCache::new(1 << 20);
        let value_of = |version, number, found: Option<&'static str>| {
            let found = found.map(|found| Ok(Some(Bytes::from(found))));
            let found = cache.value_of_or(b"k", version, number, || found.unwrap_or(Ok(None)));
            found.unwrap()
        };
        let some = |value: &'static str| Some(Bytes::from(value));
        assert_eq!(value_of(50, 1, Some("a")), some("a"));
        assert_eq!(value_of(50, 1, None), None, "the value must not be cached before its version");
        cache.fill_newest(b"k", 1, Some(&(50, Bytes::from("record"))));
        assert_eq!((value_of(50, 1, Some("a")), value_of(50, 1, None)), (some("a"), some("a")));
        assert_eq!(cache.newest(b"k", 1), Some(Some((50, Bytes::from("record")))));
        assert_eq!((value_of(60, 1, Some("old")), value_of(60, 1, None)), (some("old"), None));

        let stored = [b"k", &40_u64.to_be_bytes()[..]].concat();
        cache.write(ColumnFamily::Write, &stored, 2, Some(b"next"));
        assert_eq!((value_of(50, 1, Some("a")), value_of(50, 2, None)), (some("a"), None));
        assert_eq!(value_of(40, 1, Some("of the past")), some("of the past"));
        assert_eq!((value_of(40, 2, Some("")), value_of(40, 3, None)), (some(""), some("")));
        let large = Bytes::from(vec![0; ROW_BYTES_MAX]);
        cache.fill_newest(b"l", 2, Some(&(1, Bytes::new())));
        let found = cache.value_of_or(b"l", 1, 2, || Ok(Some(large.clone())));
        assert_eq!(found.unwrap(), Some(large));
        assert_eq!(
            cache.newest(b"l", 2),
            Some(Some((1, Bytes::new()))),
            "the version must stay cached"
        );
    }

    /// Reads from random snapshots and checks each cache hit against the key's write history. After
    /// a cache miss, the value is inserted with a random delay, so that the insert races with later
    /// writes.
    #[test]
    fn random_reads_match_write_history() {
        for seed in 0..50 {
            let mut rng = Rng::new(seed);
            let cache = RowCache::new(16 * SET_BYTES as u64);
            let mut history = History::new();
            let mut pending = Vec::new();
            let at = |history: &History, key: u8, number: u64| {
                let versions = history.get(&key)?;
                versions.iter().rfind(|(since, _)| *since <= number)?.1.clone()
            };

            let mut number = 0;
            let mut hits = 0;
            for _ in 0..3000 {
                let key = rng.range(0..100) as u8;
                match rng.range(0..10) {
                    0 if rng.chance(0.2) => {
                        number += 1;
                        cache.purge(&KeyRange::new(vec![key], vec![key + 5]), number);
                        for key in key..key + 5 {
                            history.entry(key).or_default().push((number, None));
                        }
                    }
                    0..3 => {
                        number += 1;
                        let value = rng.chance(0.8).then(|| vec![key; rng.range(0..1800) as usize]);
                        cache.write(CF, &[key], number, value.as_deref());
                        history.entry(key).or_default().push((number, value));
                    }
                    3..8 => {
                        let snapshot = number - rng.range(0..=number.min(3));
                        let expected = at(&history, key, snapshot);
                        match cache.get(CF, &[key], snapshot) {
                            Some(found) => {
                                hits += 1;
                                assert_eq!(
                                    found.map(|found| found.to_vec()),
                                    expected,
                                    "seed {seed}"
                                );
                            }
                            None => pending.push((key, snapshot, expected)),
                        }
                    }
                    _ => {
                        if !pending.is_empty() {
                            // The cache rejects a read from before a purge, so mostly pick a recent one.
                            let oldest =
                                if rng.chance(0.8) { pending.len().saturating_sub(8) } else { 0 };
                            let i = rng.range(oldest as u64..pending.len() as u64) as usize;
                            let (key, snapshot, value) = pending.remove(i);
                            cache.fill(CF, &[key], snapshot, value.as_deref());
                        }
                    }
                }
            }

            assert!(
                hits > 100,
                "seed {seed}: only {hits} cache hits, too few for a meaningful test"
            );
        }
    }
}
