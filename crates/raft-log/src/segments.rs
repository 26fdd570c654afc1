//! The list of segments, oldest first, with accounting of the live data in each segment.
//!
//! On disk, a segment is identified by its *name*, the number of its first write group. In memory,
//! it is identified by its *ordinal*, a small counter that restarts each time the log is opened. A
//! segment can be freed once it is the oldest segment and has no live data.

use std::{
    collections::VecDeque,
    fmt::Display,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use disk::{Error, is_disk_full};
use runtime::{File, Fs, fs::Cached};
use rustc_hash::FxHashMap;

/// A segment's sequence number, counted from when the log was opened.
pub(crate) type Ordinal = u32;

/// The disk location of an entry. The index keeps one of these 24-byte values for every entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) segment: Ordinal,
    /// The file offset of the entry's kind byte. The payload follows that byte.
    pub(crate) offset: u32,
    /// The payload length in bytes.
    pub(crate) len: u32,
    pub(crate) crc: u32,
    pub(crate) term: u64,
}

impl Location {
    /// Returns an upper bound on the entry's disk usage: its payload plus its records in the digest
    /// and the footer. The bound assumes that the entry shares a write group with other entries.
    pub(crate) fn cost(&self) -> u64 {
        u64::from(self.len) + ENTRY_COST
    }
}

/// The worst-case disk overhead per entry: 1 byte in the blob, 37 bytes in the digest, 37 bytes in
/// the footer, and a share of the write group's frame.
const ENTRY_COST: u64 = 96;

/// The worst-case disk usage of a base record or a state record, excluding the state value. It
/// assumes that the record shares a write group with other data.
pub(crate) const RECORD_COST: u64 = 96;

/// The buffer used to write zeros, one chunk at a time.
static ZEROS: [u8; 256 << 10] = [0; 256 << 10];

/// An open segment file. Readers hold an `Arc` to it, and a file that still has readers is deleted
/// rather than recycled.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
}

impl SegmentFile {
    /// Opens the file, creating it if it does not exist.
    pub(crate) fn open(fs: &dyn Fs, path: PathBuf) -> disk::Result<SegmentFile> {
        match fs.open(&path) {
            Ok(file) => Ok(SegmentFile { path, file }),
            Err(error) => Err(io_error("opening of a raft log file", &path, error)),
        }
    }

    pub(crate) fn read(&self, bytes: &mut [u8], offset: u64) -> disk::Result<()> {
        let read = self.file.read_exact_at(bytes, offset);
        read.map_err(|error| io_error("read of a raft log file", &self.path, error))
    }

    /// Starts to read a range into the page cache.
    pub(crate) fn prefetch(&self, offset: u64, len: u64) {
        self.file.prefetch(offset, len);
    }

    /// Like [`read`](SegmentFile::read). Returns true if the page cache is known to lack the bytes.
    pub(crate) fn read_noting_miss(&self, bytes: &mut [u8], offset: u64) -> disk::Result<bool> {
        match self.file.read_cached(bytes, offset) {
            Cached::Hit => Ok(false),
            cached => self.read(bytes, offset).map(|()| cached == Cached::Miss),
        }
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: u64) -> disk::Result<()> {
        let written = self.file.write_all_at(bytes, offset);
        written.map_err(|error| io_error("write of the raft log", &self.path, error))
    }

    /// Drops the file's unused space from the page cache, starting at `offset`.
    ///
    /// Linux caches a large write as one large folio. An append to such a folio marks all of it as
    /// dirty, and counts as that many bytes written. Without the old folios, each append gets a
    /// folio of its own size.
    pub(crate) fn evict_from(&self, offset: u64) {
        self.file.evict_from(offset);
    }

    /// Fills the byte range `start..end` with zeros.
    pub(crate) fn write_zeros(&self, start: u64, end: u64) -> disk::Result<()> {
        let mut at = start;
        while at < end {
            let chunk_len = (end - at).min(ZEROS.len() as u64);
            self.write(&ZEROS[..chunk_len as usize], at)?;
            at += chunk_len;
        }
        Ok(())
    }

    pub(crate) fn sync(&self) -> disk::Result<()> {
        let synced = self.file.sync();
        synced.map_err(|error| io_error("fsync of the raft log", &self.path, error))
    }

    pub(crate) fn len(&self) -> disk::Result<u64> {
        let len = self.file.len();
        len.map_err(|error| io_error("stat of a raft log file", &self.path, error))
    }

    pub(crate) fn corruption_error(&self, offset: u64, detail: impl Display) -> Error {
        Error::Corrupt { path: self.path.clone(), detail: format!("at offset {offset}: {detail}") }
    }
}

