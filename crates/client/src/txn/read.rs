//! Snapshot reads. A read resolves any locks that it encounters, and then retries the remaining
//! keys.
//!
//! A store reports at most as many locks as the scan's limit. A scan with a small limit that keeps
//! encountering abandoned locks therefore *looks ahead*: it scans for more keys, without values,
//! only to resolve their locks in batches. It never waits for such a lock, because it may not need
//! the key.
//!
//! Invariant: a read returns exactly the data committed at or before its timestamp, regardless of
//! concurrent transactions.

use std::{ops::ControlFlow, time::Duration};

use types::{Code, TimeStamp, limits, marks::mutant};

use super::{
    command::{Command, Count, KeyError, ReadAt, Reply, TxnResponse},
    machine::{
        Input, Machine, Output, RetryBudget, to_client_error, unexpected_reply, yield_to_newer,
    },
    resolve::{Resolver, ResolverInput, Step},
};
use crate::{Error, Result, backoff::BackoffReason, request::VersionedPair};

/// The number of resolution rounds before a scan looks ahead. Ordinary contention needs fewer.
const ROUNDS_BEFORE_LOOKAHEAD: u32 = 4;

/// The state machine for one snapshot read.
#[derive(Debug)]
pub struct Read {
    /// The command for the keys that remain to be read.
    remaining: Option<Command>,
    pairs: Vec<VersionedPair>,
    /// The total size of `pairs`.
    bytes: usize,
    /// The size at which a scan ends before its limit, if the store has paused it.
    bytes_max: usize,
    count: Count,
    resolver: Option<Resolver>,
    budget: RetryBudget,
    /// The number of consecutive resolution rounds that encountered no live transaction.
    rounds: u32,
    /// Whether the pending response or the resolver belongs to a lookahead.
    is_looking_ahead: bool,
    /// The start timestamp of the prewritten transaction that this read validates.
    validated_txn: Option<TimeStamp>,
}

impl Read {
    /// Creates a read. `command` must be a get, batch get or scan. `seed` only affects backoff
    /// jitter.
    pub fn new(command: Command, timeout: Duration, seed: u64) -> Read {
        let budget = RetryBudget::new(command.name(), timeout, seed);
        Read {
            remaining: Some(command),
            pairs: Vec::new(),
            bytes: 0,
            bytes_max: usize::MAX,
            count: Count::default(),
            resolver: None,
            budget,
            rounds: 0,
            is_looking_ahead: false,
            validated_txn: None,
        }
    }

    /// Lets a scan end before its limit once its pairs have reached `bytes_max`. The caller must not
    /// take a result of that size for the end of the range.
    #[cfg(feature = "driver")]
    pub(crate) fn ending_at(self, bytes_max: usize) -> Read {
        Read { bytes_max, ..self }
    }

    /// Returns the result of a count, once the read has finished.
    pub(super) fn count(&self) -> Count {
        self.count
    }

    /// Makes this a read of the prewritten transaction `start_ts`. Like a prewrite, the read then
    /// waits only for older transactions, so that two commits cannot wait for each other.
    pub(super) fn validating(self, start_ts: TimeStamp) -> Read {
        Read { validated_txn: Some(start_ts), ..self }
    }

    fn advance(
        &mut self,
        now: Duration,
        input: Input,
    ) -> Result<Output<Result<Vec<VersionedPair>>>> {
        let event = match input {
            Input::Start => {
                self.budget.start(now);
                return self.read_remaining(now);
            }
            Input::Timer => return self.read_remaining(now),
            Input::Timestamp(ts) => ResolverInput::Timestamp(ts?),
            Input::Ran(response) => ResolverInput::Ran(response?),
        };
        match (self.resolver.take(), event) {
            (Some(resolver), event) => self.resolve(now, resolver, event),
            (None, ResolverInput::Ran(response)) => self.on_response(now, response),
            (None, _) => self.read_remaining(now),
        }
    }

    fn read_remaining(&mut self, now: Duration) -> Result<Output<Result<Vec<VersionedPair>>>> {
        self.is_looking_ahead = false;
        match &self.remaining {
            Some(command) if self.bytes < self.bytes_max => self.budget.run(now, command.clone()),
            _ => Ok(Output::Done(Ok(std::mem::take(&mut self.pairs)))),
        }
    }

