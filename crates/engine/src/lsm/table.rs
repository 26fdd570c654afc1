//! An SST in either file format (`sst.rs` and `legacy.rs`), and the facts that describe it.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use encryption::KeyId;
use types::KeyRange;

use super::{
    caches::Caches,
    damage::TableKey,
    legacy::{self, LegacySst, SUMMARIES_DIR, SUMMARY_FILE_BYTES_MIN},
    sst::{self, Identity, Sst},
    summary::{Size, Summary},
};
use crate::{ColumnFamily, Direction, Error, Result, Visitor, may_wait, pacer::Class};

/// A key with its sequence number, and its value or tombstone.
pub(super) type Entry = lsm_tree::InternalValue;

/// Returns the size of an entry's key and value.
pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    (entry.key.user_key.len() + entry.value.len()) as u64
}

/// The facts about an SST that a manifest records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableRecord {
    /// The file name. It is unique within a column family. Only fjall has given the same ID to SSTs
    /// of different column families.
    pub(crate) id: u64,
    /// The XXH3 hash of a legacy SST.
    pub(crate) checksum: u128,
    /// The number to add to the sequence number of each entry of an SST that fjall wrote.
    pub(crate) seqno_base: u64,
    /// The total size of the keys and values. For an SST that fjall wrote, this is the file size.
    pub(crate) bytes: u64,
    /// `None` in the manifests of earlier releases.
    pub(crate) properties: Option<Arc<Properties>>,
}

/// The facts that let the engine start and plan compactions without reading an SST.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Properties {
    pub(super) is_legacy: bool,
    /// The smallest range that contains all keys of the SST.
    pub(super) range: KeyRange,
    pub(super) file_bytes: u64,
    pub(super) data_blocks: u64,
    pub(super) values: u64,
    pub(super) tombstones: u64,
    /// The size of the largest key and value, or 0 for a legacy SST.
    pub(super) largest_entry: u64,
    /// An upper bound for the sequence numbers of the values.
    pub(super) sequence_max: u64,
    /// The encryption key of all blocks.
    pub(super) key_id: KeyId,
    /// A random number that binds the encrypted blocks to this file, or 0 without encryption.
    pub(super) file_id: u64,
}

/// How to scan SSTs.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScanOptions {
    pub(super) direction: Direction,
    pub(super) class: Class,
    /// The scan skips entries with a lower sequence number. Unless this is 0, it may also skip
    /// any tombstone.
    pub(super) since: u64,
}

impl ScanOptions {
    /// A forward scan that leaves the block cache alone.
    pub(super) const UNCACHED: ScanOptions =
        ScanOptions { direction: Direction::Forward, class: Class::Compaction, since: 0 };

    pub(super) fn cached(direction: Direction) -> ScanOptions {
        ScanOptions { direction, class: Class::Request, since: 0 }
    }

    pub(super) fn uses_cache(self) -> bool {
        self.class == Class::Request
    }
}

/// An immutable file of entries in key order.
pub(super) struct Table {
    pub(super) record: TableRecord,
    pub(super) properties: Properties,
    cf: ColumnFamily,
    reader: Reader,
    caches: Arc<Caches>,
    /// The size of the largest entry. For a legacy SST, it is 0 until the summary has been read.
    largest_entry: AtomicU64,
}

enum Reader {
    Current(Arc<Sst>),
    Legacy(Box<LegacySst>),
}

/// A cursor over an SST. It may also return entries beyond the range and before
/// [`ScanOptions::since`].
pub(super) struct Entries {
    table: Arc<Table>,
    cursor: Cursor,
}

enum Cursor {
    Current(sst::Entries),
    Legacy(legacy::Entries),
}

impl Entries {
    pub(super) fn next(&mut self) -> Result<Option<Entry>> {
        let entry = match &mut self.cursor {
            Cursor::Current(entries) => entries.next(),
            Cursor::Legacy(entries) => entries.next(),
        };
        entry.map_err(|error| self.table.report(error))
    }

    /// Like [`next`](Entries::next), but may skip values before `end` that `visitor` accepts.
    pub(super) fn visit(&mut self, end: &[u8], visitor: &mut Visitor<'_>) -> Result<Option<Entry>> {
        let Cursor::Current(entries) = &mut self.cursor else { return self.next() };
        entries.visit(end, visitor).map_err(|error| self.table.report(error))
    }
}

