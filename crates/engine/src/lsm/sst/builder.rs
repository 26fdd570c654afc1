//! Writes one SST.

use std::io;

use encryption::Keyring;
use lsm_tree::{ValueType, table::filter::standard_bloom::Builder as Bloom};
use types::mutant;

use super::{
    MAGIC, PacedFile,
    block::{Codec, Handle, Identity, Packer},
    filter_hash, filter_shard, sorted,
};
use crate::{
    ColumnFamily,
    lsm::{summary::Summary, table::Entry},
    pacer::CHUNK_BYTES_MAX,
};

/// With this many bits per key, about 1% of the lookups of a missing key read a data block.
const FILTER_BITS_PER_KEY: f32 = 10.0;

/// A partition's index and a filter shard are each about as large as this many data blocks.
const METADATA_BLOCKS: usize = 2;

/// zstd rebuilds its decoding tables for each block, which takes longer than decoding 4 KiB. Blocks
/// of the write column family, which every SQL scan reads, are therefore this many times as large.
/// The other column families mostly serve point reads, which prefer small blocks.
const ZSTD_BLOCK_FACTOR: usize = 4;

/// A writer of one SST.
pub(in crate::lsm) struct Builder {
    file: PacedFile,
    cf: ColumnFamily,
    codec: Codec,
    block_bytes: usize,
    packer: Packer,
    /// The stored blocks that have not been written to the file yet.
    unwritten: Vec<u8>,
    /// A reused buffer for the encoding of a data block.
    encoded: Vec<u8>,
    data: OpenBlock,
    index: OpenBlock,
    top_index: OpenBlock,
    /// The Bloom filter hashes of all keys.
    hashes: Vec<u64>,
    data_blocks: u64,
}

/// The entries of an unfinished block.
#[derive(Default)]
struct OpenBlock {
    entries: Vec<Entry>,
    bytes: usize,
}

impl OpenBlock {
    fn push(&mut self, entry: Entry) {
        self.bytes += entry.key.user_key.len() + entry.value.len();
        self.entries.push(entry);
    }

    /// Empties the block, and returns the index entry that points to it.
    fn take_index_entry(&mut self, handle: Handle) -> Entry {
        let values = self.entries.iter().filter(|entry| !entry.is_tombstone());
        let sequence = values.map(|entry| entry.key.seqno).max().unwrap_or(0);
        let last = self.entries.pop().expect("a block must have an entry");
        self.entries.clear();
        self.bytes = 0;

        // Copy the key, because it may keep a block of a compaction's input in memory.
        let key = last.key.user_key.to_vec();
        Entry::from_components(key, Handle::encode(&[handle]), sequence, ValueType::Value)
    }
}

impl Builder {
    /// Starts an SST in the empty `file`.
    pub(in crate::lsm) fn new(
        file: PacedFile,
        identity: Identity,
        keyring: &Keyring,
        cf: ColumnFamily,
        codec: Codec,
        block_bytes: usize,
    ) -> io::Result<Builder> {
        Ok(Builder {
            file,
            cf,
            codec,
            block_bytes,
            packer: Packer::new(identity, keyring.clone())?,
            unwritten: Vec::new(),
            encoded: Vec::new(),
            data: OpenBlock::default(),
            index: OpenBlock::default(),
            top_index: OpenBlock::default(),
            hashes: Vec::new(),
            data_blocks: 0,
        })
    }

    /// Adds an entry whose key is greater than all earlier keys.
    pub(in crate::lsm) fn add(&mut self, entry: Entry) -> io::Result<()> {
        let hash = filter_hash(self.cf, &entry.key.user_key);
        if self.hashes.last() != Some(&hash) {
            self.hashes.push(hash);
        }
        self.data.push(entry);
        if self.data.bytes < self.data_block_bytes() {
            return Ok(());
        }

        self.finish_data_block()?;
        if self.is_partition_full() {
            self.finish_partition()?;
        }
        if self.unwritten.len() as u64 >= CHUNK_BYTES_MAX {
            self.file.drain(&mut self.unwritten)?;
        }
        Ok(())
    }

    /// Completes the non-empty SST and fsyncs it. Returns the file size and the number of data
    /// blocks.
    pub(in crate::lsm) fn finish(mut self, summary: &Summary) -> io::Result<(u64, u64)> {
        if !self.data.entries.is_empty() {
            self.finish_data_block()?;
        }
        if !self.index.entries.is_empty() {
            self.finish_partition()?;
        }

        let first_shard = self.append_filter()?;
        let top_index = self.append(&sorted::encode_index(&self.top_index.entries)?)?;
        self.packer.expect_compressible();
        let summary = self.packer.pack(&summary.encode(), Codec::Lz4, &mut self.unwritten)?;
        self.append(&[&Handle::encode(&[first_shard, top_index, summary])[..], MAGIC].concat())?;

        let file = self.file.finish(&mut self.unwritten)?;
        if !mutant!("engine_skips_sst_fsync") {
            file.sync()?;
        }
        Ok((self.packer.offset, self.data_blocks))
    }

    fn data_block_bytes(&self) -> usize {
        let is_large = self.cf == ColumnFamily::Write
            && self.codec == Codec::Zstd
            && self.data_blocks > 0
            && self.packer.is_compressing();
        if is_large { ZSTD_BLOCK_FACTOR * self.block_bytes } else { self.block_bytes }
    }

    fn is_partition_full(&self) -> bool {
        // With long keys, partitions grow along with the top index, which would otherwise become
        // too large to cache.
        self.index.bytes >= (METADATA_BLOCKS * self.block_bytes).max(self.top_index.bytes)
    }

    fn finish_data_block(&mut self) -> io::Result<()> {
        sorted::encode_data(&self.data.entries, &mut self.encoded)?;
        let handle = self.packer.pack(&self.encoded, self.codec, &mut self.unwritten)?;
        self.index.push(self.data.take_index_entry(handle));
        self.data_blocks += 1;
        Ok(())
    }

    fn finish_partition(&mut self) -> io::Result<()> {
        let index = self.append(&sorted::encode_index(&self.index.entries)?)?;
        self.top_index.push(self.index.take_index_entry(index));
        Ok(())
    }

    /// Appends the shards of the Bloom filter, and returns the first one.
    fn append_filter(&mut self) -> io::Result<Handle> {
        // A filter takes about one byte per key.
        let count = self.hashes.len().div_ceil(METADATA_BLOCKS * self.block_bytes);
        let keys = self.hashes.len().div_ceil(count);
        let mut shards: Vec<_> =
            (0..count).map(|_| Bloom::with_bpk(keys, FILTER_BITS_PER_KEY)).collect();
        for hash in std::mem::take(&mut self.hashes) {
            shards[filter_shard(hash, count as u64) as usize].set_with_hash(hash);
        }

        let first = self.append(&shards[0].build())?;
        for shard in &shards[1..] {
            self.append(&shard.build())?;
        }
        Ok(first)
    }

    /// Appends an uncompressed block.
    fn append(&mut self, block: &[u8]) -> io::Result<Handle> {
        self.packer.pack(block, Codec::None, &mut self.unwritten)
    }
}
