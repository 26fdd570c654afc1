//! A minimal file system abstraction for SSTs, logs, snapshots and lock files.
//!
//! A crash preserves everything written before the last successful [`File::sync`]. Each sector
//! written since then may be old, new or torn. A file creation, rename or removal is durable once
//! [`Fs::sync_dir`] has returned for the parent directory. Until then, a crash may undo the
//! operation.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// A file system.
pub trait Fs: fmt::Debug + Send + Sync {
    /// Creates `dir` and any missing parent directories.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Opens `path` for reading and writing, creating it if it is missing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Opens `path` for reading. Fails with `NotFound` if it is missing.
    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if !self.exists(path)? {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.open(path)
    }

    /// Returns the capacity and the free space in bytes of the disk that holds `path`. Returns
    /// zeros if they are unknown.
    fn space(&self, _path: &Path) -> (u64, u64) {
        (0, 0)
    }

    /// Returns the free bytes of the disk that holds `path` which ordinary users cannot allocate.
    fn root_only_bytes(&self, _path: &Path) -> u64 {
        0
    }

    /// Returns true if `path` exists.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Describes the file at `path`, or returns `None` if there is none. May fail with `Unsupported`
    /// if no other process can access the file system.
    fn stat(&self, _path: &Path) -> io::Result<Option<Stat>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the paths of the entries in `dir`, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Atomically renames `from` to `to`, replacing `to` if it exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Fsyncs `dir`, which makes its entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Acquires an advisory lock on `path`, creating the file if it is missing. The lock is held
    /// until the returned guard is dropped or the process exits. Returns `Ok(None)` if the lock is
    /// already held, whether by this process or by another.
    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>>;

    /// Makes an existing directory accessible only to its owner. Does nothing if this process lacks
    /// permission.
    fn make_private(&self, _dir: &Path) {}

    /// Protects the existing file `path` from [`Fs::remove_unless_pinned`] until the returned guard
    /// is dropped or the process exits. Pinning only needs read access. The default implementation
    /// does nothing, and is only suitable if no other process can access the file system.
    fn pin(&self, _path: &Path) -> io::Result<FileLock> {
        Ok(FileLock::new(()))
    }

    /// Removes a file unless it is pinned. Returns true if the file was removed.
    fn remove_unless_pinned(&self, path: &Path) -> io::Result<bool> {
        self.remove(path).map(|()| true)
    }

    /// Reads an entire file. Returns `None` if it does not exist.
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        if !self.exists(path)? {
            return Ok(None);
        }
        let file = self.open(path)?;
        let len = usize::try_from(file.len()?).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let mut bytes = vec![0; len];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(Some(bytes))
    }

    /// Atomically and durably replaces the contents of a small file. After a crash, the file has
    /// either the old or the new contents.
    ///
    /// This writes `<path>.tmp`, fsyncs it, renames it to `path` and fsyncs the directory.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_os_string();
        name.push(".tmp");
        let temporary = path.with_file_name(name);
        let file = self.open(&temporary)?;
        file.set_len(0)?;
        file.write_all_at(bytes, 0)?;
        file.sync()?;
        self.rename(&temporary, path)?;
        self.sync_dir(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
    }
}

/// An open file that can be shared between threads. It has no seek position, so every read and
/// write takes an offset.
pub trait File: fmt::Debug + Send + Sync {
    /// Returns the size of the file in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Like [`Fs::stat`], for the open file.
    fn stat(&self) -> io::Result<Stat> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns true if the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Reads exactly `bytes.len()` bytes at `offset`. Returns an error if the file is too short.
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;

    /// Reads exactly `bytes.len()` bytes at `offset` if they are in the page cache. Never waits for
    /// the disk. An error counts as a miss, so that an ordinary read reports it.
    fn read_cached(&self, _bytes: &mut [u8], _offset: u64) -> Cached {
        Cached::Unknown
    }

    /// Returns true if a miss of [`read_cached`](File::read_cached) starts a disk read.
    fn miss_starts_read(&self) -> bool {
        false
    }

