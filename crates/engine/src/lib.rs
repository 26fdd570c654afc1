//! The local storage engine: ordered key-value maps with atomic write batches, snapshots and
//! explicit fsync.
//!
//! The [`Engine`] trait has two implementations. The memory engine serves tests and simulation, and
//! models what a crash can lose. The on-disk engine is an LSM tree (`lsm.rs`). The test suite in
//! `contract/` checks both against the contract below.
//!
//! # The contract
//!
//! 1. **Atomicity.** A [`WriteBatch`] is applied atomically across all column families, even if a
//!    crash occurs.
//! 2. **Order.** Batches are applied in the order of the [`Engine::write`] calls. A crash preserves
//!    a prefix of that order. The prefix includes every batch written before the start of the last
//!    successful [`Engine::sync`]. Killing the process can lose unsynced batches, so the caller
//!    must be able to replay them, for example from a Raft log.
//! 3. **Isolation.** A [`Snapshot`] and its iterators see exactly the batches written before the
//!    snapshot was taken. Later writes, range deletions, flushes and compactions are invisible.
//! 4. **Poisoning.** After a failed write or fsync, or corruption of metadata, every call returns
//!    [`Error::Poisoned`] until the engine is reopened. Nothing is retried, because the kernel
//!    drops the dirty pages after a failed `fsync`. A batch whose write failed may be present after
//!    a restart. A batch that fails validation ([`Error::KeyLength`]) modifies nothing and does not
//!    poison the engine.
//! 5. **Iterator errors.** An iterator returns I/O errors to the caller. It never treats an error
//!    as the end of the range.
//! 6. **Range deletion** is ordered with respect to earlier and later writes, and is idempotent.
//!    The LSM engine writes one record, whatever the size of the range. The memory engine
//!    splits it into several batches, so callers must not rely on it being atomic.
//! 7. **Bulk loading** is not atomic either. After a crash, any subset of the loaded pairs may be
//!    present. If any loaded pair survives, all writes made before the load survive too.
//! 8. **Corrupt user data** fails the reads that need it, and never causes a wrong result. The
//!    engine keeps working (see [`Engine::corrupt_ranges`]).
//! 9. **A full disk** makes writes and syncs wait.
//! 10. **Waiting.** Inside [`runtime::blocking::in_memory`], a read or a range deletion that needs
//!     user data from disk fails with [`Error::NotInMemory`]. Reads of metadata never fail that way.
//!
//! Keys are 1 to 65,535 bytes long. Values are arbitrary bytes and may be empty.

mod arena;
mod batch;
mod cf_trees;
#[cfg(feature = "testing")]
pub mod contract;
mod cpu_cache;
mod load;
mod lsm;
mod manual;
pub mod memory;
mod metered;
mod middle;
#[cfg(feature = "mutants")]
mod mutants;
mod newest;
mod open;
mod pacer;
mod prefetch;
mod row_cache;
mod tree;
mod visible;
mod write_buffer;

pub use batch::{Op, WriteBatch};
pub use disk::{Error, KEY_BYTES_MAX, Kind, Poison, Result, data_dir, is_disk_full};
pub use load::Pairs;
#[cfg(fuzzing)]
pub use lsm::fuzz_sst;
pub use lsm::{offline, rate};
pub use manual::{ManualEngine, Work};
pub use memory::MemoryEngine;
pub use metered::Meter;
#[cfg(feature = "mutants")]
pub use mutants::MUTANTS;
pub use newest::{past_versions, versioned};
pub use open::{Compression, Options, open, open_on};
pub use pacer::{IoStatistics, Pacer};
pub use prefetch::{PREFETCH_LOOKUPS, prefetch, prefetching, should_prefetch, touch_range};
use types::{Bytes, Cf, KeyRange};

use std::{borrow::Cow, fmt, path::PathBuf, sync::Arc, time::Duration};

/// The length in bytes of the version number that is appended to a key to form a versioned key. See
/// [`Snapshot::newest`].
pub const VERSION_BYTES: usize = 8;

/// The maximum number of tombstones that a bounded iterator ([`Snapshot::iter_bounded`]) skips in
/// one seek or step. Skipping this many tombstones takes about as long as reading a hundred
/// key-value pairs from SSTs.
const TOMBSTONES_MAX: usize = 1024;

