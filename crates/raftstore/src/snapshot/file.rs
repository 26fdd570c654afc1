//! The file of a received snapshot.
//!
//! Without encryption, the file holds the snapshot's records as they arrived. With encryption, it
//! holds them in a sequence of wrapped blocks. Each block is bound to its snapshot and offset. The
//! snapshot's last record reveals a truncation.

use std::{io, path::PathBuf, sync::Arc};

use encryption::{Context, ENCRYPTED, FileKind, KeyId, Keyring};
use runtime::fs::File;
use types::codec::{self, DecodeError, RECORD_HEADER};

use super::{SnapshotId, Snapshots, corrupt};
use crate::error::{Error, Result};

/// The maximum plaintext size of an encrypted block.
const BLOCK_BYTES: usize = 64 << 10;

/// An open snapshot file, which is written or read sequentially.
pub(super) struct SnapshotFile {
    pub(super) path: PathBuf,
    pub(super) len: u64,
    pub(super) key_id: KeyId,
    id: SnapshotId,
    file: Arc<dyn File>,
    keyring: Keyring,
    read_offset: u64,
}

impl SnapshotFile {
    /// Creates an empty file at `path`.
    pub(super) fn create(snapshots: &Snapshots, id: SnapshotId, path: PathBuf) -> Result<Self> {
        let file = snapshots.fs.open(&path).map_err(|error| super::io(&path, error))?;
        let keyring = snapshots.keyring.clone();
        let key_id = keyring.key_id();
        let created = SnapshotFile { path, len: 0, key_id, id, file, keyring, read_offset: 0 };
        created.run(|file| file.set_len(0))?;
        Ok(created)
    }

    /// Opens the file of a completely received snapshot.
    pub(super) fn open(snapshots: &Snapshots, id: SnapshotId) -> Result<SnapshotFile> {
        let path = snapshots.path(id);
        let failed = |error| super::io(&path, error);
        let file = snapshots.fs.open_existing(&path).map_err(failed)?;
        let len = file.len().map_err(failed)?;

        // The version of the first record shows whether the file is encrypted.
        let mut start =
            vec![0; len.min((RECORD_HEADER + encryption::OVERHEAD_BYTES) as u64) as usize];
        file.read_exact_at(&mut start, 0).map_err(failed)?;
        let key_id = match start.get(RECORD_HEADER - 1..) {
            Some([ENCRYPTED, envelope @ ..]) => Keyring::key_of(envelope).unwrap_or_default(),
            _ => KeyId::PLAINTEXT,
        };

        let keyring = snapshots.keyring.clone();
        Ok(SnapshotFile { path, len, key_id, id, file, keyring, read_offset: 0 })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<()> {
        if self.key_id == KeyId::PLAINTEXT {
            return self.write(bytes);
        }
        for block in bytes.chunks(BLOCK_BYTES) {
            self.write(&self.keyring.wrap(self.context(self.len), block.to_vec()))?;
        }
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.run(|file| file.write_all_at(bytes, self.len))?;
        self.len += bytes.len() as u64;
        Ok(())
    }

    /// Returns the next bytes of the snapshot's records. Fails at the end of the file.
    pub(super) fn read_next(&mut self) -> Result<Vec<u8>> {
        let offset = self.read_offset;
        let bytes = self.read(RECORD_HEADER + encryption::OVERHEAD_BYTES + BLOCK_BYTES)?;
        let undecryptable = |error| engine::Error::undecryptable(&self.path, error);
        if self.key_id == KeyId::PLAINTEXT {
            self.keyring.check(KeyId::PLAINTEXT).map_err(undecryptable)?;
            self.read_offset += bytes.len() as u64;
            return Ok(bytes);
        }

        let (_, envelope, len) =
            codec::get_record(&bytes).map_err(|error| corrupt(&self.path, error))?;
        let block = self.keyring.decrypt(self.context(offset), envelope.to_vec());
        let block = block.map_err(undecryptable)?;
        self.read_offset += len as u64;
        Ok(block)
    }

    /// Reads up to `len` bytes at the read offset.
    fn read(&self, len: usize) -> Result<Vec<u8>> {
        if self.read_offset == self.len {
            return Err(corrupt(&self.path, DecodeError::Truncated));
        }
        let mut bytes = vec![0; (self.len - self.read_offset).min(len as u64) as usize];
        self.run(|file| file.read_exact_at(&mut bytes, self.read_offset))?;
        Ok(bytes)
    }

    fn context(&self, offset: u64) -> Context {
        let SnapshotId { region, applied } = self.id;
        Context::numbered(FileKind::Snapshot, [region.0, applied.term, applied.index, offset])
    }

    /// Runs an operation on the file, and adds the path to its error.
    pub(super) fn run(
        &self,
        operation: impl FnOnce(&dyn File) -> io::Result<()>,
    ) -> Result<(), Error> {
        operation(&*self.file).map_err(|error| super::io(&self.path, error))
    }
}
