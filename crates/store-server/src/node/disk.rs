//! Tracks a store's free disk space and decides which writes the store can accept.
//!
//! The engine reserves some free space for itself ([`Engine::headroom`]), because a compaction
//! writes its output before it deletes its input. Writes that add data must leave
//! `limits::DISK_RESERVE_BYTES` free on top of that headroom. Deletions, commits and rollbacks only
//! have to leave `limits::DISK_LAST_RESERVE_BYTES` free.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use engine::Engine;
use raftstore::{shell::DiskSpaceFn, store::DiskSpace};
use types::{limits, sync::Mutex};

pub(crate) use runtime::real::disk_space as space;

/// An upper bound on any engine's headroom. If at least this much space is free, the headroom is
/// treated as zero and the engine is not queried.
const HEADROOM_MAX: u64 = 4 << 30;

/// The extra free space required before a store resumes accepting writes. The margin prevents
/// flapping when the free space is close to a threshold.
const HYSTERESIS_BYTES: u64 = limits::DISK_RESERVE_BYTES / 8;

/// The name and size of a file that holds disk space for the store's next start.
const RESERVE_FILE: &str = "RESERVE";
const RESERVE_FILE_BYTES: usize = 1 << 20;

/// Deletes the reserve file in the data directory `dir` if the disk is full, and creates it
/// otherwise. Every start writes a few small files, which must also fit on a full disk. Errors are
/// ignored, because the store works without the file.
pub(crate) fn prepare_reserve(dir: &Path, available: u64) {
    let path = dir.join(RESERVE_FILE);
    if available < RESERVE_FILE_BYTES as u64 {
        let _ = std::fs::remove_file(path);
    } else if available >= limits::DISK_LAST_RESERVE_BYTES && !path.exists() {
        let _ = std::fs::write(path, vec![0; RESERVE_FILE_BYTES]);
    }
}

/// Returns a callback that checks the free space on the disk that holds `path`. The callback logs
/// level changes, and asks the engine to reclaim space while space is low. A disk of unknown
/// capacity is assumed to have enough space.
pub(crate) fn space_checker(path: PathBuf, engine: Arc<dyn Engine>) -> DiskSpaceFn {
    let last = Mutex::new(DiskSpace::default());
    Arc::new(move || {
        let mut last = last.lock();
        let (capacity, available) = space(&path);
        let headroom = headroom(&*engine, available);
        let level = match capacity {
            0 => DiskSpace::Sufficient,
            _ => space_level(available, headroom, *last),
        };

        if level != DiskSpace::Sufficient {
            engine.reclaim_space();
        }

        if level != *last {
            let path = path.display();
            match level {
                DiskSpace::Sufficient => {
                    tracing::info!(%path, available, "disk space recovered, accepting writes")
                }
                DiskSpace::Low => tracing::warn!(
                    %path, available, headroom,
                    "disk almost full, accepting only deletions, commits and rollbacks"
                ),
                DiskSpace::None => {
                    tracing::warn!(%path, available, "disk full, rejecting writes")
                }
            }
            *last = level;
        }
        level
    })
}

/// Returns the capacity of the disk that holds `path`, and the number of bytes available for data.
pub(crate) fn space_for_data(path: &Path, engine: &dyn Engine) -> (u64, u64) {
    let (capacity, available) = space(path);
    (capacity, available.saturating_sub(headroom(engine, available)))
}

fn headroom(engine: &dyn Engine, available: u64) -> u64 {
    if available < HEADROOM_MAX { engine.headroom() } else { 0 }
}

/// Returns the disk space level for `available` free bytes, given the previous level.
fn space_level(available: u64, headroom: u64, previous: DiskSpace) -> DiskSpace {
    let meets = |level: DiskSpace, reserve: u64| {
        let slack = if previous < level { HYSTERESIS_BYTES } else { 0 };
        available >= reserve + slack
    };
    if meets(DiskSpace::Sufficient, limits::DISK_RESERVE_BYTES + headroom) {
        DiskSpace::Sufficient
    } else if meets(DiskSpace::Low, limits::DISK_LAST_RESERVE_BYTES) {
        DiskSpace::Low
    } else {
        DiskSpace::None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_level_has_two_thresholds_with_hysteresis() {
        const MIB: u64 = 1 << 20;
        use DiskSpace::{Low, None, Sufficient};
        // The engine's headroom is 100 MiB.
        let free = [300, 164, 163, 171, 172, 163, 24, 23, 31, 32, 171, 0, 300];
        let expected = [
            Sufficient, Sufficient, Low, Low, Sufficient, Low, Low, None, None, Low, Low, None,
            Sufficient,
        ];
        let mut last = Sufficient;
        for (free, expected) in free.into_iter().zip(expected) {
            last = space_level(free * MIB, 100 * MIB, last);
            assert_eq!(last, expected, "{free} MiB free");
        }
    }

    #[test]
    fn reserve_file_is_released_on_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let exists_after = |available| {
            prepare_reserve(dir.path(), available);
            dir.path().join(RESERVE_FILE).exists()
        };
        let available = [1 << 30, 2 << 20, 0, 2 << 20, 1 << 30];
        assert_eq!(available.map(exists_after), [true, true, false, false, true]);
    }
}
