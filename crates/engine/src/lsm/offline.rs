//! Writes the files of an engine that is not open. A migration builds its result from these parts.
//!
//! The caller must hold the lock of the data directory.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use runtime::{Fs, real::RealClock};

use super::{
    caches::Caches,
    files::Files,
    manifest::{Manifest, replace_file, sync_parent},
    metadata,
    writer::{Output, write_table},
};
pub use super::{
    manifest::{SliceRecord, decode_slice, encode_slice},
    table::{Entry, Properties, TableRecord},
};
use crate::{ColumnFamily, Error, Options, Result};

/// An unfinished SST has this name, so that the next attempt reuses its space after a crash.
const UNFINISHED_SST: &str = "SST.tmp";

/// The directory of an engine that is not open.
pub struct EngineDir {
    path: PathBuf,
    files: Files,
}

/// A description of an SST to write.
#[derive(Clone, Copy, Debug)]
pub struct NewSst<'a> {
    /// The directory of the column family's SSTs.
    pub table_dir: &'a Path,
    /// The column family.
    pub cf: ColumnFamily,
    /// An ID that no SST of any column family has.
    pub id: u64,
    /// Whether the SST is meant for the bottom run, which determines its compression.
    pub is_bottom: bool,
    /// The uncompressed size at which the SST takes no further entry.
    pub bytes_max: u64,
}

impl EngineDir {
    /// Creates a handle, without any I/O. New files get the compression and the key of `options`.
    pub fn new(fs: Arc<dyn Fs>, path: &Path, options: &Options) -> EngineDir {
        let caches = Arc::new(Caches::new(fs, Arc::new(RealClock::new()), options));
        let files = Files::new(caches, path, &Manifest::default(), options);
        EngineDir { path: path.to_owned(), files }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the file system of the directory.
    pub fn fs(&self) -> &dyn Fs {
        self.files.fs()
    }

    /// Reads and decrypts a manifest or a checkpoint. Returns `None` if the file does not exist.
    pub fn read_metadata(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let path = self.path.join(name);
        let file =
            self.fs().read(&path).map_err(|error| Error::io("manifest read", &path, error))?;
        let decrypt = |file| Ok(metadata::decrypt(&self.files.caches.keyring, &path, file)?.bytes);
        file.map(decrypt).transpose()
    }

    /// Encrypts a manifest, and replaces its file atomically and durably.
    pub fn replace_metadata(&self, name: &str, bytes: &[u8]) -> Result<()> {
        replace_file(&self.files.caches, &self.path.join(name), bytes)
    }

    /// Writes a durable SST. There must be at least one entry, and the keys must be ascending.
    pub fn write_sst(
        &self,
        sst: NewSst<'_>,
        entries: &mut dyn Iterator<Item = Result<Entry>>,
    ) -> Result<TableRecord> {
        let descriptors = &self.files.caches.descriptors;
        let unfinished = self.path.join(UNFINISHED_SST);
        descriptors.remove_unused(&unfinished);

        let output = Output { is_bottom: sst.is_bottom, ..Output::flushed(sst.cf, sst.bytes_max) };
        let written = write_table(&self.files, output, sst.id, unfinished.clone(), entries);
        let (record, _) = written.inspect_err(|_| descriptors.remove_unused(&unfinished))?;

        let path = sst.table_dir.join(sst.id.to_string());
        let renamed = self.files.vacate(&path).and_then(|()| self.fs().rename(&unfinished, &path));
        renamed.map_err(|error| Error::io("SST write", &path, error))?;
        sync_parent(descriptors, &path)?;
        Ok(record)
    }
}
