//! The backup storage interface, and its implementation for a local directory.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, ready},
};
use runtime::{Fs, fs::FileLock, real::RealFs};
use types::{Bytes, limits};

use super::repository::{CHUNKS, SEGMENTS, WriteLock, is_backup_name};
use crate::{ChunkId, Error, Result};

/// The file name suffix of temporary files that are still being written.
const TEMP_SUFFIX: &str = ".tmp";

/// The free space that a backup leaves on a small disk. It covers a store's reserve, its Raft log and
/// the output of a compaction.
const SMALL_DISK_FREE_BYTES: u64 = 4 * limits::DISK_RESERVE_BYTES;

/// Named files in a directory or an object store. Names have the form `directory/file`.
pub trait Storage: fmt::Debug + Send + Sync {
    /// Returns the storage location, for use in messages.
    fn name(&self) -> String;

    /// Atomically creates or replaces a file. The file is durable when this returns.
    fn put<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<()>>;

    /// Reads a file. Returns `None` if it does not exist.
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>>>;

    /// Lists the file names in a directory. A missing directory is treated as empty.
    fn list<'a>(&'a self, dir: &'a str) -> BoxFuture<'a, Result<Vec<String>>>;

    /// Like [`Storage::list`], but may omit the files up to the path `after`.
    fn list_after<'a>(&'a self, dir: &'a str, _after: &str) -> BoxFuture<'a, Result<Vec<String>>> {
        self.list(dir)
    }

    /// Removes a file if it exists.
    fn remove<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>>;

    /// Acquires the exclusive write lock. The lock is held until it is released or the process
    /// exits.
    ///
    /// # Errors
    /// Returns [`Error::InUse`] if another writer holds the lock.
    fn lock(&self) -> BoxFuture<'_, Result<FileLock>>;

    /// Returns a handle to the same files that uses a separate write lock, for a continuous backup.
    fn for_log(&self) -> Arc<dyn Storage>;

    /// Releases the write lock.
    fn unlock(&self, lock: FileLock) -> BoxFuture<'_, ()> {
        drop(lock);
        ready(()).boxed()
    }

    /// Protects a file from [`Storage::remove_unless_pinned`]. The caller does not need the write
    /// lock. After pinning, the caller must check that the file still exists. A pin lasts until it
    /// is released, or until shortly after the owning process dies.
    fn pin<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Pin>>;

    /// Removes a file unless it is pinned. Returns true if the file no longer exists.
    fn remove_unless_pinned<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool>>;
}

/// A guard that protects a file from removal while a reader uses it.
pub struct Pin {
    /// A future that owns the underlying lock or lease, and releases it when polled.
    release: BoxFuture<'static, ()>,
}

impl Pin {
    pub(super) fn new(release: impl Future<Output = ()> + Send + 'static) -> Pin {
        Pin { release: release.boxed() }
    }

    pub(super) async fn release(self) {
        self.release.await;
    }
}

impl fmt::Debug for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pin")
    }
}

/// Backup storage in a local directory.
#[derive(Clone, Debug)]
pub struct LocalStorage {
    fs: Arc<dyn Fs>,
    root: PathBuf,
    lock: WriteLock,
    /// Overrides [`default_free_bytes`].
    free_bytes_min: Option<u64>,
}

impl LocalStorage {
    /// Creates a storage in the directory `root`. The directory is created on the first write.
    pub fn new(root: impl Into<PathBuf>) -> LocalStorage {
        LocalStorage::with_fs(Arc::new(RealFs::new()), root)
    }

    /// Creates a storage backend rooted at `root` on the file system `fs`.
    pub(crate) fn with_fs(fs: Arc<dyn Fs>, root: impl Into<PathBuf>) -> LocalStorage {
        LocalStorage { fs, root: root.into(), lock: WriteLock::BACKUP, free_bytes_min: None }
    }

    /// Sets the space that chunks and segments must leave free. The default is enough for a store on
    /// the same disk.
    #[must_use]
    pub fn with_free_bytes_min(self, bytes: u64) -> LocalStorage {
        LocalStorage { free_bytes_min: Some(bytes), ..self }
    }

    /// Returns [`Error::NoSpace`] unless the disk can spare `bytes`.
    async fn check_space(&self, bytes: u64) -> Result<()> {
        let (capacity, free_bytes) = self.run("", |fs, path| Ok(fs.space(path))).await?;
        let free_bytes_min = self.free_bytes_min.unwrap_or_else(|| default_free_bytes(capacity));
        if capacity > 0 && free_bytes < free_bytes_min.saturating_add(bytes) {
            return Err(Error::NoSpace { name: self.name(), free_bytes, free_bytes_min });
        }
        Ok(())
    }

