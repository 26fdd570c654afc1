//! The state protected by the log's mutex: the index, the pending write groups and the tickets.
//! Nothing in this module does I/O.

use std::iter::Peekable;

use encryption::Keyring;
use types::Bytes;

use crate::{
    Bounds, Error, LogEntry, Result, STATE_BYTES_MAX, Statistics, Ticket,
    batch::Operation,
    compress::{COMPRESSED, compress},
    encrypt::StoredEntry,
    format::{self, EntryDigest, Origin},
    index::{Base, Created, Index, NewEntry, State as RegionState},
    pending::{BATCH_BYTES_MAX, Pending, Size, WriteGroup},
    segments::{Location, Ordinal},
};

/// The mutable state shared by readers, appenders and the writer.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) index: Index,
    pub(crate) pending: Pending,
    /// The latest durable ticket.
    pub(crate) durable: Ticket,
    /// The name of the oldest live segment. The next write records it on disk.
    pub(crate) oldest: u64,
    /// The value of `statistics.written_bytes` when the log became busy or its last bulk load ended,
    /// or `None` while it is idle (see [`RaftLog::set_idle`](crate::RaftLog::set_idle)).
    pub(crate) busy_since: Option<u64>,
    /// The total size of the spare files, including a partly zero-filled one.
    pub(crate) spare_bytes: u64,
    /// The name of the last segment that predates the newest encryption key, or 0.
    pub(crate) last_stale: u64,
    pub(crate) statistics: Statistics,
}

/// A batch with the stored form of its entries, in order.
pub(crate) struct PreparedBatch {
    operations: Vec<Operation>,
    stored: Vec<StoredEntry>,
}

impl PreparedBatch {
    /// Compresses the entries of at least `compress_bytes_min`, and encrypts and checksums all
    /// entries. Called before taking the lock.
    pub(crate) fn new(
        operations: Vec<Operation>,
        keyring: &Keyring,
        compress_bytes_min: usize,
    ) -> PreparedBatch {
        let mut stored = Vec::with_capacity(operations.len());
        for operation in &operations {
            let Operation::Append { region, entries } = operation else { continue };
            for entry in entries {
                assert!(entry.kind < COMPRESSED, "the two highest bits of a kind are reserved");
                let is_large = entry.data.len() >= compress_bytes_min;
                let compressed = if is_large { compress(entry) } else { None };
                let entry = compressed.as_ref().unwrap_or(entry);
                stored.push(StoredEntry::new(keyring, *region, entry));
            }
        }
        PreparedBatch { operations, stored }
    }
}

impl State {
    pub(crate) fn is_idle(&self) -> bool {
        self.busy_since.is_none()
    }

    /// Returns the total size of the segments that predate the newest encryption key.
    pub(crate) fn stale_key_bytes(&self) -> u64 {
        let stale =
            self.index.segments.iter().take_while(|segment| segment.name <= self.last_stale);
        stale.map(|segment| segment.file_bytes.max(1)).sum()
    }

    /// Appends a batch. If the batch is invalid, returns an error and changes nothing.
    pub(crate) fn append(&mut self, batch: PreparedBatch) -> Result<Ticket> {
        self.check(&batch.operations)?;
        let size = size(&batch);
        Pending::check(size)?;

        let ticket = Ticket(self.pending.ticket.0 + 1);
        self.pending.ticket = ticket;
        let State { index, pending, statistics, .. } = self;
        let group = pending.reserve(size, &mut index.segments);
        group.blob.reserve(batch.stored.len());
        group.digest.reserve(size.digest as usize);

        let mut stored = batch.stored.into_iter();
        for operation in batch.operations {
            match operation {
                Operation::Append { region, entries } => {
                    ensure_region(index, group, region);
                    statistics.entries += entries.len() as u64;
                    let bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
                    statistics.appended_bytes += bytes;
                    statistics.unsynced_bytes += bytes;
                    append(index, group, ticket, region, entries, &mut stored);
                }
                Operation::PutState { region, state } => {
                    ensure_region(index, group, region);
                    format::put_state(&mut group.digest, region, &state);
                    let state = RegionState { value: state, segment: group.segment };
                    index.put_state(region, state);
                }
                Operation::CompactTo { region, index: to } => compact(index, group, region, to),
                Operation::Reset { region, index: at, term } => {
                    index.ensure_region(region, group.segment);
                    format::put_reset(&mut group.digest, region, at, term);
                    index.reset(region, Base { index: at, term, segment: group.segment });
                }
                Operation::Remove { region } => {
                    format::put_remove(&mut group.digest, region);
                    index.remove(region);
                }
            }
        }

        self.index.cache.trim(&mut self.index.regions, self.durable);
        Ok(ticket)
    }

