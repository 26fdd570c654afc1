//! Resolves the locks that garbage collection (GC) finds below its safe point.
//!
//! A transaction that started below the safe point may no longer run, so its locks count as
//! expired regardless of their TTL. The transaction is rolled back unless it has already committed.

use std::time::Duration;

use types::TimeStamp;

use super::{
    command::Lock,
    machine::{Input, Machine, Output},
    resolve::{Resolver, ResolverInput, Step},
};
use crate::Result;

/// A state machine that resolves a set of locks without waiting for their TTLs. It succeeds only if
/// every lock is resolved.
#[derive(Debug)]
#[non_exhaustive]
pub struct ExpireLocks {
    resolver: Resolver,
    timeout: Duration,
}

impl ExpireLocks {
    /// Creates a machine that resolves `locks`. `timeout` applies to each command.
    pub fn new(mut locks: Vec<Lock>, timeout: Duration) -> ExpireLocks {
        for lock in &mut locks {
            lock.ttl_ms = 0;
        }
        ExpireLocks { resolver: Resolver::new(locks, TimeStamp::ZERO), timeout }
    }

    fn advance(&mut self, input: Input) -> Result<Output<Result<()>>> {
        let input = match input {
            Input::Ran(response) => ResolverInput::Ran(response?),
            // Every lock has expired at the maximum timestamp.
            _ => ResolverInput::Timestamp(TimeStamp::MAX),
        };
        match self.resolver.step(input)? {
            Step::Run(command) => Ok(Output::Run { command, timeout: self.timeout }),
            Step::Timestamp => Ok(Output::Timestamp),
            Step::Done(resolved) => match resolved.blocked_by {
                Some((error, _)) => Err(error),
                None => Ok(Output::Done(Ok(()))),
            },
        }
    }
}

impl Machine for ExpireLocks {
    type Result = Result<()>;

    fn step(&mut self, _: Duration, input: Input) -> Output<Result<()>> {
        self.advance(input).unwrap_or_else(|error| Output::Done(Err(error)))
    }
}
