//! The approximate size of a region, and the decision to measure it again.
//!
//! A *check* is cheap, because it trusts the engine's size estimate for a large region. That
//! estimate includes deleted and overwritten data until a compaction removes the data, and it has
//! no key count. A *scan* reads the whole region and is exact. Growth triggers a check. Deletions
//! and estimated results trigger a scan, which `store/placement/scan_queue.rs` rate-limits.
//! A restart triggers no scan of a large region, and neither do a few puts.
//! A check also trusts the last exact size, until the puts since then may have filled the region.
//!
//! Followers count their changes too, so a size stays usable across leader changes.

use std::mem;

use crate::{
    apply::Written,
    split_check::{SplitCheck, SplitCheckKind, SplitLimits, allowance_percent, limit_with_garbage},
};

/// A region is due for another check once the data written since the last measurement reaches
/// `1 / CHANGE_DIVISOR` of the target split size or key count. The same fraction of the region's
/// own size makes a change significant.
const CHANGE_DIVISOR: u64 = 8;

/// A region of at most this size is a possible merge candidate, so puts also cause scans. The
/// value is above the default merge limit of 20 MiB, to allow for estimation errors.
const SMALL_BYTES_MAX: u64 = 32 << 20;

/// Puts of less than `1 / NEGLIGIBLE_DIVISOR` of a region are not worth a scan. Such puts add
/// up until they are.
const NEGLIGIBLE_DIVISOR: u64 = 128;

/// A region of at most this size is scanned after any change, which takes a few milliseconds.
const TINY_BYTES_MAX: u64 = 4 << 20;

/// How soon a region needs a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The size may be slightly wrong.
    Low,
    /// The size may be wrong enough to mislead the scheduler.
    High,
}

/// The result of a region's last measurement, and the changes since that measurement.
#[derive(Debug, Default)]
pub(crate) struct ApproximateSize {
    /// The size of keys and values in bytes. It is 0 if unknown, and 1 for an empty region.
    pub(crate) bytes: u64,
    /// The number of keys. It is meaningful only if the size is known.
    pub(crate) keys: u64,
    changes: Changes,
    /// The last exact size and key count, plus all later puts. They are 0 if unknown, and saturate.
    bound: (u32, u32),
    /// The MVCC garbage in the last exact size and key count, in percent of its allowance.
    garbage: (u8, u8),
    /// The scan that is still owed for changes before the last check.
    owed_scan: Option<Urgency>,
    /// Whether the last measurement found the region within the limits.
    is_within_limits: bool,
    /// The kind of the split check in progress, if any.
    checking: Option<SplitCheckKind>,
    /// Whether the region's data was replaced during the split check in progress.
    is_check_stale: bool,
    /// Whether the region was loaded at startup, and has not been measured since. A large estimate
    /// triggers no scan, because every restart would otherwise read all data.
    pub(crate) is_restored: bool,
    /// Whether a request to split the region in half is waiting for its split check to start.
    pub(crate) wants_half: bool,
}

/// The changes since the last measurement started. The counters saturate. They are narrow because
/// every peer holds them.
#[derive(Debug, Default)]
struct Changes {
    put_bytes: u32,
    puts: u32,
    /// The number of deleted records outside the lock column family. A range deletion may have
    /// deleted everything, so it sets the maximum.
    deletes: u32,
    /// Deletes minus puts in the lock column family. Every transaction deletes the locks that it
    /// wrote, so only a surplus of deletes shrinks the region.
    net_lock_deletes: i32,
}

impl ApproximateSize {
    /// Counts applied changes.
    pub(crate) fn grow(&mut self, written: Written) {
        let (bytes, keys) = &mut self.bound;
        if *bytes > 0 {
            *bytes = bytes.saturating_add(narrow(written.bytes));
            *keys = keys.saturating_add(narrow(written.keys));
        }

        let changes = &mut self.changes;
        changes.put_bytes = changes.put_bytes.saturating_add(narrow(written.bytes));
        changes.puts = changes.puts.saturating_add(narrow(written.keys));
        changes.deletes = match written.range_deletes {
            0 => changes.deletes.saturating_add(narrow(written.deletes - written.lock_deletes)),
            _ => u32::MAX,
        };
        changes.net_lock_deletes = (changes.net_lock_deletes)
            .saturating_add_unsigned(narrow(written.lock_deletes))
            .saturating_sub_unsigned(narrow(written.lock_puts));
    }

    /// Records that an unknown amount of the region's data was deleted without a Raft entry.
    pub(crate) fn on_range_destroyed(&mut self) {
        self.changes.deletes = u32::MAX;
    }

