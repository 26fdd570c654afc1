//! Records request latencies, counts and errors, both per one-second interval and for the whole
//! window.
//!
//! Latencies go into an HDR histogram (1 µs to 60 s, three significant digits). The current
//! interval has its own histogram. When the interval ends, its histogram is merged into the total
//! and only a summary is kept. Intervals in which no request completed are kept too, because they
//! reveal stalls.
//!
//! A request counts towards throughput if it completed inside the window. A closed loop records the
//! latencies of those same requests. An open loop records the latency of every request that was due
//! inside the window, however late the response arrives. Omitting late responses would hide the
//! stall that delayed them.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::error::OpError;

/// The length of a reporting interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// The histogram's upper bound. Longer latencies are clamped to it.
const LATENCY_MAX_US: u64 = 60_000_000;

/// The histogram's precision in significant digits.
const DIGITS: u8 = 3;

/// Creates an empty histogram of latencies in microseconds.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, DIGITS)
        .expect("constant histogram bounds should be valid")
}

/// Counts of failed requests by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Errors {
    /// A server was unreachable, or the outcome of a write is unknown.
    pub(crate) rpc: u64,
    /// A region error persisted after all retries.
    pub(crate) region: u64,
    /// The server rejected the request.
    pub(crate) refused: u64,
    /// A key that should exist was not found.
    pub(crate) missing: u64,
    /// The value's checksum did not match its key, which indicates corrupt data.
    pub(crate) checksum: u64,
    /// No response arrived within the grace period after the window.
    pub(crate) unanswered: u64,
}

impl Errors {
    /// Returns the total number of failed requests.
    pub(crate) fn total(&self) -> u64 {
        self.rpc + self.region + self.refused + self.missing + self.checksum + self.unanswered
    }

    fn count(&mut self, error: &OpError) {
        match error {
            OpError::Rpc(_) => self.rpc += 1,
            OpError::Region(_) => self.region += 1,
            OpError::Rejected(_) => self.refused += 1,
            OpError::Missing => self.missing += 1,
            OpError::Mismatch => self.checksum += 1,
            OpError::Unanswered => self.unanswered += 1,
        }
    }
}

/// A summary of one interval.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Interval {
    /// The interval's start, in seconds since the start of the window.
    pub(crate) second: u64,
    /// The number of successful requests.
    pub(crate) ops: u64,
    /// The number of failed requests.
    pub(crate) errors: u64,
    /// The median latency, or 0 if no request completed.
    pub(crate) p50_us: u64,
    /// The 99th percentile latency.
    pub(crate) p99_us: u64,
    /// The maximum latency.
    pub(crate) max_us: u64,
}

/// The type of load loop, which determines which latencies are recorded. See the module
/// documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loop {
    /// A fixed number of requests is kept in flight.
    Closed,
    /// Requests start on a fixed schedule.
    Open,
}

/// Records request outcomes during one measurement window.
#[derive(Debug)]
pub(crate) struct Recorder {
    kind: Loop,
    start: Instant,
    end: Instant,
    total: Histogram<u64>,
    current: Histogram<u64>,
    current_errors: u64,
    intervals: Vec<Interval>,
    ops: u64,
    puts: u64,
    errors: Errors,
    shed: u64,
    first_error: Option<String>,
}

/// The request outcomes of a finished window.
#[derive(Clone, Debug)]
pub struct Recording {
    /// The recorded latencies, in microseconds.
    pub(crate) latencies: Histogram<u64>,
    /// A summary of each full second of the window, in order.
    pub(crate) intervals: Vec<Interval>,
    /// The length of the window.
    pub(crate) length: Duration,
    /// The number of requests that succeeded inside the window.
    pub(crate) ops: u64,
    /// The number of successful writes, including those before and after the window.
    pub(crate) puts: u64,
    /// Counts of failed requests by cause.
    pub(crate) errors: Errors,
    /// The number of open-loop requests that could not start when they were due.
    pub(crate) shed: u64,
    /// The error message of the first failed request.
    pub(crate) first_error: Option<String>,
}

