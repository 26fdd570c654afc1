//! The platform functions for macOS.

use std::{
    ffi::{CStr, c_int},
    fs::File,
    io,
    mem::MaybeUninit,
    path::Path,
    ptr,
    time::Duration,
};

use rustix::{
    fs::{fcntl_fullfsync, fcntl_rdadvise, fsync, statfs},
    io::{Errno, retry_on_intr},
    process::{Resource, getrlimit},
    time::ClockId,
};

use super::Fallback;
use crate::fs::Cached;

/// The directory that lists the file descriptors of this process.
pub(super) const DESCRIPTORS: &str = "/dev/fd";

/// The open-file limit that `setrlimit` accepts on every version of macOS.
const OPEN_MAX: u64 = 10_240;

/// Returns the time since boot. On macOS, `CLOCK_MONOTONIC` advances while the machine sleeps. The
/// clock behind `std::time::Instant` does not.
pub(crate) fn since_boot() -> Duration {
    super::read_clock(ClockId::Monotonic)
}

/// Makes the contents and the length of a file durable.
///
/// On macOS, `fsync` leaves the data in the disk's write cache. Only `F_FULLFSYNC` flushes it.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    match retry_on_intr(|| fcntl_fullfsync(file)) {
        // Some network file systems offer only `fsync`.
        Err(Errno::NOTSUP) => Ok(retry_on_intr(|| fsync(file))?),
        result => Ok(result?),
    }
}

/// Makes the entries of a directory durable.
pub(crate) fn sync_dir(dir: &File) -> io::Result<()> {
    sync_data(dir)
}

/// Writes a file's dirty pages to the disk, which shortens later fsyncs. It does not provide
/// durability, because it does not flush the disk's write cache.
pub fn start_writeback(file: &File) -> io::Result<()> {
    Ok(retry_on_intr(|| fsync(file))?)
}

/// Returns true, because [`start_writeback`] needs no optional call.
pub fn can_start_writeback() -> bool {
    true
}

/// Returns the optional calls that macOS lacks.
pub fn fallbacks(_file: &File) -> Vec<Fallback> {
    vec![Fallback::NOWAIT, Fallback::DIRECT, Fallback::ALLOCATE]
}

pub(crate) fn miss_starts_read() -> bool {
    false
}

/// Does nothing, because macOS has no `posix_fadvise`.
pub(crate) fn evict_from(_file: &File, _offset: u64) {}

/// Reads nothing, because macOS has no `RWF_NOWAIT`.
pub(crate) fn read_cached(_file: &File, _bytes: &mut [u8], _offset: u64) -> Cached {
    Cached::Unknown
}

/// Fails, because `F_NOCACHE` would also affect the file's other readers.
pub(crate) fn read_direct(_file: &File, _bytes: &mut [u8], _offset: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Starts reading a range into the page cache. A failure only affects performance.
pub(crate) fn prefetch(file: &File, offset: u64, len: u64) {
    let _ = fcntl_rdadvise(file, offset, len);
}

/// Keeps the readahead of macOS.
pub(crate) fn disable_readahead(_file: &File) {}

pub(crate) fn is_on_tmpfs(_file: &File) -> bool {
    false
}

/// Returns the capacity and the available bytes of the file system that holds `path`.
pub(crate) fn disk_space(path: &Path) -> io::Result<(u64, u64)> {
    // The block counts of `statvfs` have only 32 bits on macOS.
    let disk = statfs(path)?;
    let block_size = u64::from(disk.f_bsize);
    Ok((disk.f_blocks * block_size, disk.f_bavail * block_size))
}

/// Returns 0, because APFS reserves no blocks for root.
pub(crate) fn root_only_bytes(_path: &Path) -> u64 {
    0
}

/// Fails, because APFS needs new blocks for every overwrite.
pub(crate) fn allocate(_file: &File, _len: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns whether `path` is on tmpfs.
pub fn is_in_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|stat| stat.f_fstypename.map(i8::cast_unsigned).starts_with(b"tmpfs\0"))
}

/// Returns the highest open-file limit that this process may set.
///
/// The hard limit is usually infinite on macOS, but the kernel has its own limit per process.
pub fn max_open_files() -> Option<u64> {
    let per_process = sysctl(c"kern.maxfilesperproc").map(u32::from_ne_bytes);
    let per_process = per_process.map_or(OPEN_MAX, u64::from);
    let hard_limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    Some(hard_limit.min(per_process))
}

/// Does nothing, because macOS has no transparent huge pages.
pub fn allow_huge_pages(_: bool) -> io::Result<bool> {
    Ok(false)
}

/// Returns the physical footprint of this process in bytes, as Activity Monitor shows it. The
/// resident size of macOS would also count pages that the allocator has released.
pub fn resident_bytes() -> Option<u64> {
    let pid = c_int::try_from(std::process::id()).ok()?;
    let mut usage = MaybeUninit::<libc::rusage_info_v0>::uninit();

    // SAFETY: the buffer has the type that the flavor `RUSAGE_INFO_V0` selects.
    if unsafe { libc::proc_pid_rusage(pid, libc::RUSAGE_INFO_V0, usage.as_mut_ptr().cast()) } != 0 {
        return None;
    }
    // SAFETY: the call succeeded, so it has filled the buffer.
    Some(unsafe { usage.assume_init() }.ri_phys_footprint)
}

/// Returns the machine's memory in bytes.
pub fn physical_memory() -> Option<u64> {
    sysctl(c"hw.memsize").map(u64::from_ne_bytes)
}

/// Returns `None`, because macOS has no CPU quotas.
pub fn cgroup_cpu_quota() -> Option<u64> {
    None
}

/// Returns `None`, because macOS has no cgroups.
pub fn cgroup_memory_limit() -> Option<u64> {
    None
}

/// Reads a kernel variable of `N` bytes.
fn sysctl<const N: usize>(name: &CStr) -> Option<[u8; N]> {
    let mut value = [0u8; N];
    let mut len = N;

    // SAFETY: `name` is a C string, and the kernel writes at most `len` bytes to `value`.
    let status = unsafe {
        libc::sysctlbyname(
            name.as_ptr(),
            value.as_mut_ptr().cast(),
            &raw mut len,
            ptr::null_mut(),
            0,
        )
    };
    (status == 0 && len == N).then_some(value)
}
