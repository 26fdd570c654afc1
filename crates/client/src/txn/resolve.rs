//! The lock resolver. It checks the status of the transactions that hold blocking locks, and
//! removes the locks of finished or abandoned transactions.
//!
//! Each lock refers to a primary key, which records the transaction's status. An expired
//! transaction is rolled back at its primary key, unless it uses async commit. An expired async
//! commit transaction is committed if all its keys are prewritten, and rolled back if not. The
//! outcome is then applied to the locks that were encountered.
//!
//! Invariant: a lock is resolved only according to the status of the primary key, or the status of
//! all keys for an async commit. Resolution is idempotent, so several clients can resolve the same
//! locks concurrently.
//!
//! The resolver never waits. It returns the remaining TTL of live transactions, and the caller
//! backs off.

use std::{collections::VecDeque, time::Duration};

use types::{Bytes, TimeStamp, marks::mutant};

use super::{
    command::{Action, CheckStatus, Command, KeyError, Lock, Reply, TxnResponse},
    machine::{to_client_error, unexpected_reply},
};
use crate::{Error, Result};

/// The result of resolving a set of locks.
#[derive(Debug, Default)]
pub(super) struct Resolved {
    /// Live transactions whose minimum commit timestamp was pushed above the read timestamp. The
    /// reader can ignore their locks.
    pub(super) pushed: Vec<TimeStamp>,
    /// Set if live transactions still block the caller. Holds the `Locked` error for the first such
    /// transaction, and the shortest remaining TTL among them.
    pub(super) blocked_by: Option<(Error, Duration)>,
}

/// The next action for the resolver's caller.
#[derive(Debug)]
pub(super) enum Step {
    Run(Command),
    Timestamp,
    Done(Resolved),
}

/// An input to the resolver.
#[derive(Debug)]
pub(super) enum ResolverInput {
    Start,
    Ran(TxnResponse),
    Timestamp(TimeStamp),
}

/// A transaction whose locks were encountered.
#[derive(Debug)]
struct LockHolder {
    /// One of the transaction's locks.
    lock: Lock,
    /// The keys on which the transaction's locks were encountered.
    keys: Vec<Bytes>,
    /// Whether to roll back if the primary key has no record of the transaction. This flag is set
    /// once the lock has expired.
    rollback_if_unknown: bool,
    /// Whether the transaction is known to have fallen back from async commit to 2PC.
    force_two_phases: bool,
    /// Whether this is the client's own transaction. The client has given up on committing it, so
    /// it is resolved regardless of its TTL.
    is_own: bool,
}

#[derive(Debug)]
enum State {
    /// Fetching the current timestamp.
    FetchingTimestamp,
    /// Checking the status at the primary key.
    Status(LockHolder),
    /// Checking the secondary keys of an async commit.
    Secondaries(LockHolder, Box<Lock>),
    /// Committing, rolling back or releasing the locks.
    Resolving,
}

/// A state machine that resolves a set of locks, one transaction at a time.
#[derive(Debug)]
pub(super) struct Resolver {
    queue: VecDeque<LockHolder>,
    caller_ts: TimeStamp,
    now_ts: TimeStamp,
    state: State,
    resolved: Resolved,
    /// The commit timestamp of the most recently resolved transaction, or zero if it was rolled
    /// back.
    decision: Option<TimeStamp>,
}

impl Resolver {
    /// Creates a resolver for `locks`. `caller_ts` is the read timestamp. A writer cannot bypass
    /// locks, and passes zero.
    pub(super) fn new(locks: Vec<Lock>, caller_ts: TimeStamp) -> Resolver {
        // Group the locks, so that one status check covers all keys of a holder.
        let mut queue: VecDeque<LockHolder> = VecDeque::new();
        for lock in locks {
            let existing = queue.iter_mut().find(|holder| {
                holder.lock.start_ts == lock.start_ts
                    && holder.lock.is_pessimistic == lock.is_pessimistic
                    && holder.lock.primary == lock.primary
            });
            match existing {
                Some(holder) => holder.keys.push(lock.key),
                None => queue.push_back(LockHolder {
                    keys: vec![lock.key.clone()],
                    lock,
                    rollback_if_unknown: false,
                    force_two_phases: false,
                    is_own: false,
                }),
            }
        }

        for holder in &mut queue {
            holder.keys.sort_unstable();
            holder.keys.dedup();
        }

        let state = State::FetchingTimestamp;
        let resolved = Resolved::default();
        Resolver { queue, caller_ts, now_ts: TimeStamp::ZERO, state, resolved, decision: None }
    }

