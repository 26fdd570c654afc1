//! Blocks of sorted entries, in the encoding of `lsm-tree`. Data blocks and indexes both use it.

use std::{io, ops::Range};

use lsm_tree::{
    Checksum, SeqNo, ValueType,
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
/// [`Puts`] relies on this value, so it is part of the format.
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

    /// Returns the first entry at or after `key`.
    pub(super) fn first_from(&self, key: &[u8]) -> Option<Entry> {
        let mut items = self.0.iter();
        items.seek(key);
        Some(items.next()?.materialize(self.0.as_slice()))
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

    /// Returns a forward cursor over all entries of a data block.
    pub(super) fn puts(self) -> Puts {
        Puts { len: self.0.len(), block: self, position: 0, offset: 0, restart_key: 0..0 }
    }

    /// Returns a cursor over all entries.
    pub(super) fn cursor(self) -> Cursor {
        Cursor::new(self, |block| block.0.iter())
    }
}

/// A forward cursor over the leading puts of a data block.
///
/// It parses the entries itself, because the library's iterator takes over a third of the instructions
/// of a table scan.
pub(super) struct Puts {
    block: SortedBlock,
    /// The number of entries in the block.
    len: usize,
    /// The index and the offset of the next entry.
    position: usize,
    offset: usize,
    /// The place of the last key that is stored in full.
    restart_key: Range<usize>,
}

/// An encoded put.
struct Put<'a> {
    sequence: usize,
    /// The length of the prefix that the key shares with the last full key.
    prefix: usize,
    suffix: &'a [u8],
    value: &'a [u8],
}

impl Puts {
    /// Like [`Cursor::visit`], but returns `None` before the first entry that is not a put.
    #[inline]
    pub(super) fn visit(
        &mut self,
        end: Option<&[u8]>,
        key: &mut Vec<u8>,
        mut visitor: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Option<Entry> {
        let bytes = self.block.0.as_slice();
        let mut restart_key = &bytes[self.restart_key.clone()];
        let mut buffered_prefix = 0;

        while self.position < self.len {
            let is_restart = self.position.is_multiple_of(RESTART_INTERVAL.into());
            let mut rest = &bytes[self.offset..];
            let Put { sequence, prefix, suffix, value } =
                take_put(&mut rest, is_restart).filter(|put| put.prefix <= restart_key.len())?;
            self.position += 1;
            self.offset = bytes.len() - rest.len();

            if is_restart {
                let start = suffix.as_ptr().addr() - bytes.as_ptr().addr();
                self.restart_key = start..start + suffix.len();
                restart_key = suffix;
            }
            key.truncate(prefix.min(buffered_prefix));
            if prefix > buffered_prefix {
                key.extend_from_slice(&restart_key[buffered_prefix..prefix]);
            }
            key.extend_from_slice(suffix);
            buffered_prefix = prefix;

            if !is_before(key, end) || !visitor(key, value) {
                let value = bytes.slice(self.offset - value.len()..self.offset);
                let sequence = sequence as SeqNo;
                return Some(Entry::from_components(&key[..], value, sequence, ValueType::Value));
            }
        }
        None
    }

    /// Returns a cursor over the unread entries, if there are any.
    pub(super) fn remainder(self) -> Option<Cursor> {
        (self.position < self.len).then(|| {
            let mut cursor = self.block.cursor();
            cursor.with_dependent_mut(|_, items| items.take(self.position).count());
            cursor
        })
    }
}

/// Removes the next entry if it is a put.
#[inline(always)]
fn take_put<'a>(rest: &mut &'a [u8], is_restart: bool) -> Option<Put<'a>> {
    const PUT: u8 = 0;

    rest.split_off_first().filter(|kind| **kind == PUT)?;
    let sequence = take_varint(rest)?;
    let prefix = if is_restart { 0 } else { take_varint(rest)? };
    let mut take_bytes = || {
        let len = take_varint(rest)?;
        rest.split_off(..len)
    };
    Some(Put { sequence, prefix, suffix: take_bytes()?, value: take_bytes()? })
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

        // Each visit accepts `limit` entries, and returns the next one.
        for limit in 0..entries.len() {
            let mut puts = SortedBlock::new(bytes.clone().into()).puts();
            let mut unread = entries.iter();
            loop {
                let mut accepted = 0..limit;
                let visitor = |key: &[u8], value: &[u8]| {
                    let expected = &unread.as_slice()[0];
                    assert_eq!((key, value), (&expected.key.user_key[..], &expected.value[..]));
                    accepted.next().and_then(|_| unread.next()).is_some()
                };
                let Some(entry) = puts.visit(None, &mut b"old".to_vec(), visitor) else { break };
                let expected = unread.next().unwrap();
                assert_eq!((&entry.key, &entry.value), (&expected.key, &expected.value));
            }

            assert_eq!(unread.len(), 10, "the puts should end at the tombstone");
            let next = puts.remainder().unwrap().next(Direction::Forward, 0).unwrap();
            assert_eq!(next.key, entries[50].key);
        }
    }
}
