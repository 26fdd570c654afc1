//! Why a benchmark could not run. Failed requests are no errors in this sense: they are counted
//! ([`crate::generator::record`]).

use std::{io, path::PathBuf};

use types::{Code, ErrorClass};

/// Why a benchmark could not start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Options that contradict each other, or that the target cannot serve.
    #[error("{0}")]
    Usage(String),
    /// The scheduler did not answer over HTTP, or refused.
    #[error("no scheduler answered at {endpoints}: {reason}")]
    Scheduler {
        /// What was tried.
        endpoints: String,
        /// The last failure.
        reason: String,
    },
    /// The store cannot be reached.
    #[error("store {address} does not answer: {reason}")]
    Store {
        /// Where it should be.
        address: String,
        /// The failure.
        reason: String,
    },
    /// The cluster refused something, or did not answer, before or after the measurement.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// What was acknowledged is not there, or not all of it.
    #[error("what is there after the run is not what was acknowledged: {0}")]
    Audit(String),
    /// The keys could not be read or written before the measurement.
    #[error("could not load the keys: {0}")]
    Load(String),
    /// The regions could not be cut before the measurement.
    #[error("could not cut the regions: {0}")]
    Split(String),
    /// A store did not compute what was to go on beside the measurement.
    #[error("could not compute an aggregate: {0}")]
    Aggregate(String),
    /// A program that serves as target did not start (is it installed?).
    #[error("could not start {program}: {reason}")]
    Program {
        /// Which one.
        program: &'static str,
        /// What happened.
        reason: String,
    },
    /// A program that serves as target started but did not become ready.
    #[error("{program} was not ready after {seconds} s: {reason}")]
    NotReady {
        /// Which one.
        program: &'static str,
        /// How long it was given.
        seconds: u64,
        /// The last thing that it said.
        reason: String,
    },
    /// The echo server cannot listen there.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address asked for.
        address: String,
        /// The machine's answer.
        source: io::Error,
    },
    /// A file or folder of the benchmark's own.
    #[error("{}: {source}", path.display())]
    File {
        /// Which one.
        path: PathBuf,
        /// The machine's answer.
        source: io::Error,
    },
    /// The machine gives no thread, timer or pipe.
    #[error("the machine refused {what}: {source}")]
    Machine {
        /// What was asked for.
        what: &'static str,
        /// Its answer.
        source: io::Error,
    },
    /// Somebody pressed Ctrl-C before there was anything to report. Command lines exit with 130.
    #[error("interrupted")]
    Interrupted,
}

impl Error {
    /// The row of the catalogue.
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
            Error::File { .. } | Error::Machine { .. } => Code::DiskIo,
        }
    }

    /// What the caller does about it.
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
            Error::File { .. } | Error::Machine { .. } | Error::Audit(_) => ErrorClass::Fatal,
        }
    }

    /// Whether a person stopped it.
    pub fn is_interrupted(&self) -> bool {
        matches!(self, Error::Interrupted)
    }
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpError {
    /// No answer: connection or gRPC failure.
    #[error("no answer: {0}")]
    Rpc(String),
    /// A region error that trying again did not cure.
    #[error("region error: {0}")]
    Region(String),
    /// An answer that says no.
    #[error("refused: {0}")]
    Refused(String),
    /// A transaction has the key.
    #[error("a transaction has locked the key")]
    Locked,
    /// A key that should be there is not.
    #[error("no value under a key that was loaded")]
    Missing,
    /// A value that does not fit its key.
    #[error("a value does not fit its key: its checksum is wrong")]
    Mismatch,
    /// Not answered in the grace time after the window.
    #[error("not answered within the grace time after the window")]
    Unanswered,
}

impl OpError {
    /// Whether the target, or the way to it, is gone for the moment: callers wait before they go on.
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
                OpError::Refused(error.to_string())
            }
        }
    }
}