impl Table {
    /// Creates a handle to the SST at `path`. This only reads the file if `record` lacks properties.
    pub(super) fn new(
        engine_dir: &Path,
        path: PathBuf,
        cf: ColumnFamily,
        mut record: TableRecord,
        caches: &Arc<Caches>,
    ) -> Result<Table> {
        let key_id = record.properties.as_ref().map_or(KeyId::PLAINTEXT, |known| known.key_id);
        caches.keyring.check(key_id).map_err(|error| Error::undecryptable(&path, error))?;

        let (reader, properties) = match record.properties.as_deref().cloned() {
            Some(properties) if !properties.is_legacy => {
                let identity = Identity { id: record.id, key_id, file_id: properties.file_id };
                let mut sst = Sst::new(identity, cf, path, properties.file_bytes, caches.clone());
                if cf == ColumnFamily::Meta {
                    // The Raft thread reads metadata, which takes about 100 bytes per region.
                    sst.pin();
                }
                (Reader::Current(Arc::new(sst)), properties)
            }
            recorded => {
                let summary_path =
                    engine_dir.join(SUMMARIES_DIR).join(format!("{:032x}", record.checksum));
                let caches = caches.clone();
                let sst = LegacySst { cf, record: record.clone(), path, summary_path, caches };
                let properties = recorded.map_or_else(|| sst.read_properties(), Ok)?;
                (Reader::Legacy(Box::new(sst)), properties)
            }
        };

        record.properties.get_or_insert_with(|| Arc::new(properties.clone()));
        let largest_entry = AtomicU64::new(properties.largest_entry);
        Ok(Table { record, properties, cf, reader, caches: caches.clone(), largest_entry })
    }

    pub(super) fn path(&self) -> &Path {
        match &self.reader {
            Reader::Current(sst) => &sst.path,
            Reader::Legacy(sst) => &sst.path,
        }
    }

    /// Returns the contents of the file, if all of them are in memory.
    pub(super) fn pinned(&self) -> Option<&[u8]> {
        let Reader::Current(sst) = &self.reader else { return None };
        Some(sst.pinned()).filter(|pinned| pinned.len() as u64 == self.file_bytes())
    }

    /// Returns the path of a legacy SST's summary file.
    pub(super) fn summary_path(&self) -> Option<&Path> {
        match &self.reader {
            Reader::Current(_) => None,
            Reader::Legacy(sst) => Some(&sst.summary_path),
        }
    }

    /// Returns the uncompressed size of all entries.
    pub(super) fn size(&self) -> Size {
        let Properties { values, tombstones, .. } = self.properties;
        Size { bytes: self.record.bytes, values, tombstones }
    }

    /// Returns the exact size of the keys and values, which fjall did not record.
    pub(super) fn data_bytes(&self) -> Result<u64> {
        if self.properties.is_legacy {
            return Ok(self.summary()?.total().bytes);
        }
        Ok(self.record.bytes)
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.properties.file_bytes
    }

    /// Returns the average size of a data block. An open iterator holds one block in memory.
    pub(super) fn block_bytes(&self) -> u64 {
        self.record.bytes / self.properties.data_blocks.max(1)
    }

