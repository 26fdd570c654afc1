//! Incremental log maintenance: sealing full segments, preallocating spares and reclaiming space.
//!
//! Segments are freed oldest first. A removal, compaction or truncation record therefore stays on
//! disk at least as long as the records that it supersedes. Before a segment file is freed, a
//! durable write group must mark the segment as obsolete. This lets recovery distinguish a freed
//! segment from a missing one.
//!
//! If the oldest segment still has live data, that data is rewritten to the end of the log in three
//! cases:
//!
//! - The segment is *sparse*: compaction has left only hard states, bases and a few entries in it.
//!   This is the usual way in which a segment is recycled.
//! - The log is larger than `purge_bytes`, and at least half of it is garbage. Each rewritten byte
//!   then frees at least one byte of garbage on average, under any workload. The total log size
//!   stays close to `purge_bytes` or twice the live size, whichever is larger.
//! - The segment predates the newest encryption key (`encrypt.rs`).
//!
//! Two rules ensure that rewriting terminates. First, live data is counted at its worst-case size
//! on disk (see `segments.rs`). Second, data is rewritten in small chunks, so that little space is
//! wasted at the end of a segment.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use encryption::Keyring;
use types::Bytes;

use crate::{
    LogEntry, RaftLogWriter, Result, Ticket,
    encrypt::{self, StoredEntry},
    format::{self, BLOB_ENTRY_BYTES},
    index::Region,
    log::{Shared, verify},
    pending::Size,
    segments::{
        Location, Ordinal, RECORD_COST, Segment, SegmentFile, io_error, is_disk_full_error,
    },
    state::{Rewrite, State},
    writer::OpenSegment,
};

/// The result of one maintenance step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Maintenance {
    /// Whether more maintenance work is pending.
    pub more: bool,
    /// The latest durable ticket. It may have advanced, because a step can write pending batches.
    pub durable: Ticket,
}

/// A rewrite step ends after this many reads from disk. The log's next fsync waits for the step, and
/// a leader steps down if that takes an election timeout.
const REWRITE_MISSES_MAX: usize = 8;

/// The pool of spares: full-size files with arbitrary contents, ready to become segments.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    ready: Vec<PathBuf>,
    /// The spare that is being zero-filled, and the number of bytes written so far.
    preparing: Option<(SegmentFile, u64)>,
    next_number: u64,
    /// Whether preallocation failed because the disk was full. Preallocation is not retried until
    /// the next segment is opened.
    is_disk_full: bool,
}

impl Spares {
    pub(crate) fn new(ready: Vec<PathBuf>, next_number: u64) -> Spares {
        Spares { ready, preparing: None, next_number, is_disk_full: false }
    }

    pub(crate) fn take(&mut self) -> Option<PathBuf> {
        self.is_disk_full = false;
        self.ready.pop()
    }

    /// Returns whether any spare file exists, even a partly zero-filled one.
    fn has_files(&self) -> bool {
        !self.ready.is_empty() || self.preparing.is_some()
    }

    fn next_path(&mut self, shared: &Shared) -> PathBuf {
        self.next_number += 1;
        shared.dir.join(format::spare_file_name(self.next_number))
    }
}

/// The minimum number of bytes per rewrite step. A smaller step would not be worth the overhead of
/// a write group.
const REWRITE_BYTES_MIN: u64 = 16 << 10;

/// A segment is sealed, rewritten, marked as obsolete and freed.
const STEPS_PER_SEGMENT: usize = 4;

/// A segment is sparse if its live data is at most this fraction (1/n) of its capacity.
const SPARSE_DIVISOR: u64 = 16;

/// [`RaftLogWriter::shrink`] keeps an active segment of up to this size.
const SHRUNK_BYTES: u64 = 1 << 20;

impl RaftLogWriter {
    /// Performs one maintenance step, using about `budget_bytes` of I/O. A step seals a full
    /// segment, preallocates or deletes a spare, frees the oldest segment, or rewrites live data
    /// from the oldest segment.
    ///
    /// Call this after a sync when no batches are pending, and call it again soon while `more` is
    /// true.
    ///
    /// # Errors
    /// Returns `Failed` in the same cases as [`sync`](RaftLogWriter::sync). Running out of disk
    /// space for a spare or a footer is not an error: the spare or footer is skipped.
    pub fn maintain(&mut self, budget_bytes: u64) -> Result<Maintenance> {
        self.step(budget_bytes, Self::next_task)
    }