pub(crate) fn io_error(operation: &'static str, path: &Path, source: io::Error) -> Error {
    Error::Io { operation, path: path.to_owned(), source: Arc::new(source) }
}

/// Returns whether `error` was caused by a full disk. Optional writes, such as preallocation and
/// footers, are skipped on a full disk instead of poisoning the log.
pub(crate) fn is_disk_full_error(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if is_disk_full(source))
}

/// The in-memory metadata of a segment.
#[derive(Debug)]
pub(crate) struct Segment {
    /// The number of the segment's first write group.
    pub(crate) name: u64,
    /// The maximum file size, including the footer.
    pub(crate) capacity: u32,
    /// The open file, or `None` until the first write group is written.
    pub(crate) file: Option<Arc<SegmentFile>>,
    /// The live data in this segment, keyed by region ID.
    pub(crate) live: FxHashMap<u64, LiveData>,
    /// The number of live entries of all regions.
    pub(crate) live_entries: u64,
    /// The worst-case disk usage of the live data of all regions.
    pub(crate) live_bytes: u64,
    /// The current file size.
    pub(crate) file_bytes: u64,
}

impl Segment {
    /// Creates a segment that has no file and no live data yet.
    pub(crate) fn new(name: u64, capacity: u32) -> Segment {
        let live = FxHashMap::default();
        Segment { name, capacity, file: None, live, live_entries: 0, live_bytes: 0, file_bytes: 0 }
    }
}

/// One region's live data in a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LiveData {
    pub(crate) entries: u64,
    /// The number of live base and state records. A region has at most one base record and one
    /// state record.
    pub(crate) records: u64,
    /// The worst-case disk usage of the live entries and records.
    pub(crate) bytes: u64,
}

/// All segments that have not been freed, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Segments {
    first: Ordinal,
    list: VecDeque<Segment>,
    live_bytes: u64,
    capacity: u64,
    file_bytes: u64,
}

impl Segments {
    pub(crate) fn push(&mut self, segment: Segment) -> Ordinal {
        self.capacity += u64::from(segment.capacity);
        self.list.push_back(segment);
        self.first + (self.list.len() - 1) as Ordinal
    }

    pub(crate) fn get(&self, ordinal: Ordinal) -> &Segment {
        &self.list[self.position(ordinal)]
    }

    pub(crate) fn get_mut(&mut self, ordinal: Ordinal) -> &mut Segment {
        let position = self.position(ordinal);
        &mut self.list[position]
    }

    fn position(&self, ordinal: Ordinal) -> usize {
        (ordinal - self.first) as usize
    }

    /// Returns the oldest segment.
    pub(crate) fn front(&self) -> Option<(Ordinal, &Segment)> {
        self.list.front().map(|segment| (self.first, segment))
    }

