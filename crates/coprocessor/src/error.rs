//! Coprocessor errors.

/// The result of a coprocessor operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A coprocessor request error. The variant determines how the client should react.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Reading from storage failed because of a lock or an engine error. After a lock error, the
    /// client resolves the lock and retries.
    #[error(transparent)]
    Read(#[from] txn::Error),
    /// A MySQL evaluation error, such as 1690 for an overflowing sum. The SQL statement fails with
    /// this error code.
    #[error("{message}")]
    Value {
        /// The MySQL error code.
        code: i32,
        /// The MySQL error message.
        message: String,
    },
    /// The plan is valid but uses a feature that this coprocessor does not implement.
    #[error("{0} is not supported")]
    Unsupported(String),
    /// The request is malformed.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// A stored key-value pair is not a valid table record or index entry.
    #[error("cannot decode row at key {key}: {why}", key = types::key::display(.key))]
    Corrupt {
        /// The user key, without MVCC encoding.
        key: Vec<u8>,
        /// The decoding error.
        why: String,
    },
    /// The request exceeded its deadline or memory limit, or was cancelled.
    #[error("{0}")]
    Aborted(String),
}