/// A range with at most this many keys and bytes is deleted key by key. A range deletion would
/// make the row cache check its rows, and add a slice to the backing engine.
const SMALL_RANGE_KEYS: usize = if cfg!(test) { 2 } else { 256 };
const SMALL_RANGE_BYTES: usize = 1 << 20;

/// One value per column family, indexed by `cf as usize`.
type PerCf<T> = [T; ColumnFamily::ALL.len()];

/// A callback for [`Engine::on_compaction`].
pub type Listener = Box<dyn Fn() + Send + Sync>;

/// The direction of iteration.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Direction {
    Forward,
    Backward,
}

/// Returns the error of [`Engine::ingest`] for a stage that does not exist.
fn missing_stage(path: PathBuf) -> Error {
    Error::Corrupt { path, detail: "the stage is missing".to_owned() }
}

/// Returns `fallback` if an optional read has hit corrupt data, which the engine has logged.
fn or_if_corrupt<T>(read: Result<T>, fallback: T) -> Result<T> {
    match read {
        Err(Error::CorruptData { .. }) => Ok(fallback),
        read => read,
    }
}

/// Returns whether a read of `cf` may wait for the disk. Any thread may read metadata, which the
/// LSM engine keeps in memory.
#[inline]
fn may_wait(cf: ColumnFamily) -> bool {
    cf == ColumnFamily::Meta || runtime::blocking::may_wait()
}

/// A column family of an engine. Three hold user data and one holds the store's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ColumnFamily {
    /// The data column family [`Cf::Default`].
    Default,
    /// The data column family [`Cf::Lock`].
    Lock,
    /// The data column family [`Cf::Write`].
    Write,
    /// Store metadata: the store's identity, its regions and each region's applied index. Metadata
    /// is written in the same batches as user data, so the two stay consistent after a crash.
    Meta,
}

impl ColumnFamily {
    /// All column families, in storage order.
    pub const ALL: [ColumnFamily; 4] =
        [ColumnFamily::Default, ColumnFamily::Lock, ColumnFamily::Write, ColumnFamily::Meta];

    /// Returns the on-disk name of the column family.
    pub fn name(self) -> &'static str {
        match self {
            ColumnFamily::Default => Cf::Default.name(),
            ColumnFamily::Lock => Cf::Lock.name(),
            ColumnFamily::Write => Cf::Write.name(),
            ColumnFamily::Meta => "meta",
        }
    }
}

impl From<Cf> for ColumnFamily {
    fn from(cf: Cf) -> ColumnFamily {
        match cf {
            Cf::Default => ColumnFamily::Default,
            Cf::Lock => ColumnFamily::Lock,
            Cf::Write => ColumnFamily::Write,
        }
    }
}

/// A storage engine. The crate documentation defines its contract. All methods block the calling
/// thread.
///
/// A wrapper cannot hide a feature by omitting a method. Each method that reads or changes visible
/// data is required, or is built on required ones. The maintenance methods forward to
/// [`Engine::inner`], and only do nothing in an engine that wraps no other.
pub trait Engine: fmt::Debug + Send + Sync {
    /// Returns the engine that this one wraps, if any. It serves the provided methods. Other callers
    /// must not use it, because they would bypass the wrapper.
    fn inner(&self) -> Option<&dyn Engine>;

    /// Returns a snapshot of all writes so far. Taking a snapshot is cheap. However, while the
    /// snapshot exists, the engine cannot reclaim the disk space of values that the snapshot can
    /// see.
    fn snapshot(&self) -> Result<Arc<dyn Snapshot>>;

    /// Applies a batch. On return, the batch is visible to new snapshots but is not yet durable.
    fn write(&self, batch: WriteBatch) -> Result<()>;

    /// Returns true if a write of `bytes` bytes would now wait. This does no I/O.
    fn would_block(&self, bytes: usize) -> bool {
        self.inner().is_some_and(|inner| inner.would_block(bytes))
    }

