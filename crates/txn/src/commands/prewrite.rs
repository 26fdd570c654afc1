//! The Prewrite command, which is the first phase of 2PC. With async commit and 1PC, it is the only
//! phase that the client waits for.
//!
//! This file has the request, and the loop over its keys. The modules handle one key:
//!
//! | module | responsibility |
//! |---|---|
//! | `classic` | Percolator's prewrite, which can be read alone |
//! | `constraints` | inserts and assertions |
//! | `fast_commit` | async commit and 1PC |
//! | `pessimistic` | keys that were checked before the prewrite |
//! | `repeat` | retries, and later flushes of a [`pipelined`](crate::pipelined) transaction |

mod classic;
mod constraints;
mod fast_commit;
mod pessimistic;
mod repeat;

use std::{collections::BTreeMap, num::NonZeroU64};

use engine::Snapshot;
use types::{Bytes, Deadline, TimeStamp, key, marks::mutant};

use super::{Command, Outcome};
use crate::{
    Concurrency,
    changes::Changes,
    error::{Assertion, ConflictReason, Error, KeyError, Result},
    layout::Key,
    lock::{Lock, LockKind},
    reader::Reader,
};

/// A prewrite stops collecting conflicting locks once their total size exceeds this many bytes. The
/// client resolves the reported locks and retries.
const LOCKED_BYTES_MAX: usize = 1 << 20;

/// The operation that a mutation performs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MutationOp {
    /// Writes a value.
    #[default]
    Put,
    /// Deletes the key.
    Del,
    /// Locks the key against concurrent writes without changing it.
    Lock,
    /// Writes a value, and fails if the key already exists.
    Insert,
    /// Writes nothing, but fails if the key exists.
    CheckNotExists,
}

impl MutationOp {
    /// Returns the kind of lock that the operation writes, if any.
    fn lock_kind(self) -> Option<LockKind> {
        match self {
            MutationOp::Put | MutationOp::Insert => Some(LockKind::Put),
            MutationOp::Del => Some(LockKind::Delete),
            MutationOp::Lock => Some(LockKind::Lock),
            MutationOp::CheckNotExists => None,
        }
    }
}

/// How the prewrite of a pessimistic transaction checks a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PessimisticAction {
    /// The key has no pessimistic lock and does not need one.
    #[default]
    Skip,
    /// The transaction's pessimistic lock must be present on the key.
    DoPessimisticCheck,
    /// The key has no pessimistic lock, and must not have been written since `start_ts`.
    DoConstraintCheck,
}

/// Controls which client assertions are checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AssertionLevel {
    /// Checks no assertions.
    #[default]
    Off,
    /// Checks assertions only on keys whose newest record the prewrite reads anyway: those with a
    /// write conflict check, and those whose pessimistic lock was lost.
    Fast,
    /// Checks all assertions.
    Strict,
}

/// A transaction's operation on one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mutation {
    /// The operation to perform.
    pub op: MutationOp,
    /// The user key.
    pub key: Bytes,
    /// The value, for [`MutationOp::Put`] and [`MutationOp::Insert`].
    pub value: Bytes,
    /// The value's deadline. The commit does not depend on it: a client that wants to commit below
    /// a deadline sets [`Prewrite::max_commit_ts`], and checks its own commit timestamp.
    pub deadline: Option<Deadline>,
    /// The client's assertion about whether the key exists.
    pub assertion: Assertion,
    /// The check to perform if the transaction is pessimistic.
    pub pessimistic: PessimisticAction,
}

/// Locks the keys of a transaction and stages their new values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prewrite {
    /// The mutations. If a key appears more than once, its last mutation wins.
    pub mutations: Vec<Mutation>,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The locks' TTL, in milliseconds after `start_ts`. Once the TTL expires, other clients may
    /// roll the transaction back.
    pub lock_ttl: u64,
    /// The approximate number of keys in the transaction.
    pub txn_size: u64,
    /// The timestamp at which a pessimistic transaction locked its keys. Zero for optimistic
    /// transactions.
    pub for_update_ts: TimeStamp,
    /// The lowest timestamp at which the transaction may commit, or zero if there is no bound.
    pub min_commit_ts: TimeStamp,
    /// The highest commit timestamp that the store may choose, or zero if there is no bound.
    pub max_commit_ts: TimeStamp,
    /// Requests async commit. A non-empty `secondaries` list does not imply async commit, because
    /// some clients always send the list.
    pub use_async_commit: bool,
    /// Requests one-phase commit. The mutations must cover the whole transaction.
    pub try_one_pc: bool,
    /// All keys except the primary. They are used only for async commit, and only in the request
    /// that prewrites the primary.
    pub secondaries: Vec<Bytes>,
    /// Controls which assertions are checked.
    pub assertion_level: AssertionLevel,
    /// True if the client may have sent this request before.
    pub is_retry: bool,
    /// Constraints on the transaction's pessimistic locks. Each pair holds a mutation index and the
    /// exact `for_update_ts` that the lock on that mutation's key must have.
    pub for_update_ts_constraints: Vec<(usize, TimeStamp)>,
    /// Skips the write conflict check of an optimistic transaction. The client guarantees that
    /// there are no newer versions.
    pub skip_constraint_check: bool,
    /// The generation of a flush, or zero for an ordinary prewrite. Set it with
    /// [`into_flush`](Prewrite::into_flush).
    pub generation: u64,
}