    /// Runs `work` on the blocking thread pool, passing it the full path of the file `name`.
    fn run<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&dyn Fs, &Path) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let fs = Arc::clone(&self.fs);
        let path = self.root.join(name);
        async move {
            let display_path = path.display().to_string();
            let result = tokio::task::spawn_blocking(move || work(&*fs, &path)).await;
            result
                .unwrap_or_else(|error| Err(io::Error::other(error)))
                .map_err(|error| Error::Storage { name: display_path, reason: error.to_string() })
        }
        .boxed()
    }
}

/// Returns the free space below which the scheduler would count a store on a disk of `capacity` as
/// low on space. That happens long before the store rejects writes.
fn default_free_bytes(capacity: u64) -> u64 {
    (capacity / 5).clamp(SMALL_DISK_FREE_BYTES, limits::LOW_SPACE_BYTES).min(capacity / 2)
}

/// Returns whether `name` is the temporary file of a write to a repository. Other programs may have
/// directories with the same names, such as `logs`.
fn is_own_temporary(name: &str) -> bool {
    let Some(name) = name.strip_suffix(TEMP_SUFFIX) else { return false };
    let stem = name.split_once('.').map_or(name, |(stem, _)| stem);
    is_backup_name(stem) || name.parse::<ChunkId>().is_ok()
}

/// Lists the file names in a directory. A missing directory is treated as empty.
fn names(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<String>> {
    let paths = match fs.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        paths => paths?,
    };
    let name = |path: &PathBuf| Some(path.file_name()?.to_str()?.to_owned());
    Ok(paths.iter().filter_map(name).collect())
}

/// Durably creates a directory and its missing parents.
fn create_dir_durably(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    if fs.exists(dir)? {
        return Ok(());
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent {
        create_dir_durably(fs, parent)?;
    }
    fs.create_dir_all(dir)?;
    fs.sync_dir(parent.unwrap_or(Path::new(".")))
}

impl Storage for LocalStorage {
    fn name(&self) -> String {
        self.root.display().to_string()
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<()>> {
        async move {
            // The other files are small, and a repair must be able to write them.
            if name.split_once('/').is_some_and(|(dir, _)| [CHUNKS, SEGMENTS].contains(&dir)) {
                self.check_space(bytes.len() as u64).await?;
            }
            let write = move |fs: &dyn Fs, path: &Path| {
                create_dir_durably(fs, path.parent().unwrap_or(path))?;
                fs.replace(path, &bytes)
            };
            self.run(name, write).await
        }
        .boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>>> {
        self.run(name, |fs, path| Ok(fs.read(path)?.map(Bytes::from)))
    }

    fn list<'a>(&'a self, dir: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        self.run(dir, |fs, path| {
            let mut names = names(fs, path)?;
            names.retain(|name| !name.ends_with(TEMP_SUFFIX));
            Ok(names)
        })
    }

    fn remove<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        self.run(name, |fs, path| match fs.remove(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        })
    }

    fn pin<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Pin>> {
        self.run(name, |fs, path| fs.pin(path).map(|lock| Pin::new(async move { drop(lock) })))
    }

    fn remove_unless_pinned<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool>> {
        self.run(name, |fs, path| match fs.remove_unless_pinned(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
            removed => removed,
        })
    }

    fn for_log(&self) -> Arc<dyn Storage> {
        Arc::new(LocalStorage { lock: WriteLock::LOG, ..self.clone() })
    }

    fn lock(&self) -> BoxFuture<'_, Result<FileLock>> {
        let root = self.name();
        let WriteLock { name, dirs } = self.lock;
        let locked = self.run(name, move |fs, path| {
            create_dir_durably(fs, path.parent().unwrap_or(path))?;
            let lock = fs.lock(path)?;
            // Remove temporary files left by a crashed writer. The lock guarantees that no write is
            // in progress.
            for dir in dirs.iter().filter(|_| lock.is_some()) {
                let dir = path.with_file_name(dir);
                fs.make_private(&dir);
                for name in names(fs, &dir)?.iter().filter(|name| is_own_temporary(name)) {
                    fs.remove(&dir.join(name))?;
                }
            }
            Ok(lock)
        });
        async move { locked.await?.ok_or(Error::InUse(root)) }.boxed()
    }
}