impl Recorder {
    /// Creates a recorder for the window from `start` to `end`. `start` may be in the future.
    /// Requests that complete before `start` do not count towards throughput or latency.
    pub(crate) fn new(kind: Loop, start: Instant, end: Instant) -> Recorder {
        Recorder {
            kind,
            start,
            end,
            total: histogram(),
            current: histogram(),
            current_errors: 0,
            intervals: Vec::new(),
            ops: 0,
            puts: 0,
            errors: Errors::default(),
            shed: 0,
            first_error: None,
        }
    }

    /// Returns the end time of the window.
    pub(crate) fn end(&self) -> Instant {
        self.end
    }

    /// Ends the window early, at `now`.
    pub(crate) fn end_early(&mut self, now: Instant) {
        self.end = self.end.min(now).max(self.start);
    }

    /// Returns the number of requests that have succeeded inside the window so far.
    pub(crate) fn ops(&self) -> u64 {
        self.ops
    }

    /// Returns the number of requests that have failed so far.
    pub(crate) fn errors(&self) -> u64 {
        self.errors.total()
    }

    /// Records a request that completed at `now`. `started` is the request's start time in a closed
    /// loop, or its due time in an open loop.
    pub(crate) fn completed(
        &mut self,
        now: Instant,
        started: Instant,
        is_put: bool,
        result: Result<(), OpError>,
    ) {
        if is_put && result.is_ok() {
            self.puts += 1;
        }

        let inside = now >= self.start && now < self.end;
        if inside {
            self.advance(now);
        }

        match result {
            Ok(()) => {
                self.ops += u64::from(inside);
                let counts = match self.kind {
                    Loop::Closed => inside,
                    Loop::Open => self.start <= started && started < self.end,
                };
                if counts {
                    // An open-loop response that arrives after the window is added to the last
                    // interval.
                    self.current.saturating_record(micros(now.saturating_duration_since(started)));
                }
            }
            Err(error) => self.failed(inside, &error),
        }
    }

    /// Records that an open-loop request could not start at `due` because the in-flight limit was
    /// reached. If the request starts later, its outcome is recorded by [`Recorder::completed`] as
    /// usual.
    pub(crate) fn shed(&mut self, due: Instant) {
        if self.start <= due && due < self.end {
            self.shed += 1;
        }
    }

    /// Records a request that was abandoned without a response. It counts as failed, with the time
    /// from `due` to `now` as its latency.
    pub(crate) fn unanswered(&mut self, now: Instant, due: Instant) {
        let counts = self.kind == Loop::Closed || (self.start <= due && due < self.end);
        if counts {
            self.failed(false, &OpError::Unanswered);
            self.current.saturating_record(micros(now.saturating_duration_since(due)));
        }
    }

    /// Records an open-loop request that had not started when the window ended. Its queueing time
    /// is recorded as its latency.
    pub(crate) fn never_started(&mut self, now: Instant, due: Instant) {
        if self.start <= due && due < self.end {
            self.current.saturating_record(micros(now.saturating_duration_since(due)));
        }
    }

    /// Finishes the recording and returns the results.
    pub(crate) fn finish(mut self) -> Recording {
        let length = self.end - self.start;
        // The last interval is only reported if it is a full second or the only interval. It is
        // always closed, so that its latencies are merged into the total.
        let full_intervals = length.as_nanos() / INTERVAL.as_nanos();
        if length > Duration::ZERO {
            self.advance(self.end - Duration::from_nanos(1));
        }
        self.close_interval();
        self.intervals.truncate(usize::try_from(full_intervals.max(1)).unwrap_or(usize::MAX));

        Recording {
            latencies: self.total,
            intervals: self.intervals,
            length,
            ops: self.ops,
            puts: self.puts,
            errors: self.errors,
            shed: self.shed,
            first_error: self.first_error,
        }
    }

    fn failed(&mut self, inside: bool, error: &OpError) {
        self.errors.count(error);
        self.current_errors += u64::from(inside);
        self.first_error.get_or_insert_with(|| error.to_string());
    }

