//! Scans a key range of an SST.

use std::sync::Arc;

use types::{Bytes, KeyRange};

use super::{
    Sst, keys_around,
    readahead::Readahead,
    sorted::{Cursor, Puts, SortedBlock},
};
use crate::{
    Direction, Error, Result, Visitor, cpu_cache,
    lsm::table::{Entry, ScanOptions},
};

/// A cursor that starts at one end of a bounded range. It stops reading blocks at the other end,
/// but returns the rest of the last block.
pub(in crate::lsm) struct Entries {
    sst: Arc<Sst>,
    range: KeyRange,
    options: ScanOptions,
    partitions: Targets,
    blocks: Option<Targets>,
    /// The unread entries of the current data block are in one of these two cursors.
    puts: Option<Puts>,
    data: Option<Cursor>,
    /// The last key of the current data block. It is empty before the first block.
    last_key: Bytes,
    key_buffer: Vec<u8>,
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
        Ok(Entries {
            sst,
            range,
            options,
            partitions,
            blocks: None,
            puts: None,
            data: None,
            last_key: Bytes::new(),
            key_buffer: Vec::new(),
            readahead,
        })
    }

    pub(in crate::lsm) fn next(&mut self) -> Result<Option<Entry>> {
        let ScanOptions { direction, since, .. } = self.options;
        loop {
            let entry = self.visit_puts(None, |_, _| false);
            let entry = entry.or_else(|| self.data.as_mut()?.next(direction, since));
            if entry.is_some() || !self.open_next_block()? {
                return Ok(entry);
            }
        }
    }

    /// Continues a forward scan of all entries. See [`Cursor::visit`].
    pub(in crate::lsm) fn visit(
        &mut self,
        end: &[u8],
        visitor: &mut Visitor<'_>,
    ) -> Result<Option<Entry>> {
        loop {
            let end = Some(end).filter(|end| self.last_key >= *end);
            let entry = self.visit_puts(end, &mut *visitor);
            let entry =
                entry.or_else(|| self.data.as_mut()?.visit(end, &mut self.key_buffer, visitor));
            if entry.is_some() || !self.open_next_block()? {
                return Ok(entry);
            }
        }
    }

    /// Calls [`Puts::visit`]. After the last put, leaves the rest of the block to `data`.
    #[inline]
    fn visit_puts(
        &mut self,
        end: Option<&[u8]>,
        visitor: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Option<Entry> {
        let entry = self.puts.as_mut()?.visit(end, &mut self.key_buffer, visitor);
        if entry.is_none() {
            self.data = self.puts.take().and_then(Puts::remainder);
        }
        entry
    }

    /// Moves to the next data block. Returns false if there is none.
    fn open_next_block(&mut self) -> Result<bool> {
        let ScanOptions { direction, since, .. } = self.options;
        let is_first = self.last_key.is_empty();
        let Some(block) = self.next_data_block()? else { return Ok(false) };

        // Each entry's position depends on the previous entry, so a scan of a cached block would
        // wait for one CPU cache miss after another.
        if !is_first && self.options.uses_cache() {
            cpu_cache::prefetch_block(&block);
        }

        let block = SortedBlock::new(block);
        self.data = None;
        if is_first {
            self.data.insert(block.cursor()).seek_data(&self.range, direction);
        } else if direction == Direction::Forward && since == 0 {
            self.puts = Some(block.puts());
        } else {
            self.data = Some(block.cursor());
        }
        Ok(true)
    }

    fn next_data_block(&mut self) -> Result<Option<Bytes>> {
        loop {
            let blocks = self.blocks.as_mut();
            let Some(target) = blocks.and_then(|blocks| blocks.next(&self.range, self.options))
            else {
                match self.partitions.next(&self.range, self.options) {
                    Some(partition) => self.open_partition(&partition)?,
                    None => return Ok(None),
                }
                continue;
            };

            let [data] = self.sst.handles(&target.value)?;
            match self.readahead.block(&self.sst, data, self.options) {
                Ok(block) => {
                    self.last_key = target.key.user_key.into();
                    return Ok(Some(block));
                }
                Err(error) => self.on_unreadable(&target, error)?,
            }
        }
    }

    fn open_partition(&mut self, partition: &Entry) -> Result<()> {
        self.blocks = None;
        let [index] = self.sst.handles(&partition.value)?;
        let index = if self.options.uses_cache() {
            self.sst.cached_index(index)
        } else {
            self.sst.read_block(index, self.options.class)
        };
        let index = match index {
            Ok(index) => SortedBlock::new(index),
            Err(error) => return self.on_unreadable(partition, error),
        };
        self.blocks = Some(Targets::new(index, &self.range, self.options.direction));
        Ok(())
    }

    /// Reports the block that the index entry `target` points to. The scan continues if the block
    /// only borders on its range.
    fn on_unreadable(&self, target: &Entry, error: Error) -> Result<()> {
        if matches!(error, Error::NotInMemory) {
            return Err(error);
        }

        let levels = self.blocks.iter().chain([&self.partitions]);
        let indexes: Vec<_> = levels.map(|targets| targets.cursor.block()).collect();
        let keys = keys_around(&target.key.user_key, &indexes);

        let is_needed = keys.overlaps(&self.range);
        let error = self.sst.report(keys, error);
        if is_needed || !error.is_corrupt_data() { Err(error) } else { Ok(()) }
    }
}

/// The unvisited entries of an index.
struct Targets {
    cursor: Cursor,
    is_past_range: bool,
}

impl Targets {
    fn new(index: SortedBlock, range: &KeyRange, direction: Direction) -> Targets {
        let mut cursor = index.cursor();
        cursor.seek_index(range, direction);
        Targets { cursor, is_past_range: false }
    }

    /// Returns the next index entry whose target may hold entries for the scan.
    fn next(&mut self, range: &KeyRange, options: ScanOptions) -> Option<Entry> {
        while !self.is_past_range {
            let target = self.cursor.next(options.direction, 0)?;
            let last_key = &target.key.user_key[..];
            match options.direction {
                Direction::Forward if last_key >= &range.end[..] => self.is_past_range = true,
                Direction::Backward if last_key < &range.start[..] => return None,
                _ => {}
            }
            if target.key.seqno >= options.since {
                return Some(target);
            }
        }
        None
    }
}