impl Prewrite {
    /// Converts the request to a flush of a pipelined transaction, which is optimistic and uses
    /// 2PC.
    #[must_use]
    pub fn into_flush(self, generation: NonZeroU64) -> Prewrite {
        let Prewrite { mutations, primary, start_ts, lock_ttl, assertion_level, .. } = self;
        Prewrite {
            generation: generation.get(),
            // Readers can push only a lock that has a `min_commit_ts`.
            min_commit_ts: self.min_commit_ts.max(TimeStamp(start_ts.0.saturating_add(1))),
            // The size is unknown. A large size makes clients resolve whole regions.
            txn_size: u64::MAX,
            mutations,
            primary,
            start_ts,
            lock_ttl,
            assertion_level,
            ..Prewrite::default()
        }
    }

    fn is_pessimistic(&self) -> bool {
        self.for_update_ts != TimeStamp::ZERO
    }

    /// Returns the timestamp at which inserts and assertions check deadlines.
    fn read_ts(&self) -> TimeStamp {
        self.start_ts.max(self.for_update_ts)
    }

    /// Builds a write conflict error. `winner` holds the start and commit timestamps of the
    /// conflicting transaction.
    fn conflict(
        &self,
        key: &Key,
        winner: (TimeStamp, TimeStamp),
        reason: ConflictReason,
    ) -> KeyError {
        KeyError::WriteConflict {
            start_ts: self.start_ts,
            conflict_start_ts: winner.0,
            conflict_commit_ts: winner.1,
            key: key.user().clone(),
            primary: self.primary.clone(),
            reason,
        }
    }
}

/// The response to [`Prewrite`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrewriteResponse {
    /// Either the conflicting locks or a single other error. Empty on success. Nothing is written
    /// if there is an error.
    pub errors: Vec<KeyError>,
    /// For async commit, the lowest timestamp at which the transaction may commit. Zero means that
    /// the transaction falls back to 2PC.
    pub min_commit_ts: TimeStamp,
    /// For 1PC, the timestamp at which the transaction committed. Zero means that the transaction
    /// falls back to 2PC.
    pub one_pc_commit_ts: TimeStamp,
    /// The encoded keys of the prewrite's in-memory locks. The locks stay in [`Concurrency`] until
    /// the proposal has been applied or has failed.
    pub memory_locks: Vec<Bytes>,
}

impl Command for Prewrite {
    type Response = PrewriteResponse;

    fn keys(&self) -> Vec<Bytes> {
        self.mutations.iter().map(|mutation| mutation.key.clone()).collect()
    }

    /// The estimate includes one copy of the primary key per lock, because the primary key can be
    /// long.
    fn bytes(&self) -> usize {
        let lock = Lock::new(LockKind::Put, self.primary.clone(), self.start_ts, self.lock_ttl);
        let lock = Lock { generation: self.generation, ..lock }.holder_len();
        let locks =
            self.mutations.iter().filter(|mutation| mutation.op != MutationOp::CheckNotExists);
        let size = |mutation: &Mutation| {
            let deadline = mutation.deadline.map_or(0, |_| size_of::<u64>());
            key::encoded_len(mutation.key.len()) + lock + deadline + mutation.value.len()
        };
        locks.map(size).sum()
    }

    /// A prewrite that only deletes or locks keys does not count as adding data. It adds locks, but
    /// ultimately frees more space than it uses.
    fn adds_data(&self) -> bool {
        self.mutations
            .iter()
            .any(|mutation| matches!(mutation.op, MutationOp::Put | MutationOp::Insert))
    }

