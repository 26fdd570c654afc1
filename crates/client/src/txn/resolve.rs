//! The lock resolver. It checks the status of the transactions that hold blocking locks, and cleans
//! up after finished or abandoned ones.
//!
//! Each lock refers to a primary key, which records the transaction's status. An expired
//! transaction is rolled back at its primary key, unless it uses async commit. In that case it is
//! committed if and only if all its keys are prewritten. The outcome is then applied to the locks
//! that were encountered.
//!
//! Invariant: a lock is resolved only according to the primary key's status, or that of all keys
//! for an async commit. Resolution is idempotent, so several clients can do it concurrently.
//!
//! The resolver never waits. It returns the remaining TTL of live transactions, and the caller
//! backs off.

use std::{collections::VecDeque, time::Duration};

use types::{Bytes, TimeStamp, marks::mutant};

use super::{
    command::{Action, Answered, CheckStatus, Command, KeyError, Lock, Reply},
    machine::{error_of, surprise},
};
use crate::{Error, Result};

/// The result of resolving a set of locks.
#[derive(Debug, Default)]
pub(super) struct Resolved {
    /// Live transactions whose minimum commit timestamp was pushed above the read timestamp. The
    /// reader can ignore their locks.
    pub(super) pushed: Vec<TimeStamp>,
    /// If live transactions still block the caller, the error for the first one and the shortest
    /// remaining TTL.
    pub(super) alive: Option<(Error, Duration)>,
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
pub(super) enum Told {
    Start,
    Ran(Answered),
    Timestamp(TimeStamp),
}

/// A transaction whose locks were encountered.
#[derive(Debug)]
struct Met {
    /// One of the transaction's locks.
    lock: Lock,
    /// The keys on which its locks were encountered.
    keys: Vec<Bytes>,
    /// Whether to roll back if the primary key has no record of the transaction. Set once the lock
    /// has expired.
    rollback_if_unknown: bool,
    /// Whether the transaction is known to have fallen back from async commit to 2PC.
    force_two_phases: bool,
    /// Whether this is the client's own abandoned transaction, which is resolved regardless of its
    /// TTL.
    is_own: bool,
}

#[derive(Debug)]
enum State {
    /// Fetching the current timestamp.
    Clock,
    /// Checking the status at the primary key.
    Status(Met),
    /// Checking the secondary keys of an async commit.
    Secondaries(Met, Box<Lock>),
    /// Committing, rolling back or releasing the locks.
    Ending,
}

/// A state machine that resolves a set of locks, one transaction at a time.
#[derive(Debug)]
pub(super) struct Resolver {
    queue: VecDeque<Met>,
    caller_ts: TimeStamp,
    now_ts: TimeStamp,
    state: State,
    resolved: Resolved,
    /// The commit timestamp of the most recently resolved transaction, or zero if it was rolled
    /// back.
    decision: Option<TimeStamp>,
}

impl Resolver {
    /// Creates a resolver for `locks`. `caller_ts` is the read timestamp, or zero for a writer,
    /// which cannot bypass locks.
    pub(super) fn new(locks: Vec<Lock>, caller_ts: TimeStamp) -> Resolver {
        let mut queue: VecDeque<Met> = VecDeque::new();
        for lock in locks {
            let known = queue.iter_mut().find(|met| {
                met.lock.start_ts == lock.start_ts
                    && met.lock.is_pessimistic == lock.is_pessimistic
                    && met.lock.primary == lock.primary
            });
            match known {
                Some(met) => met.keys.push(lock.key),
                None => queue.push_back(Met {
                    keys: vec![lock.key.clone()],
                    lock,
                    rollback_if_unknown: false,
                    force_two_phases: false,
                    is_own: false,
                }),
            }
        }
        for met in &mut queue {
            met.keys.sort_unstable();
            met.keys.dedup();
        }
        let (state, resolved) = (State::Clock, Resolved::default());
        Resolver { queue, caller_ts, now_ts: TimeStamp::ZERO, state, resolved, decision: None }
    }

