//! Log recovery: rebuilds the index from the segment files and makes the recovered data durable.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use disk::Error;
use runtime::Fs;

use crate::{
    Options, RaftLog, RaftLogWriter, Result, Statistics, Ticket,
    cache::Cache,
    encrypt,
    format::{self, ALIGNMENT, FileName, parse_file_name},
    index::{Index, Region},
    log::Shared,
    maintenance::Spares,
    pending::{BATCH_BYTES_MAX, Pending, Tail},
    replay::Replay,
    scan::{self, Contents},
    segments::{Ordinal, Segment, SegmentFile, Segments, io_error, is_disk_full_error},
    state::State,
    writer::{OpenSegment, mark_synced},
};

/// The minimum segment size. It leaves space for a few small write groups and a footer.
const SEGMENT_BYTES_MIN: u32 = 1024;

/// Implements [`RaftLog::open`].
pub(crate) fn open(
    fs: Arc<dyn Fs>,
    dir: &Path,
    options: &Options,
) -> Result<(RaftLog, RaftLogWriter)> {
    check_options(options, dir)?;
    let created = fs.create_dir_all(dir);
    created.map_err(|error| io_error("creation of the raft log directory", dir, error))?;

    let files = Files::list(&*fs, dir)?;
    let recorded_stale = encrypt::last_stale_segment(&*fs, dir, &options.keyring)?;
    let mut recovery = Recovery::new(&*fs, dir, &files)?;
    recovery.find_live_segments()?;
    let regions = recovery.replay()?;

    // No file has been modified so far. The log has now passed validation, so it is safe to write.
    recovery.make_durable(options)?;
    recovery.remove_obsolete()?;

    // The spares hold the contents of earlier segments. A new key makes those stale. A log that has
    // lost its segments reuses their group numbers, and would mistake the old groups for its own.
    let last_segment = files.segments.last().copied().unwrap_or(0);
    let last_stale = recorded_stale.unwrap_or(last_segment);
    let keeps_spares = recorded_stale.is_some() && !files.segments.is_empty();
    let spares_max = if keeps_spares { options.spares_max } else { 0 };
    let spares = keep_spares(&*fs, dir, &files, &Options { spares_max, ..options.clone() })?;
    if recorded_stale.is_none() {
        encrypt::start_using_key(&*fs, dir, &options.keyring, last_stale)?;
    }

    let (mut state, open) = recovery.into_state(regions, options)?;
    state.last_stale = last_stale;
    state.pending.must_rotate = last_segment <= last_stale;
    let oldest = state.oldest;
    let shared = Shared::new(fs, dir.to_owned(), options.clone(), state);
    let writer = RaftLogWriter::new(shared.clone(), open, spares, oldest);
    writer.update_spare_statistics();
    Ok((RaftLog::new(shared), writer))
}

fn check_options(options: &Options, dir: &Path) -> disk::Result<()> {
    let segment_bytes = options.segment_bytes;
    if segment_bytes < SEGMENT_BYTES_MIN || u64::from(segment_bytes) > BATCH_BYTES_MAX {
        let detail = format!(
            "cannot hold a raft log with segments of {segment_bytes} bytes: choose a size from \
             {SEGMENT_BYTES_MIN} to {BATCH_BYTES_MAX}"
        );
        return Err(Error::Mismatch { path: dir.to_owned(), detail });
    }
    Ok(())
}

/// The numbers of the segment and spare files in the log directory, in ascending order.
#[derive(Debug, Default)]
struct Files {
    segments: Vec<u64>,
    spares: Vec<u64>,
}

impl Files {
    fn list(fs: &dyn Fs, dir: &Path) -> disk::Result<Files> {
        let paths = fs
            .list(dir)
            .map_err(|error| io_error("listing of the raft log directory", dir, error))?;
        let mut files = Files::default();
        for path in paths {
            match path.file_name().and_then(|name| name.to_str()).and_then(parse_file_name) {
                Some(FileName::Segment(name)) => files.segments.push(name),
                Some(FileName::Spare(number)) => files.spares.push(number),
                None => {}
            }
        }
        Ok(files)
    }
}

/// A segment file being recovered.
struct RecoveredSegment {
    name: u64,
    /// The name of the following segment, if any.
    next: Option<u64>,
    file: SegmentFile,
    /// The segment's contents, if they have been read already.
    contents: Option<Contents>,
}

struct Recovery<'a> {
    fs: &'a dyn Fs,
    dir: &'a Path,
    /// The segments, oldest first. After `find_live_segments`, only live segments remain.
    segments: Vec<RecoveredSegment>,
    /// Obsolete segments that have not been deleted yet.
    obsolete: Vec<SegmentFile>,
}

