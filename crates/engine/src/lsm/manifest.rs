//! The manifest, which lists the slices of all column families.
//!
//! The manifest is one file that each commit replaces atomically. A flush is therefore atomic
//! across column families, and a damaged manifest is never mistaken for a torn write. A large
//! manifest refers to a checkpoint file for the slices that have not changed, so a commit writes
//! little however many SSTs there are. docs/internals/formats.md describes the encoding.

mod encoding;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use runtime::Fs;
use types::{KeyRange, codec::DecodeError, mutant, sometimes};

use self::encoding::Checkpoint;
pub use self::encoding::{decode_slice, encode_slice};
use super::{
    caches::{Caches, Descriptors},
    metadata,
    table::TableRecord,
};
use crate::{ColumnFamily, Error, Options, PerCf, Result, is_disk_full};

const FILE: &str = "MANIFEST";

/// A checkpoint's name is this prefix and its number.
const CHECKPOINT_PREFIX: &str = "MANIFEST-";

/// The parent of the SST directories of a new engine.
const TABLES_DIR: &str = "tables";

/// A manifest of up to this many blocks is cheap enough to write without a new checkpoint.
const SMALL_MANIFEST_BLOCKS: usize = 4;

/// The contents of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Manifest(pub(super) PerCf<CfManifest>);

/// The SSTs of one column family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CfManifest {
    /// The directory of the SSTs, relative to the engine's directory.
    pub(super) table_dir: String,
    /// The runs, oldest first.
    pub(super) runs: Vec<Vec<SliceRecord>>,
}

/// An SST and its visible key range, which is [`KeyRange::all`] if it covers the whole SST.
pub type SliceRecord = (TableRecord, KeyRange);

impl Manifest {
    /// Encodes the manifest without reference to a checkpoint.
    pub(super) fn encode(&self) -> Vec<u8> {
        encoding::encode(self, &Checkpoint::default())
    }

    /// Decodes the result of [`Manifest::encode`], which was stored at `path`.
    pub(super) fn decode(bytes: &[u8], path: &Path) -> Result<Manifest> {
        encoding::decode(bytes, &Checkpoint::default()).map_err(unreadable(path))
    }
}

/// Reads and writes the manifest and its checkpoint.
pub(super) struct ManifestFile {
    caches: Arc<Caches>,
    dir: PathBuf,
    small_bytes: usize,
    checkpoint: Checkpoint,
    /// The bytes to spend on manifests before the next checkpoint. It starts at the size of the
    /// last checkpoint, which minimizes the total.
    credit: usize,
    /// Whether a file that was read does not have the newest encryption key.
    pub(super) has_stale_key: bool,
}

impl ManifestFile {
    pub(super) fn new(caches: Arc<Caches>, dir: &Path, options: &Options) -> ManifestFile {
        ManifestFile {
            caches,
            dir: dir.to_owned(),
            small_bytes: SMALL_MANIFEST_BLOCKS * options.block_bytes,
            checkpoint: Checkpoint::default(),
            credit: 0,
            has_stale_key: false,
        }
    }

    /// Reads the manifest. Returns `None` if there is none.
    pub(super) fn read(&mut self) -> Result<Option<Manifest>> {
        // The last process may have renamed the manifest without making the rename durable. The
        // engine is about to delete the files that only the previous manifest lists.
        let path = self.dir.join(FILE);
        let bytes = self
            .caches
            .descriptors
            .with_spare(|fs| fs.sync_dir(&self.dir).and_then(|()| fs.read(&path)));
        let Some(bytes) = bytes.map_err(|error| Error::io("manifest read", &path, error))? else {
            return Ok(None);
        };

        let bytes = self.decrypt(&path, bytes)?;
        let (number, _) = encoding::header(&bytes).map_err(unreadable(&path))?;
        if number > 0 {
            self.read_checkpoint(number)?;
        }
        encoding::decode(&bytes, &self.checkpoint).map(Some).map_err(unreadable(&path))
    }

    fn read_checkpoint(&mut self, number: u64) -> Result<()> {
        let path = self.checkpoint_path(number);
        let bytes = self.caches.descriptors.with_spare(|fs| fs.read(&path));
        let bytes = bytes.map_err(|error| Error::io("manifest read", &path, error))?;
        let Some(bytes) = bytes else {
            return Err(Error::Corrupt { path, detail: "the file is missing".to_owned() });
        };

        let bytes = self.decrypt(&path, bytes)?;
        let manifest = Manifest::decode(&bytes, &path)?;
        self.checkpoint = Checkpoint::new(number, &manifest);
        self.credit = bytes.len();
        Ok(())
    }

    fn decrypt(&mut self, path: &Path, file: Vec<u8>) -> Result<Vec<u8>> {
        let contents = metadata::decrypt(&self.caches.keyring, path, file)?;
        self.has_stale_key |= contents.has_stale_key;
        Ok(contents.bytes)
    }