    /// Closes all intervals that ended at or before `now`.
    fn advance(&mut self, now: Instant) {
        let index = (now - self.start).as_secs();
        while (self.intervals.len() as u64) < index {
            self.close_interval();
        }
    }

    fn close_interval(&mut self) {
        let second = self.intervals.len() as u64;
        let earlier_ops: u64 = self.intervals.iter().map(|interval| interval.ops).sum();
        let empty = self.current.is_empty();
        let quantile = |q| if empty { 0 } else { self.current.value_at_quantile(q) };
        self.intervals.push(Interval {
            second,
            ops: self.ops - earlier_ops,
            errors: self.current_errors,
            p50_us: quantile(0.5),
            p99_us: quantile(0.99),
            max_us: self.current.max(),
        });
        self.total
            .add(&self.current)
            .expect("interval and total histograms should have the same bounds");
        self.current.reset();
        self.current_errors = 0;
    }
}

impl Recording {
    /// Returns the throughput in successful requests per second.
    pub(crate) fn ops_per_s(&self) -> f64 {
        per_second(self.ops, self.length)
    }

    /// Returns the interval with the lowest throughput, and that throughput in requests per second.
    pub(crate) fn worst_interval(&self) -> Option<(&Interval, f64)> {
        let worst = self.intervals.iter().min_by_key(|interval| interval.ops)?;
        Some((worst, per_second(worst.ops, self.length.min(INTERVAL))))
    }

    /// Returns a latency quantile in microseconds, or 0 if no latency was recorded.
    pub(crate) fn quantile_us(&self, quantile: f64) -> u64 {
        if self.latencies.is_empty() { 0 } else { self.latencies.value_at_quantile(quantile) }
    }
}

fn per_second(count: u64, length: Duration) -> f64 {
    if length.is_zero() { 0.0 } else { count as f64 / length.as_secs_f64() }
}

