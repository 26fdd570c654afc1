//! Writes sorted entries to new SSTs. Flushes, compactions and bulk loads all use this writer.

use std::{
    fs::{self, File},
    path::Path,
};

use lsm_tree::{CompressionType, table::Writer};
use runtime::real::start_writeback;

use super::{
    files::Files,
    run::Slice,
    summary::Sampler,
    table::{Entry, TableRecord, convert_error},
};
use crate::{ColumnFamily, Result};

/// Writeback starts each time this many bytes have been written. Without it, the whole SST would
/// reach the disk in its final fsync, and concurrent fsyncs of the Raft log would have to wait.
const WRITEBACK_BYTES: u64 = 512 << 10;

/// The number of buckets per key in a data block's hash index, which speeds up point reads.
const HASH_RATIO: f32 = 1.33;

/// Writes `entries` to SSTs of about `file_bytes` bytes each, and fsyncs them. Returns one slice
/// per SST, in key order.
///
/// # Panics
/// Panics if the keys are not strictly ascending.
pub(super) fn write_tables(
    files: &Files,
    cf: ColumnFamily,
    entries: impl Iterator<Item = Result<Entry>>,
    file_bytes: u64,
) -> Result<Vec<Slice>> {
    let mut entries = entries.peekable();
    let mut slices = Vec::<Slice>::new();
    while entries.peek().is_some() {
        let id = files.next_number();
        let path = files.path(cf, id);
        let slice = write_table(files, cf, (id, &path), &mut entries, file_bytes);
        // Free the space of a partial file. If this fails too, the next open deletes the file.
        let slice = slice.inspect_err(|_| drop(fs::remove_file(&path)))?;
        let is_ascending = slices.last().is_none_or(|last| last.range.end <= slice.range.start);
        assert!(is_ascending, "SST keys must be ascending");
        slices.push(slice);
    }
    Ok(slices)
}

/// Writes one SST from the non-empty iterator `entries`.
fn write_table(
    files: &Files,
    cf: ColumnFamily,
    (id, path): (u64, &Path),
    entries: &mut impl Iterator<Item = Result<Entry>>,
    file_bytes: u64,
) -> Result<Slice> {
    let failed = |error| convert_error("SST write", path, error);
    let mut writer = Writer::new(path.to_owned(), id, 0).map_err(failed)?;
    writer = writer.use_data_block_hash_ratio(HASH_RATIO);
    if files.options.compression {
        writer = writer.use_data_block_compression(CompressionType::Lz4);
    }
    if !files.has_index_memory() {
        // Readers load the partitions through the block cache.
        writer = writer.use_partitioned_index().use_partitioned_filter();
    }
    let file = File::open(path).map_err(|error| failed(error.into()))?;

    let mut sampler = Sampler::default();
    let mut last_key = Vec::new();
    let mut writeback_at = WRITEBACK_BYTES;
    for entry in entries {
        let mut entry = entry?;
        let key = &entry.key.user_key[..];
        assert!(&last_key[..] < key, "SST keys must be ascending");
        key.clone_into(&mut last_key);
        sampler.add(key, (!entry.is_tombstone()).then(|| entry.value.len()));

        // The writer keeps the last key of each block. Copy the key, because it may point into a
        // block of a compaction's input, and would keep that block in memory.
        entry.key.user_key = key.into();
        writer.write(entry).map_err(failed)?;

        let written = sampler.total().bytes;
        if written >= file_bytes {
            break;
        }
        if written >= writeback_at {
            writeback_at = written + WRITEBACK_BYTES;
            start_writeback(&file).map_err(|error| failed(error.into()))?;
        }
    }

    let (_, checksum) = writer.finish().map_err(failed)?.expect("an SST must have an entry");
    let checksum = checksum.into_u128();
    let bytes = sampler.total().bytes;
    let table = files.open(cf, TableRecord { id, checksum, seqno_base: 0, bytes })?;
    table.set_summary(sampler.finish(&last_key));
    Ok(Slice::whole(table))
}
