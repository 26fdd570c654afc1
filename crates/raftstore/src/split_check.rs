//! Split checks: measures the size of a region and finds split keys.
//!
//! [`check`] can scan a lot of data, so it runs as a background job. It scans a small region
//! completely. For a larger region it scans the start and then asks the engine for a size estimate.
//! It scans the rest only if the estimate is close to the limits, and picks split keys that yield
//! regions of the target size.
//!
//! With [`KeyEncoding::Encoded`], a split never separates the MVCC versions of a user key, in any
//! column family.

use engine::{Engine, Family, Iter, Snapshot};
use types::{Bytes, Cf, KeyRange, RegionEpoch, RegionId, key};

use crate::error::Result;

/// The bytes to scan before asking the engine for a size estimate. An estimate costs more than a
/// scan of this size.
const LOOK_BYTES: u64 = 1 << 20;

/// The bytes to scan from one engine snapshot before taking a new one. A snapshot pins in-memory
/// data, regardless of how much is written after it.
const MOMENT_BYTES: u64 = if cfg!(test) { 50 } else { 8 << 20 };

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
pub enum KeyForm {
    /// Keys are stored unmodified, and any key is a valid split key.
    Raw,
    /// Keys are memcomparable-encoded and may have a timestamp suffix. A split key never includes
    /// the suffix.
    Encoded,
}

/// The kind of split check to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitAim {
    /// Checks the region against the limits, and finds split keys if it exceeds them ([`check`]).
    Limits,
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
    /// The split keys, in ascending order and strictly inside the region.
    pub split_keys: Vec<Bytes>,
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
    pub aim: SplitAim,
}

impl SplitJob {
    /// Runs the split check.
    ///
    /// # Errors
    /// Returns an error if the engine fails.
    pub fn run(
        &self,
        engine: &dyn Engine,
        limits: &SplitLimits,
        form: KeyForm,
    ) -> Result<SplitCheck> {
        match self.aim {
            SplitAim::Limits => check(engine, &self.range, limits, form),
            SplitAim::Half => halve(engine, &self.range, form),
        }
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
    form: KeyForm,
) -> Result<SplitCheck> {
    let mut cursor = Cursor::new(&*engine.snapshot()?, range)?;
    let mut cutter = Cutter::new(range, limits, form);
    let (mut was_asked, mut next_moment) = (false, MOMENT_BYTES);
    while let Some((key, bytes)) = cursor.pair() {
        if next_moment <= cutter.size && unit(key, form) != cutter.last {
            next_moment = cutter.size + MOMENT_BYTES;
            let rest = KeyRange::new(Bytes::copy_from_slice(key), range.end.clone());
            // A cursor holds one block of every SST in memory, so drop the old one before opening
            // the next.
            drop(cursor);
            cursor = Cursor::new(&*engine.snapshot()?, &rest)?;
            continue;
        }
        cutter.add(key, bytes);
        cursor.next()?;
        if !was_asked && LOOK_BYTES <= cutter.size {
            was_asked = true;
            let mut size = 0;
            for cf in Cf::ALL {
                size += engine.approximate_size(Family::from(cf), range)?;
            }
            let size = size.max(cutter.size);
            let keys =
                (u128::from(cutter.keys) * u128::from(size) / u128::from(cutter.size)) as u64;
            // The engine contract allows an estimate to be off by a third.
            if size < limits.max_bytes / 3 * 2 && keys < limits.max_keys / 3 * 2 {
                return Ok(SplitCheck { size, keys, split_keys: Vec::new() });
            }
        }
    }
    Ok(cutter.finish())
}

/// Finds a key that splits `range` in half, if there is one. Does not measure the size.
///
/// # Errors
/// Returns an error if the engine fails.
pub fn halve(engine: &dyn Engine, range: &KeyRange, form: KeyForm) -> Result<SplitCheck> {
    // Use the middle key of the column family that holds the most data in the range.
    let mut largest = (0, Family::Default);
    for cf in [Cf::Default, Cf::Write] {
        let size = engine.approximate_size(Family::from(cf), range)?;
        largest = largest.max((size, Family::from(cf)));
    }
    let snapshot = engine.snapshot()?;
    let cursor = Cursor::new(&*snapshot, range)?;
    let Some((first, _)) = cursor.pair() else { return Ok(SplitCheck::default()) };
    let first = unit(first, form);
    let middle = engine.middle_key(largest.1, range)?;
    let cut = middle.map(|middle| Bytes::copy_from_slice(unit(&middle, form)));
    let split_keys =
        cut.filter(|cut| first < &cut[..] && range.contains(cut)).into_iter().collect();
    Ok(SplitCheck { split_keys, ..SplitCheck::default() })
}

/// Returns the prefix of a stored key that can serve as a split key, which excludes any timestamp
/// suffix.
fn unit(stored: &[u8], form: KeyForm) -> &[u8] {
    match form {
        KeyForm::Raw => stored,
        KeyForm::Encoded => &stored[..key::encoded_prefix_len(stored).unwrap_or(stored.len())],
    }
}

/// Picks split keys during a scan of a region's pairs.
struct Cutter<'a> {
    range: &'a KeyRange,
    limits: &'a SplitLimits,
    form: KeyForm,
    /// The previous pair's key, without its timestamp suffix.
    last: Vec<u8>,
    size: u64,
    keys: u64,
    /// The bytes and keys since the last split key.
    piece: (u64, u64),
    /// The bytes and keys of the segment that ends at the last split key.
    before: (u64, u64),
    cuts: Vec<Bytes>,
}

