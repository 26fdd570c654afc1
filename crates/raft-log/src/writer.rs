//! The log writer, which persists write groups and rotates segments.

use std::{collections::VecDeque, fmt, sync::Arc};

use disk::sync_mark;

use crate::{
    Result, Ticket,
    format::{self, FRAME_BYTES, Frame, FrameKind, VERSION},
    log::Shared,
    maintenance::Spares,
    pending::WriteGroup,
    segments::{Ordinal, SegmentFile, io_error, is_disk_full_error},
};

/// Persists appended batches and performs log maintenance. Each log has exactly one writer, so only
/// one thread writes to the segment files at a time.
pub struct RaftLogWriter {
    pub(crate) shared: Arc<Shared>,
    /// The active segment.
    pub(crate) open: Option<OpenSegment>,
    /// Full segments that have not been sealed with a footer yet.
    pub(crate) full: VecDeque<OpenSegment>,
    pub(crate) spares: Spares,
    /// The oldest live segment, as recorded in the last durable write group.
    pub(crate) durable_oldest: u64,
    /// The write groups that did not fit on the disk, oldest first.
    pub(crate) unwritten: VecDeque<WriteGroup>,
    /// The moving average of the bytes that a write group has in large entries.
    large_entry_bytes: u64,
    buffer: Vec<u8>,
}

/// A segment that has not been sealed with a footer yet.
#[derive(Debug)]
pub(crate) struct OpenSegment {
    pub(crate) ordinal: Ordinal,
    pub(crate) name: u64,
    pub(crate) capacity: u32,
    pub(crate) file: Arc<SegmentFile>,
    /// The file offset just past the last write group.
    pub(crate) end: u32,
    /// The allocated length of the file. A write past this length allocates blocks and makes the
    /// next fsync slower.
    pub(crate) allocated: u32,
    /// The number of the last write group.
    pub(crate) last_number: u64,
    /// The footer body accumulated so far.
    pub(crate) footer: Vec<u8>,
}

/// A write buffer with a larger capacity is freed as soon as a write group uses little of it.
const BUFFER_RETAINED_BYTES_MAX: usize = 4 << 20;

/// The maximum number of full segments waiting to be sealed. If `maintain` is not called often
/// enough to stay within this limit, segments are sealed during rotation.
const FULL_SEGMENTS_MAX: usize = 1;

/// The size of a page in the page cache.
const PAGE_BYTES: u32 = 4 << 10;

/// The size of the first preallocation step. Each later step doubles the file, but adds at most
/// `grow_bytes`. A small log therefore uses little disk space.
const GROW_BYTES_MIN: u32 = 64 << 10;

/// An entry of this size comes from a batch of writes, or from a large value.
const LARGE_ENTRY_BYTES: usize = 4 << 10;

/// The log is under a bulk load if its write groups have this much in large entries. An fsync that
/// allocates blocks writes about as much to the file system's journal, so zeros would cost more.
const BULK_GROUP_BYTES: u64 = 16 << 10;

impl RaftLogWriter {
    pub(crate) fn new(
        shared: Arc<Shared>,
        open: Option<OpenSegment>,
        spares: Spares,
        durable_oldest: u64,
    ) -> RaftLogWriter {
        RaftLogWriter {
            shared,
            open,
            full: VecDeque::new(),
            spares,
            durable_oldest,
            unwritten: VecDeque::new(),
            large_entry_bytes: 0,
            buffer: Vec::new(),
        }
    }

    /// Persists all batches appended before this call and returns the latest durable ticket. This
    /// takes one write and one fsync, plus a few more if a segment fills up. It does no I/O if
    /// nothing is pending.
    ///
    /// If the disk is full, the batches stay pending and the ticket does not advance. The caller
    /// must then sync again later.
    ///
    /// # Errors
    /// Returns `Failed` and permanently poisons the log on other I/O errors. Batches that were not yet
    /// durable may or may not survive a restart.
    pub fn sync(&mut self) -> Result<Ticket> {
        self.shared.poison.check()?;
        let written = self.write_pending();
        Ok(written.map_err(|error| self.shared.poison.set(error))?)
    }

