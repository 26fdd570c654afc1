//! The I/O of an SST. A read tries the page cache first. All I/O that reaches the disk passes the
//! pacer, and background work keeps cold data out of the page cache.

use std::{io, ops::Range, sync::Arc};

use runtime::{File, fs::Cached, pool};
use types::Bytes;

use super::{Sst, block::Handle};
use crate::{
    Error, Pacer, Result,
    lsm::table::read_error,
    may_wait,
    pacer::{CHUNK_BYTES_MAX, Class, SLOT_BYTES, Slots},
    prefetch,
};

/// Determines where a block is cached.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockKind {
    Footer,
    /// An index or a filter shard.
    Index,
    Data,
}

/// A block that a prefetch has not found in memory.
pub(crate) struct Miss {
    sst: Arc<Sst>,
    handle: Handle,
    kind: BlockKind,
}

impl Sst {
    /// Keeps the whole file in memory. If that fails, a later read reports the cause.
    pub(in crate::lsm) fn pin(&mut self) {
        let read = || {
            let file = self.caches.descriptors.with_spare(|fs| fs.open_existing(&self.path))?;
            let mut bytes = vec![0; self.file_bytes.min(file.len()?) as usize];
            file.read_exact_at(&mut bytes, 0).map(|()| bytes)
        };
        match read() {
            Ok(bytes) => self.pinned = bytes.into(),
            Err(error) => tracing::warn!(path = %self.path.display(), %error, "cannot read SST"),
        }
    }

    pub(in crate::lsm) fn pinned(&self) -> &[u8] {
        &self.pinned
    }

    /// Reads a block without the block caches.
    pub(super) fn read_block(&self, handle: Handle, class: Class) -> Result<Bytes> {
        let mut stored = vec![0; handle.len as usize];
        let cached = self.read_cached(&mut stored, handle.offset, class)?;
        if cached != Cached::Hit {
            self.read_disk(&mut stored, class, cached, handle.len.into(), |_| handle.range())?;
        }
        self.unpack(stored, handle.offset)
    }

    /// Reads from memory if possible.
    pub(super) fn read_cached(
        &self,
        bytes: &mut [u8],
        offset: u64,
        class: Class,
    ) -> Result<Cached> {
        if class == Class::Scrub {
            return Ok(Cached::Miss);
        }
        if let Some(pinned) = self.pinned.get(offset as usize..offset as usize + bytes.len()) {
            bytes.copy_from_slice(pinned);
            return Ok(Cached::Hit);
        }

        // Opening a file may read its inode from disk.
        let file = if may_wait(self.cf) {
            self.file()?
        } else {
            self.caches.descriptors.get_if_open(self.identity.id).ok_or(Error::NotInMemory)?
        };
        if !self.caches.nowait_reads {
            return Ok(Cached::Unknown);
        }

        // A read that a miss starts would bypass admission control and the pacer. Requests only
        // risk that while they rarely miss. Background work spares the page cache when they do.
        if file.miss_starts_read() {
            let is_request = class.effective() == Class::Request;
            match (is_request, self.caches.pacer.is_short_of_memory()) {
                (true, false) => {}
                (true, true) | (false, false) => return Ok(Cached::Unknown),
                (false, true) => return Ok(Cached::Miss),
            }
        }
        Ok(file.read_cached(bytes, offset))
    }

    /// Reads from disk after [`read_cached`](Sst::read_cached) has returned `cached`. `select` gets
    /// the part of `wanted_bytes` that the pacer grants, and returns the range to read into
    /// `buffer`. Returns the start of that range.
    pub(super) fn read_disk(
        &self,
        buffer: &mut Vec<u8>,
        class: Class,
        cached: Cached,
        wanted_bytes: u64,
        select: impl FnOnce(u64) -> Range<u64>,
    ) -> Result<u64> {
        if !may_wait(self.cf) {
            return Err(Error::NotInMemory);
        }

        let class = class.effective();
        let pacer = &self.caches.pacer;
        let read = || {
            let file = self.file()?;
            let mut slots = pacer.acquire(class, wanted_bytes.div_ceil(SLOT_BYTES));
            let Range { start, end } = select(wanted_bytes.min(slots.count * SLOT_BYTES));
            buffer.resize((end - start) as usize, 0);
            buffer.shrink_to_fit();
            slots.count_read(end - start);

            let read = if class != Class::Request && cached == Cached::Miss {
                file.read_direct(buffer, start)
            } else {
                file.read_exact_at(buffer, start)
            };
            read.map(|()| start).map_err(|error| read_error(&self.path, error))
        };

        // A read that probably hits the page cache keeps its CPU slot.
        if cached == Cached::Unknown && !pacer.is_slow() {
            return read();
        }
        pool::wait_for_disk(read).ok_or(Error::Interrupted)?
    }