    /// Makes a check due if the last measurement does not show the region within the new limits.
    pub(crate) fn on_limits_changed(&mut self, limits: &SplitLimits) {
        // A measurement in progress still uses the old limits.
        let is_measuring = self.checking.is_some_and(|kind| kind != SplitCheckKind::Half);
        self.is_check_stale |= is_measuring;
        if is_measuring || self.bytes >= limits.max_bytes || self.keys >= limits.max_keys {
            self.is_within_limits = false;
            self.garbage = (0, 0);
        }
    }

    pub(crate) fn is_known(&self) -> bool {
        self.bytes != 0
    }

    /// Returns the size if no put since the last measurement has replaced a value.
    pub(crate) fn bytes_max(&self) -> u64 {
        self.bytes.saturating_add(self.changes.put_bytes.into())
    }

    /// Returns whether the size is unknown or the region may have outgrown the limits.
    pub(crate) fn is_due(&self, limits: &SplitLimits) -> bool {
        !self.is_within_limits
            || self.changes.put_bytes >= narrow(limits.split_bytes / CHANGE_DIVISOR)
            || u64::from(self.changes.puts) >= limits.split_keys / CHANGE_DIVISOR
    }

    /// Returns whether the last exact size makes another scan needless, whatever the engine estimates.
    pub(crate) fn is_bounded_by(&self, limits: &SplitLimits) -> bool {
        let (bytes, keys) = self.bound;
        let (garbage_bytes, garbage_keys) = self.garbage;
        bytes > 0
            && bytes < narrow(limit_with_garbage(limits.max_bytes, garbage_bytes))
            && keys < narrow(limit_with_garbage(limits.max_keys, garbage_keys))
    }

    /// Returns whether the size is unknown, or a whole region's worth has been written since.
    pub(crate) fn may_have_doubled(&self, limits: &SplitLimits) -> bool {
        !self.is_known()
            || self.changes.put_bytes >= narrow(limits.split_bytes)
            || u64::from(self.changes.puts) >= limits.split_keys
    }

    /// Returns how soon the region needs a scan, or `None` if a scan would not improve the size.
    pub(crate) fn scan_urgency(&self) -> Option<Urgency> {
        let urgency = |changed: u64, total: u64| match changed {
            0 => None,
            _ if changed >= total / CHANGE_DIVISOR => Some(Urgency::High),
            _ if changed < total / NEGLIGIBLE_DIVISOR && self.bytes > TINY_BYTES_MAX => None,
            _ => Some(Urgency::Low),
        };
        let is_small = self.is_known() && self.bytes <= SMALL_BYTES_MAX;
        let after_puts =
            if is_small { urgency(self.changes.put_bytes.into(), self.bytes) } else { None };

        // No deletion is negligible, because a few values can make up most of a region.
        let after_any_delete = (self.deletes() > 0).then_some(Urgency::Low);
        let after_deletes = urgency(self.deletes(), self.keys).max(after_any_delete);
        self.owed_scan.max(after_puts).max(after_deletes)
    }

    /// Returns a guess at the number of bytes that a scan would read.
    pub(crate) fn expected_bytes(&self) -> u64 {
        let remaining_keys = self.keys.saturating_sub(self.deletes());
        self.bytes / self.keys.max(1) * remaining_keys
    }

    fn deletes(&self) -> u64 {
        u64::from(self.changes.deletes) + u64::try_from(self.changes.net_lock_deletes).unwrap_or(0)
    }

    /// Discards the size after a split, a merge or a snapshot.
    pub(crate) fn reset(&mut self) {
        *self = ApproximateSize {
            checking: self.checking,
            is_check_stale: self.checking.is_some(),
            // The engine's estimate still includes the recently deleted data.
            owed_scan: self.scan_urgency().filter(|_| self.deletes() != 0),
            ..ApproximateSize::default()
        };
    }

    /// Starts a check if one is needed and none is in progress.
    pub(crate) fn start_check(&mut self, limits: &SplitLimits) -> Option<SplitCheckKind> {
        if self.checking.is_some() {
            return None;
        }
        if mem::take(&mut self.wants_half) {
            self.checking = Some(SplitCheckKind::Half);
        } else if self.is_due(limits) {
            self.start_measuring(SplitCheckKind::Limits);
        }
        self.checking
    }

    /// Starts a scan if one of at least this urgency is needed and no check is in progress. Returns
    /// whether the scan has started.
    pub(crate) fn start_scan(&mut self, urgency: Urgency) -> bool {
        let should_start = self.checking.is_none() && self.scan_urgency() >= Some(urgency);
        if should_start {
            self.start_measuring(SplitCheckKind::Scan);
        }
        should_start
    }

    fn start_measuring(&mut self, kind: SplitCheckKind) {
        self.checking = Some(kind);

        // A restored region keeps its changes until it has a size to compare them with.
        if !self.is_restored {
            self.owed_scan = self.scan_urgency();
            self.changes = Changes::default();
        }
    }