    /// Returns how fast the caller should write, so that no write has to wait. This does no I/O.
    /// Only the LSM engine sets a limit.
    fn write_rate(&self) -> WriteRate {
        self.inner().map_or_else(WriteRate::default, |inner| inner.write_rate())
    }

    /// Makes all current and future calls fail with [`Error::DiskFull`] instead of waiting for disk
    /// space. Call this at shutdown, before joining the threads that write.
    fn stop_waiting(&self) {
        if let Some(inner) = self.inner() {
            inner.stop_waiting();
        }
    }

    /// Returns true if the last flush has found the disk full or a quota exceeded. This does no I/O.
    fn is_waiting_for_space(&self) -> bool {
        self.inner().is_some_and(|inner| inner.is_waiting_for_space())
    }

    /// Blocks until every batch whose write returned before this call is durable.
    fn sync(&self) -> Result<()>;

    /// Durably applies a batch of metadata puts, without waiting for earlier writes. A crash may
    /// therefore keep this batch and lose those. No other method may write the batch's keys.
    fn write_through(&self, batch: WriteBatch) -> Result<()> {
        self.write(batch)?;
        self.sync()
    }

    /// Returns how far writes have become durable, without blocking or doing I/O. A caller can poll
    /// this to wait for the engine's own flushes, instead of forcing one with [`Engine::sync`].
    fn progress(&self) -> Progress;

    /// Returns [`Error::Poisoned`] if the engine has failed.
    fn check_poison(&self) -> Result<()> {
        self.snapshot().map(drop)
    }

