//! Divides `memory.limit` among the components of a store. Every cache, buffer and queue that can
//! grow gets a share. The shares plus the fixed overhead add up to the limit.

use types::limits;

use super::{ByteSize, MemorySettings};

/// The baseline memory of a process outside any quota: code, thread stacks, connections and region
/// metadata.
const PROCESS_BASELINE: ByteSize = ByteSize::mib(72);

/// The memory needed to execute the largest possible request. The request is held in three copies:
/// as received, as a list of modifications, and as a Raft log entry.
const REQUEST: ByteSize = ByteSize(3 * limits::ENTRY_BYTES_MAX as u64);

/// The memory that the allocator holds in partly used per-thread pages. This overhead does not
/// depend on `memory.limit`.
const THREAD_PAGES: ByteSize = ByteSize::mib(16);

/// The maximum SST size. A compaction step rewrites several SSTs, and must remain short.
const SST_SIZE_MAX: ByteSize = ByteSize::mib(512);

/// Below this memory limit, a machine with few CPUs runs one compaction at a time.
const SINGLE_COMPACTION_BELOW: ByteSize = ByteSize::gib(2);

/// Caps on the individual shares. Larger values do not improve performance.
const ROW_CACHE_MAX: ByteSize = ByteSize::mib(64);
const RAFT_LOG_MAX: ByteSize = ByteSize::mib(32);
const APPLY_BACKLOG_MAX: ByteSize = ByteSize::mib(128);
const REQUESTS_MAX: ByteSize = ByteSize::mib(64);

/// The part of the cache budget that is reserved for the block cache before the row cache is sized.
/// At most half of the cache budget is reserved.
const BLOCK_CACHE_RESERVED: ByteSize = ByteSize::mib(8);

/// The minimum response quota. It ensures that the largest value can be read even with a small
/// `memory.limit`.
const RESPONSES_MIN: ByteSize = ByteSize(2 * limits::VALUE_BYTES_MAX as u64);

/// The minimum size of the request backlog, enough for about a hundred large requests to wait.
const BACKLOG_MIN: ByteSize = ByteSize::mib(24);

impl MemorySettings {
    /// Returns the size of the engine's block cache. `stores` is the number of stores in the
    /// process, and `self.limit` is the limit of each store.
    pub fn block_cache(&self, stores: usize) -> ByteSize {
        ByteSize(self.caches(stores).0 - self.row_cache(stores).0)
    }

    /// Returns the size of the row cache, which holds recently read key-value pairs. The row cache
    /// gets its memory before the block cache does, because the OS page cache also holds blocks.
    pub fn row_cache(&self, stores: usize) -> ByteSize {
        let caches = self.caches(stores);
        let beside_blocks = ByteSize(caches.0.saturating_sub(BLOCK_CACHE_RESERVED.0));
        beside_blocks.max(caches.share(1, 2)).min(ROW_CACHE_MAX)
    }

    /// Returns the combined size of the block cache and the row cache: 6/16 of the budget, minus
    /// the request quotas and allocator overhead. The size is computed for the entire process and
    /// then divided among the stores, because the baseline and allocator overhead exist only once
    /// per process.
    fn caches(&self, stores: usize) -> ByteSize {
        let stores = stores.max(1) as u64;
        let process = MemorySettings { limit: ByteSize(self.limit.0 * stores) };
        let others = 2 * stores * self.requests().0 + THREAD_PAGES.0;
        let remaining = ByteSize(process.sixteenths(6).0.saturating_sub(others));
        remaining.max(process.sixteenths(3).share(1, 2)).share(1, stores)
    }

    /// Returns the maximum total size of the engine's memtables.
    pub fn memtables(&self) -> ByteSize {
        self.sixteenths(3)
    }

    /// Returns the memory quota for large requests. The server reserves quota before it reads a
    /// request, and releases it when the response is ready. A single request may exceed the quota.
    /// The total memory budget counts this quota twice, to cover decoded requests.
    pub fn requests(&self) -> ByteSize {
        self.sixteenths(1).min(REQUESTS_MAX)
    }

    /// Returns the memory for unary calls that are waiting for the request quota. This memory is
    /// only used when the store is overloaded.
    pub fn backlog(&self) -> ByteSize {
        self.sixteenths(2).max(BACKLOG_MIN)
    }

