//! Reads several blocks at once during a scan, in either direction. The amount grows with the
//! length of the scan, so that a short scan wastes little.

use std::{ops::Range, sync::Arc};

use runtime::fs::Cached;
use types::Bytes;

use super::{Sst, block::Handle, file::BlockKind};
use crate::{
    Direction, Error, Result,
    lsm::table::ScanOptions,
    pacer::{CHUNK_BYTES_MAX, SLOT_BYTES},
};

/// The largest readahead from the page cache, where it only saves system calls.
const CACHED_BYTES_MAX: u64 = 64 << 10;

/// The smallest readahead from disk. It takes hardly longer than one block.
const DISK_BYTES_MIN: u64 = 32 << 10;

#[derive(Default)]
pub(super) struct Readahead {
    buffer: Vec<u8>,
    /// The file offset of `buffer`.
    offset: u64,
    /// The offset of the previous block.
    position: u64,
    /// The size of the blocks since the scan last skipped a part of the file.
    scanned: u64,
    /// The part of `scanned` since the last hit in the block cache.
    missed: u64,
}

impl Readahead {
    /// Returns the next data block of a scan.
    pub(super) fn block(
        &mut self,
        sst: &Arc<Sst>,
        handle: Handle,
        options: ScanOptions,
    ) -> Result<Bytes> {
        // Neighbouring data blocks may have an index between them.
        let len = u64::from(handle.len);
        if handle.offset.abs_diff(self.position) > len + SLOT_BYTES {
            self.scanned = 0;
        }

        let mut missed = 0;
        let mut read = || {
            missed = self.missed.min(self.scanned) + len;
            self.read(sst, handle, options)
        };
        let block = if options.uses_cache() {
            let block = sst.caches.blocks.get_or_read((sst.identity.id, handle.offset), read);
            block.inspect_err(|error| sst.note_miss(handle, BlockKind::Data, error))
        } else {
            read()
        };

        self.position = handle.offset;
        self.scanned += len;
        self.missed = missed;
        block
    }

    fn read(&mut self, sst: &Sst, handle: Handle, options: ScanOptions) -> Result<Bytes> {
        let Range { start, end } = handle.range();
        if start < self.offset || end > self.offset + self.buffer.len() as u64 {
            if self.scanned == 0 {
                return sst.read_block(handle, options.class);
            }

            match self.fill(sst, handle, options).inspect_err(|_| self.buffer.clear()) {
                // The fault may be in another block.
                Err(Error::Corrupt { .. } | Error::Io { .. }) => {
                    return sst.read_block(handle, options.class);
                }
                filled => filled?,
            }
        }

        let stored = if self.buffer.len() == handle.len as usize {
            std::mem::take(&mut self.buffer)
        } else {
            self.buffer[(start - self.offset) as usize..][..handle.len as usize].to_vec()
        };
        sst.unpack(stored, start)
    }

    /// Reads a block into the buffer, along with the blocks that the scan is likely to need next.
    fn fill(&mut self, sst: &Sst, handle: Handle, options: ScanOptions) -> Result<()> {
        let len = u64::from(handle.len);
        let Range { start, end } = handle.range();
        let window = |bytes: u64| match options.direction {
            Direction::Forward => start..(start + bytes.max(len)).min(sst.file_bytes),
            Direction::Backward => end.saturating_sub(bytes.max(len))..end,
        };

        // The page cache may hold the block without its neighbours.
        let ahead = (self.missed / 2).min(CACHED_BYTES_MAX);
        let with_neighbours = (ahead >= 2 * len).then(|| window(len + ahead));
        let mut cached = Cached::Miss;
        for range in with_neighbours.into_iter().chain([handle.range()]) {
            self.buffer.resize((range.end - range.start) as usize, 0);
            self.offset = range.start;
            cached = sst.read_cached(&mut self.buffer, range.start, options.class)?;
            if cached == Cached::Hit {
                return Ok(());
            }
        }

        let wanted = (2 * self.scanned).clamp(DISK_BYTES_MIN, CHUNK_BYTES_MAX).max(len);
        self.offset = sst.read_disk(&mut self.buffer, options.class, cached, wanted, window)?;
        Ok(())
    }
}