    /// Deletes every key in `range`. The deletion is not yet durable on return. A concurrent write
    /// to the range may or may not be deleted.
    fn delete_range(&self, cf: ColumnFamily, range: &KeyRange) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.delete_range(cf, range.clone());
        self.write(batch)
    }

    /// Bulk-loads key-value pairs, which must be sorted by key. A bulk load is cheaper than writing
    /// the pairs in batches. The load is not atomic, and the pairs are not yet durable on return.
    ///
    /// The column family must have no keys between the first and last loaded key, and that range
    /// must not be written concurrently. A load that does not fit on the disk can fail with
    /// [`Error::DiskFull`], because the engine cannot read `pairs` twice. The caller may repeat it.
    ///
    /// Unsorted keys may poison the engine.
    fn load(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        load::write(self, cf, pairs)
    }

    /// Starts to write SSTs that stay invisible until [`Engine::ingest`]. `name` must be a file name
    /// without a dot. Returns `None` if the engine has no staging, in which case the caller
    /// must use [`Engine::load`].
    fn stage(&self, name: &str) -> Result<Option<Box<dyn Stager>>> {
        self.inner().map_or(Ok(None), |inner| inner.stage(name))
    }

    /// Returns the names of all finished stages, including those from before a restart.
    fn staged(&self) -> Vec<String> {
        self.inner().map_or(Vec::new(), |inner| inner.staged())
    }

    /// Atomically replaces the contents of `ranges` with the pairs that the stage `name` has in
    /// them. On return, the change and all earlier writes are durable. The stage remains, so the
    /// call can be repeated after a crash. The ranges must not be written concurrently.
    fn ingest(&self, name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()>;

    /// Durably removes the stage `name`, if it exists. Ingested pairs are not affected. Until then,
    /// the stage keeps its SSTs on disk and holds back [`Snapshot::sequence`].
    fn unstage(&self, name: &str) -> Result<()> {
        self.inner().map_or(Ok(()), |inner| inner.unstage(name))
    }

    /// Returns the sorted, disjoint key ranges in which a data column family is known to be
    /// unreadable. A range deletion or an ingestion makes a range readable again. This does no I/O.
    fn corrupt_ranges(&self) -> Vec<KeyRange> {
        self.inner().map_or(Vec::new(), |inner| inner.corrupt_ranges())
    }

    /// Verifies about `bytes_max` bytes on disk, continuing after the previous call even across
    /// restarts. Corrupt user data is not an error, and appears in [`Engine::corrupt_ranges`].
    fn scrub(&self, bytes_max: u64) -> Result<Scrubbed> {
        self.inner().map_or(Ok(Scrubbed::NOTHING), |inner| inner.scrub(bytes_max))
    }

    /// Checks that the next start would find the SSTs, and writes back those that are still open.
    /// Returns the damaged ones. A large engine needs several calls to check them all.
    fn check_files(&self) -> runtime::file_guard::Outcomes {
        self.inner().map_or(Vec::new(), |inner| inner.check_files())
    }

    /// Deletes the files that [`Options::keeps_orphans`] has kept. The caller must have evidence that
    /// the engine's manifest is not an old copy.
    fn delete_orphans(&self) -> Result<()> {
        self.inner().map_or(Ok(()), |inner| inner.delete_orphans())
    }

    /// Returns the contents that a restart would find, or `None` if the engine cannot tell.
    fn durable_snapshot(&self) -> Result<Option<Arc<dyn Snapshot>>> {
        self.inner().map_or(Ok(None), |inner| inner.durable_snapshot())
    }

    /// Runs the compactions that an idle engine would run, and starts no step after `time_limit`.
    /// Only the LSM engine does anything.
    fn finish_compactions(&self, time_limit: Duration) -> Result<()> {
        self.inner().map_or(Ok(()), |inner| inner.finish_compactions(time_limit))
    }

    /// Flushes all writes so far from memory to SSTs, and blocks until the SSTs are durable.
    fn flush(&self) -> Result<()>;

    /// Runs a full compaction, which rewrites all data once. The compaction reclaims the space of
    /// deleted and overwritten values, unless a snapshot can still see them. Concurrent reads and
    /// writes are not blocked.
    fn compact(&self) -> Result<()>;

    /// Returns the approximate size in bytes of the keys and values in `range`. Unflushed data may
    /// be miscounted, so the estimate can be off by as much as the size of the unflushed data.
    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64>;

    /// Returns a key that splits `range` into two halves of roughly equal size, or `None` if the
    /// range has fewer than two keys. The result is always greater than the first key in the range.
    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>>;

    /// Returns the free disk space in bytes that the engine needs to flush its write buffer and run
    /// its largest pending compaction. Writers must leave this much space free. With less,
    /// compactions stall, and the engine cannot reclaim the space of deleted data.
    fn headroom(&self) -> u64 {
        self.inner().map_or(0, |inner| inner.headroom())
    }

    /// Returns false if a flush may run out of disk space. Callers then skip an optional
    /// [`Engine::sync`].
    fn has_space_to_flush(&self) -> bool {
        self.inner().is_none_or(|inner| inner.has_space_to_flush())
    }

    /// Asks the engine to reclaim the space of obsolete data in the background. Called when the
    /// disk is nearly full.
    fn reclaim_space(&self) {
        if let Some(inner) = self.inner() {
            inner.reclaim_space();
        }
    }

    /// Asks the engine to run only urgent compactions for the next few seconds, because clients
    /// need the CPU.
    fn postpone_compactions(&self) {
        if let Some(inner) = self.inner() {
            inner.postpone_compactions();
        }
    }

    /// Registers a callback to run after each compaction, if the engine's snapshots keep replaced
    /// SSTs on disk. The owner of a long-lived snapshot can then replace it. An engine has at most
    /// one listener.
    fn on_compaction(&self, listener: Listener) {
        if let Some(inner) = self.inner() {
            inner.on_compaction(listener);
        }
    }

    /// Returns the pacer of the engine's disk I/O. Only the LSM engine has one.
    fn pacer(&self) -> Option<&Arc<Pacer>> {
        self.inner()?.pacer()
    }

    /// Returns a function that lends memory to the block cache, if its size can change.
    fn block_cache_loan(&self) -> Option<CacheLoan> {
        None
    }

    /// Returns the engine's counters and current sizes.
    fn statistics(&self) -> Statistics;
}

/// The writer of a stage (see [`Engine::stage`]). Dropping it deletes its SSTs. After an error,
/// the caller must drop the writer. Invalid keys and [`Error::DiskFull`] do not poison the engine.
pub trait Stager: Send {
    /// Adds a pair. Fails unless the key is greater than all earlier keys of its column family.
    fn put(&mut self, cf: ColumnFamily, key: Bytes, value: Bytes) -> Result<()>;

