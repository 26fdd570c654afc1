//! Commits a transaction with 1PC, async commit or 2PC, depending on what the stores allow.
//!
//! 1. Prewrite all keys, resolving any conflicting locks. If all keys are in one region, the
//!    prewrite may already commit the transaction (1PC). If every store returns a minimum commit
//!    timestamp, the transaction is committed at the largest of these timestamps (async commit).
//! 2. If step 1 did not commit the transaction, fetch a commit timestamp and commit the primary key
//!    (2PC). This is the commit point.
//! 3. Commit the remaining keys ([`Finished::then`]). The caller need not wait for this step. If
//!    the step never runs, other clients resolve the locks.
//!
//! A serializable transaction that has read keys which it does not lock always uses 2PC. Before it
//! commits the primary key, it validates those reads at the commit timestamp (`validate.rs`). Readers
//! cannot push its locks, because it must commit at exactly that timestamp.
//!
//! A commit with TTLs first fetches a timestamp, from which all of them count.
//!
//! Invariants:
//! 1. The result is a success only if the transaction is committed, and a failure only if the
//!    transaction can never commit. In all other cases the result is [`Error::Undetermined`].
//! 2. If the transaction may be committed, the client does not roll it back directly. The client
//!    first checks the status, as any other client would (`Resolver::for_own_txn`). A status of
//!    "rolled back" is trusted only if the start timestamp is not below the GC safe point, because
//!    GC may have removed an older commit record.
//! 3. An optimistic transaction waits only for locks of older transactions, and aborts on locks of
//!    newer transactions. This rule prevents two transactions from waiting for each other until
//!    their locks expire. A *mixed* transaction, which is optimistic but has locked counters, also
//!    aborts on every pessimistic lock. The holder may be waiting for a counter, and the deadlock
//!    detector does not see the waits of a prewrite.
//! 4. The commit timestamp is below the deadlines of the keys that the transaction has read, and
//!    below those of its own TTLs. A store enforces this for 1PC and async commit, and the client
//!    for 2PC.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    time::Duration,
};

use types::{Bytes, Code, TimeStamp, limits, marks::mutant};

use super::{
    HeartBeat,
    buffer::Expiry,
    command::{
        Command, CommitMode, KeyError, Lock, Mutation, Op, Prewrite, ReadAt, Reply, TxnResponse,
    },
    machine::{
        Input, Machine, Output, RetryBudget, to_client_error, unexpected_reply, yield_to_newer,
    },
    plan, read,
    read_set::ReadSet,
    reads::CommitBound,
    resolve::{Resolver, ResolverInput, Step},
    validate::Validation,
};
use crate::{Error, Result, backoff::BackoffReason, error::Kind};

/// The mutations and parameters of a commit.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The mutations, sorted by key and without duplicate keys.
    pub mutations: Vec<Mutation>,
    /// The primary key, or `None` if no mutation takes a lock.
    pub primary: Option<Bytes>,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The timestamp at which the primary key was locked, or zero for an optimistic transaction.
    pub for_update_ts: TimeStamp,
    /// The time at which the transaction began, on the clock passed to [`Machine::step`].
    pub began: Duration,
    /// How long the locks remain valid after they are prewritten.
    pub ttl: Duration,
    /// The commit protocol to attempt first.
    pub mode: CommitMode,
    /// The keys that expire after a TTL. The commit replaces the deadlines of their mutations.
    pub key_ttls: BTreeMap<Bytes, Duration>,
    /// The earliest deadline among the keys that the transaction has read.
    pub bound: Option<CommitBound>,
}

/// The outcome of a commit.
#[derive(Clone, Debug, PartialEq)]
pub struct Finished {
    /// The commit timestamp or the error. `Ok(None)` means that there was nothing to write.
    pub result: Result<Option<TimeStamp>>,
    /// A cleanup command that commits or rolls back the remaining locks. If the caller does not run
    /// the command, other clients resolve the locks when they encounter them.
    pub then: Option<Command>,
}

