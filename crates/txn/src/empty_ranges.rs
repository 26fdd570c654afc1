//! Remembers runs of deleted or expired keys, so that scans can skip them until GC removes them. A queue
//! would otherwise step over every finished job to find the next one.
//!
//! A *segment* is a range of the `write` column family in which a scan has found no key. Only a put can
//! make a key exist, so the applier lists each key that it puts into a segment as an *exception*, before
//! the engine has the record. That covers late commits, ingests and flashbacks. A snapshot clears its whole
//! range.
//!
//! An exception ends with the key's deadline or deletion, without the help of a scan. Scans pass it
//! from then on, and it is folded into its segment a little later. Memory therefore grows with the keys
//! that exist, and not with the deletions, however scattered they are.
//!
//! Segments say nothing about locks, which a scan always checks. They do not belong to a region, and a
//! split or a merge changes no record.
//!
//! A record may have been added between a scan's snapshot and its report. A new segment is therefore
//! only *watched*. A scan confirms it if its snapshot has all writes from before the watch began.

mod known;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use types::{KeyRange, TimeStamp, marks::mutant, sync::Mutex};

use self::known::Known;
use crate::Read;

/// The empty ranges of a store.
#[derive(Debug, Default)]
pub struct EmptyRanges {
    known: Mutex<Known>,
    /// Lets the applier skip the lock on a store without segments.
    has_segments: AtomicBool,
    /// The numbers of the applier's batches that have started, and that are in the engine.
    started: AtomicU64,
    finished: AtomicU64,
}

/// A read's access to the empty ranges.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Hints<'a> {
    ranges: &'a EmptyRanges,
    batches: u64,
}

/// A range that a read may skip. An empty range only tells the read where to ask again, which keeps a
/// lookup short among segments that the read cannot use.
#[derive(Debug, Default)]
pub(crate) struct Skip {
    pub(crate) range: KeyRange,
    pub(crate) absence: Absence,
    /// No record in the range is above both this timestamp and the absence's.
    pub(crate) newest_ts: TimeStamp,
}

/// The reads for which some keys do not exist.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Absence {
    /// The lowest read timestamp.
    pub(crate) since: TimeStamp,
    /// The batch that the read's snapshot must contain.
    batch: u64,
    /// Whether some of the keys have expired, and were not deleted.
    pub(crate) has_expired: bool,
}

impl EmptyRanges {
    /// Returns the number of batches that every later snapshot contains.
    pub fn batches(&self) -> u64 {
        self.finished.load(SeqCst)
    }

    /// Returns the hints for a read that has called [`EmptyRanges::batches`] before its snapshot.
    pub fn hints(&self, batches: u64) -> Hints<'_> {
        Hints { ranges: self, batches }
    }

    /// Reports a write record that is about to be added.
    pub fn before_put(&self, stored_key: &[u8], record: &[u8]) {
        let batch = self.start_batch();
        if self.has_segments.load(SeqCst) && !mutant!("txn_scan_skips_rewritten_keys") {
            self.known.lock().add_record(stored_key, record, batch);
        }
    }

    /// Reports that a range of stored keys was replaced, before any read uses the new data.
    pub fn on_replaced(&self, range: &KeyRange) {
        self.start_batch();
        self.known.lock().forget(range);
    }

    /// Reports that the engine has all changes that were reported so far.
    pub fn finish_batch(&self) {
        self.finished.store(self.started.load(SeqCst), SeqCst);
    }

    /// Returns the number of the applier's current batch.
    fn start_batch(&self) -> u64 {
        let batch = self.finished.load(SeqCst) + 1;
        if self.started.load(SeqCst) < batch {
            self.started.store(batch, SeqCst);
        }
        batch
    }
}

impl Hints<'_> {
    /// Returns the first part of `range`, in scan order, that `read` may skip.
    pub(crate) fn next(&self, range: &KeyRange, read: &Read<'_>, reverse: bool) -> Option<Skip> {
        self.ranges.known.lock().next(range, read, self.batches, reverse)
    }

    /// Records that the read has found no key in `range` at `ts`, and no later put.
    pub(crate) fn report(&self, range: &KeyRange, ts: TimeStamp, has_expired: bool) {
        if ts == TimeStamp::MAX {
            return;
        }

        // Either the applier sees the flag, or this thread sees the applier's batch.
        let mut known = self.ranges.known.lock();
        self.ranges.has_segments.store(true, SeqCst);

        // The snapshot may contain more batches than the read has counted, but none that has not started.
        let batch = self.ranges.started.load(SeqCst);
        known.add_report(range, Absence { since: ts, batch, has_expired }, self.batches);
    }
}

impl Absence {
    /// Returns whether the keys are absent for a read at `ts` whose snapshot has `batches` batches.
    fn holds(self, ts: TimeStamp, batches: u64) -> bool {
        self.since <= ts && self.batch <= batches
    }

    /// Returns the absence of the keys of both.
    fn and(self, other: Absence) -> Absence {
        Absence {
            since: self.since.max(other.since),
            batch: self.batch.max(other.batch),
            has_expired: self.has_expired || other.has_expired,
        }
    }
}
