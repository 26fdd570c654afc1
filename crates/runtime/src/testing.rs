//! Fault injection at the libc level: simulated fsync failures and power failures. It is meant for
//! code that does its own file I/O instead of using [`Fs`](crate::Fs), such as the storage engines.
//!
//! A test binary overrides libc's write and fsync functions with
//! [`intercept_disk_io!`](crate::intercept_disk_io). For files under the root of a [`FailingDisk`],
//! an fsync does not reach the real disk. Instead, it records which pages would now be durable.
//! [`FailingDisk::cut_power`] writes the recorded pages to another directory.
//!
//! A failed fsync behaves as it does on Linux. The file's dirty pages are marked clean without
//! reaching the disk, so a later fsync skips those pages unless they are rewritten. Each handle
//! that is open on the file receives the error once. A file creation, rename or removal becomes
//! durable only when the parent directory is fsynced.
//!
//! Tests of code that does use [`Fs`](crate::Fs) should use [`SimFs`](crate::sim::SimFs) instead,
//! because `SimFs` does not need a separate test binary.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, hash_map},
    ffi::{OsString, c_int, c_void},
    fs::{self, File},
    hash::{DefaultHasher, Hasher},
    io,
    os::{
        fd::{BorrowedFd, RawFd},
        unix::fs::{DirEntryExt, FileExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

use rustix::fs::SeekFrom;
use types::sync::Mutex;

const PAGE: usize = 4096;

/// Overrides `fsync`, `fdatasync`, `write` and `pwrite64` in a test binary. Invoke it once, at the
/// crate root.
#[macro_export]
macro_rules! intercept_disk_io {
    () => {
        #[unsafe(no_mangle)]
        extern "C" fn fsync(file: ::std::ffi::c_int) -> ::std::ffi::c_int {
            $crate::testing::sync(file)
        }

        #[unsafe(no_mangle)]
        extern "C" fn fdatasync(file: ::std::ffi::c_int) -> ::std::ffi::c_int {
            $crate::testing::sync(file)
        }

        /// # Safety
        /// The requirements of libc's `write` apply.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn write(
            file: ::std::ffi::c_int,
            bytes: *const ::std::ffi::c_void,
            len: usize,
        ) -> isize {
            // SAFETY: the caller upholds the requirements of libc's `write`.
            unsafe { $crate::testing::write(file, bytes, len) }
        }

        /// # Safety
        /// The requirements of libc's `pwrite64` apply.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn pwrite64(
            file: ::std::ffi::c_int,
            bytes: *const ::std::ffi::c_void,
            len: usize,
            offset: i64,
        ) -> isize {
            // SAFETY: the caller upholds the requirements of libc's `pwrite64`.
            unsafe { $crate::testing::write_at(file, bytes, len, offset) }
        }
    };
}

/// A simulated disk that backs one directory tree.
#[derive(Debug)]
pub struct FailingDisk {
    root: PathBuf,
}

/// All simulated disks. This is global because the libc functions only receive a file descriptor.
static DISKS: Mutex<Vec<Disk>> = Mutex::new(Vec::new());

struct Disk {
    root: PathBuf,
    files: HashMap<u64, Image>,
    /// The entries of each directory as of its last successful fsync, by inode.
    dirs: HashMap<u64, BTreeMap<OsString, Entry>>,
    /// The file handles whose next fsync must report an earlier failure, as (descriptor, inode)
    /// pairs.
    pending_errors: HashSet<(RawFd, u64)>,
    syncs: u64,
    fail_at_sync: Option<u64>,
    failed: bool,
    is_killed: bool,
}

/// A directory entry. Files and directories are identified by their inode.
enum Entry {
    File(u64),
    Dir(u64),
    /// A symbolic link, with its target.
    Link(PathBuf),
}