/// The current step of a commit.
#[derive(Debug)]
enum State {
    /// Fetching a timestamp as the lower bound for the commit timestamp, and as the start of the TTLs.
    FetchingMinCommitTs,
    /// Prewriting the keys.
    Prewriting,
    /// Resolving locks that blocked the prewrite.
    Resolving(Resolver),
    /// Backing off, because the prewrite is blocked by unexpired locks.
    Waiting,
    /// Fetching the commit timestamp.
    FetchingCommitTs,
    /// Repeating the reads of a serializable transaction at the commit timestamp.
    Validating(Box<Validation>),
    /// Committing the primary key.
    Committing(TimeStamp),
    /// Checking the transaction's status after an error that left the outcome unknown.
    CheckingStatus(Resolver, Error),
    /// Verifying a status of "rolled back". The client reads the primary key at the start
    /// timestamp. If the store accepts the read, GC cannot have removed the transaction's commit
    /// record.
    CheckingSafePoint(Error, ReadAt),
}

/// The state machine for one commit.
#[derive(Debug)]
pub struct Commit {
    plan: Plan,
    timeout: Duration,
    /// The mutations that remain to be prewritten.
    pending_prewrite: Prewrite,
    /// The largest minimum commit timestamp returned by any store.
    min_commit_ts: TimeStamp,
    /// Whether the client has sent a request that may have committed the transaction: the commit of
    /// the primary key, or a prewrite with async commit or 1PC.
    may_be_decided: bool,
    /// The keys that this transaction can never lock. If there is one, the transaction cannot commit.
    rejected: BTreeSet<Bytes>,
    /// Whether the commit aborts if the locks that it is resolving are still live.
    yields_to_live_locks: bool,
    /// The reads to validate. They remain here, because each commit timestamp needs a validation.
    reads: ReadSet,
    state: State,
    budget: RetryBudget,
    seed: u64,
}

impl Commit {
    /// Creates a commit that may take up to `timeout`. If the outcome is still unknown at the
    /// deadline, checking the transaction's status may take another `timeout`. `seed` only affects
    /// backoff jitter.
    pub fn new(plan: Plan, timeout: Duration, seed: u64) -> Commit {
        let primary = plan.primary.clone().unwrap_or_default();
        let mut secondaries = locked_keys(&plan.mutations);
        let mut mode = plan.mode;

        // A transaction with `CheckNotExists` mutations must use 2PC, because these mutations leave
        // no lock. A client that resolves an async commit could not see that the check failed, and
        // would commit the other keys.
        let has_existence_checks = secondaries.len() < plan.mutations.len();
        let may_be_async = plan::may_be_async(&secondaries);
        let may_be_one_phase =
            mode == CommitMode::OnePhase && plan::may_be_one_phase(&plan.mutations);
        if has_existence_checks || !(may_be_async || may_be_one_phase) {
            mode = CommitMode::TwoPhase;
        }
        if mode != CommitMode::TwoPhase && may_be_async {
            secondaries.retain(|key| *key != primary);
        } else {
            secondaries.clear();
        }

        let pending_prewrite = Prewrite {
            mutations: plan.mutations.clone(),
            primary,
            start_ts: plan.start_ts,
            for_update_ts: plan.for_update_ts,
            ttl_ms: 0,
            size: plan.mutations.len() as u64,
            min_commit_ts: TimeStamp(plan.start_ts.max(plan.for_update_ts).0 + 1),
            max_commit_ts: TimeStamp::ZERO,
            mode,
            secondaries,
            is_retry: false,
        };

        Commit {
            plan,
            timeout,
            pending_prewrite,
            min_commit_ts: TimeStamp::ZERO,
            may_be_decided: false,
            rejected: BTreeSet::new(),
            yields_to_live_locks: false,
            reads: ReadSet::default(),
            state: State::FetchingMinCommitTs,
            budget: RetryBudget::new("commit", timeout, seed),
            seed,
        }
    }

    /// Makes the commit validate `reads`, which come from [`Transaction::read_set`].
    ///
    /// [`Transaction::read_set`]: super::Transaction::read_set
    #[must_use]
    pub fn validating(mut self, reads: ReadSet) -> Commit {
        // A transaction without locks has no commit timestamp. It takes effect at its start.
        if reads.is_empty() || self.plan.primary.is_none() {
            return self;
        }

        // Async commit and 1PC would decide the transaction before the validation.
        self.pending_prewrite.mode = CommitMode::TwoPhase;
        self.pending_prewrite.secondaries.clear();
        self.pending_prewrite.min_commit_ts = TimeStamp::ZERO;
        self.reads = reads;
        self
    }

