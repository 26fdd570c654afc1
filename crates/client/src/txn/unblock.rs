//! Resolves the locks that block a change feed, by the same rules as a read.

use std::time::Duration;

use types::TimeStamp;

use super::{
    command::Lock,
    machine::{Input, Machine, Output},
    resolve::{Resolver, ResolverInput, Step},
};
use crate::Result;

/// A state machine that resolves a set of locks for a reader. It returns the live transactions that
/// can no longer commit at or below the read timestamp, and fails if another one is still live.
#[derive(Debug)]
#[non_exhaustive]
pub struct ResolveLocks {
    resolver: Resolver,
    timeout: Duration,
}

impl ResolveLocks {
    /// Creates a machine for a read at `read_ts`. `timeout` applies to each command.
    pub(crate) fn new(locks: Vec<Lock>, read_ts: TimeStamp, timeout: Duration) -> ResolveLocks {
        ResolveLocks { resolver: Resolver::new(locks, read_ts), timeout }
    }

    fn advance(&mut self, input: Input) -> Result<Output<Result<Vec<TimeStamp>>>> {
        let input = match input {
            Input::Start | Input::Timer => ResolverInput::Start,
            Input::Timestamp(ts) => ResolverInput::Timestamp(ts?),
            Input::Ran(response) => ResolverInput::Ran(response?),
        };
        match self.resolver.step(input)? {
            Step::Run(command) => Ok(Output::Run { command, timeout: self.timeout }),
            Step::Timestamp => Ok(Output::Timestamp),
            Step::Done(resolved) => match resolved.blocked_by {
                Some((error, _)) => Err(error),
                None => Ok(Output::Done(Ok(resolved.pushed))),
            },
        }
    }
}

impl Machine for ResolveLocks {
    type Result = Result<Vec<TimeStamp>>;

    fn step(&mut self, _: Duration, input: Input) -> Output<Self::Result> {
        self.advance(input).unwrap_or_else(|error| Output::Done(Err(error)))
    }
}
