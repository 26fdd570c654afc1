//! Blocks of sorted entries, in the encoding of `lsm-tree`. Data blocks and indexes both use it.

use std::io;

use lsm_tree::{
    Checksum, SeqNo,
    table::{
        Block, DataBlock,
        block::{BlockType, Header, decoder::ParsedItem},
        data_block::Iter,
    },
};
use types::{Bytes, KeyRange};

use super::HASH_RATIO;
use crate::{Direction, Visitor, is_before, lsm::table::Entry};

/// In a data block, one of this many keys is stored in full. The others omit a common prefix.
const RESTART_INTERVAL: u8 = 16;

/// Encodes a data block into `out`.
pub(super) fn encode_data(entries: &[Entry], out: &mut Vec<u8>) -> io::Result<()> {
    out.clear();
    DataBlock::encode_into(out, entries, RESTART_INTERVAL, HASH_RATIO).map_err(io::Error::other)
}

/// Encodes an index. All keys are stored in full, so that a search is purely binary.
pub(super) fn encode_index(entries: &[Entry]) -> io::Result<Vec<u8>> {
    DataBlock::encode_into_vec(entries, 1, 0.0).map_err(io::Error::other)
}

/// A verified, uncompressed block of entries with distinct keys.
pub(super) struct SortedBlock(DataBlock);

impl SortedBlock {
    pub(super) fn new(bytes: Bytes) -> SortedBlock {
        // The header only matters in `lsm-tree`'s own files.
        let header = Header {
            block_type: BlockType::Data,
            checksum: Checksum::from_raw(0),
            data_length: 0,
            uncompressed_length: 0,
        };
        SortedBlock(DataBlock::new(Block { header, data: bytes.into() }))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        self.0.point_read(key, SeqNo::MAX)
    }

    /// Returns the last key and the handle of each target of an index, starting with the target
    /// that may hold `key`.
    pub(super) fn targets_from(
        &self,
        key: &[u8],
    ) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_> {
        let bytes = &self.0.as_slice()[..];
        let mut items = self.0.iter();
        items.seek(key);
        items.map(move |item| {
            let value = item.value.map_or(0..0, |value| value.0..value.1);
            (&bytes[item.key.0..item.key.1], &bytes[value])
        })
    }

    /// Returns a cursor over all entries.
    pub(super) fn cursor(self) -> Cursor {
        Cursor::new(self, |block| block.0.iter())
    }
}

self_cell::self_cell!(
    /// The unread entries of a block.
    pub(super) struct Cursor {
        owner: SortedBlock,
        #[covariant]
        dependent: Iter,
    }
);

impl Cursor {
    pub(super) fn block(&self) -> &SortedBlock {
        self.borrow_owner()
    }

    /// Skips the entries of a data block that precede `range` in `direction`.
    pub(super) fn seek_data(&mut self, range: &KeyRange, direction: Direction) {
        self.with_dependent_mut(|_, items| match direction {
            Direction::Forward => items.seek(&range.start),
            Direction::Backward => items.seek_upper_exclusive(&range.end),
        });
    }

    /// Skips the entries of an index whose targets precede `range` in `direction`.
    pub(super) fn seek_index(&mut self, range: &KeyRange, direction: Direction) {
        self.with_dependent_mut(|block, items| {
            if direction == Direction::Forward {
                items.seek(&range.start);
            } else if let Some((last_key, _)) = block.targets_from(&range.end).next() {
                items.seek_upper(last_key);
            }
        });
    }

    /// Returns the next entry that is a tombstone, is not before `end`, or is declined by `visitor`.
    /// `key` is a scratch buffer.
    pub(super) fn visit(
        &mut self,
        end: Option<&[u8]>,
        key: &mut Vec<u8>,
        visitor: &mut Visitor<'_>,
    ) -> Option<Entry> {
        self.with_dependent_mut(|block, items| {
            let bytes = &block.0.as_slice()[..];
            let mut buffered_prefix = 0..0;
            for item in items {
                // Neighbouring keys usually omit the same prefix.
                let prefix = item.prefix.as_ref().map_or(0..0, |prefix| prefix.0..prefix.1);
                key.truncate(prefix.len());
                if prefix != buffered_prefix {
                    key.clear();
                    key.extend_from_slice(&bytes[prefix.clone()]);
                    buffered_prefix = prefix;
                }
                key.extend_from_slice(&bytes[item.key.0..item.key.1]);

                let value = item.value.as_ref().map(|value| &bytes[value.0..value.1]);
                if !value.is_some_and(|value| is_before(key, end) && visitor(key, value)) {
                    return Some(item.materialize(block.0.as_slice()));
                }
            }
            None
        })
    }

    /// Returns the next entry whose sequence number is at least `since`.
    pub(super) fn next(&mut self, direction: Direction, since: u64) -> Option<Entry> {
        self.with_dependent_mut(|block, items| {
            let item = match direction {
                Direction::Forward => items.find(|item| item.seqno >= since),
                Direction::Backward => items.rfind(|item| item.seqno >= since),
            };
            Some(item?.materialize(block.0.as_slice()))
        })
    }
}