    /// Like [`read_exact_at`](File::read_exact_at), but bypasses the page cache where possible.
    fn read_direct(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(bytes, offset)
    }

    /// Advises the OS to start reading a range into the page cache.
    fn prefetch(&self, _offset: u64, _len: u64) {}

    /// Advises the OS to read no more than the caller asks for.
    fn disable_readahead(&self) {}

    /// Writes `bytes` at `offset`, growing the file if needed.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Truncates the file to `len`, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Gives the first `len` bytes disk blocks of their own, so that an overwrite needs no space.
    /// Keeps the contents, and extends a shorter file with zeros. May fail with `Unsupported`.
    fn allocate(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Blocks until all earlier writes are durable (`fdatasync`).
    ///
    /// After an error, none of those writes can be assumed durable. The call must not be retried,
    /// because the kernel has marked the pages clean and a retry would succeed without writing the
    /// data.
    fn sync(&self) -> io::Result<()>;

    /// Starts writing the file's dirty pages, to shorten a later [`sync`](File::sync). This makes
    /// nothing durable.
    fn start_writeback(&self) -> io::Result<()> {
        Ok(())
    }

    /// Like [`start_writeback`](File::start_writeback), but also waits for the writes.
    fn finish_writeback(&self) -> io::Result<()> {
        // A writeback first waits for the previous one.
        self.start_writeback()?;
        self.start_writeback()
    }

    /// Advises the OS to drop the file's clean pages from the page cache, starting at `offset`.
    fn evict_from(&self, _offset: u64) {}
}

/// The identity and the length of a file. A new link, owner or mode changes neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stat {
    /// The device and the inode.
    pub id: (u64, u64),
    /// The size in bytes.
    pub len: u64,
}

/// The outcome of [`File::read_cached`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cached {
    /// The buffer holds the data.
    Hit,
    /// Some of the data is not in the page cache.
    Miss,
    /// The file system cannot read without the risk of waiting.
    Unknown,
}

/// Extends a file that holds disk space from `start` to `end` bytes, or as far as the space allows.
///
/// Allocating is better than writing, because XFS shares only written blocks with a copy.
pub fn extend_reserve(file: &dyn File, start: u64, end: u64) -> io::Result<()> {
    file.allocate(end).or_else(|_| write_zeros(file, start, end))
}

/// Fills a range of `file`. Merely extending the file would leave a hole that takes no space.
pub fn write_zeros(file: &dyn File, start: u64, end: u64) -> io::Result<()> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let zeros = vec![0; CHUNK_BYTES.min(end.saturating_sub(start)) as usize];
    for offset in (start..end).step_by(CHUNK_BYTES as usize) {
        file.write_all_at(&zeros[..CHUNK_BYTES.min(end - offset) as usize], offset)?;
        file.start_writeback()?;
    }
    Ok(())
}

/// Returns true if `error` means that the process or the system has reached its open-file limit.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// Pauses before the next attempt to get a file descriptor.
pub fn pause_for_descriptor() {
    #[expect(clippy::disallowed_methods, reason = "no event announces a free descriptor")]
    std::thread::sleep(std::time::Duration::from_millis(50));
}

/// Returns true if [`Fs::sync_dir`] has failed because the process cannot read the directory, or
/// because the file system has no fsync for directories. Neither means that a write was lost.
pub fn is_dir_sync_unavailable(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported)
}

/// Returns true if a read has failed on a bad sector, or on a checksum of the file system.
pub fn is_media_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG))
}

/// A guard that holds a file lock until it is dropped.
pub struct FileLock(
    #[expect(dead_code, reason = "the guard is only held until drop")] Box<dyn Send + Sync>,
);

impl FileLock {
    /// Wraps a `guard` that releases the lock when it is dropped.
    pub fn new(guard: impl Send + Sync + 'static) -> FileLock {
        FileLock(Box::new(guard))
    }
}

impl fmt::Debug for FileLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FileLock")
    }
}
