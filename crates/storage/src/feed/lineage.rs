//! Remembers a store's recent splits and merges, so that a feed's position outlives them.
//!
//! The changes after an old position are in the logs of all regions that have held the polled keys
//! since. Those regions had replicas on the same stores. The records are only in memory, and a poll
//! without them falls back to a scan.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use raft_log::{LogEntry, RaftLog};
use raftstore::state::ApplyState;
use types::{
    Bytes, KeyRange, Region, RegionId,
    changes::{LogEnd, Position},
    sync::Mutex,
};

/// The memory for all records of a store.
const MEMORY_BYTES_MAX: usize = 8 << 20;

/// How much of an absorbed region's log is kept. The store deletes that log right after the merge.
const TAIL_BYTES_MAX: u64 = 1 << 20;

/// The number of splits and merges that one poll follows.
const ANCESTORS_MAX: usize = 64;

/// An epoch version and its region. Successors sort after their predecessors.
type VersionId = (u64, RegionId);

#[derive(Debug)]
pub(crate) struct Lineage {
    log: RaftLog,
    records: Mutex<Records>,
}

#[derive(Debug, Default)]
struct Records {
    by_id: BTreeMap<VersionId, Arc<Ancestor>>,
    /// The records and their memory, oldest first.
    queue: VecDeque<(VersionId, usize)>,
    memory: usize,
}

/// An epoch version of a region that has ended.
#[derive(Debug)]
pub(super) struct Ancestor {
    pub(super) end: LogEnd,
    /// The last entries, if the region no longer exists.
    pub(super) tail: Vec<LogEntry>,
    range: KeyRange,
    /// The next owners of the keys, each with the index after which its log continues.
    successors: Vec<(VersionId, KeyRange, u64)>,
}

/// The log entries between a position and a snapshot.
pub(super) struct Path {
    /// The other regions that have held the keys, each with the index after which to read.
    pub(super) ancestors: Vec<(Arc<Ancestor>, u64)>,
    /// The index after which to read the log of the snapshot's region.
    pub(super) index: u64,
}

impl Lineage {
    pub(crate) fn new(log: RaftLog) -> Lineage {
        Lineage { log, records: Mutex::default() }
    }

    /// Records the end of an epoch version. See [`raftstore::StateMachine::on_version_end`].
    pub(crate) fn record(&self, region: &Region, last: ApplyState, successors: &[(&Region, u64)]) {
        let id_of = |region: &Region| (region.epoch.version, region.id);
        let is_absorbed = successors.iter().all(|(successor, _)| successor.id != region.id);
        let ApplyState { index, term } = last;
        let ancestor = Ancestor {
            end: LogEnd { region_id: region.id, version: region.epoch.version, term, index },
            tail: if is_absorbed { self.read_tail(region.id, index) } else { Vec::new() },
            range: region.range.clone(),
            successors: successors
                .iter()
                .map(|(it, at)| (id_of(it), it.range.clone(), *at))
                .collect(),
        };

        let memory = ancestor.memory();
        let mut records = self.records.lock();
        records.memory += memory;
        records.queue.push_back((id_of(region), memory));
        records.by_id.insert(id_of(region), Arc::new(ancestor));
        while records.memory > MEMORY_BYTES_MAX
            && let Some((oldest, memory)) = records.queue.pop_front()
        {
            records.by_id.remove(&oldest);
            records.memory -= memory;
        }
    }

    /// Returns the path of the keys in `stored` from a position in an earlier version to `applied`.
    pub(super) fn path(
        &self,
        from: Position,
        stored: &KeyRange,
        applied: Position,
    ) -> Option<Path> {
        let find = |id| self.records.lock().by_id.get(&id).cloned();
        let first = find((from.version, from.region_id)).filter(|it| it.range.covers(stored))?;
        if self.term_at(&first, from.applied_index)? != from.applied_term {
            return None;
        }

        let mut path = Path { ancestors: Vec::new(), index: applied.index };
        let mut unvisited = BTreeMap::from([((from.version, from.region_id), from.index)]);
        for _ in 0..ANCESTORS_MAX {
            let (id @ (_, region_id), index) = unvisited.pop_first()?;
            if region_id == applied.region_id {
                path.index = path.index.min(index);
            }
            if id == (applied.version, applied.region_id) {
                return unvisited.is_empty().then_some(path);
            }

            let ancestor = find(id)?;
            let owners = ancestor.successors.iter().filter(|(_, range, _)| range.overlaps(stored));
            unvisited.extend(owners.map(|(id, _, index)| (*id, *index)));
            if region_id != applied.region_id {
                path.ancestors.push((ancestor, index));
            }
        }
        None
    }

    fn term_at(&self, ancestor: &Ancestor, index: u64) -> Option<u64> {
        let end = ancestor.end;
        if index >= end.index {
            return (index == end.index).then_some(end.term);
        }
        let kept = ancestor.tail.iter().find(|entry| entry.index == index).map(|entry| entry.term);
        kept.or_else(|| self.log.term(end.region_id.0, index).ok())
    }

    fn read_tail(&self, RegionId(region): RegionId, last_index: u64) -> Vec<LogEntry> {
        let first_index = self.log.compact_index_for_size(region, TAIL_BYTES_MAX) + 1;
        let read = || self.log.entries(region, first_index, last_index + 1, usize::MAX);
        let mut entries = runtime::blocking::allow(read).unwrap_or_else(|error| {
            tracing::debug!(region, %error, "cannot keep the log of a merged region for feeds");
            Vec::new()
        });

        // An entry may be a part of a much larger buffer.
        for entry in &mut entries {
            entry.data = Bytes::copy_from_slice(&entry.data);
        }
        entries
    }
}

impl Ancestor {
    fn memory(&self) -> usize {
        let ranges = self.successors.iter().map(|(_, range, _)| range).chain([&self.range]);
        let ranges = ranges.map(|it| size_of::<Ancestor>() + it.start.len() + it.end.len());
        let entries = self.tail.iter().map(|entry| size_of::<LogEntry>() + entry.data.len());
        ranges.chain(entries).sum()
    }
}
