//! A real file system that starts to fail at a chosen change.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use runtime::{
    File, Fs,
    fs::{FileLock, Stat},
    real::RealFs,
};
use types::sync::Mutex;

/// What happens from the chosen change on.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// No further change happens, as if the process had been killed.
    Kill,
    /// Only removals succeed.
    FullDisk,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Change {
    Write,
    Sync,
    Removal,
}

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultyFs {
    /// The fault, and the number of changes that succeed before it.
    pub(crate) fault: Option<(Fault, usize)>,
    /// The free space to report, if any.
    pub(crate) free_bytes: Option<u64>,
    /// Whether fsyncs reach the OS. Only a simulated power failure needs them.
    pub(crate) has_syncs: bool,
    /// All attempted changes.
    pub(crate) changes: Arc<Mutex<Vec<Change>>>,
}

impl FaultyFs {
    fn change<T>(&self, change: Change, make: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let mut changes = self.changes.lock();
        changes.push(change);
        match self.fault.filter(|(_, successes)| changes.len() > *successes) {
            Some((Fault::Kill, _)) => Err(io::Error::other("killed")),
            Some(_) if change != Change::Removal => Err(io::ErrorKind::StorageFull.into()),
            _ => make(),
        }
    }

    fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.change(Change::Sync, || if self.has_syncs { sync() } else { Ok(()) })
    }
}

impl Fs for FaultyFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealFs.create_dir_all(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.change(Change::Write, || RealFs.open(path))?;
        Ok(Arc::new(FaultyFile { file, fs: self.clone() }))
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        RealFs.open_existing(path)
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        RealFs.read(path)
    }

    fn space(&self, _: &Path) -> (u64, u64) {
        self.free_bytes.map_or((0, 0), |free_bytes| (1 << 40, free_bytes))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealFs.exists(path)
    }

    fn stat(&self, path: &Path) -> io::Result<Option<Stat>> {
        RealFs.stat(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        RealFs.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(Change::Write, || RealFs.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if !RealFs.exists(path)? && !path.is_symlink() {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.change(Change::Removal, || RealFs.remove(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sync(|| RealFs.sync_dir(dir))
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        RealFs.lock(path)
    }
}

#[derive(Debug)]
struct FaultyFile {
    file: Arc<dyn File>,
    fs: FaultyFs,
}

impl File for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset)
    }

    /// A failed write is torn.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(&bytes[..bytes.len() / 2], offset)?;
        self.fs.change(Change::Write, || self.file.write_all_at(bytes, offset))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.fs.change(Change::Write, || self.file.set_len(len))
    }

    fn sync(&self) -> io::Result<()> {
        self.fs.sync(|| self.file.sync())
    }
}
