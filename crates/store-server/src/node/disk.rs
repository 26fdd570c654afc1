//! Tracks a store's free disk space and decides which writes it can accept.
//!
//! The engine reserves some free space for itself ([`Engine::headroom`]), because a compaction
//! writes its output before it deletes its input. Writes that add data must leave
//! `limits::DISK_RESERVE_BYTES` free on top of that headroom. Deletions and writes that finish a
//! transaction only have to leave `limits::DISK_LAST_RESERVE_BYTES` free.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use engine::Engine;
use raftstore::{shell::LookAtDisk, store::DiskRoom};
use types::limits;

pub(crate) use runtime::real::disk_space as space;

/// An upper bound on any engine's headroom. With more free space than this, the engine is not
/// queried.
const HEADROOM_MAX: u64 = 4 << 30;

/// The extra free space required before a store resumes accepting writes. This prevents flapping at
/// a threshold.
const SLACK: u64 = limits::DISK_RESERVE_BYTES / 8;

/// Returns a callback that checks the free space on the disk that holds `path`. The callback logs
/// level changes, and asks the engine to reclaim space while space is low. A disk of unknown
/// capacity is assumed to have enough space.
pub(crate) fn watched(path: PathBuf, engine: Arc<dyn Engine>) -> LookAtDisk {
    let last = Mutex::new(DiskRoom::default());
    Arc::new(move || {
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        let (capacity, available) = space(&path);
        let headroom = headroom(&*engine, available);
        let room = match capacity {
            0 => DiskRoom::Enough,
            _ => room(available, headroom, *last),
        };
        if room != DiskRoom::Enough {
            engine.make_room();
        }
        if room != *last {
            let path = path.display();
            match room {
                DiskRoom::Enough => tracing::info!(%path, available, "disk space recovered, accepting writes"),
                DiskRoom::Little => tracing::warn!(
                    %path, available, headroom,
                    "disk almost full, accepting only deletions, commits and rollbacks"
                ),
                DiskRoom::None => {
                    tracing::warn!(%path, available, "disk full, rejecting writes")
                }
            }
            *last = room;
        }
        room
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
fn room(available: u64, headroom: u64, before: DiskRoom) -> DiskRoom {
    let has = |room: DiskRoom, reserve: u64| {
        let slack = if before < room { SLACK } else { 0 };
        reserve + slack <= available
    };
    if has(DiskRoom::Enough, limits::DISK_RESERVE_BYTES + headroom) {
        DiskRoom::Enough
    } else if has(DiskRoom::Little, limits::DISK_LAST_RESERVE_BYTES) {
        DiskRoom::Little
    } else {
        DiskRoom::None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_stops_in_two_steps_and_goes_on_a_little_later() {
        const MIB: u64 = 1 << 20;
        use DiskRoom::{Enough, Little, None};
        // The engine's headroom is 100 MiB.
        let free = [300, 164, 163, 171, 172, 163, 24, 23, 31, 32, 171, 0, 300];
        let expected = [
            Enough, Enough, Little, Little, Enough, Little, Little, None, None, Little, Little,
            None, Enough,
        ];
        let mut last = Enough;
        for (free, expected) in free.into_iter().zip(expected) {
            last = room(free * MIB, 100 * MIB, last);
            assert_eq!(last, expected, "{free} MiB free");
        }
    }
}
