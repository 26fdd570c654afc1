//! The SST format, and point reads from it.
//!
//! An SST is a sequence of checksummed blocks (`block.rs`):
//!
//! ```text
//! partition ... | filter shard ... | top index | summary | footer
//! partition = data block ... | index
//! ```
//!
//! The top index has one entry per partition, and a partition's index has one per data block. An
//! index entry holds its target's last key, and the highest sequence number of a value there. A
//! key's hash selects one of the equally large shards of the Bloom filter.
//!
//! All blocks are small and are read through the caches, so an unused SST needs almost no memory.

mod block;
mod builder;
mod entries;
mod file;
#[cfg(fuzzing)]
pub(super) mod fuzz;
mod readahead;
mod sorted;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use lsm_tree::table::filter::standard_bloom::{Builder as Bloom, StandardBloomFilterReader};
use types::{Bytes, KeyRange, key::successor};

pub(crate) use self::file::Miss;
pub(super) use self::{
    block::{Codec, Identity},
    builder::Builder,
    entries::Entries,
    file::PacedFile,
    sorted::Cursor,
};
use self::{
    block::{Fault, HANDLE_BYTES, Handle, TRAILER_BYTES},
    file::BlockKind,
    sorted::SortedBlock,
};
use super::{caches::Caches, summary::Summary};
use crate::{ColumnFamily, Error, Result, VERSION_BYTES, pacer::Class};

/// Identifies the format. It follows the handles in the footer.
const MAGIC: &[u8; 8] = b"tinySST1";

const FOOTER_BYTES: usize = 3 * HANDLE_BYTES + MAGIC.len() + TRAILER_BYTES;

/// Returns the hash under which Bloom filters hold `key`. All versions of a key in the write
/// column family have the same hash.
pub(super) fn filter_hash(cf: ColumnFamily, key: &[u8]) -> u64 {
    match key.split_last_chunk::<VERSION_BYTES>() {
        Some((unversioned, _)) if cf == ColumnFamily::Write => Bloom::get_hash(unversioned),
        _ => Bloom::get_hash(key),
    }
}

/// Returns which of `shards` filter shards holds `hash`.
fn filter_shard(hash: u64, shards: u64) -> u64 {
    ((hash >> 32) * shards) >> 32
}

/// A reader of one SST. Creating it does no I/O.
pub(super) struct Sst {
    identity: Identity,
    cf: ColumnFamily,
    pub(super) path: PathBuf,
    file_bytes: u64,
    caches: Arc<Caches>,
    footer: OnceLock<Footer>,
    /// The contents of the file after [`Sst::pin`], and otherwise empty.
    pinned: Box<[u8]>,
}

#[derive(Clone, Copy)]
struct Footer {
    first_shard: Handle,
    top_index: Handle,
    summary: Handle,
}

impl Footer {
    fn shards(&self) -> u64 {
        (self.top_index.offset - self.first_shard.offset) / u64::from(self.first_shard.len)
    }

    fn shard(&self, number: u64) -> Handle {
        let Handle { offset, len } = self.first_shard;
        Handle { offset: offset + number * u64::from(len), len }
    }
}

impl Sst {
    pub(super) fn new(
        identity: Identity,
        cf: ColumnFamily,
        path: PathBuf,
        file_bytes: u64,
        caches: Arc<Caches>,
    ) -> Sst {
        Sst {
            identity,
            cf,
            path,
            file_bytes,
            caches,
            footer: OnceLock::new(),
            pinned: Box::default(),
        }
    }

    /// Returns the first entry at or after `key`, without consulting the Bloom filter.
    pub(super) fn first_from(self: &Arc<Sst>, key: &[u8]) -> Result<Option<Cursor>> {
        let top_index = self.top_index()?;
        let Some(partition) = top_index.target_for(key) else { return Ok(None) };
        let [index] = self.handles(partition.handle)?;
        let index = self.cached_index(index);
        let index = index.map_err(|error| self.report_at(key, &[&top_index], error))?;

        let index = SortedBlock::new(index);
        let Some(target) = index.target_for(key) else { return Ok(None) };
        let [data] = self.handles(target.handle)?;
        let read = || self.read_missing(data, BlockKind::Data);
        match self.caches.blocks.get_or_read((self.identity.id, data.offset), read) {
            Ok(data) => Ok(SortedBlock::new(data).first_from(key)),
            Err(error) => Err(self.report_at(key, &[&top_index, &index], error)),
        }
    }

    /// Returns false if the Bloom filter shows that no key has the [`filter_hash`] `hash`.
    pub(super) fn may_contain(self: &Arc<Sst>, hash: u64) -> Result<bool> {
        let footer = self.footer()?;
        let shard = footer.shard(filter_shard(hash, footer.shards()));
        match StandardBloomFilterReader::new(&self.cached_index(shard)?) {
            Ok(filter) => Ok(filter.contains_hash(hash)),
            Err(error) => Err(self.corrupt(format!("invalid Bloom filter: {error}"))),
        }
    }

    pub(super) fn read_summary(self: &Arc<Sst>) -> Result<Summary> {
        let block = self.read_block(self.footer()?.summary, Class::Compaction)?;
        Summary::decode(&block).map_err(|error| self.corrupt(format!("invalid summary: {error}")))
    }

