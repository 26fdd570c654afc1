//! A file system that can stop right after a file deletion. A premature deletion only does harm
//! until the next manifest is in place, and random faults rarely hit that window.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use runtime::{File, Fs, fs::FileLock, sim::SimFs};

/// The engine's view of a machine's file system.
#[derive(Debug)]
pub(super) struct EngineFs {
    pub(super) fs: SimFs,
    /// While this is set, the operation after a deletion is the last one.
    pub(super) stops_after_deletion: Arc<AtomicBool>,
}

impl Fs for EngineFs {
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.fs.remove(path)?;
        if self.stops_after_deletion.load(Ordering::Relaxed) {
            self.fs.cut_power_after(0);
        }
        Ok(())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir_all(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.open(path)
    }

    fn space(&self, path: &Path) -> (u64, u64) {
        self.fs.space(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.fs.exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.fs.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        self.fs.lock(path)
    }
}
