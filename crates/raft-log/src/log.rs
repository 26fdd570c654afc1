//! The [`RaftLog`] handle, which provides reads and appends.

use std::{
    fmt,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use disk::Poison;
use encryption::Keyring;
use runtime::Fs;
use types::{Bytes, sync::Mutex};

use crate::{
    LogBatch, LogEntry, Options, RaftLogWriter, Result, Statistics, compress, encrypt,
    format::{self, BLOB_ENTRY_BYTES},
    index::Region,
    recovery,
    segments::{Location, Ordinal, SegmentFile, io_error},
    state::{PreparedBatch, State},
};

/// The sequence number of an appended batch. Tickets start at 1 each time the log is opened and
/// increase by 1. `Ticket(0)` refers to the data recovered on open, all of which is durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// The bounds of a region's log, which contains the entries `base_index + 1..=last_index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The index of the last compacted entry, or 0 if there is none.
    pub base_index: u64,
    /// The term of the entry at `base_index`, or 0 if there is none.
    pub base_term: u64,
    /// The index of the last entry, or `base_index` if the log is empty.
    pub last_index: u64,
}

/// A thread-safe handle for reading and appending to the log. Clones refer to the same log.
///
/// Once the log is open, the only operation that blocks on disk I/O is reading uncached entries.
#[derive(Clone)]
pub struct RaftLog {
    shared: Arc<Shared>,
}

/// The state shared by all [`RaftLog`] handles and the writer.
pub(crate) struct Shared {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    pub(crate) poison: Poison,
    may_compress: AtomicBool,
    /// This lock is held only briefly and never during I/O.
    pub(crate) state: Mutex<State>,
}

impl Shared {
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        dir: PathBuf,
        options: Options,
        state: State,
    ) -> Arc<Shared> {
        Arc::new(Shared {
            fs,
            dir,
            options,
            poison: Poison::default(),
            may_compress: AtomicBool::new(false),
            state: Mutex::new(state),
        })
    }

    pub(crate) fn open_file(&self, path: PathBuf) -> disk::Result<SegmentFile> {
        SegmentFile::open(&*self.fs, path)
    }

    /// Updates the recorded size of a segment's file after the file has grown.
    pub(crate) fn record_len(&self, ordinal: Ordinal, file: &SegmentFile) -> disk::Result<()> {
        let len = file.len()?;
        self.state.lock().index.segments.set_file_bytes(ordinal, len);
        Ok(())
    }

    pub(crate) fn sync_dir(&self) -> disk::Result<()> {
        let synced = self.fs.sync_dir(&self.dir);
        synced.map_err(|error| io_error("fsync of the raft log directory", &self.dir, error))
    }
}

impl RaftLog {
    /// The bytes charged per entry, in addition to its payload, against the `max_bytes` limit of
    /// [`entries`](RaftLog::entries).
    pub const ENTRY_OVERHEAD: usize = 32;

    /// Opens and recovers the log in `dir`, creating the directory if necessary. No files are
    /// created for an empty log. The caller must hold the data directory lock.
    ///
    /// On return, all recovered data is durable and any torn write at the end has been discarded.
    ///
    /// # Errors
    /// Returns `Failed` on an I/O error, on corruption (with the file and offset), or if an option
    /// is invalid (`Mismatch`).
    pub fn open(
        fs: Arc<dyn Fs>,
        dir: &Path,
        options: &Options,
    ) -> Result<(RaftLog, RaftLogWriter)> {
        recovery::open(fs, dir, options)
    }

    /// Appends a batch without doing any I/O, and returns its ticket. The batch is readable
    /// immediately. It is durable once [`RaftLogWriter::sync`] has returned the same ticket or a
    /// later one.
    ///
    /// The log does not limit the amount of unsynced data, so the caller must apply backpressure.
    ///
    /// # Errors
    /// An invalid batch is rejected as a whole, and the log remains usable. The error is `Gap` for
    /// non-contiguous entries, `Compacted` for entries at or below the base, `Unavailable` for
    /// compaction past the last entry, or `TooLarge`. Returns `Failed` if the log is poisoned.
    pub fn append(&self, batch: LogBatch) -> Result<Ticket> {
        let Options { keyring, compress_bytes_min, .. } = &self.shared.options;
        let may_compress = self.shared.may_compress.load(Ordering::Relaxed);
        let compress_bytes_min = if may_compress { *compress_bytes_min } else { usize::MAX };
        let batch = PreparedBatch::new(batch.operations, keyring, compress_bytes_min);

        let mut state = self.shared.state.lock();
        // Check under the lock, so that no append is accepted after the writer has failed.
        self.shared.poison.check()?;
        state.append(batch)
    }

