//! Rejects timestamps that the TSO cannot have allocated yet.
//!
//! `max_ts` never decreases, and async commit and 1PC transactions commit above it. A single read
//! far in the future would therefore permanently push the commit timestamps of those transactions
//! into the future. To prevent this, the store tracks an upper limit on the timestamps that the TSO
//! may have allocated. When a request's timestamp exceeds the limit, the store fetches a new TSO
//! timestamp and checks again.
//!
//! The store also accepts no timestamp above the bound that it would report after a crash
//! (`seen.rs`). That bound falls behind while the cluster is idle or the scheduler is unavailable.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use runtime::{Clock, wait::Wait};
use txn::KeyError;
use types::{
    RegionError, TimeStamp, limits,
    marks::{mutant, sometimes},
    timestamp::LOGICAL_BITS,
};

use super::Storage;
use crate::Result;

/// Tracks the upper limit for acceptable request timestamps.
#[derive(Debug, Default)]
pub(super) struct TsLimit {
    /// The highest acceptable timestamp, or zero before the first TSO response.
    limit: AtomicU64,
    /// The highest request timestamp accepted so far.
    latest: AtomicU64,
    /// The time of the last TSO response, in milliseconds on the monotonic clock.
    last_tso_ms: AtomicU64,
    /// The upper bound on seen timestamps that the store would report after a crash. It is derived
    /// from the last persisted timestamp, and is zero if no timestamp was ever persisted.
    persisted_bound: AtomicU64,
    pub(super) is_disk_slow: AtomicBool,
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
        persisted_bound != 0 && now.0.saturating_add(AHEAD_MAX / 2) > persisted_bound
    }

    /// Updates the limit from `now`, a timestamp just received from the TSO. The limit is set
    /// slightly above `now`, to admit the timestamps that the TSO will allocate next. Returns the
    /// new limit.
    fn observe(&self, now: TimeStamp, clock: &dyn Clock) -> TimeStamp {
        self.last_tso_ms.store(millis(clock.monotonic()), Ordering::Relaxed);
        let limit = ahead_of(now);
        TimeStamp(self.limit.fetch_max(limit.0, Ordering::Relaxed)).max(limit)
    }

    fn accepts(&self, ts: TimeStamp) -> bool {
        let accepts = ts.0 <= self.limit.load(Ordering::Relaxed);
        if accepts {
            self.record_accepted(ts);
        }
        accepts || ts == TimeStamp::MAX
    }

    /// Returns the highest timestamp received from the TSO, or zero if there is none.
    pub(super) fn last_tso(&self) -> TimeStamp {
        TimeStamp(self.limit.load(Ordering::Relaxed).saturating_sub(AHEAD_MAX))
    }

    /// Estimates the current TSO timestamp without contacting the scheduler. The estimate is never
    /// below the wall clock, which may have jumped forward since the last TSO response.
    fn estimate(&self, clock: &dyn Clock) -> TimeStamp {
        let by_clock = TimeStamp::compose(clock.wall_ms(), 0);
        by_clock.max(self.extrapolated(clock))
    }

    /// Returns the last TSO timestamp plus the time elapsed since it was received. Returns zero
    /// before the first TSO response.
    fn extrapolated(&self, clock: &dyn Clock) -> TimeStamp {
        let last_tso_ms = self.last_tso_ms.load(Ordering::Relaxed);
        let elapsed_ms = millis(clock.monotonic()).saturating_sub(last_tso_ms);
        match self.last_tso() {
            TimeStamp::ZERO => TimeStamp::ZERO,
            last_tso => TimeStamp::compose(last_tso.physical_ms() + elapsed_ms, 0),
        }
    }

    /// Returns the highest timestamp that was accepted from a request or received from the TSO.
    pub(super) fn latest(&self) -> TimeStamp {
        self.last_tso().max(TimeStamp(self.latest.load(Ordering::Relaxed)))
    }

    fn record_accepted(&self, ts: TimeStamp) {
        // Load first to avoid an atomic write in the common case of an older timestamp.
        if self.latest.load(Ordering::Relaxed) < ts.0 {
            self.latest.fetch_max(ts.0, Ordering::Relaxed);
        }
    }
}

impl Storage {
    /// Updates the limit from `now`, a timestamp just received from the TSO, and returns the new
    /// limit. If `now` is near or above the persisted bound, first persists `now`, so that it is
    /// durable before any read or commit can use it.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails.
    pub(super) async fn observe_tso(&self, now: TimeStamp) -> Result<TimeStamp> {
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
        Ok(limit.observe(now, &*self.inner().replicated().clock))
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

    /// Rejects `ts` if the TSO cannot have allocated it yet. `TimeStamp::MAX` always passes,
    /// because it means "read the latest version" and does not raise `max_ts`.
    ///
    /// # Errors
    ///
    /// Returns the inner error `InTheFuture` if `ts` is ahead of the TSO. Returns the outer error
    /// `ServerIsBusy` if the scheduler is unavailable and `ts` is ahead of the local estimate.
    pub(super) async fn check_allocated(&self, ts: TimeStamp) -> Result<Result<(), KeyError>> {
        let executor = self.inner().executor();
        let Some(timestamps) = &executor.timestamps else { return Ok(Ok(())) };
        if executor.ts_limit.accepts(ts) && !self.must_raise_bound(ts) {
            return Ok(Ok(()));
        }

        // The limit or the bound may be out of date, so fetch a timestamp and check again.
        let clock = &*self.inner().replicated().clock;
        match Wait::Scheduler.on(timestamps.timestamp()).await {
            Ok(now) => {
                let limit = Box::pin(self.observe_tso(now)).await?;
                if !executor.ts_limit.accepts(ts) {
                    return Ok(Err(KeyError::InTheFuture { ts, limit }));
                }
            }
            Err(reason) => {
                // The scheduler is unavailable, so fall back to the local estimate.
                if ts > ahead_of(executor.ts_limit.estimate(clock)) {
                    let reason = format!("failed to get a timestamp from the scheduler: {reason}");
                    let retry_after = limits::RETRY_STOPPED_AFTER;
                    return Err(RegionError::ServerIsBusy { reason, retry_after }.into());
                }
            }
        }

        if self.must_raise_bound(ts) {
            Box::pin(self.raise_bound(ts)).await?;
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

/// How far a request timestamp may be ahead of the last TSO timestamp.
const AHEAD_MAX: u64 = (limits::TS_AHEAD_MAX.as_secs() * 1000) << LOGICAL_BITS;

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn ahead_of(now: TimeStamp) -> TimeStamp {
    TimeStamp(now.0.saturating_add(AHEAD_MAX).min(u64::MAX - 1))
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
            "must not trigger the first persisted timestamp, which older binaries cannot read"
        );
        let limit = TsLimit::new(seen::bound_after_crash(at(1_000)));
        assert!(!limit.needs_persisting(at(1_000 + seen::PERSIST_INTERVAL.as_secs())));
        assert!(limit.needs_persisting(at(2_200)));
        limit.raise_persisted_bound(seen::bound_after_crash(at(2_200)));
        assert!(!limit.needs_persisting(at(2_201)));
    }
}
