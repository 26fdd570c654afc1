//! Decides how long concurrent writes wait for each other.
//!
//! A *round* proposes the writes that have arrived. Whatever its size, it costs every replica an
//! fsync, messages and thread wakeups. These cost more than ten small writes. Under concurrent load,
//! the next round therefore waits until most recent writers have returned, or until an interval has
//! passed since the previous round.
//!
//! The interval follows the commit latency, so it suits fast and slow machines. It is longer while
//! CPU time is scarce, because smaller rounds would then wait for a CPU instead.

use std::{collections::VecDeque, time::Duration};

use runtime::task::CpuTimes;

use crate::store::{RequestKind, Token};

/// With fewer concurrent requests, no write waits. One client's transaction usually has fewer.
const CONCURRENCY_MIN: usize = 8;

/// A round of this many writes starts at once.
const BATCH_SIZE_MAX: usize = 128;

/// The maximum size of the writes that wait for a round. A larger round saves nothing.
pub(super) const BATCH_BYTES_MAX: usize = 64 << 10;

/// Timers are too inaccurate for a shorter interval.
const INTERVAL_MIN: Duration = Duration::from_micros(100);

/// The recent load, and the time of the next round.
#[derive(Debug, Default)]
pub struct GroupCommit {
    interval_max: Duration,
    /// The slowly decaying peak of the pending requests.
    concurrency: usize,
    /// The moving average of the time from a round's start to its responses.
    latency: Duration,
    /// The last write and the start of the round that is being timed.
    timed: Option<(Token, Duration)>,
    next_round: Duration,
    /// The poll thread's CPU times at the last check.
    cpu: CpuTimes,
    is_cpu_scarce: bool,
}

impl GroupCommit {
    /// Creates the state of an idle store. No write waits longer than `interval_max`.
    pub fn new(interval_max: Duration) -> GroupCommit {
        GroupCommit { interval_max, ..GroupCommit::default() }
    }

    /// Returns the number of writes that start the next round early, and the time until it starts
    /// anyway. Returns `None` if any write starts it.
    pub fn wait(&self, now: Duration) -> Option<(usize, Duration)> {
        let batch_size = if self.is_cpu_scarce { self.concurrency } else { self.concurrency / 2 };
        (now < self.next_round)
            .then(|| (batch_size.clamp(1, BATCH_SIZE_MAX), self.next_round - now))
    }

    /// Records a round that ends with the write `last`. `pending` counts all unanswered requests.
    pub fn on_round(&mut self, now: Duration, last: Token, pending: usize) {
        self.concurrency = pending.min(2 * BATCH_SIZE_MAX).max(self.concurrency * 15 / 16);
        self.timed.get_or_insert((last, now));

        let interval = if self.is_cpu_scarce { self.latency * 2 } else { self.latency / 2 };
        let interval = interval.min(self.interval_max);
        let must_wait = self.concurrency >= CONCURRENCY_MIN && interval >= INTERVAL_MIN;
        self.next_round = if must_wait { now + interval } else { now };
    }

    /// Records a response. A later write also ends the timing, in case the timed one is stuck.
    pub fn on_response(&mut self, token: Token, now: impl FnOnce() -> Duration) {
        if let Some((_, start)) = self.timed.take_if(|(last, _)| token >= *last) {
            let latency = now().saturating_sub(start).min(self.interval_max.saturating_mul(2));
            self.latency = (self.latency * 7 + latency) / 8;
        }
    }

    /// Ages the load. Under load, checks how long the poll thread has waited for a CPU.
    pub fn tick(&mut self, cpu_times: impl FnOnce() -> Option<CpuTimes>) {
        if self.concurrency >= CONCURRENCY_MIN
            && let Some(cpu) = cpu_times()
        {
            let running = cpu.running.saturating_sub(self.cpu.running);
            let waiting = cpu.waiting.saturating_sub(self.cpu.waiting);
            self.is_cpu_scarce = waiting > running / 4;
            self.cpu = cpu;
        }
        self.concurrency = self.concurrency * 3 / 4;
    }
}