    /// Returns the heartbeat that must run beside a commit with a validation or many keys, which can
    /// take longer than the lock TTL. The driver stops the heartbeat when the commit ends.
    pub fn heart_beat(&self) -> Option<HeartBeat> {
        let Plan { start_ts, began, ttl, .. } = self.plan;
        let is_large = self.plan.mutations.len() > limits::CLIENT_ONE_PHASE_KEYS_MAX;
        let primary = self.plan.primary.clone().filter(|_| is_large || !self.reads.is_empty())?;
        Some(HeartBeat::new(primary, start_ts, began, ttl).beside_commit())
    }

    fn advance(&mut self, now: Duration, input: Input) -> Result<Output<Finished>, Error> {
        if let Input::Start = input {
            return self.start(now);
        }

        match (std::mem::replace(&mut self.state, State::Waiting), input) {
            (State::FetchingMinCommitTs, Input::Timestamp(Ok(ts))) => self.on_first_ts(now, ts),
            (State::Prewriting, Input::Ran(Ok(response))) => self.on_prewritten(now, response),
            // A call fails with a rejection only if no store has executed that part of the command.
            // A status check would be useless, because the safe point has passed the transaction.
            (State::Prewriting, Input::Ran(Err(error @ Error::Refused { .. })))
                if error.code() == Code::BelowSafePoint && !self.pending_prewrite.is_retry =>
            {
                self.may_be_decided = false;
                Err(error)
            }
            (State::Resolving(resolver), Input::Ran(Ok(response))) => {
                self.resolve(now, resolver, ResolverInput::Ran(response))
            }
            (State::Resolving(resolver), Input::Timestamp(Ok(ts))) => {
                self.resolve(now, resolver, ResolverInput::Timestamp(ts))
            }
            (State::Waiting, _) => self.prewrite(now),
            (State::FetchingCommitTs, Input::Timestamp(Ok(ts))) => self.on_commit_ts(now, ts),
            (State::FetchingCommitTs, Input::Timer) => self.fetch_commit_ts(),
            (State::Validating(validation), input) => self.validate(now, validation, input),
            (State::Committing(commit_ts), Input::Ran(result)) => {
                self.on_committed(commit_ts, result)
            }
            (State::CheckingStatus(resolver, error), input) => {
                self.on_status_input(now, resolver, error, input)
            }
            (State::CheckingSafePoint(error, at), input) => {
                Ok(self.on_safe_point_checked(now, error, at, input))
            }
            (_, Input::Ran(Err(error)) | Input::Timestamp(Err(error))) => Err(error),
            (state, _) => {
                let what = format!("unexpected input in commit state {state:?}");
                Err(Error::BadAnswer { who: "this client".to_owned(), what })
            }
        }
    }

    fn start(&mut self, now: Duration) -> Result<Output<Finished>, Error> {
        self.budget.start(now);
        if self.plan.mutations.is_empty() {
            return Ok(Output::Done(Finished { result: Ok(None), then: None }));
        }
        if self.reads.has_overflowed() {
            return Err(too_many_reads());
        }

        if self.pending_prewrite.mode == CommitMode::TwoPhase && self.plan.key_ttls.is_empty() {
            return self.prewrite(now);
        }

        // With async commit and 1PC, the stores derive the commit timestamp from the timestamps that
        // they have seen. First fetch a lower bound for the commit timestamp from the TSO.
        self.state = State::FetchingMinCommitTs;
        Ok(Output::Timestamp)
    }

    fn on_first_ts(&mut self, now: Duration, ts: TimeStamp) -> Result<Output<Finished>, Error> {
        // Every retry of the prewrite is derived from these mutations, and has the same deadlines.
        for mutation in &mut self.pending_prewrite.mutations {
            if let Some(ttl) = self.plan.key_ttls.get(&mutation.key) {
                mutation.deadline = Expiry::After(*ttl).deadline(ts)?;
                CommitBound::lower(&mut self.plan.bound, &mutation.key, mutation.deadline);
            }
        }
        self.check_deadline(ts)?;

        if self.pending_prewrite.mode != CommitMode::TwoPhase {
            let last_ts = self.bound().map(|bound| bound.deadline.last_live_ts());
            let prewrite = &mut self.pending_prewrite;
            prewrite.max_commit_ts = last_ts.unwrap_or_default();
            // Every transaction that committed before this commit started has a commit timestamp at
            // or below `ts`.
            prewrite.min_commit_ts = prewrite.min_commit_ts.max(TimeStamp(ts.0 + 1));
        }
        self.prewrite(now)
    }

