//! Rejects timestamps that the TSO has not reached.
//!
//! `max_ts` never decreases, and async commit and 1PC transactions commit above it. After a single
//! read in the future, those commits would be invisible to new transactions. A status check from the
//! future would expire live locks.
//!
//! The store cannot ask the TSO about every request. It accepts a timestamp up to the last one that
//! it has fetched, plus the time that has passed since. For any later timestamp it fetches a new
//! one, and checks again. A timestamp that a client has computed from its own clock has the logical
//! part 0, which the TSO never allocates. The store never relies on its estimate for those.
//!
//! All comparisons are in milliseconds, because commit timestamps that stores choose may be a few
//! logical ticks above the last allocated one.
//!
//! The store also accepts no timestamp above the bound that it would report after a crash
//! (`seen.rs`). That bound falls behind while the cluster is idle or the scheduler is unavailable.

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use runtime::{Clock, wait::Wait};
use txn::KeyError;
use types::{
    RegionError, TimeStamp, limits,
    marks::{mutant, sometimes},
    sync::Mutex,
    timestamp::LOGICAL_BITS,
};

use super::{Storage, clock_offset::ClockOffset, executor::TimestampOracle};
use crate::{Error, Result};

/// How long the store estimates the TSO's time without a new timestamp. A store with clients fetches
/// one every second.
const ESTIMATE_TTL: Duration = Duration::from_secs(60);

/// How far a timestamp may exceed the estimate, because the TSO rounds its time to milliseconds.
const ESTIMATE_SLACK_MS: u64 = 1;

/// A timestamp that is ahead by at most this much gets a retryable error. The TSO may be this far
/// behind a correct clock.
const RETRYABLE_AHEAD_MAX: Duration = Duration::from_secs(1);

/// How long requests rely on the outage limit after a failed fetch, instead of waiting for another.
const OUTAGE_TTL: Duration = Duration::from_secs(5);

/// Tracks the upper limit for acceptable request timestamps.
#[derive(Debug, Default)]
pub(super) struct TsLimit {
    /// The highest timestamp that was accepted from a request or received from the TSO.
    latest: AtomicU64,
    fetches: Mutex<Fetches>,
    /// The upper bound on seen timestamps that the store would report after a crash. It is derived
    /// from the last persisted timestamp, and is zero if no timestamp was ever persisted.
    persisted_bound: AtomicU64,
    pub(super) is_disk_slow: AtomicBool,
}

/// What the store has learned from its requests to the TSO. All times are monotonic.
#[derive(Debug, Default)]
struct Fetches {
    /// The highest timestamp received, or zero.
    highest: TimeStamp,
    /// The offset of the TSO's time, and when it was last corrected.
    offset: Option<(ClockOffset, Duration)>,
    /// The number of fetches that have started.
    started: u64,
    /// The number of the latest fetch that has ended.
    ended: u64,
    /// When and why that fetch has failed, if it has.
    failure: Option<(Duration, String)>,
}

impl Fetches {
    /// Returns whether the TSO has reached `ts`, provided that it has kept its pace.
    fn covers(&self, ts: TimeStamp, now: Duration) -> bool {
        let is_estimated = |(offset, corrected_at): (ClockOffset, Duration)| {
            now <= corrected_at + ESTIMATE_TTL
                && ts.physical_ms() <= offset.time_ms(now) + ESTIMATE_SLACK_MS
        };
        ts.physical_ms() <= self.highest.physical_ms()
            || (may_be_allocated(ts) && self.offset.is_some_and(is_estimated))
    }

    /// Returns whether an unreachable TSO may have allocated `ts`. Its time may run 10% fast, skip a
    /// window in each failover, and follow a step of the wall clocks.
    fn covers_in_outage(&self, ts: TimeStamp, clock: &dyn Clock) -> bool {
        let now = clock.monotonic();
        let estimate_ms = self.offset.map_or(0, |(offset, corrected_at)| {
            offset.time_ms(now + now.saturating_sub(corrected_at) / 10)
        });
        let limit_ms = estimate_ms.max(clock.wall_ms()) + millis(2 * limits::TSO_WINDOW);
        may_be_allocated(ts) && ts.physical_ms() <= limit_ms
    }
}