    /// Makes the stage durable. It replaces any stage of the same name.
    fn finish(self: Box<Self>) -> Result<()>;
}

/// An immutable point-in-time view of an engine. A snapshot keeps the engine's files open. The
/// engine closes when its last handle, snapshot and iterator have been dropped.
pub trait Snapshot: fmt::Debug + Send + Sync {
    /// Returns the value of `key`, if it exists.
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>>;

    /// Hints that `keys` are about to be read, so that a cache can prefetch their rows in parallel.
    /// This does no disk I/O and does not affect any result.
    #[expect(unused_variables, reason = "only implementations with a cache use the arguments")]
    fn prefetch(&self, cf: ColumnFamily, keys: &[Cow<'_, [u8]>]) {}

    /// Returns the newest version of `key` in [`ColumnFamily::Write`], along with its value.
    ///
    /// Each version is stored under a key that consists of `key` and a version suffix. The suffix
    /// is a big-endian integer of [`VERSION_BYTES`] bytes. Callers encode newer versions as smaller
    /// integers, so the newest version sorts first.
    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        newest::find(key, |cf, range| self.iter(cf, range))
    }

    /// Returns the user value that a version of `key` refers to. `version` must have been returned
    /// by [`newest`](Snapshot::newest). The user value is stored in [`ColumnFamily::Default`],
    /// under `key` with the version suffix `value_version`.
    ///
    /// Writers must not modify the user value while `version` is the newest version. This rule
    /// allows the row cache to store the version and the user value in one entry.
    #[expect(unused_variables, reason = "only implementations with a cache use the version")]
    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        self.get_existing(ColumnFamily::Default, &versioned(key, value_version))
    }

    /// Like [`get`](Snapshot::get), but faster if the key exists, and slower if it does not.
    fn get_existing(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.get(cf, key)
    }

    /// Returns an iterator over `range`. The iterator is invalid until the first seek.
    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>>;

    /// Like [`iter`](Snapshot::iter), but for latency-sensitive callers. A regular iterator skips
    /// any number of consecutive tombstones, which is slow the first time. A bounded iterator
    /// returns [`Error::Interrupted`] instead of skipping a long run of tombstones, provided that
    /// the engine can detect the run.
    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.iter(cf, range)
    }

    /// Like [`iter`](Snapshot::iter), but for large one-off scans. Engines that can bypass their
    /// block cache do so, to avoid evicting hot data.
    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.iter(cf, range)
    }

    /// Returns an iterator that also stops at tombstones ([`Iter::is_tombstone`]). The layers of an
    /// engine use this to implement the iterators above, which other callers should use.
    fn entries(
        &self,
        cf: ColumnFamily,
        range: &KeyRange,
        caching: Caching,
    ) -> Result<Box<dyn Iter>> {
        match caching {
            Caching::Fill => self.iter(cf, range),
            Caching::Bypass => self.scan(cf, range),
        }
    }

    /// Returns a lower bound for the sequence numbers of all pairs that reach the SSTs after this
    /// snapshot, or 0 if the engine does not track changes.
    ///
    /// A pair keeps its sequence number across compactions and restarts. The bound stays valid
    /// after a restart if the caller stores it in the same engine.
    fn sequence(&self) -> u64 {
        0
    }

    /// Returns a view whose iterators may omit the pairs with a sequence number below `sequence`.
    /// They skip unchanged SSTs and blocks without reading them, and include all buffered pairs.
    /// They may also return deleted pairs, so the caller must look up each key in the snapshot.
    /// Returns `None` if the engine does not track changes.
    #[expect(unused_variables, reason = "only some engines track changes")]
    fn since(&self, sequence: u64) -> Option<Arc<dyn Snapshot>> {
        None
    }

    /// Returns the ranges of `cf` that are known to be unreadable. The layers of an engine use this
    /// to implement [`Engine::corrupt_ranges`], which other callers should use.
    #[expect(unused_variables, reason = "only some engines survive corruption")]
    fn corrupt_ranges(&self, cf: ColumnFamily) -> Vec<KeyRange> {
        Vec::new()
    }

    /// Records that the request that is reading this snapshot has added `bytes` bytes to its
    /// response. A snapshot wrapped by a [`Meter`] returns [`Error::Interrupted`] if the response
    /// grows too large.
    #[expect(unused_variables, reason = "only metered snapshots use the size")]
    fn add_response_bytes(&self, bytes: usize) -> Result<()> {
        Ok(())
    }
}

