//! Error types. An [`Error`] aborts the benchmark. An `OpError` describes one failed request, and
//! is counted in the report without stopping the run (see `record.rs`).

use std::{io, path::PathBuf};

use client::Kind;
use types::Code;

/// An error that prevents a benchmark from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options conflict with each other, or do not apply to the workload.
    #[error("{0}")]
    Usage(String),
    /// A client request failed before or after the measurement.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// The data found after the run does not match the acknowledged writes.
    #[error("data after the run does not match the acknowledged writes: {0}")]
    Audit(String),
    /// Loading the keys failed. Also used if the audit reads an invalid row.
    #[error("cannot load the keys: {0}")]
    Load(String),
    /// The region splits before the measurement did not finish in time.
    #[error("the split into {regions} regions did not finish within {seconds} s")]
    Split {
        /// The requested number of regions.
        regions: u64,
        /// The timeout, in seconds.
        seconds: u64,
    },
    /// An operation on one of the benchmark's own files or directories failed.
    #[error("{}: {source}", path.display())]
    File {
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The operating system failed to provide a resource such as a thread or a pipe.
    #[error("cannot {what}: {source}")]
    Os {
        /// The action that failed, as a verb phrase such as "write to standard output".
        what: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A signal (Ctrl-C) arrived before there were results to report. The CLI exits with code 130.
    #[error("interrupted")]
    Interrupted,
}

impl Error {
    /// Returns the tinykv error code for this error.
    pub fn code(&self) -> Code {
        match self {
            Error::Usage(_) => Code::InvalidSetting,
            Error::Load(_) => Code::StoreUnreachable,
            Error::Client(error) => error.code(),
            Error::Audit(_) => Code::Bug,
            Error::Split { .. } | Error::Interrupted => Code::Timeout,
            Error::File { .. } | Error::Os { .. } => Code::DiskIo,
        }
    }

    /// Returns true if the benchmark was interrupted by a signal.
    pub fn is_interrupted(&self) -> bool {
        matches!(self, Error::Interrupted)
    }
}

/// The reason why a single request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpError {
    /// A server was unreachable, or the outcome of a write is unknown.
    #[error("RPC failed: {0}")]
    Rpc(String),
    /// A region error persisted after all retries.
    #[error("region error: {0}")]
    Region(String),
    /// The server rejected the request.
    #[error("rejected: {0}")]
    Rejected(String),
    /// A key that was loaded before the run was not found.
    #[error("loaded key not found")]
    Missing,
    /// The value's checksum does not match its key.
    #[error("value checksum does not match its key")]
    Mismatch,
    /// No response arrived within the grace period after the measurement window.
    #[error("no response within the grace period after the measurement")]
    Unanswered,
}

impl OpError {
    /// Returns true if the target is temporarily unreachable, in which case callers should back off
    /// before the next request.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, OpError::Rpc(_) | OpError::Region(_))
    }
}

impl From<tonic::Status> for OpError {
    fn from(status: tonic::Status) -> OpError {
        OpError::Rpc(format!("{:?}: {}", status.code(), status.message()))
    }
}

impl From<client::Error> for OpError {
    fn from(error: client::Error) -> OpError {
        let message = error.to_string();
        let cause = match &error {
            client::Error::Timeout { cause: Some(cause), .. } => &**cause,
            error => error,
        };
        match error.kind() {
            Kind::Unavailable if matches!(cause, client::Error::Region(_)) => {
                OpError::Region(message)
            }
            Kind::Unavailable | Kind::Undetermined => OpError::Rpc(message),
            Kind::Refused | Kind::Conflict | Kind::Bug => OpError::Rejected(message),
        }
    }
}
