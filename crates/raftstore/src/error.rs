//! Fatal store errors. A failed request returns a [`types::RegionError`] instead.

use types::{Code, RegionId, codec::DecodeError};

/// An error that stops the store or prevents it from opening.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The storage engine failed.
    #[error(transparent)]
    Engine(#[from] engine::Error),
    /// The Raft log failed.
    #[error(transparent)]
    Log(#[from] raft_log::Error),
    /// A Raft node found that its persisted state is invalid or conflicts with another peer's
    /// state.
    #[error("region {region}: {error}")]
    Raft {
        /// The affected region.
        region: RegionId,
        /// The underlying Raft error.
        error: raft::Error,
    },
    /// The Raft log starts after the engine's applied index, so the entries in between are missing.
    #[error(
        "entries are missing from region {region}: applied index is {applied}, but the Raft log \
         starts after index {base}; the engine has lost durable writes"
    )]
    Gap {
        /// The affected region.
        region: RegionId,
        /// The applied index in the engine.
        applied: u64,
        /// The index that precedes the first entry in the log.
        base: u64,
    },
    /// The Raft log is missing, or ends before the engine's applied index.
    #[error(
        "the Raft log of region {region} is missing or ends before the applied index {applied}; the \
         engine's data is intact, and `tinykv recover log` lets the store start"
    )]
    LogMissing {
        /// The affected region.
        region: RegionId,
        /// The applied index in the engine.
        applied: u64,
    },
    /// A record is corrupt or was written by a newer version.
    #[error("region {region}: {error}")]
    Corrupt {
        /// The affected region.
        region: RegionId,
        /// The underlying decoding error.
        error: DecodeError,
    },
}

/// The result of an operation whose failure stops the store.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns the error's code in the error catalogue.
    pub fn code(&self) -> Code {
        match self {
            Error::Engine(error) | Error::Log(raft_log::Error::Failed(error)) => error.code(),
            Error::Corrupt { error, .. } if error.is_newer() => Code::NewerFormat,
            Error::Log(_)
            | Error::Raft { .. }
            | Error::Gap { .. }
            | Error::LogMissing { .. }
            | Error::Corrupt { .. } => Code::Corrupt,
        }
    }

    /// Returns the error that stops the store after one of its threads has panicked.
    pub(crate) fn panicked() -> Error {
        let detail = "a raftstore thread panicked; see the panic message".to_owned();
        Error::Engine(engine::Error::Corrupt { path: "the store".into(), detail })
    }

    pub(crate) fn corrupt(region: RegionId, error: DecodeError) -> Error {
        Error::Corrupt { region, error }
    }
}
