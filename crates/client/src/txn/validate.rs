//! Validates a serializable transaction: repeats its reads at its commit timestamp, and fails if a
//! result differs.
//!
//! Once a read at a TSO timestamp has returned, no other transaction can commit at or below that
//! timestamp in the keys or the range that the read covered. A validated transaction has therefore
//! seen exactly the data that precedes its commit.

use std::{ops::ControlFlow, time::Duration};

use types::TimeStamp;

use super::{
    command::ReadAt,
    machine::{Input, Machine, Output},
    read::Read,
    read_set::{Expected, ReadSet},
};
use crate::{Error, Result};

/// The state machine that repeats the reads of a prewritten transaction.
#[derive(Debug)]
pub(super) struct Validation {
    reads: ReadSet,
    start_ts: TimeStamp,
    commit_ts: TimeStamp,
    deadline: Duration,
    seed: u64,
    current: Option<(Read, Expected)>,
}

impl Validation {
    /// Creates a validation that fails with a timeout at the time `deadline`.
    pub(super) fn new(
        reads: ReadSet,
        start_ts: TimeStamp,
        commit_ts: TimeStamp,
        deadline: Duration,
        seed: u64,
    ) -> Validation {
        Validation { reads, start_ts, commit_ts, deadline, seed, current: None }
    }

    pub(super) fn commit_ts(&self) -> TimeStamp {
        self.commit_ts
    }

    fn next_read(&mut self, now: Duration) -> Option<(Read, Expected)> {
        // The read must not see the transaction's own locks.
        let at = ReadAt { version: self.commit_ts, resolved: vec![self.start_ts] };
        let (command, expected) = self.reads.pop(at)?;
        let read = Read::new(command, self.deadline.saturating_sub(now), self.seed);
        Some((read.validating(self.start_ts), expected))
    }
}

impl Machine for Validation {
    type Result = Result<()>;

    fn step(&mut self, now: Duration, mut input: Input) -> Output<Result<()>> {
        while let Some((mut read, expected)) = self.current.take().or_else(|| self.next_read(now)) {
            let pairs = match read.step(now, input).nested() {
                ControlFlow::Continue(Ok(pairs)) => pairs,
                ControlFlow::Continue(Err(error)) => return Output::Done(Err(error)),
                ControlFlow::Break(output) => {
                    self.current = Some((read, expected));
                    return output;
                }
            };

            if let Some(key) = expected.find_change(&pairs, read.count()) {
                return Output::Done(Err(Error::WriteConflict {
                    start_ts: self.start_ts,
                    conflict_commit_ts: TimeStamp::ZERO,
                    key: key.clone(),
                }));
            }
            input = Input::Start;
        }
        Output::Done(Ok(()))
    }
}