    /// Writes and fsyncs the pending write groups. On failure, the caller must poison the log.
    pub(crate) fn write_pending(&mut self) -> disk::Result<Ticket> {
        let (ticket, oldest, payload_bytes) = {
            let mut state = self.shared.state.lock();
            self.unwritten.extend(state.pending.take());
            (state.pending.ticket, state.oldest, state.statistics.unsynced_bytes)
        };

        let mut count = 0;
        let mut bytes = 0;
        while let Some(group) = self.unwritten.pop_front() {
            // Only the last group may record the new oldest live segment. The older segments may
            // not be obsolete until the operations in that last group are durable.
            let oldest = if self.unwritten.is_empty() { oldest } else { self.durable_oldest };
            if !self.write_group(&group, oldest)? {
                self.unwritten.push_front(group);
                break;
            }

            self.durable_oldest = oldest;
            let sizes = group.blob.iter().map(|(_, data)| data.len());
            let large: usize = sizes.filter(|len| *len >= LARGE_ENTRY_BYTES).sum();
            self.large_entry_bytes = (7 * self.large_entry_bytes + large as u64) / 8;
            count += 1;
            bytes += group.size().group_bytes();
        }

        let mut state = self.shared.state.lock();
        let state = &mut *state;
        state.statistics.groups += count;
        state.statistics.written_bytes += bytes;
        if self.is_bulk_loading() && !state.is_idle() {
            state.busy_since = Some(state.statistics.written_bytes);
        }
        state.statistics.is_waiting_for_space = !self.unwritten.is_empty();
        if self.unwritten.is_empty() {
            state.durable = ticket;
            state.statistics.unsynced_bytes -= payload_bytes;
            state.index.cache.trim(&mut state.index.regions, ticket);
        }
        Ok(state.durable)
    }

    /// Returns whether the log is under a bulk load. Preallocation would then write each byte twice,
    /// and only small writes gain much from its faster fsyncs.
    fn is_bulk_loading(&self) -> bool {
        self.large_entry_bytes >= BULK_GROUP_BYTES
    }

    /// Writes and fsyncs one group. Returns false if the disk has no space for it.
    fn write_group(&mut self, group: &WriteGroup, oldest: u64) -> disk::Result<bool> {
        let is_new_segment = self.open.as_ref().is_none_or(|open| open.ordinal != group.segment);
        if is_new_segment && !self.rotate_segment(group)? {
            return Ok(false);
        }
        let is_bulk_loading = self.is_bulk_loading();
        let open = self.open.as_mut().expect("active segment should be open");

        // Encode the body first, because the frame in front of it contains its checksum.
        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.reserve_exact(group.size().group_bytes() as usize + PAGE_BYTES as usize);
        buffer.resize(FRAME_BYTES, 0);
        for (kind, data) in &group.blob {
            buffer.push(*kind);
            buffer.extend_from_slice(data);
        }
        buffer.extend_from_slice(&group.digest);
        buffer.resize(format::padded(buffer.len() as u64) as usize, 0);

        let frame = Frame {
            kind: FrameKind::Group,
            version: VERSION,
            segment: open.name,
            number: group.number,
            oldest,
            offset: group.offset,
            blob_len: group.blob_len,
            digest_len: group.digest.len() as u32,
            body_crc: 0,
        };
        let (head, body) = buffer.split_at_mut(FRAME_BYTES);
        head.copy_from_slice(&frame.encode(body));

        // If the group leaves no allocated space for its sync mark, preallocate some more beyond it.
        let end = group.offset + buffer.len() as u32;
        let page_end = (end + sync_mark::BYTES as u32).next_multiple_of(PAGE_BYTES);
        let allocated_before = open.allocated;
        let must_grow = end >= open.allocated;
        if must_grow {
            open.allocated = end;
            let wanted = if is_bulk_loading { page_end - end } else { end.max(GROW_BYTES_MIN) };
            let grow_by = wanted.min(self.shared.options.grow_bytes);
            let allocated = end.saturating_add(grow_by).min(open.capacity);
            match open.file.write_zeros(u64::from(end), u64::from(allocated)) {
                // Ignore a full disk here. Preallocation is optional, and the write group itself
                // may still fit.
                Err(error) if is_disk_full_error(&error) => {}
                written => {
                    written?;
                    open.allocated = allocated;
                    self.shared.state.lock().statistics.zeroed_bytes += u64::from(allocated - end);
                }
            }
        }

        // Fill the last page with zeros. The page is not cached, so the kernel would have to read it
        // from disk before a partial write.
        let page_end = page_end.min(open.allocated);
        buffer.resize((page_end - group.offset) as usize, 0);
        match open.file.write(buffer, u64::from(group.offset)) {
            // The retry overwrites a partial group. After a crash, it counts as a torn write.
            Err(error) if is_disk_full_error(&error) => {
                open.allocated = allocated_before;
                return Ok(false);
            }
            written => written?,
        }
        open.file.sync()?;
        mark_synced(&open.file, open.name, end.into(), open.allocated.into())?;
        if must_grow {
            open.file.evict_from(u64::from(page_end));
            self.shared.record_len(open.ordinal, &open.file)?;
        }

        open.end = end;
        open.last_number = group.number;
        format::put_footer_group(&mut open.footer, group.offset, &group.digest);
        if buffer.capacity() > BUFFER_RETAINED_BYTES_MAX.max(4 * buffer.len()) {
            *buffer = Vec::new();
        }
        Ok(true)
    }