    /// Validates the operations by simulating their effect on each region's bounds.
    fn check(&self, operations: &[Operation]) -> Result<()> {
        // A store's batch is in region order, so this sort usually only checks that.
        let mut by_region: Vec<&Operation> = operations.iter().collect();
        by_region.sort_by_key(|operation| operation.region());
        by_region.chunk_by(|a, b| a.region() == b.region()).try_for_each(|it| self.check_region(it))
    }

    fn check_region(&self, operations: &[&Operation]) -> Result<()> {
        let region = operations[0].region();
        let Bounds { base_index, last_index, .. } = &mut self.index.bounds(region);
        for operation in operations {
            match operation {
                Operation::Append { entries, .. } => {
                    *last_index = check_append(region, entries, *base_index, *last_index)?;
                }
                Operation::PutState { state, .. } => {
                    check_len("state", state.len(), STATE_BYTES_MAX as u64)?;
                }
                Operation::CompactTo { index, .. } => {
                    if *index > *last_index {
                        return Err(Error::Unavailable {
                            region,
                            index: *index,
                            last_index: *last_index,
                        });
                    }
                    *base_index = (*base_index).max(*index);
                }
                Operation::Reset { index, .. } => {
                    *base_index = *index;
                    *last_index = *index;
                }
                Operation::Remove { .. } => {
                    *base_index = 0;
                    *last_index = 0;
                }
            }
        }
        Ok(())
    }

    /// Queues a rewrite of `region`'s live data in `segment`. The rewrite includes the region's
    /// base and state records if they are in `segment`, and all `entries` that have not changed
    /// since they were read.
    ///
    /// Returns the entries' new locations. The caller must update the index with them once the
    /// write group is durable. Until then, reads use the old locations.
    pub(crate) fn rewrite(
        &mut self,
        segment: Ordinal,
        region: u64,
        entries: Vec<Rewrite>,
    ) -> Vec<Relocation> {
        let Some(region_log) = self.index.regions.get(&region) else { return Vec::new() };
        let unchanged: Vec<Rewrite> = entries
            .into_iter()
            .filter(|entry| region_log.location(entry.index) == Some(&entry.location))
            .collect();
        let base = Some(region_log.base).filter(|base| base.segment == segment);
        let state = region_log.state.clone().filter(|state| state.segment == segment);

        let mut size = Size { blob: 0, digest: format::BASE_BYTES as u64 };
        size.digest += state.as_ref().map_or(0, |state| state_bytes(&state.value));
        for entry in &unchanged {
            size.blob += entry_bytes(&entry.stored.data);
            // In the worst case, each entry has a different term and needs its own operation.
            size.digest += (format::ENTRIES_BYTES + format::ENTRY_DIGEST_BYTES) as u64;
        }
        let State { index, pending, statistics, .. } = self;
        let group = pending.reserve(size, &mut index.segments);

        if let Some(Base { index: at, term, .. }) = base {
            format::put_base(&mut group.digest, region, at, term);
            index.compact(region, Base { index: at, term, segment: group.segment });
        }
        if let Some(state) = state {
            format::put_state(&mut group.digest, region, &state.value);
            index.put_state(region, RegionState { segment: group.segment, ..state });
        }

        // Copy the entries. The caller updates their locations once the copies are durable.
        let mut relocations = Vec::with_capacity(unchanged.len());
        let mut rest = unchanged.into_iter().peekable();
        while let Some(run) = next_run(&mut rest) {
            let first = run[0].index;
            let term = run[0].location.term;
            let sizes = run.iter().map(|entry| digest(&entry.stored));
            format::put_entries(&mut group.digest, Origin::Rewritten, region, first, term, sizes);

            for Rewrite { index, location, stored } in run {
                statistics.rewritten_bytes += location.cost();
                let new = push(group, term, stored);
                relocations.push(Relocation { region, index, old: location, new });
            }
        }
        relocations
    }
}

/// A live entry that was read from a segment in order to be rewritten.
#[derive(Debug)]
pub(crate) struct Rewrite {
    pub(crate) index: u64,
    pub(crate) location: Location,
    pub(crate) stored: StoredEntry,
}

/// An index update for a rewritten entry, to be applied once its write group is durable.
#[derive(Debug)]
pub(crate) struct Relocation {
    pub(crate) region: u64,
    pub(crate) index: u64,
    pub(crate) old: Location,
    pub(crate) new: Location,
}

