//! The timestamp oracle (TSO), which allocates strictly increasing timestamps for the whole
//! cluster.
//!
//! A timestamp consists of a physical time in milliseconds and a logical counter. Clients subtract
//! timestamps to compute durations such as lock TTLs, so the physical part must advance at roughly
//! the rate of real time. The oracle therefore keeps its own *TSO time*, which follows the
//! monotonic clock and slews by up to 10% towards a *reference clock*. `time/clocks.rs` chooses
//! that clock, and steps TSO time forward if it is more than [`CLOCK_TOLERANCE`] behind.
//!
//! Timestamps are allocated from a *window*, a range of physical time that is reserved in the log
//! in advance.
//!
//! Invariant: a timestamp is returned to a client only after its window is durable. After a
//! restart, allocation resumes at the end of the last window. That point is above every earlier
//! timestamp, regardless of the clock. If the reference is behind, TSO time resumes one window
//! length before that point, so repeated restarts do not make TSO time drift ahead.
//!
//! If demand exceeds the logical range of a millisecond, timestamps run ahead of TSO time by at
//! most [`TSO_AHEAD_MAX`]. If the next window waits for a slow disk, timestamps stay in the current
//! window as in PD, and fall behind TSO time by at most [`LAG_MAX`]. A longer window would avoid
//! that lag, but recovery and other members rely on the window length.

use std::{ops::Range, time::Duration};

use types::{
    TimeStamp,
    limits::{TSO_AHEAD_MAX, TSO_COUNT_MAX, TSO_WINDOW},
    marks::mutant,
    timestamp::{LOGICAL_BITS, LOGICAL_END},
};

use crate::Now;

/// The first physical time in milliseconds that does not fit in a timestamp.
const PHYSICAL_END: u64 = 1 << (64 - LOGICAL_BITS);

/// The minimum distance by which a new window extends past the current timestamp. The minimum
/// applies when timestamps already run ahead of TSO time. It is kept short, because each restart
/// skips the rest of the window and so pushes timestamps even further ahead.
const WINDOW_MIN: Duration = Duration::from_millis(100);

/// The disk is slow if a window is still not durable after this time.
const SLOW_WINDOW: Duration = Duration::from_millis(500);

/// How far timestamps may fall behind TSO time before requests wait for the disk. It covers three
/// fsyncs of 3 s.
const LAG_MAX: Duration = Duration::from_secs(10);

/// Two clocks agree if they differ by at most this much. It covers the delay of a message between
/// continents, and is well below [`TSO_WINDOW`].
pub(crate) const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// The timestamp oracle.
#[derive(Clone, Debug, Default)]
pub(crate) struct Oracle {
    /// The physical part of the last timestamp, in Unix milliseconds.
    physical_ms: u64,
    /// The logical part of the last timestamp, or 0 if none was allocated in this millisecond.
    /// Logical value 0 is never allocated.
    logical: u64,
    /// The exclusive end of the window, in Unix milliseconds.
    window_end_ms: u64,
    /// The last computed TSO time. `None` until it is first needed after startup.
    time: Option<TimeSample>,
    /// The last persisted clock correction.
    correction: Option<Correction>,
    /// Whether any timestamps were allocated since the window was last extended.
    in_use: bool,
    /// A lower bound on the TSO time of the previous leader.
    leader_time: Option<TimeSample>,
    /// The reference clock, or `None` for the local wall clock.
    reference: Option<TimeSample>,
    /// Whether this leader has allocated a timestamp. Until then, TSO time is provisional and
    /// jumps with the reference clock, so that a wrong first guess does no harm.
    is_started: bool,
}

/// A time since the Unix epoch, and the monotonic time at which it was valid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeSample {
    pub(crate) monotonic: Duration,
    pub(crate) time: Duration,
}

impl TimeSample {
    /// Extrapolates the sample to `now`.
    pub(crate) fn at(self, now: Now) -> Duration {
        self.time + now.monotonic.saturating_sub(self.monotonic)
    }
}