impl TsLimit {
    /// Creates a limit. `persisted_bound` is the bound derived from the last persisted timestamp.
    pub(super) fn new(persisted_bound: TimeStamp) -> TsLimit {
        TsLimit { persisted_bound: AtomicU64::new(persisted_bound.0), ..TsLimit::default() }
    }

    /// Raises the upper bound that the store would report after a crash. Called after the store has
    /// persisted a new timestamp.
    pub(super) fn raise_persisted_bound(&self, persisted_bound: TimeStamp) {
        self.persisted_bound.fetch_max(persisted_bound.0, Ordering::Relaxed);
    }

    pub(super) fn persisted_bound(&self) -> TimeStamp {
        TimeStamp(self.persisted_bound.load(Ordering::Relaxed))
    }

    /// Returns whether the TSO timestamp `now` is near or above the persisted bound, which happens
    /// after an idle period, or when the scheduler's clock jumps forward. In that case `now` must be
    /// persisted, or the store could report too low a bound after a crash.
    fn needs_persisting(&self, now: TimeStamp) -> bool {
        let persisted_bound = self.persisted_bound.load(Ordering::Relaxed);
        persisted_bound != 0 && now.0.saturating_add(PERSIST_MARGIN) > persisted_bound
    }

    /// Numbers a fetch that is about to start.
    fn start_fetch(&self) -> u64 {
        let mut fetches = self.fetches.lock();
        fetches.started += 1;
        fetches.started
    }

    /// Records the `result` of the fetch with this `number`.
    fn end_fetch(
        &self,
        number: u64,
        result: &Result<TimeStamp, String>,
        round_trip: &Range<Duration>,
    ) {
        let mut fetches = self.fetches.lock();
        if number > fetches.ended {
            fetches.ended = number;
            fetches.failure = result.as_ref().err().map(|reason| (round_trip.end, reason.clone()));
        }

        let Ok(ts) = *result else { return };
        let time_ms = ts.physical_ms();
        let offset = match fetches.offset {
            Some((offset, _)) => offset.corrected(time_ms, round_trip),
            None => ClockOffset::new(time_ms, round_trip.end),
        };
        fetches.offset = Some((offset, round_trip.end));
        fetches.highest = fetches.highest.max(ts);
        self.record_accepted(ts);
    }

    /// Returns whether `ts` is acceptable without a new fetch.
    fn accepts(&self, ts: TimeStamp, clock: &dyn Clock) -> bool {
        if ts == TimeStamp::MAX {
            return true;
        }

        let accepts = ts.physical_ms() <= self.latest().physical_ms() || {
            let now = clock.monotonic();
            let fetches = self.fetches.lock();
            let is_outage = fetches.failure.as_ref().is_some_and(|(at, _)| now <= *at + OUTAGE_TTL);
            fetches.covers(ts, now) || (is_outage && fetches.covers_in_outage(ts, clock))
        };
        if accepts {
            self.record_accepted(ts);
        }
        accepts
    }

    /// Returns the error for `ts`, which a fetch has just failed to confirm.
    fn reject(&self, ts: TimeStamp) -> Result<KeyError> {
        let fetches = self.fetches.lock();
        if let Some((_, reason)) = &fetches.failure {
            return Err(tso_unavailable(reason));
        }

        let limit = fetches.highest;
        let error = KeyError::InTheFuture { ts, limit };
        let ahead = Duration::from_millis(ts.physical_ms().saturating_sub(limit.physical_ms()));
        if ahead > RETRYABLE_AHEAD_MAX {
            return Ok(error);
        }
        Err(RegionError::ServerIsBusy { reason: error.to_string(), retry_after: ahead }.into())
    }

    /// Returns the highest timestamp received from the TSO, or zero if there is none.
    pub(super) fn last_tso(&self) -> TimeStamp {
        self.fetches.lock().highest
    }

