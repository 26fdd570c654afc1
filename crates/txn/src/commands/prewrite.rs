//! The Prewrite command, which is the first phase of 2PC. With async commit and 1PC, it is the only
//! phase that the client waits for.
//!
//! Prewrite checks and locks every key. For async commit, it also computes a `min_commit_ts` above
//! every earlier read. For 1PC, it commits the transaction at that timestamp immediately.
//!
//! If the computed timestamp exceeds `max_commit_ts`, the *whole request* falls back to ordinary
//! 2PC locks and returns a zero timestamp. The fallback reruns the request from the start, so one
//! request never mixes async-commit and 2PC locks. However, different requests of the same
//! transaction may write different lock types. A request that prewrites a shared lock also falls
//! back.
//!
//! A prewrite with a generation is a flush of a [`pipelined`](crate::pipelined) transaction.

use std::{collections::BTreeMap, num::NonZeroU64};

use engine::Snapshot;
use types::{Bytes, TimeStamp, key, marks::mutant};

use super::{Command, Outcome};
use crate::{
    Concurrency, LastChange,
    changes::Changes,
    error::{Assertion, ConflictReason, Error, KeyError, Result},
    layout::Key,
    lock::{Lock, LockKind},
    reader::{Reader, TxnRecord},
    write::{SHORT_VALUE_MAX, Write, WriteKind},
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
    /// Checks assertions only on keys that also get a write conflict check, which needs no extra
    /// reads.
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
    /// 2PC. Flushes require [`FeatureLevel::EXTENDED_LOCKS`](types::FeatureLevel::EXTENDED_LOCKS).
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
        locks
            .map(|mutation| key::encoded_len(mutation.key.len()) + lock + mutation.value.len())
            .sum()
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

/// The state of a key's lock, for the cases in which the prewrite can proceed.
enum LockState {
    /// The key is not locked.
    Unlocked,
    /// The key has this transaction's pessimistic lock.
    Pessimistic(Lock),
    /// The key has this transaction's lock from an earlier prewrite.
    Prewritten(Lock),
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
        }
    }

    fn run(&mut self) -> Result<AttemptOutcome> {
        let mutations = &self.request.mutations;
        // Clients usually send sorted keys, which cannot repeat.
        let mut last_index = BTreeMap::new();
        if !mutations.is_sorted_by(|a, b| a.key < b.key) {
            last_index.extend(mutations.iter().map(|mutation| &mutation.key).zip(0..));
        }

        for (index, mutation) in mutations.iter().enumerate() {
            // If a key appears more than once, its last mutation wins.
            if last_index.get(&mutation.key).is_some_and(|last: &usize| *last != index) {
                continue;
            }

            let key = Key::new(mutation.key.clone());
            let error = match self.prewrite(index, mutation, &key) {
                Ok(()) => continue,
                Err(Error::Key(error)) => error,
                Err(error) => return Err(error),
            };

            if self.may_be_already_committed(&error)
                && !mutant!("txn_retry_commits_again")
                && let Some(at) = self.reader.txn_record(&key, self.request.start_ts)?.commit_ts()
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
        if mutation.op == MutationOp::CheckNotExists && self.request.is_pessimistic() {
            return Err(KeyError::InvalidRequest(
                "cannot prewrite a CheckNotExists mutation in a pessimistic transaction".into(),
            )
            .into());
        }

        let lock_state = match self.check_lock(index, mutation, key)? {
            LockState::Prewritten(lock) if self.request.generation != 0 => {
                return self.flush_again(mutation, key, lock);
            }
            LockState::Prewritten(lock) => return self.handle_duplicate(&lock),
            lock_state => lock_state,
        };

        let skips_check = self.request.skips_check(mutation);
        let mut newest = None;
        if !skips_check {
            newest = self.check_newer(mutation, key)?;
        } else if matches!(lock_state, LockState::Unlocked) {
            self.check_not_ended(key)?;
        }
        self.check_assertion(mutation, key, skips_check)?;

        let Some(kind) = mutation.op.lock_kind() else { return Ok(()) };
        let was_locked = matches!(lock_state, LockState::Pessimistic(_));
        let lock = self.build_lock(key, kind, lock_state, newest)?;
        self.write(key, mutation, lock, was_locked)
    }

    /// Builds the lock for `key`. `newest` is the key's newest write record, if the conflict check
    /// has read it.
    fn build_lock(
        &mut self,
        key: &Key,
        kind: LockKind,
        lock_state: LockState,
        newest: Option<(TimeStamp, Write)>,
    ) -> Result<Lock> {
        let request = self.request;
        let mut lock = Lock {
            for_update_ts: request.for_update_ts,
            txn_size: request.txn_size,
            min_commit_ts: request.min_commit_ts,
            generation: request.generation,
            ..Lock::new(kind, request.primary.clone(), request.start_ts, request.lock_ttl)
        };

        let mut last_change = LastChange::Unknown;
        if let LockState::Pessimistic(old) = lock_state {
            // The pessimistic lock's TTL and `min_commit_ts` may have been raised since it was
            // acquired.
            lock.ttl = lock.ttl.max(old.ttl);
            lock.min_commit_ts = lock.min_commit_ts.max(old.min_commit_ts);
            lock.for_update_ts = lock.for_update_ts.max(old.for_update_ts);
            lock.sharing = old.sharing;
            last_change = old.last_change;
        }

        // A lock that leaves the value unchanged points readers to the last put or delete.
        if kind == LockKind::Lock {
            lock.last_change = match (last_change, newest) {
                (LastChange::Unknown, Some((at, write))) if write.is_change() => LastChange::At(at),
                (LastChange::Unknown, _) => self.reader.last_change(key)?,
                (known, _) => known,
            };
        }
        Ok(lock)
    }

    /// Handles a flush of a key on which the transaction already holds the lock `old`.
    ///
    /// The first flush checked for conflicts, and the lock has excluded other writers since. Only
    /// the first flush's assertion is checked, because later assertions describe the transaction's
    /// own writes.
    fn flush_again(&mut self, mutation: &Mutation, key: &Key, old: Lock) -> Result<()> {
        let request = self.request;
        if !old.is_pipelined() {
            return Err(KeyError::InvalidRequest(format!(
                "cannot flush key {}: transaction {} has already prewritten the key",
                key::display(key.user()),
                request.start_ts
            ))
            .into());
        }

        // Ignore a repeated or delayed flush.
        if request.generation <= old.generation && !mutant!("txn_flush_ignores_generations") {
            return Ok(());
        }

        // The transaction's own flushed write takes precedence over the committed data.
        if matches!(mutation.op, MutationOp::Insert | MutationOp::CheckNotExists) {
            let exists = match old.kind {
                LockKind::Put => true,
                LockKind::Delete => false,
                LockKind::Lock | LockKind::Pessimistic => {
                    self.reader.exists(key, TimeStamp::MAX)?
                }
            };
            if exists {
                return Err(KeyError::AlreadyExist { key: key.user().clone() }.into());
            }
        }

        let had_long_value = old.kind == LockKind::Put && old.short_value.is_none();
        // Heartbeats and readers may have raised the TTL and `min_commit_ts`.
        let lock = Lock {
            generation: request.generation,
            ttl: old.ttl.max(request.lock_ttl),
            min_commit_ts: old.min_commit_ts.max(request.min_commit_ts),
            ..old
        };
        let Some(kind @ (LockKind::Put | LockKind::Delete)) = mutation.op.lock_kind() else {
            // The mutation writes no value, so the earlier write stays in effect.
            self.changes.put_lock(key, &lock);
            return Ok(());
        };

        // Replace the earlier write. Delete its long value unless a new long value overwrites it.
        if had_long_value && (kind == LockKind::Delete || mutation.value.len() <= SHORT_VALUE_MAX) {
            self.changes.delete_value(key, request.start_ts);
        }
        let lock = Lock { kind, short_value: None, last_change: LastChange::Unknown, ..lock };
        self.write(key, mutation, lock, false)
    }

    /// Handles a key that this transaction has already prewritten.
    fn handle_duplicate(&mut self, lock: &Lock) -> Result<()> {
        match self.mode {
            Mode::TwoPhase => Ok(()),
            Mode::Async if lock.use_async_commit => {
                self.commit_ts = self.commit_ts.max(lock.min_commit_ts);
                Ok(())
            }
            // An earlier request fell back to 2PC, so this request must fall back too.
            Mode::Async | Mode::OnePhase => Err(self.commit_ts_too_large(lock.min_commit_ts)),
        }
    }

    /// Checks the key's existing lock, if any, and verifies that a required pessimistic lock is
    /// present.
    fn check_lock(&mut self, index: usize, mutation: &Mutation, key: &Key) -> Result<LockState> {
        let request = self.request;
        let must_be_locked = request.is_pessimistic()
            && mutation.pessimistic == PessimisticAction::DoPessimisticCheck;

        match self.reader.load_lock_for(key, request.start_ts)? {
            Some(lock) if lock.start_ts == request.start_ts => {
                self.check_own_lock(index, mutation, key, lock)
            }
            Some(_) if must_be_locked => Err(request.lock_not_found(key).into()),
            Some(lock) => Err(request.blocked_by(key, lock).into()),
            None if must_be_locked => {
                // The pessimistic lock was lost. The prewrite can still proceed (TiKV calls this
                // amending the lock) if the key has had no writes since the transaction started.
                let newest = self.reader.seek_write(key, TimeStamp::MAX)?;
                let was_written =
                    newest.is_some_and(|(commit_ts, _)| commit_ts >= request.start_ts);
                if was_written && !mutant!("txn_prewrite_ignores_lost_lock") {
                    return Err(request.lock_not_found(key).into());
                }
                types::marks::sometimes!("locks: prewrite amends a lost lock");
                Ok(LockState::Unlocked)
            }
            None => Ok(LockState::Unlocked),
        }
    }

    /// Checks that the transaction's own `lock` permits the mutation.
    fn check_own_lock(
        &self,
        index: usize,
        mutation: &Mutation,
        key: &Key,
        lock: Lock,
    ) -> Result<LockState> {
        let request = self.request;
        if lock.is_shared() && mutation.op != MutationOp::Lock {
            return Err(KeyError::InvalidRequest(format!(
                "cannot write key {}: transaction {} holds only a shared lock on the key",
                key::display(key.user()),
                request.start_ts
            ))
            .into());
        }
        if lock.is_shared() && self.mode != Mode::TwoPhase {
            // Only the TSO can give the holders distinct timestamps for their commit records.
            return Err(self.commit_ts_too_large(lock.min_commit_ts));
        }

        if !lock.is_pessimistic() {
            return Ok(LockState::Prewritten(lock));
        }
        if !request.is_pessimistic() {
            return Err(KeyError::InvalidRequest(format!(
                "cannot prewrite optimistically: transaction {} holds a pessimistic lock on the \
                 key",
                request.start_ts
            ))
            .into());
        }

        let constraint = request
            .for_update_ts_constraints
            .iter()
            .find(|(mutation_index, _)| *mutation_index == index);
        let is_stale = match constraint {
            Some((_, ts)) => lock.for_update_ts != *ts,
            // The client gave up on this forced request, and then chose another primary.
            None => lock.is_locked_with_conflict && lock.primary != request.primary,
        };
        if is_stale {
            // The original lock was lost, and a stale request locked the key again. Other
            // transactions may have written the key in between.
            return Err(request.lock_not_found(key).into());
        }
        Ok(LockState::Pessimistic(lock))
    }

    /// Checks that the transaction has not already committed or rolled back on `key`, so that a
    /// delayed request cannot revive the transaction. Used instead of `check_newer` when the
    /// conflict check is skipped.
    fn check_not_ended(&mut self, key: &Key) -> Result<()> {
        let start_ts = self.request.start_ts;
        let record = self.reader.txn_record(key, start_ts)?;
        if matches!(record, TxnRecord::None { .. }) {
            return Ok(());
        }
        let ended_at = record.commit_ts().unwrap_or(start_ts);
        let reason = ConflictReason::SelfRolledBack;
        Err(self.request.conflict(key, (start_ts, ended_at), reason).into())
    }

    /// Checks that the key has no write conflict and that this transaction was not rolled back. For
    /// `Insert` and `CheckNotExists`, also checks that the key does not exist. Returns the newest
    /// write record.
    fn check_newer(
        &mut self,
        mutation: &Mutation,
        key: &Key,
    ) -> Result<Option<(TimeStamp, Write)>> {
        let newest = self.check_write_conflict(mutation, key)?;

        let must_not_exist = matches!(mutation.op, MutationOp::Insert | MutationOp::CheckNotExists);
        if must_not_exist && self.reader.exists(key, TimeStamp::MAX)? {
            return Err(KeyError::AlreadyExist { key: key.user().clone() }.into());
        }
        Ok(newest)
    }

    /// Checks for a conflicting write and for this transaction's own rollback. Returns the write
    /// record at which the check stopped.
    fn check_write_conflict(
        &mut self,
        mutation: &Mutation,
        key: &Key,
    ) -> Result<Option<(TimeStamp, Write)>> {
        let request = self.request;
        let start_ts = request.start_ts;

        let mut newest = self.reader.seek_write(key, TimeStamp::MAX)?;
        while let Some((commit_ts, write)) = &newest {
            let commit_ts = *commit_ts;
            let conflict = |reason| request.conflict(key, (write.start_ts, commit_ts), reason);
            if commit_ts == start_ts && write.has_rollback() {
                return Err(conflict(ConflictReason::SelfRolledBack).into());
            }
            if commit_ts <= start_ts {
                break;
            }

            // The record is newer than `start_ts`.
            if !request.is_pessimistic() {
                if mutant!("txn_prewrite_ignores_write_conflict") {
                    break;
                }
                return Err(conflict(ConflictReason::Optimistic).into());
            }
            if mutation.pessimistic == PessimisticAction::DoConstraintCheck {
                return Err(conflict(ConflictReason::LazyUniquenessCheck).into());
            }

            // Any other pessimistic mutation conflicts only with records above `for_update_ts`.
            if commit_ts > request.for_update_ts {
                if write.kind == WriteKind::Rollback {
                    // Other transactions can write rollback records even while this transaction
                    // holds the lock, so skip the record.
                    newest = self.reader.seek_write(key, TimeStamp(commit_ts.0 - 1))?;
                    continue;
                }
                return Err(request.lock_not_found(key).into());
            }

            // The record is between `start_ts` and `for_update_ts`, so it is not a conflict.
            // However, this transaction's own rollback record may be below it.
            if self.reader.txn_record(key, start_ts)?.is_rollback() {
                return Err(conflict(ConflictReason::SelfRolledBack).into());
            }
            break;
        }
        Ok(newest)
    }

    /// Checks the client's assertion about the key. `skipped` is true if the conflict check was
    /// skipped.
    fn check_assertion(&mut self, mutation: &Mutation, key: &Key, skipped: bool) -> Result<()> {
        let is_checked = match self.request.assertion_level {
            AssertionLevel::Off => false,
            AssertionLevel::Fast => !skipped,
            AssertionLevel::Strict => true,
        };
        if !is_checked || mutation.assertion == Assertion::None {
            return Ok(());
        }

        let change = self.reader.change_at(key, TimeStamp::MAX)?;
        let put = change.as_ref().filter(|(_, write)| write.kind == WriteKind::Put);
        let is_satisfied = match mutation.assertion {
            Assertion::None => true,
            Assertion::Exist => put.is_some(),
            Assertion::NotExist => put.is_none(),
        };
        if is_satisfied {
            return Ok(());
        }

        if skipped {
            // This transaction may have been rolled back, and another transaction may have written
            // the key since. In that case, report the conflict instead of the assertion.
            self.check_newer(mutation, key)?;
        }
        let (existing_commit_ts, existing_start_ts) =
            change.map(|(commit_ts, write)| (commit_ts, write.start_ts)).unwrap_or_default();
        Err(KeyError::AssertionFailed {
            start_ts: self.request.start_ts,
            key: key.user().clone(),
            assertion: mutation.assertion,
            existing_start_ts,
            existing_commit_ts,
        }
        .into())
    }

    /// Returns the lowest valid commit timestamp. It is above `max_ts`, `start_ts` and
    /// `for_update_ts`, and at least the `min_commit_ts` of both the lock and the request.
    fn earliest_commit_ts(
        &self,
        max_ts: TimeStamp,
        lock_min: TimeStamp,
        for_update_ts: TimeStamp,
    ) -> TimeStamp {
        let reads =
            if mutant!("txn_async_commit_ignores_max_ts") { TimeStamp::ZERO } else { max_ts };
        let lower_bound = reads.max(self.request.start_ts).max(for_update_ts);
        TimeStamp(lower_bound.0.saturating_add(1)).max(lock_min).max(self.request.min_commit_ts)
    }

    fn exceeds_max_commit_ts(&self, commit_ts: TimeStamp) -> bool {
        let max = self.request.max_commit_ts;
        max != TimeStamp::ZERO && commit_ts > max
    }

    fn commit_ts_too_large(&self, min_commit_ts: TimeStamp) -> Error {
        let start_ts = self.request.start_ts;
        KeyError::CommitTsTooLarge { start_ts, min_commit_ts }.into()
    }

    /// Writes the lock and any long value. For 1PC, the lock is not written, but queued to be
    /// committed at the end of the attempt.
    fn write(
        &mut self,
        key: &Key,
        mutation: &Mutation,
        mut lock: Lock,
        was_locked: bool,
    ) -> Result<()> {
        if lock.kind == LockKind::Put {
            if mutation.value.len() <= SHORT_VALUE_MAX {
                lock.short_value = Some(mutation.value.clone());
            } else {
                self.changes.put_value(key, lock.start_ts, mutation.value.clone());
            }
        }

        // For async commit and 1PC, choose `min_commit_ts` and show the lock to readers in one
        // atomic step.
        if self.mode != Mode::TwoPhase {
            lock.use_async_commit = true;
            if key.user() == &lock.primary {
                lock.secondaries = self.request.secondaries.clone();
            }
            lock = self.concurrency.publish(key, |max_ts| {
                lock.min_commit_ts =
                    self.earliest_commit_ts(max_ts, lock.min_commit_ts, lock.for_update_ts);
                if self.exceeds_max_commit_ts(lock.min_commit_ts) {
                    Err(self.commit_ts_too_large(lock.min_commit_ts))
                } else {
                    Ok(lock)
                }
            })?;
            self.commit_ts = self.commit_ts.max(lock.min_commit_ts);
            self.memory_lock_keys.push(key.encoded().clone());
        }

        match self.mode {
            Mode::TwoPhase | Mode::Async => self.changes.put_lock(key, &lock),
            Mode::OnePhase => self.one_phase.push((key.clone(), lock, was_locked)),
        }
        Ok(())
    }

    /// Writes the 1PC commit record for `lock`, and removes the pessimistic lock if there is one.
    fn commit_one_phase(&mut self, key: &Key, lock: Lock, was_locked: bool) {
        let Some(kind) = lock.write_kind() else { return };
        let write = Write {
            short_value: lock.short_value,
            last_change: lock.last_change,
            ..Write::new(kind, lock.start_ts)
        };
        self.changes.put_write(key, self.commit_ts, &write);
        if was_locked {
            self.changes.delete_lock(key);
        }
    }
}

