//! A store with the real admission controller, and one CPU that works in order of arrival.

use std::time::Duration;

use runtime::Rng;
use store_control::admission::{Controller, Grant, Lane, Limits, Load, Now, Rejection, TICK, Work};

use super::Request;
use crate::world::Time;

pub(super) struct Store {
    controller: Controller<Request>,
    /// How far the store's wall clock is ahead of the scheduler's.
    skew_ms: u64,
    busy_until: Time,
    /// The CPU time that was assigned since the last tick, or was still outstanding then.
    assigned: Time,
    busy_percent: u64,
    /// Each time at which the store reported overload, with the heaviest client.
    pub(super) reports: Vec<(Time, String)>,
}

/// Returns the scheduler's wall clock.
pub(super) fn wall_ms(now: Time) -> u64 {
    1_700_000_000_000 + now / 1000
}

impl Store {
    pub(super) fn new(rng: &mut Rng) -> Store {
        let limits = Limits { write_queue_bytes: 64 << 20, read_queue_len: 1, read_threads: 1 };
        Store {
            controller: Controller::new(limits),
            skew_ms: rng.range(0..5),
            busy_until: 0,
            assigned: 0,
            busy_percent: 0,
            reports: Vec::new(),
        }
    }

    /// Queues `cost` for the CPU, and returns the time at which that work is done.
    pub(super) fn work(&mut self, now: Time, cost: Time) -> Time {
        self.assigned += cost;
        self.busy_until = self.busy_until.max(now) + cost;
        self.busy_until
    }

    /// Returns the decision about a request, unless it has to wait.
    pub(super) fn submit(
        &mut self,
        now: Time,
        mut work: Work,
        request: Request,
    ) -> Option<Result<Grant, Rejection>> {
        self.controller.observe(&mut work);
        match self.controller.try_admit(Lane::Write, &work) {
            Some(grant) => Some(Ok(grant)),
            None => self
                .controller
                .enqueue(self.clock(now), Lane::Write, work, request)
                .err()
                .map(|(_, rejection)| Err(rejection)),
        }
    }

    pub(super) fn next(&mut self, now: Time) -> Option<(Request, Result<Grant, Rejection>)> {
        self.controller.next(self.clock(now), Lane::Write)
    }

    pub(super) fn release(&mut self, grant: Grant, latency: Time) {
        self.controller.release(grant, Some(Duration::from_micros(latency)));
    }

    pub(super) fn tick(&mut self, now: Time, fsync: Time) {
        let outstanding = self.busy_until.saturating_sub(now);
        let worked = std::mem::replace(&mut self.assigned, outstanding) - outstanding;
        self.busy_percent = (3 * self.busy_percent + 100 * worked / TICK.as_micros() as u64) / 4;

        let monotonic = Duration::from_micros(now);
        if self.controller.is_active() {
            let fsync = Duration::from_micros(fsync);
            self.controller.tick(
                monotonic,
                Load { busy_percent: self.busy_percent, fsync, ..Load::default() },
            );
        }
        if let Some(clients) = self.controller.overload(monotonic) {
            self.reports.push((now, clients.into_iter().next().unwrap_or_default()));
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.controller.is_active()
    }

    fn clock(&self, now: Time) -> Now {
        Now { monotonic: Duration::from_micros(now), wall_ms: wall_ms(now) + self.skew_ms }
    }
}