/// An iterator over a key range of a snapshot. It keeps the snapshot alive.
///
/// Each positioning method returns whether the iterator is valid afterwards. An iterator that moves
/// past either end of the range is invalid until the next seek. Seek keys outside the range are
/// clamped to its bounds.
pub trait Iter: Send {
    /// Moves to the first key at or after `key`.
    fn seek(&mut self, key: &[u8]) -> Result<bool>;

    /// Moves to the last key at or before `key`.
    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool>;

    /// Moves to the first key of the range.
    fn seek_to_first(&mut self) -> Result<bool>;

    /// Moves to the last key of the range.
    fn seek_to_last(&mut self) -> Result<bool>;

    /// Moves to the next key. The iterator must be valid.
    fn next(&mut self) -> Result<bool>;

    /// Moves to the previous key. The iterator must be valid.
    fn prev(&mut self) -> Result<bool>;

    /// Moves forward past the pairs that `visitor` accepts, starting with the current pair. Stops
    /// at the first pair that it declines, or at the first key at or after `end`.
    ///
    /// This is much faster than stepping, because an engine can pass the pairs of a whole block by
    /// reference.
    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        while self.valid() && is_before(self.key(), end) && visitor(self.key(), self.value()) {
            self.next()?;
        }
        Ok(self.valid())
    }

    /// Allows the iterator to omit expired values, so that a repeated scan does not step over them
    /// again. The iterator may still stop at any of them, so the caller must check each value.
    #[expect(unused_variables, reason = "only some engines remember expired ranges")]
    fn may_skip_expired(&mut self, expiry: Expiry) {}

    /// Returns true if the iterator is positioned at a pair.
    fn valid(&self) -> bool;

    /// Returns true if the current key is deleted, and has no value. Only an iterator from
    /// [`Snapshot::entries`] stops at such a key. Its [`visit`](Iter::visit) stops there too,
    /// without calling the visitor. The iterator must be valid.
    fn is_tombstone(&self) -> bool {
        false
    }

    /// Returns the current key. The iterator must be valid.
    fn key(&self) -> &[u8];

    /// Returns the current value. The iterator must be valid.
    fn value(&self) -> &[u8];

    /// Returns a lower bound for the current pair's sequence number. A buffered pair has no number
    /// yet, and reports `u64::MAX`. It will get at least [`Snapshot::sequence`].
    fn sequence(&self) -> u64 {
        0
    }

    /// Returns the current key as `Bytes`. Some engines can do this without copying.
    fn key_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.key())
    }

    /// Returns the current value as `Bytes`. Some engines can do this without copying.
    fn value_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.value())
    }
}

/// How an iterator uses the block cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    /// Like [`Snapshot::iter`].
    Fill,
    /// Like [`Snapshot::scan`].
    Bypass,
}

/// Tells an iterator which values have expired (see [`Iter::may_skip_expired`]).
#[derive(Clone, Copy, Debug)]
pub struct Expiry {
    /// The reader's time. A value has expired if its expiry time is not later.
    pub now: u64,
    /// Returns the expiry time of a value, if it has one. All readers of a column family must use
    /// the same function.
    pub of: fn(&[u8]) -> Option<u64>,
}

/// Receives a key and its value, and returns whether it accepts them. A declined pair may be
/// offered again.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> bool + 'a;

/// The size up to which copying a visited value is faster than stepping to it and sharing it.
pub const VISIT_COPY_BYTES_MAX: usize = 1024;

fn is_before(key: &[u8], end: Option<&[u8]>) -> bool {
    end.is_none_or(|end| key < end)
}

/// Receives the number of bytes that a cache may use beyond its own capacity.
pub type CacheLoan = Box<dyn Fn(u64) + Send + Sync>;

/// The write progress of an engine, as batch sequence numbers. The numbers never decrease while the
/// engine is open, and are not comparable across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The sequence number of the last written batch. It covers every write that has returned.
    pub written: u64,
    /// The sequence number of the last batch that is known to be durable. All earlier batches are
    /// durable too.
    pub durable: u64,
}

