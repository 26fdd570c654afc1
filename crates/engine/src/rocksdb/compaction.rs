//! Estimates of the temporary disk space that compactions need.
//!
//! A compaction writes all of its output before it deletes its input. RocksDB uses
//! levelled compaction. The base level is the first non-empty level below L0. All of L0 is
//! compacted at once, together with the overlapping SSTs of the base level. Deeper levels are
//! compacted one SST at a time, together with about ten overlapping SSTs from the next level.

use std::path::Path;

use runtime::real::disk_space;
use types::limits;

use crate::{Error, Result};

/// The target size of an SST.
const SST_BYTES: u64 = 64 << 20;

/// The assumed maximum size of the base level (the first non-empty level below L0). This is the
/// level's target size plus one more SST.
const BASE_LEVEL_BYTES: u64 = 5 * SST_BYTES;

/// The input size of a compaction between two of the levels below L0. The input is one SST from the
/// upper level and twelve from the lower level: ten that overlap it fully, and one at each end that
/// overlaps it partially.
const DEEP_COMPACTION_BYTES: u64 = 13 * SST_BYTES;

/// Estimates the size of the largest pending compaction of an LSM tree. `levels` holds the size of
/// each level, starting with L0.
pub(super) fn largest(levels: &[u64]) -> u64 {
    let Some((l0, below)) = levels.split_first() else { return 0 };
    let mut non_empty = below.iter().copied().filter(|bytes| *bytes > 0);
    let base_level = non_empty.next().unwrap_or(0);
    let deeper = match non_empty.next() {
        None => 0,
        Some(_) => below.iter().sum::<u64>().min(DEEP_COMPACTION_BYTES),
    };
    (l0 + base_level.min(BASE_LEVEL_BYTES)).max(deeper)
}

/// Returns `DiskFull` if the disk that holds `dir` lacks the free space for a full compaction of
/// `bytes` bytes. A compaction writes all of its output before it deletes its input, so it
/// temporarily needs as much extra space as the input occupies.
pub(super) fn check_disk_space(dir: &Path, bytes: u64) -> Result<()> {
    let (capacity, available) = disk_space(dir);
    if capacity > 0 && available < bytes + limits::DISK_COMPACTION_RESERVE_BYTES {
        return Err(Error::DiskFull { path: dir.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_is_bounded_by_data_and_sst_count() {
        const MIB: u64 = 1 << 20;
        let cases: [(&[u64], u64); 6] = [
            (&[], 0),
            (&[0, 0, 0], 0),
            (&[100, 0, 30], 130),
            (&[100, 0, 200, 300], 500),
            // All data below L0 is in one level, whose size the estimate caps at
            // `BASE_LEVEL_BYTES`.
            (&[100, 0, 0, 5_000], 420),
            (&[100, 0, 256, 2_000], 832),
        ];
        for (levels, expected) in cases {
            let levels: Vec<u64> = levels.iter().map(|mib| mib * MIB).collect();
            assert_eq!(largest(&levels), expected * MIB, "{levels:?}");
        }
    }
}