    /// Checking that a key does not exist counts as a read at `start_ts`.
    fn raises_max_ts(&self) -> Option<TimeStamp> {
        let reads = |op| matches!(op, MutationOp::Insert | MutationOp::CheckNotExists);
        let is_read = self.mutations.iter().any(|mutation| reads(mutation.op));
        if is_read { super::highest_ts(&[self.start_ts]) } else { None }
    }

    fn start_ts_to_check(&self) -> Option<TimeStamp> {
        Some(self.start_ts)
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        super::highest_persisted_ts([self.start_ts, self.for_update_ts, self.min_commit_ts])
    }

    fn needs_max_ts(&self) -> bool {
        self.use_async_commit || self.try_one_pc
    }

    fn memory_lock_keys(response: &PrewriteResponse) -> &[Bytes] {
        &response.memory_locks
    }

    fn run(
        &self,
        snapshot: &dyn Snapshot,
        concurrency: &Concurrency,
    ) -> Result<Outcome<PrewriteResponse>> {
        let requested_mode = match (self.try_one_pc, self.use_async_commit) {
            (true, _) => Mode::OnePhase,
            (false, true) => Mode::Async,
            (false, false) => Mode::TwoPhase,
        };

        for mode in [requested_mode, Mode::TwoPhase] {
            let mut attempt = Attempt::new(self, mode, snapshot, concurrency);
            let outcome = attempt.run();
            let Attempt { changes, memory_lock_keys, commit_ts, locked, .. } = attempt;
            if matches!(outcome, Ok(AttemptOutcome::Prewritten)) && locked.is_empty() {
                let response =
                    PrewriteResponse { memory_locks: memory_lock_keys, ..mode.response(commit_ts) };
                return Ok(Outcome::new(changes, response));
            }

            // The attempt writes nothing, so its in-memory locks must not block readers.
            concurrency.release(&memory_lock_keys);
            let failed = |errors| PrewriteResponse { errors, ..PrewriteResponse::default() };
            let response = match outcome {
                Ok(AttemptOutcome::FallBack) => continue,
                Ok(AttemptOutcome::Prewritten) => failed(locked),
                Ok(AttemptOutcome::Committed(commit_ts)) => requested_mode.response(commit_ts),
                Err(Error::Key(error)) => failed(vec![error]),
                Err(error) => return Err(error),
            };
            return Ok(Outcome::new(Changes::new(), response));
        }

        unreachable!("a 2PC prewrite needs no commit timestamp and cannot fall back")
    }
}

/// The commit protocol that an attempt uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    TwoPhase,
    Async,
    OnePhase,
}

impl Mode {
    /// Returns a successful response that reports `commit_ts` in this protocol's field.
    fn response(self, commit_ts: TimeStamp) -> PrewriteResponse {
        let mut response = PrewriteResponse::default();
        match self {
            Mode::TwoPhase => {}
            Mode::Async => response.min_commit_ts = commit_ts,
            Mode::OnePhase => response.one_pc_commit_ts = commit_ts,
        }
        response
    }
}

/// The outcome of an attempt.
enum AttemptOutcome {
    /// The attempt ran to completion, although it may have found conflicting locks.
    Prewritten,
    /// The commit timestamp would exceed `max_commit_ts`, or an earlier request already fell back.
    /// This request must fall back to 2PC.
    FallBack,
    /// The transaction has already committed, and this request is a retry.
    Committed(TimeStamp),
}

/// The state of one pass over the mutations.
struct Attempt<'a> {
    request: &'a Prewrite,
    mode: Mode,
    reader: Reader<'a>,
    concurrency: &'a Concurrency,
    changes: Changes,
    /// The conflicting locks of other transactions. `locked_bytes` is their total size.
    locked: Vec<KeyError>,
    locked_bytes: usize,
    /// The first failed assertion.
    assertion: Option<KeyError>,
    /// The encoded keys of the locks that were inserted into the in-memory lock table.
    memory_lock_keys: Vec<Bytes>,
    /// The highest `min_commit_ts` chosen so far.
    commit_ts: TimeStamp,
    /// The keys to commit with 1PC. Each entry has the key, its lock, and whether a pessimistic
    /// lock must be removed.
    one_phase: Vec<(Key, Lock, bool)>,
    /// Whether those keys share one in-memory lock.
    is_batch: bool,
}