/// The simulated on-disk state of a file.
struct Image {
    /// An open handle that keeps the inode number from being reused, even after the file is
    /// removed.
    _pinned: File,
    /// The durable length of the file. `pages` holds its durable contents.
    len: u64,
    pages: BTreeMap<u64, Vec<u8>>,
    /// Hashes of the pages that the simulated kernel considers clean.
    clean: BTreeMap<u64, u64>,
    /// Pages written since the last fsync. They are dirty even if their contents are unchanged.
    touched: BTreeSet<u64>,
}

impl FailingDisk {
    /// Creates a simulated disk for the existing directory `root`.
    ///
    /// # Errors
    /// Returns an error if `root` cannot be canonicalized.
    pub fn new(root: &Path) -> io::Result<FailingDisk> {
        let root = root.canonicalize()?;
        DISKS.lock().push(Disk {
            root: root.clone(),
            files: HashMap::new(),
            dirs: HashMap::new(),
            pending_errors: HashSet::new(),
            syncs: 0,
            fail_at_sync: None,
            failed: false,
            is_killed: false,
        });
        Ok(FailingDisk { root })
    }

    /// Injects one fsync failure. The next `successes` file or directory fsyncs succeed, and the
    /// following fsync fails. Later fsyncs succeed again.
    pub fn fail_sync(&self, successes: u64) {
        self.with(|disk| {
            disk.fail_at_sync = Some(disk.syncs + successes);
            disk.failed = false;
        });
    }

    /// Returns true if the injected fsync failure has occurred.
    pub fn has_failed(&self) -> bool {
        self.with(|disk| disk.failed)
    }

    /// Simulates killing the process. Every fsync fails until [`restart`](FailingDisk::restart),
    /// but written data stays in the page cache.
    pub fn kill(&self) {
        self.with(|disk| disk.is_killed = true);
    }

    /// Simulates starting a new process. This clears any pending fsync failure.
    pub fn restart(&self) {
        self.with(|disk| {
            disk.is_killed = false;
            disk.fail_at_sync = None;
            disk.pending_errors.clear();
        });
    }

    /// Writes the files that would survive a power failure right now to the directory `to`.
    ///
    /// # Errors
    /// Returns an error if the files cannot be written.
    pub fn cut_power(&self, to: &Path) -> io::Result<()> {
        let root = fs::metadata(&self.root)?.ino();
        self.with(|disk| disk.materialize(root, to))
    }

    fn with<T>(&self, act: impl FnOnce(&mut Disk) -> T) -> T {
        let mut disks = DISKS.lock();
        let disk = disks.iter_mut().find(|disk| disk.root == self.root);
        act(disk.expect("a disk must stay registered until its handle is dropped"))
    }
}

impl Drop for FailingDisk {
    fn drop(&mut self) {
        DISKS.lock().retain(|disk| disk.root != self.root);
    }
}

/// Implements `fsync` and `fdatasync`.
pub fn sync(file: c_int) -> c_int {
    let synced = with_disk_of(file, |disk, handle| disk.sync(file, handle));
    let synced = synced.unwrap_or_else(|| {
        // SAFETY: the caller of `fsync` keeps the descriptor open during the call.
        Ok(rustix::fs::fsync(unsafe { BorrowedFd::borrow_raw(file) })?)
    });
    match synced {
        Ok(()) => 0,
        Err(error) => set_errno(&error) as c_int,
    }
}

/// Implements `write`.
///
/// # Safety
/// `file` must be open, and `bytes` must be valid for reads of `len` bytes.
pub unsafe fn write(file: c_int, bytes: *const c_void, len: usize) -> isize {
    // SAFETY: the caller guarantees that `file` is open and `bytes` is valid.
    let (handle, bytes) = unsafe { (BorrowedFd::borrow_raw(file), slice_from_raw(bytes, len)) };
    match rustix::io::write(handle, bytes) {
        Ok(written) => {
            // Derive the write offset from the file position. A descriptor without a position is
            // not a regular file.
            if let Ok(end) = rustix::fs::tell(handle) {
                record_write(file, end.saturating_sub(written as u64), written);
            }
            written as isize
        }
        Err(error) => set_errno(&error.into()),
    }
}