    fn bound(&self) -> Option<&CommitBound> {
        self.plan.bound.as_ref().filter(|_| !mutant!("client_commits_after_deadline"))
    }

    /// Fails if the transaction may not commit at `ts` or later.
    fn check_deadline(&self, ts: TimeStamp) -> Result<()> {
        match self.bound().filter(|bound| bound.deadline.has_passed(ts)).cloned() {
            Some(CommitBound { deadline, key }) => {
                Err(Error::DeadlinePassed { start_ts: self.plan.start_ts, key, deadline })
            }
            None => Ok(()),
        }
    }

    fn prewrite(&mut self, now: Duration) -> Result<Output<Finished>, Error> {
        let lock_ttl = now.saturating_sub(self.plan.began).saturating_add(self.plan.ttl);
        self.pending_prewrite.ttl_ms = u64::try_from(lock_ttl.as_millis()).unwrap_or(u64::MAX);
        self.may_be_decided |= self.pending_prewrite.mode != CommitMode::TwoPhase;
        self.state = State::Prewriting;
        self.budget.run(now, Command::Prewrite(self.pending_prewrite.clone()))
    }

    fn on_prewritten(
        &mut self,
        now: Duration,
        response: TxnResponse,
    ) -> Result<Output<Finished>, Error> {
        match response.reply {
            Reply::Prewritten { one_phase_ts, .. } if one_phase_ts != TimeStamp::ZERO => {
                return Ok(Output::Done(Finished { result: Ok(Some(one_phase_ts)), then: None }));
            }
            // If any store falls back to 2PC, the whole transaction must use 2PC. The commit
            // timestamp then comes from the TSO instead of from the stores.
            Reply::Prewritten { min_commit_ts: TimeStamp::ZERO, .. } => {
                self.pending_prewrite.mode = CommitMode::TwoPhase;
            }
            Reply::Prewritten { min_commit_ts, .. } => {
                self.min_commit_ts = self.min_commit_ts.max(min_commit_ts);
            }
            Reply::Refused => {}
            _ => return Err(unexpected_reply(&response)),
        }

        // Collect the locks to resolve. Any other key error ends the prewrite.
        let mut locks = Vec::new();
        let is_one_request = response.errors.len() == 1;
        for error in response.errors {
            match error {
                KeyError::Locked(lock) if self.must_yield_to(&lock) => {
                    return Err(yield_to_newer(self.plan.start_ts, &lock.key, lock.start_ts));
                }
                KeyError::Locked(lock) => locks.push(*lock),
                error => {
                    let error = to_client_error(&error, self.plan.start_ts);
                    let request = response.left.as_deref().filter(|_| is_one_request);
                    self.note_rejected(&error, request);
                    return Err(error);
                }
            }
        }
        if !locks.is_empty() && self.is_mixed() {
            self.prepare_mixed_resolution(&mut locks);
        }
        self.budget.set_blockers(&locks);

        // Resolve the locks, and then prewrite the remaining keys again.
        if let Some(Command::Prewrite(unfinished)) = response.left.map(|unfinished| *unfinished) {
            let mode = unfinished.mode.min(self.pending_prewrite.mode);
            self.pending_prewrite = Prewrite { mode, is_retry: true, ..unfinished };
            return self.resolve(now, Resolver::new(locks, TimeStamp::ZERO), ResolverInput::Start);
        }

        if self.plan.primary.is_none() {
            // The transaction had only `CheckNotExists` mutations, and they all passed.
            return Ok(Output::Done(Finished { result: Ok(None), then: None }));
        }

        // All keys are prewritten, which already decides an async commit.
        match self.pending_prewrite.mode {
            CommitMode::TwoPhase => self.fetch_commit_ts(),
            CommitMode::Async | CommitMode::OnePhase => {
                let commit_ts = self.min_commit_ts;
                let then = Some(self.commit(locked_keys(&self.plan.mutations), commit_ts, false));
                Ok(Output::Done(Finished { result: Ok(Some(commit_ts)), then }))
            }
        }
    }

