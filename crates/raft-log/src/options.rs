//! Raft log options and statistics.

use encryption::Keyring;

/// The options for opening a Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The segment size in bytes. Segments are the unit of preallocation, recycling and deletion. A
    /// batch that does not fit in one segment gets its own oversized segment.
    pub segment_bytes: u32,
    /// The entry cache size in bytes, shared by all regions. Unwritten entries stay cached even if
    /// they exceed this limit.
    pub cache_bytes: usize,
    /// The total size of all segments above which the log reclaims space. The live data of the
    /// oldest segment is then rewritten so that the segment can be freed, provided that at least
    /// half of the log is garbage. A segment with very little live data is freed at any log size.
    pub purge_bytes: u64,
    /// The maximum number of spare files kept for reuse as segments. One engine flush can release
    /// several segments at once, and each segment that is not kept must be zero-filled again.
    pub spares_max: usize,
    /// The maximum number of bytes to preallocate at a time in a segment that was created without a
    /// spare. Small files grow in smaller steps. Preallocating with zeros makes later fsyncs
    /// cheaper, because they do not have to allocate blocks.
    pub grow_bytes: u32,
    /// The size from which an entry is compressed, once the log
    /// [may compress](crate::RaftLog::enable_compression). A smaller entry would rarely save a page.
    pub compress_bytes_min: usize,
    /// The keys that encrypt the payloads of entries.
    pub keyring: Keyring,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 64 << 20,
            cache_bytes: 32 << 20,
            purge_bytes: 512 << 20,
            spares_max: 4,
            grow_bytes: 512 << 10,
            compress_bytes_min: 4 << 10,
            keyring: Keyring::default(),
        }
    }
}

/// The ratio of `purge_bytes` to `segment_bytes` in the default options. Options that are scaled
/// down for a small disk keep this ratio.
const PURGE_SEGMENTS: u64 = 8;

impl Options {
    /// Returns options for a disk of `capacity` bytes, where 0 means unknown. On a small disk,
    /// `purge_bytes` is reduced to an eighth of the capacity.
    pub fn on_disk(capacity: u64) -> Options {
        let defaults = Options::default();
        match capacity / 8 {
            0 => defaults,
            share if share >= defaults.purge_bytes => defaults,
            share => defaults.with_purge_bytes(share),
        }
    }

    /// Returns options for a log on an in-memory file system.
    pub fn in_memory() -> Options {
        Options {
            spares_max: 0,
            grow_bytes: 0,
            compress_bytes_min: usize::MAX,
            ..Options::default().with_purge_bytes(32 << 20)
        }
    }

    /// Sets `purge_bytes` and scales the segment size to match.
    fn with_purge_bytes(self, purge_bytes: u64) -> Options {
        let segment = (purge_bytes / PURGE_SEGMENTS).clamp(1 << 20, u64::from(self.segment_bytes));
        Options { purge_bytes, segment_bytes: segment as u32, ..self }
    }
}

/// A log's activity counters since it was opened, and its current resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of entries appended.
    pub entries: u64,
    /// The total payload size of the entries appended.
    pub appended_bytes: u64,
    /// The number of write groups written. Each took one write and one fsync.
    pub groups: u64,
    /// The total size of the write groups written, including rewritten entries.
    pub written_bytes: u64,
    /// The bytes of entries rewritten in order to free segments.
    pub rewritten_bytes: u64,
    /// The bytes of zeros written for preallocation.
    pub zeroed_bytes: u64,
    /// The number of segments that reused a spare instead of creating a new file.
    pub spares_used: u64,
    /// The current number of segments.
    pub segments: u64,
    /// The current number of spare files.
    pub spares: u64,
    /// The total size of the segment and spare files, in bytes.
    pub disk_bytes: u64,
    /// The total size of the segments that predate the newest encryption key, and at least 1 for each.
    pub stale_key_bytes: u64,
    /// An upper bound on the disk space of the entries and states that have not been discarded.
    pub live_bytes: u64,
    /// The payload size of the entries that are not durable yet.
    pub unsynced_bytes: u64,
    /// Whether the last sync could not write all batches, because the disk is full.
    pub is_waiting_for_space: bool,
    /// The current size of the entry cache, in bytes.
    pub cache_bytes: u64,
    /// The number of entries read from disk because they were not cached.
    pub entries_read: u64,
    /// The size of the torn write group that recovery has discarded, if its frame was intact.
    pub torn_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_scale_down_on_small_disks() {
        let sizes = |options: Options| (options.purge_bytes >> 20, options.segment_bytes >> 20);
        assert_eq!(
            sizes(Options::on_disk(0)),
            (512, 64),
            "unknown capacity should use the defaults"
        );
        assert_eq!(sizes(Options::on_disk(4 << 30)), (512, 64));
        assert_eq!(sizes(Options::on_disk(1 << 30)), (128, 16));
        assert_eq!(sizes(Options::on_disk(32 << 20)), (4, 1));
        assert_eq!(sizes(Options::in_memory()), (32, 4));
    }
}
