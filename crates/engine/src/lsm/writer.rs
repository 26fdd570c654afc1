//! Writes sorted entries to new SSTs. Flushes, compactions and bulk loads all use this writer.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use types::{Bytes, KeyRange, key::successor};

use super::{
    files::Files,
    run::Slice,
    sst::{self, Codec, Identity, PacedFile},
    summary::{Sampler, Summary},
    table::{Entry, Properties, TableRecord},
};
use crate::{ColumnFamily, Compression, Error, Result, pacer::Class};

/// A description of the SSTs to write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Output {
    pub(super) cf: ColumnFamily,
    /// The approximate uncompressed size of each SST.
    pub(super) sst_bytes: u64,
    /// Whether the SSTs are meant for the bottom run, where they stay for a long time.
    pub(super) is_bottom: bool,
    pub(super) class: Class,
}

impl Output {
    pub(super) fn upper(cf: ColumnFamily, sst_bytes: u64) -> Output {
        Output { cf, sst_bytes, is_bottom: false, class: Class::Compaction }
    }

    pub(super) fn flushed(cf: ColumnFamily, sst_bytes: u64) -> Output {
        Output { class: Class::Flush, ..Output::upper(cf, sst_bytes) }
    }

    /// Describes the SSTs of a snapshot or a bulk load.
    pub(super) fn loaded(cf: ColumnFamily, sst_bytes: u64) -> Output {
        Output { cf, sst_bytes, is_bottom: true, class: Class::Background }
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
/// # Errors
/// Returns `Corrupt` if the keys are not strictly ascending.
pub(super) fn write_tables(
    files: &Files,
    output: Output,
    entries: &mut dyn Iterator<Item = Result<Entry>>,
) -> Result<Vec<Slice>> {
    let descriptors = &files.caches.descriptors;
    let mut entries = entries.peekable();
    let mut slices = Vec::<Slice>::new();

    while entries.peek().is_some() {
        let id = files.next_number();
        let path = files.path(output.cf, id);
        let written = write_table(files, output, id, path.clone(), &mut entries);
        let (record, summary) = written.inspect_err(|_| descriptors.remove_unused(&path))?;

        let slice = Slice::whole(files.add(output.cf, record)?);
        slice.table.warm_up(summary)?;
        if slices.last().is_some_and(|last| last.range.end > slice.range.start) {
            return Err(unsorted(slice.table.path()));
        }
        slices.push(slice);
    }

    if !slices.is_empty() {
        sync_table_dir(files, output.cf)?;
    }
    Ok(slices)
}

/// Makes the names of the new SSTs of `cf` durable.
pub(super) fn sync_table_dir(files: &Files, cf: ColumnFamily) -> Result<()> {
    let dir = files.table_dir(cf);
    let synced = files.caches.descriptors.with_spare(|fs| fs.sync_dir(dir));
    synced.map_err(|error| Error::io("directory fsync", dir, error))
}

/// A writer of one SST. The caller must delete an unfinished file.
pub(super) struct SstWriter {
    identity: Identity,
    pub(super) path: PathBuf,
    builder: sst::Builder,
    contents: Contents,
}

impl SstWriter {
    pub(super) fn create(
        files: &Files,
        output: Output,
        id: u64,
        path: PathBuf,
    ) -> Result<SstWriter> {
        let failed = |error| Error::io("SST write", &path, error);
        files.vacate(&path).map_err(failed)?;
        let file = files.caches.descriptors.with_spare(|fs| fs.open(&path)).map_err(failed)?;

        // Old data should not displace what requests read. Their misses alone prove no shortage of
        // memory, because they also follow a reboot.
        let pacer = &files.caches.pacer;
        let is_too_large = files.disk_bytes() > files.options.page_cache_bytes;
        let is_cold = output.is_bottom && is_too_large && pacer.is_short_of_memory();
        let file = PacedFile::new(file, pacer.clone(), output.class, is_cold);
        let codec = output.codec(files.options.compression);

        let keyring = &files.caches.keyring;
        let identity = Identity { id, key_id: keyring.key_id(), file_id: keyring.new_file_id() };
        let block_bytes = files.options.block_bytes;
        let builder = sst::Builder::new(file, identity, keyring, output.cf, codec, block_bytes)
            .map_err(failed)?;
        Ok(SstWriter { identity, path, builder, contents: Contents::default() })
    }

    /// Adds the next entry in key order. Returns the uncompressed size of all entries so far.
    pub(super) fn add(&mut self, entry: Entry) -> Result<u64> {
        let bytes = self.contents.add(&entry, &self.path)?;
        self.builder.add(entry).map_err(|error| Error::io("SST write", &self.path, error))?;
        Ok(bytes)
    }

    /// Completes the non-empty SST, and fsyncs it.
    pub(super) fn finish(self) -> Result<(TableRecord, Summary)> {
        let SstWriter { identity: Identity { id, key_id, file_id }, path, builder, contents } =
            self;
        let summary = contents.sampler.finish(&contents.last_key);
        let (file_bytes, data_blocks) =
            builder.finish(&summary).map_err(|error| Error::io("SST write", &path, error))?;

        let size = summary.total();
        let properties = Arc::new(Properties {
            range: KeyRange::new(contents.first_key, successor(&contents.last_key)),
            file_bytes,
            data_blocks,
            values: size.values,
            tombstones: size.tombstones,
            largest_entry: summary.largest_entry,
            sequence_max: contents.sequence_max,
            key_id,
            file_id,
        });
        Ok((TableRecord { id, bytes: size.bytes, properties }, summary))
    }
}

/// Writes the next entries to one SST at `path`, until it has the size that `output` asks for.
pub(super) fn write_table(
    files: &Files,
    output: Output,
    id: u64,
    path: PathBuf,
    entries: impl Iterator<Item = Result<Entry>>,
) -> Result<(TableRecord, Summary)> {
    let mut writer = SstWriter::create(files, output, id, path)?;
    for entry in entries {
        if writer.add(entry?)? >= output.sst_bytes {
            break;
        }
    }
    writer.finish()
}

/// A description of the entries of an unfinished SST.
#[derive(Default)]
struct Contents {
    sampler: Sampler,
    first_key: Bytes,
    last_key: Vec<u8>,
    sequence_max: u64,
}

impl Contents {
    /// Records the next entry of the SST at `path`. Returns the size of all entries so far.
    fn add(&mut self, entry: &Entry, path: &Path) -> Result<u64> {
        let key = &entry.key.user_key[..];
        if key <= &self.last_key[..] {
            return Err(unsorted(path));
        }

        if self.first_key.is_empty() {
            self.first_key = Bytes::copy_from_slice(key);
        }
        key.clone_into(&mut self.last_key);

        if !entry.is_tombstone() {
            self.sequence_max = entry.key.seqno.max(self.sequence_max);
        }
        self.sampler.add(key, (!entry.is_tombstone()).then(|| entry.value.len()));
        Ok(self.sampler.total().bytes)
    }
}

/// Returns the error for keys that are out of order.
fn unsorted(path: &Path) -> Error {
    let detail = "the keys to write are not ascending; an input SST may be corrupt".to_owned();
    Error::Corrupt { path: path.to_owned(), detail }
}
