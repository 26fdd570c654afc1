//! Separates a region's live data from its MVCC garbage, and weighs both against the split limits.
//!
//! Garbage is everything that a current read does not need, whether or not GC may remove it yet. If it
//! counted in full, the writes of one GC life time would split a small database, whose transactions would
//! lose one-phase commit. If it did not count, nothing would bound a region's snapshots. Garbage therefore
//! counts only beyond an *allowance*.
//!
//! The scheduler merges by stored size, which is never below the size that counts here. A merged region
//! therefore does not split again.

use std::ops::Add;

use types::Cf;

use super::{KeyEncoding, Layout, RecordKind};

/// The allowance is this multiple of a limit, up to [`ALLOWANCE_MAX`]. With the default limits, a region
/// thus splits at 1.1 GiB of stored data, which is within the tested region sizes.
const ALLOWANCE_FACTOR: u64 = 7;
const ALLOWANCE_MAX: u64 = 1 << 30;

/// The stored data of some user keys.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) bytes: u64,
    pub(super) keys: u64,
    /// The parts of `bytes` and `keys` that are garbage.
    pub(super) garbage_bytes: u64,
    pub(super) garbage_keys: u64,
}

/// Sums the pairs of one user key, which arrive from the newest to the oldest.
#[derive(Debug, Default)]
pub(super) struct Versions {
    bytes: u64,
    live_bytes: u64,
    search: Search,
}

/// The part of a key's current version that has yet to arrive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Search {
    #[default]
    Record,
    /// A long value is stored at the start timestamp, so it follows its record.
    Value,
    Done,
}

impl Usage {
    /// Returns whether the data that counts has at least `bytes` bytes or `keys` keys.
    pub(super) fn reaches(self, bytes: u64, keys: u64) -> bool {
        self.counted_bytes(bytes) >= bytes || self.counted_keys(keys) >= keys
    }

    /// Returns whether the data that counts has more than `bytes` bytes or `keys` keys.
    pub(super) fn exceeds(self, bytes: u64, keys: u64) -> bool {
        self.counted_bytes(bytes) > bytes || self.counted_keys(keys) > keys
    }

    /// Extrapolates a non-empty sample to `bytes` bytes.
    pub(super) fn scaled_to(self, bytes: u64) -> Usage {
        let scale = |n: u64| (u128::from(n) * u128::from(bytes) / u128::from(self.bytes)) as u64;
        Usage {
            bytes,
            keys: scale(self.keys),
            garbage_bytes: scale(self.garbage_bytes),
            garbage_keys: scale(self.garbage_keys),
        }
    }

    fn counted_bytes(self, limit: u64) -> u64 {
        self.bytes - self.garbage_bytes.min(allowance(limit))
    }

    fn counted_keys(self, limit: u64) -> u64 {
        self.keys - self.garbage_keys.min(allowance(limit))
    }
}

impl Add for Usage {
    type Output = Usage;

    fn add(self, other: Usage) -> Usage {
        Usage {
            bytes: self.bytes + other.bytes,
            keys: self.keys + other.keys,
            garbage_bytes: self.garbage_bytes + other.garbage_bytes,
            garbage_keys: self.garbage_keys + other.garbage_keys,
        }
    }
}

impl Versions {
    /// Adds a pair of `bytes` bytes.
    pub(super) fn add(&mut self, layout: Layout<'_>, cf: Cf, value: &[u8], bytes: u64) {
        let (is_live, search) = match (cf, self.search) {
            _ if layout.encoding == KeyEncoding::Raw => (true, self.search),
            // A value without a record is prewritten or raw.
            (Cf::Lock, _) | (Cf::Default, Search::Record) => (true, self.search),
            (Cf::Default, Search::Value) => (true, Search::Done),
            (Cf::Write, Search::Record) => match (layout.record_kind)(value) {
                RecordKind::Unchanged => (false, Search::Record),
                RecordKind::Deleted => (false, Search::Done),
                RecordKind::ShortPut => (true, Search::Done),
                RecordKind::LongPut => (true, Search::Value),
            },
            (Cf::Write, Search::Value) | (_, Search::Done) => (false, self.search),
        };

        self.search = search;
        self.bytes += bytes;
        self.live_bytes += if is_live { bytes } else { 0 };
    }

    /// Returns the usage of the key, which is zero before its first pair.
    pub(super) fn usage(&self) -> Usage {
        Usage {
            bytes: self.bytes,
            keys: u64::from(self.bytes > 0),
            garbage_bytes: self.bytes - self.live_bytes,
            garbage_keys: u64::from(self.bytes > 0 && self.live_bytes == 0),
        }
    }
}

/// Returns the percentage of the allowance for `limit` that this much `garbage` uses.
pub(crate) fn allowance_percent(limit: u64, garbage: u64) -> u8 {
    let allowance = allowance(limit);
    (garbage.min(allowance) * 100 / allowance.max(1)) as u8
}

/// Returns the stored amount up to which a region needs no new scan against `limit`, if its garbage
/// uses `percent` of the allowance. The result includes a quarter more than that garbage, so that a
/// region near its limit is not read in full after every few writes.
pub(crate) fn limit_with_garbage(limit: u64, percent: u8) -> u64 {
    limit.saturating_add(allowance(limit) * u64::from(percent) / 80)
}

fn allowance(limit: u64) -> u64 {
    limit.saturating_mul(ALLOWANCE_FACTOR).min(ALLOWANCE_MAX)
}
