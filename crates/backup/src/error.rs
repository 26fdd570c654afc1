//! Errors from backup, restore, verify and prune.

use client::shell::policy::PolicyKind;
use types::{Bytes, Code, codec::DecodeError, key::display};

/// The result of a backup or restore operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A backup or restore failure. Progress is kept, and rerunning the operation resumes it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] client::Error),
    /// An operation on the backup storage failed.
    #[error("{name}: {reason}")]
    Storage {
        /// The affected file or directory.
        name: String,
        /// The cause of the failure.
        reason: String,
    },
    /// A write would leave too little space on the disk of a directory.
    #[error("cannot back up to {name}: its disk has {} MiB free, and {} MiB must stay free",
        .free_bytes >> 20, .free_bytes_min >> 20)]
    NoSpace {
        /// The location of the repository.
        name: String,
        /// The free space of the disk.
        free_bytes: u64,
        /// The space that backups must leave free.
        free_bytes_min: u64,
    },
    /// The object store ignores a precondition header, so the repository lock would not exclude
    /// other writers.
    #[error("cannot lock {name}: the server ignores {header} on writes")]
    Unconditional {
        /// The location of the repository.
        name: String,
        /// The HTTP header that the server ignores.
        header: &'static str,
    },
    /// A backup file is missing or fails validation.
    #[error("{name} is corrupt: {detail}")]
    Corrupt {
        /// The name of the corrupt file.
        name: String,
        /// A description of the corruption.
        detail: String,
    },
    /// A backup file was written by a newer version.
    #[error("{name}: {detail}")]
    Newer {
        /// The name of the file.
        name: String,
        /// The decode error that identifies the unsupported format.
        detail: DecodeError,
    },
    /// The key is missing or wrong, or an intact file cannot be decrypted. This is never corruption,
    /// because corrupt files may be deleted.
    #[error("{name} {reason}")]
    Key {
        /// The repository or the file.
        name: String,
        /// The cause of the failure, as the rest of a sentence.
        reason: String,
    },
    /// The repository does not contain the requested backup, or the backup lacks the requested
    /// keyspace.
    #[error("{0}")]
    NotFound(String),
    /// No restorable interval contains the requested time.
    #[error("{0}")]
    NotRestorable(String),
    /// The log does not show whether a range deletion came before the requested time.
    #[error("{0}")]
    Inexact(String),
    /// Another process holds the repository's write lock.
    #[error("another backup or prune is writing to {0}")]
    InUse(String),
    /// The restore's target range contains a key that conflicts with the backup.
    #[error("key {} exists in the cluster, but the backup lacks this key or has a different value or \
         deadline for it", display(.0))]
    Conflict(Bytes),
    /// The cluster and the backup define the policy with this ID differently.
    #[error("{0} {1:?} exists in the cluster, but the backup defines it differently")]
    PolicyConflict(PolicyKind, String),
    /// The cluster cannot follow the backup's placement rules.
    #[error("cannot restore the placement rules: {0}")]
    Placement(String),
    /// The cluster rejects a policy of the backup for this reason.
    #[error("cannot restore the resource groups and rules: {0}")]
    PoliciesRejected(String),
    /// The backup holds keys for which the cluster has no matching keyspace.
    #[error("{0}")]
    NoDestination(String),
    /// GC has advanced past the backup timestamp, so the snapshot can no longer be read.
    #[error("the GC safe point has passed the backup timestamp")]
    SafePointExceeded,
}

impl Error {
    /// Converts a decode error for the file `name` to `Newer` or `Corrupt`.
    pub(crate) fn undecodable(name: impl Into<String>, error: DecodeError) -> Error {
        let name = name.into();
        if error.is_newer() {
            Error::Newer { name, detail: error }
        } else {
            Error::Corrupt { name, detail: error.to_string() }
        }
    }

    /// Returns the error code from the error catalogue.
    pub fn code(&self) -> Code {
        match self {
            Error::Cluster(error) => error.code(),
            Error::Storage { .. } | Error::NoSpace { .. } | Error::Unconditional { .. } => {
                Code::BackupStorage
            }
            Error::Corrupt { .. } => Code::BackupDamaged,
            Error::Key { .. } => Code::EncryptionKey,
            Error::Newer { .. } => Code::NewerFormat,
            Error::NotFound(_) | Error::NotRestorable(_) => Code::BackupNotFound,
            Error::Inexact(_) => Code::BackupNotFound,
            Error::Placement(_) | Error::PoliciesRejected(_) => Code::InvalidRequest,
            Error::InUse(_) => Code::BackupInUse,
            Error::Conflict(_) | Error::PolicyConflict(..) | Error::NoDestination(_) => {
                Code::RestoreOccupied
            }
            Error::SafePointExceeded => Code::BackupOutdated,
        }
    }
}
