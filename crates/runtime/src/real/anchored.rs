//! A file system that stays in the directories that it has locked, whatever happens to their names.
//!
//! A path can come to mean another directory: an operator mounts a disk over it, or renames it and
//! starts a second node in its place. Locking a file therefore *anchors* its directory. Each path
//! below is resolved from open descriptors, so no operation can reach the other directory.
//!
//! A deleted directory is created again if its name is still free. Nothing changes in a directory
//! whose lock file another process has replaced. Such failures have the kind `StorageFull`, which a
//! node outlasts. Any other error would stop it, and close the last descriptors of deleted files.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    io::{self, ErrorKind, Read},
    os::{
        fd::AsFd,
        unix::{ffi::OsStrExt, fs::MetadataExt},
    },
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use rustix::{
    fs::{AtFlags, CWD, Mode, OFlags, mkdirat, openat, renameat, statat, unlinkat},
    io::Errno,
};
use types::sync::Mutex;

use super::{
    RealFs,
    fs::{RealFile, lock_file, to_stat},
};
use crate::{
    File, Fs,
    fs::{FileLock, Stat},
    platform,
};

/// An operator creates this file to offer a new data directory to a node that has lost its own.
const CONSENT_FILE: &str = "RESTORE-HERE";

/// The real file system, in which each locked directory is anchored.
#[derive(Debug, Default)]
pub struct AnchoredFs {
    /// A root outlives its lock, because a job of a stopped node may still use a file.
    roots: Mutex<Vec<Arc<Root>>>,
}

/// A locked directory.
#[derive(Debug)]
struct Root {
    /// The path that the caller has used, which may be relative. All other paths are absolute.
    given: PathBuf,
    path: PathBuf,
    lock_path: PathBuf,
    lock: Weak<Mutex<Lock>>,
    /// The root, the directories that have been used below it, and its parent if that is readable.
    dirs: Mutex<BTreeMap<PathBuf, Arc<fs::File>>>,
    /// Held while a directory or the lock file is created again.
    repairing: Mutex<()>,
}

#[derive(Debug)]
struct Lock {
    id: (u64, u64),
    _held: FileLock,
}

impl AnchoredFs {
    /// Returns each locked directory that a new process would not find under its name, with the
    /// cause and a remedy. Creates deleted directories and lock files again where it can.
    pub fn find_displaced(&self) -> Vec<(PathBuf, io::Error)> {
        let roots = self.roots.lock().clone();
        let locked = roots.iter().filter(|root| root.lock.strong_count() > 0);
        locked.filter_map(|root| Some((root.path.clone(), root.check().err()?))).collect()
    }

    /// Returns the root that contains `path`, and the absolute form of `path`.
    fn find(&self, path: &Path) -> Option<(Arc<Root>, PathBuf)> {
        self.roots.lock().iter().find_map(|root| {
            let rest = path.strip_prefix(&root.given).or_else(|_| path.strip_prefix(&root.path));
            Some((Arc::clone(root), root.path.iter().chain(rest.ok()?).collect()))
        })
    }

    /// Locks `lock_path`, and makes its directory a root.
    fn anchor(&self, lock_path: &Path) -> io::Result<Option<FileLock>> {
        let (given, name) = split(lock_path)?;
        let absolute = std::path::absolute(lock_path)?;
        let (path, _) = split(&absolute)?;
        let dir = open_dir(CWD, path.as_os_str())?;
        let Some(lock) = Lock::take(&dir, name)? else { return Ok(None) };
        let lock = Arc::new(Mutex::new(lock));

        let mut dirs = BTreeMap::from([(path.to_owned(), dir)]);
        if let Some(parent) = path.parent()
            && let Ok(dir) = open_dir(CWD, parent.as_os_str())
        {
            dirs.insert(parent.to_owned(), dir);
        }

        let mut roots = self.roots.lock();
        roots.retain(|root| root.path != path);
        roots.push(Arc::new(Root {
            given: given.to_owned(),
            path: path.to_owned(),
            lock_path: absolute.clone(),
            lock: Arc::downgrade(&lock),
            dirs: Mutex::new(dirs),
            repairing: Mutex::default(),
        }));
        Ok(Some(FileLock::new(lock)))
    }
}