/// Converts a latency to microseconds. The result is at least 1, the histogram's lower bound.
fn micros(latency: Duration) -> u64 {
    u64::try_from(latency.as_micros()).unwrap_or(LATENCY_MAX_US).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Returns a recorder for a window of `seconds`, and the window's start time. Tests pass in
    /// synthetic times and never sleep.
    fn recorder(kind: Loop, seconds: u64) -> (Recorder, Instant) {
        let start = clock::now() + ms(1_000);
        (Recorder::new(kind, start, start + ms(seconds * 1_000)), start)
    }

    #[test]
    fn intervals_are_merged_into_the_total() {
        let (mut recorder, start) = recorder(Loop::Closed, 3);
        for i in 0..3_000 {
            let now = start + ms(i);
            let latency = ms(1 + i / 1_000); // 1 ms in the first second, then 2 ms, then 3 ms.
            recorder.completed(now, now - latency, false, Ok(()));
        }

        let recording = recorder.finish();
        assert_eq!(recording.ops, 3_000);
        assert_eq!(recording.latencies.len(), 3_000);
        assert_eq!(
            recording.intervals.iter().map(|i| i.ops).collect::<Vec<_>>(),
            [1_000, 1_000, 1_000]
        );
        assert_eq!(
            recording.intervals.iter().map(|i| i.p50_us / 1_000).collect::<Vec<_>>(),
            [1, 2, 3]
        );
        assert_eq!(recording.quantile_us(0.5) / 1_000, 2);
        assert_eq!(recording.latencies.max() / 1_000, 3);
        assert!((recording.ops_per_s() - 1_000.0).abs() < 1e-9);
    }

    #[test]
    fn empty_interval_is_the_worst_interval() {
        let (mut recorder, start) = recorder(Loop::Closed, 4);
        for i in [10, 20, 1_500, 3_900] {
            recorder.completed(start + ms(i), start, false, Ok(()));
        }
        let recording = recorder.finish();
        assert_eq!(recording.intervals.iter().map(|i| i.ops).collect::<Vec<_>>(), [2, 1, 0, 1]);
        let (worst, rate) = recording.worst_interval().unwrap();
        assert_eq!((worst.second, rate), (2, 0.0));
    }

    #[test]
    fn trailing_partial_interval_is_dropped() {
        let start = clock::now();
        let mut recorder = Recorder::new(Loop::Closed, start, start + ms(1_500));
        recorder.completed(start + ms(100), start, false, Ok(()));
        recorder.completed(start + ms(1_400), start, false, Ok(()));
        let recording = recorder.finish();
        assert_eq!(recording.intervals.len(), 1);
        assert_eq!((recording.ops, recording.latencies.len()), (2, 2));

        let mut recorder = Recorder::new(Loop::Closed, start, start + ms(200));
        recorder.completed(start + ms(100), start, false, Ok(()));
        let recording = recorder.finish();
        assert_eq!(
            recording.intervals.len(),
            1,
            "a partial interval should be kept if it is the only one"
        );
        assert_eq!(recording.worst_interval().unwrap().1, 5.0);
    }

    #[test]
    fn closed_loop_counts_requests_completed_in_window() {
        let (mut recorder, start) = recorder(Loop::Closed, 1);
        recorder.completed(start - ms(1), start - ms(5), true, Ok(()));
        recorder.completed(start, start - ms(5), true, Ok(()));
        recorder.completed(start + ms(999), start, true, Ok(()));
        recorder.completed(start + ms(1_000), start, true, Ok(()));
        let recording = recorder.finish();
        assert_eq!((recording.ops, recording.latencies.len()), (2, 2));
        assert_eq!(
            recording.puts, 4,
            "writes should be counted over the whole run, like the server's fsyncs"
        );
    }

    #[test]
    fn open_loop_records_latency_of_all_due_requests() {
        let (mut recorder, start) = recorder(Loop::Open, 1);
        recorder.completed(start + ms(1), start - ms(1), false, Ok(())); // Due before the window.
        recorder.completed(start + ms(500), start + ms(100), false, Ok(()));
        recorder.completed(start + ms(3_000), start + ms(900), false, Ok(())); // Completes after the window.
        let recording = recorder.finish();
        assert_eq!(
            recording.ops, 2,
            "throughput should count requests completed inside the window"
        );
        assert_eq!(
            recording.latencies.len(),
            2,
            "latency should cover requests due inside the window"
        );
        assert_eq!(recording.quantile_us(1.0) / 100_000, 21);
    }

    #[test]
    fn unstarted_and_unanswered_requests_record_waiting_time() {
        let (mut recorder, start) = recorder(Loop::Open, 1);
        recorder.shed(start + ms(500));
        recorder.never_started(start + ms(1_000), start + ms(500));
        recorder.unanswered(start + ms(2_000), start + ms(600));
        let recording = recorder.finish();
        assert_eq!(recording.shed, 1);
        assert_eq!((recording.errors.unanswered, recording.errors.total()), (1, 1));
        assert_eq!(recording.latencies.len(), 2);
        assert!(recording.quantile_us(0.5) >= 499_000 && recording.quantile_us(1.0) >= 1_399_000);
    }

    #[test]
    fn failures_are_counted_by_cause_not_as_throughput() {
        let (mut recorder, start) = recorder(Loop::Closed, 1);
        let now = start + ms(1);
        recorder.completed(now, start, false, Err(OpError::Missing));
        recorder.completed(now, start, false, Err(OpError::Mismatch));
        recorder.completed(now, start, true, Err(OpError::Rejected("no".into())));
        recorder.completed(now, start, true, Err(OpError::Rpc("gone".into())));
        let recording = recorder.finish();
        let expected = Errors { missing: 1, checksum: 1, refused: 1, rpc: 1, ..Errors::default() };
        assert_eq!(recording.errors, expected);
        assert_eq!((recording.ops, recording.puts, recording.intervals[0].errors), (0, 0, 4));
        assert_eq!(recording.first_error.as_deref(), Some("loaded key not found"));
    }

    #[test]
    fn out_of_range_latency_is_clamped() {
        let (mut recorder, start) = recorder(Loop::Open, 1);
        recorder.completed(start + ms(600_000), start, false, Ok(()));
        let recording = recorder.finish();
        assert!(recording.quantile_us(1.0) >= LATENCY_MAX_US);
    }
}
