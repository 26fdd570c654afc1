//! Traffic statistics, and the decisions that depend on them.
//!
//! ```text
//!  request threads ─┐                 once a second           ┌─► Tracker: heartbeats
//!                   ├─► counters of a region ─► Reading ──────┤
//!  applied entries ─┘   (`shell/traffic.rs`)                  └─► LoadSplitter: split keys
//! ```
//!
//! Lease reads never reach the [`Store`](crate::Store), so the store does not count traffic. The
//! poll thread reads the counters and drives the two state machines in this module.

pub(crate) mod load_split;
pub(crate) mod tracker;

use std::{
    ops::{AddAssign, Sub},
    sync::Arc,
};

use types::{Bytes, Region};

pub use load_split::{LoadLimits, LoadSplit};

/// The kind of a request, as in PD's query statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// A point read or a batch of point reads.
    Get,
    /// A range scan or a checksum.
    Scan,
    /// A coprocessor request.
    Coprocessor,
    /// A raw put, batch put or compare-and-swap.
    Put,
    /// A raw delete or batch delete.
    Delete,
    /// A raw range deletion, or one step of a transactional range deletion.
    DeleteRange,
    /// A prewrite.
    Prewrite,
    /// An attempt to acquire pessimistic locks.
    PessimisticLock,
    /// A commit.
    Commit,
    /// A rollback of a transaction or of its pessimistic locks.
    Rollback,
    /// One step of MVCC garbage collection.
    Gc,
}

impl Query {
    /// The number of kinds.
    pub const COUNT: usize = Query::Gc as usize + 1;

    /// Returns whether the request only reads.
    pub fn is_read(self) -> bool {
        matches!(self, Query::Get | Query::Scan | Query::Coprocessor)
    }
}

/// One request that a region has served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Served {
    /// The kind of the request.
    pub query: Query,
    /// The number of keys that the request accessed.
    pub keys: usize,
    /// The size of the keys and values that the request read or proposed.
    pub bytes: usize,
}

/// The total traffic of a region or a store over some interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The size of the keys and values read.
    pub bytes_read: u64,
    /// The number of keys read.
    pub keys_read: u64,
    /// The number of times that reads have waited for the disk.
    pub disk_reads: u64,
    /// The size of the records put and of the keys deleted.
    pub bytes_written: u64,
    /// The number of records put or deleted. A transaction writes several records per user key.
    pub keys_written: u64,
    /// The number of requests, indexed by [`Query`].
    pub queries: [u64; Query::COUNT],
}

impl Traffic {
    /// Returns the number of requests of one kind.
    pub fn count(&self, query: Query) -> u64 {
        self.queries[query as usize]
    }

    /// Returns the number of requests of all kinds.
    pub fn requests(&self) -> u64 {
        self.queries.iter().sum()
    }

    /// Returns the number of bytes read or written.
    pub fn bytes(&self) -> u64 {
        self.bytes_read + self.bytes_written
    }

    fn combine(self, other: Traffic, operation: fn(u64, u64) -> u64) -> Traffic {
        Traffic {
            bytes_read: operation(self.bytes_read, other.bytes_read),
            keys_read: operation(self.keys_read, other.keys_read),
            disk_reads: operation(self.disk_reads, other.disk_reads),
            bytes_written: operation(self.bytes_written, other.bytes_written),
            keys_written: operation(self.keys_written, other.keys_written),
            queries: std::array::from_fn(|at| operation(self.queries[at], other.queries[at])),
        }
    }
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Traffic) {
        *self = self.combine(other, u64::saturating_add);
    }
}

impl Sub for Traffic {
    type Output = Traffic;

    fn sub(self, other: Traffic) -> Traffic {
        self.combine(other, u64::saturating_sub)
    }
}

/// Traffic totals, and the interval that they cover. The interval has whole seconds. If it is
/// empty, the totals are zero and say nothing about the rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficReport {
    /// The totals over the interval.
    pub totals: Traffic,
    /// The length of the interval.
    pub duration_s: u64,
    /// The end of the interval, in Unix seconds.
    pub end_s: u64,
}

impl TrafficReport {
    /// Extends the report backwards by the report that directly precedes it.
    pub fn prepend(&mut self, earlier: &TrafficReport) {
        self.totals += earlier.totals;
        self.duration_s += earlier.duration_s;
    }

    /// Returns the part of a cumulative report that follows `earlier`, an older state of the same
    /// report.
    #[must_use]
    pub fn since(&self, earlier: &TrafficReport) -> TrafficReport {
        let duration_s = self.duration_s.saturating_sub(earlier.duration_s);
        TrafficReport { totals: self.totals - earlier.totals, duration_s, end_s: self.end_s }
    }
}

/// The keys that one sampled request accessed, encoded as in the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) query: Query,
    pub(crate) first: Bytes,
    /// The last key of a scan or a small batch. For other requests, it equals `first`.
    pub(crate) last: Bytes,
    /// The size of the request's keys and values.
    pub(crate) bytes: u64,
}

/// The traffic of a led region since the previous reading.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    pub(crate) region: Arc<Region>,
    /// The term in which this store leads the region.
    pub(crate) term: u64,
    pub(crate) traffic: Traffic,
    pub(crate) samples: Vec<Sample>,
}

/// Returns a pseudo-random function of `number` (the SplitMix64 finalizer).
#[inline]
pub fn scramble(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