    /// Returns the quota for responses that are being built or sent.
    pub fn responses(&self) -> ByteSize {
        self.sixteenths(4).max(RESPONSES_MIN)
    }

    /// The former name of [`Self::responses`].
    #[deprecated(note = "renamed to `responses`")]
    pub fn answers(&self) -> ByteSize {
        self.responses()
    }

    /// Returns the size of the cache of recent Raft log entries.
    pub fn raft_log(&self) -> ByteSize {
        self.sixteenths(1).min(RAFT_LOG_MAX)
    }

    /// Returns the quota for writes that are waiting for the Raft log. A single write may exceed
    /// the quota.
    pub fn writes(&self) -> ByteSize {
        self.sixteenths(1).min(ByteSize(limits::WRITE_BYTES_WAITING_MAX as u64))
    }

    /// Returns the quota for queued Raft messages from other stores. A single message may exceed
    /// the quota.
    pub fn messages(&self) -> ByteSize {
        self.sixteenths(1).min(ByteSize(limits::RAFT_BYTES_WAITING_MAX as u64))
    }

    /// Returns the quota for committed entries that wait in memory for the applier. These are the
    /// most recent entries, so they usually share their memory with the Raft log's cache.
    pub fn apply_backlog(&self) -> ByteSize {
        self.sixteenths(1).clamp(ByteSize(limits::ENTRY_BYTES_MAX as u64), APPLY_BACKLOG_MAX)
    }

    /// Returns the most memory that pessimistic locks may use.
    pub fn pessimistic_locks(&self) -> ByteSize {
        self.limit.share(1, 64)
    }

    /// Returns the largest target size for new SSTs. Existing files keep their size.
    pub fn table(&self) -> ByteSize {
        self.limit.share(1, 16).min(SST_SIZE_MAX)
    }

    /// Returns the memory for the indexes, Bloom filters and summaries of SSTs.
    pub fn indexes(&self) -> ByteSize {
        self.limit.share(1, 8)
    }

    /// Returns the default number of compaction threads on a machine with few CPUs.
    pub fn compactions(&self) -> usize {
        if self.limit < SINGLE_COMPACTION_BELOW { 1 } else { 2 }
    }

    /// The former name of [`Self::compactions`].
    #[deprecated(note = "renamed to `compactions`")]
    pub fn merges(&self) -> usize {
        self.compactions()
    }

    fn sixteenths(&self, parts: u64) -> ByteSize {
        // Reserve 1/8 for fragmentation, because the allocator cannot release a partly used page.
        let fixed = PROCESS_BASELINE.0 + REQUEST.0 + self.indexes().0;
        let shared = self.limit.0.saturating_sub(fixed) / 8 * 7;
        // Distribute at least a third of the limit, even if it barely covers the fixed overhead.
        let shared = shared.max(self.limit.0 / 3);
        ByteSize(shared).share(parts, 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_overhead_fit_within_limit() {
        for (mib, stores) in [(256, 1), (1024, 1), (8192, 1), (512, 3), (1024, 3), (8192, 5)] {
            let memory = MemorySettings { limit: ByteSize::mib(mib).share(1, stores as u64) };
            let shares = [
                memory.block_cache(stores),
                memory.row_cache(stores),
                memory.memtables(),
                ByteSize(2 * memory.requests().0),
                memory.responses(),
                memory.raft_log(),
                memory.writes(),
                memory.messages(),
            ];

            let store =
                REQUEST.0 + memory.indexes().0 + shares.iter().map(|share| share.0).sum::<u64>();
            let all = PROCESS_BASELINE.0 + stores as u64 * store;
            assert!(all <= mib << 20, "shares total {all} bytes, which exceeds {mib} MiB");
            let least = ByteSize::mib(4).share(1, stores as u64);
            assert!(
                shares.iter().all(|share| *share >= least),
                "a share is too small with a limit of {mib} MiB: {shares:?}"
            );
        }

        let dev = MemorySettings { limit: ByteSize::mib(512) };
        assert!(
            dev.row_cache(1) >= ByteSize::mib(48),
            "row cache is too small for fast point reads"
        );

        let one_of_three = MemorySettings { limit: dev.limit.share(1, 3) };
        assert!(one_of_three.row_cache(3) >= ByteSize::mib(16));

        let small = MemorySettings { limit: ByteSize::mib(48) };
        assert_eq!((small.block_cache(1), small.responses()), (ByteSize(768 << 10), RESPONSES_MIN));
    }
}
