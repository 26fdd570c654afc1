//! Decides when a transactional watch needs a reset that its digest does not show.
//!
//! A digest covers only the versions that are visible at a checkpoint, and a plain timestamp has
//! none. A scan can therefore miss erased versions without a trace. Stores record each range deletion
//! in the scheduler before they start it, so the watch reads those records after a scan, and before it
//! delivers the checkpoint.

use std::mem;

use types::{KeyRange, TimeStamp, key::RangeSet};

use super::ResumeToken;
use crate::changes::Cursor;

/// The scheduler's records for the watched keys since the last checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Records {
    /// The deleted user keys, each with a timestamp by which the deletion has ended.
    pub(crate) deletions: Vec<(KeyRange, TimeStamp)>,
    /// The timestamp from which `deletions` is complete.
    pub(crate) intact_since: TimeStamp,
}

/// Matches the recorded deletions with the resets that a watch has delivered.
#[derive(Debug, Default)]
pub(crate) struct Erasures {
    /// The delivered resets whose deletions a later check can still find.
    resets: RangeSet,
    needs_check: bool,
}

impl Records {
    /// Returns whether a watch that resumes from `token` must reset all of its keys. A narrower reset
    /// is not enough, because the consumer may have lost its connection inside a wider one.
    pub(crate) fn invalidate(&self, token: ResumeToken) -> bool {
        token.ts < self.intact_since || !self.deletions.is_empty()
    }
}

impl Erasures {
    pub(crate) fn on_scan(&mut self) {
        self.needs_check = true;
    }

    pub(crate) fn on_reset(&mut self, range: KeyRange) {
        self.resets.add(range);
    }

    pub(crate) fn needs_check(&self) -> bool {
        self.needs_check
    }

    pub(crate) fn has_reset(&self, range: &KeyRange) -> bool {
        self.resets.first_gap(range).is_none()
    }

    /// Checks the window from `cursors` to the checkpoint `until`. Returns the ranges that need a
    /// reset, and makes their cursors read the contents.
    ///
    /// A deletion that ends after `until` is left to a later check. The feed usually finds it first,
    /// and resets fewer keys.
    pub(crate) fn check(
        &mut self,
        records: Records,
        cursors: &mut [Cursor],
        until: TimeStamp,
    ) -> Vec<KeyRange> {
        let (ended, running): (Vec<_>, Vec<_>) =
            records.deletions.into_iter().partition(|(_, end_ts)| *end_ts <= until);

        // The feed's resets follow the keys that a region had, not the bounds of the deletion.
        let mut missed = RangeSet::default();
        for region in cursors.chunk_by_mut(Cursor::is_in_region_of) {
            let end = region[region.len() - 1].range().end.clone();
            let range = KeyRange::new(region[0].range().start.clone(), end);
            let mut deletions = ended.iter().filter(|(deleted, _)| deleted.overlaps(&range));
            if deletions.any(|(deleted, _)| !self.resets.overlaps(&deleted.intersect(&range))) {
                for cursor in region {
                    *cursor = Cursor::after_reset(cursor.range().clone(), cursor.since());
                }
                missed.add(range);
            }
        }

        let missed = missed.into_ranges();
        if missed.is_empty() {
            self.needs_check = !running.is_empty();
            for reset in mem::take(&mut self.resets).into_ranges() {
                for (deleted, _) in &running {
                    self.resets.add(reset.intersect(deleted));
                }
            }
        }
        missed
    }
}
