//! Decides how a store uses its disk space: which writes it accepts, how large its Raft log may
//! grow, and how much space it holds in a reserve file.

use raftstore::store::DiskSpace;
use types::limits;

const MIB: u64 = 1 << 20;

/// The smallest Raft log limit. It holds two entries of the maximum size.
const LOG_BYTES_MIN: u64 = 16 * MIB;

/// The bounds of the reserve, which is otherwise a hundredth of the store's data. The minimum holds
/// the files that a start writes, and the maximum holds a few of the largest SSTs.
const RESERVE_BYTES_MIN: u64 = MIB;
const RESERVE_BYTES_MAX: u64 = 1024 * MIB;

/// Below this much free space, even a small store holds `RESCUE_BYTES`.
const TIGHT_BYTES: u64 = 2048 * MIB;

/// The reserve that takes a disk without any free space to a level that accepts deletions.
const RESCUE_BYTES: u64 = 2 * limits::DISK_LAST_RESERVE_BYTES;

/// The part of the reserve that a running store keeps for its next starts.
const START_BYTES: u64 = 16 * BYTES_PER_START;

/// The space that one start needs for its registration, a manifest and a few log records.
const BYTES_PER_START: u64 = MIB / 2;

/// The free space that each disk space level requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceLimits {
    /// Writes that add data must leave this much space, on top of the engine's headroom.
    pub low_bytes: u64,
    /// Deletions, locks, commits and rollbacks must leave this much space.
    pub full_bytes: u64,
}

impl Default for SpaceLimits {
    fn default() -> SpaceLimits {
        SpaceLimits {
            low_bytes: limits::DISK_RESERVE_BYTES,
            full_bytes: limits::DISK_LAST_RESERVE_BYTES,
        }
    }
}

impl SpaceLimits {
    /// Returns the level for `available` free bytes. A better level than `previous` requires some
    /// extra space, which prevents flapping.
    pub fn level(&self, available: u64, headroom: u64, previous: DiskSpace) -> DiskSpace {
        let meets = |level: DiskSpace, reserve: u64| {
            let slack = if previous < level { self.slack() } else { 0 };
            available >= reserve + slack
        };

        if meets(DiskSpace::Sufficient, self.low_bytes + headroom) {
            DiskSpace::Sufficient
        } else if meets(DiskSpace::Low, self.full_bytes) {
            DiskSpace::Low
        } else {
            DiskSpace::None
        }
    }

    fn slack(&self) -> u64 {
        self.low_bytes / 8
    }
}

/// Returns the Raft log limit for the configured `threshold`. A `capacity` of 0 means unknown.
pub fn log_bytes_max(threshold: u64, capacity: u64) -> u64 {
    let share = if capacity == 0 { u64::MAX } else { capacity / 10 };
    threshold.min(share).max(LOG_BYTES_MIN)
}

/// The size of a store's reserve file. The store releases this space when its disk is full, so that
/// it can start, delete data and compact. It accepts new data only after it has taken the space
/// back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reserve {
    /// The size of the file.
    pub bytes: u64,
    /// The space that was released and has not been taken back.
    pub released_bytes: u64,
}

impl Reserve {
    /// Returns the reserve for a store that starts with a file of `bytes`. Each start on a full disk
    /// leaves a part of the file for the next one.
    pub fn at_start(bytes: u64, available: u64) -> Reserve {
        let reserve = Reserve { bytes, released_bytes: 0 };
        if available >= RESERVE_BYTES_MIN {
            return reserve;
        }
        reserve.release_for_start()
    }

    /// Releases the space that one start usually needs.
    #[must_use]
    pub fn release_for_start(self) -> Reserve {
        self.resized(self.bytes.saturating_sub(BYTES_PER_START).min(START_BYTES))
    }

