//! Encrypts the engine's small files: manifests, stages and the scrub position. All of them contain
//! user keys.

use std::path::Path;

use encryption::{Context, FileKind, Keyring};

use crate::{Error, Result};

/// The decrypted contents of a file.
pub(super) struct Contents {
    pub(super) bytes: Vec<u8>,
    /// Whether the file must be rewritten with the newest key.
    pub(super) has_stale_key: bool,
}

/// Returns the bytes to store at `path`.
pub(super) fn encrypt(keyring: &Keyring, path: &Path, bytes: Vec<u8>) -> Vec<u8> {
    keyring.wrap(context(path), bytes)
}

/// Decrypts the `file` at `path`. The caller's decoder detects damage.
pub(super) fn decrypt(keyring: &Keyring, path: &Path, file: Vec<u8>) -> Result<Contents> {
    let unwrapped = keyring.unwrap_record(context(path), file);
    let (bytes, key_id) = unwrapped.map_err(|error| Error::undecryptable(path, error))?;
    Ok(Contents { bytes, has_stale_key: key_id != keyring.key_id() })
}

fn context(path: &Path) -> Context {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    Context::named(FileKind::EngineMetadata, &name)
}