    /// Estimates the TSO's time. Returns zero before the first TSO response.
    fn extrapolated(&self, clock: &dyn Clock) -> TimeStamp {
        let now = clock.monotonic();
        let time_ms = self.fetches.lock().offset.map_or(0, |(offset, _)| offset.time_ms(now));
        TimeStamp::compose(time_ms, 0)
    }

    /// Returns the highest timestamp that was accepted from a request or received from the TSO.
    pub(super) fn latest(&self) -> TimeStamp {
        TimeStamp(self.latest.load(Ordering::Relaxed))
    }

    fn record_accepted(&self, ts: TimeStamp) {
        // Load first to avoid an atomic write in the common case of an older timestamp.
        if self.latest.load(Ordering::Relaxed) < ts.0 {
            self.latest.fetch_max(ts.0, Ordering::Relaxed);
        }
    }
}

impl Storage {
    /// Fetches a timestamp from the TSO. Unlike the store's estimate of that time, it is never below
    /// an acknowledged commit.
    ///
    /// # Errors
    ///
    /// Returns `ServerIsBusy` if the TSO is unavailable.
    pub async fn current_ts(&self) -> Result<TimeStamp> {
        let Some(timestamps) = &self.inner().executor().timestamps else {
            return Err(tso_unavailable("the store has no scheduler"));
        };
        let fetched = Wait::Scheduler.on(Box::pin(self.fetch_timestamp(&**timestamps))).await?;
        fetched.map_err(|reason| tso_unavailable(&reason))
    }

    /// Fetches a timestamp, and updates the limit. The inner error is the reason why the TSO is
    /// unavailable.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails.
    pub(super) async fn fetch_timestamp(
        &self,
        timestamps: &dyn TimestampOracle,
    ) -> Result<Result<TimeStamp, String>> {
        let limit = &self.inner().executor().ts_limit;
        let clock = &self.inner().replicated().clock;

        let number = limit.start_fetch();
        let sent_at = clock.monotonic();
        let result = timestamps.timestamp().await;
        let round_trip = sent_at..clock.monotonic();

        if let Ok(now) = result {
            self.persist_if_needed(now).await?;
        }
        limit.end_fetch(number, &result, &round_trip);
        Ok(result)
    }

    /// Persists the TSO timestamp `now` if it is near or above the persisted bound, so that it is
    /// durable before any read or commit can use it.
    async fn persist_if_needed(&self, now: TimeStamp) -> Result<()> {
        let executor = self.inner().executor();
        let limit = &executor.ts_limit;
        if limit.needs_persisting(now) {
            // Only the first caller persists the timestamp. Concurrent callers wait for the permit
            // and then check again.
            let _permit = executor.acquire_persist_permit().await;
            if limit.needs_persisting(now) {
                runtime::offload::enter_heavy().await;
                match &executor.timestamps {
                    Some(timestamps) => timestamps.run_blocking(&|| self.persist_seen(now))?,
                    None => self.persist_seen(now)?,
                }
            }
        }
        Ok(())
    }

    /// Estimates the current time on a client's clock, given the timestamp `request_ts` from its
    /// request. Clients reuse a timestamp when they retry, so the store's estimate of the TSO time
    /// is usually more accurate. However, if `request_ts` is more than a day behind that estimate,
    /// the client evidently does not use the TSO, and `request_ts` is returned unchanged.
    pub(super) fn client_time(&self, request_ts: TimeStamp) -> TimeStamp {
        const RETRY_DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
        let now = self.inner().executor().ts_limit.extrapolated(&*self.inner().replicated().clock);
        if now.physical_ms().saturating_sub(request_ts.physical_ms()) <= millis(RETRY_DURATION_MAX)
        {
            now.max(request_ts)
        } else {
            request_ts
        }
    }

