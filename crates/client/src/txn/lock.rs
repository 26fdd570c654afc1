//! Acquires pessimistic locks, and optionally reads the latest values of the locked keys.
//!
//! On a write conflict, the request is retried with a newer `for_update_ts`. The returned values
//! are therefore always the latest, and cannot change while the locks are held.
//!
//! A key that the transaction already holds is only read. A store may have lost its lock, and locking
//! the key again would hide that loss from the prewrite.
//!
//! If the transaction has read a key from its snapshot, the request compares that value with the
//! latest one. A difference is a write conflict, because a write based on the read would lose an update.
//!
//! On failure, the locks acquired by this request are released ([`Finished::then`]). Locks that the
//! transaction held before are kept.

use std::{collections::BTreeSet, ops::ControlFlow, time::Duration};

use types::{Bytes, TimeStamp};

use super::{
    command::{Command, KeyError, LockKeys, Reply, TxnResponse},
    machine::{Input, Machine, Output, RetryBudget, to_client_error, unexpected_reply},
    read::{self, Read},
    reads::Detail,
    resolve::{Resolver, ResolverInput, Step},
};
use crate::{Error, Result, backoff::BackoffReason, request::VersionedPair};

/// How long a store may wait for another transaction's lock. After this timeout, the client checks
/// the status of the lock holder.
const LOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The extra work that a pessimistic lock request performs on its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockIntent {
    /// Only lock the keys.
    Nothing,
    /// Also return the latest values of the keys.
    Values,
    /// Lock the keys only if none of them exists.
    Absence,
}

/// The keys and parameters of a pessimistic lock request.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The keys to lock, sorted and without duplicates.
    pub keys: Vec<Bytes>,
    /// The subset of `keys` that the transaction has already locked. These keys stay locked even if
    /// the request fails.
    pub held: Vec<Bytes>,
    /// The subset of `keys` that must still be as the transaction has seen them in its snapshot.
    pub read: Vec<(Bytes, Detail)>,
    /// Whether to also read the values or check that the keys do not exist.
    pub wish: LockIntent,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The time at which the transaction began, on the clock passed to [`Machine::step`].
    pub began: Duration,
    /// How long the locks remain valid after they are acquired.
    pub ttl: Duration,
    /// Whether the transaction holds no locks yet.
    pub is_first: bool,
    /// Whether the transaction has only just begun. The first attempt then locks at the start
    /// timestamp, which saves a request to the TSO.
    pub is_fresh: bool,
}

/// The result of a successful pessimistic lock request.
#[derive(Clone, Debug, PartialEq)]
pub struct Locked {
    /// The keys that exist and their values, sorted by key. Complete only if values were requested
    /// or compared.
    pub pairs: Vec<VersionedPair>,
    /// The timestamp at which the keys were locked.
    pub for_update_ts: TimeStamp,
}

/// The outcome of a pessimistic lock request.
#[derive(Clone, Debug, PartialEq)]
pub struct Finished {
    /// The locked keys, or the error.
    pub result: Result<Locked>,
    /// After a failure, a cleanup command that releases any locks that were acquired. If the caller
    /// does not run the command, other clients resolve the locks when they encounter them.
    pub then: Option<Command>,
}

#[derive(Debug)]
enum State {
    /// Fetching the `for_update_ts`.
    FetchingForUpdateTs,
    /// Reading the keys that the transaction already holds.
    ReadingHeld,
    /// Locking the keys.
    Locking,
    /// Resolving locks that blocked the request.
    Resolving(Box<Resolver>),
    /// Reading the snapshot's values of the keys in [`Plan::read`].
    Comparing(Box<Read>),
}

/// The state machine for one pessimistic lock request.
#[derive(Debug)]
pub struct Lock {
    plan: Plan,
    for_update_ts: TimeStamp,
    /// The keys that remain to be locked.
    remaining_keys: Vec<Bytes>,
    pairs: Vec<VersionedPair>,
    state: State,
    budget: RetryBudget,
    seed: u64,
}

impl Lock {
    /// Creates a lock request that may take up to `timeout`. `seed` only affects backoff jitter.
    pub fn new(plan: Plan, timeout: Duration, seed: u64) -> Lock {
        Lock {
            remaining_keys: plan.keys.clone(),
            plan,
            for_update_ts: TimeStamp::ZERO,
            pairs: Vec::new(),
            state: State::FetchingForUpdateTs,
            budget: RetryBudget::new("lock", timeout, seed),
            seed,
        }
    }

