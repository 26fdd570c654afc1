//! Blocks of sorted entries, in the encoding of `lsm-tree`. Data blocks and indexes both use it.
//!
//! ```text
//! block = entry ... | 0xff | restart offset ... | optional hash index | trailer
//! entry = kind u8 | sequence | prefix length | suffix length | suffix | value length | value
//! ```
//!
//! The numbers of an entry are varints, and a tombstone ends after its suffix. A *restart* is an
//! entry that has no prefix length, because its suffix is the whole key. The keys up to the next
//! restart share their prefixes with it.
//!
//! The library only encodes the blocks. Its iterator borrows the block, and allocates each key that
//! it returns. [`Cursor`] does neither, so a merge can keep one per run and compare keys in place.

use std::{io, ops::Range};

use lsm_tree::{ValueType, table::DataBlock};
use types::Bytes;

use crate::{Visitor, is_before, lsm::table::Entry};

/// In a data block, one of this many entries is a restart. [`Cursor`] relies on this value, so it is
/// part of the format.
const RESTART_INTERVAL: usize = 16;

/// Blocks have no hash index, because [`Cursor`] only searches the restarts.
const HASH_RATIO: f32 = 0.0;

const TRAILER_BYTES: usize = 31;

/// Encodes a data block into `out`.
pub(super) fn encode_data(entries: &[Entry], out: &mut Vec<u8>) -> io::Result<()> {
    out.clear();
    DataBlock::encode_into(out, entries, RESTART_INTERVAL as u8, HASH_RATIO)
        .map_err(io::Error::other)
}

/// Encodes an index. All entries are restarts, so that a search is purely binary.
pub(super) fn encode_index(entries: &[Entry]) -> io::Result<Vec<u8>> {
    DataBlock::encode_into_vec(entries, 1, HASH_RATIO).map_err(io::Error::other)
}

/// A verified, uncompressed, non-empty block of entries with distinct keys.
pub(super) struct SortedBlock {
    bytes: Bytes,
    entries: usize,
    restarts: usize,
    /// The start of the list of restart offsets.
    offsets: usize,
    /// The size of a restart offset, which is 2 or 4.
    offset_bytes: u8,
}

/// An entry of an index.
pub(super) struct Target<'a> {
    pub(super) last_key: &'a [u8],
    pub(super) handle: &'a [u8],
    /// The highest sequence number of a value in the target.
    pub(super) sequence: u64,
}

impl SortedBlock {
    pub(super) fn new(bytes: Bytes) -> SortedBlock {
        let trailer = bytes.last_chunk::<TRAILER_BYTES>().expect("a block must have a trailer");
        SortedBlock {
            offset_bytes: trailer[1],
            restarts: u32::from_le_bytes(array_at(trailer, 2)) as usize,
            offsets: u32::from_le_bytes(array_at(trailer, 6)) as usize,
            entries: u32::from_le_bytes(array_at(trailer, 27)) as usize,
            bytes,
        }
    }

    /// Returns the positions of all entries.
    pub(super) fn positions(&self) -> Range<usize> {
        0..self.entries
    }

    /// Returns the entry at `position` in an index.
    pub(super) fn target(&self, position: usize) -> Target<'_> {
        let Parsed { suffix, value, sequence, .. } = self.restart(position);
        Target { last_key: &self.bytes[suffix], handle: &self.bytes[value], sequence }
    }

    /// Returns all entries of an index.
    pub(super) fn targets(&self) -> impl Iterator<Item = Target<'_>> {
        self.positions().map(|position| self.target(position))
    }

    /// Returns the first entry of an index whose target has a key at or after `key`.
    pub(super) fn target_for(&self, key: &[u8]) -> Option<Target<'_>> {
        let position = self.search(self.positions(), key);
        (position < self.entries).then(|| self.target(position))
    }

    /// Returns the first of `restarts` whose key is at or after `key`, or else their end.
    pub(super) fn search(&self, mut restarts: Range<usize>, key: &[u8]) -> usize {
        while !restarts.is_empty() {
            let middle = restarts.start.midpoint(restarts.end);
            if self.restart_key(middle) < key {
                restarts.start = middle + 1;
            } else {
                restarts.end = middle;
            }
        }
        restarts.start
    }

    /// Returns a cursor at the first entry of a data block. It reuses the memory of `old`.
    pub(super) fn first(self, old: Option<Cursor>) -> Cursor {
        let entry = self.restart(0);
        let mut key = old.map(|old| old.key).unwrap_or_default();
        self.bytes[entry.suffix.clone()].clone_into(&mut key);
        Cursor { position: 0, restart_key: entry.suffix.start, entry, key, block: self }
    }

    /// Like [`first`](SortedBlock::first), for the last entry.
    pub(super) fn last(self, old: Option<Cursor>) -> Cursor {
        let mut cursor = self.first(old);
        cursor.move_to(cursor.block.entries - 1);
        cursor
    }

    /// Returns a cursor at the first entry of a data block that is at or after `key`.
    pub(super) fn first_from(self, key: &[u8]) -> Option<Cursor> {
        let mut cursor = self.first(None);
        cursor.seek(key).then_some(cursor)
    }

    /// Returns a cursor at the last entry of a data block that is before `key`.
    pub(super) fn last_before(self, key: &[u8]) -> Option<Cursor> {
        let mut cursor = self.first(None);
        (!cursor.seek(key) || cursor.prev()).then_some(cursor)
    }

    #[inline(always)]
    fn restart(&self, number: usize) -> Parsed {
        let at = self.offsets + number * usize::from(self.offset_bytes);
        let offset = match self.offset_bytes {
            2 => u16::from_le_bytes(array_at(&self.bytes, at)).into(),
            _ => u32::from_le_bytes(array_at(&self.bytes, at)) as usize,
        };
        Parsed::at(&self.bytes, offset, true)
    }

    fn restart_key(&self, number: usize) -> &[u8] {
        &self.bytes[self.restart(number).suffix]
    }
}