    /// Rejects `ts` if the TSO has not reached it. `TimeStamp::MAX` always passes, because it means
    /// "read the latest version" and does not raise `max_ts`.
    ///
    /// # Errors
    ///
    /// Returns the inner error `InTheFuture` if `ts` is ahead of the TSO. Returns the outer error
    /// `ServerIsBusy` if it is only slightly ahead, or if the store cannot tell without the scheduler.
    pub async fn check_allocated(&self, ts: TimeStamp) -> Result<Result<(), KeyError>> {
        let executor = self.inner().executor();
        let Some(timestamps) = &executor.timestamps else { return Ok(Ok(())) };
        let clock = &*self.inner().replicated().clock;
        if executor.ts_limit.accepts(ts, clock) && !self.must_raise_bound(ts) {
            return Ok(Ok(()));
        }
        Box::pin(self.check_with_tso(&**timestamps, ts)).await
    }

    /// Updates the limit and the bound, and checks `ts` again. Concurrent requests share a fetch.
    async fn check_with_tso(
        &self,
        timestamps: &dyn TimestampOracle,
        ts: TimeStamp,
    ) -> Result<Result<(), KeyError>> {
        let executor = self.inner().executor();
        let limit = &executor.ts_limit;
        let clock = &*self.inner().replicated().clock;

        // A fetch that is already in flight may return a timestamp from before `ts` was allocated.
        let earlier_fetches = limit.fetches.lock().started;
        let permit = executor.acquire_fetch_permit().await;
        let is_current = limit.fetches.lock().ended > earlier_fetches;
        if !is_current && (!limit.accepts(ts, clock) || self.must_raise_bound(ts)) {
            // The limit records a failure.
            let _ = Wait::Scheduler.on(Box::pin(self.fetch_timestamp(timestamps))).await?;
        }
        drop(permit);

        if !limit.accepts(ts, clock) && !mutant!("txn_future_timestamp_is_accepted") {
            return limit.reject(ts).map(Err);
        }
        if self.must_raise_bound(ts) {
            self.raise_bound(ts).await?;
        }
        Ok(Ok(()))
    }

    /// Returns whether the store must persist a higher bound before it uses `ts`. A full disk
    /// cannot, and still serves reads.
    fn must_raise_bound(&self, ts: TimeStamp) -> bool {
        let bound = self.inner().executor().ts_limit.persisted_bound();
        let exceeds = ts > bound && bound != TimeStamp::ZERO && ts != TimeStamp::MAX;
        exceeds && self.has_space_to_persist() && !mutant!("request_exceeds_persisted_bound")
    }

    /// Persists a bound above `ts`, which the TSO has not confirmed.
    async fn raise_bound(&self, ts: TimeStamp) -> Result<()> {
        let executor = self.inner().executor();
        let _permit = executor.acquire_persist_permit().await;
        if !self.must_raise_bound(ts) {
            return Ok(());
        }

        sometimes!("storage: bound is raised without the TSO");
        runtime::offload::enter_heavy().await;
        match &executor.timestamps {
            Some(timestamps) => timestamps.run_blocking(&|| self.persist_extended_bound(ts)),
            None => self.persist_extended_bound(ts),
        }
    }
}

/// How close a TSO timestamp may get to the persisted bound before the store persists it.
const PERSIST_MARGIN: u64 = 30_000 << LOGICAL_BITS;

/// Returns the error for a request that needs the TSO, which is unavailable for `reason`.
pub(super) fn tso_unavailable(reason: &str) -> Error {
    let reason = format!("failed to get a timestamp from the scheduler: {reason}");
    RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_STOPPED_AFTER }.into()
}

/// Returns false for a timestamp that was computed from a clock.
fn may_be_allocated(ts: TimeStamp) -> bool {
    ts.logical() != 0
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seen;

    #[test]
    fn timestamp_jump_is_persisted_immediately() {
        let at = |second: u64| TimeStamp::compose(1_000 * second, 0);
        assert!(
            !TsLimit::default().needs_persisting(at(9_000)),
            "the periodic worker persists a store's first timestamp"
        );
        let limit = TsLimit::new(seen::bound_after_crash(at(1_000)));
        assert!(!limit.needs_persisting(at(1_000 + seen::PERSIST_INTERVAL.as_secs())));
        assert!(limit.needs_persisting(at(2_200)));
        limit.raise_persisted_bound(seen::bound_after_crash(at(2_200)));
        assert!(!limit.needs_persisting(at(2_201)));
    }
}
