//! The messages of the change feed (docs/internals/change-feed.md).
//!
//! A store keeps no state between requests. Each poll says how far the consumer has read a key
//! range, and the store responds with one page of the changes that follow.

use std::{
    ops::{Add, Sub},
    time::Duration,
};

use crate::{
    Bytes, Cf, ClusterId, Deadline, KeyMode, KeyRange, RegionId, RequestContext, TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

/// A put or a delete of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The column family of a raw key. Transactional keys use `default`.
    pub cf: Cf,
    /// The changed key.
    pub key: Bytes,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The timestamp at which the change takes effect. It equals `commit_ts`, except that the
    /// contents of a reset have the reset's timestamp. It is zero for a raw key.
    pub ts: TimeStamp,
    /// The version's commit timestamp, or zero for a raw key. An ingested version counts as
    /// committed at the time of the ingest, as it does for a backup. The deletion of an expired
    /// key has the timestamp of its deadline.
    pub commit_ts: TimeStamp,
    /// The key's expiry time in Unix milliseconds, if it has one.
    pub expire_at_ms: Option<u64>,
    /// The deadline of a transactional put. Unlike `expire_at_ms`, it shows whether it is suspended.
    pub deadline: Option<Deadline>,
    /// The version's effect on the digest. It is `None` for a raw key and for the contents of a
    /// reset.
    #[doc(hidden)]
    pub delta: Option<Digest>,
}

/// A transactional key that expires at `ts`, unless it is written first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The key.
    pub key: Bytes,
    /// The timestamp of the key's deadline.
    pub ts: TimeStamp,
}

/// The sum of the hashes of the puts that are live in a key range. The digests of disjoint ranges
/// add up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest(pub u128);

/// The limits of one request. The defaults are also the highest values that a store uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// The size of the changes at which a page ends.
    pub page_bytes: usize,
    /// The number of scanned records at which a page ends.
    pub scan_records: usize,
    /// The size of the Raft entries that a page may read.
    pub log_bytes: usize,
    /// The number of key ranges per request.
    pub polls: usize,
}

/// A place in a region's Raft log. It is valid on every replica that has the later entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The region whose log this position is in.
    pub region_id: RegionId,
    /// The region's epoch version.
    pub version: u64,
    /// The next poll reads the entries after this index.
    pub index: u64,
    /// The last entry in the snapshot of the previous poll. It is at least `index`.
    pub applied_index: u64,
    /// The term of the entry at `applied_index`.
    pub applied_term: u64,
    /// Every commit in the polled range above this timestamp is in an entry after `index`.
    pub floor: TimeStamp,
}

/// The polls that a consumer sends to one store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Whether the polls read raw or transactional keys.
    pub key_mode: KeyMode,
    /// Scans have their own requests, so that they cannot delay the reads of the log.
    pub may_scan: bool,
    /// The limits that all polls share.
    pub limits: Limits,
    /// The polls. The response has one [`Outcome`] for each, in this order.
    pub polls: Vec<Poll>,
}

/// A request for the next changes in a key range of one region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Poll {
    /// The region, epoch and peer that the poll is addressed to.
    pub context: RequestContext,
    /// The range of request keys.
    pub range: KeyRange,
    /// The timestamp up to which the consumer has all changes.
    pub since: TimeStamp,
    /// The highest timestamp to read. The TSO must have reached it.
    pub until_max: TimeStamp,
    /// Whether to check locks like a reader, instead of stopping at the resolved timestamp.
    pub is_fresh: bool,
    /// The transactions that are known not to commit at or below `until_max`.
    pub pushed: Vec<TimeStamp>,
    /// The position of the previous page. Without one, the store scans the range.
    pub position: Option<Position>,
    /// Whether a scan also returns the unchanged keys.
    pub with_contents: bool,
    /// Whether the consumer understands [`Page::resets`] and [`Page::audit`].
    pub accepts_resets: bool,
    /// The position before the first page of a scan, if all pages so far have had an audit.
    pub audit_from: Option<Position>,
    /// Whether the log may serve a position from before a split or a merge. The consumer must know
    /// the digest of exactly `range`.
    pub follows_splits: bool,
    /// Whether a page may exceed its limit severalfold to hold one whole transaction.
    pub accepts_large_pages: bool,
    /// Whether the consumer tracks deadlines. Without that, a page with a deadline is an error.
    pub knows_deadlines: bool,
    /// All keys that are live at `since` and have a deadline up to `until_max`. The log does not
    /// name them. Additional keys are harmless, and a scan needs none.
    pub due: Vec<Expiry>,
    /// A scan lists the deadlines below this timestamp in [`Page::expiries`].
    pub list_below: TimeStamp,
}

