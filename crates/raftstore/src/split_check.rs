//! Split checks: measures the size of a region and finds split keys.
//!
//! [`check`] can scan a lot of data, so it runs as a background job. A small region is scanned in
//! full. For a larger region, the check scans the start of the range and then asks the engine for a
//! size estimate. The scan continues only if the estimate reaches the limits. The
//! split keys are chosen to yield regions of the target size. [`scan`] always reads the whole
//! region, so its result is exact.
//!
//! With [`KeyEncoding::Encoded`], a split never separates the MVCC versions of a user key, in any
//! column family. The limits then ignore MVCC garbage up to an allowance (`split_check/usage.rs`).

mod usage;

use std::fmt;

use engine::{ColumnFamily, Engine, Iter, Snapshot};
use types::{Bytes, Cf, KeyRange, RegionEpoch, RegionId, key};

use self::usage::{Usage, Versions};
use crate::error::Result;

pub(crate) use self::usage::{allowance_percent, limit_with_garbage};

/// The number of bytes to scan before asking the engine for a size estimate. Scanning this much is
/// cheaper than an estimate.
const ESTIMATE_AFTER_BYTES: u64 = 1 << 20;

/// The number of bytes to scan from one engine snapshot before taking a new one. A long-lived
/// snapshot would keep in-memory data from being freed while writes continue.
const BYTES_PER_SNAPSHOT: u64 = if cfg!(test) { 50 } else { 8 << 20 };

/// The maximum number of split keys per check. A later check splits the remainder.
const SPLIT_KEYS_MAX: usize = 32;

/// The thresholds at which a region is split, and the target size of the resulting regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitLimits {
    /// The size of keys and values, in bytes, at which a region is split.
    pub max_bytes: u64,
    /// The target size of each resulting region, in bytes.
    pub split_bytes: u64,
    /// The number of keys at which a region is split.
    pub max_keys: u64,
    /// The target number of keys in each resulting region.
    pub split_keys: u64,
}

impl SplitLimits {
    /// Limits that no region reaches.
    pub(crate) const NONE: SplitLimits = SplitLimits {
        max_bytes: u64::MAX,
        split_bytes: u64::MAX,
        max_keys: u64::MAX,
        split_keys: u64::MAX,
    };

    /// Returns limits that split at twice the size, into regions of the same size.
    pub(crate) fn doubled(self) -> SplitLimits {
        let max_bytes = self.max_bytes.saturating_mul(2);
        SplitLimits { max_bytes, max_keys: self.max_keys.saturating_mul(2), ..self }
    }
}

impl Default for SplitLimits {
    /// Returns TiKV's default limits.
    fn default() -> SplitLimits {
        SplitLimits {
            max_bytes: 144 << 20,
            split_bytes: 96 << 20,
            max_keys: 1_440_000,
            split_keys: 960_000,
        }
    }
}

/// The encoding of keys in the engine, which determines the valid split keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyEncoding {
    /// Keys are stored unmodified, and any key is a valid split key.
    Raw,
    /// Keys are memcomparable-encoded and may have a timestamp suffix. A split key never includes
    /// the suffix.
    Encoded,
}

/// The effect of a record of the `write` column family on its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// A lock or a rollback.
    Unchanged,
    /// A delete, or a put that has expired.
    Deleted,
    /// A put that contains its value.
    ShortPut,
    /// A put whose value is in the `default` column family.
    LongPut,
}

/// How a split check interprets the stored pairs.
#[derive(Clone, Copy)]
pub struct Layout<'a> {
    /// The encoding of the keys.
    pub encoding: KeyEncoding,
    /// Classifies a value of the `write` column family, if the keys are encoded.
    pub record_kind: &'a dyn Fn(&[u8]) -> RecordKind,
}

impl Layout<'_> {
    /// The layout of raw keys, which have no versions.
    pub const RAW: Layout<'static> =
        Layout { encoding: KeyEncoding::Raw, record_kind: &|_| RecordKind::ShortPut };
}

impl fmt::Debug for Layout<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Layout").field("encoding", &self.encoding).finish_non_exhaustive()
    }
}

/// The kind of split check to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitCheckKind {
    /// Checks the region against the limits, and finds split keys if it exceeds them ([`check`]).
    Limits,
    /// Like `Limits`, but measures the region exactly ([`scan`]).
    Scan,
    /// Finds the region's middle key ([`halve`]).
    Half,
}

/// The result of a split check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SplitCheck {
    /// The approximate size of keys and values in bytes, or 0 if the region is empty or was not
    /// measured.
    pub size: u64,
    /// The approximate number of keys, or 0 if the region is empty or was not measured.
    pub keys: u64,
    /// The part of `size` that a current read does not need.
    pub garbage_bytes: u64,
    /// The part of `keys` that a current read does not find.
    pub garbage_keys: u64,
    /// Whether the size is the engine's estimate, which includes data that awaits compaction. The
    /// other numbers are then extrapolated from the start of the region.
    pub is_estimate: bool,
    /// The split keys, in ascending order and strictly inside the region.
    pub split_keys: Vec<Bytes>,
}