    /// Lets the log compress the large entries that are appended from now on, until it is closed.
    /// Release 0.5.0 cannot read such entries.
    pub fn enable_compression(&self) {
        self.shared.may_compress.store(true, Ordering::Relaxed);
    }

    /// Checks that the log is still usable.
    ///
    /// # Errors
    /// Returns `Failed` with the original cause if the log is poisoned.
    pub fn check(&self) -> Result<()> {
        Ok(self.shared.poison.check()?)
    }

    /// Returns the entries in `low..high`, up to a total of `max_bytes`. Each entry counts as its
    /// payload size plus [`ENTRY_OVERHEAD`](RaftLog::ENTRY_OVERHEAD). Always returns at least one
    /// entry, unless `high <= low`.
    ///
    /// # Errors
    /// Returns `Compacted` if `low` is at or below the base, and `Unavailable` if `high - 1` is
    /// past the last index. Returns `Failed` and poisons the log if a segment is unreadable or
    /// corrupt.
    pub fn entries(
        &self,
        region: u64,
        low: u64,
        high: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>> {
        self.shared.poison.check()?;
        if high <= low {
            return Ok(Vec::new());
        }

        // Copy the cached entries under the lock. Read the others from disk after releasing it.
        let (mut entries, reads) = {
            let mut state = self.shared.state.lock();
            let region_log = state.index.find(region, &(low..high))?;
            let (entries, uncached) = collect_cached(region_log, low, high, max_bytes);
            let reads = plan_reads(&uncached, |location| {
                let file = state.index.segments.get(location.segment).file.clone();
                file.expect("uncached entry should be on disk")
            });
            state.statistics.entries_read += uncached.len() as u64;
            (entries, reads)
        };

        let mut ahead = reads.iter();
        ahead.by_ref().take(READS_AHEAD).for_each(Read::prefetch);
        for read in &reads {
            assert!(
                runtime::blocking::may_wait(),
                "the log is read under a policy that forbids it"
            );
            if let Some(next) = ahead.next() {
                next.prefetch();
            }
            let result = read.perform(&self.shared.options.keyring, region, &mut entries);
            // A failed read poisons the log, as it does in the storage engine.
            result.map_err(|error| self.shared.poison.set(error))?;
        }

        // The index knows only the stored sizes, so fewer entries may fit than were read.
        let mut cost = 0_usize;
        for (position, entry) in entries.iter_mut().enumerate() {
            if !compress::decompress(entry) {
                let detail = format!("cannot decompress entry {} of region {region}", entry.index);
                let error = disk::Error::Corrupt { path: self.shared.dir.clone(), detail };
                return Err(self.shared.poison.set(error).into());
            }
            cost = cost.saturating_add(entry.data.len() + RaftLog::ENTRY_OVERHEAD);
            if cost > max_bytes {
                entries.truncate(position.max(1));
                break;
            }
        }
        Ok(entries)
    }

    /// Like [`entries`](RaftLog::entries), but returns `None` instead of reading from disk.
    pub fn cached_entries(
        &self,
        region: u64,
        low: u64,
        high: u64,
        max_bytes: usize,
    ) -> Result<Option<Vec<LogEntry>>> {
        self.shared.poison.check()?;
        let state = self.shared.state.lock();
        let region_log = state.index.find(region, &(low..high))?;
        if region_log.cached_entry(low).is_none() {
            return Ok(None);
        }

        let (entries, uncached) = collect_cached(region_log, low, high, max_bytes);
        assert!(uncached.is_empty(), "the cache should hold a suffix of the log");
        Ok(Some(entries))
    }

    /// Returns the term of the entry at `index`, which must be in `base_index..=last_index`.
    ///
    /// # Errors
    /// Returns `Compacted` if `index` is below the base, and `Unavailable` if it is past the last
    /// index.
    pub fn term(&self, region: u64, index: u64) -> Result<u64> {
        let state = self.shared.state.lock();
        let Bounds { base_index, base_term, .. } = state.index.bounds(region);
        if index == base_index {
            return Ok(base_term);
        }
        let region_log = state.index.find(region, &(index..index.saturating_add(1)))?;
        Ok(region_log.location(index).expect("index should be within the checked bounds").term)
    }

    /// Returns the bounds of a region's log, or `None` if the region is unknown.
    pub fn bounds(&self, region: u64) -> Option<Bounds> {
        self.shared.state.lock().index.regions.get(&region).map(|region| region.bounds())
    }

    /// Evicts an idle region's entries from the cache. Does nothing if any of them is not durable
    /// yet.
    pub fn evict_cache(&self, region: u64) {
        let state = &mut *self.shared.state.lock();
        state.index.evict_cache(region, state.durable);
    }

    /// Returns the number of entries of all regions.
    pub fn live_entries(&self) -> u64 {
        self.shared.state.lock().index.segments.iter().map(|segment| segment.live_entries).sum()
    }

    /// Returns the total size of a region's payloads as they are stored, in bytes.
    pub fn bytes(&self, region: u64) -> u64 {
        self.shared.state.lock().index.regions.get(&region).map_or(0, |region| region.bytes())
    }

    /// Returns the lowest compaction index that leaves at most `bytes` of stored payload in the
    /// region's log. Takes time linear in the number of remaining entries.
    pub fn compact_index_for_size(&self, region: u64, bytes: u64) -> u64 {
        let state = self.shared.state.lock();
        state.index.regions.get(&region).map_or(0, |region| region.compact_index_for_size(bytes))
    }

    /// Returns whether any region has *old* entries, which are entries outside the newest `keep`
    /// segments. Compacting all old entries lets maintenance free their segments.
    pub fn has_old_entries(&self, keep: usize) -> bool {
        self.shared.state.lock().index.segments.old(keep).any(|segment| segment.live_entries > 0)
    }

    /// Returns the number of entries that a region has outside the newest `keep` segments.
    pub fn old_entries(&self, region: u64, keep: usize) -> u64 {
        self.shared.state.lock().index.segments.old_entries(region, keep)
    }

    /// Returns whether the entry at `index` exists and is outside the newest `keep` segments.
    pub fn is_old_entry(&self, region: u64, index: u64, keep: usize) -> bool {
        let state = self.shared.state.lock();
        let location = state.index.regions.get(&region).and_then(|region| region.location(index));
        location.is_some_and(|at| at.segment < state.index.segments.start_of_newest(keep))
    }

    /// Returns the index of a region's last entry outside the newest `keep` segments, if there is
    /// one. Takes time linear in the number of entries up to that index.
    pub fn last_old_index(&self, region: u64, keep: usize) -> Option<u64> {
        let state = self.shared.state.lock();
        let segments = &state.index.segments;
        let region_log = state.index.regions.get(&region)?;
        let last = segments.old_entries(region, keep).checked_sub(1)?;
        let newest = segments.start_of_newest(keep);
        // A binary search would not work, because a rewrite moves early entries to a late segment.
        let entries = (region_log.base.index + 1..).zip(&region_log.entries);
        let (index, _) = entries.filter(|(_, at)| at.segment < newest).nth(last as usize)?;
        Some(index)
    }

    /// Marks the log as idle or busy. While the log is idle, maintenance deletes the spare files
    /// and prepares no new ones. A log is busy when it is opened.
    pub fn set_idle(&self, is_idle: bool) {
        let mut state = self.shared.state.lock();
        let busy_since = state.busy_since.unwrap_or(state.statistics.written_bytes);
        state.busy_since = (!is_idle).then_some(busy_since);
    }

    /// Returns [`Statistics::unsynced_bytes`], without computing the other statistics.
    pub fn unsynced_bytes(&self) -> u64 {
        self.shared.state.lock().statistics.unsynced_bytes
    }

    /// Returns the options that the log was opened with.
    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    /// Returns the region's latest state, or `None` if it has none.
    pub fn state(&self, region: u64) -> Option<Bytes> {
        let state = self.shared.state.lock();
        state.index.regions.get(&region)?.state.as_ref().map(|state| state.value.clone())
    }

    /// Returns the IDs of all regions in the log, in ascending order.
    pub fn regions(&self) -> Vec<u64> {
        let mut regions: Vec<u64> =
            self.shared.state.lock().index.regions.keys().copied().collect();
        regions.sort_unstable();
        regions
    }

    /// Returns the latest durable ticket. All earlier tickets are durable too.
    pub fn durable(&self) -> Ticket {
        self.shared.state.lock().durable
    }

    /// Returns the log's activity counters and current resource usage.
    pub fn statistics(&self) -> Statistics {
        let state = self.shared.state.lock();
        let segments = &state.index.segments;
        Statistics {
            segments: segments.len() as u64,
            disk_bytes: segments.file_bytes() + state.spare_bytes,
            stale_key_bytes: state.stale_key_bytes(),
            live_bytes: segments.live_bytes(),
            cache_bytes: state.index.cache.bytes() as u64,
            ..state.statistics
        }
    }
}

impl RaftLog {
    pub(crate) fn new(shared: Arc<Shared>) -> RaftLog {
        RaftLog { shared }
    }
}

impl fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftLog").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

/// An uncached entry whose payload must be read from disk.
struct UncachedEntry {
    /// The entry's position in the result vector.
    position: usize,
    location: Location,
}

/// Collects the entries in `low..high`, up to `max_bytes`. Uncached entries get a placeholder
/// payload and are listed in the second return value.
fn collect_cached(
    region: &Region,
    low: u64,
    high: u64,
    max_bytes: usize,
) -> (Vec<LogEntry>, Vec<UncachedEntry>) {
    let mut entries = Vec::new();
    let mut uncached = Vec::new();
    let mut cost = 0_usize;

    for index in low..high {
        let location = *region.location(index).expect("index should be within the checked bounds");
        let cached = region.cached_entry(index);
        let len = cached.map_or(location.len as usize, |cached| cached.data.len());
        cost = cost.saturating_add(len + RaftLog::ENTRY_OVERHEAD);
        if cost > max_bytes && !entries.is_empty() {
            break;
        }

        let (kind, data) = match cached {
            Some(cached) => (cached.kind, cached.data.clone()),
            None => {
                uncached.push(UncachedEntry { position: entries.len(), location });
                (0, Bytes::new())
            }
        };
        entries.push(LogEntry { term: location.term, index, kind, data });
    }
    (entries, uncached)
}

/// The entries of a region are scattered over the log. One disk read at a time is slower than the
/// writers on a busy disk, and a follower would then never catch up.
const READS_AHEAD: usize = 3;

/// A prefetch covers whole chunks of this size, which cost a volume little more than one page. A
/// store that was away lags in all regions, so it also needs the other entries in them.
const PREFETCH_CHUNK_BYTES: u64 = 64 << 10;

/// A single disk read that covers adjacent entries.
struct Read {
    file: Arc<SegmentFile>,
    /// The position of the first entry in the result vector.
    first: usize,
    locations: Vec<Location>,
}

/// Coalesces the uncached entries into one read per contiguous byte range.
fn plan_reads(
    uncached: &[UncachedEntry],
    file: impl Fn(&Location) -> Arc<SegmentFile>,
) -> Vec<Read> {
    let is_adjacent = |a: &UncachedEntry, b: &UncachedEntry| {
        a.position + 1 == b.position
            && a.location.segment == b.location.segment
            && end_offset(&a.location) == u64::from(b.location.offset)
    };
    uncached
        .chunk_by(is_adjacent)
        .map(|run| Read {
            file: file(&run[0].location),
            first: run[0].position,
            locations: run.iter().map(|uncached| uncached.location).collect(),
        })
        .collect()
}

fn end_offset(location: &Location) -> u64 {
    u64::from(location.offset) + (BLOB_ENTRY_BYTES as u64) + u64::from(location.len)
}

impl Read {
    fn range(&self) -> Range<u64> {
        let last = self.locations.last().expect("read should cover at least one entry");
        u64::from(self.locations[0].offset)..end_offset(last)
    }