/// A sample of TSO time, taken while it is ahead of the reference clock. The sample is persisted so
/// that a restart can tell a known offset from a clock that has just been set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Correction {
    /// The TSO time in Unix milliseconds.
    pub time_ms: u64,
    /// The wall-clock time at the same instant, in Unix milliseconds.
    pub clock_ms: u64,
}

/// The reason why a timestamp allocation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AllocError {
    /// The window must first be extended to `end_ms`. No timestamps were allocated.
    NeedWindow {
        /// The required end of the window.
        end_ms: u64,
    },
    /// The count is not between 1 and [`TSO_COUNT_MAX`].
    Count,
    /// The allocation would run more than [`TSO_AHEAD_MAX`] ahead of TSO time.
    TooFarAhead,
    /// The physical time does not fit in a timestamp.
    Exhausted,
}

impl Oracle {
    /// Allocates `count` consecutive timestamps with the same physical time and returns the last
    /// one.
    pub(crate) fn allocate(&mut self, now: Now, count: u32) -> Result<TimeStamp, AllocError> {
        self.allocate_before(now, count, None)
    }

    /// Like [`Oracle::allocate`], but tries to stay below a `pending` window if the disk is slow.
    pub(crate) fn allocate_before(
        &mut self,
        now: Now,
        count: u32,
        pending: Option<Range<u64>>,
    ) -> Result<TimeStamp, AllocError> {
        if count == 0 || count > TSO_COUNT_MAX {
            return Err(AllocError::Count);
        }

        // A batch that does not fit into the current millisecond moves to the next one.
        let time_ms = self.advance_time(now);
        let start_ms = pending.map_or(time_ms, |pending| time_before(pending, time_ms));
        let (mut physical_ms, mut logical) = self.allocation_start(start_ms);
        if logical + u64::from(count) >= LOGICAL_END {
            physical_ms += 1;
            logical = 0;
        }

        if physical_ms.saturating_add(millis(TSO_WINDOW)) >= PHYSICAL_END {
            return Err(AllocError::Exhausted);
        }
        if physical_ms > time_ms.saturating_add(millis(TSO_AHEAD_MAX)) {
            return Err(AllocError::TooFarAhead);
        }
        if physical_ms >= self.window_end_ms {
            return Err(AllocError::NeedWindow { end_ms: window_for(physical_ms, time_ms) });
        }

        let last = TimeStamp::compose(physical_ms, logical + u64::from(count));
        assert!(last > self.last_timestamp(), "timestamps must be strictly increasing");
        self.physical_ms = physical_ms;
        self.logical = last.logical();
        self.in_use = true;
        self.is_started = true;
        Ok(last)
    }

    /// Returns the end of a new window if the window should be extended in advance, so that
    /// requests need not wait for an fsync. A window is extended once it has been used and half of
    /// it has elapsed. An idle oracle therefore writes nothing.
    pub(crate) fn next_window(&mut self, now: Now) -> Option<u64> {
        let time_ms = self.advance_time(now);
        let (physical_ms, _) = self.allocation_start(time_ms);
        let end_ms = window_for(physical_ms, time_ms);
        let is_half_elapsed = self.window_end_ms < end_ms - (end_ms - physical_ms) / 2;
        (self.in_use && is_half_elapsed && end_ms < PHYSICAL_END).then_some(end_ms)
    }

    /// Extends the window. The caller must not return timestamps beyond the previous end to clients
    /// until the new window is durable.
    pub(crate) fn extend(&mut self, window_end_ms: u64) {
        assert!(self.window_end_ms < window_end_ms, "TSO window must not shrink");
        self.window_end_ms = window_end_ms;
        self.in_use = false;
    }

    /// Skips the rest of the window, because it may have been used before the restart or by the
    /// previous leader.
    pub(crate) fn restart(&mut self) {
        self.physical_ms = self.physical_ms.max(self.window_end_ms);
        self.logical = 0;
        self.time = self.leader_time;
        self.is_started = false;
    }

