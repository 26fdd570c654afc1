//! The platform functions for Linux.

use std::{
    cell::Cell,
    fs::{self, File},
    io::{self, IoSliceMut},
    num::NonZeroU64,
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    sync::LazyLock,
    time::Duration,
};

use rustix::{
    fs::{Advice, FallocateFlags, FsWord, fadvise, fallocate, fstatfs, statfs, statvfs},
    io::{Errno, ReadWriteFlags, preadv2},
    process::{Resource, getpriority_process, getrlimit, setpriority_process},
    time::ClockId,
};

use super::Fallback;
use crate::fs::Cached;

const TMPFS: FsWord = 0x0102_1994;
const BTRFS: FsWord = 0x9123_683e_u32 as FsWord;
const ZFS: FsWord = 0x2fc1_2fc1;
const SYS_CACHESTAT: libc::c_long = 451;

/// After this many consecutive hits, a thread saves the system call that precedes a cached read.
const TRUSTED_HITS: u32 = 256;

static CAN_CACHESTAT: LazyLock<bool> = LazyLock::new(|| survives_cachestat() && has_cachestat());

thread_local! {
    static CONSECUTIVE_HITS: Cell<u32> = const { Cell::new(0) };
}

/// The directory that lists the file descriptors of this process.
pub(super) const DESCRIPTORS: &str = "/proc/self/fd";

/// Returns the time since boot. Unlike `CLOCK_MONOTONIC`, this clock advances during suspend.
pub(crate) fn since_boot() -> Duration {
    super::read_clock(ClockId::Boottime)
}

/// Makes the contents and the length of a file durable.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

/// Makes the entries of a directory durable.
pub(crate) fn sync_dir(dir: &File) -> io::Result<()> {
    dir.sync_all()
}

/// Starts writeback of a file's dirty pages, after waiting for any writeback already in progress.
/// This shortens later fsyncs of this and other files on the disk. It does not provide durability,
/// because it flushes neither the file's metadata nor the disk's write cache.
///
/// Does nothing if the call is unavailable, as in gVisor. Any other error is a failed write, which
/// a later fsync would not report again.
pub fn start_writeback(file: &File) -> io::Result<()> {
    let result = sync_file_range(file);
    if is_unavailable(&result) { Ok(()) } else { result }
}

/// Returns false if [`start_writeback`] does nothing in this process.
pub fn can_start_writeback() -> bool {
    // A directory has no pages to write.
    File::open("/").is_ok_and(|root| !is_unavailable(&sync_file_range(&root)))
}

/// Tries each optional call, and returns those that are missing. `file` must be writable, and in the
/// data directory. Its contents do not change, except that an empty file gets one byte.
pub fn fallbacks(file: &File) -> Vec<Fallback> {
    let lacks_nowait = read_nowait(file, &mut [0], 0) == Cached::Unknown && !is_on_tmpfs(file);
    let priority = getpriority_process(None).and_then(|nice| setpriority_process(None, nice));
    // SAFETY: the kernel rejects the null pointer without reading it.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, 0_usize, 0) };
    let lacks_setattr = io::Error::last_os_error().raw_os_error() != Some(libc::EINVAL);

    let new = Fallback::new;
    let probes = [
        (lacks_nowait, Fallback::NOWAIT),
        (
            !lacks_nowait && miss_starts_read(),
            new("cachestat", "reads from the page cache move to another thread if memory is short"),
        ),
        (is_unavailable(&allocate(file, 1)), Fallback::ALLOCATE),
        (read_direct(file, &mut [], 0).is_err(), Fallback::DIRECT),
        (
            is_unavailable(&sync_file_range(file)),
            new("sync_file_range", "an SST reaches the disk all at once, which delays fsyncs"),
        ),
        (
            fadvise(file, 0, None, Advice::Normal).is_err(),
            new("fadvise", "a batch reads one block at a time, and readahead is not paced"),
        ),
        (fstatfs(file).is_err(), new("statfs", "a full disk is only noticed when a write fails")),
        (priority.is_err(), new("setpriority", "background threads keep the normal priority")),
        (lacks_setattr, new("sched_setattr", "background threads keep the normal time slice")),
        (
            rustix::thread::transparent_huge_pages_are_disabled().is_err(),
            new("prctl", "huge pages can raise the memory use of a small node"),
        ),
        (
            super::try_read_clock(libc::CLOCK_PROCESS_CPUTIME_ID).is_none(),
            new("clock_gettime", "CPU time counts as zero"),
        ),
    ];
    probes.into_iter().filter_map(|(is_missing, fallback)| is_missing.then_some(fallback)).collect()
}

