//! Request and response types, independent of protobuf.
//!
//! [`Request`] is used at two levels. The request that the user passes to a call contains user
//! keys. The requests that the call sends to stores contain request keys (see `key_mode.rs`), and
//! each is restricted to one region.

use std::{sync::Arc, time::Duration};

use types::{
    Bytes, Cf, Code, Deadline, KeyRange, Region, RegionError, RequestContext, StoreId, TimeStamp,
};

use crate::{
    Error,
    txn::command::{Command, TxnResponse},
};

/// A key-value pair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pair {
    /// The key.
    pub key: Bytes,
    /// The value. Empty in key-only scans.
    pub value: Bytes,
}

impl Pair {
    /// Creates a pair from copies of `key` and `value`.
    pub fn new(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Pair {
        Pair { key: copy(key), value: copy(value) }
    }
}

/// A key-value pair with its version and its deadline.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionedPair {
    /// The key.
    pub key: Bytes,
    /// The value. Empty in key-only scans.
    pub value: Bytes,
    /// The commit timestamp of the value. It is zero for a transaction's own uncommitted writes, for
    /// raw keys, and if the store does not report it, as in a scan on TiKV.
    pub version: TimeStamp,
    /// When the key expires, or `None` if it never does. For an uncommitted write with a TTL, this
    /// is an estimate. For a raw key, it is always `None`.
    pub deadline: Option<Deadline>,
}

impl VersionedPair {
    pub(crate) fn size(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

impl From<VersionedPair> for Pair {
    fn from(pair: VersionedPair) -> Pair {
        Pair { key: pair.key, value: pair.value }
    }
}

impl From<Pair> for VersionedPair {
    fn from(pair: Pair) -> VersionedPair {
        VersionedPair { key: pair.key, value: pair.value, ..VersionedPair::default() }
    }
}

/// Copies a key or a value that the application may have borrowed.
pub(crate) fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// A raw key-value pair with an optional expiry time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiringPair {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The expiry time in milliseconds since the Unix epoch, or `None` if the pair never expires.
    pub expire_at_ms: Option<u64>,
}

/// The direction of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    /// Ascending key order.
    #[default]
    Forward,
    /// Descending key order.
    Reverse,
}

/// A raw operation or a transactional command.
///
/// TTLs are in whole seconds. A TTL of 0 means that the key never expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reads the value of a key. Returns [`Response::Value`].
    Get {
        /// The column family.
        cf: Cf,
        /// The key to read.
        key: Bytes,
    },
    /// Reads several keys. Returns [`Response::Pairs`] with the keys that exist, in the order
    /// requested.
    BatchGet {
        /// The column family.
        cf: Cf,
        /// The keys to read.
        keys: Vec<Bytes>,
    },
    /// Writes a key. Returns [`Response::Done`].
    Put {
        /// The column family.
        cf: Cf,
        /// The key to write.
        key: Bytes,
        /// The value to write.
        value: Bytes,
        /// The TTL in seconds, or 0 for no expiry.
        ttl_secs: u64,
    },
    /// Writes several keys. If a key appears more than once, its last value wins. The batch is
    /// atomic at most within one region, so a failed batch may be partially written. Returns
    /// [`Response::Done`].
    BatchPut {
        /// The column family.
        cf: Cf,
        /// The pairs to write.
        pairs: Vec<Pair>,
        /// The TTL of all pairs in seconds, or 0 for no expiry.
        ttl_secs: u64,
    },
    /// Deletes a key if it exists. Returns [`Response::Done`].
    Delete {
        /// The column family.
        cf: Cf,
        /// The key to delete.
        key: Bytes,
    },
    /// Deletes several keys. As with [`Request::BatchPut`], a failed batch may be partially
    /// applied. Returns [`Response::Done`].
    BatchDelete {
        /// The column family.
        cf: Cf,
        /// The keys to delete.
        keys: Vec<Bytes>,
    },
    /// Deletes all keys in a range, one region at a time. Returns [`Response::Done`].
    DeleteRange {
        /// The column family.
        cf: Cf,
        /// The key range to delete.
        range: KeyRange,
    },
    /// Scans a range in key order. Each region is read at a different time, so the result is not a
    /// consistent snapshot. Returns [`Response::Pairs`].
    Scan {
        /// The column family.
        cf: Cf,
        /// The key range to scan.
        range: KeyRange,
        /// The maximum number of pairs to return.
        limit: usize,
        /// Whether to omit the values.
        keys_only: bool,
        /// The scan direction.
        direction: Direction,
    },
    /// Atomically writes a key if its current value equals `expected`. Returns
    /// [`Response::Swapped`].
    CompareAndSwap {
        /// The column family.
        cf: Cf,
        /// The key to compare and write.
        key: Bytes,
        /// The expected value, or `None` if the key must not exist.
        expected: Option<Bytes>,
        /// The new value, or `None` to delete the key.
        new: Option<Bytes>,
        /// The TTL of the new value in seconds, or 0 for no expiry.
        ttl_secs: u64,
    },
    /// Reads the remaining TTL of a key. Returns [`Response::Ttl`].
    Ttl {
        /// The column family.
        cf: Cf,
        /// The key to look up.
        key: Bytes,
    },
    /// Computes a checksum of a range in the default column family. Returns [`Response::Checksum`].
    Checksum {
        /// The key range to checksum.
        range: KeyRange,
    },
    /// Runs a transactional command. Returns [`Response::Txn`].
    Txn(Command),
}

