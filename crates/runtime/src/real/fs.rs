//! The machine's file system: `pread`, `pwrite`, `fdatasync`, `flock`.
//!
//! Nothing is cached and nothing is retried: what the kernel answers is what the caller gets. New files and directories are
//! accessible only to their owner, because they hold the users' data.

use std::{
    collections::BTreeSet,
    fmt, fs,
    io::{self, Write},
    os::{
        fd::AsRawFd,
        unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    process,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use rustix::fs::{FlockOperation, flock};
use types::timestamp::utc;

use super::RealClock;
use crate::{Clock, File, Fs, fs::FileLock};

/// The machine's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealFs;

impl RealFs {
    /// The machine's file system.
    pub fn new() -> RealFs {
        RealFs
    }
}

impl Fs for RealFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(RealFile(open_or_create(path)?)))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = fs::read_dir(or_here(dir))?
            .map(|entry| Ok(dir.join(entry?.file_name())))
            .collect::<io::Result<Vec<PathBuf>>>()?;
        paths.sort();
        Ok(paths)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(or_here(dir))?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        let file = open_or_create(path)?;
        let metadata = file.metadata()?;
        // On some network file systems `flock` locks out other processes only; the list locks out ourselves.
        let Some(entry) = HeldEntry::take((metadata.dev(), metadata.ino())) else {
            return Ok(None);
        };
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        // For people who find the lock taken. That it can't be written (a full disk) does not undo the lock.
        let _ = write_holder(&file);
        Ok(Some(FileLock::new((file, entry))))
    }

    fn make_private(&self, dir: &Path) {
        let mode = fs::metadata(dir).map(|metadata| metadata.mode()).unwrap_or_default();
        if mode & 0o077 != 0 {
            // This fails if another user owns the directory, or if the file system has no modes.
            let _ = fs::set_permissions(dir, fs::Permissions::from_mode(mode & !0o077));
        }
    }

    fn pin(&self, path: &Path) -> io::Result<FileLock> {
        let file = fs::File::open(path)?;
        // This waits at most for one `remove_unless_pinned`.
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

    // The default opens the file for writing, which fails on read-only media.
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }
}

struct RealFile(fs::File);

impl fmt::Debug for RealFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl File for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(bytes, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

/// Bytes of the disk that `path` is on, and how many of them are free; 0 where the machine does not say. What is not there yet
/// will be on the disk of the folder above it.
pub fn disk_space(path: &Path) -> (u64, u64) {
    let disk = path.ancestors().find_map(|path| rustix::fs::statvfs(or_here(path)).ok());
    disk.map_or((0, 0), |disk| (disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize))
}

/// Has what was written to a file go to the disk, and waits for what was on its way there already. So little is left when the
/// file, or another one on the disk, is synced. It is no sync: neither the file's size nor a cache of the disk is minded.
pub fn write_out(file: &fs::File) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        let how = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
        // SAFETY: the descriptor is open as long as `file` is there, and no memory is given away.
        if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, how) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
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

/// The parent of `file.txt` is `""`, which the kernel does not take for the current folder.
fn or_here(dir: &Path) -> &Path {
    if dir.as_os_str().is_empty() { Path::new(".") } else { dir }
}

/// The lock files that this process holds, as (device, inode).
static HELD: Mutex<BTreeSet<(u64, u64)>> = Mutex::new(BTreeSet::new());

fn held() -> MutexGuard<'static, BTreeSet<(u64, u64)>> {
    HELD.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One entry of [`HELD`], taken out again when it is dropped.
struct HeldEntry((u64, u64));

impl HeldEntry {
    fn take(file: (u64, u64)) -> Option<HeldEntry> {
        held().insert(file).then(|| HeldEntry(file))
    }
}

impl Drop for HeldEntry {
    fn drop(&mut self) {
        held().remove(&self.0);
    }
}

fn write_holder(mut file: &fs::File) -> io::Result<()> {
    file.set_len(0)?;
    writeln!(file, "pid {}, since {}", process::id(), utc(RealClock::new().wall()))
}
