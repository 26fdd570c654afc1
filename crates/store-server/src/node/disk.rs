//! What is free on the disk of a store, and for whom.
//!
//! The engine needs a part of it for its own work ([`Engine::headroom`]): merges write their output before their input goes.
//! Of the rest, writes that bring new data leave `limits::DISK_RESERVE_BYTES`, and those that end transactions or delete
//! leave `limits::DISK_LAST_RESERVE_BYTES`.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use engine::Engine;
use raftstore::{shell::LookAtDisk, store::DiskRoom};
use types::limits;

pub(crate) use runtime::real::disk_space as space;

/// With more free than this no engine is asked what it needs: it is less.
const HEADROOM_MAX: u64 = 4 << 30;

/// By how much there must be more before a store goes on that has stopped.
const SLACK: u64 = limits::DISK_RESERVE_BYTES / 8;

/// Tells what the disk under `path` has room for, logs when that changes, and has the engine free what it can while it is
/// little. A machine that does not say has room.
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
                DiskRoom::Enough => tracing::info!(%path, available, "the disk has room again"),
                DiskRoom::Little => tracing::warn!(
                    %path, available, headroom,
                    "the disk is almost full: only deletions and the ends of transactions are taken"
                ),
                DiskRoom::None => {
                    tracing::warn!(%path, available, "the disk is full: writes are refused")
                }
            }
            *last = room;
        }
        room
    })
}

/// Bytes of the disk under `path`, and how many of them are free for data.
pub(crate) fn space_for_data(path: &Path, engine: &dyn Engine) -> (u64, u64) {
    let (capacity, available) = space(path);
    (capacity, available.saturating_sub(headroom(engine, available)))
}

fn headroom(engine: &dyn Engine, available: u64) -> u64 {
    if available < HEADROOM_MAX { engine.headroom() } else { 0 }
}

/// What there is room for with so many bytes free.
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
        // The engine needs 100 MiB for itself.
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
