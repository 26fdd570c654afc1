//! A temporary file for data that exceeds a memory buffer.
//!
//! The file has no name, so it disappears even if the process is killed. It is always encrypted,
//! because its data may come from a cluster that is encrypted at rest. The key exists only in
//! memory. The encryption also detects corruption.

use std::{
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::Path,
};

use tempfile::SpooledTempFile;
use types::sync::Mutex;

use crate::{Context, FileKind, Keyring};

/// An append-only file of blocks. Reads and appends block the thread.
#[derive(Debug)]
pub struct SpillFile {
    file: Mutex<SpooledTempFile>,
    keyring: Keyring,
}

/// The location of a block in a [`SpillFile`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SpillBlock {
    offset: u64,
    len: usize,
}

impl SpillFile {
    /// Returns an empty file. It stays in memory until it exceeds `memory_bytes_max`, and then
    /// moves to `dir`.
    pub fn new(dir: &Path, memory_bytes_max: usize) -> SpillFile {
        let file = Mutex::new(SpooledTempFile::new_in(memory_bytes_max, dir));
        SpillFile { file, keyring: Keyring::ephemeral() }
    }

    /// Appends `data` as one block.
    pub fn append(&self, data: &[u8]) -> io::Result<SpillBlock> {
        let mut file = self.file.lock();
        let offset = file.seek(SeekFrom::End(0))?;
        let envelope = self.keyring.encrypt(context(offset), data);
        file.write_all(&envelope)?;
        Ok(SpillBlock { offset, len: envelope.len() })
    }

    /// Returns the data of a block.
    pub fn read(&self, block: SpillBlock) -> io::Result<Vec<u8>> {
        let mut envelope = vec![0; block.len];
        let mut file = self.file.lock();
        file.seek(SeekFrom::Start(block.offset))?;
        file.read_exact(&mut envelope)?;
        drop(file);

        let data = self.keyring.decrypt(context(block.offset), envelope);
        data.map_err(|_| io::Error::other("a block is corrupt"))
    }
}

impl SpillBlock {
    /// Returns the size of the file up to the end of this block.
    pub fn end(&self) -> u64 {
        self.offset + self.len as u64
    }
}

fn context(offset: u64) -> Context {
    Context::numbered(FileKind::Temporary, [offset])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_reveals_no_data_and_detects_every_corrupt_byte() {
        let spill = SpillFile::new(&std::env::temp_dir(), 0);
        let block = spill.append(b"CANARY").unwrap();
        assert!(spill.file.lock().is_rolled());

        let mut stored = Vec::new();
        spill.file.lock().rewind().unwrap();
        spill.file.lock().read_to_end(&mut stored).unwrap();
        assert_eq!(stored.len() as u64, block.end());
        assert!(!stored.windows(6).any(|bytes| bytes == b"CANARY"));

        let overwrite = |offset, byte| {
            spill.file.lock().seek(SeekFrom::Start(offset)).unwrap();
            spill.file.lock().write_all(&[byte]).unwrap();
        };
        for (offset, byte) in (0..).zip(stored) {
            overwrite(offset, !byte);
            assert_eq!(spill.read(block).unwrap_err().to_string(), "a block is corrupt");
            overwrite(offset, byte);
        }
        assert_eq!(spill.read(block).unwrap(), b"CANARY");
    }
}