    fn advance(&mut self, now: Duration, input: Input) -> Result<Output<Finished>> {
        match (std::mem::replace(&mut self.state, State::FetchingForUpdateTs), input) {
            (_, Input::Start) => {
                self.budget.start(now);
                if self.plan.is_fresh {
                    return self.advance(now, Input::Timestamp(Ok(self.plan.start_ts)));
                }
                Ok(Output::Timestamp)
            }
            (State::FetchingForUpdateTs, Input::Timestamp(ts)) => {
                // Lock all keys again at the new timestamp, because values read earlier may be
                // stale.
                self.for_update_ts = ts?;
                self.remaining_keys = self.plan.keys.clone();
                self.pairs.clear();
                self.read_held(now)
            }
            (State::ReadingHeld, Input::Ran(response)) => self.on_held_read(now, response?),
            (State::ReadingHeld, _) => self.read_held(now),
            (State::FetchingForUpdateTs, _) => Ok(Output::Timestamp),
            (State::Locking, Input::Ran(response)) => self.on_response(now, response?),
            (State::Locking, _) => self.lock(now),
            (State::Resolving(resolver), Input::Ran(response)) => {
                self.resolve(now, resolver, ResolverInput::Ran(response?))
            }
            (State::Resolving(resolver), Input::Timestamp(ts)) => {
                self.resolve(now, resolver, ResolverInput::Timestamp(ts?))
            }
            (State::Resolving(_), Input::Timer) => self.lock(now),
            (State::Comparing(read), input) => self.compare(now, read, input),
        }
    }

    fn read_held(&mut self, now: Duration) -> Result<Output<Finished>> {
        if self.plan.held.is_empty() {
            return self.lock(now);
        }

        self.state = State::ReadingHeld;
        let at = read::at(self.for_update_ts);
        self.budget.run(now, Command::BatchGet { keys: self.plan.held.clone(), at })
    }

    fn on_held_read(&mut self, now: Duration, response: TxnResponse) -> Result<Output<Finished>> {
        let start_ts = self.plan.start_ts;
        match response.errors.first() {
            None => {}
            Some(KeyError::Locked(_)) => {
                let reason = "a pessimistic lock was lost to another transaction".to_owned();
                return Err(Error::Aborted { start_ts, reason });
            }
            Some(error) => return Err(to_client_error(error, start_ts)),
        }
        let Reply::Pairs(pairs) = response.reply else { return Err(unexpected_reply(&response)) };
        if let (LockIntent::Absence, Some(pair)) = (self.plan.wish, pairs.first()) {
            return Err(Error::KeyExists { key: pair.key.clone() });
        }

        self.pairs.extend(pairs);
        let mut held: BTreeSet<&Bytes> = BTreeSet::new();
        held.extend(self.plan.held.iter());
        self.remaining_keys.retain(|key| !held.contains(key));
        if self.remaining_keys.is_empty() { self.on_locked(now) } else { self.lock(now) }
    }

    fn on_locked(&mut self, now: Duration) -> Result<Output<Finished>> {
        self.pairs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        if self.plan.read.is_empty() {
            return Ok(self.finish());
        }

        let at = read::at(self.plan.start_ts);
        let keys = self.plan.read.iter().map(|(key, _)| key.clone()).collect();
        let command = Command::BatchGet { keys, at };
        let read = Read::new(command, self.budget.deadline().saturating_sub(now), self.seed);
        self.compare(now, Box::new(read), Input::Start)
    }

    fn compare(
        &mut self,
        now: Duration,
        mut read: Box<Read>,
        input: Input,
    ) -> Result<Output<Finished>> {
        let mut snapshot = match read.step(now, input).nested() {
            ControlFlow::Continue(pairs) => pairs?,
            ControlFlow::Break(output) => {
                self.state = State::Comparing(read);
                return Ok(output);
            }
        };
        snapshot.sort_unstable_by(|a, b| a.key.cmp(&b.key));

        let start_ts = self.plan.start_ts;
        for (key, detail) in &self.plan.read {
            let seen = find(&snapshot, key);
            if is_same(seen, find(&self.pairs, key), *detail) {
                continue;
            }

            let key = key.clone();
            return Err(match seen.and_then(|pair| pair.deadline) {
                Some(deadline) if deadline.has_passed(self.for_update_ts) => {
                    Error::DeadlinePassed { start_ts, key, deadline }
                }
                _ => Error::WriteConflict { start_ts, conflict_commit_ts: TimeStamp::ZERO, key },
            });
        }
        Ok(self.finish())
    }

    fn finish(&mut self) -> Output<Finished> {
        let pairs = std::mem::take(&mut self.pairs);
        let locked = Locked { pairs, for_update_ts: self.for_update_ts };
        Output::Done(Finished { result: Ok(locked), then: None })
    }

