//! Notices when another program deletes a file that the next start needs, and writes it back.
//!
//! A deleted file lives on while it is open, so a node would keep acknowledging writes to it. The
//! guard keeps each such file open, and copies it back to its path. If that fails, the node's logs
//! behave like a full disk until a later attempt succeeds.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use types::sync::{Mutex, RwLock};

use crate::{File, Fs, fs::FileLock};

const COPY_BYTES: usize = 1 << 20;

/// The current descriptor of a guarded file. All users of the file share it.
type Handle = Arc<RwLock<Arc<dyn File>>>;

/// The files that a process needs to start again.
#[derive(Debug)]
pub struct FileGuard {
    fs: Arc<dyn Fs>,
    /// A file's name changes only under this lock.
    files: Mutex<BTreeMap<PathBuf, Handle>>,
    has_lost_data: Arc<AtomicBool>,
    missing: Mutex<Vec<PathBuf>>,
}

/// A file system that registers its files with a [`FileGuard`].
#[derive(Debug)]
struct GuardedFs {
    inner: Arc<dyn Fs>,
    guard: Arc<FileGuard>,
    is_needed: fn(&Path) -> bool,
    is_blocked: Arc<AtomicBool>,
}

#[derive(Debug)]
struct GuardedFile {
    handle: Handle,
    is_blocked: Arc<AtomicBool>,
}

impl FileGuard {
    /// Creates a guard that restores files through `fs`.
    pub fn new(fs: Arc<dyn Fs>) -> Arc<FileGuard> {
        Arc::new(FileGuard {
            fs,
            files: Mutex::default(),
            has_lost_data: Arc::default(),
            missing: Mutex::default(),
        })
    }

    /// Guards the needed files of `inner`, from their first use until their removal.
    pub fn wrap(self: &Arc<Self>, inner: Arc<dyn Fs>, is_needed: fn(&Path) -> bool) -> Arc<dyn Fs> {
        Arc::new(GuardedFs { inner, guard: self.clone(), is_needed, is_blocked: Arc::default() })
    }

    /// Like [`FileGuard::wrap`], but the files accept no writes while any guarded file is lost.
    pub fn wrap_logs(self: &Arc<Self>, is_needed: fn(&Path) -> bool) -> Arc<dyn Fs> {
        let is_blocked = Arc::clone(&self.has_lost_data);
        Arc::new(GuardedFs { inner: self.fs.clone(), guard: self.clone(), is_needed, is_blocked })
    }

    /// Restores the deleted files, and checks that the `external` ones exist. Returns the outcome
    /// for each file that was restored or has newly gone missing.
    pub fn check(&self, external: &[PathBuf]) -> Vec<(PathBuf, io::Result<()>)> {
        let paths = Vec::from_iter(self.files.lock().keys().cloned());
        let mut outcomes = Vec::new();
        for path in paths.into_iter().filter(|path| self.is_deleted(path)) {
            let restored = self.restore(&self.files.lock(), &path);
            if !matches!(restored, Ok(false)) {
                outcomes.push((path, restored.map(drop)));
            }
        }
        let has_lost_data = outcomes.iter().any(|(_, outcome)| outcome.is_err());
        self.has_lost_data.store(has_lost_data, Ordering::SeqCst);

        let deleted = external.iter().filter(|path| self.is_deleted(path));
        outcomes.extend(deleted.map(|path| (path.clone(), Err(io::ErrorKind::NotFound.into()))));

        let failures = outcomes.iter().filter(|(_, outcome)| outcome.is_err());
        let missing = failures.map(|(path, _)| path.clone()).collect();
        let known = std::mem::replace(&mut *self.missing.lock(), missing);
        outcomes.retain(|(path, outcome)| outcome.is_ok() || !known.contains(path));
        outcomes
    }

    /// Returns true if any file was still missing after the last check.
    pub fn lacks_files(&self) -> bool {
        !self.missing.lock().is_empty()
    }

    fn is_deleted(&self, path: &Path) -> bool {
        // Other checks report a failing disk.
        matches!(self.fs.exists(path), Ok(false))
    }

    /// Writes a guarded file back if it was deleted, and returns whether it was. A missing directory
    /// is not recreated, because its other files are lost.
    fn restore(&self, files: &BTreeMap<PathBuf, Handle>, path: &Path) -> io::Result<bool> {
        let Some(handle) = files.get(path).filter(|_| self.is_deleted(path)) else {
            return Ok(false);
        };

        // The lock keeps writes from going to the old file during the copy.
        let mut file = handle.write();
        let temporary = path.with_added_extension("restored.tmp");
        let restored = self.fs.open(&temporary)?;
        if let Err(error) = copy(&**file, &*restored) {
            return self.fs.remove(&temporary).and(Err(error));
        }

        self.fs.rename(&temporary, path)?;
        *file = restored;
        self.fs.sync_dir(path.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
        Ok(true)
    }
}

fn copy(from: &dyn File, to: &dyn File) -> io::Result<()> {
    let len = from.len()?;
    let mut buffer = vec![0; COPY_BYTES];
    for offset in (0..len).step_by(COPY_BYTES) {
        let chunk = &mut buffer[..(len - offset).min(COPY_BYTES as u64) as usize];
        from.read_exact_at(chunk, offset)?;
        to.write_all_at(chunk, offset)?;
    }
    to.set_len(len)?;
    to.sync()
}

impl GuardedFs {
    /// Removes a file with `remove`, which returns whether it has.
    fn unlink(&self, path: &Path, remove: impl FnOnce() -> io::Result<bool>) -> io::Result<bool> {
        // Freeing a large file is slow, so that happens without the lock.
        let Some(handle) = self.guard.files.lock().remove(path) else { return remove() };
        let removed = if self.guard.is_deleted(path) { Ok(true) } else { remove() };
        if !matches!(removed, Ok(true)) {
            self.guard.files.lock().insert(path.to_owned(), handle);
        }
        removed
    }
}

impl Fs for GuardedFs {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if !(self.is_needed)(path) {
            return self.inner.open(path);
        }