/// The effect of executing a request twice. This determines whether the request can be retried
/// after a lost response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The request changes nothing, or its changes are harmless if the outcome is unknown. Always
    /// safe to retry.
    Read,
    /// The request may commit or abort a transaction. A retry changes nothing, regardless of
    /// concurrent writes, and reports the outcome of the first attempt.
    Decides,
    /// A retry changes nothing, unless another client writes the same keys in between.
    Idempotent,
    /// The request must be executed at most once. A retry may have a different effect or a
    /// different response.
    Once,
}

impl Request {
    /// Returns the effect of executing this request twice.
    pub fn effect(&self) -> Effect {
        match self {
            Request::Get { .. }
            | Request::BatchGet { .. }
            | Request::Scan { .. }
            | Request::Ttl { .. }
            | Request::Checksum { .. } => Effect::Read,
            Request::Put { .. }
            | Request::BatchPut { .. }
            | Request::Delete { .. }
            | Request::BatchDelete { .. }
            | Request::DeleteRange { .. } => Effect::Idempotent,
            Request::CompareAndSwap { .. } => Effect::Once,
            Request::Txn(command) => command.effect(),
        }
    }

    /// Returns the operation name used in error messages.
    pub fn name(&self) -> &'static str {
        match self {
            Request::Get { .. } => "get",
            Request::BatchGet { .. } => "batch get",
            Request::Put { .. } => "put",
            Request::BatchPut { .. } => "batch put",
            Request::Delete { .. } => "delete",
            Request::BatchDelete { .. } => "batch delete",
            Request::DeleteRange { .. } => "delete range",
            Request::Scan { .. } => "scan",
            Request::CompareAndSwap { .. } => "compare and swap",
            Request::Ttl { .. } => "get TTL",
            Request::Checksum { .. } => "checksum",
            Request::Txn(command) => command.name(),
        }
    }
}

/// The remaining time to live (TTL) of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeToLive {
    /// The key does not exist.
    NotFound,
    /// The key never expires.
    Forever,
    /// The key expires in this many seconds, rounded up.
    Seconds(u64),
}

impl TimeToLive {
    /// Returns the remaining time of the result of a transactional read at `ts`.
    pub fn of(pair: Option<&VersionedPair>, ts: TimeStamp) -> TimeToLive {
        match pair.map(|pair| pair.deadline) {
            None => TimeToLive::NotFound,
            Some(None) => TimeToLive::Forever,
            Some(Some(deadline)) => TimeToLive::Seconds(ttl_secs(Some(deadline.remaining(ts)))),
        }
    }
}