    /// Creates a resolver that determines the status of the client's own transaction. The resolver
    /// rolls the transaction back unless it has committed.
    pub(super) fn for_own_txn(start_ts: TimeStamp, primary: Bytes) -> Resolver {
        let lock = Lock { key: primary.clone(), primary, start_ts, ..Lock::default() };
        let mut resolver = Resolver::new(vec![lock], TimeStamp::ZERO);
        if let Some(holder) = resolver.queue.front_mut() {
            holder.is_own = true;
            holder.rollback_if_unknown = true;
        }
        resolver
    }

    /// Returns the commit timestamp of the most recently resolved transaction, zero if it was
    /// rolled back, or `None` if unknown.
    pub(super) fn decision(&self) -> Option<TimeStamp> {
        self.decision
    }

    /// Processes an input and returns the next action.
    ///
    /// # Errors
    /// Returns an error if a store sends an unexpected key error or reply.
    pub(super) fn step(&mut self, input: ResolverInput) -> Result<Step> {
        let response = match input {
            // The client's own transaction is resolved regardless of its TTL, so no timestamp is
            // needed.
            ResolverInput::Start if self.queue.iter().all(|holder| holder.is_own) => {
                return self.next();
            }
            ResolverInput::Start => return Ok(Step::Timestamp),
            ResolverInput::Timestamp(now) => {
                self.now_ts = now;
                return self.next();
            }
            ResolverInput::Ran(response) => response,
        };

        match std::mem::replace(&mut self.state, State::FetchingTimestamp) {
            State::Status(holder) => self.on_status(holder, response),
            State::Secondaries(holder, primary) => self.on_secondaries(holder, &primary, response),
            State::FetchingTimestamp | State::Resolving => match response.errors.first() {
                Some(error) => Err(to_client_error(error, TimeStamp::ZERO)),
                None => self.next(),
            },
        }
    }

    /// Starts resolving the next transaction, or finishes if no transactions remain.
    fn next(&mut self) -> Result<Step> {
        match self.queue.pop_front() {
            Some(holder) => Ok(self.check_status(holder)),
            None => Ok(Step::Done(std::mem::take(&mut self.resolved))),
        }
    }

    fn check_status(&mut self, holder: LockHolder) -> Step {
        let lock = &holder.lock;
        let check = CheckStatus {
            primary: lock.primary.clone(),
            lock_ts: lock.start_ts,
            caller_ts: self.caller_ts,
            // A store reports a TTL of zero to request that the lock be resolved immediately.
            current_ts: if lock.ttl_ms == 0 { TimeStamp::MAX } else { self.now_ts },
            rollback_if_unknown: holder.rollback_if_unknown,
            force_two_phases: holder.force_two_phases,
            met_pessimistic: lock.is_pessimistic,
        };
        self.state = State::Status(holder);
        Step::Run(Command::CheckStatus(check))
    }

    fn on_status(&mut self, mut holder: LockHolder, response: TxnResponse) -> Result<Step> {
        match response.errors.into_iter().next() {
            None => {}
            Some(KeyError::Unknown) => {
                // Until the lock expires, the primary key's prewrite may still be in flight.
                let remaining_ttl = self.remaining_ttl(holder.lock.start_ts, holder.lock.ttl_ms);
                if !remaining_ttl.is_zero() {
                    return self.record_live(&holder, remaining_ttl);
                }
                holder.rollback_if_unknown = true;
                return Ok(self.check_status(holder));
            }
            // The transaction failed to lock its original primary key and chose a new primary. This
            // pessimistic lock is stale and can be released.
            Some(KeyError::NotPrimary) if holder.lock.is_pessimistic => {
                return Ok(self.unlock(holder));
            }
            Some(error) => return Err(to_client_error(&error, holder.lock.start_ts)),
        }
        let Reply::Status { ttl_ms, commit_ts, action, lock } = response.reply else {
            return Err(unexpected_reply(&TxnResponse::ok(response.reply)));
        };

        // A TTL of zero means that the primary key holds no lock of this transaction.
        if ttl_ms == 0 {
            return Ok(match action {
                Action::Undecided => self.unlock(holder),
                // A pessimistic lock that was never prewritten has no value to commit.
                Action::None | Action::Pushed if holder.lock.is_pessimistic => self.unlock(holder),
                Action::None | Action::Pushed => {
                    self.resolve(holder.lock.start_ts, holder.keys, commit_ts)
                }
            });
        }

        // The primary is still locked. The secondaries decide an expired async commit.
        let remaining_ttl = if holder.is_own {
            Duration::ZERO
        } else {
            self.remaining_ttl(holder.lock.start_ts, ttl_ms)
        };
        match lock {
            Some(primary)
                if primary.is_async && !holder.force_two_phases && remaining_ttl.is_zero() =>
            {
                self.check_secondaries(holder, primary)
            }
            _ if action == Action::Pushed && self.caller_ts != TimeStamp::ZERO => {
                self.resolved.pushed.push(holder.lock.start_ts);
                self.next()
            }
            _ => self.record_live(&holder, remaining_ttl),
        }
    }

