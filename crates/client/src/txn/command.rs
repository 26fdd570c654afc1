//! Transactional commands and their responses, independent of protobuf.
//!
//! A [`Command`] is one protocol operation on any number of keys. Like a raw request, a command is
//! used at two levels. A state machine issues the command with user keys. A call then splits the
//! command by region, and sends the parts to the stores with request keys.
//!
//! [`TxnResponse`] is used at both levels too. The part of a command that failed with key errors is
//! returned as a new command in [`TxnResponse::left`], so that the caller can resolve the errors
//! and retry only that part.

use types::{Bytes, Code, Deadline, KeyRange, TimeStamp};

use crate::request::{Direction, Effect, VersionedPair};

/// The timestamp of a read, and the locks that the read may ignore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadAt {
    /// The read sees commits at or before this timestamp.
    pub version: TimeStamp,
    /// The start timestamps of transactions that cannot commit at or before `version`. The read
    /// ignores their locks.
    pub resolved: Vec<TimeStamp>,
}

/// The type of a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Writes a value.
    Put,
    /// Deletes the key.
    Delete,
    /// Writes a value, and fails if the key exists.
    Insert,
    /// Locks the key against concurrent writes without changing it.
    Lock,
    /// Checks that the key does not exist, without writing or locking it.
    CheckNotExists,
}

/// A transaction's operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The mutation type.
    pub op: Op,
    /// The key to mutate.
    pub key: Bytes,
    /// The value, for [`Op::Put`] and [`Op::Insert`].
    pub value: Bytes,
    /// When the value expires.
    pub deadline: Option<Deadline>,
    /// Whether a pessimistic lock protects the key. If so, prewrite checks that the lock still
    /// exists. If not, it checks that the key has not been written since the start timestamp.
    pub is_locked: bool,
}

/// The commit protocol to attempt. If the transaction or a store does not allow the requested
/// protocol, the commit falls back from `OnePhase` to `Async`, and then to `TwoPhase`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommitMode {
    /// Two-phase commit (2PC): prewrite all keys, fetch a commit timestamp, then commit the primary
    /// key.
    TwoPhase,
    /// Async commit: the transaction is committed as soon as all keys are prewritten.
    Async,
    /// One-phase commit (1PC): the prewrite itself commits the transaction, if all keys are in one
    /// region.
    #[default]
    OnePhase,
}

/// A prewrite request, which is the first phase of a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prewrite {
    /// The mutations, sorted by key and without duplicate keys.
    pub mutations: Vec<Mutation>,
    /// The primary key, which records the transaction's status.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The timestamp at which the primary key was locked, or zero for an optimistic transaction.
    pub for_update_ts: TimeStamp,
    /// The lock TTL in milliseconds from `start_ts`. After the TTL expires, other clients may
    /// resolve the locks.
    pub ttl_ms: u64,
    /// The number of keys in the whole transaction.
    pub size: u64,
    /// The lower bound for the commit timestamp.
    pub min_commit_ts: TimeStamp,
    /// The highest commit timestamp that a store may choose, or zero for any. A store that needs a
    /// higher one falls back to 2PC.
    pub max_commit_ts: TimeStamp,
    /// The commit protocol to attempt.
    pub mode: CommitMode,
    /// For async commit, all locked keys except the primary. A 1PC request omits them if the
    /// transaction is too large for async commit.
    pub secondaries: Vec<Bytes>,
    /// Whether a store may have received part of this prewrite before.
    pub is_retry: bool,
}

impl Prewrite {
    /// Returns whether a store may use async commit, for which the primary lock must list all keys.
    pub(crate) fn allows_async(&self) -> bool {
        match self.mode {
            CommitMode::TwoPhase => false,
            CommitMode::Async => true,
            CommitMode::OnePhase => self.secondaries.len() as u64 + 1 >= self.size,
        }
    }

    /// Falls back from 1PC, because the transaction needs several requests.
    pub(super) fn give_up_one_phase(&mut self) {
        self.mode = if self.allows_async() { CommitMode::Async } else { CommitMode::TwoPhase };
    }

    /// Returns the index of the mutation whose lock must have exactly `for_update_ts`. If the
    /// primary's lock is lost, a duplicate of its [fair](LockKeys::is_fair) request can lock the key
    /// again, above a version that the transaction has not seen.
    pub(crate) fn constrained_index(&self) -> Option<usize> {
        self.mutations
            .iter()
            .position(|mutation| mutation.is_locked && mutation.key == self.primary)
    }
}

