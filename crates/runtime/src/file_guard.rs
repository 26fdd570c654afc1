//! Notices when another program deletes, renames, replaces or truncates a file that the next start
//! needs, and writes it back.
//!
//! A file lives on while it is open, so a node would keep acknowledging writes to it. The guard
//! keeps each such file open, and compares it with the file at its path. A descriptor does not
//! survive a truncation, so the guard also keeps small files in memory. While a Raft log cannot be
//! written back, or a directory is displaced ([`AnchoredFs`]), the logs behave like a full disk.
//!
//! Another file that has taken a guarded name may be the only copy of its data. The guard reports
//! it, and keeps the node from replacing or deleting it.
//!
//! SSTs are too many for that. The engine checks them, through [`FileGuard::add_check`].

mod guarded;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use types::sync::Mutex;

use self::guarded::{Guarded, GuardedFile};
pub use self::guarded::{Source, write_back};
use crate::{
    File, Fs,
    fs::{FileLock, Stat},
    real::AnchoredFs,
};

/// The damaged files that a check has found, and whether it has restored each.
pub type Outcomes = Vec<(PathBuf, io::Result<()>)>;

type Files = BTreeMap<PathBuf, Arc<Guarded>>;
type Check = Box<dyn Fn() -> Outcomes + Send>;

/// Determines how a file is guarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A small file, which is also kept in memory.
    Metadata,
    /// A segment of a store's Raft log. None accepts a write while one is lost.
    Log,
    /// A file that mostly holds space.
    Reserve,
}

/// The files that a process needs to start again.
pub struct FileGuard {
    fs: Arc<dyn Fs>,
    dirs: Arc<AnchoredFs>,
    /// A file's name changes only under this lock.
    files: Mutex<Files>,
    checks: Mutex<Vec<Check>>,
    has_lost_log: Arc<AtomicBool>,
    missing: Mutex<BTreeSet<PathBuf>>,
}

/// A file system that registers its files with a [`FileGuard`].
#[derive(Debug)]
struct GuardedFs {
    inner: Arc<dyn Fs>,
    guard: Arc<FileGuard>,
    kind_of: fn(&Path) -> Option<Kind>,
}

impl FileGuard {
    /// Creates a guard that restores files through `fs`, which must wrap `dirs`.
    pub fn new(dirs: Arc<AnchoredFs>, fs: Arc<dyn Fs>) -> Arc<FileGuard> {
        Arc::new(FileGuard {
            fs,
            dirs,
            files: Mutex::default(),
            checks: Mutex::default(),
            has_lost_log: Arc::default(),
            missing: Mutex::default(),
        })
    }

    /// Returns the file system that every guarded one must wrap.
    pub fn dirs(&self) -> &Arc<AnchoredFs> {
        &self.dirs
    }

    /// Guards the files of `inner` that have a kind, from their first use until their removal.
    pub fn wrap(
        self: &Arc<Self>,
        inner: Arc<dyn Fs>,
        kind_of: fn(&Path) -> Option<Kind>,
    ) -> Arc<dyn Fs> {
        Arc::new(GuardedFs { inner, guard: self.clone(), kind_of })
    }

    /// Adds a check of other files. It must return a missing file each time, until that is back.
    pub fn add_check(&self, check: impl Fn() -> Outcomes + Send + 'static) {
        self.checks.lock().push(Box::new(check));
    }

    /// Checks all files, and restores those that it can. Returns the outcome for each file that was
    /// restored or has newly gone missing.
    pub fn check(&self) -> Outcomes {
        let files = self.files.lock().clone();
        let displaced = self.dirs.find_displaced().into_iter();
        let mut outcomes = Vec::from_iter(displaced.map(|(dir, error)| (dir, Err(error))));
        let mut has_lost_log = !outcomes.is_empty();
        for (path, file) in files {
            if !file.is_damaged(&*self.fs, &path) {
                continue;
            }

            // The node itself may have renamed or removed the file, so check again under the lock.
            let restored = self.restore(&self.files.lock(), &path);
            has_lost_log |= restored.is_err() && file.kind == Kind::Log;
            if !matches!(restored, Ok(false)) {
                outcomes.push((path, restored.map(drop)));
            }
        }
        self.has_lost_log.store(has_lost_log, Ordering::SeqCst);
        outcomes.extend(self.checks.lock().iter().flat_map(|check| check()));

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

    /// Writes a guarded file back if it is damaged, and returns whether it was.
    fn restore(&self, files: &Files, path: &Path) -> io::Result<bool> {
        let Some(file) = files.get(path).filter(|file| file.is_damaged(&*self.fs, path)) else {
            return Ok(false);
        };
        file.restore(&*self.fs, path).map(|()| true)
    }
}

impl fmt::Debug for FileGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FileGuard")
    }
}