/// A checksum of a set of key-value pairs. The checksum does not depend on how the pairs are
/// divided into regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The XOR of the CRC-64/XZ of each pair's key and value. Keys are request keys, including any
    /// API V2 prefix.
    pub crc64_xor: u64,
    /// The number of pairs.
    pub pairs: u64,
    /// The total size of the keys and values in bytes.
    pub bytes: u64,
}

/// The response to a successful [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The value of a key, or `None` if the key does not exist.
    Value(Option<Bytes>),
    /// The pairs returned by a batch get or a scan.
    Pairs(Vec<Pair>),
    /// The write succeeded.
    Done,
    /// The result of a compare-and-swap.
    Swapped {
        /// Whether the comparison succeeded and the new value was written.
        swapped: bool,
        /// The value before the operation, or `None` if the key did not exist.
        previous: Option<Bytes>,
    },
    /// The remaining TTL of a key.
    Ttl(TimeToLive),
    /// The checksum of a range.
    Checksum(Checksum),
    /// The response to a transactional command.
    Txn(Box<TxnResponse>),
}

/// The destination of a request: a store and a region on that store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The store ID.
    pub store: StoreId,
    /// The store's address, as `host:port`.
    pub address: Arc<str>,
    /// The request context, with the region ID, region epoch and peer.
    pub context: RequestContext,
}

/// An error response from a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreError {
    /// A region error. The request was not executed, unless the error is `Undetermined`.
    Region(RegionError),
    /// A transient error. The request was not executed and can be retried after a backoff.
    NotNow(String),
    /// The store rejected the request. The error is not retried.
    Refused {
        /// The error code.
        code: Code,
        /// The store's error message.
        message: String,
    },
    /// The response is malformed or does not match the request.
    Nonsense(String),
}

/// A transport failure that left the client without a response from the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No connection could be established, so the store did not receive the request.
    NotSent(String),
    /// The connection broke or the request timed out. The store may have executed the request.
    NoAnswer(String),
}

impl Failure {
    /// Returns a description of the failure.
    pub fn reason(&self) -> &str {
        match self {
            Failure::NotSent(reason) | Failure::NoAnswer(reason) => reason,
        }
    }
}

/// A routing query to the scheduler. Keys are region keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteQuery {
    /// Looks up the region that contains the key (PD's `GetRegion`).
    RegionOf(Bytes),
    /// Looks up the region before the one that contains the key (PD's `GetPrevRegion`).
    RegionBefore(Bytes),
    /// Looks up the address of a store (PD's `GetStore`).
    Store(StoreId),
}

/// The scheduler's response to a [`RouteQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// A region and its leader.
    Region {
        /// The region metadata.
        region: Region,
        /// The leader's store, or `None` if no leader is known.
        leader: Option<StoreId>,
    },
    /// The scheduler has not received a heartbeat for the requested region yet.
    NoRegion,
    /// The address of a store.
    Store {
        /// The store ID.
        store: StoreId,
        /// The store's address, as `host:port`.
        address: String,
    },
    /// The store does not exist or has been removed.
    NoStore(StoreId),
}

/// A store's response or error.
pub type Reply = Result<Response, StoreError>;

/// The result of a [`RouteQuery`].
pub type RouteReply = Result<Route, Error>;

/// Converts a TTL to whole seconds, rounding up. The minimum is one second, so that a very short
/// TTL still expires. Returns 0 (no expiry) only for `None`.
pub fn ttl_secs(ttl: Option<Duration>) -> u64 {
    ttl.map_or(0, |ttl| ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0))
        .max(u64::from(ttl.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_rounds_up_and_never_becomes_zero() {
        assert_eq!(ttl_secs(None), 0);
        assert_eq!(ttl_secs(Some(Duration::ZERO)), 1);
        assert_eq!(ttl_secs(Some(Duration::from_millis(1))), 1);
        assert_eq!(ttl_secs(Some(Duration::from_millis(1001))), 2);
        assert_eq!(ttl_secs(Some(Duration::from_secs(10))), 10);
    }
}
