//! An SST of a running engine: the facts that describe it, and reads that report its damage.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use encryption::KeyId;
use types::KeyRange;

use super::{
    caches::Caches,
    damage::TableKey,
    sst::{self, Cursor, Identity, Sst},
    summary::{Size, Summary},
};
use crate::{ColumnFamily, Direction, Error, Result, Visitor, pacer::Class};

/// A key with its sequence number, and its value or tombstone.
pub type Entry = lsm_tree::InternalValue;

/// Returns the size of an entry's key and value.
pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    (entry.key.user_key.len() + entry.value.len()) as u64
}

/// The facts about an SST that a manifest records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableRecord {
    /// The file name. It is unique within the engine.
    pub id: u64,
    /// The total size of the keys and values.
    pub bytes: u64,
    /// The remaining facts, which all slices of the SST share.
    pub properties: Arc<Properties>,
}

/// The facts that let the engine start and plan compactions without reading an SST.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    /// The smallest range that contains all keys of the SST.
    pub range: KeyRange,
    /// The size of the file.
    pub file_bytes: u64,
    /// The number of data blocks.
    pub data_blocks: u64,
    /// The number of entries that have a value.
    pub values: u64,
    /// The number of tombstones.
    pub tombstones: u64,
    /// The size of the largest key and value.
    pub largest_entry: u64,
    /// An upper bound for the sequence numbers of the values.
    pub sequence_max: u64,
    /// The encryption key of all blocks.
    pub key_id: KeyId,
    /// A random number that binds the encrypted blocks to this file, or 0 without encryption.
    pub file_id: u64,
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
    sst: Arc<Sst>,
    caches: Arc<Caches>,
}

/// An [`sst::Entries`] that reports its errors. It may also stop at entries beyond the range and
/// before [`ScanOptions::since`].
pub(super) struct Entries {
    table: Arc<Table>,
    cursor: sst::Entries,
}

impl Entries {
    #[inline]
    pub(super) fn entry(&self) -> &Cursor {
        self.cursor.entry()
    }

    #[inline]
    pub(super) fn advance(&mut self) -> Result<bool> {
        self.cursor.advance().map_err(|error| self.table.report(error))
    }

    pub(super) fn block_reaches(&self, key: &[u8]) -> bool {
        self.cursor.block_reaches(key)
    }

    pub(super) fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.cursor.seek(key).map_err(|error| self.table.report(error))
    }

    pub(super) fn visit(&mut self, end: &[u8], visitor: &mut Visitor<'_>) -> Result<bool> {
        self.cursor.visit(end, visitor).map_err(|error| self.table.report(error))
    }
}

impl Table {
    /// Creates a handle to the SST at `path`. This only reads the file if it holds metadata.
    pub(super) fn new(
        path: PathBuf,
        cf: ColumnFamily,
        record: TableRecord,
        caches: &Arc<Caches>,
    ) -> Result<Table> {
        let properties = Properties::clone(&record.properties);
        let Properties { key_id, file_id, file_bytes, .. } = properties;
        caches.keyring.check(key_id).map_err(|error| Error::undecryptable(&path, error))?;

        let identity = Identity { id: record.id, key_id, file_id };
        let mut sst = Sst::new(identity, cf, path, file_bytes, caches.clone());
        if cf == ColumnFamily::Meta {
            // The Raft thread reads metadata, which takes about 100 bytes per region.
            sst.pin();
        }
        Ok(Table { record, properties, cf, sst: Arc::new(sst), caches: caches.clone() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.sst.path
    }

    /// Returns the contents of the file, if all of them are in memory.
    pub(super) fn pinned(&self) -> Option<&[u8]> {
        Some(self.sst.pinned()).filter(|pinned| pinned.len() as u64 == self.file_bytes())
    }

    /// Returns the uncompressed size of all entries.
    pub(super) fn size(&self) -> Size {
        let Properties { values, tombstones, .. } = self.properties;
        Size { bytes: self.record.bytes, values, tombstones }
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.properties.file_bytes
    }

    /// Returns the average size of a data block. An open iterator holds one block in memory.
    pub(super) fn block_bytes(&self) -> u64 {
        self.record.bytes / self.properties.data_blocks.max(1)
    }

    /// Returns the entry for `key`.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Cursor>> {
        if !self.may_contain(sst::filter_hash(self.cf, key))? {
            return Ok(None);
        }
        self.get_unfiltered(key)
    }

    /// Like [`get`](Table::get), without consulting the Bloom filter.
    pub(super) fn get_unfiltered(&self, key: &[u8]) -> Result<Option<Cursor>> {
        Ok(self.first_from(key)?.filter(|entry| entry.key() == key))
    }

    /// Returns the first entry at or after `key`.
    pub(super) fn first_from(&self, key: &[u8]) -> Result<Option<Cursor>> {
        self.sst.first_from(key).map_err(|error| self.report(error))
    }

    /// Returns false if no key has the [`sst::filter_hash`] `hash`.
    pub(super) fn may_contain(&self, hash: u64) -> Result<bool> {
        self.sst.may_contain(hash).or_else(|error| self.tolerate(error).map(|()| true))
    }

    /// Returns a cursor that starts at one end of the bounded `range`.
    pub(super) fn entries(
        self: &Arc<Self>,
        range: &KeyRange,
        options: ScanOptions,
    ) -> Result<Entries> {
        let cursor = sst::Entries::new(self.sst.clone(), range.clone(), options);
        Ok(Entries { cursor: cursor.map_err(|error| self.report(error))?, table: self.clone() })
    }

    /// Verifies the blocks that an uncached scan does not read from disk.
    pub(super) fn verify_metadata(&self) -> Result<()> {
        self.sst.verify_root().map_err(|error| self.report(error))?;
        self.sst.verify_hints().or_else(|error| self.tolerate(error))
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
            let summary = self.sst.read_summary().or_else(|error| {
                let first_key = self.properties.range.start.clone();
                self.tolerate(error).map(|()| Summary::of_one_chunk(first_key, self.size()))
            })?;
            Ok(Arc::new(summary))
        })
    }

    /// Prepares a newly written SST for its first reads.
    pub(super) fn warm_up(&self, summary: Summary) -> Result<()> {
        if self.caches.descriptors.has_room() {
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
        self.caches.summaries.insert(self.summary_key(), Arc::new(summary));
        Ok(())
    }

    fn summary_key(&self) -> (u64, u64) {
        (self.record.id, self.cf as u64)
    }

    /// Closes the SST and deletes its file. A file that cannot be deleted now is deleted as an
    /// orphan when the engine is next opened.
    pub(super) fn delete(&self) {
        self.caches.damage.forget(self.key());
        self.caches.summaries.remove(self.summary_key());
        self.sst.close();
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
