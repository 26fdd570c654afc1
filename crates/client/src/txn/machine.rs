//! The interface and retry helpers shared by the transaction state machines.
//!
//! A state machine does one thing at a time: the driver responds to every [`Output`] except `Done`
//! with exactly one [`Input`]. An operation that spans several stores is still a single command. A
//! [`Call`](crate::Call) splits the command and executes the parts.

use std::{ops::ControlFlow, time::Duration};

use types::{Bytes, TimeStamp};

use super::command::{Command, KeyError, Lock, TxnResponse};
use crate::{
    Error, Kind,
    backoff::{Backoff, BackoffReason},
};

/// An event that the driver passes to [`Machine::step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// Starts the state machine. Must be the first input, and must be passed only once.
    Start,
    /// The result of an [`Output::Run`] command.
    Ran(Result<TxnResponse, Error>),
    /// The result of [`Output::Timestamp`]. The timestamp must be greater than every timestamp that
    /// was issued before the request.
    Timestamp(Result<TimeStamp, Error>),
    /// An [`Output::Wait`] timer expired.
    Timer,
}

/// An action that the driver must perform for a [`Machine`].
#[derive(Clone, Debug, PartialEq)]
pub enum Output<T> {
    /// Execute a command within `timeout`, and pass the result as [`Input::Ran`].
    Run {
        /// The command to execute.
        command: Command,
        /// The timeout for the command, including retries.
        timeout: Duration,
    },
    /// Fetch a timestamp from the TSO, and pass it as [`Input::Timestamp`].
    Timestamp,
    /// Wait for this duration, then pass [`Input::Timer`].
    Wait(Duration),
    /// The state machine has finished with this result.
    Done(T),
}

impl<T> Output<T> {
    /// Continues with the result of a nested state machine. If that machine has not finished, breaks
    /// with its action as an output of the outer machine.
    pub(super) fn nested<U>(self) -> ControlFlow<Output<U>, T> {
        match self {
            Output::Done(result) => ControlFlow::Continue(result),
            Output::Run { command, timeout } => {
                ControlFlow::Break(Output::Run { command, timeout })
            }
            Output::Timestamp => ControlFlow::Break(Output::Timestamp),
            Output::Wait(duration) => ControlFlow::Break(Output::Wait(duration)),
        }
    }
}

/// A state machine for one transactional operation.
pub trait Machine {
    /// The result of the operation.
    type Result;

    /// Processes `input` at the monotonic time `now`, and returns the next action.
    fn step(&mut self, now: Duration, input: Input) -> Output<Self::Result>;
}

/// Wraps a state machine and retries its failed timestamp requests with backoff, up to a timeout.
#[derive(Debug)]
pub struct Retrying<M> {
    machine: M,
    budget: RetryBudget,
    is_waiting: bool,
}

impl<M> Retrying<M> {
    /// Wraps `machine`. `timeout` limits the time spent fetching each timestamp. `seed` only
    /// affects backoff jitter.
    pub fn new(machine: M, timeout: Duration, seed: u64) -> Retrying<M> {
        let budget = RetryBudget::new("timestamp", timeout, seed);
        Retrying { machine, budget, is_waiting: false }
    }
}

impl<M: Machine> Machine for Retrying<M> {
    type Result = M::Result;

    fn step(&mut self, now: Duration, input: Input) -> Output<M::Result> {
        let output = match input {
            Input::Timestamp(Err(error)) if error.is_retryable() => {
                match self.budget.wait(now, BackoffReason::Scheduler, Duration::MAX, error) {
                    Ok(wait) => {
                        self.is_waiting = true;
                        return Output::Wait(wait);
                    }
                    Err(error) => self.machine.step(now, Input::Timestamp(Err(error))),
                }
            }
            Input::Timer if self.is_waiting => {
                self.is_waiting = false;
                return Output::Timestamp;
            }
            input => self.machine.step(now, input),
        };

        // Each timestamp request gets its own deadline.
        if let Output::Timestamp = output {
            self.budget.start(now);
        }
        output
    }
}

/// A request that the deadline ends sooner than this is no evidence against its node.
const CONCLUSIVE_STEP: Duration = Duration::from_secs(2);

/// The timeout, backoff state and first error of one operation.
#[derive(Debug)]
pub(super) struct RetryBudget {
    operation: &'static str,
    timeout: Duration,
    started: Duration,
    backoff: Backoff,
    first_error: Option<Error>,
    /// The error for a lock that has not been resolved yet.
    blocker: Option<Error>,
    /// The start of the current request or wait.
    step_started: Duration,
}

impl RetryBudget {
    pub(super) fn new(operation: &'static str, timeout: Duration, seed: u64) -> RetryBudget {
        let started = Duration::ZERO;
        let backoff = Backoff::new(seed);
        RetryBudget {
            operation,
            timeout,
            started,
            backoff,
            first_error: None,
            blocker: None,
            step_started: started,
        }
    }

