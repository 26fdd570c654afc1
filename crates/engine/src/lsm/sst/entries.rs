//! Scans a key range of an SST.

use std::{ops::Range, sync::Arc};

use types::{Bytes, KeyRange};

use super::{
    Sst, keys_around,
    readahead::Readahead,
    sorted::{Cursor, SortedBlock, Target},
};
use crate::{Direction, Error, Result, Visitor, cpu_cache, lsm::table::ScanOptions};

/// A cursor that starts before one end of a bounded range. It stops reading blocks at the other
/// end, but returns the rest of the last block. Each move returns false if no entry is left.
pub(in crate::lsm) struct Entries {
    sst: Arc<Sst>,
    /// A seek that leaves the current data block raises the start.
    range: KeyRange,
    options: ScanOptions,
    partitions: Targets,
    blocks: Option<Targets>,
    /// The current entry. It is `None` until a scan or a seek has found its first block.
    data: Option<Cursor>,
    readahead: Readahead,
}

impl Entries {
    pub(in crate::lsm) fn new(
        sst: Arc<Sst>,
        range: KeyRange,
        options: ScanOptions,
    ) -> Result<Entries> {
        let partitions = Targets::new(sst.top_index()?, &range, options.direction);
        let readahead = Readahead::default();
        Ok(Entries { sst, range, options, partitions, blocks: None, data: None, readahead })
    }

    /// Returns the current entry. The last move must have returned true.
    #[inline]
    pub(in crate::lsm) fn entry(&self) -> &Cursor {
        self.data.as_ref().expect("the cursor must be at an entry")
    }

    /// Moves to the next entry in the direction of the scan.
    #[inline]
    pub(in crate::lsm) fn advance(&mut self) -> Result<bool> {
        let step = |data: &mut Cursor| match self.options.direction {
            Direction::Forward => data.next(),
            Direction::Backward => data.prev(),
        };
        Ok(self.data.as_mut().is_some_and(step) || self.open_next_block()?)
    }

    /// Returns true if the current data block has a key at or after `key`.
    pub(in crate::lsm) fn block_reaches(&self, key: &[u8]) -> bool {
        self.blocks.as_ref().is_some_and(|blocks| key <= blocks.current().last_key)
    }

    /// Moves a forward scan ahead to the first entry at or after `key`.
    pub(in crate::lsm) fn seek(&mut self, key: &[u8]) -> Result<bool> {
        if self.data.as_mut().is_some_and(|data| data.seek(key)) {
            return Ok(true);
        }

        self.data = None;
        self.range.start = Bytes::copy_from_slice(key);
        for targets in self.blocks.iter_mut().chain([&mut self.partitions]) {
            targets.unread.start = targets.index.search(targets.unread.clone(), key);
        }
        self.open_next_block()
    }

    /// Moves a forward scan past the values before `end` that `visitor` accepts, starting with the
    /// current entry.
    pub(in crate::lsm) fn visit(&mut self, end: &[u8], visitor: &mut Visitor<'_>) -> Result<bool> {
        loop {
            let end = Some(end).filter(|end| self.block_reaches(end));
            let data = self.data.as_mut().expect("the cursor must be at an entry");
            loop {
                if !data.offer(end, visitor) {
                    return Ok(true);
                }
                if !data.next() {
                    break;
                }
            }

            if !self.open_next_block()? {
                return Ok(false);
            }
        }
    }

    /// Moves to the first entry of the scan in the following data blocks.
    fn open_next_block(&mut self) -> Result<bool> {
        let mut old = self.data.take();
        while self.data.is_none() {
            let Some(block) = self.next_data_block()? else { return Ok(false) };

            // Each entry's position depends on the previous entry, so a scan of a cached block
            // would wait for one CPU cache miss after another.
            if old.is_some() && self.options.uses_cache() {
                cpu_cache::prefetch_block(&block);
            }

            let block = SortedBlock::new(block);
            self.data = match (self.options.direction, old.take()) {
                (Direction::Forward, None) => block.first_from(&self.range.start),
                (Direction::Forward, old) => Some(block.first(old)),
                (Direction::Backward, None) => block.last_before(&self.range.end),
                (Direction::Backward, old) => Some(block.last(old)),
            };
        }
        Ok(true)
    }

    fn next_data_block(&mut self) -> Result<Option<Bytes>> {
        loop {
            let blocks = self.blocks.as_mut();
            let Some(target) = blocks.and_then(|blocks| blocks.next(&self.range, self.options))
            else {
                self.blocks = None;
                let Some(partition) = self.partitions.next(&self.range, self.options) else {
                    return Ok(None);
                };
                let [index] = self.sst.handles(partition.handle)?;
                let index = if self.options.uses_cache() {
                    self.sst.cached_index(index)
                } else {
                    self.sst.read_block(index, self.options.class)
                };
                match index.map(SortedBlock::new) {
                    Ok(index) => {
                        self.blocks = Some(Targets::new(index, &self.range, self.options.direction))
                    }
                    Err(error) => self.on_unreadable(error)?,
                }
                continue;
            };

            let [data] = self.sst.handles(target.handle)?;
            match self.readahead.block(&self.sst, data, self.options) {
                Ok(block) => return Ok(Some(block)),
                Err(error) => self.on_unreadable(error)?,
            }
        }
    }

    /// Reports the block that the innermost index points to. The scan continues if the block only
    /// borders on its range.
    fn on_unreadable(&self, error: Error) -> Result<()> {
        if matches!(error, Error::NotInMemory) {
            return Err(error);
        }

        let target = self.blocks.as_ref().unwrap_or(&self.partitions).current();
        let levels = self.blocks.iter().chain([&self.partitions]);
        let indexes: Vec<_> = levels.map(|targets| &targets.index).collect();
        let keys = keys_around(target.last_key, &indexes);

        let is_needed = keys.overlaps(&self.range);
        let error = self.sst.report(keys, error);
        if is_needed || !error.is_corrupt_data() { Err(error) } else { Ok(()) }
    }
}

/// The entries of an index whose targets overlap the range of a scan.
struct Targets {
    index: SortedBlock,
    unread: Range<usize>,
    /// The position of the entry that was read last.
    current: usize,
}

impl Targets {
    fn new(index: SortedBlock, range: &KeyRange, direction: Direction) -> Targets {
        let mut unread = index.positions();
        match direction {
            Direction::Forward => unread.start = index.search(unread.clone(), &range.start),
            Direction::Backward => {
                unread.end = unread.end.min(index.search(unread.clone(), &range.end) + 1);
            }
        }
        Targets { index, unread, current: 0 }
    }

    fn current(&self) -> Target<'_> {
        self.index.target(self.current)
    }

    /// Returns the next entry whose target may hold entries for the scan.
    fn next(&mut self, range: &KeyRange, options: ScanOptions) -> Option<Target<'_>> {
        loop {
            self.current = match options.direction {
                Direction::Forward => self.unread.next()?,
                Direction::Backward => self.unread.next_back()?,
            };

            let target = self.index.target(self.current);
            match options.direction {
                Direction::Forward if target.last_key >= &range.end[..] => self.unread = 0..0,
                Direction::Backward if target.last_key < &range.start[..] => return None,
                _ => {}
            }
            if target.sequence >= options.since {
                return Some(target);
            }
        }
    }
}
