//! Divides `memory.limit` among the components of a store or scheduler. Every cache, buffer and
//! queue that can grow has a row in the table of consumers at the end of this file.
//!
//! The *steady* consumers are full under ordinary load, and add up to at most the limit. The
//! *burst* consumers are usually empty, so they are bounded but take nothing from the caches.

use types::limits;

use super::{ByteSize, Config, MemorySettings};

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

/// The bounds of the admission queue: 4,096 to 131,072 requests of about 2 KiB.
const ADMISSION_QUEUE_MIN: ByteSize = ByteSize::mib(8);
const ADMISSION_QUEUE_MAX: ByteSize = ByteSize::mib(256);

/// The bounds of [`MemorySettings::disk_threads`], and the part of the limit that affords one.
const DISK_THREADS_MIN: u64 = 32;
const DISK_THREADS_MAX: u64 = 128;
const LIMIT_PER_DISK_THREAD: ByteSize = ByteSize::mib(4);

/// The memory for the response to a request for a whole region: 144 MiB of data, 128 bytes for each
/// of 1,440,000 keys, and a margin for a late split.
const REGION_RESPONSE: ByteSize = ByteSize::mib(384);

/// A scheduler admits one HTTP watcher per this much of its limit. A watcher needs almost twice as
/// much, but the default limit is only a quarter of the machine's memory.
const LIMIT_PER_HTTP_WATCHER: ByteSize = ByteSize(32 << 10);
const HTTP_WATCHERS_MAX: u64 = 16_384;

/// The buffers of an etcd watch stream whose client has stopped reading.
const ETCD_STREAM: ByteSize = ByteSize(128 << 10);

/// The maximum number of etcd watch streams of a scheduler. A TiDB server opens about ten.
const ETCD_STREAMS_MAX: u64 = 4096;