    /// Returns the newest entry for `key`.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Entry>> {
        if !self.may_contain(sst::filter_hash(self.cf, key))? {
            return Ok(None);
        }
        self.get_unfiltered(key)
    }

    /// Like [`get`](Table::get), without consulting the Bloom filter.
    pub(super) fn get_unfiltered(&self, key: &[u8]) -> Result<Option<Entry>> {
        let entry = match &self.reader {
            Reader::Current(sst) => sst.get(key),
            // `lsm-tree` cannot read from its cache alone.
            Reader::Legacy(_) if !may_wait(self.cf) => Err(Error::NotInMemory),
            Reader::Legacy(sst) => sst.get(key),
        };
        entry.map_err(|error| self.report(error))
    }

    /// Returns false if no key has the [`sst::filter_hash`] `hash`.
    pub(super) fn may_contain(&self, hash: u64) -> Result<bool> {
        match &self.reader {
            Reader::Current(sst) => {
                sst.may_contain(hash).or_else(|error| self.tolerate(error).map(|()| true))
            }
            Reader::Legacy(_) => Ok(true),
        }
    }

    /// Returns a cursor that starts at one end of the bounded `range`.
    pub(super) fn entries(
        self: &Arc<Self>,
        range: &KeyRange,
        options: ScanOptions,
    ) -> Result<Entries> {
        let cursor = match &self.reader {
            Reader::Current(sst) => {
                sst::Entries::new(sst.clone(), range.clone(), options).map(Cursor::Current)
            }
            Reader::Legacy(_) if !may_wait(self.cf) => Err(Error::NotInMemory),
            Reader::Legacy(sst) => sst.entries(range, options).map(Cursor::Legacy),
        };
        Ok(Entries { cursor: cursor.map_err(|error| self.report(error))?, table: self.clone() })
    }

    /// Verifies the blocks that an uncached scan does not read from disk.
    pub(super) fn verify_metadata(&self) -> Result<()> {
        let Reader::Current(sst) = &self.reader else { return Ok(()) };
        sst.verify_root().map_err(|error| self.report(error))?;
        sst.verify_hints().or_else(|error| self.tolerate(error))
    }

    /// Records that `error` makes the whole SST unreadable, unless the reader has already
    /// attributed it to one block.
    pub(super) fn report(&self, error: Error) -> Error {
        self.caches.damage.report(self.key(), self.properties.range.clone(), error)
    }

    /// Accepts corruption of the Bloom filter or the summary, which a rewrite restores.
    fn tolerate(&self, error: Error) -> Result<()> {
        if !matches!(error, Error::Corrupt { .. }) {
            return Err(error);
        }
        if self.caches.damage.mark(self.key()) {
            tracing::warn!(%error, "cannot read SST filter or summary, rewriting the SST");
        }
        Ok(())
    }

    /// Returns true if the engine is encrypted, and the SST does not have the newest key.
    pub(super) fn has_stale_key(&self) -> bool {
        self.properties.key_id != self.caches.keyring.key_id()
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.caches.damage.contains(self.key())
    }

    pub(super) fn key(&self) -> TableKey {
        (self.record.id, self.cf)
    }

    /// Returns the summary, reading it from disk if it is not cached.
    pub(super) fn summary(&self) -> Result<Arc<Summary>> {
        self.caches.summaries.get_or_read(self.summary_key(), || {
            let summary = self.read_summary().or_else(|error| {
                let first_key = self.properties.range.start.clone();
                self.tolerate(error).map(|()| Summary::of_one_chunk(first_key, self.size()))
            })?;
            self.largest_entry.store(summary.largest_entry, Ordering::Relaxed);
            Ok(Arc::new(summary))
        })
    }

    fn read_summary(&self) -> Result<Summary> {
        let sst = match &self.reader {
            Reader::Current(sst) => return sst.read_summary(),
            Reader::Legacy(sst) => sst,
        };
        if let Some(summary) = sst.stored_summary() {
            return Ok(summary);
        }

        let summary = sst.scan_summary()?;
        sst.store_summary(&summary, self.file_bytes());
        Ok(summary)
    }

    /// Prepares a newly written SST for its first reads.
    pub(super) fn warm_up(&self, summary: Summary) -> Result<()> {
        if let Reader::Legacy(sst) = &self.reader {
            sst.store_summary(&summary, self.file_bytes());
            // Count the index now, so that the next SST partitions its own if memory runs short.
            sst.reader()?;
        } else if self.caches.descriptors.has_room() {
            // An open SST can be saved if another program deletes it.
            let opened = self.caches.descriptors.get(self.record.id, self.path());
            opened.map_err(|error| match error.kind() {
                // That has already happened. The caller repeats its work, as on a full disk.
                io::ErrorKind::NotFound => {
                    tracing::error!(path = %self.path().display(), "a new SST was deleted");
                    Error::DiskFull { path: self.path().to_owned() }
                }
                _ => read_error(self.path(), error),
            })?;
        }
        self.largest_entry.store(summary.largest_entry, Ordering::Relaxed);
        self.caches.summaries.insert(self.summary_key(), Arc::new(summary));
        Ok(())
    }

    /// Returns the size of the largest entry, unless that needs a scan of a large SST.
    pub(super) fn largest_entry(&self) -> Result<Option<u64>> {
        match self.largest_entry.load(Ordering::Relaxed) {
            0 if self.lacks_summary() => Ok(None),
            0 => Ok(Some(self.summary()?.largest_entry)),
            bytes => Ok(Some(bytes)),
        }
    }

    /// Returns true if [`summary`](Table::summary) would have to scan a large SST.
    pub(super) fn lacks_summary(&self) -> bool {
        let Reader::Legacy(sst) = &self.reader else { return false };
        self.file_bytes() >= SUMMARY_FILE_BYTES_MIN
            && !self.caches.summaries.contains(self.summary_key())
            && sst.stored_summary().is_none()
    }

    fn summary_key(&self) -> (u64, u64) {
        (self.record.id, self.cf as u64)
    }

    /// Closes the SST and deletes its files. A file that cannot be deleted now is deleted as an
    /// orphan when the engine is next opened.
    pub(super) fn delete(&self) {
        self.caches.damage.forget(self.key());
        self.caches.summaries.remove(self.summary_key());
        match &self.reader {
            Reader::Current(sst) => sst.close(),
            Reader::Legacy(sst) => sst.close(),
        }
        self.caches.descriptors.remove_unused(self.path());
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SST {}", self.record.id)
    }
}

/// Converts an error from reading the SST at `path`.
pub(super) fn read_error(path: &Path, error: io::Error) -> Error {
    let detail = match error.kind() {
        io::ErrorKind::NotFound => "the SST is missing".to_owned(),
        io::ErrorKind::UnexpectedEof => "the SST is truncated".to_owned(),
        io::ErrorKind::InvalidData => format!("SST read: {error}"),
        _ if runtime::fs::is_media_error(&error) => format!("SST read: {error}"),
        _ => return Error::io("SST read", path, error),
    };
    Error::Corrupt { path: path.to_owned(), detail }
}