impl<'a> Attempt<'a> {
    fn new(
        request: &'a Prewrite,
        mode: Mode,
        snapshot: &'a dyn Snapshot,
        concurrency: &'a Concurrency,
    ) -> Attempt<'a> {
        Attempt {
            request,
            mode,
            reader: Reader::new(snapshot),
            concurrency,
            changes: Changes::new(),
            locked: Vec::new(),
            locked_bytes: 0,
            assertion: None,
            memory_lock_keys: Vec::new(),
            commit_ts: TimeStamp::ZERO,
            one_phase: Vec::new(),
            is_batch: false,
        }
    }

    fn run(&mut self) -> Result<AttemptOutcome> {
        let mutations = &self.request.mutations;
        // Clients usually send sorted keys, which cannot repeat.
        let mut last_index = BTreeMap::new();
        if !mutations.is_sorted_by(|a, b| a.key < b.key) {
            last_index.extend(mutations.iter().map(|mutation| &mutation.key).zip(0..));
        }

        self.is_batch = last_index.is_empty() && self.may_share_memory_lock();

        let keys: Vec<Key> = Key::each(mutations.iter().map(|mutation| &mutation.key)).collect();
        if !self.request.is_pessimistic() {
            self.reader.prefetch(&keys);
        }

        for (index, (mutation, key)) in mutations.iter().zip(&keys).enumerate() {
            // If a key appears more than once, its last mutation wins.
            if last_index.get(&mutation.key).is_some_and(|last: &usize| *last != index) {
                continue;
            }

            let error = match self.prewrite(index, mutation, key) {
                Ok(()) => continue,
                Err(Error::Key(error)) => error,
                Err(error) => return Err(error),
            };

            if self.may_be_already_committed(&error)
                && !mutant!("txn_retry_commits_again")
                && let Some(at) = self.reader.txn_record(key, self.request.start_ts)?.commit_ts()
            {
                return Ok(AttemptOutcome::Committed(at));
            }

            match error {
                KeyError::CommitTsTooLarge { .. } => return Ok(AttemptOutcome::FallBack),
                KeyError::Locked(_) | KeyError::SharedLocked { .. } => {
                    self.locked_bytes += error.size();
                    self.locked.push(error);
                    if self.locked_bytes > LOCKED_BYTES_MAX {
                        break;
                    }
                }
                // A failed assertion suggests data corruption. Report it only if no later key fails
                // with a conflict, because the conflict may be the real cause.
                KeyError::AssertionFailed { .. } => {
                    self.assertion.get_or_insert(error);
                }
                error => return Err(error.into()),
            }
        }

        if let Some(error) = self.assertion.take() {
            return Err(error.into());
        }

        if self.is_batch {
            if !self.locked.is_empty() {
                return Ok(AttemptOutcome::Prewritten);
            }
            if self.publish_batch().is_none() {
                return Ok(AttemptOutcome::FallBack);
            }
        }

        if self.mode != Mode::TwoPhase && self.commit_ts == TimeStamp::ZERO {
            // The request has no keys to lock, but the transaction must still commit above all
            // earlier reads.
            let max_ts = self.concurrency.max_ts();
            self.commit_ts = self.earliest_commit_ts(max_ts, TimeStamp::ZERO, TimeStamp::ZERO);
            if self.exceeds_max_commit_ts(self.commit_ts) {
                return Ok(AttemptOutcome::FallBack);
            }
        }

        let one_phase = std::mem::take(&mut self.one_phase);
        for (key, lock, was_locked) in one_phase {
            self.commit_one_phase(&key, lock, was_locked);
        }
        Ok(AttemptOutcome::Prewritten)
    }

    /// Returns true if `error` could mean that this transaction has already committed, and that the
    /// request is a retry.
    fn may_be_already_committed(&self, error: &KeyError) -> bool {
        match error {
            KeyError::WriteConflict { conflict_commit_ts, .. } => {
                self.request.start_ts < *conflict_commit_ts
            }
            KeyError::Locked(_)
            | KeyError::SharedLocked { .. }
            | KeyError::PessimisticLockNotFound { .. }
            | KeyError::CommitTsTooLarge { .. } => true,
            _ => false,
        }
    }

    /// Checks and locks the key of one mutation.
    fn prewrite(&mut self, index: usize, mutation: &Mutation, key: &Key) -> Result<()> {
        if self.request.is_pessimistic() || self.request.skip_constraint_check {
            self.prewrite_prechecked(index, mutation, key)
        } else {
            self.prewrite_optimistic(mutation, key)
        }
    }
}