impl<'a> Cutter<'a> {
    fn new(range: &'a KeyRange, limits: &'a SplitLimits, form: KeyForm) -> Cutter<'a> {
        let (last, cuts) = (Vec::new(), Vec::new());
        let (piece, before) = ((0, 0), (0, 0));
        Cutter { range, limits, form, last, size: 0, keys: 0, piece, before, cuts }
    }

    fn add(&mut self, stored: &[u8], bytes: u64) {
        let key = unit(stored, self.form);
        let is_new = key != self.last;
        self.size += bytes;
        self.piece.0 += bytes;
        if !is_new {
            return;
        }
        let is_first = self.piece.1 == 0;
        self.keys += 1;
        self.piece.1 += 1;
        self.last.clear();
        self.last.extend_from_slice(key);
        let SplitLimits { split_bytes, split_keys, .. } = *self.limits;
        let is_full = split_bytes < self.piece.0 || split_keys < self.piece.1;
        if is_full && !is_first && self.range.start < key && self.cuts.len() < SPLIT_KEYS_MAX {
            self.cuts.push(Bytes::copy_from_slice(key));
            self.before = (self.piece.0 - bytes, self.piece.1 - 1);
            self.piece = (bytes, 1);
        }
    }

    fn finish(mut self) -> SplitCheck {
        let SplitLimits { max_bytes, max_keys, .. } = *self.limits;
        let is_large = |size, keys| max_bytes <= size || max_keys <= keys;
        // Drop the last split key if the final two segments fit in one region.
        let (piece, before) = (self.piece, self.before);
        if !is_large(piece.0 + before.0, piece.1 + before.1) {
            self.cuts.pop();
        }
        if !is_large(self.size, self.keys) {
            self.cuts.clear();
        }
        SplitCheck { size: self.size, keys: self.keys, split_keys: self.cuts }
    }
}

/// Iterates over a range in all column families, merged in key order.
struct Cursor {
    /// The iterators that are not exhausted.
    iters: Vec<Box<dyn Iter>>,
}

impl Cursor {
    fn new(snapshot: &dyn Snapshot, range: &KeyRange) -> Result<Cursor> {
        let mut iters = Vec::new();
        for cf in Cf::ALL {
            let mut iter = snapshot.scan(Family::from(cf), range)?;
            if iter.seek_to_first()? {
                iters.push(iter);
            }
        }
        Ok(Cursor { iters })
    }

    /// Returns the index of the iterator with the smallest key.
    fn at(&self) -> Option<usize> {
        (0..self.iters.len()).min_by(|a, b| self.iters[*a].key().cmp(self.iters[*b].key()))
    }

    /// Returns the current key, and the combined size of the key and its value.
    fn pair(&self) -> Option<(&[u8], u64)> {
        let iter = &self.iters[self.at()?];
        Some((iter.key(), (iter.key().len() + iter.value().len()) as u64))
    }

    fn next(&mut self) -> Result<()> {
        if let Some(at) = self.at()
            && !self.iters[at].next()?
        {
            self.iters.swap_remove(at);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
