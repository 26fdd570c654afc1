//! The system calls that differ between Linux and macOS.
//!
//! Each platform has a submodule with the same functions. Other crates call these functions instead
//! of reading `/proc` or calling libc.
//!
//! A call that only improves performance is optional. Kernels, file systems and sandboxes may lack
//! it, so its absence is never an error. [`fallbacks`] names the calls that are missing.

#[cfg(not(target_vendor = "apple"))]
mod linux;
#[cfg(target_vendor = "apple")]
mod macos;

use std::{ffi::CStr, fs, time::Duration};

#[cfg(not(target_vendor = "apple"))]
use linux as os;
#[cfg(target_vendor = "apple")]
use macos as os;
pub(crate) use os::{
    allocate, disable_readahead, disk_space, evict_from, is_on_tmpfs, miss_starts_read, prefetch,
    read_cached, read_direct, root_only_bytes, since_boot, sync_data, sync_dir,
};
pub use os::{
    allow_huge_pages, can_start_writeback, cgroup_cpu_quota, cgroup_memory_limit, fallbacks,
    is_in_memory, max_open_files, physical_memory, resident_bytes, start_writeback,
};
use rustix::{
    process::{Resource, Rlimit, getrlimit, setrlimit},
    time::{ClockId, clock_gettime},
};

/// A missing optional system call.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Fallback {
    /// The name of the call or of its flag.
    pub call: &'static str,
    /// What a node does without the call.
    pub effect: &'static str,
}

impl Fallback {
    const NOWAIT: Fallback =
        Fallback::new("RWF_NOWAIT", "each miss of the block cache moves to another thread");
    const DIRECT: Fallback = Fallback::new("O_DIRECT", "background reads fill the page cache");
    const ALLOCATE: Fallback = Fallback::new("fallocate", "space is reserved by writing zeros");

    const fn new(call: &'static str, effect: &'static str) -> Fallback {
        Fallback { call, effect }
    }
}

/// Returns the CPU time that all threads of this process have used, in user and kernel mode.
/// Returns zero if the system does not report it.
pub fn cpu_time() -> Duration {
    try_read_clock(libc::CLOCK_PROCESS_CPUTIME_ID).unwrap_or_default()
}

/// Returns the number of files and sockets that this process has open.
pub fn open_files() -> Option<u64> {
    let descriptors = fs::read_dir(os::DESCRIPTORS).ok()?;
    Some(descriptors.count() as u64)
}

/// Returns the soft open-file limit, or `None` if there is no limit.
pub fn open_file_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the soft open-file limit to [`max_open_files`], if the system permits it. Returns the
/// resulting limit.
pub fn raise_open_file_limit() -> Option<u64> {
    let before = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: max_open_files(), ..before };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => raised.current,
        Err(_) => before.current,
    }
}

/// Returns the machine's host name.
pub fn hostname() -> Option<String> {
    let mut name = [0u8; 256];
    // SAFETY: the call writes at most `name.len()` bytes to `name`.
    if unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) } != 0 {
        return None;
    }

    let name = CStr::from_bytes_until_nul(&name).ok()?;
    Some(name.to_string_lossy().into_owned())
}

/// Reads a CPU clock. That takes a system call, and rustix would panic if a sandbox denied it.
pub(crate) fn try_read_clock(clock: libc::clockid_t) -> Option<Duration> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` outlives the call.
    if unsafe { libc::clock_gettime(clock, &raw mut time) } != 0 {
        return None;
    }
    Some(Duration::new(time.tv_sec.try_into().ok()?, time.tv_nsec.try_into().ok()?))
}

fn read_clock(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    let nanos = u32::try_from(time.tv_nsec).unwrap_or_default();
    Duration::new(seconds, nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_fits_in_physical_memory() {
        let resident = resident_bytes().unwrap();
        assert!(resident > 100_000);
        assert!(physical_memory().unwrap() > resident);
    }

    #[test]
    fn reports_process_resources() {
        assert!(cpu_time() > Duration::ZERO);
        assert!(open_files().unwrap() >= 3);
    }

    #[test]
    fn open_file_limit_is_raised_to_maximum() {
        assert_eq!(raise_open_file_limit(), max_open_files());
        assert_eq!(open_file_limit(), max_open_files());
    }

    #[test]
    fn hostname_matches_uname() {
        let uname = std::process::Command::new("uname").arg("-n").output().unwrap();
        assert_eq!(hostname().unwrap(), String::from_utf8_lossy(&uname.stdout).trim());
    }
}