impl<'a> Recovery<'a> {
    fn new(fs: &'a dyn Fs, dir: &'a Path, files: &Files) -> disk::Result<Recovery<'a>> {
        let mut segments = Vec::with_capacity(files.segments.len());
        for (position, &name) in files.segments.iter().enumerate() {
            let file = SegmentFile::open(fs, dir.join(format::segment_file_name(name)))?;
            let next = files.segments.get(position + 1).copied();
            segments.push(RecoveredSegment { name, next, file, contents: None });
        }
        Ok(Recovery { fs, dir, segments, obsolete: Vec::new() })
    }

    /// Finds the last write group by searching the segments backwards. That group records the
    /// oldest live segment. All earlier segments are moved to `obsolete`.
    fn find_live_segments(&mut self) -> disk::Result<()> {
        // The newest write group records the name of the oldest live segment.
        let mut oldest = None;
        for segment in self.segments.iter_mut().rev() {
            let contents = scan::read(&segment.file, segment.name, segment.next)?;
            let last = contents.last;
            segment.contents = Some(contents);
            if let Some(last) = last {
                oldest = Some((last.oldest, last.offset, segment.name));
                break;
            }
        }

        let Some(first) = self.segments.first() else { return Ok(()) };
        let Some((oldest, offset, name)) = oldest else {
            // No segment has a write group. That is only valid for a new log, which starts at
            // segment 1.
            return if first.name == 1 {
                Ok(())
            } else {
                Err(self.missing_groups_error(1, first.name))
            };
        };
        if oldest > name {
            let last_segment = self.segments.iter().find(|segment| segment.name == name);
            let file = &last_segment.expect("segment should have been scanned").file;
            return Err(file.corruption_error(
                offset,
                format!("oldest live segment {oldest} is newer than this segment"),
            ));
        }

        // All earlier segments are obsolete. The oldest live segment itself must exist.
        let obsolete_count = self.segments.partition_point(|segment| segment.name < oldest);
        self.obsolete = self.segments.drain(..obsolete_count).map(|segment| segment.file).collect();
        match self.segments.first() {
            Some(first) if first.name == oldest => Ok(()),
            Some(first) => Err(self.missing_groups_error(oldest, first.name)),
            None => Err(self.missing_groups_error(oldest, name)),
        }
    }

    fn missing_groups_error(&self, from: u64, to: u64) -> Error {
        let detail = format!("raft log write groups {from} to {} are missing", to - 1);
        Error::Corrupt { path: self.dir.to_owned(), detail }
    }

    fn replay(&mut self) -> disk::Result<BTreeMap<u64, Region>> {
        let mut replay = Replay::default();
        for (ordinal, segment) in (0..).zip(&mut self.segments) {
            let read;
            let contents = match &segment.contents {
                Some(contents) => contents,
                None => {
                    read = scan::read(&segment.file, segment.name, segment.next)?;
                    &read
                }
            };

            for group in contents.groups() {
                let group =
                    group.map_err(|error| segment.file.corruption_error(contents.end, error))?;
                let applied = replay.apply(ordinal, contents.end, &group);
                applied.map_err(|detail| {
                    segment.file.corruption_error(u64::from(group.offset), detail)
                })?;
            }
        }

        replay.finish().map_err(|detail| Error::Corrupt {
            path: self.dir.to_owned(),
            detail: format!("raft log is incomplete: {detail}"),
        })
    }

    /// Makes the recovered data durable, and zeroes any torn write that follows the data.
    ///
    /// After a process kill or a failed fsync, recovered data may exist only in the page cache.
    /// Another fsync is not guaranteed to flush those pages, so the data must be written again.
    /// Only the last write group is rewritten, because each earlier group was fsynced before the
    /// next one was written.
    fn make_durable(&self, options: &Options) -> disk::Result<()> {
        let Some(RecoveredSegment { name, file, contents: Some(contents), .. }) =
            self.segments.last()
        else {
            // The log is new. Fsync the parent directory so that the log directory survives a
            // crash.
            let parent = self.dir.parent().unwrap_or(Path::new(""));
            let synced = self.fs.sync_dir(parent);
            return synced.map_err(|error| {
                io_error("fsync of the raft log's parent directory", parent, error)
            });
        };

        // Write the last write group again.
        let Contents { end, last, torn_bytes, .. } = contents;
        let mut at = last.map_or(*end, |last| last.offset);
        let mut chunk = Vec::new();
        while at < *end {
            chunk.resize((end - at).min(COPY_BYTES) as usize, 0);
            file.read(&mut chunk, at)?;
            file.write(&chunk, at)?;
            at += chunk.len() as u64;
        }

        // Zero the torn write.
        let torn_end = end + torn_bytes;
        while at < torn_end {
            chunk.clear();
            chunk.resize((torn_end - at).min(COPY_BYTES) as usize, 0);
            file.write(&chunk, at)?;
            at += chunk.len() as u64;
        }

        let len = file.len()?;
        if len == *end || len < u64::from(options.segment_bytes) {
            // The length of a growing file may not be durable either. Extend the file so that the
            // fsync also persists its length. If the disk is full, the length may not become
            // durable until the next write group is synced.
            match file.write(&[0; ALIGNMENT as usize], len) {
                Err(error) if is_disk_full_error(&error) => {}
                written => written?,
            }
        }

        file.sync()?;
        let synced = self.fs.sync_dir(self.dir);
        synced.map_err(|error| io_error("fsync of the raft log directory", self.dir, error))?;
        if last.is_some() { mark_synced(file, *name, *end, len) } else { Ok(()) }
    }

    /// Deletes obsolete segments that were left behind by a crash.
    fn remove_obsolete(&mut self) -> disk::Result<()> {
        for SegmentFile { path, .. } in self.obsolete.drain(..) {
            let removed = self.fs.remove(&path);
            removed.map_err(|error| io_error("removal of a raft log segment", &path, error))?;
        }
        Ok(())
    }

    fn into_state(
        self,
        regions: BTreeMap<u64, Region>,
        options: &Options,
    ) -> disk::Result<(State, Option<OpenSegment>)> {
        let oldest = self.segments.first().map_or(1, |first| first.name);
        let last = self.segments.last().and_then(|segment| segment.contents.as_ref());
        // Without a valid frame, the bytes may as well be a sync mark or a spare's old contents.
        let torn_bytes = last.map(|it| it.torn_bytes).filter(|it| *it > format::FRAME_BYTES as u64);
        let mut segments = Segments::default();
        let mut end = AppendPosition { next_number: 1, tail: None, open: None };

        for RecoveredSegment { name, next, file, contents } in self.segments {
            let len = file.len()?;
            let file = Arc::new(file);
            let mut capacity = len;
            if let (None, Some(contents)) = (next, &contents) {
                // An oversized segment can exceed `segment_bytes`, so make sure that its capacity
                // leaves space for the footer.
                let footer = (contents.groups.len() + format::FRAME_BYTES) as u64;
                capacity = len.max(u64::from(options.segment_bytes)).max(contents.end + footer);
            }
            let capacity = u32::try_from(capacity).map_err(|_| {
                file.corruption_error(0, format!("segment size of {len} bytes exceeds the maximum"))
            })?;

            let ordinal = segments.push(Segment::new(name, capacity));
            segments.get_mut(ordinal).file = Some(file.clone());
            segments.set_file_bytes(ordinal, len);
            if let (None, Some(contents)) = (next, contents) {
                end = AppendPosition::new(ordinal, name, (len as u32, capacity), file, contents);
            }
        }

        let cache = Cache::new(options.cache_bytes);
        let mut index = Index { regions: Default::default(), segments, cache };
        for (id, region) in regions {
            index.restore(id, region);
        }

        let state = State {
            index,
            pending: Pending::new(options.segment_bytes, end.tail, end.next_number),
            durable: Ticket(0),
            oldest,
            busy_since: Some(0),
            spare_bytes: 0,
            last_stale: 0,
            statistics: Statistics { torn_bytes: torn_bytes.unwrap_or(0), ..Statistics::default() },
        };
        Ok((state, end.open))
    }
}