    /// Like [`maintain`](RaftLogWriter::maintain), but performs only the few cheap steps that turn
    /// a compacted segment into a spare. Call this between syncs while the load leaves no time for
    /// `maintain`.
    ///
    /// # Errors
    /// Returns the same errors as `maintain`.
    pub fn recycle(&mut self, budget_bytes: u64) -> Result<Maintenance> {
        let mut maintenance = self.step(budget_bytes, Self::next_recycling_task)?;

        // One fsync of a slow disk can write several segments, so one step may not keep up. The
        // steps are limited, because the caller's next fsync waits for them.
        let segments = self.shared.state.lock().index.segments.len();
        for _ in 0..STEPS_PER_SEGMENT * segments {
            if self.next_overdue_task().is_none() {
                break;
            }
            maintenance = self.step(budget_bytes, Self::next_overdue_task)?;
        }
        Ok(maintenance)
    }

    /// Frees all the disk space that it can: the spares, the segments without live data, and an
    /// active segment that is mostly garbage. Call this while nothing appends to the log.
    ///
    /// # Errors
    /// Returns the same errors as [`maintain`](RaftLogWriter::maintain).
    pub fn shrink(&mut self) -> Result<()> {
        self.sync()?;
        let busy_since = self.shared.state.lock().busy_since.take();
        while self.maintain(u64::MAX)?.more {}

        // Segments are freed only once they are sealed.
        let mut state = self.shared.state.lock();
        let live_bytes = state.index.segments.live_bytes();
        let is_garbage =
            |open: &OpenSegment| u64::from(open.allocated) > (2 * live_bytes).max(SHRUNK_BYTES);
        let must_rotate = self.unwritten.is_empty() && self.open.as_ref().is_some_and(is_garbage);
        state.pending.must_rotate |= must_rotate;
        drop(state);
        if must_rotate {
            self.step(0, |_| Some(Task::Rotate))?;
            while self.maintain(u64::MAX)?.more {}
        }

        self.shared.state.lock().busy_since = busy_since;
        Ok(())
    }

    fn step(&mut self, budget_bytes: u64, next: fn(&Self) -> Option<Task>) -> Result<Maintenance> {
        self.shared.poison.check()?;

        // While a write waits for space, only deletions can help.
        let next = |writer: &Self| {
            if writer.unwritten.is_empty() { next(writer) } else { writer.next_deletion() }
        };
        let Some(task) = next(self) else {
            return Ok(Maintenance { more: false, durable: self.shared.state.lock().durable });
        };
        let result = match task {
            Task::Rotate => self.rotate(),
            Task::Seal => self.seal_oldest_full(),
            Task::MarkObsolete => self.mark_obsolete(),
            Task::Free => self.free_oldest(),
            Task::Rewrite => self.rewrite(budget_bytes),
            Task::DeleteSpare => self.delete_spare(),
            Task::Preallocate => self.preallocate(budget_bytes),
        };
        result.map_err(|error| self.shared.poison.set(error))?;
        let more = next(self).is_some();
        Ok(Maintenance { more, durable: self.shared.state.lock().durable })
    }

    fn next_deletion(&self) -> Option<Task> {
        if self.spares.has_files() {
            return Some(Task::DeleteSpare);
        }

        let state = self.shared.state.lock();
        (self.oldest_sealed(&state)?.name < self.durable_oldest).then_some(Task::Free)
    }

    fn next_recycling_task(&self) -> Option<Task> {
        if !self.full.is_empty() {
            return Some(Task::Seal);
        }
        let state = self.shared.state.lock();
        if self.open.as_ref().is_some_and(|open| open.name <= state.last_stale) {
            return Some(Task::Rotate);
        }

        let oldest = self.oldest_sealed(&state)?;
        if oldest.name < self.durable_oldest {
            return Some(Task::Free);
        }
        if oldest.live.is_empty() {
            return Some(Task::MarkObsolete);
        }
        let is_stale = oldest.name <= state.last_stale;
        (is_stale || is_sparse(oldest, state.is_idle())).then_some(Task::Rewrite)
    }