impl SplitCheck {
    /// Returns whether the measured region is too large for `limits`.
    pub(crate) fn reaches(&self, limits: &SplitLimits) -> bool {
        let SplitCheck { size, keys, garbage_bytes, garbage_keys, .. } = *self;
        Usage { bytes: size, keys, garbage_bytes, garbage_keys }
            .reaches(limits.max_bytes, limits.max_keys)
    }

    fn exact(usage: Usage) -> SplitCheck {
        let Usage { bytes, keys, garbage_bytes, garbage_keys } = usage;
        SplitCheck { size: bytes, keys, garbage_bytes, garbage_keys, ..SplitCheck::default() }
    }
}

/// A split check to run on a background thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitJob {
    /// The region to check.
    pub region_id: RegionId,
    /// The region's epoch when the check was scheduled.
    pub epoch: RegionEpoch,
    /// The region's key range.
    pub range: KeyRange,
    /// The kind of check.
    pub kind: SplitCheckKind,
    /// The limits when the check was scheduled. No region reaches them if splits are disabled.
    pub limits: SplitLimits,
}

impl SplitJob {
    /// Runs the split check.
    ///
    /// # Errors
    /// Returns an error if the engine fails.
    pub fn run(&self, engine: &dyn Engine, layout: Layout<'_>) -> Result<SplitCheck> {
        let limits = &self.limits;
        match self.kind {
            SplitCheckKind::Scan => scan(engine, &self.range, limits, layout),
            SplitCheckKind::Limits => check(engine, &self.range, limits, layout),
            SplitCheckKind::Half => halve(engine, &self.range, layout.encoding),
        }
    }

    /// Returns the result to report if [`SplitJob::run`] has failed. The result has no split keys,
    /// and never shows the region as empty.
    pub fn estimate(&self, engine: &dyn Engine) -> SplitCheck {
        let sizes = Cf::ALL.map(|cf| engine.approximate_size(cf.into(), &self.range).unwrap_or(0));
        let size = sizes.iter().sum::<u64>().max(1);
        SplitCheck { size, keys: 1, is_estimate: true, ..SplitCheck::default() }
    }
}

/// Measures the data in `range`, and finds split keys if it exceeds `limits`.
///
/// # Errors
/// Returns an error if the engine fails.
pub fn check(
    engine: &dyn Engine,
    range: &KeyRange,
    limits: &SplitLimits,
    layout: Layout<'_>,
) -> Result<SplitCheck> {
    measure(engine, range, limits, layout, ESTIMATE_AFTER_BYTES)
}

/// Like [`check`], but reads all data in `range` instead of using the engine's estimate.
///
/// # Errors
/// Returns an error if the engine fails.
pub fn scan(
    engine: &dyn Engine,
    range: &KeyRange,
    limits: &SplitLimits,
    layout: Layout<'_>,
) -> Result<SplitCheck> {
    measure(engine, range, limits, layout, u64::MAX)
}

fn measure(
    engine: &dyn Engine,
    range: &KeyRange,
    limits: &SplitLimits,
    layout: Layout<'_>,
    estimate_after_bytes: u64,
) -> Result<SplitCheck> {
    let mut cursor = Cursor::new(&*engine.snapshot()?, range)?;
    let mut finder = SplitKeyFinder::new(range, limits);
    let mut versions = Versions::default();
    let mut last = Vec::new();
    let mut size = 0;
    let mut has_estimated = false;
    let mut next_snapshot_at = BYTES_PER_SNAPSHOT;

    while let Some((cf, stored, value)) = cursor.pair() {
        let key = split_boundary(stored, layout.encoding);
        if key != last {
            // Renew the engine snapshot periodically, but never between the versions of one key.
            if size >= next_snapshot_at {
                next_snapshot_at = size + BYTES_PER_SNAPSHOT;
                let rest = KeyRange::new(Bytes::copy_from_slice(stored), range.end.clone());
                // A cursor holds one block of every SST in memory, so drop the old cursor before
                // opening a new one.
                drop(cursor);
                cursor = Cursor::new(&*engine.snapshot()?, &rest)?;
                continue;
            }

            finder.add(&last, std::mem::take(&mut versions).usage());
            last.clear();
            last.extend_from_slice(key);
        }

        let bytes = (stored.len() + value.len()) as u64;
        versions.add(layout, cf, value, bytes);
        size += bytes;
        cursor.next()?;

        // Stop early if the engine's estimate shows that the region is within the limits.
        if !has_estimated && size >= estimate_after_bytes {
            has_estimated = true;
            let mut total = 0;
            for cf in Cf::ALL {
                total += engine.approximate_size(ColumnFamily::from(cf), range)?;
            }
            // A size estimate that is too low only delays the split until the region has grown
            // further, and too much garbage until the next scan. The key count gets a margin.
            let estimate = (finder.total + versions.usage()).scaled_to(total.max(size));
            if !estimate.reaches(limits.max_bytes, limits.max_keys / 3 * 2) {
                return Ok(SplitCheck { is_estimate: true, ..SplitCheck::exact(estimate) });
            }
        }
    }

    finder.add(&last, versions.usage());
    Ok(finder.finish())
}