    /// Rotates to the segment that `group` belongs to. Reuses a spare if one is available. Without
    /// a spare, creates a file that grows on demand. Returns false if the disk has no space for it.
    fn rotate_segment(&mut self, group: &WriteGroup) -> disk::Result<bool> {
        self.full.extend(self.open.take());
        while self.full.len() > FULL_SEGMENTS_MAX {
            self.seal_oldest_full()?;
        }

        // Reuse a spare file if the segment has the regular size.
        let WriteGroup { segment: ordinal, segment_name: name, capacity, .. } = *group;
        let path = self.shared.dir.join(format::segment_file_name(name));
        let is_regular = capacity == self.shared.options.segment_bytes;
        let spare = if is_regular { self.spares.take() } else { None };
        if let Some(spare) = &spare {
            let renamed = self.shared.fs.rename(spare, &path);
            renamed.map_err(|error| io_error("renaming of a raft log spare file", spare, error))?;
        }
        let file = match self.shared.open_file(path) {
            Err(error) if is_disk_full_error(&error) => return Ok(false),
            opened => Arc::new(opened?),
        };
        let allocated = if spare.is_some() { capacity } else { 0 };

        // Make the new file name durable before writing. If the rename were lost in a crash, this
        // segment's data would be left under the file's old name.
        self.shared.sync_dir()?;

        {
            let mut state = self.shared.state.lock();
            state.index.segments.get_mut(ordinal).file = Some(file.clone());
            state.index.segments.set_file_bytes(ordinal, u64::from(allocated));
            state.statistics.spares_used += u64::from(spare.is_some());
        }
        self.update_spare_statistics();

        self.open = Some(OpenSegment {
            ordinal,
            name,
            capacity,
            file,
            end: 0,
            allocated,
            last_number: 0,
            footer: Vec::new(),
        });
        Ok(true)
    }

    /// Seals the oldest full segment by writing its footer.
    pub(crate) fn seal_oldest_full(&mut self) -> disk::Result<()> {
        let Some(full) = self.full.pop_front() else { return Ok(()) };
        let OpenSegment {
            ordinal, name, capacity, file, end, last_number, footer: mut bytes, ..
        } = full;

        let frame = Frame {
            kind: FrameKind::Footer,
            version: VERSION,
            segment: name,
            number: last_number,
            oldest: self.durable_oldest,
            offset: end,
            blob_len: 0,
            digest_len: bytes.len() as u32,
            body_crc: 0,
        };
        let frame = frame.encode(&bytes);
        bytes.extend_from_slice(&frame);

        // The footer goes at the very end of the segment.
        let written = file.write(&bytes, u64::from(capacity) - bytes.len() as u64);
        self.shared.record_len(ordinal, &file)?;
        match written {
            // The footer is optional. Without it, recovery scans the segment instead.
            Err(error) if is_disk_full_error(&error) => return Ok(()),
            written => written?,
        }
        file.sync()
    }
}

/// Records that segment `name` is durable up to `end`, unless that needs more disk space.
pub(crate) fn mark_synced(
    file: &SegmentFile,
    name: u64,
    end: u64,
    allocated: u64,
) -> disk::Result<()> {
    if end + sync_mark::BYTES as u64 > allocated {
        return Ok(());
    }
    match file.write(&sync_mark::encode(name, end), end) {
        Err(error) if is_disk_full_error(&error) => Ok(()),
        written => written,
    }
}

impl fmt::Debug for RaftLogWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftLogWriter").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}
