//! Writes sorted entries to new SSTs. Flushes, compactions and bulk loads all use this writer.

use std::sync::Arc;

use types::{Bytes, KeyRange, mutant};

use super::{
    files::Files,
    legacy::{self, convert_error},
    run::Slice,
    sst::{self, Codec},
    summary::{Sampler, Summary},
    table::{Entry, Properties, TableRecord},
};
use crate::{ColumnFamily, Compression, Error, Format, Result, successor};

/// Writeback starts each time this many bytes have been written. Without it, the whole SST would
/// reach the disk in its final fsync, and concurrent fsyncs of the Raft log would have to wait.
pub(super) const WRITEBACK_BYTES: u64 = 512 << 10;

/// A description of the SSTs to write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Output {
    pub(super) cf: ColumnFamily,
    /// The approximate uncompressed size of each SST.
    pub(super) sst_bytes: u64,
    /// Whether the SSTs are meant for the bottom run, where they stay for a long time.
    pub(super) is_bottom: bool,
}

impl Output {
    pub(super) fn upper(cf: ColumnFamily, sst_bytes: u64) -> Output {
        Output { cf, sst_bytes, is_bottom: false }
    }

    fn codec(self, compression: Compression) -> Codec {
        match compression {
            Compression::Auto if self.is_bottom => Codec::Zstd,
            Compression::Auto | Compression::Lz4 => Codec::Lz4,
            Compression::Zstd => Codec::Zstd,
            Compression::None => Codec::None,
        }
    }
}

/// Writes `entries` to durable SSTs. Returns one slice per SST, in key order.
///
/// # Panics
/// Panics if the keys are not strictly ascending.
pub(super) fn write_tables(
    files: &Files,
    output: Output,
    entries: impl Iterator<Item = Result<Entry>>,
) -> Result<Vec<Slice>> {
    let descriptors = &files.caches.descriptors;
    let is_legacy = files.format() < Format::Compressed;
    let mut entries = entries.peekable();
    let mut slices = Vec::<Slice>::new();

    while entries.peek().is_some() {
        let id = files.next_number();
        let written = if is_legacy {
            write_legacy(files, output, id, &mut entries)
        } else {
            write_current(files, output, id, &mut entries)
        };
        let (record, summary) =
            written.inspect_err(|_| descriptors.remove_unused(&files.path(output.cf, id)))?;

        let slice = Slice::whole(files.add(output.cf, record)?);
        slice.table.warm_up(summary)?;
        let is_ascending = slices.last().is_none_or(|last| last.range.end <= slice.range.start);
        assert!(is_ascending, "SST keys must be ascending");
        slices.push(slice);
    }

    if !is_legacy && !slices.is_empty() && !mutant!("engine_skips_sst_directory_fsync") {
        let dir = files.table_dir(output.cf);
        let synced = descriptors.with_spare(|fs| fs.sync_dir(dir));
        synced.map_err(|error| Error::io("directory fsync", dir, error))?;
    }
    Ok(slices)
}

fn write_current(
    files: &Files,
    output: Output,
    id: u64,
    entries: impl Iterator<Item = Result<Entry>>,
) -> Result<(TableRecord, Summary)> {
    let path = files.path(output.cf, id);
    let failed = |error| Error::io("SST write", &path, error);
    let file = files.caches.descriptors.with_spare(|fs| fs.open(&path)).map_err(failed)?;
    let codec = output.codec(files.options.compression);
    let mut builder =
        sst::Builder::new(file, id, output.cf, codec, files.options.block_bytes).map_err(failed)?;

    let mut sequence_max = 0;
    let (range, summary) = take_one_sst(entries, output.sst_bytes, |entry| {
        if !entry.is_tombstone() {
            sequence_max = entry.key.seqno.max(sequence_max);
        }
        builder.add(entry).map_err(failed)
    })?;
    let (file_bytes, data_blocks) = builder.finish(&summary).map_err(failed)?;

    let size = summary.total();
    let properties = Some(Arc::new(Properties {
        is_legacy: false,
        range,
        file_bytes,
        data_blocks,
        values: size.values,
        tombstones: size.tombstones,
        largest_entry: summary.largest_entry,
        sequence_max,
    }));
    Ok((TableRecord { id, bytes: size.bytes, properties, ..TableRecord::default() }, summary))
}

fn write_legacy(
    files: &Files,
    output: Output,
    id: u64,
    entries: impl Iterator<Item = Result<Entry>>,
) -> Result<(TableRecord, Summary)> {
    let path = files.path(output.cf, id);
    let failed = |error| convert_error("SST write", &path, error);
    let mut builder =
        legacy::Builder::create(&path, id, &files.caches.legacy.load()).map_err(failed)?;

    let (_, summary) =
        take_one_sst(entries, output.sst_bytes, |entry| builder.add(entry).map_err(failed))?;
    let checksum = builder.finish().map_err(failed)?;

    let bytes = summary.total().bytes;
    Ok((TableRecord { id, checksum, bytes, ..TableRecord::default() }, summary))
}

/// Passes the non-empty `entries` to `add` until they reach `sst_bytes`. Returns their key range
/// and their summary.
fn take_one_sst(
    entries: impl Iterator<Item = Result<Entry>>,
    sst_bytes: u64,
    mut add: impl FnMut(Entry) -> Result<()>,
) -> Result<(KeyRange, Summary)> {
    let mut sampler = Sampler::default();
    let mut first_key = Bytes::new();
    let mut last_key = Vec::new();

    for entry in entries {
        let entry = entry?;
        let key = &entry.key.user_key[..];
        assert!(key > &last_key[..], "SST keys must be ascending");
        if first_key.is_empty() {
            first_key = Bytes::copy_from_slice(key);
        }
        key.clone_into(&mut last_key);
        sampler.add(key, (!entry.is_tombstone()).then(|| entry.value.len()));

        add(entry)?;
        if sampler.total().bytes >= sst_bytes {
            break;
        }
    }
    Ok((KeyRange::new(first_key, successor(&last_key)), sampler.finish(&last_key)))
}