/// A request for pessimistic locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockKeys {
    /// The keys to lock, sorted and without duplicates.
    pub keys: Vec<Bytes>,
    /// Whether to fail if any of the keys exists.
    pub must_not_exist: bool,
    /// Whether to return the keys' values.
    pub wants_values: bool,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The timestamp at which to acquire the locks. A version committed after this timestamp causes
    /// a write conflict.
    pub for_update_ts: TimeStamp,
    /// The lock TTL in milliseconds from `start_ts`. After the TTL expires, other clients may
    /// resolve the locks.
    pub ttl_ms: u64,
    /// Whether this is the transaction's first lock. A transaction that holds no locks cannot be
    /// part of a deadlock.
    pub is_first: bool,
    /// How long the store may wait for another transaction's lock, in milliseconds.
    pub wait_ms: u64,
}

impl LockKeys {
    /// Returns whether the request uses TiKV's fair locking (`WakeUpModeForceLock`). A waiter then
    /// gets the lock and the latest value as soon as the holder commits, without a retry.
    pub(crate) fn is_fair(&self) -> bool {
        self.is_first && matches!(&self.keys[..], [key] if *key == self.primary)
    }
}

/// A request to check a transaction's status at its primary key (TiKV's `CheckTxnStatus`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckStatus {
    /// The primary key of the transaction to check.
    pub primary: Bytes,
    /// The start timestamp of the transaction to check.
    pub lock_ts: TimeStamp,
    /// The reader's timestamp, or zero if the caller is not a reader. The store pushes the checked
    /// transaction's minimum commit timestamp above this timestamp.
    pub caller_ts: TimeStamp,
    /// The current timestamp, used to check lock expiry. With [`TimeStamp::MAX`], the store treats
    /// the lock as expired regardless of its TTL.
    pub current_ts: TimeStamp,
    /// Whether to roll the transaction back if the primary key has no lock or commit record for the
    /// transaction.
    pub rollback_if_unknown: bool,
    /// Whether to treat an async commit lock as a 2PC lock, because the transaction has fallen back
    /// to 2PC.
    pub force_two_phases: bool,
    /// Whether the lock that the caller encountered is a pessimistic lock.
    pub met_pessimistic: bool,
}

/// An operation of the transaction protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Reads one key. Returns [`Reply::Pairs`].
    Get {
        /// The key to read.
        key: Bytes,
        /// The read timestamp and the locks to ignore.
        at: ReadAt,
    },
    /// Reads several keys. Returns [`Reply::Pairs`] with the keys that exist, in key order.
    BatchGet {
        /// The keys to read, sorted and without duplicates.
        keys: Vec<Bytes>,
        /// The read timestamp and the locks to ignore.
        at: ReadAt,
    },
    /// Scans a range, stopping before the first blocking lock. Returns [`Reply::Pairs`].
    Scan {
        /// The key range to scan.
        range: KeyRange,
        /// The maximum number of pairs to return.
        limit: usize,
        /// Whether to omit the values.
        keys_only: bool,
        /// The scan direction.
        direction: Direction,
        /// The read timestamp and the locks to ignore.
        at: ReadAt,
    },
    /// Counts the keys of a range, stopping before the first blocking lock. Returns
    /// [`Reply::Counted`].
    Count {
        /// The key range to count.
        range: KeyRange,
        /// The read timestamp and the locks to ignore.
        at: ReadAt,
    },
    /// Locks keys and writes their values. Returns [`Reply::Prewritten`].
    Prewrite(Prewrite),
    /// Commits prewritten keys. Returns [`Reply::Committed`].
    Commit {
        /// The keys to commit, sorted.
        keys: Vec<Bytes>,
        /// Whether this command is the transaction's commit point. This is true if the command
        /// includes the primary key and the transaction is not committed yet.
        decides: bool,
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The commit timestamp. The writes are visible to reads at or after this timestamp.
        commit_ts: TimeStamp,
    },
    /// Removes the transaction's locks and prevents delayed prewrites from succeeding. Returns
    /// [`Reply::Done`].
    Rollback {
        /// The keys to roll back, sorted.
        keys: Vec<Bytes>,
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
    },
    /// Acquires pessimistic locks. Returns [`Reply::Pairs`]. If values were requested, the reply
    /// contains the locked keys that exist, with their values.
    ///
    /// A transaction's first key may be locked despite a newer version. The reply then comes with a
    /// [`KeyError::Conflict`], whose commit timestamp is the lock's actual `for_update_ts`.
    Lock(LockKeys),
    /// Releases pessimistic locks (TiKV's `PessimisticRollback`). Returns [`Reply::Done`].
    Unlock {
        /// The keys to unlock, sorted.
        keys: Vec<Bytes>,
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// Only locks acquired at or before this timestamp are released.
        for_update_ts: TimeStamp,
    },
    /// Checks the status of a transaction. Returns [`Reply::Status`].
    CheckStatus(CheckStatus),
    /// Checks whether the secondary keys of an async commit are prewritten. A key that is not
    /// prewritten is rolled back, so that a delayed prewrite of that key fails. Returns
    /// [`Reply::Secondaries`].
    CheckSecondaries {
        /// The secondary keys to check, sorted.
        keys: Vec<Bytes>,
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
    },
    /// Commits or rolls back another transaction's locks, according to that transaction's status.
    /// Returns [`Reply::Done`].
    Resolve {
        /// The keys whose locks to resolve, sorted.
        keys: Vec<Bytes>,
        /// The start timestamp of the transaction that holds the locks.
        start_ts: TimeStamp,
        /// The commit timestamp, or zero to roll back.
        commit_ts: TimeStamp,
    },
    /// Extends the TTL of a transaction's primary lock. Returns [`Reply::Done`].
    HeartBeat {
        /// The transaction's primary key.
        primary: Bytes,
        /// The transaction's start timestamp.
        start_ts: TimeStamp,
        /// The new minimum lock TTL, in milliseconds from `start_ts`.
        ttl_ms: u64,
    },
}

