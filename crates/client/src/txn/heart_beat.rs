//! Transaction heartbeats, which extend the primary lock's TTL so that other clients do not roll
//! back a long transaction.
//!
//! The driver stops the heartbeat when the transaction ends. The heartbeat also stops by itself if
//! the primary lock no longer exists, or if the transaction exceeds its maximum lifetime.

use std::time::Duration;

use types::{Bytes, TimeStamp, limits};

use super::{
    command::Command,
    machine::{Input, Machine, Output},
};

/// A state machine that periodically extends a transaction's lock TTL.
#[derive(Debug)]
pub struct HeartBeat {
    primary: Bytes,
    start_ts: TimeStamp,
    started_at: Duration,
    ttl: Duration,
    interval: Duration,
    /// The timeout for one heartbeat. It doubles after a failure, so that heartbeats do not pile up
    /// on the primary key's latch if writes are slow.
    timeout: Duration,
    /// Whether the primary key may not be prewritten yet.
    is_beside_commit: bool,
}

impl HeartBeat {
    /// Creates a heartbeat for transaction `start_ts`. `started_at` is the transaction's start time
    /// on the clock passed to [`Machine::step`]. Each heartbeat keeps the locks valid for another
    /// `ttl`.
    pub fn new(
        primary: Bytes,
        start_ts: TimeStamp,
        started_at: Duration,
        ttl: Duration,
    ) -> HeartBeat {
        HeartBeat {
            primary,
            start_ts,
            started_at,
            ttl,
            interval: ttl / 2,
            timeout: ttl / 2,
            is_beside_commit: false,
        }
    }

    /// Adapts the heartbeat to run beside the commit of an optimistic transaction. It then continues
    /// if the primary lock is missing, because the prewrite may still be in flight.
    pub(super) fn beside_commit(self) -> HeartBeat {
        HeartBeat { is_beside_commit: true, ..self.for_short_ttl() }
    }

    /// Sends the heartbeats earlier, because a short TTL needs a larger margin.
    pub(super) fn for_short_ttl(self) -> HeartBeat {
        HeartBeat { interval: self.ttl / 3, ..self }
    }
}

impl Machine for HeartBeat {
    type Result = ();

    fn step(&mut self, now: Duration, input: Input) -> Output<()> {
        let age = now.saturating_sub(self.started_at);
        match input {
            _ if age > limits::CLIENT_TXN_LIFE => Output::Done(()),
            Input::Ran(Ok(response)) if !response.errors.is_empty() && !self.is_beside_commit => {
                Output::Done(())
            }
            Input::Timer => Output::Run {
                command: Command::HeartBeat {
                    primary: self.primary.clone(),
                    start_ts: self.start_ts,
                    ttl_ms: u64::try_from((age + self.ttl).as_millis()).unwrap_or(u64::MAX),
                },
                timeout: self.timeout,
            },
            // Continue after a failed request too, because the next heartbeat may succeed.
            Input::Ran(Err(_)) => {
                self.timeout = self.timeout.saturating_mul(2).min(self.ttl.saturating_mul(4));
                Output::Wait(self.interval)
            }
            Input::Start | Input::Ran(Ok(_)) | Input::Timestamp(_) => Output::Wait(self.interval),
        }
    }
}