/// Asks a store which regions have changed. It replaces the polls of all other regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// What the store does before it responds.
    pub kind: CheckKind,
    /// The cluster that the consumer follows.
    pub cluster_id: ClusterId,
    /// Whether the feed reads raw or transactional keys.
    pub key_mode: KeyMode,
    /// All ranges of the feed, as request keys in ascending order.
    pub ranges: Vec<KeyRange>,
    /// How far the consumer has read each region's log.
    pub regions: Vec<LogEnd>,
    /// A region with a lower resolved timestamp counts as changed, so that it delays no other.
    pub until_min: TimeStamp,
    /// The highest timestamp to report. The TSO must have reached it.
    pub until_max: TimeStamp,
}

/// What a store does before it responds to a [`Check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckKind {
    /// The store responds at once.
    Ordinary,
    /// The store advances the resolved timestamps of the regions.
    Fresh,
    /// The store waits for a change. The response is only a hint, and advances no cursor.
    Wait,
}

/// The last applied entry of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// The region's ID.
    pub region_id: RegionId,
    /// The region's epoch version.
    pub version: u64,
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// A store's response to a [`Check`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// The offsets in [`Check::regions`] of the regions that need a poll.
    pub changed: Vec<u32>,
    /// No later entry of the other regions has a commit at or below this timestamp.
    pub until: TimeStamp,
}

/// A store's response to a [`Poll`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The next changes.
    Page(Page),
    /// The replica cannot prove that it has the changes after `since` yet.
    NotReady,
    /// These locks keep a fresh poll from advancing.
    Locked(Vec<BlockingLock>),
    /// The log cannot serve the poll, and the request does not allow scans.
    NeedsScan,
    /// Earlier polls have used up the request's limits.
    Deferred,
    /// `since` is below this GC safe point.
    BelowSafePoint(TimeStamp),
}

/// The changes of a key range in `(since, until]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The changes, oldest first for each key.
    pub changes: Vec<Change>,
    /// The timestamp up to which the page is complete.
    pub until: TimeStamp,
    /// Whether a limit or a lock has lowered `until`, so that the consumer should poll again.
    pub has_more: bool,
    /// The position from which the next poll reads.
    pub position: Position,
    /// The digest at `until` minus the digest at `since`.
    pub delta: Digest,
    /// The digest at `since`, if the page comes from a scan. Raw keys have the digest zero.
    pub scanned: Option<Digest>,
    /// The end of the page, if a scan stopped before the end of the range.
    pub next_key: Option<Bytes>,
    /// The raw key ranges that the consumer must discard before it applies `changes`.
    pub resets: Vec<KeyRange>,
    /// What the log proves about the page's history, if the page comes from a scan.
    pub audit: Audit,
    /// The deadlines of the keys that have no change, if the page comes from a scan.
    pub expiries: Vec<Expiry>,
    /// The earliest deadline that a scan has omitted from `expiries`, or the maximum timestamp.
    pub horizon: TimeStamp,
}

/// What the Raft log proves about the history of a scanned page of transactional keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audit {
    /// The log proves nothing.
    None = 0,
    /// No entry since the consumer's position has rewritten the page's history.
    Intact = 1,
    /// A range deletion has removed versions from the page.
    Deleted = 2,
}

/// A prewritten lock that may commit at or below a poll's `until_max`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockingLock {
    /// The locked key.
    pub key: Bytes,
    /// The primary key of the lock's transaction.
    pub primary: Bytes,
    /// The start timestamp of the lock's transaction.
    pub start_ts: TimeStamp,
    /// The lock's time to live.
    pub ttl_ms: u64,
}

impl Change {
    /// The approximate memory that a change needs besides its key and value.
    pub const OVERHEAD_BYTES: usize = 96;

    /// Creates a change of a raw key in the `default` column family.
    pub fn new(key: Bytes, value: Option<Bytes>) -> Change {
        Change { key, value, ..Change::default() }
    }