    /// Returns the next step towards freeing a segment, if the log is far too large.
    fn next_overdue_task(&self) -> Option<Task> {
        let task = self.next_recycling_task();
        let state = self.shared.state.lock();
        let segments = &state.index.segments;
        if segments.capacity() / 2 <= segments.live_bytes().max(self.shared.options.purge_bytes) {
            return None;
        }
        task.or(self.is_too_large(&state).then_some(Task::Rewrite))
    }

    fn next_task(&self) -> Option<Task> {
        // Recycling comes first, because it yields a spare without writing zeros.
        if let Some(task) = self.next_recycling_task() {
            return Some(task);
        }
        let state = self.shared.state.lock();
        if state.is_idle() && self.spares.has_files() {
            return Some(Task::DeleteSpare);
        }
        if self.needs_spare(&state) {
            return Some(Task::Preallocate);
        }
        let is_mostly_garbage =
            state.index.segments.live_bytes() <= state.index.segments.capacity() / 2;
        (is_mostly_garbage && self.is_too_large(&state)).then_some(Task::Rewrite)
    }

    /// Returns the oldest segment if it is sealed.
    fn oldest_sealed<'a>(&self, state: &'a State) -> Option<&'a Segment> {
        let (_, oldest) = state.index.segments.front()?;
        (oldest.name < self.first_unsealed(state)).then_some(oldest)
    }

    /// Returns the name of the first segment that is not sealed yet.
    fn first_unsealed(&self, state: &State) -> u64 {
        match self.full.front().or(self.open.as_ref()) {
            Some(segment) => segment.name,
            None => {
                let mut segments = state.index.segments.iter();
                let unwritten = segments.find(|segment| segment.file.is_none());
                unwritten.map_or(state.pending.next_name(), |segment| segment.name)
            }
        }
    }

    fn is_too_large(&self, state: &State) -> bool {
        state.index.segments.capacity() > self.shared.options.purge_bytes
            && self.oldest_sealed(state).is_some()
    }

    /// Ends the active segment, by writing a group to the next one.
    fn rotate(&mut self) -> disk::Result<()> {
        {
            let state = &mut *self.shared.state.lock();
            if state.pending.is_empty() {
                state.pending.reserve(Size::default(), &mut state.index.segments);
            }
        }
        self.write_pending().map(drop)
    }

    /// Durably records the name of the oldest live segment, so that all earlier segments can be
    /// freed.
    fn mark_obsolete(&mut self) -> disk::Result<()> {
        {
            let mut state = self.shared.state.lock();
            let state = &mut *state;
            let unsealed = self.first_unsealed(state);
            let segments = &mut state.index.segments;
            let oldest_live = segments.iter().find(|segment| !segment.live.is_empty());
            state.oldest = oldest_live.map_or(unsealed, |segment| segment.name.min(unsealed));
            if state.pending.is_empty() {
                state.pending.reserve(Size::default(), segments);
            }
        }
        self.write_pending()?;
        Ok(())
    }

    /// Recycles or deletes the oldest segment, which must be obsolete.
    fn free_oldest(&mut self) -> disk::Result<()> {
        let (freed, last_stale) = {
            let mut state = self.shared.state.lock();
            (state.index.segments.pop_front(), state.last_stale)
        };
        let Some(Segment { name, capacity, file: Some(file), .. }) = freed else { return Ok(()) };

        let shared = self.shared.clone();
        let options = &shared.options;
        let is_stale = name <= last_stale;
        let can_recycle = !is_stale
            && capacity == options.segment_bytes
            && self.spares.ready.len() < options.spares_max
            && file.len()? == u64::from(capacity);
        let path = file.path.clone();
        file.evict_from(0);

        // Do not recycle a file that a reader still has open, or the reader could see another
        // segment's data.
        let has_no_readers = Arc::into_inner(file).is_some();
        if can_recycle && has_no_readers {
            let spare = self.spares.next_path(&shared);
            let renamed = shared.fs.rename(&path, &spare);
            renamed.map_err(|error| io_error("recycling of a raft log segment", &path, error))?;
            self.spares.ready.push(spare);
        } else {
            remove(&shared, &path)?;
        }

        // No directory fsync is needed. If a crash restores the old file name, recovery deletes the
        // file as obsolete. A recycled file is not overwritten until its new segment name is
        // durable.
        self.update_spare_statistics();
        Ok(())
    }

    fn needs_spare(&self, state: &State) -> bool {
        let Spares { ready, is_disk_full, .. } = &self.spares;
        let half_full = |open: &OpenSegment| open.end >= open.capacity / 2;
        // A restart, a bulk load or a short burst of writes does not justify zero-filling a whole
        // segment.
        let busy_bytes = state.busy_since.map_or(0, |since| state.statistics.written_bytes - since);
        ready.is_empty()
            && busy_bytes >= u64::from(self.shared.options.segment_bytes) / 2
            && !is_disk_full
            && self.shared.options.spares_max > 0
            && self.open.as_ref().is_some_and(half_full)
    }

    /// Zero-fills up to `budget_bytes` of a spare, creating the file if none is in progress.
    fn preallocate(&mut self, budget_bytes: u64) -> disk::Result<()> {
        let shared = self.shared.clone();
        let (file, written) = match self.spares.preparing.take() {
            Some(preparing) => preparing,
            None => match shared.open_file(self.spares.next_path(&shared)) {
                Err(error) if is_disk_full_error(&error) => {
                    self.spares.is_disk_full = true;
                    return Ok(());
                }
                opened => (opened?, 0),
            },
        };

        let size = u64::from(shared.options.segment_bytes);
        let end = size.min(written.saturating_add(budget_bytes.max(1)));
        let filled = file.write_zeros(written, end).and_then(|()| file.sync());
        file.evict_from(written);

        match filled {
            Ok(()) if end < size => self.spares.preparing = Some((file, end)),
            Ok(()) => self.spares.ready.push(file.path),
            Err(error) if is_disk_full_error(&error) => {
                self.spares.is_disk_full = true;
                remove(&shared, &file.path)?;
            }
            Err(error) => return Err(error),
        }

        self.shared.state.lock().statistics.zeroed_bytes += end - written;
        self.update_spare_statistics();
        Ok(())
    }

    fn delete_spare(&mut self) -> disk::Result<()> {
        let preparing = self.spares.preparing.take().map(|(file, _)| file.path);
        if let Some(path) = preparing.or_else(|| self.spares.ready.pop()) {
            remove(&self.shared, &path)?;
        }
        self.update_spare_statistics();
        Ok(())
    }

    pub(crate) fn update_spare_statistics(&self) {
        let ready = self.spares.ready.len() as u64;
        let preparing = self.spares.preparing.as_ref().map_or(0, |(_, written)| *written);
        let mut state = self.shared.state.lock();
        state.statistics.spares = ready;
        state.spare_bytes = ready * u64::from(self.shared.options.segment_bytes) + preparing;
    }

    /// Rewrites a chunk of the oldest segment's live data to the end of the log.
    fn rewrite(&mut self, budget_bytes: u64) -> disk::Result<()> {
        let chunk_max = u64::from(self.shared.options.segment_bytes) / 4;
        let budget = budget_bytes.clamp(REWRITE_BYTES_MIN.min(chunk_max), chunk_max);

        // Select live entries from the oldest segment, and read them without holding the lock.
        let (ordinal, file, selected, is_stale) = {
            let state = self.shared.state.lock();
            let Some((ordinal, segment)) = state.index.segments.front() else { return Ok(()) };
            let Some(file) = segment.file.clone() else { return Ok(()) };
            let selected = select_live_entries(&state, ordinal, segment, budget);
            (ordinal, file, selected, segment.name <= state.last_stale)
        };
        let new_key = is_stale.then_some(&self.shared.options.keyring);
        let mut read = Vec::with_capacity(selected.len());
        let mut misses = 0;
        for (region, entries) in selected {
            let mut rewrites = Vec::new();
            for entry in entries {
                if misses == REWRITE_MISSES_MAX {
                    break;
                }
                let (rewrite, has_missed) = read_entry(&file, region, entry, new_key)?;
                misses += usize::from(has_missed);
                rewrites.push(rewrite);
            }
            read.push((region, rewrites));
        }

        // Drop this file handle. An extra handle would count as a reader and prevent the segment
        // from being recycled.
        drop(file);

        // Append copies of the entries to the log.
        let relocations: Vec<_> = {
            let mut state = self.shared.state.lock();
            let rewrite = |(region, entries)| state.rewrite(ordinal, region, entries);
            read.into_iter().flat_map(rewrite).collect()
        };
        self.write_pending()?;

        // If the disk is full, the originals stay live, and a later step copies them again.
        if !self.unwritten.is_empty() {
            return Ok(());
        }

        // Point the index at the copies only now that they are durable.
        let mut state = self.shared.state.lock();
        for moved in relocations {
            state.index.relocate(moved.region, moved.index, &moved.old, moved.new);
        }
        Ok(())
    }
}

