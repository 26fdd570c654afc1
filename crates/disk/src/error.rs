//! Errors from engines, logs and data directories.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use types::{Code, ErrorClass, codec::DecodeError};

use crate::KEY_BYTES_MAX;

/// The result of a call to local storage.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from an engine, a log or a data directory.
///
/// It implements `Clone` because a poisoned engine reports its first failure to every later caller.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// An I/O operation failed.
    #[error("{operation} failed for {}: {source}", path.display())]
    Io {
        /// The operation that failed, as a noun phrase such as "WAL write".
        operation: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying OS error.
        source: Arc<io::Error>,
    },
    /// On-disk data is corrupt.
    #[error("{} is corrupt: {detail}", path.display())]
    Corrupt {
        /// The corrupt file or directory.
        path: PathBuf,
        /// A description of the corruption, including the offset if it is known.
        detail: String,
    },
    /// Some user data is unreadable. The engine keeps working, and lists the affected keys in
    /// `Engine::corrupt_ranges`.
    #[error("{} is corrupt: {detail}", path.display())]
    CorruptData {
        /// The corrupt SST.
        path: PathBuf,
        /// A description of the corruption, including the offset if it is known.
        detail: String,
    },
    /// The disk is full, and the operation can be retried. An engine that cannot undo a partial
    /// write instead returns `Poisoned` with `DiskFull` as the cause.
    #[error("no space left for {}", path.display())]
    DiskFull {
        /// The data directory.
        path: PathBuf,
    },
    /// The disk has too little free space to migrate a directory from an earlier release. This
    /// attempt has changed nothing.
    #[error(
        "cannot migrate {}: the migration needs {} MiB of free disk space, but only {} MiB are \
         free; free some space, and start again",
        path.display(), needed.div_ceil(1 << 20), available >> 20
    )]
    NoSpaceToMigrate {
        /// The engine's directory.
        path: PathBuf,
        /// The free space that the migration needs, in bytes.
        needed: u64,
        /// The free space on the disk, in bytes.
        available: u64,
    },
    /// An earlier failure stopped the engine. Only restarting the store clears this error.
    #[error("the engine stopped after a failure: {cause}")]
    Poisoned {
        /// The failure that stopped the engine.
        cause: Arc<Error>,
    },
    /// Another process has locked the data directory.
    #[error("{} is in use by {holder}", path.display())]
    Locked {
        /// The data directory.
        path: PathBuf,
        /// The lock holder as recorded in the lock file, such as "pid 4121".
        holder: String,
    },
    /// The data directory has a newer format than this binary supports.
    #[error("{} has format version {found}, but this binary only supports versions up to {supported}", path.display())]
    NewerFormat {
        /// The data directory.
        path: PathBuf,
        /// The format version of the directory.
        found: u32,
        /// The newest format version that this binary supports.
        supported: u32,
    },
    /// A record or file was written by a newer version of tinykv.
    #[error("{} was written by a newer version: {detail}", path.display())]
    Newer {
        /// The affected file, directory or record.
        path: PathBuf,
        /// A description of the unsupported data.
        detail: String,
    },
    /// The data directory belongs to a different role, cluster, store or API mode than the
    /// configured one.
    #[error("{} {detail}", path.display())]
    Mismatch {
        /// The data directory.
        path: PathBuf,
        /// A description of the mismatch, such as "belongs to a scheduler, not to a store".
        detail: String,
    },
    /// The encryption key is wrong or missing, or a file has been manipulated.
    #[error("{} {detail}", path.display())]
    Undecryptable {
        /// The file or the data directory.
        path: PathBuf,
        /// The cause, as the rest of a sentence.
        detail: String,
    },
    /// A key is empty or too long. No part of the batch was written.
    #[error("invalid key length {len}: must be 1 to {KEY_BYTES_MAX} bytes")]
    KeyLength {
        /// The length of the key in bytes.
        len: usize,
    },
    /// A read was interrupted because it exceeded a limit of its `engine::Meter` or would
    /// have had to skip a long run of tombstones. The engine is not poisoned.
    #[error("the read was interrupted")]
    Interrupted,
    /// A read needs the disk, but its thread must not wait (`runtime::blocking`). The caller repeats
    /// the read on another thread. The engine is not poisoned.
    #[error("the data is not in memory")]
    NotInMemory,
    /// A background thread has panicked, which is a bug.
    #[error("the engine's {thread} thread panicked: {message}")]
    Panicked {
        /// The name of the thread.
        thread: &'static str,
        /// The panic message.
        message: String,
    },
}

