//! The open loop starts requests on a seeded schedule, regardless of how fast the target responds.
//! It measures the latency that users would see at a given request rate.
//!
//! To avoid coordinated omission, latency is measured from the time a request was due, not from the
//! time it was sent. A stall in the target or in this process thus adds to the latency of every
//! request that was due during the stall.
//!
//! A 1 ms timer releases all requests that are due. The loop never busy-waits, because on a small
//! machine busy-waiting would take CPU from the server. Latencies therefore include up to 1 ms of
//! pacing delay.
//!
//! If the in-flight limit is reached when a request is due, the request is counted as "shed". A
//! shed request is delayed, not dropped. It starts as soon as a slot is free, and its latency
//! includes the queueing time. If it never starts, the queueing time alone is recorded as its
//! latency. Any shed request means that the target could not sustain the rate.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use tokio::{
    task::{JoinHandle, JoinSet, spawn_local},
    time::MissedTickBehavior,
};

use crate::{
    clock,
    target::Target,
    window::{Arrivals, WindowState},
};

/// The interval at which due requests are released.
const TICK: Duration = Duration::from_millis(1);

/// The sequence of times at which requests are due.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    arrivals: Arrivals,
    rate: f64,
    rng: fastrand::Rng,
    start: Instant,
    /// The sequence number of the next request.
    index: u64,
    /// The due time of the next request, relative to `start`.
    offset: Duration,
}

impl Schedule {
    /// Creates a schedule of `rate` requests per second beginning at `start`. `rate` must be
    /// positive.
    pub(crate) fn new(arrivals: Arrivals, rate: f64, seed: u64, start: Instant) -> Schedule {
        assert!(rate > 0.0, "request rate must be positive");
        Schedule {
            arrivals,
            rate,
            rng: fastrand::Rng::with_seed(seed),
            start,
            index: 0,
            offset: Duration::ZERO,
        }
    }

    /// Returns the time at which the next request is due.
    fn next_due(&self) -> Instant {
        self.start + self.offset
    }

    /// Advances to the following request.
    fn advance(&mut self) {
        self.index += 1;
        self.offset = match self.arrivals {
            // Compute the offset from the sequence number so that rounding errors do not
            // accumulate.
            Arrivals::Constant => Duration::from_secs_f64(self.index as f64 / self.rate),
            // The random number is in [0, 1), so the logarithm's argument is positive and the
            // result is finite.
            Arrivals::Poisson => {
                self.offset + Duration::from_secs_f64(-(1.0 - self.rng.f64()).ln() / self.rate)
            }
        };
    }
}

/// Decides which requests to start. It does no I/O and does not read the clock.
#[derive(Debug)]
struct Pacer {
    schedule: Schedule,
    /// A copy of the schedule, positioned at the first request that has not been counted as shed.
    /// The copy runs ahead of `schedule` while the in-flight limit is reached.
    shed: Option<Schedule>,
}

impl Pacer {
    fn new(schedule: Schedule) -> Pacer {
        Pacer { schedule, shed: None }
    }

    /// Releases up to `free_slots` requests that are due at `now`, by appending their due times to
    /// `release`. Any remaining due requests are appended to `shed`. A request is reported as shed
    /// only once.
    fn release(
        &mut self,
        now: Instant,
        free_slots: usize,
        release: &mut Vec<Instant>,
        shed: &mut Vec<Instant>,
    ) {
        while release.len() < free_slots && now >= self.schedule.next_due() {
            release.push(self.schedule.next_due());
            self.schedule.advance();
        }
        if self.schedule.next_due() > now {
            return;
        }
        let ahead = match &mut self.shed {
            Some(ahead) if ahead.index >= self.schedule.index => ahead,
            stale => stale.insert(self.schedule.clone()),
        };
        while now >= ahead.next_due() {
            shed.push(ahead.next_due());
            ahead.advance();
        }
    }

    /// Returns the due times of all requests that were due before `end` but never released.
    fn unreleased(mut self, end: Instant) -> impl Iterator<Item = Instant> {
        std::iter::from_fn(move || {
            let due = self.schedule.next_due();
            self.schedule.advance();
            (due < end).then_some(due)
        })
    }
}

/// On every tick, calls `start_requests` with the due times of the requests to start. Returns when
/// the load is stopped.
async fn pace(
    schedule: Schedule,
    outstanding_max: usize,
    shared: &WindowState,
    mut start_requests: impl FnMut(&[Instant]),
) {
    let mut pacer = Pacer::new(schedule);
    let mut release = Vec::new();
    let mut shed = Vec::new();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);

    while !shared.is_stopped() {
        tick.tick().await;
        // A late tick must not start requests that were due after the window ended.
        let now = clock::now().min(shared.end());
        let free_slots = outstanding_max.saturating_sub(shared.in_flight());
        pacer.release(now, free_slots, &mut release, &mut shed);
        shared.record(|recorder| {
            for due in shed.drain(..) {
                recorder.shed(due);
            }
        });

        if !release.is_empty() {
            start_requests(&release);
            release.clear();
        }
    }

    let now = clock::now();
    shared.record(|recorder| {
        for due in pacer.unreleased(recorder.end()) {
            recorder.never_started(now, due);
        }
    });
}