    /// Creates a resolver that determines the status of the client's own transaction, and rolls it
    /// back unless it has committed.
    pub(super) fn of_own(start_ts: TimeStamp, primary: Bytes) -> Resolver {
        let lock = Lock { key: primary.clone(), primary, start_ts, ..Lock::default() };
        let mut resolver = Resolver::new(vec![lock], TimeStamp::ZERO);
        if let Some(met) = resolver.queue.front_mut() {
            met.is_own = true;
            met.rollback_if_unknown = true;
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
    pub(super) fn step(&mut self, told: Told) -> Result<Step> {
        let answered = match told {
            // The client's own transaction is resolved regardless of its TTL, so no timestamp is
            // needed.
            Told::Start if self.queue.iter().all(|met| met.is_own) => return self.next(),
            Told::Start => return Ok(Step::Timestamp),
            Told::Timestamp(now) => {
                self.now_ts = now;
                return self.next();
            }
            Told::Ran(answered) => answered,
        };
        match std::mem::replace(&mut self.state, State::Clock) {
            State::Status(met) => self.on_status(met, answered),
            State::Secondaries(met, primary) => self.on_secondaries(met, &primary, answered),
            State::Clock | State::Ending => match answered.errors.first() {
                Some(error) => Err(error_of(error, TimeStamp::ZERO)),
                None => self.next(),
            },
        }
    }

    /// Starts on the next transaction, or finishes if there is none.
    fn next(&mut self) -> Result<Step> {
        match self.queue.pop_front() {
            Some(met) => Ok(self.ask(met)),
            None => Ok(Step::Done(std::mem::take(&mut self.resolved))),
        }
    }

    fn ask(&mut self, met: Met) -> Step {
        let lock = &met.lock;
        let check = CheckStatus {
            primary: lock.primary.clone(),
            lock_ts: lock.start_ts,
            caller_ts: self.caller_ts,
            // A store reports a TTL of zero to request that the lock be resolved immediately.
            current_ts: if lock.ttl_ms == 0 { TimeStamp::MAX } else { self.now_ts },
            rollback_if_unknown: met.rollback_if_unknown,
            force_two_phases: met.force_two_phases,
            met_pessimistic: lock.is_pessimistic,
        };
        self.state = State::Status(met);
        Step::Run(Command::CheckStatus(check))
    }

    fn on_status(&mut self, mut met: Met, answered: Answered) -> Result<Step> {
        match answered.errors.into_iter().next() {
            None => {}
            Some(KeyError::Unknown) => {
                // Until the lock expires, the primary key's prewrite may still be in flight.
                let left = self.left(met.lock.start_ts, met.lock.ttl_ms);
                if !left.is_zero() {
                    return self.let_live(&met, left);
                }
                met.rollback_if_unknown = true;
                return Ok(self.ask(met));
            }
            // The transaction chose a new primary key after failing to lock the first one. This
            // pessimistic lock is stale and can be released.
            Some(KeyError::NotPrimary) if met.lock.is_pessimistic => {
                return Ok(self.unlock(met));
            }
            Some(error) => return Err(error_of(&error, met.lock.start_ts)),
        }
        let Reply::Status { ttl_ms, commit_ts, action, lock } = answered.reply else {
            return Err(surprise(&Answered::ok(answered.reply)));
        };
        if ttl_ms == 0 {
            return Ok(match action {
                Action::Undecided => self.unlock(met),
                // A pessimistic lock that was never prewritten has no value to commit.
                Action::None | Action::Pushed if met.lock.is_pessimistic => self.unlock(met),
                Action::None | Action::Pushed => self.end(met.lock.start_ts, met.keys, commit_ts),
            });
        }
        let left = if met.is_own { Duration::ZERO } else { self.left(met.lock.start_ts, ttl_ms) };
        match lock {
            Some(primary) if primary.is_async && !met.force_two_phases && left.is_zero() => {
                self.ask_secondaries(met, primary)
            }
            _ if action == Action::Pushed && self.caller_ts != TimeStamp::ZERO => {
                self.resolved.pushed.push(met.lock.start_ts);
                self.next()
            }
            _ => self.let_live(&met, left),
        }
    }

    fn ask_secondaries(&mut self, met: Met, primary: Box<Lock>) -> Result<Step> {
        if primary.secondaries.is_empty() {
            let commit_ts = primary.min_commit_ts;
            return Ok(self.end_all(met, &primary, commit_ts));
        }
        let mut keys = primary.secondaries.clone();
        keys.sort_unstable();
        let start_ts = met.lock.start_ts;
        self.state = State::Secondaries(met, primary);
        Ok(Step::Run(Command::CheckSecondaries { keys, start_ts }))
    }

    fn on_secondaries(&mut self, mut met: Met, primary: &Lock, answered: Answered) -> Result<Step> {
        if let Some(error) = answered.errors.first() {
            return Err(error_of(error, met.lock.start_ts));
        }
        let Reply::Secondaries { locks, commit_ts } = answered.reply else {
            return Err(surprise(&answered));
        };
        if commit_ts != TimeStamp::ZERO {
            return Ok(self.end_all(met, primary, commit_ts));
        }
        if locks.len() < primary.secondaries.len() && !mutant!("client_commits_half_prewritten") {
            // At least one key is not prewritten, and the check has ensured that it never will be.
            return Ok(self.end_all(met, primary, TimeStamp::ZERO));
        }
        if locks.iter().any(|lock| !lock.is_async) {
            met.force_two_phases = true;
            return Ok(self.ask(met));
        }
        let earliest = locks.iter().map(|lock| lock.min_commit_ts).max().unwrap_or_default();
        Ok(self.end_all(met, primary, earliest.max(primary.min_commit_ts)))
    }

    /// Commits or rolls back all keys of an async commit.
    fn end_all(&mut self, met: Met, primary: &Lock, commit_ts: TimeStamp) -> Step {
        let mut keys = primary.secondaries.clone();
        keys.push(primary.key.clone());
        keys.extend(met.keys);
        keys.sort_unstable();
        keys.dedup();
        self.end(met.lock.start_ts, keys, commit_ts)
    }

    fn end(&mut self, start_ts: TimeStamp, keys: Vec<Bytes>, commit_ts: TimeStamp) -> Step {
        self.decision = Some(commit_ts);
        self.state = State::Ending;
        Step::Run(Command::Resolve { keys, start_ts, commit_ts })
    }

    /// Releases the transaction's pessimistic locks.
    fn unlock(&mut self, met: Met) -> Step {
        self.state = State::Ending;
        let for_update_ts = match met.lock.for_update_ts {
            TimeStamp::ZERO => TimeStamp::MAX,
            ts => ts,
        };
        Step::Run(Command::Unlock { keys: met.keys, start_ts: met.lock.start_ts, for_update_ts })
    }

    /// Records that the transaction is still live, and moves on to the next one.
    fn let_live(&mut self, met: &Met, left: Duration) -> Result<Step> {
        let error = Error::Locked { lock_ts: met.lock.start_ts, key: met.lock.key.clone() };
        self.resolved.alive = Some(match self.resolved.alive.take() {
            Some((first, shortest)) => (first, shortest.min(left)),
            None => (error, left),
        });
        self.next()
    }

    /// Returns the remaining TTL of a transaction. Stores compare whole milliseconds, so a lock
    /// expires one millisecond after its TTL.
    fn left(&self, start_ts: TimeStamp, ttl_ms: u64) -> Duration {
        let end = start_ts.physical_ms().saturating_add(ttl_ms).saturating_add(1);
        Duration::from_millis(end.saturating_sub(self.now_ts.physical_ms()))
    }
}