    /// Estimates the leader's TSO time from one of its windows. The estimate is only a lower bound,
    /// because a member that restarts or catches up applies old windows.
    pub(crate) fn observe_window(&mut self, now: Now, window_end_ms: u64) {
        let time = Duration::from_millis(window_end_ms).saturating_sub(TSO_WINDOW);
        self.leader_time = Some(TimeSample { monotonic: now.monotonic, time });
    }

    /// Skips all timestamps up to and including `ts`, even if `ts` is beyond the end of the window.
    pub(crate) fn skip_past(&mut self, ts: TimeStamp) {
        if self.last_timestamp() < ts {
            self.physical_ms = ts.physical_ms() + 1;
            self.logical = 0;
            if std::mem::take(&mut self.is_started) {
                self.leader_time = self.time;
            }
        }
    }

    /// Sets the reference clock. The local wall clock stands in for a clock that it agrees with,
    /// because it is not subject to network delays.
    pub(crate) fn set_reference(&mut self, now: Now, time: Duration) {
        let differs = time.abs_diff(wall(now)) > CLOCK_TOLERANCE;
        self.reference = differs.then_some(TimeSample { monotonic: now.monotonic, time });
    }

    /// Reads the reference clock.
    pub(crate) fn reference(&self, now: Now) -> Duration {
        self.reference.map_or(wall(now), |sample| sample.at(now))
    }

    /// Moves TSO time forward to the reference clock.
    pub(crate) fn step(&mut self, now: Now) {
        let time = self.reference(now).max(self.time_at(now));
        self.time = Some(TimeSample { monotonic: now.monotonic, time });
    }

    /// Returns whether this leader has allocated a timestamp.
    pub(crate) fn is_started(&self) -> bool {
        self.is_started
    }

    /// Returns the TSO time that has certainly been reached, whatever the wall clocks say now.
    pub(crate) fn reached(&self, now: Now) -> Duration {
        if self.is_started {
            return self.time_at(now);
        }
        let logged = Duration::from_millis(self.physical_ms).saturating_sub(TSO_WINDOW);
        self.leader_time.map_or(logged, |sample| sample.at(now).max(logged))
    }

    /// Returns the physical time of a timestamp that is allocated at `now`.
    pub(crate) fn next_physical(&self, now: Now) -> Duration {
        self.time_at(now).max(Duration::from_millis(self.physical_ms))
    }

    /// Returns whether `ts` is in the lower half of the timestamp range, so that plenty of
    /// timestamps remain if allocation resumes after `ts`.
    pub(crate) fn can_resume_after(&self, ts: TimeStamp) -> bool {
        is_plausible(Duration::from_millis(ts.physical_ms()))
    }

    /// Returns an upper bound on all timestamps allocated so far.
    pub(crate) fn last_timestamp(&self) -> TimeStamp {
        TimeStamp::compose(self.physical_ms, self.logical)
    }

    /// Returns the exclusive end of the window.
    pub(crate) fn window_end_ms(&self) -> u64 {
        self.window_end_ms
    }

    /// Returns the highest physical time that the clocks allow an earlier leader to have reached.
    /// Returns `None` if they were set back by an unknown amount.
    pub(crate) fn limit_by_clock(&self, now: Now) -> Option<Duration> {
        if mutant!("restart_skips_to_store_bound") && now.wall_ms <= self.physical_ms {
            return None;
        }
        let expected = self.extrapolate(self.reference(now));
        (self.reached(now) <= expected + CLOCK_TOLERANCE).then_some(expected + TSO_AHEAD_MAX)
    }

    /// Advances and returns the TSO time in Unix milliseconds.
    pub(crate) fn time_ms(&mut self, now: Now) -> u64 {
        self.advance_time(now)
    }