/// Returns true if the kernel, the file system or a sandbox has rejected a call without running it.
fn is_unavailable<T>(result: &io::Result<T>) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    let Err(error) = result else { return false };
    matches!(error.kind(), Unsupported | PermissionDenied | InvalidInput)
}

fn sync_file_range(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: the descriptor stays open while `file` is borrowed, and the call takes no pointers.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Drops the clean pages of a file from the page cache, starting at `offset`.
pub(crate) fn evict_from(file: &File, offset: u64) {
    // The advice only affects performance, so ignore a failure.
    let _ = fadvise(file, offset, None, Advice::DontNeed);
}

/// Reads from the page cache.
pub(crate) fn read_cached(file: &File, bytes: &mut [u8], offset: u64) -> Cached {
    // From Linux 6.12, `RWF_NOWAIT` submits the read of a missing page. That read would bypass
    // the caller's limits, and submitting it blocks if the device's queue is full.
    let hits = CONSECUTIVE_HITS.take();
    if hits < TRUSTED_HITS && lacks_pages(file, offset, bytes.len() as u64) {
        // A file system with a cache of its own, such as ZFS, lacks all pages. No page exists at
        // this offset, so the read only tests for support.
        const PAST_THE_END: u64 = 1 << 62;
        return read_nowait(file, &mut [0], PAST_THE_END);
    }

    let cached = read_nowait(file, bytes, offset);
    if cached == Cached::Hit {
        CONSECUTIVE_HITS.set(hits.saturating_add(1));
    }
    cached
}

fn read_nowait(file: &File, bytes: &mut [u8], offset: u64) -> Cached {
    let len = bytes.len();
    match preadv2(file, &mut [IoSliceMut::new(bytes)], offset, ReadWriteFlags::NOWAIT) {
        Ok(read) if read == len => Cached::Hit,
        Err(error) if is_unavailable::<()>(&Err(error.into())) => Cached::Unknown,
        // A short read is not the end of the file. Linux 5.9 and 5.10 can even return 0.
        Ok(_) | Err(_) => Cached::Miss,
    }
}

/// Returns true if `RWF_NOWAIT` submits the read of a missing page, and `cachestat` cannot avert it.
pub(crate) fn miss_starts_read() -> bool {
    static STARTS_READ: LazyLock<bool> = LazyLock::new(|| {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let mut numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
        let version = numbers.next().zip(numbers.next());
        version.is_none_or(|version| version >= (6, 12)) && !*CAN_CACHESTAT
    });
    *STARTS_READ
}

/// Returns true if the page cache is known to lack a part of a range. That needs Linux 6.5.
fn lacks_pages(file: &File, offset: u64, len: u64) -> bool {
    if !*CAN_CACHESTAT {
        return false;
    }

    let range = [offset, len];
    let mut counts = [0_u64; 5];
    // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`, and outlive the call.
    let result = unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0)
    };

    let [cached_pages, ..] = counts;
    let page_bytes = rustix::param::page_size() as u64;
    result == 0 && cached_pages < (offset + len).div_ceil(page_bytes) - offset / page_bytes
}

/// Returns false if a seccomp filter kills the caller of `cachestat`, as systemd's plain
/// `@system-service` does. Only a child process can find that out safely.
fn survives_cachestat() -> bool {
    // SAFETY: the child only makes system calls without pointers, and `status` outlives its call.
    unsafe {
        if libc::prctl(libc::PR_GET_SECCOMP) == 0 {
            return true;
        }

        let child = libc::fork();
        if child == 0 {
            libc::prctl(libc::PR_SET_DUMPABLE, 0_usize);
            libc::syscall(SYS_CACHESTAT, -1, 0_usize, 0_usize, 0);
            libc::_exit(0);
        }
        let mut status = 0;
        child > 0 && libc::waitpid(child, &raw mut status, 0) == child && status == 0
    }
}

/// Returns true if the kernel implements `cachestat`, and so rejects an invalid descriptor.
fn has_cachestat() -> bool {
    // SAFETY: the call has no pointers.
    let result = unsafe { libc::syscall(SYS_CACHESTAT, -1, 0_usize, 0_usize, 0) };
    result < 0 && io::Error::last_os_error().raw_os_error() == Some(libc::EBADF)
}