    /// Notes the keys that need no rollback, because `error` will also reject every delayed copy of
    /// their prewrite. `request` is that prewrite, if it is known.
    fn note_rejected(&mut self, error: &Error, request: Option<&Command>) {
        let (Error::WriteConflict { key, .. } | Error::KeyExists { key }) = error else { return };
        if !self.is_optimistic() {
            return;
        }

        // A store locks all keys of a request or none. If regions have changed between two attempts, an
        // earlier one may have left a lock, which readers resolve after its TTL.
        self.rejected.insert(key.clone());
        if let Some(Command::Prewrite(prewrite)) = request {
            self.rejected.extend(locked_keys(&prewrite.mutations));
        }
    }

    fn is_optimistic(&self) -> bool {
        self.plan.for_update_ts == TimeStamp::ZERO
    }

    fn is_mixed(&self) -> bool {
        !self.is_optimistic() && self.plan.mutations.iter().any(|mutation| !mutation.is_locked)
    }

    fn must_yield_to(&self, lock: &Lock) -> bool {
        self.plan.start_ts < lock.start_ts && (self.is_optimistic() || self.is_mixed())
    }

    /// Adapts the older `locks` that block a mixed transaction. Even a pessimistic one is resolved
    /// before the commit yields to it, because an abandoned lock would fail every retry.
    fn prepare_mixed_resolution(&mut self, locks: &mut Vec<Lock>) {
        self.yields_to_live_locks = locks.iter().any(|lock| lock.is_pessimistic);
        if self.yields_to_live_locks {
            locks.retain(|lock| lock.is_pessimistic);
        }

        // A store reports a TTL of zero to a prewrite with pessimistic locks, which would abort a live
        // holder. Its primary lock has the real TTL. This one applies only if that lock is missing.
        let end_ms = self.plan.start_ts.physical_ms() + self.plan.ttl.as_millis() as u64;
        for lock in locks {
            lock.ttl_ms = lock.ttl_ms.max(end_ms.saturating_sub(lock.start_ts.physical_ms()));
        }
    }

    fn resolve(
        &mut self,
        now: Duration,
        mut resolver: Resolver,
        event: ResolverInput,
    ) -> Result<Output<Finished>, Error> {
        let output = match resolver.step(event)? {
            Step::Run(command) => self.budget.run(now, command)?,
            Step::Timestamp => Output::Timestamp,
            Step::Done(resolved) => {
                return match resolved.blocked_by {
                    None => {
                        self.budget.set_blockers(&[]);
                        self.prewrite(now)
                    }
                    Some((Error::Locked { lock_ts, key }, _)) if self.yields_to_live_locks => {
                        Err(yield_to_newer(self.plan.start_ts, &key, lock_ts))
                    }
                    Some((error, remaining_ttl)) => {
                        self.state = State::Waiting;
                        let wait =
                            self.budget.wait(now, BackoffReason::Lock, remaining_ttl, error)?;
                        Ok(Output::Wait(wait))
                    }
                };
            }
        };
        self.state = State::Resolving(resolver);
        Ok(output)
    }

    fn fetch_commit_ts(&mut self) -> Result<Output<Finished>, Error> {
        self.state = State::FetchingCommitTs;
        Ok(Output::Timestamp)
    }

    fn on_commit_ts(&mut self, now: Duration, ts: TimeStamp) -> Result<Output<Finished>, Error> {
        self.state = State::FetchingCommitTs;
        self.check_deadline(ts.max(self.min_commit_ts))?;
        if ts < self.min_commit_ts {
            // A read at a future timestamp pushed the minimum commit timestamp. Wait for the TSO to
            // catch up.
            let error = to_client_error(
                &KeyError::CommitTooEarly { min_commit_ts: self.min_commit_ts },
                self.plan.start_ts,
            );
            let wait = self.budget.wait(now, BackoffReason::Scheduler, Duration::MAX, error)?;
            return Ok(Output::Wait(wait));
        }

        if self.reads.is_empty() || mutant!("serializable_skips_validation") {
            return self.commit_primary(now, ts);
        }
        let reads = self.reads.clone();
        let deadline = self.budget.deadline();
        let validation = Validation::new(reads, self.plan.start_ts, ts, deadline, self.seed);
        self.validate(now, Box::new(validation), Input::Start)
    }

    fn validate(
        &mut self,
        now: Duration,
        mut validation: Box<Validation>,
        input: Input,
    ) -> Result<Output<Finished>, Error> {
        match validation.step(now, input).nested() {
            ControlFlow::Continue(result) => result?,
            ControlFlow::Break(output) => {
                self.state = State::Validating(validation);
                return Ok(output);
            }
        }

        self.commit_primary(now, validation.commit_ts())
    }