/// Finds a key that splits `range` in half, if there is one. The size and key count in the result
/// are 0.
///
/// # Errors
/// Returns an error if the engine fails.
pub fn halve(engine: &dyn Engine, range: &KeyRange, encoding: KeyEncoding) -> Result<SplitCheck> {
    // Use the middle key of the column family that holds the most data in the range.
    let mut largest = (0, ColumnFamily::Default);
    for cf in [Cf::Default, Cf::Write] {
        let size = engine.approximate_size(ColumnFamily::from(cf), range)?;
        largest = largest.max((size, ColumnFamily::from(cf)));
    }
    let (_, largest_cf) = largest;

    let snapshot = engine.snapshot()?;
    let cursor = Cursor::new(&*snapshot, range)?;
    let Some((_, first, _)) = cursor.pair() else { return Ok(SplitCheck::default()) };
    let first = split_boundary(first, encoding);

    // A split at the first key would leave the left half empty.
    let mut split_keys = Vec::new();
    if let Some(middle) = engine.middle_key(largest_cf, range)? {
        let split_key = split_boundary(&middle, encoding);
        if split_key > first && range.contains(split_key) {
            split_keys.push(Bytes::copy_from_slice(split_key));
        }
    }
    Ok(SplitCheck { split_keys, ..SplitCheck::default() })
}

/// Returns a stored key without its timestamp suffix, if it has one. The result is a valid split
/// key.
fn split_boundary(stored: &[u8], encoding: KeyEncoding) -> &[u8] {
    match encoding {
        KeyEncoding::Raw => stored,
        KeyEncoding::Encoded => &stored[..key::encoded_prefix_len(stored).unwrap_or(stored.len())],
    }
}

/// Picks split keys during a scan of a region's user keys.
struct SplitKeyFinder<'a> {
    range: &'a KeyRange,
    limits: &'a SplitLimits,
    total: Usage,
    /// The data scanned since the last split key.
    current: Usage,
    /// The data between the last two split keys.
    previous: Usage,
    candidates: Vec<Bytes>,
}

impl<'a> SplitKeyFinder<'a> {
    fn new(range: &'a KeyRange, limits: &'a SplitLimits) -> SplitKeyFinder<'a> {
        SplitKeyFinder {
            range,
            limits,
            total: Usage::default(),
            current: Usage::default(),
            previous: Usage::default(),
            candidates: Vec::new(),
        }
    }

    /// Adds a key, without its timestamp suffix, and the usage of all its versions.
    fn add(&mut self, key: &[u8], usage: Usage) {
        self.total = self.total + usage;

        // The key that overflows a part starts the next one.
        let SplitLimits { split_bytes, split_keys, .. } = *self.limits;
        let with_key = self.current + usage;
        let is_full = with_key.exceeds(split_bytes, split_keys);
        let can_split = self.current.keys > 0 && self.range.start < key;
        if is_full && can_split && self.candidates.len() < SPLIT_KEYS_MAX {
            self.candidates.push(Bytes::copy_from_slice(key));
            self.previous = std::mem::replace(&mut self.current, usage);
        } else {
            self.current = with_key;
        }
    }

    fn finish(mut self) -> SplitCheck {
        let SplitLimits { max_bytes, max_keys, .. } = *self.limits;

        // Drop the last split key if the final two parts fit in one region.
        if !(self.previous + self.current).reaches(max_bytes, max_keys) {
            self.candidates.pop();
        }
        if !self.total.reaches(max_bytes, max_keys) {
            self.candidates.clear();
        }
        SplitCheck { split_keys: self.candidates, ..SplitCheck::exact(self.total) }
    }
}

/// Iterates over a range in all column families, merged in key order.
struct Cursor {
    /// The iterators that are not exhausted.
    iters: Vec<(Cf, Box<dyn Iter>)>,
}

impl Cursor {
    fn new(snapshot: &dyn Snapshot, range: &KeyRange) -> Result<Cursor> {
        let mut iters = Vec::new();
        for cf in Cf::ALL {
            let mut iter = snapshot.scan(ColumnFamily::from(cf), range)?;
            if iter.seek_to_first()? {
                iters.push((cf, iter));
            }
        }
        Ok(Cursor { iters })
    }

    /// Returns the index of the iterator with the smallest key.
    fn min_index(&self) -> Option<usize> {
        (0..self.iters.len()).min_by(|a, b| self.iters[*a].1.key().cmp(self.iters[*b].1.key()))
    }

    /// Returns the current column family, key and value.
    fn pair(&self) -> Option<(Cf, &[u8], &[u8])> {
        let (cf, iter) = &self.iters[self.min_index()?];
        Some((*cf, iter.key(), iter.value()))
    }

    fn next(&mut self) -> Result<()> {
        if let Some(at) = self.min_index()
            && !self.iters[at].1.next()?
        {
            self.iters.swap_remove(at);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
