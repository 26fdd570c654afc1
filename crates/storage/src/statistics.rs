//! Write path statistics, accumulated since the store was opened.

use types::Histogram;

/// Write path statistics. All values are cumulative, except for the queue depth.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of group commits to the Raft log.
    pub groups: u64,
    /// The number of commands proposed.
    pub commands: u64,
    /// The number of bytes written to the Raft log.
    pub bytes: u64,
    /// The number of Raft log fsyncs, which is one per group commit.
    pub syncs: u64,
    /// The number of commands rejected because the queue was full or closed. This is not tracked
    /// and is always 0.
    pub rejected: u64,
    /// The number of commands that are currently queued.
    pub waiting: u64,
    /// The approximate memory used by queued commands. This is not tracked and is always 0.
    pub waiting_bytes: u64,
    /// A histogram of the number of entries per group commit.
    pub group_sizes: Histogram<16>,
    /// A histogram of fsync latencies in microseconds.
    pub sync_micros: Histogram<24>,
    /// A histogram of apply latencies in microseconds.
    pub apply_micros: Histogram<24>,
}
