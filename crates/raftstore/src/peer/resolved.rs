//! Tracks a peer's resolved timestamp. The peer has applied every write that will ever commit at or
//! below that timestamp.

use std::num::NonZeroU64;

use types::{TimeStamp, marks::mutant};

/// A peer's resolved timestamp, and pending updates that wait for a log index to be applied.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The resolved timestamp at the current applied index.
    ts: TimeStamp,
    /// The pending update that takes effect next, as a log index and a timestamp. Newer updates go
    /// to `newest` and do not replace this one. If they did, a peer that always lags slightly would
    /// never advance its resolved timestamp.
    next: Option<(NonZeroU64, TimeStamp)>,
    newest: Option<(NonZeroU64, TimeStamp)>,
    /// Updates for earlier indexes are ignored, because they may predate a merge and cover only a
    /// part of the range.
    first_index: u64,
}

impl Progress {
    /// Creates a progress without a resolved timestamp, which accepts updates from `index` on.
    pub(crate) fn starting_at(index: u64) -> Progress {
        Progress { first_index: index, ..Progress::default() }
    }

    /// Creates the progress of a split child from the parent's resolved timestamp, which is valid
    /// for any part of the parent's range.
    pub(crate) fn inherit(ts: TimeStamp) -> Progress {
        Progress { ts, ..Progress::default() }
    }

    /// Returns the resolved timestamp, or zero if none is known yet.
    pub(crate) fn ts(&self) -> TimeStamp {
        self.ts
    }

    /// Records that `ts` is resolved once `index` is applied. Returns the new resolved timestamp if
    /// it advanced.
    pub(crate) fn record(&mut self, index: u64, ts: TimeStamp, applied: u64) -> Option<TimeStamp> {
        if index < self.first_index {
            return None;
        }
        let index = NonZeroU64::new(index)?;
        match self.next {
            None => self.next = Some((index, ts)),
            Some(_) => self.newest = Some((index, ts)),
        }
        self.advance(applied)
    }

    /// Activates the pending updates up to the index `applied`. Returns the new resolved timestamp
    /// if it advanced.
    pub(crate) fn advance(&mut self, applied: u64) -> Option<TimeStamp> {
        let before = self.ts;
        while let Some((index, ts)) = self.next
            && (index.get() <= applied || mutant!("resolved_ts_ignores_applied_index"))
        {
            self.ts = self.ts.max(ts);
            self.next = self.newest.take();
        }
        (before < self.ts).then_some(self.ts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolved_ts_advances_when_index_is_applied() {
        let mut progress = Progress::default();
        assert_eq!(progress.record(7, TimeStamp(10), 5), None);
        assert_eq!(progress.advance(6), None);
        assert_eq!(progress.advance(7), Some(TimeStamp(10)));
        assert_eq!(progress.advance(8), None);
        assert_eq!(progress.record(8, TimeStamp(11), 8), Some(TimeStamp(11)));
    }

    #[test]
    fn update_from_before_a_merge_is_ignored() {
        let mut progress = Progress::starting_at(8);
        assert_eq!(progress.record(7, TimeStamp(10), 9), None);
        assert_eq!(progress.record(8, TimeStamp(9), 9), Some(TimeStamp(9)));
    }

    #[test]
    fn lagging_peer_still_advances() {
        let mut progress = Progress::default();
        let steps = (2..100).map(|now| progress.record(10 * now, TimeStamp(now), 10 * now - 15));
        assert!(steps.flatten().count() > 10);
    }

    #[test]
    fn resolved_ts_never_decreases() {
        let mut progress = Progress::default();
        progress.record(1, TimeStamp(10), 1);
        // An old lock can yield a timestamp below the one that the region has already reached.
        assert_eq!(progress.record(2, TimeStamp(5), 2), None);
        assert_eq!(progress.ts(), TimeStamp(10));
    }
}
