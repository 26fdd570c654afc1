//! Errors returned by commands and reads.
//!
//! A [`KeyError`] describes the state of a key. It is sent to the client in the response, and the
//! client acts on it. All other errors indicate a problem with the store. Errors hold user keys in
//! unencoded form.

use types::{Bytes, Cf, TimeStamp, codec::DecodeError, key};

use crate::{
    layout::Key,
    lock::{Lock, LockKind},
};

/// The result of a command or a read.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a command or a read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The storage engine returned an error.
    #[error(transparent)]
    Engine(#[from] engine::Error),
    /// A stored record cannot be decoded.
    #[error("corrupt record in column family {cf} at key {}: {source}", key::display(key))]
    Corrupt {
        /// The column family that contains the record.
        cf: Cf,
        /// The key of the record, as stored in the engine.
        key: Bytes,
        /// The decoding error.
        source: DecodeError,
    },
    /// A put refers to a value that is missing from the `default` column family.
    #[error("missing value for key {} written by transaction {start_ts}", key::display(key))]
    ValueMissing {
        /// The user key.
        key: Bytes,
        /// The start timestamp of the transaction that wrote the value.
        start_ts: TimeStamp,
    },
    /// A read at `TimeStamp::MAX` cannot tell whether a deadline has passed. The caller must
    /// [repeat](crate::Read::repeated_at) the read at a current timestamp.
    #[error("cannot read a key with a deadline at the maximum timestamp")]
    NeedsTimestamp,
    /// The request failed because of the state of a key, such as a lock or a write conflict.
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// The description of a lock that is sent to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockInfo {
    /// The locked user key.
    pub key: Bytes,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The transaction's start timestamp (`lock_version` on the wire).
    pub start_ts: TimeStamp,
    /// The lock's TTL in milliseconds. Zero tells the client to resolve the lock immediately.
    pub ttl: u64,
    /// The operation that the transaction intends to perform on the key.
    pub kind: LockKind,
    /// The approximate number of keys in the transaction.
    pub txn_size: u64,
    /// The timestamp at which a pessimistic transaction locked the key. Zero for optimistic
    /// transactions.
    pub for_update_ts: TimeStamp,
    /// The lowest timestamp at which the transaction may commit.
    pub min_commit_ts: TimeStamp,
    /// True if the transaction uses async commit.
    pub use_async_commit: bool,
    /// The transaction's secondary keys. Set only on the primary lock of an async-commit
    /// transaction.
    pub secondaries: Vec<Bytes>,
    /// How long the lock is known to have been unchanged, in milliseconds. Zero if unknown.
    pub unchanged_ms: u64,
}

impl LockInfo {
    /// Returns the total length of the keys in this lock, which approximates its size in a
    /// response.
    pub(crate) fn size(&self) -> usize {
        let secondaries: usize = self.secondaries.iter().map(Bytes::len).sum();
        self.key.len() + self.primary.len() + secondaries
    }
}

/// The cause of a write conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConflictReason {
    /// An optimistic prewrite found a version newer than its `start_ts`.
    Optimistic,
    /// A pessimistic lock request found a version newer than its `for_update_ts`.
    PessimisticRetry,
    /// The transaction has already been rolled back.
    SelfRolledBack,
    /// A read with `RcCheckTs` isolation found a newer version or a lock.
    RcCheckTs,
    /// A uniqueness check that was deferred to the prewrite found a newer version.
    LazyUniquenessCheck,
    /// A pessimistic transaction prewrote a key that it had not locked, and the key has a newer
    /// version.
    NotLockedKeyConflict,
}

/// A client's assertion about whether a key existed before the transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Assertion {
    /// No assertion.
    #[default]
    None,
    /// The key must exist.
    Exist,
    /// The key must not exist.
    NotExist,
}

/// An edge in the wait-for graph.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitFor {
    /// The start timestamp of the waiting transaction.
    pub start_ts: TimeStamp,
    /// The start timestamp of the transaction that holds the lock.
    pub wait_for_ts: TimeStamp,
    /// The user key that the waiting transaction wants to lock.
    pub key: Bytes,
    /// The resource group tag of the waiting request. TiDB uses the tag to identify the SQL
    /// statement.
    pub tag: Bytes,
}

