//! Timestamps that nobody can have.
//!
//! `max_ts` only grows, and a transaction that chooses its commit timestamp here commits above it. Who reads far in the
//! future would move all of them there, for good. So a timestamp counts only if the scheduler may have given it out: the
//! store remembers up to where that is so, and asks again when somebody comes with a later one.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use runtime::Clock;
use txn::KeyError;
use types::{RegionError, TimeStamp, limits, timestamp::LOGICAL_BITS};

use super::Storage;
use crate::Result;

/// Up to where timestamps are believed.
#[derive(Debug, Default)]
pub(super) struct TsLimit {
    /// Zero: nobody has asked.
    limit: AtomicU64,
    /// The latest one that was believed.
    latest: AtomicU64,
    /// When the scheduler was heard last: milliseconds of the monotonic clock.
    heard_at: AtomicU64,
    /// After a crash timestamps up to here pass for seen. Zero: none was ever written down.
    covered: AtomicU64,
}

impl TsLimit {
    /// After a crash timestamps up to `covered` pass for seen.
    pub(super) fn covered(covered: TimeStamp) -> TsLimit {
        TsLimit { covered: AtomicU64::new(covered.0), ..TsLimit::default() }
    }

    /// The same, since one more was written down.
    pub(super) fn cover(&self, covered: TimeStamp) {
        self.covered.fetch_max(covered.0, Ordering::Relaxed);
    }

    /// Whether `now` was not to be expected when a timestamp was written down last: a clock was set. Those that come after it
    /// would be forgotten in a crash.
    fn is_unexpected(&self, now: TimeStamp) -> bool {
        let covered = self.covered.load(Ordering::Relaxed);
        covered != 0 && covered < now.0.saturating_add(AHEAD / 2)
    }

    /// The scheduler has given out `now`: those of the near future come soon. Returns the limit.
    fn learn(&self, now: TimeStamp, clock: &dyn Clock) -> TimeStamp {
        self.heard_at.store(millis(clock.monotonic()), Ordering::Relaxed);
        let limit = ahead_of(now);
        TimeStamp(self.limit.fetch_max(limit.0, Ordering::Relaxed)).max(limit)
    }

    fn takes(&self, ts: TimeStamp) -> bool {
        let takes = ts.0 <= self.limit.load(Ordering::Relaxed);
        if takes {
            self.note(ts);
        }
        takes || ts == TimeStamp::MAX
    }

    /// The latest timestamp that the scheduler was heard to give out; zero: nobody has asked.
    pub(super) fn given(&self) -> TimeStamp {
        TimeStamp(self.limit.load(Ordering::Relaxed).saturating_sub(AHEAD))
    }

    /// What the scheduler gives out now, as far as one can tell without asking it. The clock on the wall may have been set
    /// since it was heard.
    fn estimate(&self, clock: &dyn Clock) -> TimeStamp {
        let by_clock = TimeStamp::compose(clock.wall_ms(), 0);
        by_clock.max(self.extrapolated(clock))
    }

    /// The scheduler's last known timestamp plus the time since then, or zero if none is known.
    fn extrapolated(&self, clock: &dyn Clock) -> TimeStamp {
        let heard_at = self.heard_at.load(Ordering::Relaxed);
        let passed = millis(clock.monotonic()).saturating_sub(heard_at);
        match self.given() {
            TimeStamp::ZERO => TimeStamp::ZERO,
            given => TimeStamp::compose(given.physical_ms() + passed, 0),
        }
    }

    /// The latest timestamp that was believed.
    pub(super) fn latest(&self) -> TimeStamp {
        self.given().max(TimeStamp(self.latest.load(Ordering::Relaxed)))
    }

    fn note(&self, ts: TimeStamp) {
        // Most are older than the latest, and then nothing is written.
        if self.latest.load(Ordering::Relaxed) < ts.0 {
            self.latest.fetch_max(ts.0, Ordering::Relaxed);
        }
    }
}

impl Storage {
    /// The scheduler has given out `now`. If a crash would take it, it is written down first: nobody reads or commits there
    /// before. Returns up to where timestamps are believed.
    ///
    /// # Errors
    /// The engine failed.
    pub(super) async fn learn_given(&self, now: TimeStamp) -> Result<TimeStamp> {
        let executor = self.inner().executor();
        let limit = &executor.ts_limit;
        if limit.is_unexpected(now) {
            // One does it for all who come meanwhile.
            let _turn = executor.turn_to_record().await;
            if limit.is_unexpected(now) {
                runtime::aside::turn().await;
                self.record_seen(now)?;
            }
        }
        Ok(limit.learn(now, &*self.inner().replicated().clock))
    }

    /// The current time for a client that fetched `fetched` for its request. A client keeps that timestamp when it retries, so
    /// the store's own estimate is usually more accurate. A timestamp far from the estimate means that the client numbers its
    /// transactions itself, and then only the client's clock applies.
    pub(super) fn client_time(&self, fetched: TimeStamp) -> TimeStamp {
        const RETRIES_MAX: Duration = Duration::from_secs(24 * 3600);
        let now = self.inner().executor().ts_limit.extrapolated(&*self.inner().replicated().clock);
        match now.physical_ms().saturating_sub(fetched.physical_ms()) <= millis(RETRIES_MAX) {
            true => now.max(fetched),
            false => fetched,
        }
    }

    /// Whether `ts` may have been given out. The largest one, "the newest", always passes: it raises nothing.
    ///
    /// # Errors
    /// The inner one: it can't have been. The outer one: the scheduler does not answer, and by this machine's clock it
    /// can't.
    pub(super) async fn check_given_out(&self, ts: TimeStamp) -> Result<Result<(), KeyError>> {
        let executor = self.inner().executor();
        let Some(timestamps) =
            executor.timestamps.as_ref().filter(|_| !executor.ts_limit.takes(ts))
        else {
            return Ok(Ok(()));
        };
        let clock = &*self.inner().replicated().clock;
        match timestamps.timestamp().await {
            Ok(now) => {
                let limit = self.learn_given(now).await?;
                let is_near = executor.ts_limit.takes(ts);
                Ok(if is_near { Ok(()) } else { Err(KeyError::InTheFuture { ts, limit }) })
            }
            Err(reason) => {
                if ts <= ahead_of(executor.ts_limit.estimate(clock)) {
                    return Ok(Ok(()));
                }
                let reason = format!("the scheduler gives no timestamp: {reason}");
                let retry_after = limits::RETRY_STOPPED_AFTER;
                Err(RegionError::ServerIsBusy { reason, retry_after }.into())
            }
        }
    }
}

/// By how much a timestamp may be later than those that the scheduler has given out.
const AHEAD: u64 = (limits::TS_AHEAD_MAX.as_secs() * 1000) << LOGICAL_BITS;

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn ahead_of(now: TimeStamp) -> TimeStamp {
    TimeStamp(now.0.saturating_add(AHEAD).min(u64::MAX - 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seen;

    #[test]
    fn timestamps_that_jump_are_written_down_at_once() {
        let at = |second: u64| TimeStamp::compose(1_000 * second, 0);
        assert!(!TsLimit::default().is_unexpected(at(9_000)), "older programs can't read it");
        let limit = TsLimit::covered(seen::bound_after_crash(at(1_000)));
        assert!(!limit.is_unexpected(at(1_000 + seen::RECORD_INTERVAL.as_secs())));
        assert!(limit.is_unexpected(at(2_200)));
        limit.cover(seen::bound_after_crash(at(2_200)));
        assert!(!limit.is_unexpected(at(2_201)));
    }
}
