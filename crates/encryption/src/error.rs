//! Errors from keys and envelopes. A message follows the name of the file or directory.

use std::io;

use types::codec::DecodeError;

/// The result of an operation on keys or envelopes.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure to obtain a key or to decrypt a record.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The data is encrypted, and the caller has no master key.
    #[error("is encrypted, but no key file is given")]
    NoKey,
    /// None of the master keys has encrypted the data keys.
    #[error(
        "is encrypted with another key: it needs the master key with the fingerprint {needed}, but \
         the key file has {given}; use the key file that has this key"
    )]
    WrongKey {
        /// The fingerprint of the master key that the data needs.
        needed: String,
        /// The fingerprints of the caller's master keys.
        given: String,
    },
    /// Both copies of the `KEYS` file are missing or damaged.
    #[error(
        "is encrypted, but no copy of its KEYS file is readable ({0}); restore the file from a copy"
    )]
    KeysLost(String),
    /// An envelope names a data key that the keyring lacks.
    #[error(
        "needs data key {0}, which KEYS lacks; restore the KEYS file that belongs to this data"
    )]
    UnknownKey(u32),
    /// An envelope's tag is invalid.
    #[error(
        "cannot be decrypted: it was modified or moved, or the KEYS file belongs to other data; \
         restore both from the same copy"
    )]
    BadTag,
    /// A record is plaintext, although all data has been encrypted.
    #[error("is not encrypted, although all data here must be; restore it from an encrypted copy")]
    Plaintext,
    /// A key file cannot be opened or read.
    #[error("cannot be read: {0}")]
    UnreadableKeyFile(io::Error),
    /// A key file cannot be parsed. The message never quotes the file.
    #[error("is not a key file: {0}")]
    InvalidKeyFile(String),
    /// Reading or writing a `KEYS` file failed.
    #[error("has an inaccessible KEYS file: {0}")]
    Io(#[from] io::Error),
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Error {
        Error::KeysLost(error.to_string())
    }
}