/// The fields of an entry. The ranges are offsets in its block.
struct Parsed {
    is_tombstone: bool,
    sequence: u64,
    /// The length of the prefix that the key shares with the last restart.
    prefix: usize,
    suffix: Range<usize>,
    /// The range ends where the next entry starts, also for a tombstone.
    value: Range<usize>,
}

impl Parsed {
    #[inline(always)]
    fn at(bytes: &[u8], mut offset: usize, is_restart: bool) -> Parsed {
        let is_tombstone = bytes[offset] != u8::from(ValueType::Value);
        offset += 1;
        let sequence = take_varint(bytes, &mut offset);
        let prefix = if is_restart { 0 } else { take_varint(bytes, &mut offset) as usize };
        let suffix = take_range(bytes, &mut offset);
        let value = if is_tombstone { offset..offset } else { take_range(bytes, &mut offset) };
        Parsed { is_tombstone, sequence, prefix, suffix, value }
    }
}

#[inline(always)]
fn take_range(bytes: &[u8], offset: &mut usize) -> Range<usize> {
    let len = take_varint(bytes, offset) as usize;
    *offset += len;
    *offset - len..*offset
}

#[inline(always)]
fn take_varint(bytes: &[u8], offset: &mut usize) -> u64 {
    let mut value = 0;
    let mut shift = 0;
    loop {
        let byte = bytes[*offset];
        *offset += 1;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return value;
        }
        shift += 7;
    }
}

#[inline(always)]
fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    *bytes[offset..].first_chunk().expect("a block must not end within a number")
}

/// A position at one entry of a data block. A move that would leave the block returns false, and
/// stops at the block's first or last entry.
pub(in crate::lsm) struct Cursor {
    block: SortedBlock,
    position: usize,
    entry: Parsed,
    /// The offset of the key of the last restart.
    restart_key: usize,
    /// The whole key of the entry.
    key: Vec<u8>,
}

impl Cursor {
    #[inline]
    pub(in crate::lsm) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the value, which is empty for a tombstone.
    #[inline]
    pub(in crate::lsm) fn value(&self) -> &[u8] {
        &self.block.bytes[self.entry.value.clone()]
    }

    /// Like [`value`](Cursor::value). The result keeps the block in memory.
    pub(in crate::lsm) fn value_bytes(&self) -> Bytes {
        self.block.bytes.slice(self.entry.value.clone())
    }

    #[inline]
    pub(in crate::lsm) fn is_tombstone(&self) -> bool {
        self.entry.is_tombstone
    }

    pub(in crate::lsm) fn sequence(&self) -> u64 {
        self.entry.sequence
    }

    /// Returns the size of the key and the value.
    pub(in crate::lsm) fn bytes(&self) -> u64 {
        (self.key.len() + self.entry.value.len()) as u64
    }

    pub(in crate::lsm) fn to_entry(&self) -> Entry {
        let kind = if self.is_tombstone() { ValueType::Tombstone } else { ValueType::Value };
        Entry::from_components(self.key(), self.value_bytes(), self.sequence(), kind)
    }

    /// Returns true if the entry is a value before `end`, and `visitor` accepts it.
    #[inline]
    pub(in crate::lsm) fn offer(&self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> bool {
        !self.is_tombstone() && is_before(self.key(), end) && visitor(self.key(), self.value())
    }

    #[inline]
    pub(super) fn next(&mut self) -> bool {
        if self.position + 1 == self.block.entries {
            return false;
        }

        // Neighbouring keys usually have the same prefix, which is then already in the buffer.
        let buffered = self.entry.prefix;
        self.step();
        self.load_key(buffered);
        true
    }

    pub(super) fn prev(&mut self) -> bool {
        self.position.checked_sub(1).map(|previous| self.move_to(previous)).is_some()
    }

    /// Moves forward to the first entry at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) -> bool {
        // The target of a scan's seek is often before the next restart.
        let next = self.position / RESTART_INTERVAL + 1;
        if next < self.block.restarts && self.block.restart_key(next) < key {
            let restart = self.block.search(next + 1..self.block.restarts, key) - 1;
            self.move_to(restart * RESTART_INTERVAL);
        }

        while self.key() < key {
            if !self.next() {
                return false;
            }
        }
        true
    }

