//! The decoded Raft entries that all feeds of a store share.
//!
//! The cache has only applied entries. Its key includes the term of the reader's last entry, which
//! determines all earlier entries even after unsafe recovery. Nothing is ever invalidated.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use raft_log::{LogEntry, RaftLog};
use types::{
    Bytes, Cf, KeyRange, Modify, RegionId, changes::LogEnd, limits::FEED_CACHE_BYTES,
    marks::mutant, sync::Mutex,
};

use crate::{command::Command, entry, shell::to_engine_error, value};

/// The size of the entries in one read. It bounds the time for which a read holds the log's lock.
const CHUNK_BYTES: usize = 128 << 10;

/// A region, its epoch version, the reader's term, and the last index of a chunk.
type ChunkId = (RegionId, u64, u64, u64);

/// A FIFO cache of disjoint chunks.
#[derive(Debug, Default)]
pub(crate) struct LogCache {
    chunks: Mutex<Chunks>,
    /// One write wakes all watchers of its region. These locks let only the first one decode it.
    loading: [Mutex<()>; 32],
}

#[derive(Debug, Default)]
struct Chunks {
    by_id: BTreeMap<ChunkId, Arc<Chunk>>,
    /// The chunks and their memory, oldest first.
    queue: VecDeque<(ChunkId, usize)>,
    memory: usize,
    decoded_bytes: u64,
}

/// One or more consecutive entries.
#[derive(Debug)]
pub(crate) struct Chunk(Vec<Decoded>);

#[derive(Debug)]
pub(crate) struct Decoded {
    pub(crate) index: u64,
    /// The size in the log.
    pub(crate) bytes: usize,
    /// `None` if the entry is not a write.
    pub(crate) command: Option<Command>,
}

impl LogCache {
    /// Returns a chunk with the entry after `index`, or `None` if that entry has been truncated.
    /// `index` must be before `end`.
    pub(crate) fn read(
        &self,
        log: &RaftLog,
        index: u64,
        end: LogEnd,
    ) -> engine::Result<Option<Arc<Chunk>>> {
        let id = |last_index| (end.region_id, end.version, end.term, last_index);
        let _loading = self.loading[end.region_id.0 as usize % self.loading.len()].lock();

        let mut end_index = end.index + 1;
        if let Some((_, next)) = self.chunks.lock().by_id.range(id(index + 1)..id(u64::MAX)).next()
        {
            let first_index = next.0[0].index;
            if first_index <= index + 1
                || (first_index <= end.index && mutant!("feed_cache_ignores_gap"))
            {
                return Ok(Some(Arc::clone(next)));
            }
            end_index = end_index.min(first_index);
        }

        let entries = match log.entries(end.region_id.0, index + 1, end_index, CHUNK_BYTES) {
            Ok(entries) => entries,
            Err(raft_log::Error::Compacted { .. } | raft_log::Error::Unavailable { .. }) => {
                return Ok(None);
            }
            Err(error) => return Err(to_engine_error(&error.into())),
        };
        let Some(last) = entries.last() else { return Ok(None) };
        let chunk = Chunk::decode(&entries)?;
        self.chunks.lock().insert(id(last.index), Arc::clone(&chunk));
        Ok(Some(chunk))
    }

    /// Returns the size of all entries that were read from the log.
    pub(crate) fn decoded_bytes(&self) -> u64 {
        self.chunks.lock().decoded_bytes
    }
}

impl Chunks {
    fn insert(&mut self, id: ChunkId, chunk: Arc<Chunk>) {
        let memory: usize = chunk.0.iter().map(Decoded::memory).sum();
        self.decoded_bytes += chunk.0.iter().map(|entry| entry.bytes as u64).sum::<u64>();
        self.memory += memory;
        self.queue.push_back((id, memory));
        self.by_id.insert(id, chunk);

        while self.memory > FEED_CACHE_BYTES
            && let Some((oldest, memory)) = self.queue.pop_front()
        {
            self.by_id.remove(&oldest);
            self.memory -= memory;
        }
    }
}

impl Chunk {
    pub(crate) fn decode(entries: &[LogEntry]) -> engine::Result<Arc<Chunk>> {
        Ok(Arc::new(Chunk(entries.iter().map(Decoded::new).collect::<Result<_, _>>()?)))
    }

    /// Returns the entries after `index`, up to and including `last_index`.
    pub(crate) fn between(&self, index: u64, last_index: u64) -> &[Decoded] {
        let after = |index| self.0.partition_point(|entry| entry.index <= index);
        &self.0[after(index)..after(last_index)]
    }
}

impl Decoded {
    fn new(entry: &LogEntry) -> engine::Result<Decoded> {
        // The copy keeps the cache from retaining a larger buffer that the entry is a part of.
        let command = raftstore::logged_command(entry)
            .map(|command| entry::decode(&Bytes::copy_from_slice(&command)))
            .transpose()
            .map_err(|error| value::undecodable(format!("Raft entry {}: {error}", entry.index)))?;
        Ok(Decoded { index: entry.index, bytes: entry.data.len(), command })
    }

    /// Returns whether the entry may change a stored key in `range`, in `only_cf` if that is given.
    /// GC does not count, because it removes nothing that a feed can see.
    pub(crate) fn touches(&self, range: &KeyRange, only_cf: Option<Cf>) -> bool {
        let has_cf = |cf: &Cf| only_cf.is_none_or(|only| *cf == only);
        let has_key = |cf: &Cf, key: &Bytes| has_cf(cf) && range.contains(key);
        let has_change = |change: &Modify| match change {
            Modify::Put { cf, key, .. } | Modify::Delete { cf, key } => has_key(cf, key),
            Modify::DeleteRange { cf, range: deleted } => has_cf(cf) && range.overlaps(deleted),
        };
        match &self.command {
            Some(Command::Change(change)) => has_change(change),
            Some(Command::Changes(changes)) => changes.iter().any(has_change),
            Some(Command::CompareAndSwap(swap)) => has_key(&swap.cf, &swap.key),
            Some(Command::RemoveExpired { keys, .. }) => {
                keys.iter().any(|(cf, key)| has_key(cf, key))
            }
            Some(Command::Destroyed(destroyed)) => range.overlaps(destroyed),
            Some(Command::Gc { .. } | Command::Check { .. }) | None => false,
        }
    }

    /// Estimates the memory, including that of a chunk with only this entry.
    fn memory(&self) -> usize {
        let keys = match &self.command {
            Some(Command::Changes(changes) | Command::Gc { changes, .. }) => changes.capacity(),
            Some(Command::RemoveExpired { keys, .. }) => keys.capacity(),
            _ => 0,
        };
        4 * size_of::<Decoded>() + self.bytes + keys * size_of::<Modify>()
    }
}
