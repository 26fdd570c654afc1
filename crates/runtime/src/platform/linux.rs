//! The platform functions for Linux.

use std::{
    fs::{self, File},
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    fs::{Advice, FallocateFlags, FsWord, fadvise, fallocate, statfs, statvfs},
    io::Errno,
    process::{Resource, getrlimit},
    time::ClockId,
};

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
pub fn start_writeback(file: &File) -> io::Result<()> {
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
    fallocate(file, FallocateFlags::empty(), 0, len)?;
    match fallocate(file, FallocateFlags::UNSHARE_RANGE, 0, len) {
        // Most file systems cannot share blocks.
        Err(Errno::OPNOTSUPP) => Ok(()),
        result => Ok(result?),
    }
}

/// Returns whether `path` is on tmpfs.
pub fn is_in_memory(path: &Path) -> bool {
    const TMPFS: FsWord = 0x0102_1994;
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

fn cgroup_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mut smallest: Option<u64> = None;
    for line in groups.lines() {
        // The format is "0::/path" in cgroup v2 and "5:memory:/path" in cgroup v1.
        let mut fields = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) =
            (fields.next(), fields.next(), fields.next())
        else {
            continue;
        };

        let (root, file) = if controllers.is_empty() {
            ("/sys/fs/cgroup", "memory.max")
        } else if controllers.split(',').any(|controller| controller == "memory") {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        } else {
            continue;
        };

        let group = PathBuf::from(root).join(path.trim_start_matches('/'));
        // In a container, the path may point outside the mounted hierarchy. The mount root is then
        // the container's own cgroup.
        for dir in group.ancestors().take_while(|dir| dir.starts_with(root)) {
            let limit = read(&dir.join(file)).and_then(|text| text.trim().parse().ok());
            smallest = [smallest, limit].into_iter().flatten().min();
        }
    }
    smallest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(|path| {
            let (_, text) = files.iter().find(|(name, _)| path == Path::new(name))?;
            Some((*text).to_owned())
        })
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
