//! Write batches: atomic sequences of operations on the logs of one or more regions.

use types::Bytes;

/// The maximum size of a [`LogBatch::put_state`] value. The limit is low because all state values
/// are kept in memory. A Raft hard state needs only about 30 bytes.
pub const STATE_BYTES_MAX: usize = 64 << 10;

/// An entry in a region's Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The log index.
    pub index: u64,
    /// The entry type, defined by the caller. It must be below 64.
    pub kind: u8,
    /// The payload, opaque to the log.
    pub data: Bytes,
}

/// An ordered list of operations on the logs of one or more regions.
/// [`RaftLog::append`](super::RaftLog) applies it atomically.
#[derive(Clone, Debug, Default)]
pub struct LogBatch {
    pub(crate) operations: Vec<Operation>,
}

/// A single operation in a [`LogBatch`].
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    Append { region: u64, entries: Vec<LogEntry> },
    PutState { region: u64, state: Bytes },
    CompactTo { region: u64, index: u64 },
    Reset { region: u64, index: u64, term: u64 },
    Remove { region: u64 },
}

impl Operation {
    pub(crate) fn region(&self) -> u64 {
        match self {
            Operation::Append { region, .. }
            | Operation::PutState { region, .. }
            | Operation::CompactTo { region, .. }
            | Operation::Reset { region, .. }
            | Operation::Remove { region } => *region,
        }
    }
}

impl LogBatch {
    /// Creates an empty batch.
    pub fn new() -> LogBatch {
        LogBatch::default()
    }

    /// Creates an empty batch with room for `count` operations.
    pub fn with_capacity(count: usize) -> LogBatch {
        LogBatch { operations: Vec::with_capacity(count) }
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Appends `entries`, which must have consecutive indexes. They replace the region's existing
    /// entries from `entries[0].index` onwards. Does nothing if `entries` is empty.
    ///
    /// [`RaftLog::append`](super::RaftLog::append) rejects the batch unless `entries[0].index` is
    /// in `base_index + 1..=last_index + 1`.
    #[inline]
    pub fn append(&mut self, region: u64, entries: Vec<LogEntry>) -> &mut LogBatch {
        if !entries.is_empty() {
            self.operations.push(Operation::Append { region, entries });
        }
        self
    }

    /// Replaces the region's state, a small opaque value such as its Raft hard state. The value
    /// must not exceed [`STATE_BYTES_MAX`].
    pub fn put_state(&mut self, region: u64, state: Bytes) -> &mut LogBatch {
        self.operations.push(Operation::PutState { region, state });
        self
    }

    /// Discards all entries up to and including `index`, and makes the entry at `index` the new
    /// base. Does nothing if the base is already at or past `index`.
    ///
    /// [`RaftLog::append`](super::RaftLog::append) rejects the batch if `index` is past the last
    /// entry.
    pub fn compact_to(&mut self, region: u64, index: u64) -> &mut LogBatch {
        self.operations.push(Operation::CompactTo { region, index });
        self
    }

    /// Discards all of the region's entries and sets its base, keeping its state. Used when a
    /// snapshot replaces the log or a region is created.
    pub fn reset(&mut self, region: u64, index: u64, term: u64) -> &mut LogBatch {
        self.operations.push(Operation::Reset { region, index, term });
        self
    }

    /// Removes the region, including its entries, base and state.
    pub fn remove(&mut self, region: u64) -> &mut LogBatch {
        self.operations.push(Operation::Remove { region });
        self
    }
}