    /// Reopens the file, and verifies the footer and the top index on disk.
    pub(super) fn verify_root(&self) -> Result<()> {
        self.caches.descriptors.close(self.identity.id);
        let footer = self.decode_footer(&self.read_block(self.footer_handle(), Class::Scrub)?)?;
        self.read_block(footer.top_index, Class::Scrub).map(drop)
    }

    /// Verifies the Bloom filter and the summary, bypassing the caches.
    pub(super) fn verify_hints(self: &Arc<Sst>) -> Result<()> {
        let footer = self.footer()?;
        for number in 0..footer.shards() {
            self.read_block(footer.shard(number), Class::Scrub)?;
        }
        self.read_block(footer.summary, Class::Scrub).map(drop)
    }

    /// Closes the file, and frees its cached blocks. A scan could not evict them, because the cache
    /// protects its older contents from scans.
    pub(super) fn close(&self) {
        self.caches.descriptors.close(self.identity.id);

        let evict = |handle: Handle| self.caches.indexes.remove((self.identity.id, handle.offset));
        let Some(footer) = self.footer.get() else { return };
        for number in 0..footer.shards() {
            evict(footer.shard(number));
        }

        let Some(top_index) = evict(footer.top_index) else { return };
        for partition in SortedBlock::new(top_index).targets() {
            let Some(index) = Handle::decode(partition.handle).and_then(|[index]| evict(index))
            else {
                continue;
            };
            for target in SortedBlock::new(index).targets() {
                if let Some([data]) = Handle::decode(target.handle) {
                    self.caches.blocks.remove((self.identity.id, data.offset));
                }
            }
        }
    }

    fn top_index(self: &Arc<Sst>) -> Result<SortedBlock> {
        self.cached_index(self.footer()?.top_index).map(SortedBlock::new)
    }

    fn footer(self: &Arc<Sst>) -> Result<Footer> {
        if let Some(footer) = self.footer.get() {
            return Ok(*footer);
        }
        let footer =
            self.decode_footer(&self.read_missing(self.footer_handle(), BlockKind::Footer)?)?;
        Ok(*self.footer.get_or_init(|| footer))
    }

    fn footer_handle(&self) -> Handle {
        let overhead = if self.identity.is_encrypted() { encryption::OVERHEAD_BYTES } else { 0 };
        let len = (FOOTER_BYTES + overhead) as u32;
        Handle { offset: self.file_bytes.saturating_sub(len.into()), len }
    }

    fn decode_footer(&self, block: &[u8]) -> Result<Footer> {
        let Some(handles) = block.strip_suffix(MAGIC) else {
            return Err(self.corrupt("the footer has an unknown format".to_owned()));
        };
        let [first_shard, top_index, summary] = self.handles(handles)?;

        // The number of filter shards is derived from these handles, and must be at least one.
        if first_shard.offset + u64::from(first_shard.len) > top_index.offset {
            return Err(self.corrupt("the Bloom filter overlaps the top index".to_owned()));
        }
        Ok(Footer { first_shard, top_index, summary })
    }

    /// Returns an index or a filter shard from the cache, after adding it if it is missing.
    fn cached_index(self: &Arc<Sst>, handle: Handle) -> Result<Bytes> {
        self.caches.indexes.get_or_read((self.identity.id, handle.offset), || {
            self.caches.reclaim_for_indexes();
            self.read_missing(handle, BlockKind::Index)
        })
    }

    /// Reads a block that is missing from its cache.
    fn read_missing(self: &Arc<Sst>, handle: Handle, kind: BlockKind) -> Result<Bytes> {
        self.read_block(handle, Class::Request)
            .inspect_err(|error| self.note_miss(handle, kind, error))
    }

    fn unpack(&self, stored: Vec<u8>, offset: u64) -> Result<Bytes> {
        let block = block::unpack(stored, self.identity, &self.caches.keyring, offset);
        block.map_err(|fault| match fault {
            Fault::Corrupt(fault) => {
                self.corrupt(format!("{fault} in the block at offset {offset}"))
            }
            Fault::Undecryptable(error) => Error::undecryptable(&self.path, error),
        })
    }

    /// Decodes `N` handles, and checks that each can be a block of this file.
    fn handles<const N: usize>(&self, bytes: &[u8]) -> Result<[Handle; N]> {
        Handle::decode::<N>(bytes)
            .filter(|handles| handles.iter().all(|handle| handle.fits(self.file_bytes)))
            .ok_or_else(|| self.corrupt("invalid block handle".to_owned()))
    }

    /// Reports the block to which `indexes` lead for `key`.
    fn report_at(&self, key: &[u8], indexes: &[&SortedBlock], error: Error) -> Error {
        match error {
            Error::NotInMemory => error,
            error => self.report(keys_around(key, indexes), error),
        }
    }

    fn report(&self, range: KeyRange, error: Error) -> Error {
        self.caches.damage.report((self.identity.id, self.cf), range, error)
    }

    fn corrupt(&self, detail: String) -> Error {
        Error::Corrupt { path: self.path.clone(), detail }
    }
}

/// Returns the range of all keys for which `indexes` lead to the same block as for `key`.
fn keys_around(key: &[u8], indexes: &[&SortedBlock]) -> KeyRange {
    let bounds = || indexes.iter().flat_map(|index| index.targets()).map(|it| it.last_key);
    let start = bounds().filter(|last| *last < key).max().map(successor);
    let end = bounds().filter(|last| *last >= key).min().map(successor);
    KeyRange::new(start.unwrap_or_default(), end.unwrap_or_default())
}

#[cfg(test)]
mod tests;