impl Fs for AnchoredFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let Some((root, dir)) = self.find(dir) else { return RealFs.create_dir_all(dir) };
        root.prepare_creation(&dir)?;
        root.create_dir_all(&dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let Some((root, path)) = self.find(path) else { return RealFs.open(path) };
        let (dir, name) = split(&path)?;
        root.prepare_creation(dir)?;
        Ok(Arc::new(RealFile::new(open_or_create(&*root.dir(dir)?, name)?)))
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let Some((root, path)) = self.find(path) else { return RealFs.open_existing(path) };
        Ok(Arc::new(RealFile::new(root.open_existing(&path)?)))
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let Some((root, path)) = self.find(path) else { return RealFs.read(path) };
        let mut bytes = Vec::new();
        match root.open_existing(&path).and_then(|mut file| file.read_to_end(&mut bytes)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(|_| Some(bytes)),
        }
    }

    fn space(&self, path: &Path) -> (u64, u64) {
        RealFs.space(path)
    }

    fn root_only_bytes(&self, path: &Path) -> u64 {
        RealFs.root_only_bytes(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let Some((root, path)) = self.find(path) else { return RealFs.exists(path) };
        Ok(root.stat(&path)?.is_some())
    }

    fn stat(&self, path: &Path) -> io::Result<Option<Stat>> {
        let Some((root, path)) = self.find(path) else { return RealFs.stat(path) };
        root.stat(&path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let Some((root, path)) = self.find(dir) else { return RealFs.list(dir) };
        Ok(list(&*root.dir(&path)?)?.iter().map(|name| dir.join(name)).collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let ((source_root, from), (target_root, to)) = match (self.find(from), self.find(to)) {
            (Some(source), Some(target)) => (source, target),
            (None, None) => return RealFs.rename(from, to),
            _ => return Err(ErrorKind::CrossesDevices.into()),
        };
        target_root.has_lock_file()?;

        let (source_dir, source) = split(&from)?;
        let (target_dir, target) = split(&to)?;
        Ok(renameat(source_root.dir(source_dir)?, source, target_root.dir(target_dir)?, target)?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let Some((root, path)) = self.find(path) else { return RealFs.remove(path) };
        root.has_lock_file()?;
        let (dir, name) = split(&path)?;
        Ok(unlinkat(root.dir(dir)?, name, AtFlags::empty())?)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let Some((root, dir)) = self.find(dir) else { return RealFs.sync_dir(dir) };
        platform::sync_dir(&*root.dir(&dir)?)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        match self.find(path) {
            Some((root, path)) if path != root.lock_path => {
                let (dir, name) = split(&path)?;
                lock_file(open_or_create(&*root.dir(dir)?, name)?)
            }
            _ => self.anchor(path),
        }
    }

    fn make_private(&self, dir: &Path) {
        RealFs.make_private(dir);
    }
}

impl Root {
    /// Returns the descriptor of a directory, which is opened at its first use.
    fn dir(&self, path: &Path) -> io::Result<Arc<fs::File>> {
        if let Some(dir) = self.dirs.lock().get(path) {
            return Ok(Arc::clone(dir));
        }
        if !path.starts_with(&self.path) {
            return Err(ErrorKind::NotFound.into());
        }

        let (parent, name) = split(path)?;
        let dir = open_dir(self.dir(parent)?, name)?;
        Ok(Arc::clone(self.dirs.lock().entry(path.to_owned()).or_insert(dir)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        match self.dir(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            opened => return opened.map(drop),
        }

        let (parent, name) = split(path)?;
        self.create_dir_all(parent)?;
        match mkdirat(self.dir(parent)?, name, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => self.dir(path).map(drop),
            Err(error) => Err(error.into()),
        }
    }

    fn open_existing(&self, path: &Path) -> io::Result<fs::File> {
        let (dir, name) = split(path)?;
        Ok(openat(self.dir(dir)?, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    fn stat(&self, path: &Path) -> io::Result<Option<Stat>> {
        if path == self.path {
            return Ok(Some(to_stat(&self.dir(path)?.metadata()?)));
        }

        let (dir, name) = split(path)?;
        match self.dir(dir).and_then(|dir| Ok(statat(dir, name, AtFlags::empty())?)) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                Ok(None)
            }
            #[allow(clippy::unnecessary_cast, reason = "the types depend on the platform")]
            found => found.map(|it| {
                Some(Stat { id: (it.st_dev as u64, it.st_ino as u64), len: it.st_size as u64 })
            }),
        }
    }

    /// Returns false if the lock file has been deleted. Fails if another one has taken its place.
    fn has_lock_file(&self) -> io::Result<bool> {
        let Some(lock) = self.lock.upgrade() else { return Ok(true) };
        let lock = lock.lock();
        match self.stat(&self.lock_path)? {
            Some(found) if found.id != lock.id => Err(self.lock_taken()),
            found => Ok(found.is_some()),
        }
    }

    /// Makes sure that `dir` has not been deleted, and that this process still holds the lock.
    fn prepare_creation(&self, dir: &Path) -> io::Result<()> {
        let Some(lock) = self.lock.upgrade() else { return Ok(()) };
        if self.has_lock_file()? && !self.is_deleted(dir)? {
            return Ok(());
        }

        let _repairing = self.repairing.lock();
        self.recreate(&self.path)?;
        if !self.has_lock_file()? {
            let (_, name) = split(&self.lock_path)?;
            let mut lock = lock.lock();
            *lock = Lock::take(&*self.dir(&self.path)?, name)?.ok_or_else(|| self.lock_taken())?;
        }
        self.recreate(dir)
    }

    fn is_deleted(&self, path: &Path) -> io::Result<bool> {
        let dir = self.dirs.lock().get(path).cloned();
        dir.map_or(Ok(false), |dir| Ok(dir.metadata()?.nlink() == 0))
    }

    /// Creates `path` and its parents again if they have been deleted.
    fn recreate(&self, path: &Path) -> io::Result<()> {
        if !self.is_deleted(path)? {
            return Ok(());
        }

        let dir = if path.starts_with(&self.path) {
            let (parent, name) = split(path)?;
            self.recreate(parent)?;
            let parent = self.dir(parent).map_err(|_| deleted(parent))?;
            let is_new = match mkdirat(&parent, name, Mode::RWXU) {
                Err(Errno::EXIST) => false,
                created => created.map(|()| true)?,
            };

            // No other node can own an empty directory below the lock.
            let dir = open_dir(&parent, name)?;
            if !is_new && (path == self.path || !list(&dir)?.is_empty()) {
                return Err(displaced(path));
            }
            platform::sync_dir(&parent)?;
            dir
        } else {
            // The data directory may have been deleted on purpose, or belong to a new node by now.
            let is_offered =
                |dir: &Arc<fs::File>| statat(dir, CONSENT_FILE, AtFlags::empty()).is_ok();
            open_dir(CWD, path.as_os_str()).ok().filter(is_offered).ok_or_else(|| deleted(path))?
        };
        self.dirs.lock().insert(path.to_owned(), dir);
        Ok(())
    }

    /// Fails unless each directory is still found under its name. An I/O error counts as a success,
    /// because other checks report a failing disk.
    fn check(&self) -> io::Result<()> {
        let paths = Vec::from_iter(self.dirs.lock().keys().cloned());
        for path in paths.iter().filter(|path| path.starts_with(&self.path)) {
            if let Err(error) = self.prepare_creation(path)
                && error.kind() == ErrorKind::StorageFull
            {
                return Err(error);
            }
            if let (Ok(named), Ok(open)) = (RealFs.stat(path), self.dir(path)?.metadata())
                && named.is_none_or(|named| named.id != to_stat(&open).id)
            {
                return Err(displaced(path));
            }
        }
        Ok(())
    }

    fn lock_taken(&self) -> io::Error {
        let path = self.lock_path.display();
        let message = format!(
            "another process has replaced {path}; stop one of the two nodes, and delete that file \
             if this node is to continue"
        );
        io::Error::new(ErrorKind::StorageFull, message)
    }
}

impl Lock {
    fn take(dir: &fs::File, name: &OsStr) -> io::Result<Option<Lock>> {
        let file = open_or_create(dir, name)?;
        let id = to_stat(&file.metadata()?).id;
        Ok(lock_file(file)?.map(|held| Lock { id, _held: held }))
    }
}

fn displaced(path: &Path) -> io::Error {
    let message = format!(
        "{} has been renamed, replaced or mounted over; undo that, or stop this node, which leaves \
         the other directory unchanged",
        path.display()
    );
    io::Error::new(ErrorKind::StorageFull, message)
}

fn deleted(path: &Path) -> io::Error {
    let path = path.display();
    let message = format!(
        "{path} has been deleted; to let this node write its files back, create that directory \
         with an empty file {CONSENT_FILE}"
    );
    io::Error::new(ErrorKind::StorageFull, message)
}

fn split(path: &Path) -> io::Result<(&Path, &OsStr)> {
    Ok(path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?)
}

fn open_dir(parent: impl AsFd, name: &OsStr) -> io::Result<Arc<fs::File>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(Arc::new(openat(parent, name, flags, Mode::empty())?.into()))
}

fn open_or_create(dir: &fs::File, name: &OsStr) -> io::Result<fs::File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
    Ok(openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// Returns the sorted names in `dir`.
fn list(dir: &fs::File) -> io::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for entry in rustix::fs::Dir::read_from(dir)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            names.push(PathBuf::from(name));
        }
    }
    names.sort_unstable();
    Ok(names)
}

#[cfg(test)]
mod tests;