    fn lock(&mut self, now: Duration) -> Result<Output<Finished>> {
        let lock_ttl = now.saturating_sub(self.plan.began).saturating_add(self.plan.ttl);
        let command = Command::Lock(LockKeys {
            keys: self.remaining_keys.clone(),
            must_not_exist: self.plan.wish == LockIntent::Absence,
            wants_values: match self.plan.wish {
                LockIntent::Nothing => !self.plan.read.is_empty(),
                LockIntent::Values => true,
                LockIntent::Absence => false,
            },
            primary: self.plan.primary.clone(),
            start_ts: self.plan.start_ts,
            for_update_ts: self.for_update_ts,
            ttl_ms: u64::try_from(lock_ttl.as_millis()).unwrap_or(u64::MAX),
            is_first: self.plan.is_first && self.plan.keys.len() == 1,
            wait_ms: u64::try_from(LOCK_WAIT_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
        });
        self.state = State::Locking;
        self.budget.run(now, command)
    }

    fn on_response(
        &mut self,
        now: Duration,
        mut response: TxnResponse,
    ) -> Result<Output<Finished>> {
        match response.reply {
            Reply::Pairs(ref mut pairs) => self.pairs.append(pairs),
            Reply::Refused => {}
            _ => return Err(unexpected_reply(&response)),
        }

        // A fair request has locked its key at the timestamp of a newer version.
        if let (Reply::Pairs(_), [KeyError::Conflict { commit_ts, .. }], None) =
            (&response.reply, &response.errors[..], &response.left)
        {
            self.for_update_ts = *commit_ts;
            return self.on_locked(now);
        }

        let mut locks = Vec::new();
        let mut conflict = None;
        for error in response.errors {
            match error {
                KeyError::Locked(lock) => locks.push(*lock),
                KeyError::Conflict { commit_ts, .. } if commit_ts != TimeStamp::ZERO => {
                    conflict = Some(to_client_error(&error, self.plan.start_ts));
                }
                error => return Err(to_client_error(&error, self.plan.start_ts)),
            }
        }

        // After a write conflict, start again with a newer `for_update_ts`.
        if let Some(error) = conflict {
            let wait = self.budget.wait(now, BackoffReason::Conflict, Duration::MAX, error)?;
            return Ok(if wait.is_zero() { Output::Timestamp } else { Output::Wait(wait) });
        }

        let Some(unfinished) = response.left else { return self.on_locked(now) };

        // Resolve the blocking locks, and then lock the remaining keys.
        if let Command::Lock(unfinished) = *unfinished {
            self.remaining_keys = unfinished.keys;
        }
        self.budget.set_blockers(&locks);
        self.resolve(now, Box::new(Resolver::new(locks, TimeStamp::ZERO)), ResolverInput::Start)
    }

    fn resolve(
        &mut self,
        now: Duration,
        mut resolver: Box<Resolver>,
        event: ResolverInput,
    ) -> Result<Output<Finished>> {
        let output = match resolver.step(event)? {
            Step::Run(command) => self.budget.run(now, command)?,
            Step::Timestamp => Output::Timestamp,
            Step::Done(resolved) => {
                return match resolved.blocked_by {
                    None => {
                        self.budget.set_blockers(&[]);
                        self.lock(now)
                    }
                    Some((error, remaining_ttl)) => {
                        self.state = State::Locking;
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
}

/// Returns the pair of `key` in the sorted `pairs`.
fn find<'a>(pairs: &'a [VersionedPair], key: &Bytes) -> Option<&'a VersionedPair> {
    pairs.binary_search_by(|pair| pair.key.cmp(key)).ok().map(|index| &pairs[index])
}

/// Returns whether a locked key is as the application has seen it.
fn is_same(seen: Option<&VersionedPair>, locked: Option<&VersionedPair>, detail: Detail) -> bool {
    match (seen, locked) {
        // TiKV and stores of 0.5.0 report no version with a lock.
        (Some(seen), Some(locked))
            if detail == Detail::Values || locked.version == TimeStamp::ZERO =>
        {
            seen.value == locked.value
        }
        _ => seen == locked,
    }
}

impl Machine for Lock {
    type Result = Finished;

    fn step(&mut self, now: Duration, input: Input) -> Output<Finished> {
        let result = self.advance(now, input);
        self.budget.end_step(now, result).unwrap_or_else(|error: Error| {
            let start_ts = self.plan.start_ts;
            let for_update_ts = self.for_update_ts;
            let mut keys = self.plan.keys.clone();
            keys.retain(|key| self.plan.held.binary_search(key).is_err());
            // Without a `for_update_ts`, no lock request has been sent and there is nothing to
            // release.
            let may_hold_locks = for_update_ts != TimeStamp::ZERO && !keys.is_empty();
            let then = may_hold_locks.then_some(Command::Unlock { keys, start_ts, for_update_ts });
            Output::Done(Finished { result: Err(error), then })
        })
    }
}