/// A maintenance task.
enum Task {
    /// Starts a new segment, because the active one predates the newest encryption key.
    Rotate,
    /// Writes the footer of a full segment.
    Seal,
    /// Durably marks the oldest segment as obsolete.
    MarkObsolete,
    /// Recycles or deletes an obsolete segment.
    Free,
    /// Rewrites live data from the oldest segment.
    Rewrite,
    /// Deletes a spare of an idle log.
    DeleteSpare,
    /// Zero-fills a spare.
    Preallocate,
}

/// Returns whether `segment` has so little live data that rewriting it pays at any log size.
fn is_sparse(segment: &Segment, is_idle: bool) -> bool {
    // With tens of thousands of regions, the states and bases alone exceed the usual limit.
    // Compaction cannot remove them, so an idle log accepts a larger rewrite.
    let divisor = if is_idle && segment.live_entries == 0 { 2 } else { SPARSE_DIVISOR };
    segment.live_bytes <= u64::from(segment.capacity) / divisor
}

/// Selects about `budget` bytes of live entries from `segment` for rewriting, grouped by region.
fn select_live_entries(
    state: &State,
    ordinal: Ordinal,
    segment: &Segment,
    mut budget: u64,
) -> Vec<(u64, Vec<(u64, Location)>)> {
    let mut selected = Vec::new();
    for (&id, live_data) in &segment.live {
        if budget == 0 && !selected.is_empty() {
            break;
        }
        budget = budget.saturating_sub(live_data.records * RECORD_COST);

        let region: &Region = &state.index.regions[&id];
        let live = (region.base.index + 1..)
            .zip(&region.entries)
            .filter(|(_, location)| location.segment == ordinal)
            .take(live_data.entries as usize);

        let mut entries = Vec::new();
        for (index, location) in live {
            if budget == 0 && !entries.is_empty() {
                break;
            }
            budget = budget.saturating_sub(location.cost());
            entries.push((index, *location));
        }
        selected.push((id, entries));
    }
    selected
}

