//! The approximate size of a region, and whether the region is due for a split check.

use std::mem;

use crate::{
    apply::Written,
    split_check::{SplitCheck, SplitCheckKind, SplitLimits},
};

/// A region is due for another split check once the data written since the last check reaches
/// `1 / GROWTH_DIVISOR` of the target split size or key count.
const GROWTH_DIVISOR: u64 = 8;

/// The result of a region's last split check, and the amount of data written since that check.
#[derive(Debug, Default)]
pub(crate) struct ApproximateSize {
    /// The size of keys and values in bytes, or 0 if unknown.
    pub(crate) bytes: u64,
    /// The number of keys, or 0 if unknown.
    pub(crate) keys: u64,
    written: Written,
    /// Whether the last check found the region within the limits.
    is_within_limits: bool,
    /// The kind of the split check in progress, if any.
    checking: Option<SplitCheckKind>,
    /// Whether a request to split the region in half is waiting for its split check to start.
    pub(crate) wants_half: bool,
}

impl ApproximateSize {
    pub(crate) fn grow(&mut self, written: Written) {
        self.written += written;
    }

    /// Returns whether the region may have outgrown the limits.
    pub(crate) fn is_due(&self, limits: &SplitLimits) -> bool {
        !self.is_within_limits
            || limits.split_bytes / GROWTH_DIVISOR <= self.written.bytes
            || limits.split_keys / GROWTH_DIVISOR <= self.written.keys
    }

    /// Discards the estimate after a split or a snapshot.
    pub(crate) fn reset(&mut self) {
        *self = ApproximateSize { checking: self.checking, ..ApproximateSize::default() };
    }

    /// Starts a check if one is needed and none is in progress.
    pub(crate) fn start_check(&mut self, limits: &SplitLimits) -> Option<SplitCheckKind> {
        if self.checking.is_some() {
            return None;
        }
        if mem::take(&mut self.wants_half) {
            self.checking = Some(SplitCheckKind::Half);
        } else if self.is_due(limits) {
            (self.checking, self.written) = (Some(SplitCheckKind::Limits), Written::default());
        }
        self.checking
    }

    /// Ends the check in progress and returns its kind.
    pub(crate) fn finish_check(&mut self) -> Option<SplitCheckKind> {
        self.checking.take()
    }

    pub(crate) fn record(&mut self, check: &SplitCheck) {
        (self.bytes, self.keys) = (check.size, check.keys);
        self.is_within_limits = check.split_keys.is_empty();
    }
}