impl GuardedFs {
    /// Removes a file with `remove`, which returns whether it has.
    fn unlink(&self, path: &Path, remove: impl FnOnce() -> io::Result<bool>) -> io::Result<bool> {
        // Freeing a large file is slow, so that happens without the lock.
        let Some(file) = self.guard.files.lock().remove(path) else { return remove() };
        let removed = if file.has_lost_name(self, path) { Ok(true) } else { remove() };
        if !matches!(removed, Ok(true)) {
            self.guard.files.lock().insert(path.to_owned(), file);
        }
        removed
    }

    /// Leaves a truncated file to the next check, because an error here would stop the node.
    fn restore_if_possible(&self, files: &Files, path: &Path) -> io::Result<()> {
        match self.guard.restore(files, path) {
            Err(error) if error.kind() != io::ErrorKind::InvalidData => Err(error),
            _ => Ok(()),
        }
    }

    /// Guards `file`, unless `path` is guarded already.
    fn register(&self, path: &Path, kind: Kind, file: &Arc<dyn File>) -> io::Result<Arc<Guarded>> {
        if let Some(guarded) = self.guard.files.lock().get(path) {
            return Ok(Arc::clone(guarded));
        }
        let guarded = Arc::new(Guarded::new(Arc::clone(file), kind)?);
        Ok(Arc::clone(self.guard.files.lock().entry(path.to_owned()).or_insert(guarded)))
    }
}

impl Fs for GuardedFs {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let Some(kind) = (self.kind_of)(path) else { return self.inner.open(path) };

        // Opening a deleted file would create an empty one.
        self.restore_if_possible(&self.guard.files.lock(), path)?;
        let file = self.inner.open(path)?;
        let guarded = self.register(path, kind, &file)?;
        let is_blocked = (kind == Kind::Log).then(|| Arc::clone(&self.guard.has_lost_log));
        Ok(Arc::new(GuardedFile::new(guarded, file, is_blocked)))
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let Some(kind) = (self.kind_of)(path) else { return self.inner.read(path) };

        // The caller must not build on the contents of a damaged file.
        self.guard.restore(&self.guard.files.lock(), path)?;
        let bytes = self.inner.read(path)?;
        if bytes.is_some() {
            self.register(path, kind, &self.inner.open_existing(path)?)?;
        }
        Ok(bytes)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.guard.files.lock();
        self.restore_if_possible(&files, from)?;
        self.restore_if_possible(&files, to)?;
        self.inner.rename(from, to)?;