        // Opening a deleted file would create an empty one.
        self.guard.restore(&self.guard.files.lock(), path)?;
        let file = self.inner.open(path)?;
        let new = || Arc::new(RwLock::new(file.clone()));
        let handle = self.guard.files.lock().entry(path.to_owned()).or_insert_with(new).clone();
        *handle.write() = file;
        Ok(Arc::new(GuardedFile { handle, is_blocked: Arc::clone(&self.is_blocked) }))
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let bytes = self.inner.read(path)?;
        if bytes.is_some() && (self.is_needed)(path) {
            let handle = Arc::new(RwLock::new(self.inner.open_existing(path)?));
            self.guard.files.lock().entry(path.to_owned()).or_insert(handle);
        }
        Ok(bytes)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.guard.files.lock();
        self.guard.restore(&files, from)?;
        self.inner.rename(from, to)?;

        files.remove(to);
        if let Some(handle) = files.remove(from).filter(|_| (self.is_needed)(to)) {
            files.insert(to.to_owned(), handle);
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.unlink(path, || self.inner.remove(path).map(|()| true)).map(drop)
    }

    fn remove_unless_pinned(&self, path: &Path) -> io::Result<bool> {
        self.unlink(path, || self.inner.remove_unless_pinned(path))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner.create_dir_all(path)
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.inner.open_existing(path)
    }

    fn space(&self, path: &Path) -> (u64, u64) {
        self.inner.space(path)
    }

    fn root_only_bytes(&self, path: &Path) -> u64 {
        self.inner.root_only_bytes(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.inner.list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        self.inner.lock(path)
    }

    fn make_private(&self, path: &Path) {
        self.inner.make_private(path);
    }

    fn pin(&self, path: &Path) -> io::Result<FileLock> {
        self.inner.pin(path)
    }
}

impl File for GuardedFile {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.is_blocked.load(Ordering::SeqCst) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "a data file was deleted"));
        }
        self.handle.read().write_all_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.handle.read().len()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.handle.read().read_exact_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.handle.read().set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.handle.read().allocate(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.handle.read().sync()
    }

    fn start_writeback(&self) -> io::Result<()> {
        self.handle.read().start_writeback()
    }

    fn evict_from(&self, offset: u64) {
        self.handle.read().evict_from(offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::RealFs;

    #[test]
    fn deleted_files_come_back_with_earlier_and_later_writes() {
        let dir = tempfile::tempdir().unwrap();
        let [log, format, old] = ["log", "FORMAT", "old"].map(|name| dir.path().join(name));
        let guard = FileGuard::new(Arc::new(RealFs));
        let fs = guard.wrap_logs(|_| true);
        fs.replace(&format, b"format").unwrap();
        fs.replace(&old, b"old").unwrap();
        fs.remove(&old).unwrap();
        let file = fs.open(&log).unwrap();

        RealFs.remove(&log).unwrap();
        RealFs.remove(&format).unwrap();
        file.write_all_at(b"a", 0).unwrap();
        assert_eq!(guard.check(&[]).len(), 2);
        file.write_all_at(b"b", 1).unwrap();

        assert!(!guard.lacks_files());
        assert_eq!(RealFs.read(&log).unwrap().unwrap(), b"ab");
        assert_eq!(RealFs.read(&format).unwrap().unwrap(), b"format");
        assert_eq!(RealFs.list(dir.path()).unwrap(), [format, log]);
    }

    #[test]
    fn log_accepts_no_write_until_its_directory_is_back() {
        let dir = tempfile::tempdir().unwrap();
        let guard = FileGuard::new(Arc::new(RealFs));
        let file = guard.wrap_logs(|_| true).open(&dir.path().join("log")).unwrap();

        std::fs::remove_dir_all(&dir).unwrap();
        assert!(matches!(guard.check(&[])[..], [(_, Err(_))]));
        assert!(guard.check(&[]).is_empty() && guard.lacks_files());
        assert_eq!(file.write_all_at(b"a", 0).unwrap_err().kind(), io::ErrorKind::StorageFull);

        // A missing external file blocks nothing.
        RealFs.create_dir_all(dir.path()).unwrap();
        guard.check(&[dir.path().join("key")]);
        assert!(guard.lacks_files());
        file.write_all_at(b"a", 0).unwrap();
    }
}