    /// Returns the approximate size of the change in memory.
    pub fn size(&self) -> usize {
        Change::OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Sets the deadline and the expiry time of a transactional put.
    pub fn set_deadline(&mut self, deadline: Option<Deadline>) {
        self.deadline = deadline;
        self.expire_at_ms = deadline.map(Deadline::unix_ms);
    }

    /// Returns the timestamp at which a transactional put expires. A suspended deadline has none.
    pub fn expiry_ts(&self) -> Option<TimeStamp> {
        self.deadline.filter(|deadline| !deadline.is_suspended()).map(Deadline::ts)
    }
}

impl Expiry {
    /// Returns the approximate size in a message.
    pub fn size(&self) -> usize {
        16 + self.key.len()
    }
}

impl Check {
    /// The number of regions per check, which then has about 600 KiB.
    pub const REGIONS_MAX: usize = 1 << 16;
    /// The number of key ranges per check. A feed with more ranges only polls.
    pub const RANGES_MAX: usize = 256;
}

impl CheckKind {
    /// Returns the longest time for which a store delays its response.
    pub fn delay_max(self) -> Duration {
        match self {
            CheckKind::Ordinary => Duration::ZERO,
            // Two resolved-timestamp rounds take four round trips of up to 300 ms.
            CheckKind::Fresh => Duration::from_secs(2),
            CheckKind::Wait => Duration::from_secs(10),
        }
    }
}

impl Checked {
    /// Returns the response that makes the consumer poll every region of `check`.
    pub fn all_changed(check: &Check) -> Checked {
        Checked { changed: (0..).take(check.regions.len()).collect(), until: TimeStamp::ZERO }
    }
}

impl Add for Digest {
    type Output = Digest;

    fn add(self, other: Digest) -> Digest {
        Digest(self.0.wrapping_add(other.0))
    }
}

impl Sub for Digest {
    type Output = Digest;

    fn sub(self, other: Digest) -> Digest {
        Digest(self.0.wrapping_sub(other.0))
    }
}

impl Default for Limits {
    fn default() -> Limits {
        // Beyond `log_bytes`, a scan of the region costs about as much as reading its log.
        Limits { page_bytes: 4 << 20, scan_records: 1 << 16, log_bytes: 64 << 20, polls: 256 }
    }
}

impl Limits {
    /// Returns the size of [`Poll::due`] above which a consumer scans instead. The deletions of that
    /// many short keys fill about one page. A request has at most twice this size.
    pub fn due_bytes(self) -> usize {
        self.page_bytes / 4
    }

    /// Returns the limits with each value between 1 and its default.
    #[must_use]
    pub fn clamped(self) -> Limits {
        let max = Limits::default();
        Limits {
            page_bytes: self.page_bytes.clamp(1, max.page_bytes),
            scan_records: self.scan_records.clamp(1, max.scan_records),
            log_bytes: self.log_bytes.clamp(1, max.log_bytes),
            polls: self.polls.clamp(1, max.polls),
        }
    }
}

impl Position {
    /// Encodes the position for the wire and for saved cursors.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u64(self.region_id.0).u64(self.version).u64(self.index);
        writer.u64(self.applied_index).u64(self.applied_term).u64(self.floor.0).finish().into()
    }

    /// Decodes a position. Empty input means that there is none.
    pub fn decode(bytes: &[u8]) -> Result<Option<Position>, DecodeError> {
        if bytes.is_empty() {
            return Ok(None);
        }

        let mut reader = Reader::new(bytes);
        let position = Position {
            region_id: RegionId(reader.u64()?),
            version: reader.u64()?,
            index: reader.u64()?,
            applied_index: reader.u64()?,
            applied_term: reader.u64()?,
            floor: TimeStamp(reader.u64()?),
        };
        reader.finish().map(|()| Some(position))
    }
}

impl Page {
    /// Creates a page without changes.
    pub fn new(until: TimeStamp, position: Position) -> Page {
        Page {
            changes: Vec::new(),
            until,
            has_more: false,
            position,
            delta: Digest::default(),
            scanned: None,
            next_key: None,
            resets: Vec::new(),
            audit: Audit::None,
            expiries: Vec::new(),
            horizon: TimeStamp::MAX,
        }
    }

    /// Returns the approximate size of the changes and the listed deadlines.
    pub fn size(&self) -> usize {
        self.changes.iter().map(Change::size).chain(self.expiries.iter().map(Expiry::size)).sum()
    }
}
