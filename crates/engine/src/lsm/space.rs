//! Shares the last free disk space between flushes, compactions and the Raft log.
//!
//! The more a write helps to free space, the less it must leave free. Even a deletion has to write
//! a manifest, so the engine keeps a small ballast file that it can give up on a full disk.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use runtime::Fs;
use types::{limits, sync::Mutex};

use super::table::Entry;
use crate::{ColumnFamily, Error, Op, Result, WriteBatch};

/// Flushes leave this much space to the Raft log, for votes and deletions.
const LOG_RESERVE_BYTES: u64 = 4 << 20;

/// On a smaller disk, the reserves and the ballast shrink in proportion.
const SMALL_DISK_BYTES: u64 = 128 << 20;

const BALLAST_FILE: &str = "BALLAST";

/// Enough for a manifest with a thousand changed slices, and a few small SSTs.
const BALLAST_BYTES: u64 = 256 << 10;

/// A writer checks the free space once per this many bytes. A smaller flush is always attempted,
/// because it lets the store truncate its Raft log.
const CHECK_INTERVAL_BYTES: u64 = 256 << 10;

/// The reason for a write, which determines the space that it must leave free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Compaction,
    /// A compaction whose output is much smaller than its input.
    Reclamation,
    /// A flush, a bulk load or a stage.
    NewData,
    /// A flush that deletes data, or only writes metadata.
    Deletion,
}

/// The disk of an engine.
pub(super) struct Space {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The space in bytes that ordinary compactions must leave free.
    pub(super) compaction_reserve: AtomicU64,
    has_ballast: Mutex<bool>,
    /// Whether the last flush ran out of space. The free space does not reflect every quota.
    pub(super) was_full: AtomicBool,
}

impl Space {
    pub(super) fn new(fs: Arc<dyn Fs>, dir: &Path) -> Space {
        Space {
            fs,
            dir: dir.to_owned(),
            compaction_reserve: AtomicU64::new(limits::DISK_COMPACTION_RESERVE_BYTES),
            has_ballast: Mutex::new(false),
            was_full: AtomicBool::new(false),
        }
    }

    /// Returns the free space that may be used for `purpose`.
    pub(super) fn spare_bytes(&self, purpose: Purpose) -> u64 {
        let reserve = match purpose {
            Purpose::Compaction => self.compaction_reserve.load(Ordering::Relaxed),
            Purpose::Reclamation => self.compaction_reserve.load(Ordering::Relaxed) / 6,
            Purpose::NewData => LOG_RESERVE_BYTES,
            Purpose::Deletion => 0,
        };
        match self.fs.space(&self.dir) {
            (0, _) => u64::MAX,
            (capacity, free) => free.saturating_sub(scale(reserve, capacity)),
        }
    }

    /// Returns `bytes`, reduced like the reserves if the disk is small.
    pub(super) fn scaled(&self, bytes: u64) -> u64 {
        match self.fs.space(&self.dir) {
            (0, _) => bytes,
            (capacity, _) => scale(bytes, capacity),
        }
    }

    /// Fails with `DiskFull` unless `bytes` bytes may be used for `purpose`.
    pub(super) fn check(&self, purpose: Purpose, bytes: u64) -> Result<()> {
        if self.spare_bytes(purpose) < bytes {
            return Err(Error::DiskFull { path: self.dir.clone() });
        }
        Ok(())
    }

    /// Returns the allowance for a flush of `batch`, and gives up the ballast if that helps.
    pub(super) fn admit_flush(&self, batch: &WriteBatch) -> Allowance {
        let bytes = batch.bytes() as u64;
        let is_tight = self.was_full.swap(false, Ordering::Relaxed)
            || self.spare_bytes(Purpose::NewData) < 2 * bytes;
        if !is_tight
            || !frees_space(batch)
            || bytes > self.spare_bytes(Purpose::Deletion).saturating_add(BALLAST_BYTES)
        {
            return Allowance::new(Purpose::NewData);
        }
        self.release_ballast();
        Allowance::new(Purpose::Deletion)
    }

    pub(super) fn release_ballast(&self) {
        let mut has_ballast = self.has_ballast.lock();
        *has_ballast = false;
        if let Err(error) = self.fs.remove(&self.dir.join(BALLAST_FILE))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot delete ballast file");
        }
    }

    /// Writes the ballast if it is missing and the disk has space. Its contents do not matter, so
    /// it needs no fsync.
    pub(super) fn restore_ballast(&self) {
        let mut has_ballast = self.has_ballast.lock();
        if *has_ballast {
            return;
        }
        let bytes = scale(BALLAST_BYTES, self.fs.space(&self.dir).0);
        if bytes == 0 || self.spare_bytes(Purpose::Reclamation) < bytes {
            return;
        }

        // After a failure, the next attempt follows the next release.
        *has_ballast = true;
        let file = self.fs.open(&self.dir.join(BALLAST_FILE));
        if let Err(error) = file.and_then(|file| file.write_all_at(&vec![0; bytes as usize], 0)) {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot write ballast file");
        }
    }
}

/// Stops a writer of SSTs when it reaches the space that it must leave free.
pub(super) struct Allowance {
    purpose: Purpose,
    unchecked_bytes: u64,
}

impl Allowance {
    pub(super) fn new(purpose: Purpose) -> Allowance {
        Allowance { purpose, unchecked_bytes: 0 }
    }

    /// Accounts for `entry` and returns it. Fails with `DiskFull` if the writer must stop.
    pub(super) fn admit(&mut self, space: &Space, entry: Entry) -> Result<Entry> {
        self.unchecked_bytes += (entry.key.user_key.len() + entry.value.len()) as u64;
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            space.check(self.purpose, std::mem::take(&mut self.unchecked_bytes))?;
        }
        Ok(entry)
    }
}

fn scale(bytes: u64, capacity: u64) -> u64 {
    if capacity >= SMALL_DISK_BYTES {
        bytes
    } else {
        bytes.saturating_mul(capacity) / SMALL_DISK_BYTES
    }
}

/// Returns true if `batch` deletes a range, or if new user data is at most half of it.
fn frees_space(batch: &WriteBatch) -> bool {
    let mut added = 0;
    for op in batch.ops() {
        match op {
            Op::DeleteRange(..) => return true,
            Op::Delete(..) | Op::Put(ColumnFamily::Meta, ..) => {}
            Op::Put(_, key, value) => added += key.len() + value.len(),
        }
    }
    added <= batch.bytes() / 2
}