/// Reads an entry for a rewrite. With `new_key`, also encrypts it with the newest key. Also returns
/// whether the read has missed the page cache.
fn read_entry(
    file: &SegmentFile,
    region: u64,
    (index, location): (u64, Location),
    new_key: Option<&Keyring>,
) -> disk::Result<(Rewrite, bool)> {
    let mut bytes = vec![0; BLOB_ENTRY_BYTES + location.len as usize];
    let has_missed = file.read_noting_miss(&mut bytes, u64::from(location.offset))?;
    let data = Bytes::from(bytes);
    let kind = data[0];
    let mut entry =
        LogEntry { term: location.term, index, kind, data: data.slice(BLOB_ENTRY_BYTES..) };
    verify(file, region, &entry, &location)?;

    let stored = match new_key {
        Some(keyring) => {
            encrypt::decrypt(keyring, file, region, &mut entry)?;
            StoredEntry::new(keyring, region, &entry)
        }
        None => StoredEntry { kind, data: entry.data, crc: location.crc },
    };
    Ok((Rewrite { index, location, stored }, has_missed))
}

fn remove(shared: &Shared, path: &Path) -> disk::Result<()> {
    let removed = shared.fs.remove(path);
    removed.map_err(|error| io_error("removal of a raft log file", path, error))
}
