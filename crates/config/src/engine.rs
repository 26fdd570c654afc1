//! Sizes the engine's compaction threads, write buffer and SSTs.
//!
//! The defaults grow with the CPUs and the memory of a store. A configured value that does not fit
//! in `memory.limit` is lowered rather than rejected, because it may come from a TiKV file that was
//! written for a larger budget.

use crate::{ByteSize, Config};

/// The process baseline covers this many compaction threads. Each further thread takes its memory
/// from the memtables' share.
const BASELINE_THREADS: u64 = 2;
const THREAD_MEMORY: ByteSize = ByteSize::mib(4);

/// The limits of the default thread count. A store has one apply thread, which bounds the rate at
/// which work for compactions arrives.
const DEFAULT_THREADS_MAX: u64 = 8;
const LIMIT_PER_DEFAULT_THREAD: ByteSize = ByteSize::mib(512);

/// The default write buffer. It stays small, because most steps of a lookup in a large memtable miss
/// the CPU caches.
const DEFAULT_BUFFER_PER_CPU: ByteSize = ByteSize::mib(8);
const DEFAULT_BUFFER_MIN: ByteSize = ByteSize::mib(32);
const DEFAULT_BUFFER_MAX: ByteSize = ByteSize::mib(128);

/// The largest default SST size. A terabyte then has about 8,000 SSTs.
const DEFAULT_SST_MAX: ByteSize = ByteSize::mib(128);

/// The write buffer is limited to 1/64 of the disk, because a flush must find space for it.
const BUFFERS_PER_DISK: u64 = 64;
const DISK_SHARE_MIN: ByteSize = ByteSize::mib(1);

/// The effective sizes of one store's engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EngineResources {
    /// The number of compaction threads.
    pub compaction_threads: usize,
    /// The size at which the write buffer is flushed.
    pub write_buffer: ByteSize,
    /// The target size of an SST.
    pub sst: ByteSize,
}

impl EngineResources {
    /// Lowers the sizes for a disk of `capacity` bytes. A capacity of 0 means unknown.
    pub fn for_disk(mut self, capacity: u64) -> EngineResources {
        if capacity > 0 {
            let share = ByteSize(capacity / BUFFERS_PER_DISK).max(DISK_SHARE_MIN);
            self.write_buffer = self.write_buffer.min(share);
            // A compaction needs temporary space for a few SSTs.
            self.sst = self.sst.min(ByteSize(2 * share.0));
        }
        self
    }
}

impl Config {
    /// Returns the engine sizes for the configuration of one store ([`Config::of_store`]). The stores
    /// of a process share its `cpus`.
    pub fn engine_resources(&self, cpus: usize) -> EngineResources {
        let cpus = (cpus / self.node.stores.max(1)) as u64;
        let threads = self.compaction_threads(cpus);
        let write_buffer = self.write_buffer(cpus, threads);
        let sst = match self.storage.sst_size {
            ByteSize(0) => ByteSize(2 * write_buffer.0).min(DEFAULT_SST_MAX),
            configured => configured,
        };
        EngineResources {
            compaction_threads: threads as usize,
            write_buffer,
            sst: sst.min(self.memory.table()),
        }
    }

    fn compaction_threads(&self, cpus: u64) -> u64 {
        let wanted = match self.storage.compaction_threads {
            0 => (cpus / 2)
                .min(self.memory.limit.0 / LIMIT_PER_DEFAULT_THREAD.0)
                .clamp(self.memory.compactions() as u64, DEFAULT_THREADS_MAX),
            configured => configured as u64,
        };

        // Leave at least half of the share to the memtables.
        wanted.min(BASELINE_THREADS + self.memory.memtables().0 / 2 / THREAD_MEMORY.0)
    }

    fn write_buffer(&self, cpus: u64, threads: u64) -> ByteSize {
        let wanted = match self.storage.write_buffer_size {
            ByteSize(0) => ByteSize(cpus * DEFAULT_BUFFER_PER_CPU.0)
                .clamp(DEFAULT_BUFFER_MIN, DEFAULT_BUFFER_MAX),
            configured => configured,
        };

        // A write buffer holds two memtables: the active one, and one that is being flushed.
        let thread_bytes = threads.saturating_sub(BASELINE_THREADS) * THREAD_MEMORY.0;
        let bytes_max = (self.memory.memtables().0 - thread_bytes) / 2;
        // Round to KiB, because a warning may print the size.
        wanted.min(ByteSize(bytes_max / 1024 * 1024))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_limit(mib: u64) -> Config {
        let mut config = Config::default();
        config.memory.limit = ByteSize::mib(mib);
        config
    }

    /// Returns the thread count, and the sizes of the write buffer and an SST in MiB.
    fn summary(resources: EngineResources) -> (usize, u64, u64) {
        (resources.compaction_threads, resources.write_buffer.0 >> 20, resources.sst.0 >> 20)
    }

    #[test]
    fn defaults_grow_with_cpus_and_memory() {
        for (cpus, mib, expected) in [
            (0, 1024, (1, 32, 64)),
            (2, 128, (1, 3, 7)),
            (2, 1024, (1, 32, 64)),
            (2, 8192, (2, 32, 64)),
            (8, 8192, (4, 64, 128)),
            (64, 128, (1, 3, 7)),
            (64, 8192, (8, 128, 128)),
        ] {
            let found = summary(with_limit(mib).engine_resources(cpus));
            assert_eq!(found, expected, "{cpus} CPUs, {mib} MiB");
        }

        let mut shared = with_limit(8192);
        shared.node.stores = 4;
        assert_eq!(summary(shared.of_store(0).engine_resources(8)), (2, 32, 64));
    }

    #[test]
    fn configured_values_stay_within_memory_limit() {
        for mib in [32, 128, 512, 8192] {
            let mut config = with_limit(mib);
            config.storage.compaction_threads = usize::MAX;
            config.storage.write_buffer_size = ByteSize(u64::MAX);
            config.storage.sst_size = ByteSize(u64::MAX);

            let found = config.engine_resources(2);
            let threads = (found.compaction_threads as u64 - BASELINE_THREADS) * THREAD_MEMORY.0;
            assert!(threads + 2 * found.write_buffer.0 <= config.memory.memtables().0, "{found:?}");
            assert_eq!(found.sst, ByteSize::mib(mib / 16));
        }
    }

    #[test]
    fn sizes_shrink_with_disk_capacity() {
        let on_disk = |mib: u64| summary(with_limit(1024).engine_resources(2).for_disk(mib << 20));
        assert_eq!(on_disk(0), (1, 32, 64), "an unknown capacity should not limit the sizes");
        assert_eq!(on_disk(100_000), (1, 32, 64));
        assert_eq!(on_disk(512), (1, 8, 16));
        assert_eq!(on_disk(32), (1, 1, 2));
    }
}
