//! What `memory.limit` is for. Whatever can grow has its share, and together with what lies between they are all of it.

use types::limits;

use super::{ByteSize, MemorySettings};

/// What a process takes beside all that is counted: code, threads, connections, what it knows of its regions.
const PROGRAM: ByteSize = ByteSize::mib(72);

/// The largest request while it is carried out: as it came, as changes, and as an entry of the log.
const REQUEST: ByteSize = ByteSize(3 * limits::ENTRY_BYTES_MAX as u64);

/// What the allocator keeps for all threads in pages that are partly used, whatever the limit.
const THREAD_PAGES: ByteSize = ByteSize::mib(16);

/// Larger tables than these would not make anything faster either.
const TABLE_MAX: ByteSize = ByteSize::mib(64);

/// With less memory there is one merge at a time.
const MERGES_ALONE_BELOW: ByteSize = ByteSize::gib(2);

/// More of these do not make anything faster.
const ROW_CACHE_MAX: ByteSize = ByteSize::mib(64);
const RAFT_LOG_MAX: ByteSize = ByteSize::mib(32);
const REQUESTS_MAX: ByteSize = ByteSize::mib(64);

/// What the cache of rows leaves to that of blocks, unless that is more than half.
const BLOCK_CACHE_KEPT: ByteSize = ByteSize::mib(8);

/// Whatever can be stored can be read, also where there is little memory.
const ANSWERS_MIN: ByteSize = ByteSize(2 * limits::VALUE_BYTES_MAX as u64);

/// The smallest store lets about a hundred large calls wait.
const BACKLOG_MIN: ByteSize = ByteSize::mib(24);

impl MemorySettings {
    /// Bytes of the engine's cache of blocks, in a process with so many `stores` of this limit.
    pub fn block_cache(&self, stores: usize) -> ByteSize {
        ByteSize(self.caches(stores).0 - self.row_cache(stores).0)
    }

    /// Bytes of keys and values that were read lately. They come first: the page cache has blocks, too.
    pub fn row_cache(&self, stores: usize) -> ByteSize {
        let caches = self.caches(stores);
        let beside_blocks = ByteSize(caches.0.saturating_sub(BLOCK_CACHE_KEPT.0));
        beside_blocks.max(caches.share(1, 2)).min(ROW_CACHE_MAX)
    }

    /// Bytes of both caches: what requests and the allocator leave of 6/16. Stores of one process divide its caches, because
    /// the program and the allocator are there only once.
    fn caches(&self, stores: usize) -> ByteSize {
        let stores = stores.max(1) as u64;
        let process = MemorySettings { limit: ByteSize(self.limit.0 * stores) };
        let others = 2 * stores * self.requests().0 + THREAD_PAGES.0;
        let left = ByteSize(process.sixteenths(6).0.saturating_sub(others));
        left.max(process.sixteenths(3).share(1, 2)).share(1, stores)
    }

    /// Bytes of the engine's memtables at most.
    pub fn memtables(&self) -> ByteSize {
        self.sixteenths(3)
    }

    /// Bytes of large requests, from before they are read until they are answered. One of any size may come. As much again
    /// is set aside for their decoded form.
    pub fn requests(&self) -> ByteSize {
        self.sixteenths(1).min(REQUESTS_MAX)
    }

    /// Bytes of unary calls that wait for the memory of requests. Only an overloaded store has any.
    pub fn backlog(&self) -> ByteSize {
        self.sixteenths(2).max(BACKLOG_MIN)
    }

    /// Bytes of answers, from when they are made until they have left.
    pub fn answers(&self) -> ByteSize {
        self.sixteenths(4).max(ANSWERS_MIN)
    }

    /// Bytes of the newest entries of the Raft log.
    pub fn raft_log(&self) -> ByteSize {
        self.sixteenths(1).min(RAFT_LOG_MAX)
    }

    /// Bytes of writes that wait for the log. One of any size may.
    pub fn writes(&self) -> ByteSize {
        self.sixteenths(1).min(ByteSize(limits::WRITE_BYTES_WAITING_MAX as u64))
    }

    /// Bytes of other stores' messages that wait to be read. One of any size may.
    pub fn messages(&self) -> ByteSize {
        self.sixteenths(1).min(ByteSize(limits::RAFT_BYTES_WAITING_MAX as u64))
    }

    /// Bytes of a table, for a store that is new. What others have written stays as large as it is.
    pub fn table(&self) -> ByteSize {
        self.limit.share(1, 16).min(TABLE_MAX)
    }

    /// Bytes that merges take. Each holds on to the table that it writes, and to blocks of all that it reads.
    fn merging(&self) -> u64 {
        2 * self.table().0 * self.merges() as u64
    }

    /// How many merges there are at a time.
    pub fn merges(&self) -> usize {
        if self.limit < MERGES_ALONE_BELOW { 1 } else { 2 }
    }

    fn sixteenths(&self, parts: u64) -> ByteSize {
        // An allocator gives back whole pages, and keeps those of which something is in use.
        let alone = PROGRAM.0 + REQUEST.0 + self.merging();
        let shared = self.limit.0.saturating_sub(alone) / 8 * 7;
        // A limit that is not much more than the program needs still leaves a third of itself.
        let shared = shared.max(self.limit.0 / 3);
        ByteSize(shared).share(parts, 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_and_all_that_grows_fit_into_the_limit() {
        for (mib, stores) in [(256, 1), (1024, 1), (8192, 1), (512, 3), (1024, 3), (8192, 5)] {
            let memory = MemorySettings { limit: ByteSize::mib(mib).share(1, stores as u64) };
            let shares = [
                memory.block_cache(stores),
                memory.row_cache(stores),
                memory.memtables(),
                ByteSize(2 * memory.requests().0),
                memory.answers(),
                memory.raft_log(),
                memory.writes(),
                memory.messages(),
            ];
            let store =
                REQUEST.0 + memory.merging() + shares.iter().map(|share| share.0).sum::<u64>();
            let all = PROGRAM.0 + stores as u64 * store;
            assert!(all <= mib << 20, "{all} bytes of {mib} MiB");
            let least = ByteSize::mib(4).share(1, stores as u64);
            assert!(shares.iter().all(|share| least <= *share), "{shares:?} of {mib} MiB");
        }
        let of_dev = MemorySettings { limit: ByteSize::mib(512) };
        assert!(ByteSize::mib(48) <= of_dev.row_cache(1), "gets depend on it");
        let one_of_three = MemorySettings { limit: of_dev.limit.share(1, 3) };
        assert!(ByteSize::mib(16) <= one_of_three.row_cache(3));
        let small = MemorySettings { limit: ByteSize::mib(48) };
        assert_eq!((small.block_cache(1), small.answers()), (ByteSize(768 << 10), ANSWERS_MIN));
    }
}
