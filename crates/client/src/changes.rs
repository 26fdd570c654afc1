//! The change feed, which follows the writes to key ranges (docs/internals/change-feed.md).
//!
//! For **transactional keys**, a feed delivers every version once, oldest first for each key. To get
//! the state at a timestamp, read up to a checkpoint at or above it, and apply in stream order the
//! events that are not above it. A key that expires has a deletion at the timestamp of its deadline.
//!
//! **Raw keys** have no history, so a feed delivers the current value of each written key. It can
//! skip intermediate values and repeat values. Apply the events in stream order.

mod cursor;
mod feed;
mod ranges;

use std::time::Duration;

pub use types::changes::{Change, Digest, Limits};
use types::{Code, KeyMode, KeyRange, TimeStamp};

use crate::Error;

pub use cursor::Cursor;
#[doc(hidden)]
pub use feed::{Feed, Input, Output};

/// An event of a change feed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A key was written or deleted, or has expired.
    Change(Change),
    /// The consumer must discard its copy of a range, because the feed cannot name the changes.
    ///
    /// For transactional keys, the contents follow before the next checkpoint at or above `ts`.
    /// Earlier events at or above `ts` are void, and are repeated if their versions still exist.
    /// For raw keys, the contents of all column families follow in the same batch.
    Reset {
        /// The keys to discard.
        range: KeyRange,
        /// The time of the reset, which is above all earlier checkpoints. It is zero for raw keys.
        ts: TimeStamp,
    },
    /// The feed has delivered all commits up to `ts`, or all raw writes acknowledged before `ts`.
    Checkpoint {
        /// The timestamp, which is above all earlier checkpoints.
        ts: TimeStamp,
        /// The digest for [`Start::After`]. Only an aligned feed of transactional keys has one.
        digest: Option<Digest>,
    },
}

/// The point at which a feed starts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// Delivers the commits after a new timestamp, or the raw writes after the first checkpoint.
    Now,
    /// Delivers the commits above a timestamp. A feed of raw keys starts with resets.
    After {
        /// The timestamp, which must not be below the GC safe point.
        ts: TimeStamp,
        /// The digest of the checkpoint at `ts`. Without it, the feed misses the range
        /// deletions since that checkpoint. A digest requires a feed with a single range.
        digest: Option<Digest>,
    },
    /// Delivers resets with the current contents, and then the changes.
    Snapshot,
    /// Continues an earlier feed of the same ranges from its cursors.
    Resume(Vec<Cursor>),
}

/// The configuration of a feed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FeedOptions {
    /// Whether to follow raw or transactional keys.
    pub key_mode: KeyMode,
    /// The disjoint key ranges to follow.
    pub ranges: Vec<KeyRange>,
    /// The time between two polls of a region.
    pub interval: Duration,
    /// Whether all regions stop at each checkpoint, so that no earlier event is above it.
    pub aligned: bool,
    /// Whether an aligned feed waits on the stores, and delivers each change at once. It then uses
    /// `interval` only while a store cannot wait. When idle, it has a checkpoint every 1 to 5 s.
    pub low_latency: bool,
    /// The number of regions up to which every poll is fresh. A fresh poll does not wait for the
    /// resolved timestamp, but it wakes a hibernated region and resolves locks like a reader.
    pub fresh_regions_max: usize,
    /// The lag of a region's resolved timestamp at which the feed uses a fresh poll.
    pub lag_max: Duration,
    /// The timeout of one request.
    pub timeout: Duration,
    /// The limits of one request.
    pub limits: Limits,
    /// The memory for the earliest deadlines of the transactional keys. If the keys have more, the
    /// feed scans their regions again each time that it has passed the known ones.
    pub deadline_bytes: usize,
}

impl FeedOptions {
    /// Returns options that poll once per second and leave idle regions hibernated.
    pub fn new(key_mode: KeyMode, ranges: Vec<KeyRange>) -> FeedOptions {
        FeedOptions {
            key_mode,
            ranges,
            interval: Duration::from_secs(1),
            aligned: false,
            low_latency: false,
            fresh_regions_max: 0,
            // The resolved timestamp of a hibernated region lags by up to 6 s.
            lag_max: Duration::from_secs(10),
            timeout: Duration::from_secs(30),
            limits: Limits::default(),
            deadline_bytes: 64 << 20,
        }
    }
}

fn below_safe_point(since: TimeStamp, safe_point: TimeStamp) -> Error {
    let message = format!(
        "cannot read the changes after timestamp {since}: it is below the GC safe point \
         {safe_point}; start again from a snapshot"
    );
    Error::refused(Code::BelowSafePoint, message)
}
