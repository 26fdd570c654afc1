//! The reasons for which an etcd request is rejected.

use super::limits::{
    KEY_BYTES_MAX, LEASES_MAX, RESPONSE_BYTES_MAX, STREAM_WATCHERS_MAX, TXN_OPS_MAX, VISITS_MAX,
};

/// Why an etcd request was rejected. Texts that start with `etcdserver:` or `mvcc:` are etcd's.
/// Clients compare them literally, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// An operation has an empty key.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A put wants to keep the value or lease of a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A branch has too many operations.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A branch puts a key that it also puts or deletes in another operation.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The keys and values of the request are too large.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// The revision is no longer in the history.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The write would exceed the total size limit.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// The lease does not exist, or belongs to another tenant.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The lease ID is in use.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The requested TTL is too long.
    #[error("etcdserver: too large lease TTL")]
    TtlTooLarge,
    /// A watcher's range contains no keys.
    #[error("mvcc: watcher range is empty")]
    EmptyWatchRange,
    /// The watcher ID is in use on the stream.
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateWatchId,
    /// A key is too large.
    #[error("key of {bytes} bytes is too large: the limit is {KEY_BYTES_MAX} bytes")]
    KeyTooLarge {
        /// The size of the key.
        bytes: usize,
    },
    /// The nested transactions have too many operations in total.
    #[error("txn has more than {TXN_OPS_MAX} nested comparisons and operations: split it")]
    TooManyNestedOps,
    /// The response would be too large.
    #[error("response exceeds {RESPONSE_BYTES_MAX} bytes: set a limit, or read fewer ranges")]
    ResponseTooLarge,
    /// The request would block the scheduler for too long.
    #[error("request visits more than {VISITS_MAX} keys and events: use fewer or smaller ranges")]
    TooExpensive,
    /// No more leases can be granted.
    #[error("cannot grant more than {LEASES_MAX} leases: revoke unused ones, or share one")]
    TooManyLeases,
    /// No more watchers fit on the stream.
    #[error("cannot create more than {STREAM_WATCHERS_MAX} watchers on a stream: watch a prefix")]
    TooManyWatchers,
    /// The request treats the view of the txn safe point as a stored key.
    #[error(
        "saved_safe_point is a view of the txn safe point: it supports only reads, comparisons and \
         a Put outside a Txn"
    )]
    SafePointView,
    /// No store has joined yet.
    #[error("cannot write etcd keys or leases: cluster is not bootstrapped; start a store")]
    NotBootstrapped,
}