/// Implements `pwrite64`.
///
/// # Safety
/// `file` must be open, and `bytes` must be valid for reads of `len` bytes.
pub unsafe fn write_at(file: c_int, bytes: *const c_void, len: usize, offset: i64) -> isize {
    // SAFETY: the caller guarantees that `file` is open and `bytes` is valid.
    let (handle, bytes) = unsafe { (BorrowedFd::borrow_raw(file), slice_from_raw(bytes, len)) };
    let offset = offset as u64;
    match rustix::io::pwrite(handle, bytes, offset) {
        Ok(written) => {
            record_write(file, offset, written);
            written as isize
        }
        Err(error) => set_errno(&error.into()),
    }
}

/// # Safety
/// Unless `len` is 0, `bytes` must be valid for reads of `len` bytes.
unsafe fn slice_from_raw<'a>(bytes: *const c_void, len: usize) -> &'a [u8] {
    match len {
        0 => &[],
        // SAFETY: the caller guarantees that `bytes` is valid for `len` bytes.
        _ => unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), len) },
    }
}

/// Marks the written pages as dirty.
fn record_write(file: RawFd, offset: u64, written: usize) {
    // Skip stderr. A panicking thread may already hold the `DISKS` lock, so printing the panic
    // message would deadlock.
    if written == 0 || file == libc::STDERR_FILENO {
        return;
    }
    let pages = offset / PAGE as u64..=(offset + written as u64 - 1) / PAGE as u64;
    with_disk_of(file, |disk, handle| {
        let inode = fs::metadata(handle)?.ino();
        if let Some(image) = disk.files.get_mut(&inode) {
            image.touched.extend(pages);
        }
        Ok(())
    });
}

/// Stores `error` in `errno` and returns -1, as libc functions do on failure.
fn set_errno(error: &io::Error) -> isize {
    // SAFETY: `errno` is thread-local, and its address is valid for the lifetime of the thread.
    unsafe { *libc::__errno_location() = error.raw_os_error().unwrap_or(libc::EIO) };
    -1
}

/// Calls `act` with the simulated disk that holds `file`. Returns `None` if the file is not on a
/// simulated disk.
fn with_disk_of(
    file: RawFd,
    act: impl FnOnce(&mut Disk, &Path) -> io::Result<()>,
) -> Option<io::Result<()>> {
    if DISKS.lock().is_empty() {
        return None;
    }
    let handle = PathBuf::from(format!("/proc/self/fd/{file}"));
    let path = fs::read_link(&handle).ok()?;
    let mut disks = DISKS.lock();
    let disk = disks.iter_mut().find(|disk| path.starts_with(&disk.root))?;
    Some(act(disk, &handle))
}

impl Disk {
    fn sync(&mut self, file: RawFd, handle: &Path) -> io::Result<()> {
        let failure = || Err(io::Error::from_raw_os_error(libc::EIO));
        if self.is_killed {
            return failure();
        }

        let fails = self.fail_at_sync == Some(self.syncs);
        self.syncs += 1;
        self.failed |= fails;

        let metadata = fs::metadata(handle)?;
        let inode = metadata.ino();
        if metadata.is_dir() {
            return if fails { failure() } else { self.sync_dir(inode, handle) };
        }

        self.image(inode, handle)?.write_back(handle, metadata.len(), !fails)?;
        if fails {
            let others = open_fds(inode)?;
            self.pending_errors.extend(others.into_iter().map(|other| (other, inode)));
        }

        // Report an error that is still pending for this handle.
        if self.pending_errors.remove(&(file, inode)) { failure() } else { Ok(()) }
    }

    fn image(&mut self, inode: u64, path: &Path) -> io::Result<&mut Image> {
        Ok(match self.files.entry(inode) {
            hash_map::Entry::Occupied(known) => known.into_mut(),
            hash_map::Entry::Vacant(unknown) => unknown.insert(Image {
                _pinned: File::open(path)?,
                len: 0,
                pages: BTreeMap::new(),
                clean: BTreeMap::new(),
                touched: BTreeSet::new(),
            }),
        })
    }