impl Progress {
    /// The progress of an engine that does not track it. The last batch is never durable, so the
    /// caller has to use [`Engine::sync`].
    pub const UNKNOWN: Progress = Progress { written: 1, durable: 0 };
}

/// How fast an engine can accept writes. The rates are in bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteRate {
    /// The rate that writers should not exceed now, if flushes or compactions are behind.
    pub limit: Option<u64>,
    /// The estimated rate that compactions can follow for good, once they have been measured.
    pub capacity: Option<u64>,
    /// The bytes that flushes and compactions have recently processed per second of their running
    /// time. It does not depend on the amount of data, so stores can compare it.
    pub disk_speed: Option<u64>,
    /// Whether snapshots have recently shared the disk, so that `disk_speed` is too low.
    pub is_moving: bool,
    /// The bytes that flushes and compactions must process for good per 100 written bytes.
    pub work_percent: u64,
    /// The work that compactions owe. Writers at the limit hold it near 100.
    pub debt_percent: u64,
    /// Whether the engine flushes often by itself, so that an optional sync should wait for that.
    pub is_busy: bool,
    /// The estimated time until a slow flush ends.
    flush_time_left: Option<Duration>,
}

impl WriteRate {
    /// Returns the rate that the engine could follow for good at another `disk_speed`.
    pub fn capacity_at(&self, disk_speed: u64) -> u64 {
        disk_speed.saturating_mul(100) / self.work_percent.max(100)
    }
}

/// The result of one [`Engine::scrub`] call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scrubbed {
    /// The approximate number of bytes read from disk.
    pub bytes: u64,
    /// Whether the call has reached the end of the data. The next call starts a new pass.
    pub is_pass_complete: bool,
}

impl Scrubbed {
    /// The result if the engine does not scrub.
    const NOTHING: Scrubbed = Scrubbed { bytes: 0, is_pass_complete: true };
}

/// An engine's current sizes, and its counters since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of batches applied.
    pub batches: u64,
    /// The total size of the keys and values in the applied batches.
    pub batch_bytes: u64,
    /// The number of [`Engine::sync`] calls that completed successfully.
    pub syncs: u64,
    /// The total size of the engine's SSTs.
    pub disk_bytes: u64,
    /// The size of the SSTs that do not have the newest encryption key, including replaced ones.
    pub stale_key_bytes: u64,
    /// The size of the write buffer.
    pub memory_bytes: u64,
    /// The approximate memory used by the block cache, the row cache, and SST indexes and filters.
    pub cache_bytes: u64,
    /// Lookups of data blocks. Only the LSM engine reports them.
    pub block_cache: CacheStatistics,
    /// Lookups of SST indexes and Bloom filters. Only the LSM engine reports them.
    pub index_cache: CacheStatistics,
    /// Write stalls caused by a full write buffer.
    pub stalls: Stalls,
    /// The SSTs of each column family, indexed by `ColumnFamily as usize`. Only the LSM engine
    /// reports them.
    pub tables: Option<PerCf<TableStatistics>>,
}

/// The current SSTs of one column family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableStatistics {
    /// The number of non-empty sorted runs.
    pub runs: u64,
    /// The number of SSTs.
    pub ssts: u64,
    /// The size of all SSTs.
    pub file_bytes: u64,
    /// The uncompressed size of the keys and values in all SSTs.
    pub data_bytes: u64,
    /// The number of SSTs that do not have the newest encryption key.
    pub stale_key_ssts: u64,
    /// The uncompressed size of the data that compactions have yet to move to the bottom run.
    pub pending_bytes: u64,
}

/// The lookups in a cache since the engine was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheStatistics {
    /// The number of lookups that found their item.
    pub hits: u64,
    /// The number of lookups that read a file.
    pub misses: u64,
}

/// Statistics on write stalls, which occur when the engine cannot keep up with writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stalls {
    /// The number of stalled writes.
    pub count: u64,
    /// The total time that writes spent stalled.
    pub total: Duration,
    /// The duration of the longest stall.
    pub longest: Duration,
}