    fn prefetch(&self) {
        let Range { start, end } = self.range();
        let start = start - start % PREFETCH_CHUNK_BYTES;
        self.file.prefetch(start, end.next_multiple_of(PREFETCH_CHUNK_BYTES) - start);
    }

    /// Reads the entries from disk into `entries`, verifies their checksums and decrypts them.
    fn perform(
        &self,
        keyring: &Keyring,
        region: u64,
        entries: &mut [LogEntry],
    ) -> disk::Result<()> {
        let Range { start, end } = self.range();
        let mut bytes = vec![0; (end - start) as usize];
        self.file.read(&mut bytes, start)?;
        let mut rest = Bytes::from(bytes);
        for (location, entry) in self.locations.iter().zip(&mut entries[self.first..]) {
            let mut data = rest.split_to(BLOB_ENTRY_BYTES + location.len as usize);
            entry.kind = data.split_to(BLOB_ENTRY_BYTES)[0];
            entry.data = data;
            verify(&self.file, region, entry, location)?;
            encrypt::decrypt(keyring, &self.file, region, entry)?;
        }
        Ok(())
    }
}

/// Verifies an entry read from disk against the checksum in the index.
pub(crate) fn verify(
    file: &SegmentFile,
    region: u64,
    entry: &LogEntry,
    location: &Location,
) -> disk::Result<()> {
    let LogEntry { term, index, kind, data } = entry;
    if format::entry_crc(region, *index, *term, *kind, data) == location.crc {
        return Ok(());
    }
    let detail = format!("checksum mismatch for entry {index} of region {region}");
    Err(file.corruption_error(u64::from(location.offset), &detail))
}