    /// Returns an iterator over the segments, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Segment> {
        self.list.iter()
    }

    /// Returns the ordinal of the oldest of the newest `count` segments. All segments with a lower
    /// ordinal are older than those.
    pub(crate) fn start_of_newest(&self, count: usize) -> Ordinal {
        self.first + self.list.len().saturating_sub(count) as Ordinal
    }

    /// Returns an iterator over all segments except the newest `keep`, oldest first.
    pub(crate) fn old(&self, keep: usize) -> impl Iterator<Item = &Segment> {
        self.list.range(..self.list.len().saturating_sub(keep))
    }

    /// Returns the number of live entries that `region` has outside the newest `keep` segments.
    pub(crate) fn old_entries(&self, region: u64, keep: usize) -> u64 {
        self.old(keep)
            .filter_map(|segment| segment.live.get(&region))
            .map(|live| live.entries)
            .sum()
    }

    /// Removes and returns the oldest segment, which must have no live data.
    pub(crate) fn pop_front(&mut self) -> Option<Segment> {
        let segment = self.list.pop_front()?;
        assert!(segment.live.is_empty(), "segment {} still has live data", segment.name);
        self.first += 1;
        self.capacity -= u64::from(segment.capacity);
        self.file_bytes -= segment.file_bytes;
        Some(segment)
    }

    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    /// Returns the sum of all segments' maximum file sizes, in bytes.
    pub(crate) fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Returns the sum of all segments' current file sizes, in bytes.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Records the current size of a segment's file.
    pub(crate) fn set_file_bytes(&mut self, ordinal: Ordinal, bytes: u64) {
        let previous = std::mem::replace(&mut self.get_mut(ordinal).file_bytes, bytes);
        self.file_bytes = self.file_bytes - previous + bytes;
    }

    /// Returns an upper bound on the live bytes in all segments.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Marks the entries at `locations` as live data of `region`.
    pub(crate) fn retain_entries(
        &mut self,
        region: u64,
        locations: impl Iterator<Item = Location>,
    ) {
        for_each_run(locations, |Run { segment, entries, bytes }| {
            self.retain(region, segment, LiveData { entries, records: 0, bytes });
        });
    }

    /// Marks the entries at `locations` as garbage.
    pub(crate) fn release_entries(
        &mut self,
        region: u64,
        locations: impl Iterator<Item = Location>,
    ) {
        for_each_run(locations, |Run { segment, entries, bytes }| {
            self.release(region, segment, LiveData { entries, records: 0, bytes });
        });
    }

    /// Marks a base or state record of size `bytes` as live data of `region`.
    pub(crate) fn retain_record(&mut self, region: u64, segment: Ordinal, bytes: u64) {
        self.retain(region, segment, LiveData { entries: 0, records: 1, bytes });
    }

    /// Marks a base or state record of size `bytes` as garbage.
    pub(crate) fn release_record(&mut self, region: u64, segment: Ordinal, bytes: u64) {
        self.release(region, segment, LiveData { entries: 0, records: 1, bytes });
    }

    fn retain(&mut self, region: u64, segment: Ordinal, retained: LiveData) {
        self.live_bytes += retained.bytes;
        let segment = self.get_mut(segment);
        segment.live_entries += retained.entries;
        segment.live_bytes += retained.bytes;
        let live = segment.live.entry(region).or_default();
        live.entries += retained.entries;
        live.records += retained.records;
        live.bytes += retained.bytes;
    }

    fn release(&mut self, region: u64, segment: Ordinal, released: LiveData) {
        self.live_bytes -= released.bytes;
        let segment = self.get_mut(segment);
        segment.live_entries -= released.entries;
        segment.live_bytes -= released.bytes;
        let live = segment.live.get_mut(&region).expect("released data should have been live");
        live.entries -= released.entries;
        live.records -= released.records;
        live.bytes -= released.bytes;
        if live.entries == 0 && live.records == 0 {
            segment.live.remove(&region);
        }
    }
}

/// A run of consecutive entries in the same segment. Accounting by run avoids a map lookup per
/// entry.
struct Run {
    segment: Ordinal,
    entries: u64,
    bytes: u64,
}

fn for_each_run(locations: impl Iterator<Item = Location>, mut visit: impl FnMut(Run)) {
    let mut run: Option<Run> = None;
    for location in locations {
        match &mut run {
            Some(run) if run.segment == location.segment => {
                run.entries += 1;
                run.bytes += location.cost();
            }
            _ => {
                let next = Run { segment: location.segment, entries: 1, bytes: location.cost() };
                if let Some(run) = run.replace(next) {
                    visit(run);
                }
            }
        }
    }

    if let Some(run) = run {
        visit(run);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(name: u64) -> Segment {
        Segment::new(name, 100)
    }

    fn location(segment: Ordinal) -> Location {
        Location { segment, offset: 0, len: 10, crc: 0, term: 1 }
    }

    #[test]
    fn exceeded_quota_counts_as_full_disk() {
        let failed = |kind: io::ErrorKind| io_error("write", Path::new("f"), kind.into());
        assert!(is_disk_full_error(&failed(io::ErrorKind::StorageFull)));
        assert!(is_disk_full_error(&failed(io::ErrorKind::QuotaExceeded)));
        assert!(!is_disk_full_error(&failed(io::ErrorKind::Other)));
    }

    #[test]
    fn location_is_24_bytes() {
        assert_eq!(size_of::<Location>(), 24);
    }

    #[test]
    fn live_data_accounting_balances() {
        let mut segments = Segments::default();
        let one = segments.push(segment(1));
        let two = segments.push(segment(5));
        segments.retain_entries(7, [one, one, two, two, two].map(location).into_iter());
        segments.retain_record(7, one, RECORD_COST);
        segments.retain_record(8, one, RECORD_COST);

        segments.release_entries(7, [one, one, two].map(location).into_iter());
        assert_eq!(
            segments.get(one).live[&7],
            LiveData { entries: 0, records: 1, bytes: RECORD_COST }
        );

        segments.release_record(7, one, RECORD_COST);
        segments.release_record(8, one, RECORD_COST);
        assert!(segments.front().unwrap().1.live.is_empty());
        assert_eq!(segments.capacity(), 200);

        assert_eq!(segments.pop_front().unwrap().name, 1);
        assert_eq!(segments.front().map(|(ordinal, _)| ordinal), Some(two));
        assert_eq!(segments.live_bytes(), 2 * location(two).cost());
        assert_eq!(segments.push(segment(9)), two + 1);
    }
}