/// Reads with `O_DIRECT`, through a temporary descriptor.
pub(crate) fn read_direct(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<()> {
    const ALIGNMENT: usize = 4096;
    let path = format!("{DESCRIPTORS}/{}", file.as_raw_fd());
    let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;

    // The offset, the length and the address must all be aligned.
    let skipped = (offset % ALIGNMENT as u64) as usize;
    let len = (skipped + bytes.len()).next_multiple_of(ALIGNMENT);
    let mut buffer = vec![0_u8; len + ALIGNMENT];
    let padding = buffer.as_ptr().align_offset(ALIGNMENT);
    let aligned = &mut buffer[padding..][..len];

    let read = direct.read_at(aligned, offset - skipped as u64)?;
    let wanted = aligned[..read].get(skipped..skipped + bytes.len());
    bytes.copy_from_slice(wanted.ok_or(io::ErrorKind::UnexpectedEof)?);
    Ok(())
}

/// Starts reading a range into the page cache. A failure only affects performance.
pub(crate) fn prefetch(file: &File, offset: u64, len: u64) {
    let _ = fadvise(file, offset, NonZeroU64::new(len), Advice::WillNeed);
}

/// Turns off the kernel's readahead. A failure only affects performance.
pub(crate) fn disable_readahead(file: &File) {
    let _ = fadvise(file, 0, None, Advice::Random);
}

pub(crate) fn is_on_tmpfs(file: &File) -> bool {
    fstatfs(file).is_ok_and(|stat| stat.f_type == TMPFS)
}

/// Returns the capacity and the available bytes of the file system that holds `path`.
pub(crate) fn disk_space(path: &Path) -> io::Result<(u64, u64)> {
    let disk = statvfs(path)?;
    Ok((disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize))
}

/// Returns the free bytes that ext4 withholds from ordinary users, or 0 if they are unknown.
pub(crate) fn root_only_bytes(path: &Path) -> u64 {
    const EXT4: FsWord = 0xEF53;
    if !statfs(path).is_ok_and(|stat| stat.f_type == EXT4) {
        return 0;
    }
    statvfs(path).map_or(0, |disk| disk.f_bfree.saturating_sub(disk.f_bavail) * disk.f_frsize)
}

/// Fills the holes in the first `len` bytes of a file, and copies the blocks that a reflink shares.
pub(crate) fn allocate(file: &File, len: u64) -> io::Result<()> {
    if len == 0 {
        return Ok(());
    }

    // Btrfs would create one large extent, and frees none of it while any part is in use. ZFS reports
    // success without reserving anything.
    if matches!(fstatfs(file)?.f_type, BTRFS | ZFS) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    fallocate(file, FallocateFlags::empty(), 0, len)?;
    match fallocate(file, FallocateFlags::UNSHARE_RANGE, 0, len) {
        // Most file systems cannot share blocks.
        Err(Errno::OPNOTSUPP) => Ok(()),
        result => Ok(result?),
    }
}

/// Returns whether `path` is on tmpfs.
pub fn is_in_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|stat| stat.f_type == TMPFS)
}

/// Returns the highest open-file limit that this process may set, or `None` if there is no limit.
pub fn max_open_files() -> Option<u64> {
    getrlimit(Resource::Nofile).maximum
}

/// Allows or forbids transparent huge pages in this process. Returns whether they were allowed.
pub fn allow_huge_pages(is_allowed: bool) -> io::Result<bool> {
    let was_allowed = !rustix::thread::transparent_huge_pages_are_disabled()?;
    rustix::thread::disable_transparent_huge_pages(!is_allowed)?;
    Ok(was_allowed)
}

/// Returns the resident set size of this process in bytes.
pub fn resident_bytes() -> Option<u64> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_ascii_whitespace().nth(1)?.parse().ok()?;
    pages.checked_mul(rustix::param::page_size() as u64)
}

/// Returns the machine's memory in bytes.
pub fn physical_memory() -> Option<u64> {
    mem_total(&fs::read_to_string("/proc/meminfo").ok()?)
}

fn mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Returns the smallest memory limit of this process's cgroup and its ancestors, in bytes. Supports
/// cgroup v1 and v2.
pub fn cgroup_memory_limit() -> Option<u64> {
    // Which files exist depends on the cgroup version, so errors are expected.
    cgroup_limit(|path| fs::read_to_string(path).ok())
}

/// Returns the smallest CPU quota of this process's cgroup and its ancestors, in microseconds per
/// second.
pub fn cgroup_cpu_quota() -> Option<u64> {
    cpu_quota(|path| fs::read_to_string(path).ok())
}