impl Config {
    /// Returns the most memory that one response may use. A configured quota also limits each
    /// response.
    pub fn response_memory_max(&self) -> ByteSize {
        match self.server.end_point_memory_quota {
            ByteSize(0) => self.memory.largest_response(),
            quota => quota,
        }
    }
}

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

    /// Returns the memory for small requests that wait for admission. This memory is only used when
    /// the store is overloaded.
    pub fn admission_queue(&self) -> ByteSize {
        self.limit.share(1, 32).clamp(ADMISSION_QUEUE_MIN, ADMISSION_QUEUE_MAX)
    }

    /// Returns the number of short reads that may wait for the disk at once. Each has a thread.
    pub fn disk_threads(&self) -> usize {
        (self.limit.0 / LIMIT_PER_DISK_THREAD.0).clamp(DISK_THREADS_MIN, DISK_THREADS_MAX) as usize
    }

    /// Returns the quota for responses that are being built or sent.
    pub fn responses(&self) -> ByteSize {
        self.sixteenths(4).max(RESPONSES_MIN)
    }

    fn largest_response(&self) -> ByteSize {
        let available = self.limit.0.saturating_sub(PROCESS_BASELINE.0 + THREAD_PAGES.0);
        REGION_RESPONSE.min(ByteSize(available)).max(self.responses())
    }

    /// Returns the total size of the flow control windows of incoming snapshots.
    pub fn snapshot_windows(&self) -> ByteSize {
        let useful = limits::GRPC_BULK_WINDOWS_MAX as u64 * limits::GRPC_BULK_WINDOW_BYTES_MAX;
        self.limit.share(1, 16).min(ByteSize(useful))
    }

    /// Returns the number of watches that a scheduler's JSON API admits.
    pub fn http_watchers(&self) -> usize {
        HTTP_WATCHERS_MAX.min(self.limit.0 / LIMIT_PER_HTTP_WATCHER.0) as usize
    }

    /// Returns the number of etcd watch streams that a scheduler serves or relays.
    pub fn etcd_streams(&self) -> usize {
        ETCD_STREAMS_MAX.min(self.limit.0 / ETCD_STREAM.0) as usize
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

    /// The keys and the history of the etcd API.
    const ETCD_STATE: u64 = (32 + 16) << 20;
    /// The measured memory of an HTTP watcher without TLS.
    const HTTP_WATCHER: u64 = 60 << 10;

    /// Returns each group of consumers, with the most bytes that each consumer uses.
    fn consumers(memory: &MemorySettings) -> [(&'static str, Vec<(&'static str, u64)>); 4] {
        use limits::*;

        let process = ("Code, stacks and allocator", PROCESS_BASELINE.0 + THREAD_PAGES.0);
        let responses = ("Response quota", memory.responses().0);
        let store_steady = vec![
            process,
            ("Block and row caches", memory.caches(1).0),
            ("SST indexes and Bloom filters", memory.indexes().0),
            ("Write buffers", memory.memtables().0),
            ("Large requests", 2 * memory.requests().0 + REQUEST.0),
            responses,
            ("Raft log cache", memory.raft_log().0),
            ("Queued writes and Raft messages", memory.writes().0 + memory.messages().0),
        ];
        let store_burst = vec![
            ("Medium requests", memory.requests().0),
            ("Waiting requests", memory.backlog().0 + memory.admission_queue().0),
            (
                "Requests and responses above their share",
                (3 * memory.requests().0 + memory.responses().0) / 4,
            ),
            // Each has a stack, allocator pages and readahead buffers.
            ("Threads that wait for the disk", memory.disk_threads() as u64 * (512 << 10)),
            ("One oversized response", memory.largest_response().0),
            ("Apply backlog", memory.apply_backlog().0),
            (
                "Messages to a slow store",
                memory.messages().0.min(TRANSPORT_BYTES_WAITING_MAX as u64),
            ),
            ("Pessimistic locks", memory.pessimistic_locks().0),
            ("Snapshot windows", memory.snapshot_windows().0),
            ("Change feeds", (FEED_CACHE_BYTES + FEED_WAITS_BYTES_MAX) as u64),
        ];
        let scheduler_steady = vec![
            process,
            ("etcd keys and history", ETCD_STATE),
            ("Raft log", (SCHEDULER_LOG_BYTES_KEPT + SCHEDULER_LOG_BYTES_WAITING_MAX) as u64),
            responses,
        ];
        let encoding = HTTP_EVENT_MEMORY_BYTES_MAX * 5 / 4 + HTTP_RESERVATION_BYTES_MAX;
        let events = encoding + 2 * HTTP_WATCH_CACHE_BYTES + HTTP_WATCH_BUFFERS_BYTES;
        let scheduler_burst = vec![
            ("Responses above their share", memory.responses().0 / 4 + ETCD_STATE),
            ("Stalled etcd watch streams", memory.etcd_streams() as u64 * ETCD_STREAM.0),
            ("JSON bodies and responses", HTTP_MEMORY_BYTES_MAX as u64 * 5 / 4),
            ("HTTP watchers", memory.http_watchers() as u64 * HTTP_WATCHER),
            ("Events of HTTP watchers", events as u64),
        ];
        [
            ("Store, steady", store_steady),
            ("Store, burst", store_burst),
            ("Scheduler, steady", scheduler_steady),
            ("Scheduler, burst", scheduler_burst),
        ]
    }

    fn total(rows: &[(&str, u64)]) -> u64 {
        rows.iter().map(|(_, bytes)| bytes).sum()
    }

    #[test]
    fn steady_consumers_fit_the_limit_and_bursts_fit_the_machine() {
        for mib in [256, 512, 1024, 2048, 8192, 65536] {
            let limit = ByteSize::mib(mib);
            let [store, store_burst, scheduler, scheduler_burst] =
                consumers(&MemorySettings { limit }).map(|(_, rows)| total(&rows));
            assert!(store <= limit.0 && scheduler <= limit.0, "{limit}");

            // By default, the machine has four times the limit. A small scheduler cannot afford the
            // maximum of both kinds of watchers at once.
            assert!(store + store_burst <= 3 * limit.0, "{limit}");
            assert!(scheduler + scheduler_burst <= 3 * limit.max(ByteSize::gib(1)).0, "{limit}");
        }
    }

    #[test]
    fn manual_lists_every_consumer() {
        let columns = [512, 1024, 8192].map(|mib| {
            let mut cells = Vec::new();
            for (group, rows) in consumers(&MemorySettings { limit: ByteSize::mib(mib) }) {
                cells.push((format!("**{group}**"), total(&rows) >> 20));
                cells.extend(rows.iter().map(|&(name, bytes)| (name.to_owned(), bytes >> 20)));
            }
            cells
        });

        let mut table = String::new();
        for (row, (name, _)) in columns[0].iter().enumerate() {
            let sizes = columns.each_ref().map(|column| column[row].1.to_string());
            table += &format!("| {name} | {} |\n", sizes.join(" | "));
        }
        let manual = include_str!("../../../docs/operating/sizing.md");
        assert!(manual.contains(&table), "sizing.md should have these rows:\n{table}");
    }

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
