//! The real file system, implemented with `pread`, `pwrite`, `fdatasync` and `flock`.
//!
//! Nothing is cached or retried, so callers see the kernel's results directly. New files and
//! directories are accessible only to their owner, because they hold user data.

use std::{
    collections::BTreeSet,
    fmt, fs,
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    process,
    sync::{Arc, OnceLock},
};

use rustix::fs::{FlockOperation, flock};
use types::{sync::Mutex, timestamp::utc};

use super::RealClock;
use crate::{
    Clock, File, Fs,
    fs::{Cached, FileLock, Stat, is_media_error},
    platform,
};

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealFs;

impl RealFs {
    /// Creates a handle to the operating system's file system.
    pub fn new() -> RealFs {
        RealFs
    }
}

impl Fs for RealFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(RealFile::new(open_or_create(path)?)))
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(RealFile::new(fs::File::open(path)?)))
    }

    fn space(&self, path: &Path) -> (u64, u64) {
        disk_space(path)
    }

    fn root_only_bytes(&self, path: &Path) -> u64 {
        platform::root_only_bytes(or_current_dir(path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn stat(&self, path: &Path) -> io::Result<Option<Stat>> {
        use io::ErrorKind::{NotADirectory, NotFound};
        match fs::metadata(path) {
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
            metadata => Ok(Some(to_stat(&metadata?))),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = fs::read_dir(or_current_dir(dir))?
            .map(|entry| Ok(dir.join(entry?.file_name())))
            .collect::<io::Result<Vec<PathBuf>>>()?;
        paths.sort_unstable();
        Ok(paths)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        platform::sync_dir(&fs::File::open(or_current_dir(dir))?)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        lock_file(open_or_create(path)?)
    }

    fn make_private(&self, dir: &Path) {
        let mode = fs::metadata(dir).map(|metadata| metadata.mode()).unwrap_or_default();
        if mode & 0o077 != 0 {
            // This fails if another user owns the directory, or if the file system does not support
            // permissions.
            let _ = fs::set_permissions(dir, fs::Permissions::from_mode(mode & !0o077));
        }
    }

    fn pin(&self, path: &Path) -> io::Result<FileLock> {
        let file = fs::File::open(path)?;
        // This blocks for at most the duration of one `remove_unless_pinned` call.
        flock(&file, FlockOperation::LockShared)?;
        Ok(FileLock::new(file))
    }

    fn remove_unless_pinned(&self, path: &Path) -> io::Result<bool> {
        // NFS grants an exclusive lock only on a file that is open for writing.
        let writable = fs::OpenOptions::new().write(true).open(path);
        let file = writable.or_else(|_| fs::File::open(path))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => fs::remove_file(path).map(|()| true),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    // Override the default implementation, because it opens the file for writing and so fails on
    // read-only media.
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }
}

pub(super) struct RealFile {
    file: fs::File,
    /// Whether the file is on tmpfs. It is only set once a cached read has proved unsupported.
    is_on_tmpfs: OnceLock<bool>,
}

impl RealFile {
    pub(super) fn new(file: fs::File) -> RealFile {
        RealFile { file, is_on_tmpfs: OnceLock::new() }
    }
}

impl fmt::Debug for RealFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl File for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn stat(&self) -> io::Result<Stat> {
        Ok(to_stat(&self.file.metadata()?))
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset)
    }

    fn read_cached(&self, bytes: &mut [u8], offset: u64) -> Cached {
        if self.is_on_tmpfs.get().is_none() {
            match platform::read_cached(&self.file, bytes, offset) {
                Cached::Unknown => {}
                known => return known,
            }
        }

        if !self.is_on_tmpfs.get_or_init(|| platform::is_on_tmpfs(&self.file)) {
            return Cached::Unknown;
        }
        self.read_exact_at(bytes, offset).map_or(Cached::Miss, |()| Cached::Hit)
    }

    fn miss_starts_read(&self) -> bool {
        platform::miss_starts_read()
    }

    fn read_direct(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        match platform::read_direct(&self.file, bytes, offset) {
            // Direct I/O needs a descriptor, and support from the file system.
            Err(error) if !is_media_error(&error) => self.read_exact_at(bytes, offset),
            result => result,
        }
    }

    fn prefetch(&self, offset: u64, len: u64) {
        platform::prefetch(&self.file, offset, len);
    }

    fn disable_readahead(&self) {
        platform::disable_readahead(&self.file);
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        platform::allocate(&self.file, len)
    }

    fn sync(&self) -> io::Result<()> {
        platform::sync_data(&self.file)
    }

    fn start_writeback(&self) -> io::Result<()> {
        platform::start_writeback(&self.file)
    }

    fn evict_from(&self, offset: u64) {
        platform::evict_from(&self.file, offset);
    }
}

/// Returns the capacity and the available space, in bytes, of the file system that holds `path`.
/// Returns zeros if the sizes are unknown. If `path` does not exist yet, its nearest existing
/// ancestor is used.
pub fn disk_space(path: &Path) -> (u64, u64) {
    let disk = path.ancestors().find_map(|path| platform::disk_space(or_current_dir(path)).ok());
    let (capacity, available) = disk.unwrap_or_default();
    #[cfg(feature = "testing")]
    let capacity = capacity_in_tests(capacity, available);
    (capacity, available)
}

/// Hides the host's other files from tests. The scheduler and `tinykv status` judge a disk by the
/// share that is free, so a large disk appears to be at least a quarter free. The free space stays
/// true, and so does the capacity of the small disks that tests fill on purpose.
#[cfg(feature = "testing")]
fn capacity_in_tests(capacity: u64, available: u64) -> u64 {
    const SMALL_DISK_BYTES: u64 = 2 << 30;
    capacity.min(available.saturating_mul(4).max(SMALL_DISK_BYTES))
}

/// Implements [`Fs::lock`] for an open file.
pub(super) fn lock_file(file: fs::File) -> io::Result<Option<FileLock>> {
    let metadata = file.metadata()?;
    // On some network file systems, `flock` only excludes other processes. `HELD_LOCKS`
    // excludes other callers in this process.
    let Some(entry) = HeldLock::take((metadata.dev(), metadata.ino())) else {
        return Ok(None);
    };
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    // Record the holder for diagnostics. The lock remains valid if this write fails, for
    // example on a full disk.
    let _ = write_holder(&file);
    Ok(Some(FileLock::new((LockedFile(file), entry))))
}

pub(super) fn to_stat(metadata: &fs::Metadata) -> Stat {
    Stat { id: (metadata.dev(), metadata.ino()), len: metadata.len() }
}

fn open_or_create(path: &Path) -> io::Result<fs::File> {
    fs::OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

/// Maps the empty path to `.`. The parent of a relative path such as `file.txt` is the empty path,
/// and the kernel does not treat an empty path as the current directory.
fn or_current_dir(dir: &Path) -> &Path {
    if dir.as_os_str().is_empty() { Path::new(".") } else { dir }
}

/// The lock files that this process holds, as (device, inode).
static HELD_LOCKS: Mutex<BTreeSet<(u64, u64)>> = Mutex::new(BTreeSet::new());

/// A file that this process has locked with `flock`.
#[derive(Debug)]
struct LockedFile(fs::File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        // Closing the file is not enough. A child process that another thread is spawning shares
        // the descriptor until it calls `exec`, and would keep the lock until then.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// An entry in [`HELD_LOCKS`]. The entry is removed when this guard is dropped.
struct HeldLock((u64, u64));

impl HeldLock {
    fn take(file: (u64, u64)) -> Option<HeldLock> {
        HELD_LOCKS.lock().insert(file).then(|| HeldLock(file))
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        HELD_LOCKS.lock().remove(&self.0);
    }
}

fn write_holder(mut file: &fs::File) -> io::Result<()> {
    file.set_len(0)?;
    writeln!(file, "pid {}, since {}", process::id(), utc(RealClock::new().wall()))
}