    fn check_secondaries(&mut self, holder: LockHolder, primary: Box<Lock>) -> Result<Step> {
        if primary.secondaries.is_empty() {
            let commit_ts = primary.min_commit_ts;
            return Ok(self.resolve_all(holder, &primary, commit_ts));
        }
        let mut keys = primary.secondaries.clone();
        keys.sort_unstable();
        let start_ts = holder.lock.start_ts;
        self.state = State::Secondaries(holder, primary);
        Ok(Step::Run(Command::CheckSecondaries { keys, start_ts }))
    }

    fn on_secondaries(
        &mut self,
        mut holder: LockHolder,
        primary: &Lock,
        response: TxnResponse,
    ) -> Result<Step> {
        if let Some(error) = response.errors.first() {
            return Err(to_client_error(error, holder.lock.start_ts));
        }
        let Reply::Secondaries { locks, commit_ts } = response.reply else {
            return Err(unexpected_reply(&response));
        };

        // One committed key proves that the transaction has committed.
        if commit_ts != TimeStamp::ZERO {
            return Ok(self.resolve_all(holder, primary, commit_ts));
        }

        if locks.len() < primary.secondaries.len() && !mutant!("client_commits_half_prewritten") {
            // At least one key is not prewritten. The check has rolled that key back, so the
            // transaction can never commit.
            return Ok(self.resolve_all(holder, primary, TimeStamp::ZERO));
        }

        // A store fell back to 2PC, so only the primary key decides the outcome.
        if locks.iter().any(|lock| !lock.is_async) {
            holder.force_two_phases = true;
            return Ok(self.check_status(holder));
        }

        // All keys are prewritten, so the transaction has committed.
        let min_commit_ts = locks.iter().map(|lock| lock.min_commit_ts).max().unwrap_or_default();
        Ok(self.resolve_all(holder, primary, min_commit_ts.max(primary.min_commit_ts)))
    }

    /// Commits or rolls back all keys of an async commit.
    fn resolve_all(&mut self, holder: LockHolder, primary: &Lock, commit_ts: TimeStamp) -> Step {
        let mut keys = primary.secondaries.clone();
        keys.push(primary.key.clone());
        keys.extend(holder.keys);
        keys.sort_unstable();
        keys.dedup();
        self.resolve(holder.lock.start_ts, keys, commit_ts)
    }

    fn resolve(&mut self, start_ts: TimeStamp, keys: Vec<Bytes>, commit_ts: TimeStamp) -> Step {
        self.decision = Some(commit_ts);
        self.state = State::Resolving;
        Step::Run(Command::Resolve { keys, start_ts, commit_ts })
    }

    /// Releases the transaction's pessimistic locks.
    fn unlock(&mut self, holder: LockHolder) -> Step {
        self.state = State::Resolving;
        let for_update_ts = match holder.lock.for_update_ts {
            TimeStamp::ZERO => TimeStamp::MAX,
            ts => ts,
        };
        Step::Run(Command::Unlock {
            keys: holder.keys,
            start_ts: holder.lock.start_ts,
            for_update_ts,
        })
    }

    /// Records that the transaction is still live, and moves on to the next transaction.
    fn record_live(&mut self, holder: &LockHolder, remaining_ttl: Duration) -> Result<Step> {
        let error = Error::Locked { lock_ts: holder.lock.start_ts, key: holder.lock.key.clone() };
        self.resolved.blocked_by = Some(match self.resolved.blocked_by.take() {
            Some((first, shortest)) => (first, shortest.min(remaining_ttl)),
            None => (error, remaining_ttl),
        });
        self.next()
    }

    /// Returns the remaining TTL of a transaction. Stores compare timestamps in whole milliseconds,
    /// so a lock counts as expired only one millisecond after its TTL ends.
    fn remaining_ttl(&self, start_ts: TimeStamp, ttl_ms: u64) -> Duration {
        // As in the stores, the maximum timestamp expires a lock with any TTL.
        if self.now_ts == TimeStamp::MAX {
            return Duration::ZERO;
        }
        let end = start_ts.physical_ms().saturating_add(ttl_ms).saturating_add(1);
        Duration::from_millis(end.saturating_sub(self.now_ts.physical_ms()))
    }
}
