//! A file system wrapper that skips or delays the Raft log's fsyncs.
//!
//! With `storage.sync = "os"`, fsyncs are skipped, and a write counts as durable once it has been
//! handed to the operating system. This mode is meant for development. A power loss can lose the
//! last few seconds of writes, but killing the process loses nothing.
//!
//! With `raftstore.test-sync-delay`, each fsync is delayed to simulate a slower disk. Benchmarks
//! use this setting to show how their results depend on disk latency.
//!
//! The engine uses the same wrapper for `storage.test-read-delay` (`slow_reads.rs`).

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use runtime::{
    Fs,
    fs::{Cached, File, FileLock},
};

use super::slow_reads::SlowFile;

/// How an fsync is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncPolicy {
    /// Skip the fsync and return immediately.
    Skip,
    /// Perform the fsync, then sleep for this long.
    Delay(Duration),
}

impl SyncPolicy {
    fn sync(self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match self {
            SyncPolicy::Skip => Ok(()),
            SyncPolicy::Delay(delay) => {
                sync()?;
                #[expect(clippy::disallowed_methods, reason = "the sleep simulates a slow disk")]
                std::thread::sleep(delay);
                Ok(())
            }
        }
    }
}

/// A file system that applies a [`SyncPolicy`] to every fsync.
#[derive(Debug)]
pub(crate) struct SyncedFs {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) policy: SyncPolicy,
    /// The latency of files that are opened for reading.
    pub(crate) read_delay: Duration,
}

impl Fs for SyncedFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir_all(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(SyncedFile { file: self.fs.open(path)?, policy: self.policy }))
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.fs.open_existing(path)?;
        Ok(if self.read_delay.is_zero() {
            file
        } else {
            Arc::new(SlowFile::new(file, self.read_delay))
        })
    }

    fn space(&self, path: &Path) -> (u64, u64) {
        self.fs.space(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.fs.exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.fs.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.fs.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.policy.sync(|| self.fs.sync_dir(dir))
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        self.fs.lock(path)
    }
}

#[derive(Debug)]
struct SyncedFile {
    file: Arc<dyn File>,
    policy: SyncPolicy,
}

impl File for SyncedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset)
    }

    fn read_cached(&self, bytes: &mut [u8], offset: u64) -> Cached {
        self.file.read_cached(bytes, offset)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        self.file.prefetch(offset, len);
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.policy.sync(|| self.file.sync())
    }

    fn evict_from(&self, offset: u64) {
        self.file.evict_from(offset);
    }
}

#[cfg(test)]
mod tests {
    use runtime::{Clock, real::RealClock, sim::SimFs};

    use super::*;

    #[test]
    fn delay_applies_to_file_and_directory_fsyncs() {
        let disk = SimFs::new();
        let dir = Path::new("/d");
        let path = Path::new("/d/f");
        disk.create_dir_all(dir).unwrap();
        let clock = RealClock::new();
        for (policy, delay) in [
            (SyncPolicy::Skip, Duration::ZERO),
            (SyncPolicy::Delay(Duration::from_millis(20)), Duration::from_millis(40)),
        ] {
            let fs = SyncedFs { fs: Arc::new(disk.clone()), policy, read_delay: Duration::ZERO };
            let start = clock.monotonic();
            let file = fs.open(path).unwrap();
            file.write_all_at(b"x", 0).unwrap();
            file.sync().unwrap();
            fs.sync_dir(dir).unwrap();
            assert!(delay <= clock.monotonic() - start);
        }
    }
}