    /// Returns the size that the file should have while there is enough space.
    pub fn target_bytes(capacity: u64, available: u64, data_bytes: u64) -> u64 {
        let bytes_min = if available < TIGHT_BYTES { RESCUE_BYTES } else { RESERVE_BYTES_MIN };
        (data_bytes / 100).clamp(bytes_min, RESERVE_BYTES_MAX).min(capacity / 6) / MIB * MIB
    }

    /// Returns the next reserve of a running store. `available` excludes the space that buffered
    /// writes will need.
    #[must_use]
    pub fn next(self, target_bytes: u64, available: u64, headroom: u64) -> Reserve {
        let limits = SpaceLimits::default();
        if available < limits.full_bytes.max(headroom) {
            return self.resized(self.bytes.min(START_BYTES));
        }

        // The reserve takes only space without which the store still accepts new data.
        let surplus = available.saturating_sub(limits.low_bytes + limits.slack() + headroom);
        if surplus < self.released_bytes {
            return self;
        }
        let restored = self.bytes + self.released_bytes;
        let grown = target_bytes.min(self.bytes + surplus / MIB * MIB);
        let bytes =
            restored.max(grown).clamp(RESERVE_BYTES_MIN, RESCUE_BYTES.max(2 * target_bytes));
        Reserve { bytes, released_bytes: 0 }
    }

    fn resized(self, bytes: u64) -> Reserve {
        Reserve { bytes, released_bytes: self.released_bytes + self.bytes - bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_level_has_two_thresholds_with_hysteresis() {
        use DiskSpace::{Low, None, Sufficient};
        // The engine's headroom is 100 MiB.
        let free = [300, 164, 163, 171, 172, 163, 24, 23, 31, 32, 171, 0, 300];
        let expected = [
            Sufficient, Sufficient, Low, Low, Sufficient, Low, Low, None, None, Low, Low, None,
            Sufficient,
        ];
        let mut last = Sufficient;
        for (free, expected) in free.into_iter().zip(expected) {
            last = SpaceLimits::default().level(free * MIB, 100 * MIB, last);
            assert_eq!(last, expected, "{free} MiB free");
        }
    }

    #[test]
    fn log_takes_at_most_a_tenth_of_the_disk() {
        let limits = [0, 100, 500, 1 << 20].map(|mib| log_bytes_max(1000 * MIB, mib * MIB) / MIB);
        assert_eq!(limits, [1000, 16, 50, 1000]);
    }

    #[test]
    fn reserve_grows_with_the_data_and_on_a_tight_disk() {
        let disks = [(1 << 20, 9000, 5), (1 << 20, 9000, 20_000), (1 << 20, 900, 5), (120, 99, 5)];
        let targets = disks.map(|(capacity, free, data)| {
            Reserve::target_bytes(capacity * MIB, free * MIB, data * MIB) / MIB
        });
        assert_eq!(targets, [1, 200, 48, 20]);
    }

    #[test]
    fn reserve_is_released_on_a_full_disk_and_restored_afterwards() {
        let mut reserve = Reserve::default();
        let sizes = [100, 300, 24, 0, 0, 111, 112, 72].map(|free| {
            reserve = reserve.next(48 * MIB, free * MIB, 0);
            (reserve.bytes / MIB, reserve.released_bytes / MIB)
        });
        assert_eq!(sizes, [(28, 0), (48, 0), (48, 0), (8, 40), (8, 40), (8, 40), (48, 0), (48, 0)]);
        assert_eq!(reserve.next(48 * MIB, 90 * MIB, 91 * MIB).bytes, 8 * MIB, "for a compaction");
        assert_eq!(SpaceLimits::default().level(40 * MIB, 0, DiskSpace::None), DiskSpace::Low);
    }

    #[test]
    fn each_start_on_a_full_disk_releases_space() {
        let sizes = [48 << 10, 8192, 512, 0].map(|kib| Reserve::at_start(kib << 10, 0).bytes >> 10);
        assert_eq!(sizes, [8192, 7680, 0, 0]);
        assert_eq!(Reserve::at_start(8 * MIB, 5 * MIB).released_bytes, 0);
    }
}