/// The position at which appends resume after recovery.
struct AppendPosition {
    next_number: u64,
    tail: Option<Tail>,
    open: Option<OpenSegment>,
}

impl AppendPosition {
    /// Returns the position just after the last write group of the given segment.
    fn new(
        segment: Ordinal,
        name: u64,
        (allocated, capacity): (u32, u32),
        file: Arc<SegmentFile>,
        contents: Contents,
    ) -> AppendPosition {
        let next_number = contents.last.map_or(name, |last| last.number + 1);
        let Contents { groups: footer, end: offset, .. } = contents;
        let tail = Tail { segment, name, capacity, offset, footer: footer.len() as u64 };
        let open = OpenSegment {
            ordinal: segment,
            name,
            capacity,
            file,
            end: offset as u32,
            allocated,
            last_number: next_number - 1,
            footer,
        };
        AppendPosition { next_number, tail: Some(tail), open: Some(open) }
    }
}

/// Keeps up to `spares_max` spare files of the configured size and deletes the rest.
fn keep_spares(fs: &dyn Fs, dir: &Path, files: &Files, options: &Options) -> disk::Result<Spares> {
    let mut ready = Vec::new();
    for &number in &files.spares {
        let spare = SegmentFile::open(fs, dir.join(format::spare_file_name(number)))?;
        let fits = spare.len()? == u64::from(options.segment_bytes);
        if fits && ready.len() < options.spares_max {
            ready.push(spare.path);
        } else {
            let removed = fs.remove(&spare.path);
            removed.map_err(|error| {
                io_error("removal of a raft log spare file", &spare.path, error)
            })?;
        }
    }
    Ok(Spares::new(ready, files.spares.last().copied().unwrap_or(0)))
}

/// The buffer size for rewriting or zeroing data during recovery.
const COPY_BYTES: u64 = 1 << 20;