        files.remove(to);
        if let Some(file) = files.remove(from).filter(|_| (self.kind_of)(to).is_some()) {
            files.insert(to.to_owned(), file);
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

    fn stat(&self, path: &Path) -> io::Result<Option<Stat>> {
        self.inner.stat(path)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::RealFs;

    fn guard(dir: &Path) -> (Arc<FileGuard>, Arc<dyn Fs>) {
        let dirs = Arc::new(AnchoredFs::default());
        let lock = dirs.lock(&dir.join("LOCK")).unwrap();
        let guard = FileGuard::new(dirs.clone(), dirs.clone());
        guard.add_check(move || {
            assert!(lock.is_some());
            Vec::new()
        });
        let kind_of =
            |path: &Path| Some(if path.ends_with("log") { Kind::Log } else { Kind::Metadata });
        (guard.clone(), guard.wrap(dirs, kind_of))
    }

    #[test]
    fn files_come_back_with_earlier_and_later_writes() {
        let dir = tempfile::tempdir().unwrap();
        let [log, format, old] = ["log", "FORMAT", "old"].map(|name| dir.path().join(name));
        let (guard, fs) = guard(dir.path());
        fs.replace(&format, b"format").unwrap();
        fs.replace(&old, b"old").unwrap();
        fs.remove(&old).unwrap();
        let file = fs.open(&log).unwrap();

        RealFs.replace(&log, b"").unwrap();
        std::fs::write(&format, b"for").unwrap();
        file.write_all_at(b"a", 0).unwrap();
        assert_eq!(guard.check().len(), 2);
        file.write_all_at(b"b", 1).unwrap();

        assert!(guard.check().is_empty() && !guard.lacks_files());
        assert_eq!(RealFs.read(&log).unwrap().unwrap(), b"ab");
        assert_eq!(RealFs.read(&format).unwrap().unwrap(), b"format");
        assert!(!old.exists());
    }

    #[test]
    fn other_contents_are_reported_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let [replaced, overwritten] = ["a", "b"].map(|name| dir.path().join(name));
        let (guard, fs) = guard(dir.path());
        fs.replace(&replaced, b"ours").unwrap();
        fs.replace(&overwritten, b"ours").unwrap();
        RealFs.replace(&replaced, b"theirs").unwrap();
        std::fs::write(&overwritten, b"theirs").unwrap();

        assert!(matches!(guard.check()[..], [(_, Err(_)), (_, Err(_))]));
        for path in [&replaced, &overwritten] {
            assert_eq!(fs.replace(path, b"new").unwrap_err().kind(), io::ErrorKind::StorageFull);
        }
        fs.remove(&replaced).unwrap();
        for path in [&replaced, &overwritten] {
            assert_eq!(std::fs::read(path).unwrap(), b"theirs");
        }

        std::fs::rename(&overwritten, dir.path().join("elsewhere")).unwrap();
        assert!(matches!(guard.check()[..], [(_, Ok(()))]));
        assert_eq!(std::fs::read(&overwritten).unwrap(), b"ours");
    }

    #[test]
    fn append_does_not_hide_a_truncation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let (guard, fs) = guard(dir.path());
        let file = fs.open(&path).unwrap();
        file.write_all_at(&[1; 20_000], 0).unwrap();

        RealFs.open(&path).unwrap().set_len(10_000).unwrap();
        file.write_all_at(b"a", 20_000).unwrap();
        assert!(matches!(guard.check()[..], [(_, Err(_))]));
        assert_eq!(file.write_all_at(b"b", 0).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn links_modes_and_recycling_raise_no_alarm() {
        let dir = tempfile::tempdir().unwrap();
        let [log, spare, link] = ["log", "spare", "link"].map(|name| dir.path().join(name));
        let (guard, fs) = guard(dir.path());
        fs.open(&log).unwrap().write_all_at(&[1; 20_000], 0).unwrap();
        std::fs::hard_link(&log, link).unwrap();
        std::fs::set_permissions(&log, dir.path().metadata().unwrap().permissions()).unwrap();

        std::thread::scope(|scope| {
            let recycler = scope.spawn(|| {
                for round in 0..200 {
                    fs.rename(&log, &spare).unwrap();
                    fs.rename(&spare, &log).unwrap();
                    let file = fs.open(&log).unwrap();
                    file.set_len(100).unwrap();
                    file.write_all_at(&[round; 20_000], 50).unwrap();
                }
            });
            while !recycler.is_finished() {
                assert!(guard.check().is_empty());
            }
        });
        assert!(guard.check().is_empty());
    }

    #[test]
    fn log_accepts_no_write_until_the_data_directory_is_back() {
        let dir = tempfile::tempdir().unwrap();
        let [data, moved] = ["data", "moved"].map(|name| dir.path().join(name));
        RealFs.create_dir_all(&data).unwrap();
        let (guard, fs) = guard(&data);
        let file = fs.open(&data.join("log")).unwrap();

        std::fs::rename(&data, &moved).unwrap();
        assert!(matches!(guard.check()[..], [(_, Err(_))]));
        assert!(guard.check().is_empty() && guard.lacks_files());
        assert_eq!(file.write_all_at(b"a", 0).unwrap_err().kind(), io::ErrorKind::StorageFull);

        // Another missing file blocks nothing.
        std::fs::rename(&moved, &data).unwrap();
        guard.add_check(|| vec![("key".into(), Err(io::ErrorKind::NotFound.into()))]);
        guard.check();
        assert!(guard.lacks_files());
        file.write_all_at(b"a", 0).unwrap();
    }
}
