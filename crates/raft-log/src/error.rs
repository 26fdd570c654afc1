//! Raft log error types.

/// The result of a Raft log operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error returned by a Raft log operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The requested entry has been compacted, so the caller needs a snapshot instead. The term of
    /// the base entry itself remains available.
    #[error("region {region}: index {index} is compacted (base index is {base_index})")]
    Compacted {
        /// The region ID.
        region: u64,
        /// The requested index.
        index: u64,
        /// The index of the last compacted entry.
        base_index: u64,
    },
    /// The requested index is past the end of the log.
    #[error("region {region}: index {index} is past the last index {last_index}")]
    Unavailable {
        /// The region ID.
        region: u64,
        /// The requested index.
        index: u64,
        /// The index of the region's last entry.
        last_index: u64,
    },
    /// The appended entries are not contiguous with the log or with each other. The whole batch was
    /// rejected.
    #[error("region {region}: cannot append entry {index}, expected index {next_index}")]
    Gap {
        /// The region ID.
        region: u64,
        /// The index of the first non-contiguous entry.
        index: u64,
        /// The index that was expected instead.
        next_index: u64,
    },
    /// An entry, state or batch exceeds its size limit. The whole batch was rejected.
    #[error("{what} of {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The kind of item that is too large.
        what: &'static str,
        /// The item's size in bytes.
        bytes: u64,
        /// The size limit in bytes.
        limit: u64,
    },
    /// The log could not be opened or is poisoned. The cause is an I/O error, corruption, or an
    /// earlier failure.
    #[error(transparent)]
    Failed(#[from] disk::Error),
}