    fn move_to(&mut self, position: usize) {
        let restart = position / RESTART_INTERVAL;
        self.position = restart * RESTART_INTERVAL;
        self.entry = self.block.restart(restart);
        self.restart_key = self.entry.suffix.start;
        while self.position < position {
            self.step();
        }
        self.load_key(0);
    }

    /// Parses the next entry, but leaves `key` unchanged.
    #[inline(always)]
    fn step(&mut self) {
        self.position += 1;
        let is_restart = self.position.is_multiple_of(RESTART_INTERVAL);
        self.entry = Parsed::at(&self.block.bytes, self.entry.value.end, is_restart);
        if is_restart {
            self.restart_key = self.entry.suffix.start;
        }
    }

    /// Completes `key`, which starts with `buffered` bytes of the last restart's key.
    #[inline(always)]
    fn load_key(&mut self, buffered: usize) {
        let bytes = &self.block.bytes[..];
        let Parsed { prefix, ref suffix, .. } = self.entry;
        self.key.truncate(prefix.min(buffered));
        if prefix > buffered {
            self.key.extend_from_slice(&bytes[self.restart_key..][buffered..prefix]);
        }
        self.key.extend_from_slice(&bytes[suffix.clone()]);
    }
}

#[cfg(test)]
mod tests {
    use types::key::successor;

    use super::*;

    /// Returns sorted entries whose keys, values and sequence numbers vary widely in size.
    fn entries(count: usize, value_step: usize) -> Vec<Entry> {
        let entry = |number: usize| {
            let key = format!("{:0width$}", number * 37 % 1000, width = 3 + number % 3 * 100);
            if number % 7 == 3 {
                return Entry::new_tombstone(key, 1 << number);
            }
            Entry::from_components(key, vec![7; number * value_step], 1 << number, ValueType::Value)
        };
        let mut entries = Vec::from_iter((0..count).map(entry));
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        entries
    }

    #[track_caller]
    fn assert_at(cursor: Option<&Cursor>, expected: Option<&Entry>) {
        let fields = |it: &Entry| (it.key.clone(), it.key.value_type, it.value.clone());
        assert_eq!(cursor.map(|it| fields(&it.to_entry())), expected.map(fields));
    }

    #[test]
    fn cursor_finds_every_entry_that_the_library_encodes() {
        // Large values need wide restart offsets, and earlier releases wrote a hash index.
        for (count, value_step, hash_ratio) in
            [(1, 5, 0.0), (16, 5, 0.0), (17, 5, 1.33), (60, 5, 1.33), (64, 100, 0.0)]
        {
            let entries = entries(count, value_step);
            let bytes = Bytes::from(DataBlock::encode_into_vec(&entries, 16, hash_ratio).unwrap());
            let block = || SortedBlock::new(bytes.clone());

            let (mut forward, mut backward) =
                (block().first(None), block().last(block().first_from(b"")));
            for (at, entry) in entries.iter().enumerate() {
                assert_at(Some(&forward), Some(entry));
                assert_at(Some(&backward), Some(&entries[count - 1 - at]));
                assert_eq!((forward.next(), backward.prev()), (at + 1 < count, at + 1 < count));

                let key = &entry.key.user_key[..];
                assert_at(block().first_from(key).as_ref(), Some(entry));
                assert_at(block().first_from(&successor(key)).as_ref(), entries.get(at + 1));
                assert_at(block().last_before(key).as_ref(), entries[..at].last());
                assert_at(block().last_before(&successor(key)).as_ref(), Some(entry));

                // A seek never moves back.
                for (to, target) in entries.iter().enumerate() {
                    let mut cursor = block().first_from(key).unwrap();
                    assert!(cursor.seek(&target.key.user_key));
                    assert_at(Some(&cursor), Some(&entries[at.max(to)]));
                }
            }
        }
    }

    #[test]
    fn index_finds_the_first_target_that_ends_at_or_after_a_key() {
        let entries = entries(40, 1);
        let index = SortedBlock::new(encode_index(&entries).unwrap().into());
        let found = |key: &[u8]| index.target_for(key).map(|it| (it.last_key, it.sequence));

        assert_eq!(index.targets().count(), entries.len());
        for (at, entry) in entries.iter().enumerate() {
            let expected = |at| entries.get(at).map(|it: &Entry| (&*it.key.user_key, it.key.seqno));
            assert_eq!(found(&entry.key.user_key), expected(at));
            assert_eq!(found(&successor(&entry.key.user_key)), expected(at + 1));
            assert_eq!(index.target(at).handle, &entry.value[..]);
        }
    }
}