    fn commit_primary(&mut self, now: Duration, ts: TimeStamp) -> Result<Output<Finished>, Error> {
        self.state = State::Committing(ts);
        self.may_be_decided = true;
        let command = self.commit(vec![self.pending_prewrite.primary.clone()], ts, true);
        self.budget.run(now, command)
    }

    fn commit(&self, keys: Vec<Bytes>, commit_ts: TimeStamp, decides: bool) -> Command {
        Command::Commit { keys, decides, start_ts: self.plan.start_ts, commit_ts }
    }

    fn on_committed(
        &mut self,
        commit_ts: TimeStamp,
        result: Result<TxnResponse>,
    ) -> Result<Output<Finished>, Error> {
        let response = result?;
        match response.errors.first() {
            None => {
                // A 1PC request may have committed before its retry fell back to 2PC.
                let commit_ts = match response.reply {
                    Reply::Committed(actual_ts) if actual_ts != TimeStamp::ZERO => actual_ts,
                    _ => commit_ts,
                };
                let mut keys = locked_keys(&self.plan.mutations);
                keys.retain(|key| *key != self.pending_prewrite.primary);
                let then = (!keys.is_empty()).then(|| self.commit(keys, commit_ts, false));
                Ok(Output::Done(Finished { result: Ok(Some(commit_ts)), then }))
            }
            Some(KeyError::CommitTooEarly { min_commit_ts }) => {
                self.min_commit_ts = self.min_commit_ts.max(*min_commit_ts);
                self.fetch_commit_ts()
            }
            Some(error) => Err(to_client_error(error, self.plan.start_ts)),
        }
    }

    /// Handles a fatal `error`. Rolls the transaction back if it definitely has not committed. If
    /// it may have committed, checks its status.
    fn fail(&mut self, now: Duration, error: Error) -> Output<Finished> {
        // After a write conflict, a failed insert, a missing role, a wrong mode or an invalid key, the
        // prewrite can never succeed, so the failure is definite. After any other error, an earlier
        // attempt may still be in flight and commit the transaction.
        let is_rejected = !self.rejected.is_empty();
        let is_definite = if is_rejected || mutant!("client_reports_undetermined_as_failed") {
            true
        } else if self.may_be_decided {
            use Code::{
                ApiVersionMismatch, KeyModeConflict, KeyTooLarge, KeyspacePrefix, RoleMissing,
            };
            matches!(
                error,
                Error::WriteConflict { .. }
                    | Error::Refused {
                        code: RoleMissing
                            | KeyModeConflict
                            | ApiVersionMismatch
                            | KeyspacePrefix
                            | KeyTooLarge,
                        ..
                    }
            ) || error == plan::empty_key()
        } else {
            error.kind() != Kind::Undetermined
        };

        if is_definite {
            let then = self.rollback();
            Output::Done(Finished { result: Err(error), then })
        } else {
            self.check_status(now, error)
        }
    }

    /// Returns the rollback command for the transaction. The command covers every key that may be
    /// locked already, or that an in-flight prewrite may still lock.
    fn rollback(&self) -> Option<Command> {
        // On a hot key, a rollback record for every failed transaction would delay the others.
        let mut keys = locked_keys(&self.plan.mutations);
        keys.retain(|key| !self.rejected.contains(key));
        (!keys.is_empty()).then(|| Command::Rollback { keys, start_ts: self.plan.start_ts })
    }

    /// Starts checking the transaction's status. The check rolls the transaction back unless it has
    /// committed.
    fn check_status(&mut self, now: Duration, error: Error) -> Output<Finished> {
        self.budget = RetryBudget::new("commit", self.timeout, self.seed.wrapping_add(1));
        self.budget.start(now);
        let resolver =
            Resolver::for_own_txn(self.plan.start_ts, self.pending_prewrite.primary.clone());
        self.step_status_check(now, resolver, error, ResolverInput::Start)
    }

    fn on_status_input(
        &mut self,
        now: Duration,
        resolver: Resolver,
        error: Error,
        input: Input,
    ) -> Result<Output<Finished>, Error> {
        let event = match input {
            Input::Ran(Ok(response)) => ResolverInput::Ran(response),
            Input::Timestamp(Ok(ts)) => ResolverInput::Timestamp(ts),
            _ => return Ok(self.on_decision(now, &resolver, error)),
        };
        Ok(self.step_status_check(now, resolver, error, event))
    }