    /// Creates the directories and the manifest of an empty engine.
    pub(super) fn create(&mut self) -> Result<Manifest> {
        let manifest = Manifest(ColumnFamily::ALL.map(|cf| CfManifest {
            table_dir: format!("{TABLES_DIR}/{}", cf.name()),
            runs: Vec::new(),
        }));

        let failed = |error| Error::io("engine creation", &self.dir, error);
        for cf in &manifest.0 {
            let table_dir = self.dir.join(&cf.table_dir);
            self.fs().create_dir_all(&table_dir).map_err(failed)?;
            if !self.fs().list(&table_dir).map_err(failed)?.is_empty() {
                let detail = "the file is missing, but the engine has SSTs".to_owned();
                return Err(Error::Corrupt { path: self.dir.join(FILE), detail });
            }
        }

        // The SST directories, their parent and the engine's directory are all new entries.
        for parent in self.dir.join(TABLES_DIR).ancestors().take(3) {
            self.fs().sync_dir(parent).map_err(failed)?;
        }
        self.write(&manifest)?;
        Ok(manifest)
    }

    /// Atomically and durably replaces the manifest. After `DiskFull`, nothing has changed.
    pub(super) fn write(&mut self, manifest: &Manifest) -> Result<()> {
        let path = self.dir.join(FILE);
        let changes = encoding::encode(manifest, &self.checkpoint);
        if changes.len() <= self.credit.max(self.small_bytes) {
            self.credit = self.credit.saturating_sub(changes.len());
            return self.replace(&path, &changes);
        }

        match self.write_checkpoint(manifest) {
            Err(Error::DiskFull { .. }) => self.replace(&path, &changes),
            written => written,
        }
    }

    /// Like [`write`](ManifestFile::write), but relies on no existing file.
    pub(super) fn rewrite(&mut self, manifest: &Manifest) -> Result<()> {
        if self.checkpoint.number == 0 {
            self.write(manifest)
        } else {
            self.write_checkpoint(manifest)
        }
    }

    fn write_checkpoint(&mut self, manifest: &Manifest) -> Result<()> {
        sometimes!("engine writes a manifest checkpoint");
        let checkpoint = Checkpoint::new(self.checkpoint.number + 1, manifest);
        let old_path = self.checkpoint_path(self.checkpoint.number);
        let new_path = self.checkpoint_path(checkpoint.number);
        let complete = manifest.encode();
        self.replace(&new_path, &complete)?;

        let descriptors = &self.caches.descriptors;
        if mutant!("engine_deletes_checkpoint_before_manifest") {
            descriptors.remove_unused(&old_path);
        }
        let written = self.replace(&self.dir.join(FILE), &encoding::encode(manifest, &checkpoint));
        if let Err(Error::DiskFull { .. }) = written {
            descriptors.remove_unused(&new_path);
        }
        written?;

        descriptors.remove_unused(&old_path);
        self.checkpoint = checkpoint;
        self.credit = complete.len();
        Ok(())
    }

    pub(super) fn delete_unused_checkpoints(&self) -> Result<()> {
        let current = self.checkpoint_path(self.checkpoint.number);
        let paths = self.caches.descriptors.with_spare(|fs| fs.list(&self.dir));
        for path in paths.map_err(|error| Error::io("directory listing", &self.dir, error))? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let number = name.strip_prefix(CHECKPOINT_PREFIX).map(|it| it.trim_end_matches(".tmp"));
            if number.is_some_and(|it| it.parse::<u64>().is_ok()) && path != current {
                self.caches.descriptors.remove_unused(&path);
            }
        }
        Ok(())
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        replace_file(&self.caches, path, bytes)
    }

    fn checkpoint_path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{CHECKPOINT_PREFIX}{number}"))
    }

    fn fs(&self) -> &dyn Fs {
        &*self.caches.descriptors.fs
    }
}

/// Like [`Fs::replace`], but encrypts `bytes`, and only returns `DiskFull` if the file is certain to
/// be unchanged.
pub(super) fn replace_file(caches: &Caches, path: &Path, bytes: &[u8]) -> Result<()> {
    let descriptors = &caches.descriptors;
    let bytes = metadata::encrypt(&caches.keyring, path, bytes.to_vec());
    let temporary = path.with_extension("tmp");
    let renamed = descriptors.with_spare(|fs| {
        let file = fs.open(&temporary)?;
        file.set_len(0)?;
        file.write_all_at(&bytes, 0)?;
        file.sync()?;
        fs.rename(&temporary, path)
    });
    if renamed.as_ref().is_err_and(is_disk_full) {
        descriptors.remove_unused(&temporary);
    }
    renamed.map_err(|error| Error::io("manifest write", path, error))?;

    if mutant!("engine_skips_manifest_directory_fsync") {
        return Ok(());
    }
    sync_parent(descriptors, path)
}

/// Makes the rename or removal of `path` durable. Every failure is fatal, even on a full disk.
pub(super) fn sync_parent(descriptors: &Descriptors, path: &Path) -> Result<()> {
    let dir = path.parent().expect("a file must have a directory");
    descriptors.with_spare(|fs| fs.sync_dir(dir)).map_err(|error: io::Error| Error::Io {
        operation: "directory fsync",
        path: dir.to_owned(),
        source: Arc::new(error),
    })
}

fn unreadable(path: &Path) -> impl Fn(DecodeError) -> Error {
    move |error| Error::unreadable(path, error.to_string(), &error)
}