    /// Converts a monotonic time to TSO time in Unix milliseconds. Clients compare the result with
    /// a timestamp to compute an age.
    pub(crate) fn to_tso_time_ms(&self, monotonic: Duration) -> u64 {
        let Some(last) = self.time else { return self.physical_ms };
        millis((last.time + monotonic).saturating_sub(last.monotonic))
    }

    /// Returns a new clock correction to persist. One is needed if TSO time differs from the
    /// prediction of `extrapolate`.
    pub(crate) fn next_correction(&self, now: Now) -> Option<Correction> {
        let clock = self.reference(now);
        let time = self.time_at(now).max(clock);
        let is_expected = self.extrapolate(clock).abs_diff(time) <= CLOCK_TOLERANCE;
        let correction = Correction { time_ms: millis(time), clock_ms: millis(clock) };
        (self.is_started && !is_expected).then_some(correction)
    }

    /// Applies a persisted clock correction.
    pub(crate) fn set_correction(&mut self, correction: Correction) {
        self.correction = Some(correction);
    }

    /// Returns the last persisted clock correction.
    pub(crate) fn correction(&self) -> Option<Correction> {
        self.correction
    }

    /// Returns the physical time to allocate from, and the last logical value already used in that
    /// millisecond.
    fn allocation_start(&self, time_ms: u64) -> (u64, u64) {
        if self.physical_ms < time_ms { (time_ms, 0) } else { (self.physical_ms, self.logical) }
    }

    /// Advances the TSO time and returns it in milliseconds.
    fn advance_time(&mut self, now: Now) -> u64 {
        let time = self.time_at(now);
        // Do not store a time that overflows a timestamp, so that the oracle recovers once the
        // clock is fixed.
        if millis(time) < PHYSICAL_END - millis(TSO_WINDOW) {
            self.time = Some(TimeSample { monotonic: now.monotonic, time });
        }
        millis(time)
    }

    /// Computes the TSO time at `now`.
    fn time_at(&self, now: Now) -> Duration {
        let clock = self.reference(now);
        let Some(last) = self.time.filter(|_| self.is_started) else {
            if mutant!("replayed_window_sets_the_time") && self.leader_time.is_some() {
                return self.reached(now);
            }
            return clock.max(self.reached(now));
        };
        if mutant!("timestamps_jump_with_the_clock") {
            return wall(now).max(last.time);
        }

        let elapsed = now.monotonic.saturating_sub(last.monotonic);
        // Only a step closes a large gap. Slewing would make versions age too fast for GC.
        if clock > last.time + elapsed + CLOCK_TOLERANCE {
            return last.time + elapsed;
        }
        clock.clamp(last.time + elapsed * 9 / 10, last.time + elapsed * 11 / 10)
    }

    /// Predicts the TSO time when the reference clock reads `clock`, assuming continuous slewing
    /// since the last persisted correction.
    fn extrapolate(&self, clock: Duration) -> Duration {
        let Some(correction) = self.correction else { return clock };
        let since = clock.saturating_sub(Duration::from_millis(correction.clock_ms));
        let offset = Duration::from_millis(correction.time_ms.saturating_sub(correction.clock_ms));
        clock + offset.saturating_sub(since / 10)
    }
}

/// Returns the local wall-clock time.
pub(crate) fn wall(now: Now) -> Duration {
    Duration::from_millis(now.wall_ms)
}

/// Returns whether plenty of timestamps remain after `time`.
pub(crate) fn is_plausible(time: Duration) -> bool {
    millis(time) < PHYSICAL_END / 2
}

/// Returns the physical time to allocate from at `time_ms`, while a window is not durable yet.
fn time_before(pending: Range<u64>, time_ms: u64) -> u64 {
    let requested_ms = pending.end.saturating_sub(millis(TSO_WINDOW));
    let is_slow = time_ms > requested_ms + millis(SLOW_WINDOW);

    // The rest of the current window has room for 26 million timestamps.
    let held_ms = pending.start.saturating_sub(millis(WINDOW_MIN)).min(time_ms);
    if is_slow && time_ms - held_ms <= millis(LAG_MAX) { held_ms } else { time_ms }
}