/// Spawns the task that starts the requests of `schedule`, and waits for their responses.
pub(crate) fn spawn(
    target: Rc<dyn Target>,
    schedule: Schedule,
    outstanding_max: usize,
    shared: Rc<WindowState>,
) -> JoinHandle<()> {
    spawn_local(async move {
        let mut requests = JoinSet::new();
        pace(schedule, outstanding_max, &shared, |due| {
            // Reap the finished requests.
            while requests.try_join_next().is_some() {}
            for &due in due {
                let op = shared.next_op();
                let ticket = shared.start_request(due, op.is_put());
                let target = target.clone();
                requests.spawn_local(async move { ticket.end(target.call(op).await) });
            }
        })
        .await;

        while requests.join_next().await.is_some() {}
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn due_times(mut schedule: Schedule, count: usize) -> Vec<Duration> {
        let start = schedule.start;
        (0..count)
            .map(|_| {
                let due = schedule.next_due() - start;
                schedule.advance();
                due
            })
            .collect()
    }

    #[test]
    fn constant_arrivals_do_not_drift() {
        let times = due_times(Schedule::new(Arrivals::Constant, 3.0, 1, clock::now()), 3_000_001);
        assert_eq!(times[0], Duration::ZERO);
        assert_eq!(times[3], Duration::from_secs(1));
        assert_eq!(times[3_000_000], Duration::from_secs(1_000_000));
    }

    #[test]
    fn poisson_arrivals_have_expected_mean_and_variance() {
        let schedule = |seed| Schedule::new(Arrivals::Poisson, 1_000.0, seed, clock::now());
        let times = due_times(schedule(5), 100_001);
        let gaps: Vec<f64> =
            times.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64() * 1_000.0).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance =
            gaps.iter().map(|gap| (gap - mean) * (gap - mean)).sum::<f64>() / gaps.len() as f64;
        // The standard deviation of an exponential distribution equals its mean.
        assert!((mean - 1.0).abs() < 0.02, "mean gap {mean} ms");
        assert!((variance - 1.0).abs() < 0.05, "variance {variance}");
        assert_eq!(times[..100], due_times(schedule(5), 100)[..]);
        assert_ne!(times[..100], due_times(schedule(6), 100)[..]);
    }

    #[test]
    fn pacer_stall_is_charged_to_every_due_request() {
        let start = clock::now();
        let mut pacer = Pacer::new(Schedule::new(Arrivals::Constant, 1_000.0, 1, start));
        let mut release = Vec::new();
        let mut shed = Vec::new();
        pacer.release(start, 100, &mut release, &mut shed);
        assert_eq!(release, [start]);
        release.clear();
        // The next tick is 10 ms late. It releases ten requests, each with its original due time.
        pacer.release(start + ms(10), 100, &mut release, &mut shed);
        assert_eq!(release, (1..=10).map(|i| start + ms(i)).collect::<Vec<_>>());
        assert!(shed.is_empty());
    }

    #[test]
    fn shed_requests_are_counted_once_and_keep_due_times() {
        let start = clock::now();
        let mut pacer = Pacer::new(Schedule::new(Arrivals::Poisson, 1_000.0, 1, start));
        let mut release = Vec::new();
        let mut shed = Vec::new();

        pacer.release(start + ms(50), 2, &mut release, &mut shed);
        assert_eq!(release.len(), 2);
        let first = shed.clone();
        assert!(first.len() > 20 && first[0] > release[1], "{} shed", first.len());

        // Only requests that became due since the last call are reported as shed.
        shed.clear();
        pacer.release(start + ms(60), 0, &mut Vec::new(), &mut shed);
        assert!(!shed.is_empty() && shed[0] > first[first.len() - 1]);

        // Once slots are free, the shed requests start in order with their original due times.
        let all = [first, shed.clone()].concat();
        release.clear();
        shed.clear();
        pacer.release(start + ms(60), 1_000, &mut release, &mut shed);
        assert_eq!(release, all);
        assert!(shed.is_empty());

        // A second stall reports newly shed requests again.
        pacer.release(start + ms(100), 0, &mut Vec::new(), &mut shed);
        assert!(shed.iter().all(|due| start + ms(60) < *due && *due <= start + ms(100)));
    }

    #[test]
    fn unreleased_requests_are_reported_at_end() {
        let start = clock::now();
        let mut pacer = Pacer::new(Schedule::new(Arrivals::Constant, 1_000.0, 1, start));
        pacer.release(start + ms(9), 4, &mut Vec::new(), &mut Vec::new());
        let rest: Vec<Instant> = pacer.unreleased(start + ms(10)).collect();
        assert_eq!(rest, (4..10).map(|i| start + ms(i)).collect::<Vec<_>>());
    }
}
