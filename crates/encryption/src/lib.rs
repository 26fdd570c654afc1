//! Encryption at rest, for data directories and backups.
//!
//! The operator's key file lists [`MasterKeys`]. The newest one encrypts a [`KeySet`] of numbered
//! *data keys*, which a directory stores in its `KEYS` file ([`DirKeys`]). A [`Keyring`] encrypts
//! records with the newest data key.
//!
//! Each record is encrypted on its own, inside a checksum. Recovery therefore tells torn writes from
//! corruption without a key, and there is no registry of encrypted files. A record that has a valid
//! checksum and cannot be decrypted is never damage: the key is wrong, or the file was manipulated.
//!
//! docs/internals/formats.md describes the encodings.
#![forbid(unsafe_code)]

mod context;
mod dir;
mod entropy;
mod error;
mod key_set;
mod keyring;
mod master;
mod spill;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;

pub use context::{Context, FileKind};
pub use dir::DirKeys;
pub use entropy::{Entropy, Salt};
pub use error::{Error, Result};
pub use key_set::KeySet;
pub use keyring::{ENCRYPTED, KeyId, Keyring, OVERHEAD_BYTES};
pub use master::{KEY_FILE_BYTES_MAX, MasterKeys};
pub use spill::{SpillBlock, SpillFile};

/// A 256-bit key, which is erased from memory when it is dropped.
type Secret = zeroize::Zeroizing<[u8; 32]>;