    /// Starts the timeout at `now`.
    pub(super) fn start(&mut self, now: Duration) {
        self.started = now;
    }

    /// Returns the time at which the operation times out.
    pub(super) fn deadline(&self) -> Duration {
        self.started.saturating_add(self.timeout)
    }

    fn remaining(&self, now: Duration) -> Duration {
        self.deadline().saturating_sub(now)
    }

    /// Returns an output that runs `command` with the remaining time as its timeout.
    ///
    /// # Errors
    /// Returns `Timeout` if no time remains.
    pub(super) fn run<T>(&mut self, now: Duration, command: Command) -> Result<Output<T>, Error> {
        match self.remaining(now) {
            Duration::ZERO => Err(self.timeout_error(now)),
            timeout => Ok(Output::Run { command, timeout }),
        }
    }

    /// Records `error` and returns the backoff delay, capped at `max_delay`.
    ///
    /// # Errors
    /// Returns `Timeout` with the first recorded error if the delay would reach the deadline.
    pub(super) fn wait(
        &mut self,
        now: Duration,
        reason: BackoffReason,
        max_delay: Duration,
        error: Error,
    ) -> Result<Duration, Error> {
        self.first_error.get_or_insert(error);
        let duration = self.backoff.next(reason).min(max_delay);
        if self.remaining(now) <= duration {
            return Err(self.timeout_error(now));
        }
        Ok(duration)
    }

    /// Records the locks that the operation has met. An empty list means that they are resolved.
    pub(super) fn set_blockers(&mut self, locks: &[Lock]) {
        let error = |lock: &Lock| Error::Locked { lock_ts: lock.start_ts, key: lock.key.clone() };
        self.blocker = locks.first().map(error);
    }

    /// Passes the result of a step through. If waiting for a lock has used up the time, the error
    /// names that lock, and not the node whose request happened to meet the deadline.
    pub(super) fn end_step<T>(
        &mut self,
        now: Duration,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        let step_started = std::mem::replace(&mut self.step_started, now);
        let was_short = self.remaining(step_started) < CONCLUSIVE_STEP;
        let is_timeout =
            |error: &Error| matches!(error.kind(), Kind::Unavailable | Kind::Undetermined);
        match result {
            Err(error) if is_timeout(&error) && was_short && self.blocker.is_some() => {
                self.first_error = self.blocker.take();
                Err(self.timeout_error(now))
            }
            result => result,
        }
    }

    fn timeout_error(&mut self, now: Duration) -> Error {
        Error::Timeout {
            operation: self.operation.to_owned(),
            after: now.saturating_sub(self.started),
            cause: self.first_error.take().map(Box::new),
        }
    }
}

/// Converts a store's key error into a client error for transaction `start_ts`.
pub(super) fn to_client_error(error: &KeyError, start_ts: TimeStamp) -> Error {
    let aborted = |reason: &str| Error::Aborted { start_ts, reason: reason.to_owned() };
    match error {
        KeyError::Locked(lock) => Error::Locked { lock_ts: lock.start_ts, key: lock.key.clone() },
        KeyError::Conflict { commit_ts: TimeStamp::ZERO, .. } => {
            aborted("another client resolved its locks")
        }
        KeyError::Conflict { key, commit_ts } => {
            Error::WriteConflict { start_ts, conflict_commit_ts: *commit_ts, key: key.clone() }
        }
        KeyError::Exists { key } => Error::KeyExists { key: key.clone() },
        KeyError::Deadlock { key, lock_ts } => {
            Error::Deadlock { start_ts, lock_ts: *lock_ts, key: key.clone() }
        }
        KeyError::CommitTooEarly { .. } => {
            aborted("commit timestamp is below the minimum commit timestamp")
        }
        KeyError::Unknown => aborted("transaction not found at its primary key"),
        KeyError::LockNotFound { .. } => aborted("lock not found"),
        KeyError::NotPrimary => aborted("primary key mismatch"),
        KeyError::Aborted(reason) => aborted(reason),
        KeyError::Refused { code, message } => Error::refused(*code, message),
    }
}

/// Returns the error of a transaction that aborts instead of waiting for a newer one.
pub(super) fn yield_to_newer(start_ts: TimeStamp, key: &Bytes, lock_ts: TimeStamp) -> Error {
    Error::LockedByNewer { start_ts, lock_ts, key: key.clone() }
}

/// Returns the error for a reply that does not match its command type. A mismatch indicates a bug
/// in `plan.rs`.
pub(super) fn unexpected_reply(response: &TxnResponse) -> Error {
    Error::BadAnswer { who: "this client".to_owned(), what: format!("{:?}", response.reply) }
}