impl Command {
    /// Returns the effect of executing this command twice. The effect also determines whether a
    /// lost response leaves the transaction's outcome undetermined.
    pub fn effect(&self) -> Effect {
        match self {
            Command::Prewrite(prewrite) if prewrite.mode != CommitMode::TwoPhase => Effect::Decides,
            Command::Commit { decides: true, .. } => Effect::Decides,
            // The other commands do not affect the transaction's outcome, whether or not they were
            // executed.
            _ => Effect::Read,
        }
    }

    /// Returns whether this is a cleanup command that runs after the transaction has ended. No
    /// caller waits for a cleanup command. If the command is lost, other clients resolve the locks
    /// instead.
    #[cfg(feature = "driver")]
    pub(crate) fn is_cleanup(&self) -> bool {
        match self {
            Command::Commit { decides, .. } => !decides,
            Command::Rollback { .. } | Command::Unlock { .. } => true,
            _ => false,
        }
    }

    /// Returns the command name used in error messages.
    pub fn name(&self) -> &'static str {
        match self {
            Command::Get { .. } => "get",
            Command::BatchGet { .. } => "batch get",
            Command::Scan { .. } => "scan",
            Command::Count { .. } => "count",
            Command::Prewrite(_) => "prewrite",
            Command::Commit { .. } => "commit",
            Command::Rollback { .. } => "rollback",
            Command::Lock(_) => "lock",
            Command::Unlock { .. } => "unlock",
            Command::CheckStatus(_) => "check txn status",
            Command::CheckSecondaries { .. } => "check secondary locks",
            Command::Resolve { .. } => "resolve locks",
            Command::HeartBeat { .. } => "txn heartbeat",
        }
    }
}

/// A transaction's lock on a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lock {
    /// The locked key.
    pub key: Bytes,
    /// The transaction's primary key, which records the transaction's status.
    pub primary: Bytes,
    /// The start timestamp of the transaction that holds the lock.
    pub start_ts: TimeStamp,
    /// The lock TTL in milliseconds from `start_ts`. Zero means that the lock should be resolved
    /// immediately.
    pub ttl_ms: u64,
    /// Whether this is a pessimistic lock that has not been prewritten yet.
    pub is_pessimistic: bool,
    /// The timestamp at which a pessimistic transaction acquired the lock.
    pub for_update_ts: TimeStamp,
    /// The lower bound for the transaction's commit timestamp.
    pub min_commit_ts: TimeStamp,
    /// Whether the transaction uses async commit. An async commit transaction is committed as soon
    /// as all its keys are prewritten.
    pub is_async: bool,
    /// The secondary keys. Set only on the primary lock of an async commit.
    pub secondaries: Vec<Bytes>,
}

