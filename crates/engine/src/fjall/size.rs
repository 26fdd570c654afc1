//! Estimates the size and the middle key of a range in a fjall database.
//!
//! fjall only reports the sizes of whole SSTs. An SST that partially overlaps a range is therefore
//! scanned, and one key is sampled per [`CHUNK_BYTES`] bytes. SSTs are immutable, so each SST is
//! scanned at most once. The active memtable is scanned on every call, and sealed memtables are
//! ignored. Overwritten values and tombstones are counted until compaction removes them.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
};

use ::fjall::{AbstractTree, Slice};
use types::{Bytes, KeyRange};

use super::{Core, FjallSnapshot, iter::FjallIter};
use crate::{
    ColumnFamily, Result,
    middle::{Chunk, EXACT_SCAN_BYTES_MAX, chunk_per_pair, middle_of, resolve_guess},
};

/// When an SST is sampled for size estimates, one key is recorded per this many bytes of keys and
/// values. A full 64 MiB SST yields 256 samples.
const CHUNK_BYTES: u64 = 256 << 10;

/// Scans an SST and yields each entry's key and size, as input for [`sample`]. This is a macro
/// because a function would have to name fjall's SST types, which are not public.
macro_rules! scan {
    ($table:expr) => {
        $table.scan()?.map(|item| {
            let item = item?;
            Ok((item.key.user_key.clone(), (item.key.user_key.len() + item.value.len()) as u64))
        })
    };
}

/// The chunks of each sampled SST, keyed by column family and SST number. A chunk records one
/// sampled key and the number of bytes since the previous sample.
type ChunkCache = HashMap<(ColumnFamily, u64), Arc<[Chunk]>>;

/// A cache of keys sampled from SSTs. The samples are used to estimate the size and the middle key
/// of a range.
#[derive(Default)]
pub(super) struct Samples {
    tables: Mutex<ChunkCache>,
}

impl Samples {
    /// Returns the approximate size of the keys and values in `range`.
    pub(super) fn bytes(&self, core: &Core, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        let tree = &core.keyspace(cf).tree;
        let mut sum = 0;
        tree.active_memtable().iter().filter(|item| range.contains(&item.key.user_key)).for_each(
            |item| {
                sum += (item.key.user_key.len() + item.value.len()) as u64;
            },
        );
        let version = tree.current_version();
        self.prune(cf, |id| version.iter_tables().any(|table| table.id() == id));
        for table in version.iter_tables() {
            let keys = &table.metadata.key_range;
            if range.contains(keys.min()) && range.contains(keys.max()) {
                sum += table.metadata.file_size;
            } else if overlaps(range, keys.min(), keys.max()) {
                let chunks = self.sst_chunks(core, (cf, table.id()), || sample(scan!(table)))?;
                sum += chunks
                    .iter()
                    .filter(|chunk| range.contains(&chunk.last))
                    .map(|chunk| chunk.bytes)
                    .sum::<u64>();
            }
        }
        Ok(sum)
    }

    /// Returns a key that splits `range` roughly in half by size.
    pub(super) fn middle_key(
        &self,
        snapshot: &FjallSnapshot,
        cf: ColumnFamily,
        range: &KeyRange,
    ) -> Result<Option<Bytes>> {
        let mut iter = FjallIter::new(snapshot, cf, range);
        let mut chunks = self.chunks(&snapshot.core, cf, range)?;
        if chunks.iter().map(|chunk| chunk.bytes).sum::<u64>() <= EXACT_SCAN_BYTES_MAX {
            chunks = chunk_per_pair(&mut iter)?;
        }
        resolve_guess(&mut iter, &middle_of(&chunks))
    }

    /// Returns the chunks (sampled keys with their sizes) whose last key is in `range`, sorted by
    /// key. The chunks cover the SSTs and the active memtable.
    fn chunks(&self, core: &Core, cf: ColumnFamily, range: &KeyRange) -> Result<Vec<Chunk>> {
        let tree = &core.keyspace(cf).tree;
        let mut chunks: Vec<Chunk> = tree
            .active_memtable()
            .iter()
            .map(|item| {
                let bytes = (item.key.user_key.len() + item.value.len()) as u64;
                Chunk { last: item.key.user_key.into(), bytes }
            })
            .collect();
        let version = tree.current_version();
        for table in version.iter_tables() {
            let keys = &table.metadata.key_range;
            if overlaps(range, keys.min(), keys.max()) {
                chunks.extend_from_slice(
                    &self.sst_chunks(core, (cf, table.id()), || sample(scan!(table)))?,
                );
            }
        }
        chunks.retain(|chunk| range.contains(&chunk.last));
        chunks.sort_by(|a, b| a.last.cmp(&b.last));
        Ok(chunks)
    }

    /// Returns the chunks (sampled keys with their sizes) of an SST. If they are not cached yet,
    /// calls `sample` to scan the SST and caches the result.
    fn sst_chunks(
        &self,
        core: &Core,
        table: (ColumnFamily, u64),
        sample: impl FnOnce() -> ::fjall::Result<Vec<Chunk>>,
    ) -> Result<Arc<[Chunk]>> {
        if let Some(cached) = self.tables().get(&table) {
            return Ok(cached.clone());
        }
        let chunks: Arc<[Chunk]> = core.read(sample)?.into();
        self.tables().insert(table, chunks.clone());
        Ok(chunks)
    }

    /// Drops the cached samples of deleted SSTs in column family `cf`.
    fn prune(&self, cf: ColumnFamily, is_live: impl Fn(u64) -> bool) {
        self.tables().retain(|(f, id), _| *f != cf || is_live(*id));
    }

    fn tables(&self) -> MutexGuard<'_, ChunkCache> {
        self.tables.lock().expect("sample cache lock poisoned")
    }
}

/// Groups the entries of an SST into chunks of about [`CHUNK_BYTES`] bytes. `entries` yields the
/// key and size of each entry.
fn sample(
    entries: impl Iterator<Item = ::fjall::Result<(Slice, u64)>>,
) -> ::fjall::Result<Vec<Chunk>> {
    let mut chunks = Vec::new();
    let mut open: Option<Chunk> = None;
    for entry in entries {
        let (key, bytes) = entry?;
        let before = open.take().map_or(0, |chunk| chunk.bytes);
        let chunk = Chunk { last: key.into(), bytes: before + bytes };
        if CHUNK_BYTES <= chunk.bytes { chunks.push(detach(&chunk)) } else { open = Some(chunk) }
    }
    chunks.extend(open.as_ref().map(detach));
    Ok(chunks)
}

/// Returns a copy of `chunk` that owns its key. The original key is a slice of an SST block, so
/// caching that key would keep the whole block in memory.
fn detach(chunk: &Chunk) -> Chunk {
    Chunk { last: Bytes::copy_from_slice(&chunk.last), bytes: chunk.bytes }
}

/// Returns true if the inclusive key range from `min` to `max` overlaps `range`.
pub(super) fn overlaps(range: &KeyRange, min: &[u8], max: &[u8]) -> bool {
    &range.start[..] <= max && (range.end.is_empty() || min < &range.end[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_grouped_into_chunks() {
        let entries = (0..10_u8).map(|i| Ok((Slice::from([i]), CHUNK_BYTES / 4 + 1)));
        let chunks = sample(entries).unwrap();
        assert_eq!(chunks.iter().map(|chunk| chunk.last[0]).collect::<Vec<_>>(), [3, 7, 9]);
        assert_eq!(chunks.iter().map(|chunk| chunk.bytes).sum::<u64>(), 10 * (CHUNK_BYTES / 4 + 1));
    }
}
