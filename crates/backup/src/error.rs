//! Why a backup or a restore did not come to its end.

use types::{Bytes, Code, codec::DecodeError, key::display};

/// The result of a step.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a backup or a restore did not come to its end. What was done until then is kept, and gone on with.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The cluster did not do what it was asked.
    #[error(transparent)]
    Cluster(#[from] client::Error),
    /// The place of the backups fails.
    #[error("{name}: {reason}")]
    Storage {
        /// Which file or folder.
        name: String,
        /// What happened.
        reason: String,
    },
    /// The object store ignores a precondition, so its lock would not exclude other writers.
    #[error("cannot lock {name}: the server ignores {header} on writes")]
    Unconditional {
        /// The repository.
        name: String,
        /// The HTTP header that the server ignores.
        header: &'static str,
    },
    /// Bytes are not those that were written.
    #[error("{name} is damaged: {what}")]
    Damaged {
        /// Which file.
        name: String,
        /// What is wrong with it.
        what: String,
    },
    /// A file of a later release.
    #[error("{name}: {what}")]
    Newer {
        /// Which file.
        name: String,
        /// How it is seen.
        what: DecodeError,
    },
    /// The place has no such backup.
    #[error("{0}")]
    NotFound(String),
    /// Somebody else writes to the place.
    #[error("another backup or prune is writing to {0}")]
    InUse(String),
    /// The cluster has data where the backup goes.
    #[error("key {} exists in the cluster, but is missing from the backup or has another value there", display(.0))]
    Occupied(Bytes),
    /// The backup holds keys for which the cluster has no matching keyspace.
    #[error("{0}")]
    NoDestination(String),
    /// Versions were removed that the backup still needed.
    #[error("the versions of the backup's moment are gone")]
    Outdated,
}

impl Error {
    /// A file that could not be read as what it should be.
    pub(crate) fn undecodable(name: impl Into<String>, error: DecodeError) -> Error {
        let name = name.into();
        match error.is_newer() {
            true => Error::Newer { name, what: error },
            false => Error::Damaged { name, what: error.to_string() },
        }
    }

    /// The row of the catalogue.
    pub fn code(&self) -> Code {
        match self {
            Error::Cluster(error) => error.code(),
            Error::Storage { .. } | Error::Unconditional { .. } => Code::BackupStorage,
            Error::Damaged { .. } => Code::BackupDamaged,
            Error::Newer { .. } => Code::NewerFormat,
            Error::NotFound(_) => Code::BackupNotFound,
            Error::InUse(_) => Code::BackupInUse,
            Error::Occupied(_) | Error::NoDestination(_) => Code::RestoreOccupied,
            Error::Outdated => Code::BackupOutdated,
        }
    }
}