/// How a request relates to the writes that wait for a round.
#[derive(Clone, Copy, Debug)]
pub enum Precedence {
    /// A read overtakes them.
    Overtakes,
    /// A write of this many bytes joins them.
    Joins(usize),
    /// Any other request starts the round, because it must not overtake earlier writes.
    Follows,
}

impl Precedence {
    /// Classifies a request.
    pub fn of(kind: &RequestKind) -> Precedence {
        match kind {
            RequestKind::Write { command, .. } => Precedence::Joins(command.len()),
            _ if kind.is_read() => Precedence::Overtakes,
            _ => Precedence::Follows,
        }
    }
}

/// The writes that wait for the next round. Each method moves the released requests to `ready`.
#[derive(Debug)]
pub struct HeldWrites<T> {
    pub(super) writes: Vec<T>,
    pub(super) bytes: usize,
    /// The number of writes that start the round.
    batch_size: usize,
}

impl<T> Default for HeldWrites<T> {
    fn default() -> HeldWrites<T> {
        HeldWrites { writes: Vec::new(), bytes: 0, batch_size: 1 }
    }
}

impl<T> HeldWrites<T> {
    /// Adds a request. Returns false if the request is held.
    pub fn admit(&mut self, precedence: Precedence, request: T, ready: &mut VecDeque<T>) -> bool {
        if let Precedence::Overtakes = precedence {
            ready.push_back(request);
            return true;
        }

        self.writes.push(request);
        if let Precedence::Joins(bytes) = precedence {
            self.bytes += bytes;
            if !self.is_full() {
                return false;
            }
        }

        // Writes that arrive before the driver takes the round join it.
        self.set_batch_size(1, ready);
        true
    }

    /// Sets the number of writes that start the round. A size of 1 releases all writes.
    pub fn set_batch_size(&mut self, batch_size: usize, ready: &mut VecDeque<T>) {
        self.batch_size = batch_size;
        if self.is_full() {
            ready.extend(self.writes.drain(..));
            self.bytes = 0;
        }
    }

    fn is_full(&self) -> bool {
        self.writes.len() >= self.batch_size || self.bytes > BATCH_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Runs rounds of `writers` writes. Returns the batch size and the rounded interval in µs.
    fn run(group: &mut GroupCommit, writers: usize, latency: Duration) -> Option<(usize, u128)> {
        for round in 0..100 {
            group.on_round(Duration::ZERO, Token(round), writers);
            group.on_response(Token(round), || latency);
        }
        let (batch_size, interval) = group.wait(Duration::ZERO)?;
        assert_eq!(group.wait(interval), None);
        Some((batch_size, interval.as_micros().next_multiple_of(10)))
    }

    fn cpu(running_ms: u32, waiting_ms: u32) -> Option<CpuTimes> {
        let mut cpu = CpuTimes::default();
        cpu.running = MS * running_ms;
        cpu.waiting = MS * waiting_ms;
        Some(cpu)
    }

    #[test]
    fn lone_writer_does_not_wait_even_after_a_load() {
        let mut group = GroupCommit::new(4 * MS);
        assert_eq!(run(&mut group, 1, MS), None);
        assert!(run(&mut group, 10_000, MS).is_some());
        assert_eq!(run(&mut group, 1, MS), None);
        group.tick(|| panic!("a store without load should not check its CPU times"));
    }

    #[test]
    fn interval_follows_the_latency_within_limits() {
        let mut group = GroupCommit::new(4 * MS);
        assert_eq!(run(&mut group, 64, MS), Some((32, 500)));
        assert_eq!(run(&mut group, 1000, 100 * MS), Some((BATCH_SIZE_MAX, 4000)));
        assert_eq!(run(&mut group, 64, MS / 10), None);
        assert_eq!(run(&mut GroupCommit::new(Duration::ZERO), 64, MS), None);
    }

    #[test]
    fn rounds_grow_only_while_cpu_time_is_scarce() {
        let mut group = GroupCommit::new(4 * MS);
        run(&mut group, 64, MS);
        group.tick(|| cpu(20, 20));
        assert_eq!(run(&mut group, 64, MS), Some((64, 2000)));
        group.tick(|| cpu(40, 21));
        assert_eq!(run(&mut group, 64, MS), Some((32, 500)));
    }
}