impl Prewrite {
    fn is_pessimistic(&self) -> bool {
        self.for_update_ts != TimeStamp::ZERO
    }

    fn lock_not_found(&self, key: &Key) -> KeyError {
        KeyError::PessimisticLockNotFound { start_ts: self.start_ts, key: key.user().clone() }
    }

    /// Builds the error for another transaction's `lock` on `key`.
    fn blocked_by(&self, key: &Key, lock: Lock) -> KeyError {
        if lock.is_shared() {
            return KeyError::blocked_by(key, lock);
        }

        let mut info = lock.info(key);
        if self.is_pessimistic() {
            // A pessimistic transaction should not wait again during its prewrite. Report a
            // zero TTL, so that the client resolves this lock immediately.
            info.ttl = 0;
        }
        KeyError::locked(info)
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

    /// Returns true if the write conflict check can be skipped for `mutation`.
    fn skips_check(&self, mutation: &Mutation) -> bool {
        if !self.is_pessimistic() {
            return self.skip_constraint_check;
        }
        match mutation.pessimistic {
            // A retried request needs the check, because the transaction may have ended since the
            // first attempt.
            PessimisticAction::Skip => !self.is_retry,
            PessimisticAction::DoPessimisticCheck => true,
            PessimisticAction::DoConstraintCheck => false,
        }
    }
}
