//! Settings, and what is told about a log.

/// Settings of a raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Bytes of a segment, the unit in which the log is prepared, recycled and freed. A batch that does not fit gets a
    /// segment of its own size.
    pub segment_bytes: u32,
    /// Most bytes of recent entries that are kept in memory, over all regions. What is not written yet is kept beside
    /// this bound.
    pub cache_bytes: usize,
    /// Above so many bytes in segments the oldest one is emptied: its few live entries are written again, if at least
    /// half of all bytes are dead.
    pub purge_bytes: u64,
    /// Most segments that are kept ready to be overwritten.
    pub spares_max: usize,
    /// Without one of them a file grows: by so many bytes of zeros beyond what is written, or by less while it is small.
    /// A sync of what lies within the file is cheaper than one that finds room.
    pub grow_bytes: u32,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 64 << 20,
            cache_bytes: 32 << 20,
            purge_bytes: 512 << 20,
            spares_max: 2,
            grow_bytes: 512 << 10,
        }
    }
}

/// A small log has so many segments before the oldest is emptied, as a large one has.
const SEGMENTS: u64 = 8;

impl Options {
    /// For a log on a disk of `capacity` bytes; 0: not known. It takes an eighth of a small disk, not all of it.
    pub fn on_disk(capacity: u64) -> Options {
        let most = Options::default();
        match capacity / 8 {
            0 => most,
            share if most.purge_bytes <= share => most,
            share => most.of(share),
        }
    }

    /// For a log whose files are in memory.
    pub fn in_memory() -> Options {
        Options { spares_max: 0, grow_bytes: 0, ..Options::default().of(32 << 20) }
    }

    /// The same with another `purge_bytes`, and segments that go with it.
    fn of(self, purge_bytes: u64) -> Options {
        let segment = (purge_bytes / SEGMENTS).clamp(1 << 20, u64::from(self.segment_bytes));
        Options { purge_bytes, segment_bytes: segment as u32, ..self }
    }
}

/// What a log did since it was opened, and what it holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Entries appended.
    pub entries: u64,
    /// Groups written; each was one write and one sync.
    pub groups: u64,
    /// Bytes of groups written, rewritten entries included.
    pub written_bytes: u64,
    /// Bytes of entries that were written again to free a segment.
    pub rewritten_bytes: u64,
    /// Zeros written to prepare segments.
    pub zeroed_bytes: u64,
    /// Segments that were taken from the spares, instead of growing a new file.
    pub spares_used: u64,
    /// Segments that hold data.
    pub segments: u64,
    /// Segments that are ready to be overwritten.
    pub spares: u64,
    /// Bytes of all these files once they are full.
    pub disk_bytes: u64,
    /// Bytes of recent entries in memory.
    pub cache_bytes: u64,
    /// Entries that were read from files.
    pub entries_read: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_small_where_there_is_little_room() {
        let sizes = |options: Options| (options.purge_bytes >> 20, options.segment_bytes >> 20);
        assert_eq!(sizes(Options::on_disk(0)), (512, 64), "who does not say has room");
        assert_eq!(sizes(Options::on_disk(4 << 30)), (512, 64));
        assert_eq!(sizes(Options::on_disk(1 << 30)), (128, 16));
        assert_eq!(sizes(Options::on_disk(32 << 20)), (4, 1));
        assert_eq!(sizes(Options::in_memory()), (32, 4));
    }
}