    fn step_status_check(
        &mut self,
        now: Duration,
        mut resolver: Resolver,
        error: Error,
        event: ResolverInput,
    ) -> Output<Finished> {
        let output = match resolver.step(event) {
            Ok(Step::Run(command)) => self.budget.run(now, command),
            Ok(Step::Timestamp) => Ok(Output::Timestamp),
            Ok(Step::Done(_)) | Err(_) => return self.on_decision(now, &resolver, error),
        };
        match output {
            Ok(output) => {
                self.state = State::CheckingStatus(resolver, error);
                output
            }
            Err(_) => self.on_decision(now, &resolver, error),
        }
    }

    fn on_decision(
        &mut self,
        now: Duration,
        resolver: &Resolver,
        error: Error,
    ) -> Output<Finished> {
        match resolver.decision() {
            Some(TimeStamp::ZERO) => {
                self.check_safe_point(now, error, read::at(self.plan.start_ts))
            }
            decision => self.finish(decision, error),
        }
    }

    /// Reads the primary key at the start timestamp. The store rejects this read if the GC safe
    /// point has passed that timestamp.
    fn check_safe_point(&mut self, now: Duration, error: Error, at: ReadAt) -> Output<Finished> {
        let read = Command::Get { key: self.pending_prewrite.primary.clone(), at: at.clone() };
        match self.budget.run(now, read) {
            Ok(output) => {
                self.state = State::CheckingSafePoint(error, at);
                output
            }
            Err(_) => self.finish(None, error),
        }
    }

    fn on_safe_point_checked(
        &mut self,
        now: Duration,
        error: Error,
        mut at: ReadAt,
        input: Input,
    ) -> Output<Finished> {
        let Input::Ran(Ok(read)) = input else { return self.finish(None, error) };
        match read.errors.first() {
            None => self.finish(Some(TimeStamp::ZERO), error),
            // A lock from an older transaction says nothing about the safe point. Retry the read,
            // ignoring that lock.
            Some(KeyError::Locked(lock)) if !at.resolved.contains(&lock.start_ts) => {
                at.resolved.push(lock.start_ts);
                self.check_safe_point(now, error, at)
            }
            Some(_) => self.finish(None, error),
        }
    }

    /// Builds the final result. `decision` is the commit timestamp if the transaction committed,
    /// zero if it was rolled back, and `None` if the outcome is unknown.
    fn finish(&self, decision: Option<TimeStamp>, error: Error) -> Output<Finished> {
        let finished = match decision {
            Some(TimeStamp::ZERO) => {
                let start_ts = self.plan.start_ts;
                let then = self.rollback();
                let result = Err(match error {
                    Error::Undetermined { reason, .. } => Error::Aborted { start_ts, reason },
                    error => error,
                });
                Finished { result, then }
            }
            Some(commit_ts) => {
                let then = Some(self.commit(locked_keys(&self.plan.mutations), commit_ts, false));
                Finished { result: Ok(Some(commit_ts)), then }
            }
            None => {
                let operation = "commit".to_owned();
                let result = Err(match error {
                    Error::Undetermined { .. } => error,
                    error => Error::Undetermined { operation, reason: error.to_string() },
                });
                Finished { result, then: None }
            }
        };
        Output::Done(finished)
    }
}

fn too_many_reads() -> Error {
    let message = format!(
        "cannot commit: the serializable transaction needs more than {} bytes to record its reads; \
         use scans instead of many gets, or split the transaction",
        limits::CLIENT_READ_SET_BYTES_MAX
    );
    Error::refused(Code::InvalidRequest, message)
}

/// Returns the keys that the prewrite will lock. `CheckNotExists` mutations take no lock, so their
/// keys are omitted.
fn locked_keys(mutations: &[Mutation]) -> Vec<Bytes> {
    let takes_lock = |mutation: &&Mutation| mutation.op != Op::CheckNotExists;
    mutations.iter().filter(takes_lock).map(|mutation| mutation.key.clone()).collect()
}

impl Machine for Commit {
    type Result = Finished;

    fn step(&mut self, now: Duration, input: Input) -> Output<Finished> {
        let result = self.advance(now, input);
        match self.budget.end_step(now, result) {
            Ok(output) => output,
            Err(error) => self.fail(now, error),
        }
    }
}