    fn on_response(
        &mut self,
        now: Duration,
        mut response: TxnResponse,
    ) -> Result<Output<Result<Vec<VersionedPair>>>> {
        match response.reply {
            Reply::Pairs(_) if self.is_looking_ahead => {}
            Reply::Pairs(ref mut pairs) => {
                self.bytes += pairs.iter().map(VersionedPair::size).sum::<usize>();
                self.pairs.append(pairs);
            }
            Reply::Counted(count) => self.count.add(count),
            Reply::Refused => {}
            _ => return Err(unexpected_reply(&response)),
        }

        let version = self.read_at().map(|at| at.version).unwrap_or_default();
        if !self.is_looking_ahead {
            // A scan that the store has ended early has made progress, so its timeout starts again.
            let left = response.left.map(|unfinished| *unfinished);
            if response.errors.is_empty() && left != self.remaining {
                self.budget.start(now);
            }
            self.remaining = left;
        }

        let mut locks = Vec::new();
        for error in response.errors {
            match error {
                KeyError::Locked(lock) => locks.push(*lock),
                // A read has no locks to lose, so a new transaction would fail in the same way.
                KeyError::Aborted(reason) => {
                    return Err(Error::refused(Code::InvalidRequest, reason));
                }
                error => return Err(to_client_error(&error, version)),
            }
        }

        if locks.is_empty() {
            return self.read_remaining(now);
        }
        if let Some(scan) = self.lookahead() {
            self.is_looking_ahead = true;
            return self.budget.run(now, scan);
        }
        self.budget.set_blockers(&locks);
        self.resolve(now, Resolver::new(locks, version), ResolverInput::Start)
    }

    /// Returns the scan for a lookahead, if one is due. Its limit doubles with every round.
    fn lookahead(&self) -> Option<Command> {
        if self.is_looking_ahead || self.rounds < ROUNDS_BEFORE_LOOKAHEAD {
            return None;
        }
        let Command::Scan { range, limit, direction, at, .. } = self.remaining.clone()? else {
            return None;
        };
        let wider = 2_usize.saturating_pow(self.rounds).min(limits::CLIENT_SCAN_PAGE);
        (wider > limit).then_some(Command::Scan {
            range,
            limit: wider,
            keys_only: true,
            direction,
            at,
        })
    }

    fn resolve(
        &mut self,
        now: Duration,
        mut resolver: Resolver,
        event: ResolverInput,
    ) -> Result<Output<Result<Vec<VersionedPair>>>> {
        let output = match resolver.step(event)? {
            Step::Run(command) => self.budget.run(now, command)?,
            Step::Timestamp => Output::Timestamp,
            Step::Done(resolved) => {
                let is_live = resolved.blocked_by.is_some() || !resolved.pushed.is_empty();
                self.rounds = if is_live { 0 } else { self.rounds.saturating_add(1) };
                if let Some(at) = self.read_at() {
                    at.resolved.extend(resolved.pushed);
                    at.resolved.sort_unstable();
                    at.resolved.dedup();
                }

                return match resolved.blocked_by.filter(|_| !self.is_looking_ahead) {
                    None => {
                        self.budget.set_blockers(&[]);
                        self.read_remaining(now)
                    }
                    Some((Error::Locked { lock_ts, .. }, _))
                        if mutant!("client_bypasses_live_locks") =>
                    {
                        if let Some(at) = self.read_at() {
                            at.resolved.push(lock_ts);
                        }
                        self.read_remaining(now)
                    }
                    Some((error, remaining_ttl)) => {
                        self.check_may_wait(&error)?;
                        let wait =
                            self.budget.wait(now, BackoffReason::Lock, remaining_ttl, error)?;
                        Ok(Output::Wait(wait))
                    }
                };
            }
        };

        self.resolver = Some(resolver);
        Ok(output)
    }

    /// Fails if the read validates a transaction that is older than the lock's holder.
    fn check_may_wait(&self, blocked_by: &Error) -> Result<()> {
        if let Some(start_ts) = self.validated_txn
            && let Error::Locked { lock_ts, key } = blocked_by
            && *lock_ts > start_ts
        {
            return Err(yield_to_newer(start_ts, key, *lock_ts));
        }
        Ok(())
    }

    fn read_at(&mut self) -> Option<&mut ReadAt> {
        match self.remaining.as_mut()? {
            Command::Get { at, .. }
            | Command::BatchGet { at, .. }
            | Command::Scan { at, .. }
            | Command::Count { at, .. } => Some(at),
            _ => None,
        }
    }
}

impl Machine for Read {
    type Result = Result<Vec<VersionedPair>>;

    fn step(&mut self, now: Duration, input: Input) -> Output<Result<Vec<VersionedPair>>> {
        let result = self.advance(now, input);
        self.budget.end_step(now, result).unwrap_or_else(|error: Error| Output::Done(Err(error)))
    }
}

/// The state machine for one count.
#[derive(Debug)]
pub struct Counting(Read);

impl Counting {
    /// Creates a count. `command` must be a [`Command::Count`]. `seed` only affects backoff jitter.
    pub fn new(command: Command, timeout: Duration, seed: u64) -> Counting {
        Counting(Read::new(command, timeout, seed))
    }
}

impl Machine for Counting {
    type Result = Result<Count>;

    fn step(&mut self, now: Duration, input: Input) -> Output<Result<Count>> {
        match self.0.step(now, input).nested() {
            ControlFlow::Continue(result) => Output::Done(result.map(|_| self.0.count)),
            ControlFlow::Break(output) => output,
        }
    }
}

/// Returns a [`ReadAt`] for `version` that ignores no locks.
pub fn at(version: TimeStamp) -> ReadAt {
    ReadAt { version, resolved: Vec::new() }
}