    /// Ends the check in progress. Returns its kind, or `None` if its result is out of date.
    pub(crate) fn finish_check(&mut self) -> Option<SplitCheckKind> {
        let is_stale = mem::take(&mut self.is_check_stale);
        self.checking.take().filter(|_| !is_stale)
    }

    /// Keeps a check due if the result of one with wider limits exceeds `limits`.
    pub(crate) fn check_against(&mut self, limits: &SplitLimits, check: &SplitCheck) {
        self.is_within_limits &= !check.reaches(limits);
    }

    /// Records a measurement. Returns whether the size has changed enough to be reported at once.
    pub(crate) fn record(&mut self, limits: &SplitLimits, check: &SplitCheck) -> bool {
        self.is_within_limits = check.split_keys.is_empty();
        let old_bytes = self.bytes;
        let old_keys = self.keys;
        let was_small = self.is_known() && old_bytes <= SMALL_BYTES_MAX;

        // A small region keeps its size until the scan. If the region took the estimate, its size
        // would alternate between two values under an overwrite load.
        if !check.is_estimate || !was_small {
            self.bytes = check.size.max(1);
            self.keys = check.keys;
        }
        if !check.is_estimate {
            let bytes = self.bytes_max();
            self.bound = (narrow(bytes), narrow(check.keys).saturating_add(self.changes.puts));
            // A region that is too large must be scanned again until it splits.
            self.garbage = if check.split_keys.is_empty() {
                (
                    allowance_percent(limits.max_bytes, check.garbage_bytes),
                    allowance_percent(limits.max_keys, check.garbage_keys),
                )
            } else {
                (0, 0)
            };
        } else if (1..u32::MAX).contains(&self.bound.0) {
            self.bytes = self.bytes.min(self.bound.0.into());
            self.keys = self.keys.min(self.bound.1.into());
        }

        let was_restored = mem::take(&mut self.is_restored);
        self.owed_scan = if !check.is_estimate {
            None
        } else if was_restored {
            // A wrong key count could keep a small region from merging.
            (self.bytes <= SMALL_BYTES_MAX).then_some(Urgency::Low)
        } else if self.bytes <= SMALL_BYTES_MAX {
            Some(Urgency::High)
        } else {
            self.owed_scan.max(Some(Urgency::Low))
        };

        let differs = |old: u64, new: u64| old.abs_diff(new) > old / CHANGE_DIVISOR;
        differs(old_bytes, self.bytes) || differs(old_keys, self.keys)
    }
}