/// Returns the end of a window that covers `physical_ms` at TSO time `time_ms`.
fn window_for(physical_ms: u64, time_ms: u64) -> u64 {
    let ahead_of_time = time_ms.saturating_add(millis(TSO_WINDOW));
    ahead_of_time.max(physical_ms.saturating_add(millis(WINDOW_MIN)))
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1000;
    const HOUR: u64 = 3600 * SECOND;

    fn now(monotonic_ms: u64, wall_ms: u64) -> Now {
        Now { monotonic: Duration::from_millis(monotonic_ms), wall_ms }
    }

    /// Allocates timestamps, extending the window immediately if needed.
    fn allocate_with_window(
        oracle: &mut Oracle,
        now: Now,
        count: u32,
    ) -> Result<TimeStamp, AllocError> {
        match oracle.allocate(now, count) {
            Err(AllocError::NeedWindow { end_ms }) => {
                oracle.extend(end_ms);
                oracle.allocate(now, count)
            }
            other => other,
        }
    }

    fn next_physical_ms(oracle: &mut Oracle, now: Now) -> u64 {
        allocate_with_window(oracle, now, 1).unwrap().physical_ms()
    }

    fn parts(ts: TimeStamp) -> (u64, u64) {
        (ts.physical_ms(), ts.logical())
    }

    #[test]
    fn allocation_requires_a_window() {
        let mut oracle = Oracle::default();
        let at = now(0, 10_000);
        assert_eq!(oracle.allocate(at, 5), Err(AllocError::NeedWindow { end_ms: 13_000 }));
        assert_eq!(
            oracle.allocate(at, 5),
            Err(AllocError::NeedWindow { end_ms: 13_000 }),
            "a failed allocation should not change the oracle"
        );
        oracle.extend(13_000);
        assert_eq!(oracle.allocate(at, 5).map(parts), Ok((10_000, 5)));
        assert_eq!(oracle.allocate(now(2_999, 12_999), 1).map(parts), Ok((12_999, 1)));
        let rejected = oracle.allocate(now(3_000, 13_000), 1);
        assert_eq!(rejected, Err(AllocError::NeedWindow { end_ms: 16_000 }));
    }

    #[test]
    fn batch_does_not_span_milliseconds() {
        let mut oracle = Oracle::default();
        let at = now(0, 10_000);
        assert_eq!(
            allocate_with_window(&mut oracle, at, TSO_COUNT_MAX).map(parts),
            Ok((10_000, LOGICAL_END - 1))
        );
        assert_eq!(allocate_with_window(&mut oracle, at, 1).map(parts), Ok((10_001, 1)));
        assert_eq!(
            allocate_with_window(&mut oracle, at, TSO_COUNT_MAX).map(parts),
            Ok((10_002, LOGICAL_END - 1))
        );
        assert_eq!(oracle.allocate(at, 0), Err(AllocError::Count));
        assert_eq!(oracle.allocate(at, TSO_COUNT_MAX + 1), Err(AllocError::Count));
    }

    #[test]
    fn timestamps_run_ahead_of_time_only_up_to_limit() {
        let mut oracle = Oracle::default();
        let bound = millis(TSO_AHEAD_MAX);
        let at = now(0, 10_000);
        let mut last = 0;
        while let Ok(ts) = allocate_with_window(&mut oracle, at, TSO_COUNT_MAX) {
            last = ts.physical_ms();
        }
        assert_eq!(last, 10_000 + bound);
        assert_eq!(allocate_with_window(&mut oracle, at, 1), Err(AllocError::TooFarAhead));
        assert_eq!(
            allocate_with_window(&mut oracle, now(1, 10_001), 7).map(parts),
            Ok((10_001 + bound, 7)),
            "allocation should resume after one millisecond"
        );
    }

    #[test]
    fn backward_clock_jump_is_slewed() {
        let mut oracle = Oracle::default();
        assert_eq!(next_physical_ms(&mut oracle, now(0, 2 * HOUR)), 2 * HOUR);
        let set_back = |elapsed| now(elapsed, HOUR + elapsed);
        for elapsed in (0..10 * HOUR).step_by(7_777) {
            let expected = 2 * HOUR + elapsed * 9 / 10;
            assert!(
                next_physical_ms(&mut oracle, set_back(elapsed)).abs_diff(expected) <= 1,
                "{elapsed}"
            );
        }
        for elapsed in [10 * HOUR + SECOND, 11 * HOUR] {
            assert_eq!(
                next_physical_ms(&mut oracle, set_back(elapsed)),
                HOUR + elapsed,
                "TSO time should match the wall clock again"
            );
        }
    }

    #[test]
    fn restart_resumes_after_window_regardless_of_clock() {
        let mut oracle = Oracle::default();
        allocate_with_window(&mut oracle, now(0, 10_000), 1).unwrap();
        for wall_ms in [0, 10_000, 13_000] {
            let mut restarted = oracle.clone();
            restarted.restart();
            assert_eq!(
                allocate_with_window(&mut restarted, now(0, wall_ms), 1).map(parts),
                Ok((13_000, 1))
            );
        }
        oracle.restart();
        assert_eq!(
            allocate_with_window(&mut oracle, now(0, 14_000), 1).map(parts),
            Ok((14_000, 1))
        );
    }

    #[test]
    fn repeated_restarts_do_not_cause_drift() {
        for set_back_by in [0, HOUR] {
            let mut oracle = Oracle::default();
            next_physical_ms(&mut oracle, now(0, 2 * HOUR));
            for restart in 1..1000 {
                oracle.restart();
                let elapsed = restart * 100;
                let clock = 2 * HOUR + elapsed - set_back_by;
                let ahead = next_physical_ms(&mut oracle, now(0, clock)) - (2 * HOUR + elapsed);
                assert!(ahead <= 3100, "{ahead} ms ahead");
            }
        }
    }

    #[test]
    fn ages_are_unaffected_by_clock_jumps() {
        let mut oracle = Oracle::default();
        next_physical_ms(&mut oracle, now(SECOND, 2 * HOUR));
        let heartbeat_at = Duration::from_secs(1);
        for clock in [2 * HOUR, HOUR, 4 * HOUR, 400 * HOUR] {
            let ts = next_physical_ms(&mut oracle, now(11 * SECOND, clock));
            assert_eq!(ts - oracle.to_tso_time_ms(heartbeat_at), 10 * SECOND, "{clock}");
        }
    }

    #[test]
    fn window_is_extended_early_only_when_used() {
        let mut oracle = Oracle::default();
        assert_eq!(
            oracle.next_window(now(0, 10_000)),
            None,
            "an idle oracle should not extend the window"
        );
        allocate_with_window(&mut oracle, now(0, 10_000), 1).unwrap();
        assert_eq!(oracle.next_window(now(1_500, 11_500)), None);
        assert_eq!(oracle.next_window(now(1_501, 11_501)), Some(14_501));
        oracle.extend(14_501);
        assert_eq!(
            oracle.next_window(now(4_501, 14_501)),
            None,
            "an unused window should not be extended"
        );
    }

    #[test]
    fn overflowing_clock_is_rejected_until_fixed() {
        let mut oracle = Oracle::default();
        for wall_ms in [PHYSICAL_END - 3000, PHYSICAL_END, u64::MAX] {
            assert_eq!(oracle.allocate(now(0, wall_ms), 1), Err(AllocError::Exhausted));
            assert_eq!(oracle.next_window(now(0, wall_ms)), None);
        }
        assert_eq!(next_physical_ms(&mut oracle, now(0, HOUR)), HOUR);
        oracle.restart();
        assert!(allocate_with_window(&mut oracle, now(0, PHYSICAL_END - 3001), 1).is_ok());
    }
}