/// Returns true if `error` means that the disk is full. An exceeded disk quota counts as a full
/// disk.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl Error {
    /// Converts the error of an I/O operation on `path`. A full disk becomes `DiskFull`.
    pub fn io(operation: &'static str, path: &Path, source: io::Error) -> Error {
        if is_disk_full(&source) {
            Error::DiskFull { path: path.to_owned() }
        } else {
            Error::Io { operation, path: path.to_owned(), source: Arc::new(source) }
        }
    }

    /// Converts a decoding error into `Newer` if a newer version wrote the data, and into `Corrupt`
    /// otherwise.
    pub fn unreadable(path: impl Into<PathBuf>, detail: String, error: &DecodeError) -> Error {
        let path = path.into();
        if error.is_newer() {
            Error::Newer { path, detail }
        } else {
            Error::Corrupt { path, detail }
        }
    }

    /// Converts a failure to decrypt the file or directory at `path`. The result is never `Corrupt`,
    /// because a wrong key must not start the repair of intact data.
    pub fn undecryptable(path: &Path, error: encryption::Error) -> Error {
        let detail = match error {
            encryption::Error::Io(source) => return Error::io("access to KEYS", path, source),
            encryption::Error::NoKey => format!("{error}: set security.encryption.key-file"),
            error => error.to_string(),
        };
        Error::Undecryptable { path: path.to_owned(), detail }
    }

    /// Returns true if a read has failed on corrupt user data, and the engine keeps working.
    pub fn is_corrupt_data(&self) -> bool {
        matches!(self, Error::CorruptData { .. })
    }

    /// Returns the error class, which tells the caller how to react. Most engine errors are fatal.
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::CorruptData { .. }
            | Error::DiskFull { .. }
            | Error::Interrupted
            | Error::NotInMemory => ErrorClass::BackOff,
            Error::KeyLength { .. } => ErrorClass::Invalid,
            Error::Io { .. }
            | Error::Corrupt { .. }
            | Error::NoSpaceToMigrate { .. }
            | Error::Poisoned { .. }
            | Error::Panicked { .. }
            | Error::Locked { .. }
            | Error::NewerFormat { .. }
            | Error::Newer { .. }
            | Error::Mismatch { .. }
            | Error::Undecryptable { .. } => ErrorClass::Fatal,
        }
    }

    /// Returns the error's code in the error catalogue.
    pub fn code(&self) -> Code {
        match self {
            Error::Io { .. } => Code::DiskIo,
            Error::Corrupt { .. } | Error::CorruptData { .. } => Code::Corrupt,
            Error::DiskFull { .. } | Error::NoSpaceToMigrate { .. } => Code::DiskFull,
            Error::Poisoned { .. } => Code::Poisoned,
            Error::Panicked { .. } => Code::Bug,
            Error::Locked { .. } => Code::DataDirLocked,
            Error::NewerFormat { .. } | Error::Newer { .. } => Code::NewerFormat,
            Error::Mismatch { .. } => Code::DataDirMismatch,
            Error::Undecryptable { .. } => Code::EncryptionKey,
            Error::KeyLength { .. } => Code::KeyTooLarge,
            Error::Interrupted | Error::NotInMemory => Code::ServerIsBusy,
        }
    }
}