fn narrow(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn exact(size: u64, keys: u64) -> SplitCheck {
        SplitCheck { size, keys, ..SplitCheck::default() }
    }

    fn estimate(size: u64, keys: u64) -> SplitCheck {
        SplitCheck { is_estimate: true, ..exact(size, keys) }
    }

    /// Runs a check that returns `result`, and returns whether the result must be reported.
    fn check(size: &mut ApproximateSize, result: &SplitCheck) -> bool {
        assert_eq!(size.start_check(&SplitLimits::default()), Some(SplitCheckKind::Limits));
        assert!(size.finish_check().is_some());
        size.record(&SplitLimits::default(), result)
    }

    fn measured(result: &SplitCheck) -> ApproximateSize {
        let mut size = ApproximateSize::default();
        assert!(check(&mut size, result), "the first measurement should be reported");
        size
    }

    fn deletes(deletes: u64) -> Written {
        Written { deletes, ..Written::default() }
    }

    #[test]
    fn empty_region_has_one_byte_and_needs_no_further_work() {
        let size = measured(&exact(0, 0));
        assert_eq!((size.bytes, size.keys, size.scan_urgency()), (1, 0, None));
        assert!(!size.is_due(&SplitLimits::default()));
    }

    #[test]
    fn scan_urgency_grows_with_the_deleted_share() {
        let mut size = measured(&exact(96 * MIB, 800));
        size.grow(deletes(99));
        assert_eq!(size.scan_urgency(), Some(Urgency::Low));
        assert!(!size.start_scan(Urgency::High));
        size.grow(deletes(1));
        assert_eq!(size.scan_urgency(), Some(Urgency::High));
        let mut size = measured(&exact(96 * MIB, 800));
        size.grow(Written { range_deletes: 1, ..Written::default() });
        assert_eq!((size.scan_urgency(), size.expected_bytes()), (Some(Urgency::High), 0));
    }

    #[test]
    fn negligible_puts_add_up_to_a_scan() {
        let puts = Written { bytes: 100_000, keys: 999, ..Written::default() };
        let mut size = measured(&exact(16 * MIB, 128_000));
        size.grow(puts);
        assert_eq!(size.scan_urgency(), None);
        size.grow(puts);
        assert_eq!(size.scan_urgency(), Some(Urgency::Low));

        let mut tiny = measured(&exact(MIB, 128_000));
        tiny.grow(Written { bytes: 1, ..puts });
        assert_eq!(tiny.scan_urgency(), Some(Urgency::Low));
    }

    #[test]
    fn restored_region_is_scanned_only_for_its_changes() {
        for (deleted, urgency) in [(0, None), (5, Some(Urgency::Low)), (400, Some(Urgency::High))] {
            let mut size = ApproximateSize { is_restored: true, ..ApproximateSize::default() };
            size.grow(deletes(deleted));
            assert!(check(&mut size, &estimate(96 * MIB, 800)));
            assert_eq!(size.scan_urgency(), urgency);
        }
    }

    #[test]
    fn only_a_surplus_of_lock_deletes_triggers_a_scan() {
        let mut size = measured(&exact(96 * MIB, 800));
        size.grow(Written { bytes: 5000, keys: 500, lock_puts: 500, ..Written::default() });
        size.grow(Written { lock_deletes: 500, ..deletes(500) });
        assert_eq!(size.scan_urgency(), None);
        size.grow(Written { lock_deletes: 500, ..deletes(500) });
        assert_eq!(size.scan_urgency(), Some(Urgency::High));
    }

    #[test]
    fn estimate_is_followed_by_a_scan() {
        assert_eq!(measured(&estimate(96 * MIB, 800)).scan_urgency(), Some(Urgency::Low));
        assert_eq!(measured(&estimate(10 * MIB, 800)).scan_urgency(), Some(Urgency::High));
        // A check between the deletions and the scan does not make the scan less urgent.
        let mut size = measured(&exact(96 * MIB, 800));
        size.grow(Written { bytes: 12 * MIB, keys: 1, ..deletes(700) });
        check(&mut size, &estimate(108 * MIB, 900));
        assert_eq!(size.scan_urgency(), Some(Urgency::High));
    }

    #[test]
    fn overwritten_data_does_not_inflate_a_small_region() {
        let mut size = measured(&exact(10 * MIB, 800));
        size.grow(Written { bytes: 50 * MIB, keys: 4000, ..Written::default() });
        assert!(!check(&mut size, &estimate(60 * MIB, 4800)));
        assert_eq!((size.bytes, size.scan_urgency()), (10 * MIB, Some(Urgency::High)));
    }

    #[test]
    fn exact_size_bounds_the_region_until_puts_may_have_filled_it() {
        let limits = SplitLimits::default();
        let puts = Written { bytes: 30 * MIB, keys: 10, ..Written::default() };
        let mut size = measured(&exact(96 * MIB, 800));

        size.grow(puts);
        assert!(size.is_bounded_by(&limits));
        check(&mut size, &estimate(200 * MIB, 1600));
        assert_eq!((size.bytes, size.keys), (126 * MIB, 810));

        size.grow(puts);
        assert!(!size.is_bounded_by(&limits));
    }

    #[test]
    fn garbage_postpones_the_next_scan_within_a_bound() {
        let limits = SplitLimits::default();
        let puts_until_scan = |live_mib: u64, garbage_mib: u64| {
            let garbage_bytes = garbage_mib * MIB;
            let found = SplitCheck { garbage_bytes, ..exact(live_mib * MIB + garbage_bytes, 800) };
            let mut size = measured(&found);
            (1..).find(|_| {
                size.grow(Written { bytes: MIB, keys: 1, ..Written::default() });
                !size.is_bounded_by(&limits)
            })
        };
        assert_eq!(puts_until_scan(30, 0), Some(114));
        assert_eq!(puts_until_scan(143, 400), Some(93));
        assert_eq!(puts_until_scan(30, 1120), Some(254));

        let split_keys = vec!["k".into()];
        let oversized =
            SplitCheck { garbage_bytes: 400 * MIB, split_keys, ..exact(550 * MIB, 800) };
        assert!(!measured(&oversized).is_bounded_by(&limits));
    }

    #[test]
    fn deletion_during_a_scan_triggers_another_scan() {
        let mut size = measured(&exact(1000, 8));
        size.grow(deletes(4));
        assert!(size.start_scan(Urgency::High));
        size.grow(deletes(4));
        assert_eq!(size.finish_check(), Some(SplitCheckKind::Scan));
        assert!(size.record(&SplitLimits::default(), &exact(500, 4)));
        assert_eq!(size.scan_urgency(), Some(Urgency::High));
    }

    #[test]
    fn reset_discards_the_check_in_progress() {
        let mut size = ApproximateSize::default();
        assert!(size.start_check(&SplitLimits::default()).is_some());
        size.reset();
        assert_eq!(size.finish_check(), None);
        assert!(check(&mut size, &exact(10, 1)));
    }
}