fn cgroup_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limits = cgroup_dirs(&read, "memory").into_iter().filter_map(|dir| {
        let limit = read(&dir.join("memory.max"));
        limit.or_else(|| read(&dir.join("memory.limit_in_bytes")))?.trim().parse().ok()
    });
    limits.min()
}

fn cpu_quota(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let quotas = cgroup_dirs(&read, "cpu").into_iter().filter_map(|dir| {
        let read = |file| read(&dir.join(file));
        let version_1 = || Some(read("cpu.cfs_quota_us")? + " " + &read("cpu.cfs_period_us")?);
        let text = read("cpu.max").or_else(version_1)?;

        // A cgroup without a quota has "max" or -1.
        let mut numbers = text.split_whitespace().map(|number| number.parse::<u64>().ok());
        numbers.next()??.saturating_mul(1_000_000).checked_div(numbers.next()??)
    });
    quotas.min()
}

/// Returns the directories of this process's cgroup for `controller`, and of its ancestors.
fn cgroup_dirs(read: impl Fn(&Path) -> Option<String>, controller: &str) -> Vec<PathBuf> {
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mut dirs = Vec::new();
    for line in groups.lines() {
        // The format is "0::/path" in cgroup v2 and "5:memory:/path" in cgroup v1.
        let mut fields = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) =
            (fields.next(), fields.next(), fields.next())
        else {
            continue;
        };

        let mut root = PathBuf::from("/sys/fs/cgroup");
        if controllers.split(',').any(|name| name == controller) {
            root.push(controller);
        } else if !controllers.is_empty() {
            continue;
        }

        // In a container, the path may point outside the mounted hierarchy. The mount root is then
        // the container's own cgroup.
        let group = root.join(path.trim_start_matches('/'));
        dirs.extend(group.ancestors().take_while(|dir| dir.starts_with(&root)).map(Path::to_owned));
    }
    dirs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(files: &[(&str, &str)]) -> impl Fn(&Path) -> Option<String> {
        |path| files.iter().find(|(name, _)| path == Path::new(name)).map(|it| it.1.to_owned())
    }

    fn limit(files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(reader(files))
    }

    #[test]
    fn finds_cpu_quota_in_both_cgroup_versions() {
        let version_2 = [
            ("/proc/self/cgroup", "0::/a\n"),
            ("/sys/fs/cgroup/a/cpu.max", "max 100000\n"),
            ("/sys/fs/cgroup/cpu.max", "50000 100000\n"),
        ];
        assert_eq!(cpu_quota(reader(&version_2)), Some(500_000));

        for (quota, expected) in [("-1\n", None), ("200000\n", Some(2_000_000))] {
            let version_1 = [
                ("/proc/self/cgroup", "7:cpu,cpuacct:/a\n"),
                ("/sys/fs/cgroup/cpu/a/cpu.cfs_quota_us", quota),
                ("/sys/fs/cgroup/cpu/a/cpu.cfs_period_us", "100000\n"),
            ];
            assert_eq!(cpu_quota(reader(&version_1)), expected);
        }
    }

    #[test]
    fn failed_write_is_not_mistaken_for_a_missing_call() {
        let is_missing = |code| is_unavailable::<()>(&Err(io::Error::from_raw_os_error(code)));
        assert!([libc::ENOSYS, libc::EPERM, libc::EOPNOTSUPP].into_iter().all(is_missing));
        assert!(![libc::EIO, libc::ENOSPC, libc::EDQUOT].into_iter().any(is_missing));
    }

    #[test]
    fn parses_total_memory() {
        assert_eq!(mem_total("MemTotal:        8388608 kB\nMemFree:  1 kB\n"), Some(8 << 30));
        assert_eq!(mem_total(""), None);
    }

    #[test]
    fn finds_smallest_ancestor_cgroup_limit() {
        assert_eq!(limit(&[]), None);

        let nested = [
            ("/proc/self/cgroup", "0::/system.slice/tinykv.service\n"),
            ("/sys/fs/cgroup/system.slice/tinykv.service/memory.max", "max\n"),
            ("/sys/fs/cgroup/system.slice/memory.max", "1073741824\n"),
        ];
        assert_eq!(limit(&nested), Some(1 << 30));

        let container =
            [("/proc/self/cgroup", "0::/../other\n"), ("/sys/fs/cgroup/memory.max", "536870912\n")];
        assert_eq!(limit(&container), Some(512 << 20));

        let version_1 = [
            ("/proc/self/cgroup", "7:cpu,cpuacct:/a\n5:memory:/a\n"),
            ("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "268435456\n"),
        ];
        assert_eq!(limit(&version_1), Some(256 << 20));
    }
}