    /// Tells a prefetch about a block that has failed with `error`. A large block is left to the
    /// real read, because a batch of them would not fit in the cache.
    pub(super) fn note_miss(self: &Arc<Sst>, handle: Handle, kind: BlockKind, error: &Error) {
        let is_small = u64::from(handle.len) <= 2 * SLOT_BYTES;
        if matches!(error, Error::NotInMemory) && is_small && runtime::blocking::is_probing() {
            prefetch::record(Miss { sst: Arc::clone(self), handle, kind });
        }
    }

    fn file(&self) -> Result<Arc<dyn File>> {
        let file = self.caches.descriptors.get(self.identity.id, &self.path);
        file.map_err(|error| read_error(&self.path, error))
    }
}

impl Miss {
    /// Reads blocks of one engine into their caches, with as many in flight as the pacer allows.
    pub(crate) fn fetch_all(mut misses: Vec<Miss>) -> Result<()> {
        misses.sort_unstable_by_key(Miss::key);
        misses.dedup_by_key(|miss| miss.key());

        let mut rest = &misses[..];
        while let Some(first) = rest.first() {
            let blocks = pool::wait_for_disk(|| {
                let slots =
                    first.sst.caches.pacer.acquire(Class::Request.effective(), rest.len() as u64);
                Miss::read_together(&rest[..slots.count as usize], slots)
            });
            for stored in blocks.ok_or(Error::Interrupted)?? {
                rest.split_off_first().expect("each block should have a miss").cache(stored)?;
            }
        }
        Ok(())
    }

    /// Has the kernel start all reads, and then waits for each. That needs no further threads.
    fn read_together(misses: &[Miss], mut slots: Slots<'_>) -> Result<Vec<Vec<u8>>> {
        let is_adjacent = |a: &Miss, b: &Miss| (a.sst.identity.id, a.handle.range().end) == b.key();
        for run in misses.chunk_by(is_adjacent) {
            let len = run.iter().map(|miss| u64::from(miss.handle.len)).sum();
            run[0].sst.file()?.prefetch(run[0].handle.offset, len);
            slots.count_read(len);
        }

        let read = |Miss { sst, handle, .. }: &Miss| {
            let mut stored = vec![0; handle.len as usize];
            let read = sst.file()?.read_exact_at(&mut stored, handle.offset);
            read.map(|()| stored).map_err(|error| read_error(&sst.path, error))
        };
        misses.iter().map(read).collect()
    }

    fn cache(&self, stored: Vec<u8>) -> Result<()> {
        let Miss { sst, handle, kind } = self;
        let block = sst.unpack(stored, handle.offset)?;
        match kind {
            BlockKind::Footer => {
                let footer = sst.decode_footer(&block)?;
                sst.footer.get_or_init(|| footer);
            }
            BlockKind::Index => {
                sst.caches.reclaim_for_indexes();
                sst.caches.indexes.insert(self.key(), block);
            }
            BlockKind::Data => sst.caches.blocks.insert(self.key(), block),
        }
        Ok(())
    }

    fn key(&self) -> (u64, u64) {
        (self.sst.identity.id, self.handle.offset)
    }
}

/// The file of a new SST. Each write reaches the disk at once. Otherwise the whole SST would reach
/// it in the final fsync, and reads and the Raft log's fsyncs would have to wait.
pub(in crate::lsm) struct PacedFile {
    file: Arc<dyn File>,
    pacer: Arc<Pacer>,
    class: Class,
    len: u64,
    /// Whether to keep the file out of the page cache.
    is_cold: bool,
}

impl PacedFile {
    pub(in crate::lsm) fn new(
        file: Arc<dyn File>,
        pacer: Arc<Pacer>,
        class: Class,
        is_cold: bool,
    ) -> PacedFile {
        PacedFile { file, pacer, class, len: 0, is_cold }
    }

    /// Moves all whole slots from `buffer` to the file, so that no page is written twice.
    pub(super) fn drain(&mut self, buffer: &mut Vec<u8>) -> io::Result<()> {
        let mut rest = &buffer[..];
        while rest.len() as u64 >= SLOT_BYTES {
            let wanted = CHUNK_BYTES_MAX.min(rest.len() as u64) / SLOT_BYTES;
            let slots = self.pacer.acquire(self.class.effective(), wanted);
            let chunk;
            (chunk, rest) = rest.split_at((slots.count * SLOT_BYTES) as usize);
            self.file.write_all_at(chunk, self.len)?;
            self.file.finish_writeback()?;
            self.len += chunk.len() as u64;
        }
        buffer.drain(..buffer.len() - rest.len());

        if self.is_cold {
            self.file.evict_from(0);
        }
        Ok(())
    }

    /// Writes all of `buffer`, and returns the file.
    pub(super) fn finish(mut self, buffer: &mut Vec<u8>) -> io::Result<Arc<dyn File>> {
        self.drain(buffer)?;
        self.file.write_all_at(buffer, self.len)?;
        Ok(self.file)
    }
}
