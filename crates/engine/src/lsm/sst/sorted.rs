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
/// [`SortedBlock::visit`] relies on this value, so it is part of the format.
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

    /// Like [`Cursor::visit`] from the start of a data block. Returns the remaining entries, if any.
    ///
    /// This method parses the entries itself, because the library's iterator takes over a third of the
    /// instructions of a table scan.
    pub(super) fn visit(
        self,
        end: Option<&[u8]>,
        key: &mut Vec<u8>,
        visitor: &mut Visitor<'_>,
    ) -> Option<Cursor> {
        let mut rest = &self.0.as_slice()[..];
        let mut restart_key: &[u8] = &[];
        let mut buffered_prefix = 0;
        for position in 0..self.0.len() {
            let is_restart = position % usize::from(RESTART_INTERVAL) == 0;
            let put = take_put(&mut rest, is_restart).filter(|put| put.0 <= restart_key.len());
            let Some((prefix, suffix, value)) = put else {
                let mut cursor = self.cursor();
                cursor.with_dependent_mut(|_, items| items.take(position).count());
                return Some(cursor);
            };

            if is_restart {
                restart_key = suffix;
            }
            key.truncate(prefix.min(buffered_prefix));
            if prefix > buffered_prefix {
                key.extend_from_slice(&restart_key[buffered_prefix..prefix]);
            }
            key.extend_from_slice(suffix);
            buffered_prefix = prefix;

            if !is_before(key, end) || !visitor(key, value) {
                let mut cursor = self.cursor();
                cursor.with_dependent_mut(|_, items| items.seek(key));
                return Some(cursor);
            }
        }
        None
    }

    /// Returns a cursor over all entries.
    pub(super) fn cursor(self) -> Cursor {
        Cursor::new(self, |block| block.0.iter())
    }
}

/// Removes the next entry if it is a put. Returns the length of the prefix that its key shares with the
/// last full key, the rest of its key, and its value.
#[inline(always)]
fn take_put<'a>(rest: &mut &'a [u8], is_restart: bool) -> Option<(usize, &'a [u8], &'a [u8])> {
    const PUT: u8 = 0;

    rest.split_off_first().filter(|kind| **kind == PUT)?;
    let _sequence = take_varint(rest)?;
    let prefix = if is_restart { 0 } else { take_varint(rest)? };
    let mut take_bytes = || {
        let len = take_varint(rest)?;
        rest.split_off(..len)
    };
    Some((prefix, take_bytes()?, take_bytes()?))
}

#[inline(always)]
fn take_varint(rest: &mut &[u8]) -> Option<usize> {
    let mut value = 0;
    let mut shift = 0;
    loop {
        let byte = *rest.split_off_first()?;
        value |= usize::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(value);
        }
        shift += 7;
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

#[cfg(test)]
mod tests {
    use lsm_tree::ValueType;

    use super::*;

    #[test]
    fn visit_agrees_with_the_library_wherever_it_stops() {
        let entry = |number: usize| {
            let key = format!("{:0width$}", number * 37 % 1000, width = 3 + number % 3 * 100);
            Entry::from_components(key, vec![7; number * 5], 1 << number, ValueType::Value)
        };
        let mut entries: Vec<Entry> = (0..60).map(entry).collect();
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        entries[50].key.value_type = ValueType::Tombstone;
        let mut bytes = Vec::new();
        encode_data(&entries, &mut bytes).unwrap();

        for limit in 0..entries.len() {
            let mut count = 0;
            let mut visitor = |key: &[u8], value: &[u8]| {
                assert_eq!(
                    (key, value),
                    (&entries[count].key.user_key[..], &entries[count].value[..])
                );
                count += 1;
                count <= limit
            };
            let block = SortedBlock::new(bytes.clone().into());
            let mut rest = block.visit(None, &mut b"old".to_vec(), &mut visitor).unwrap();
            assert_eq!(rest.next(Direction::Forward, 0).unwrap().key, entries[limit.min(50)].key);
        }
    }
}