/// Takes the next run of entries that have consecutive indexes and the same term.
fn next_run(rest: &mut Peekable<std::vec::IntoIter<Rewrite>>) -> Option<Vec<Rewrite>> {
    let mut run = vec![rest.next()?];
    let term = run[0].location.term;
    while let Some(next) = rest
        .next_if(|next| next.location.term == term && next.index == run[0].index + run.len() as u64)
    {
        run.push(next);
    }
    Some(run)
}

/// Creates the region if it does not exist, and records its initial base in the digest.
fn ensure_region(index: &mut Index, group: &mut WriteGroup, region: u64) {
    if index.ensure_region(region, group.segment) == Created::Yes {
        format::put_reset(&mut group.digest, region, 0, 0);
    }
}

fn append(
    index: &mut Index,
    group: &mut WriteGroup,
    ticket: Ticket,
    region: u64,
    entries: Vec<LogEntry>,
    stored: &mut std::vec::IntoIter<StoredEntry>,
) {
    let first = entries[0].index;

    // A digest operation holds entries of only one term, so emit one operation per term.
    for run in entries.chunk_by(|a, b| a.term == b.term) {
        let start = (run[0].index - first) as usize;
        let sizes = stored.as_slice()[start..start + run.len()].iter().map(digest);
        format::put_entries(
            &mut group.digest,
            Origin::New,
            region,
            run[0].index,
            run[0].term,
            sizes,
        );
    }

    // The cache holds the original payloads.
    let new_entries = entries.into_iter().zip(stored).map(|(entry, stored)| {
        let LogEntry { term, kind, data, .. } = entry;
        NewEntry { location: push(group, term, stored), kind, data }
    });
    index.append(region, first, ticket, new_entries);
}

fn digest(stored: &StoredEntry) -> EntryDigest {
    EntryDigest { len: stored.data.len() as u32, crc: stored.crc }
}

/// Adds an entry to the blob of `group`, and returns its location.
fn push(group: &mut WriteGroup, term: u64, stored: StoredEntry) -> Location {
    let EntryDigest { len, crc } = digest(&stored);
    let location = Location { segment: group.segment, offset: group.next_offset(), len, crc, term };
    group.push(stored.kind, stored.data);
    location
}

fn compact(index: &mut Index, group: &mut WriteGroup, region: u64, to: u64) {
    let Some(region_log) =
        index.regions.get(&region).filter(|region_log| region_log.base.index < to)
    else {
        return;
    };
    let term = region_log.location(to).expect("compaction index should have been validated").term;
    format::put_base(&mut group.digest, region, to, term);
    index.compact(region, Base { index: to, term, segment: group.segment });
}

/// Checks that `entries` can be appended to a log with these bounds. Returns the new last index.
fn check_append(
    region: u64,
    entries: &[LogEntry],
    base_index: u64,
    last_index: u64,
) -> Result<u64> {
    let first = entries[0].index;
    if first <= base_index {
        return Err(Error::Compacted { region, index: first, base_index });
    }

    // The entries may overwrite the end of the log, but must not leave a gap.
    let mut next_index = first.min(last_index + 1);
    for entry in entries {
        if entry.index != next_index {
            return Err(Error::Gap { region, index: entry.index, next_index });
        }
        next_index += 1;
        check_len("entry", entry.data.len(), BATCH_BYTES_MAX)?;
    }
    Ok(next_index - 1)
}

fn check_len(what: &'static str, bytes: usize, limit: u64) -> Result<()> {
    let bytes = bytes as u64;
    if bytes > limit { Err(Error::TooLarge { what, bytes, limit }) } else { Ok(()) }
}

fn entry_bytes(data: &Bytes) -> u64 {
    (data.len() + format::BLOB_ENTRY_BYTES) as u64
}

fn state_bytes(state: &Bytes) -> u64 {
    (format::STATE_BYTES + state.len()) as u64
}

/// Returns an upper bound on the encoded size of `batch`.
fn size(batch: &PreparedBatch) -> Size {
    let blob = batch.stored.iter().map(|entry| entry_bytes(&entry.data)).sum();
    let mut size = Size { blob, digest: 0 };
    for operation in &batch.operations {
        // Reserve space for an initial base record, in case the region is new.
        size.digest += format::BASE_BYTES as u64;
        size.digest += match operation {
            Operation::Append { entries, .. } => {
                let terms = entries.chunk_by(|a, b| a.term == b.term).count();
                (terms * format::ENTRIES_BYTES + entries.len() * format::ENTRY_DIGEST_BYTES) as u64
            }
            Operation::PutState { state, .. } => state_bytes(state),
            Operation::CompactTo { .. } | Operation::Reset { .. } => format::BASE_BYTES as u64,
            Operation::Remove { .. } => format::REMOVE_BYTES as u64,
        };
    }
    size
}