    fn sync_dir(&mut self, inode: u64, handle: &Path) -> io::Result<()> {
        let mut entries = BTreeMap::new();
        for entry in fs::read_dir(handle)? {
            let entry = entry?;
            let inode = entry.ino();
            let kind = entry.file_type()?;
            let found = if kind.is_dir() {
                Ok(Entry::Dir(inode))
            } else if kind.is_symlink() {
                fs::read_link(entry.path()).map(Entry::Link)
            } else {
                self.image(inode, &entry.path()).map(|_| Entry::File(inode))
            };
            match found {
                // The file was removed concurrently.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => {
                    entries.insert(entry.file_name(), found?);
                }
            }
        }

        self.dirs.insert(inode, entries);
        Ok(())
    }

    fn materialize(&self, dir: u64, to: &Path) -> io::Result<()> {
        fs::create_dir_all(to)?;
        for (name, entry) in self.dirs.get(&dir).into_iter().flatten() {
            let path = to.join(name);
            match entry {
                Entry::Dir(inode) => self.materialize(*inode, &path)?,
                Entry::File(inode) => self.files[inode].materialize(&path)?,
                Entry::Link(target) => std::os::unix::fs::symlink(target, path)?,
            }
        }
        Ok(())
    }
}

impl Image {
    /// Marks all dirty pages as clean. The pages only become durable if `succeeds` is true.
    fn write_back(&mut self, handle: &Path, len: u64, succeeds: bool) -> io::Result<()> {
        let found = pages(&File::open(handle)?)?;
        let touched = std::mem::take(&mut self.touched);

        let mut clean = BTreeMap::new();
        for (number, page) in &found {
            let mut fingerprint = DefaultHasher::new();
            fingerprint.write(page);
            let fingerprint = fingerprint.finish();
            let is_dirty = touched.contains(number) || self.clean.get(number) != Some(&fingerprint);
            if is_dirty && succeeds {
                self.pages.insert(*number, page.clone());
            }
            clean.insert(*number, fingerprint);
        }
        self.clean = clean;

        if succeeds {
            self.pages.retain(|number, _| found.contains_key(number));
            self.len = len;
        }
        Ok(())
    }

    fn materialize(&self, path: &Path) -> io::Result<()> {
        let file = File::create(path)?;
        for (number, page) in &self.pages {
            // Bypass libc, because the overridden `pwrite64` would deadlock on the `DISKS` lock.
            let mut written = 0;
            while written < page.len() {
                let offset = number * PAGE as u64 + written as u64;
                written += rustix::io::pwrite(&file, &page[written..], offset)?;
            }
        }
        file.set_len(self.len)
    }
}

/// Reads the allocated pages of a file, skipping holes. The result is keyed by page number.
fn pages(file: &File) -> io::Result<BTreeMap<u64, Vec<u8>>> {
    let mut found = BTreeMap::new();
    let mut at = 0;
    loop {
        let start = match rustix::fs::seek(file, SeekFrom::Data(at)) {
            Err(rustix::io::Errno::NXIO) => return Ok(found),
            start => start?,
        };
        let end = rustix::fs::seek(file, SeekFrom::Hole(start))?;

        for number in start / PAGE as u64..end.div_ceil(PAGE as u64) {
            let mut page = vec![0; PAGE];
            let mut read = 0;
            while read < PAGE {
                match file.read_at(&mut page[read..], number * PAGE as u64 + read as u64)? {
                    0 => break,
                    more => read += more,
                }
            }
            found.insert(number, page);
        }
        at = end;
    }
}

/// Returns all of this process's file descriptors that refer to `inode`.
fn open_fds(inode: u64) -> io::Result<Vec<RawFd>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        let entry = entry?;
        // Ignore errors, because a descriptor may be closed concurrently.
        let matches = fs::metadata(entry.path()).is_ok_and(|metadata| metadata.ino() == inode);
        if matches && let Some(file) = entry.file_name().to_str().and_then(|name| name.parse().ok())
        {
            found.push(file);
        }
    }
    Ok(found)
}