/// An error caused by the state of a key, which is reported to the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// Another transaction has locked the key. The client either waits or resolves the lock.
    #[error("key {} is locked by transaction {}", key::display(&.0.key), .0.start_ts)]
    Locked(Box<LockInfo>),
    /// The key has a shared lock that the request cannot join. The client either waits or resolves
    /// the locks of the holders.
    #[error("key {} has a shared lock with {} holders", key::display(key), holders.len())]
    SharedLocked {
        /// The user key.
        key: Bytes,
        /// The locks of all holders, oldest first. The list is never empty.
        holders: Vec<LockInfo>,
        /// True if the lock admits no new holders, because an exclusive request has waited for it.
        is_closed: bool,
    },
    /// Another transaction wrote the key after this transaction took its snapshot. The client must
    /// retry.
    #[error(
        "transaction {start_ts} conflicts with transaction {conflict_start_ts} on key {} \
         (conflict_commit_ts {conflict_commit_ts}, reason {reason:?})",
        key::display(key)
    )]
    WriteConflict {
        /// The start timestamp of the failed transaction.
        start_ts: TimeStamp,
        /// The start timestamp of the conflicting transaction.
        conflict_start_ts: TimeStamp,
        /// The commit timestamp of the conflicting transaction, or zero if it is not known to have
        /// committed.
        conflict_commit_ts: TimeStamp,
        /// The user key on which the conflict occurred.
        key: Bytes,
        /// The primary key of the failed transaction.
        primary: Bytes,
        /// The cause of the conflict.
        reason: ConflictReason,
    },
    /// The request requires the key to be absent, but the key exists.
    #[error("key {} already exists", key::display(key))]
    AlreadyExist {
        /// The user key.
        key: Bytes,
    },
    /// Waiting for the lock would cause a deadlock.
    #[error(
        "deadlock detected while waiting for transaction {lock_ts} on key {}",
        key::display(lock_key)
    )]
    Deadlock {
        /// The start timestamp of the transaction that holds the lock.
        lock_ts: TimeStamp,
        /// The user key that the request tried to lock.
        lock_key: Bytes,
        /// The hash of the key on which the cycle closes. The requesting transaction holds that
        /// key's lock, and another transaction in the cycle is waiting for it.
        deadlock_key_hash: u64,
        /// The edges of the wait-for cycle.
        wait_chain: Vec<WaitFor>,
    },
    /// The commit timestamp is below the lock's `min_commit_ts`, because a reader has pushed
    /// `min_commit_ts` forward. The client must retry with a later timestamp.
    #[error(
        "cannot commit key {} at {attempted_commit_ts}: min_commit_ts is {min_commit_ts}",
        key::display(key)
    )]
    CommitTsExpired {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The rejected commit timestamp.
        attempted_commit_ts: TimeStamp,
        /// The user key. It must be the complete, unencoded key, because clients compare it with
        /// their primary key.
        key: Bytes,
        /// The lowest timestamp at which the transaction may commit.
        min_commit_ts: TimeStamp,
    },
    /// The key has neither a lock nor a write record of the transaction.
    #[error("transaction {start_ts} not found at primary key {}", key::display(primary))]
    TxnNotFound {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The primary key that was checked.
        primary: Bytes,
    },
    /// A commit did not find the transaction's lock on the key. Sent to clients as a `retryable`
    /// error.
    #[error("cannot commit key {}: lock of transaction {start_ts} not found", key::display(key))]
    TxnLockNotFound {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The user key.
        key: Bytes,
    },
    /// The commit timestamp computed by the store exceeds the request's `max_commit_ts`.
    #[error("min_commit_ts {min_commit_ts} of transaction {start_ts} exceeds max_commit_ts")]
    CommitTsTooLarge {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The lowest timestamp at which the transaction could commit.
        min_commit_ts: TimeStamp,
    },
    /// The client's assertion about the existence of a key is false.
    #[error(
        "assertion {assertion:?} of transaction {start_ts} failed on key {}",
        key::display(key)
    )]
    AssertionFailed {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The user key.
        key: Bytes,
        /// The assertion that failed.
        assertion: Assertion,
        /// The start timestamp of the key's latest put or delete, or zero if there is none.
        existing_start_ts: TimeStamp,
        /// The commit timestamp of the key's latest put or delete, or zero if there is none.
        existing_commit_ts: TimeStamp,
    },
    /// A status check was sent to a key that is not the transaction's primary.
    #[error("key {} is not the primary of transaction {}", key::display(&.0.key), .0.start_ts)]
    PrimaryMismatch(Box<LockInfo>),
    /// The pessimistic lock that a prewrite relies on is missing. Sent to clients as an `abort`
    /// error.
    #[error("pessimistic lock of transaction {start_ts} not found on key {}", key::display(key))]
    PessimisticLockNotFound {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The user key.
        key: Bytes,
    },
    /// A transaction requested a pessimistic lock after it was rolled back. Sent to clients as an
    /// `abort` error.
    #[error("transaction {start_ts} was already rolled back on key {}", key::display(key))]
    PessimisticLockRolledBack {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The user key.
        key: Bytes,
    },
    /// The transaction is already committed, so it cannot be rolled back or lock the key again.
    /// Sent to clients as an `abort` error.
    #[error(
        "transaction {start_ts} was already committed at {commit_ts} on key {}",
        key::display(key)
    )]
    Committed {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The transaction's commit timestamp.
        commit_ts: TimeStamp,
        /// The user key.
        key: Bytes,
    },
    /// The transaction is already rolled back, so it cannot be committed. Sent to clients as an
    /// `abort` error.
    #[error("transaction {start_ts} was already rolled back on key {}", key::display(key))]
    RolledBack {
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The user key.
        key: Bytes,
    },
    /// GC may have removed versions that the request needs. Sent to clients as an `abort` error,
    /// using the wording that TiKV clients recognise.
    #[error(
        "GC life time is shorter than transaction duration: {ts} is below the GC safe point \
         {safe_point}"
    )]
    BelowSafePoint {
        /// The request's start timestamp or read timestamp.
        ts: TimeStamp,
        /// The GC safe point. Versions below it may have been removed.
        safe_point: TimeStamp,
    },
    /// The request's timestamp is ahead of the TSO, which cannot have allocated it yet. Sent to
    /// clients as an `abort` error.
    #[error(
        "timestamp {ts} is in the future: the TSO has only reached {limit}; use a timestamp from \
         the scheduler, or correct the client's clock"
    )]
    InTheFuture {
        /// The rejected timestamp.
        ts: TimeStamp,
        /// The highest timestamp that the store has received from the TSO.
        limit: TimeStamp,
    },
    /// The request is invalid. Sent to clients as an `abort` error.
    #[error("{0}")]
    InvalidRequest(String),
}

impl KeyError {
    /// Returns the approximate size of the error in a response. Only locks are counted, because a
    /// lock can list many long keys.
    pub(crate) fn size(&self) -> usize {
        self.blocking_locks().iter().map(LockInfo::size).sum()
    }

    /// Returns the locks that blocked the request, or nothing if the error has another cause.
    pub fn blocking_locks(&self) -> &[LockInfo] {
        match self {
            KeyError::Locked(lock) => std::slice::from_ref(lock),
            KeyError::SharedLocked { holders, .. } => holders,
            _ => &[],
        }
    }

    /// Creates the error for a request that is blocked by `lock`, which is exclusive or shared.
    pub(crate) fn blocked_by(key: &Key, lock: Lock) -> KeyError {
        let key = key.user().clone();
        let Some(is_closed) = lock.sharing.as_ref().map(|sharing| sharing.is_closed) else {
            return KeyError::locked(lock.into_info(key));
        };
        let holders = lock.into_holders().map(|holder| holder.into_info(key.clone())).collect();
        KeyError::SharedLocked { key, holders, is_closed }
    }

    /// Creates a [`KeyError::Locked`] error.
    pub(crate) fn locked(info: LockInfo) -> KeyError {
        KeyError::Locked(Box::new(info))
    }
}