/// An error caused by the transactional state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyError {
    /// The key is locked by another transaction.
    Locked(Box<Lock>),
    /// A write conflict: another transaction committed a newer version of the key.
    Conflict {
        /// The conflicting key.
        key: Bytes,
        /// The commit timestamp of the conflicting write, or zero if this transaction was itself
        /// rolled back.
        commit_ts: TimeStamp,
    },
    /// A key that must not exist already exists.
    Exists {
        /// The existing key.
        key: Bytes,
    },
    /// Waiting for the lock would cause a deadlock.
    Deadlock {
        /// The key that could not be locked.
        key: Bytes,
        /// The start timestamp of the transaction that holds the lock.
        lock_ts: TimeStamp,
    },
    /// The commit timestamp is too low, because a reader pushed the minimum commit timestamp
    /// (TiKV's `CommitTsExpired`).
    CommitTooEarly {
        /// The lowest commit timestamp that the store accepts.
        min_commit_ts: TimeStamp,
    },
    /// The primary key has no record of the transaction (TiKV's `TxnNotFound`).
    Unknown,
    /// The lock to commit does not exist (TiKV's `TxnLockNotFound`).
    LockNotFound {
        /// The key whose lock is missing.
        key: Bytes,
    },
    /// The checked key is not the transaction's primary key (TiKV's `PrimaryMismatch`).
    NotPrimary,
    /// The store aborted the transaction for the given reason.
    Aborted(String),
    /// The store rejected the command, for a reason other than a conflict.
    Refused {
        /// The error code.
        code: Code,
        /// The store's error message.
        message: String,
    },
}

/// The action that a store took while checking a transaction's status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Action {
    /// The store took no action, or rolled the transaction back.
    #[default]
    None,
    /// The store pushed the transaction's minimum commit timestamp above the reader's timestamp.
    Pushed,
    /// The primary's pessimistic lock was removed or did not exist. The transaction is neither
    /// committed nor rolled back.
    Undecided,
}

/// The number of keys in a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// The number of keys.
    pub keys: u64,
    /// The earliest deadline among the keys.
    pub deadline: Option<Deadline>,
}

impl Count {
    /// Adds the count of another range.
    pub(crate) fn add(&mut self, other: Count) {
        self.keys = self.keys.saturating_add(other.keys);
        self.deadline = self.deadline.into_iter().chain(other.deadline).min();
    }
}

/// The result data of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The command was rejected with key errors, and there is no result data.
    Refused,
    /// The key-value pairs that were read.
    Pairs(Vec<VersionedPair>),
    /// The keys that were counted.
    Counted(Count),
    /// The prewrite succeeded.
    Prewritten {
        /// The minimum commit timestamp of an async commit, or zero if the transaction must use
        /// 2PC.
        min_commit_ts: TimeStamp,
        /// The commit timestamp if the transaction was committed with 1PC, or zero if it was not.
        one_phase_ts: TimeStamp,
    },
    /// The keys were committed at this timestamp.
    Committed(TimeStamp),
    /// The command succeeded and returns no data.
    Done,
    /// The status of a transaction. If both `ttl_ms` and `commit_ts` are zero, the transaction is
    /// rolled back, unless `action` is [`Action::Undecided`].
    Status {
        /// If the transaction is in progress, its lock TTL in milliseconds from the start
        /// timestamp.
        ttl_ms: u64,
        /// If the transaction is committed, its commit timestamp.
        commit_ts: TimeStamp,
        /// The action that the store took.
        action: Action,
        /// If the transaction is in progress, its primary lock.
        lock: Option<Box<Lock>>,
    },
    /// The state of an async commit's secondary keys.
    Secondaries {
        /// The locks that were found. If there are fewer locks than keys and `commit_ts` is zero,
        /// some keys were not prewritten and never will be.
        locks: Vec<Lock>,
        /// If the transaction is committed, its commit timestamp.
        commit_ts: TimeStamp,
    },
}

/// The response to a [`Command`], either from one store or merged across regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResponse {
    /// The result of the part that succeeded.
    pub reply: Reply,
    /// The key errors of the part that failed.
    pub errors: Vec<KeyError>,
    /// The part of the command that failed and must be retried. Set by the client, not by stores.
    pub left: Option<Box<Command>>,
}

impl TxnResponse {
    /// Creates a successful response.
    pub fn ok(reply: Reply) -> TxnResponse {
        TxnResponse { reply, errors: Vec::new(), left: None }
    }

    /// Creates a response for a command that was rejected with key errors.
    pub fn rejected(errors: Vec<KeyError>) -> TxnResponse {
        TxnResponse { reply: Reply::Refused, errors, left: None }
    }
}
