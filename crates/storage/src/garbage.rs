//! Finds garbage at a cost that follows change: obsolete MVCC versions, and expired raw keys.
//!
//! The engine gives each pair a sequence number, and can skip the SSTs and blocks below a given
//! number. A scan leaves a [`Mark`] on its key range, which tells the next scan how far back it
//! must read. A mark describes the local engine, not a region. It therefore stays valid through
//! splits, merges, leader changes and Raft snapshots, and whatever timestamps later writes carry.
//!
//! A scan only finds candidates. A replicated command checks each of them again and deletes it, so
//! replicas stay identical.

mod changed;
mod marks;
#[cfg(test)]
mod tests;

use std::{ops::AddAssign, time::Duration};

use engine::{Iter, Snapshot, VERSION_BYTES};
use txn::gc::{Examiner, Expiry};
use types::{ApiMode, Bytes, Cf, Deadline, KeyRange, TimeStamp};

use self::changed::ChangedKeys;
pub(crate) use self::marks::{Mark, Marks};
use crate::value;

/// A page ends once it has scanned this many bytes, which takes a few milliseconds.
pub(crate) const PAGE_BYTES_MAX: u64 = 4 << 20;

/// A page ends once its deletions total this many bytes. This bounds the size of a command.
const DELETION_BYTES_MAX: u64 = 1 << 20;

/// A key with a deadline causes a scan at most this many times per TTL. In a range whose keys expire
/// continuously, every round would otherwise read the writes of a whole TTL.
const SCANS_PER_TTL: u32 = 16;

/// The part of the resulting delay that is waived, so that GC removes keys with short TTLs on time.
const DELAY_WAIVED: Duration = Duration::from_secs(60);

/// The I/O of MVCC GC or of a TTL sweep, for rate limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanCost {
    /// The size of the examined keys and values.
    pub scanned_bytes: u64,
    /// The size of the proposed deletions.
    pub written_bytes: u64,
}

/// A kind of garbage. Each kind has its own marks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Garbage {
    /// Obsolete MVCC versions. Their times are safe points.
    Versions,
    /// The expired raw keys of a column family. Their times are Unix milliseconds.
    Expired(Cf),
}

/// The parameters of a scan for garbage.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scan {
    pub(crate) garbage: Garbage,
    pub(crate) api: ApiMode,
    /// The scan finds the garbage at this time. A replica that cannot delete passes 0, and so only
    /// records when its keys are due.
    pub(crate) collect_at: u64,
    /// The scan revisits unchanged keys that are due at this time. It is at least `collect_at`.
    pub(crate) revisit_at: u64,
    /// A page ends at the next key once it has examined this many records.
    pub(crate) records_max: usize,
    /// The maximum number of keys with garbage in a page.
    pub(crate) keys_max: usize,
}

/// The result of one bounded step of a scan.
#[derive(Debug)]
pub(crate) struct Page {
    /// The stored key range that the page covers.
    pub(crate) range: KeyRange,
    /// The stored keys that have garbage, without versions.
    pub(crate) keys: Vec<Bytes>,
    /// The mark of `range`. It is valid only after the garbage of `keys` has been deleted.
    pub(crate) mark: Mark,
    /// The number of examined records.
    pub(crate) records: usize,
    pub(crate) cost: ScanCost,
    /// Whether the page ended at one of its limits.
    pub(crate) is_full: bool,
}

impl Scan {
    /// Scans one page from the start of the stored key range `range`, whose mark is `mark`.
    pub(crate) fn page(
        &self,
        snapshot: &dyn Snapshot,
        range: KeyRange,
        mark: Mark,
    ) -> Result<Page, txn::Error> {
        let since = mark.scan_from(self.revisit_at);
        let mut changed = match self.garbage {
            Garbage::Versions => {
                ChangedKeys::new(snapshot, Cf::Write, &range, since, VERSION_BYTES)
            }
            Garbage::Expired(cf) => ChangedKeys::new(snapshot, cf, &range, since, 0),
        }?;
        let mut examiner = Examiner::new(TimeStamp(self.collect_at));
        let mut page = Page::new(range, mark.rescanned(since, snapshot.sequence()));

        while let Some((key, records)) = changed.next_key()? {
            if self.is_full(&page) {
                page.range.end = Bytes::copy_from_slice(key);
                page.is_full = true;
                break;
            }

            let deletion_bytes = match self.garbage {
                Garbage::Versions => self.examine_versions(&mut examiner, records, &mut page)?,
                Garbage::Expired(cf) => self.examine_expiry(cf, records, &mut page)?,
            };
            if deletion_bytes > 0 {
                page.keys.push(Bytes::copy_from_slice(key));
                page.cost.written_bytes += deletion_bytes as u64;
            }
        }
        Ok(page)
    }

    fn is_full(&self, page: &Page) -> bool {
        page.records >= self.records_max
            || page.keys.len() >= self.keys_max
            || page.cost.scanned_bytes >= PAGE_BYTES_MAX
            || page.cost.written_bytes >= DELETION_BYTES_MAX
    }

    /// Examines the versions of a key and moves past them. Returns the size of their deletions.
    fn examine_versions(
        &self,
        examiner: &mut Examiner,
        records: &mut dyn Iter,
        page: &mut Page,
    ) -> Result<usize, txn::Error> {
        let examined = examiner.examine(records)?;
        page.records += examined.records;
        page.cost.scanned_bytes += examined.bytes as u64;
        if let Some(due) = examined.due {
            page.mark.add_pending(examined.sequence, due.0);
        }
        if let Some(expiry) = examined.expiry {
            page.mark.add_pending(expiry.sequence, self.next_visit(expiry).0);
        }
        Ok(examined.deletion_bytes)
    }

    /// Returns the safe point at which a later scan must visit an expiring key.
    fn next_visit(&self, expiry: Expiry) -> TimeStamp {
        let delay = (expiry.ttl / SCANS_PER_TTL).saturating_sub(DELAY_WAIVED);
        match Deadline::after(TimeStamp(self.revisit_at), delay) {
            Ok(delayed) => expiry.due.max(delayed.ts()),
            Err(_) => expiry.due,
        }
    }

    /// Examines a raw pair and moves past it. Returns the size of its deletion, or 0 if it stays.
    fn examine_expiry(
        &self,
        cf: Cf,
        pairs: &mut dyn Iter,
        page: &mut Page,
    ) -> engine::Result<usize> {
        let parts = value::decode(self.api, pairs.value())
            .map_err(|error| value::corruption_error(cf, pairs.key(), error))?;
        page.records += 1;
        page.cost.scanned_bytes += (pairs.key().len() + pairs.value().len()) as u64;

        let mut deletion_bytes = 0;
        if parts.is_expired(self.collect_at) {
            deletion_bytes = pairs.key().len();
        } else if let Some(expire_at_ms) = parts.expire_at_ms {
            page.mark.add_pending(pairs.sequence(), expire_at_ms);
        }

        pairs.next()?;
        Ok(deletion_bytes)
    }
}

impl Page {
    fn new(range: KeyRange, mark: Mark) -> Page {
        Page {
            range,
            keys: Vec::new(),
            mark,
            records: 0,
            cost: ScanCost::default(),
            is_full: false,
        }
    }
}

impl AddAssign for ScanCost {
    fn add_assign(&mut self, other: ScanCost) {
        self.scanned_bytes += other.scanned_bytes;
        self.written_bytes += other.written_bytes;
    }
}
