//! Error types. An [`Error`] aborts the benchmark. An `OpError` describes one failed request, and
//! is counted in the report without stopping the run (see [`crate::generator::record`]).

use std::{io, path::PathBuf};

use types::{Code, ErrorClass};

/// An error that prevents a benchmark from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options conflict with each other, or the target does not support an option.
    #[error("{0}")]
    Usage(String),
    /// An HTTP request to the scheduler failed or was rejected.
    #[error("request to scheduler {endpoints} failed: {reason}")]
    Scheduler {
        /// The scheduler addresses that were tried.
        endpoints: String,
        /// The last failure.
        reason: String,
    },
    /// A request to a store failed or was rejected.
    #[error("request to store {address} failed: {reason}")]
    Store {
        /// The store's address.
        address: String,
        /// A description of the failure.
        reason: String,
    },
    /// A client request failed before or after the measurement.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// The data found after the run does not match the acknowledged writes.
    #[error("data after the run does not match the acknowledged writes: {0}")]
    Audit(String),
    /// Loading the keys failed. Also used for other failures that abort a run, such as an audit
    /// read or a timestamp request.
    #[error("cannot load the keys: {0}")]
    Load(String),
    /// Splitting regions before the measurement failed.
    #[error("cannot split regions: {0}")]
    Split(String),
    /// An aggregate query that runs as background load failed.
    #[error("aggregate query failed: {0}")]
    Aggregate(String),
    /// A child process failed to start, for example because the binary is not installed.
    #[error("cannot start {program}: {reason}")]
    Program {
        /// The name of the program.
        program: &'static str,
        /// A description of the failure.
        reason: String,
    },
    /// A child process or the cluster did not become ready in time.
    #[error("{program} was not ready after {seconds} s: {reason}")]
    NotReady {
        /// The name of the program or component that did not become ready.
        program: &'static str,
        /// The timeout, in seconds.
        seconds: u64,
        /// The process's last log line, or the condition that was not met.
        reason: String,
    },
    /// The echo server cannot bind its listen address.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The requested listen address.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// An operation on one of the benchmark's own files or directories failed.
    #[error("{}: {source}", path.display())]
    File {
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The operating system failed to provide a resource such as a thread, a port or a pipe.
    #[error("cannot {what}: {source}")]
    Os {
        /// The action that failed, as a verb phrase such as "allocate ports".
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
            Error::Usage(_) | Error::Program { .. } => Code::InvalidSetting,
            Error::Scheduler { .. } => Code::SchedulerUnreachable,
            Error::Store { .. } | Error::Load(_) | Error::Split(_) | Error::Aggregate(_) => {
                Code::StoreUnreachable
            }
            Error::Client(error) => error.code(),
            Error::Audit(_) => Code::Bug,
            Error::NotReady { .. } | Error::Interrupted => Code::Timeout,
            Error::Listen { .. } => Code::AddressInUse,
            Error::File { .. } | Error::Os { .. } => Code::DiskIo,
        }
    }

    /// Returns the error class, which tells the caller whether a retry can help.
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Usage(_) | Error::Program { .. } | Error::Listen { .. } => ErrorClass::Invalid,
            Error::Client(error) if !error.is_retryable() => ErrorClass::Invalid,
            Error::Scheduler { .. }
            | Error::Store { .. }
            | Error::Load(_)
            | Error::Client(_)
            | Error::Split(_)
            | Error::Aggregate(_)
            | Error::NotReady { .. }
            | Error::Interrupted => ErrorClass::BackOff,
            Error::File { .. } | Error::Os { .. } | Error::Audit(_) => ErrorClass::Fatal,
        }
    }

    /// Returns true if the benchmark was interrupted by a signal.
    pub fn is_interrupted(&self) -> bool {
        matches!(self, Error::Interrupted)
    }
}

/// The reason why a single request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpError {
    /// The connection or the gRPC call failed.
    #[error("RPC failed: {0}")]
    Rpc(String),
    /// A region error persisted after all retries.
    #[error("region error: {0}")]
    Region(String),
    /// The server rejected the request.
    #[error("rejected: {0}")]
    Rejected(String),
    /// The key is locked by a transaction.
    #[error("key is locked by a transaction")]
    Locked,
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
        match error.kind() {
            client::Kind::Unavailable | client::Kind::Undetermined => {
                OpError::Rpc(error.to_string())
            }
            client::Kind::Refused | client::Kind::Conflict | client::Kind::Bug => {
                OpError::Rejected(error.to_string())
            }
        }
    }
}
