//! Logs when a store gains or loses leadership of a region.
//!
//! A restart or failover can cause thousands of leader changes per second, so logging is rate
//! limited. The first few changes in each period are logged individually, and the rest are
//! summarized as a count.

use std::{collections::HashMap, sync::Arc, time::Duration};

use raftstore::RegionReport;
use runtime::Clock;
use types::{RegionId, StoreId, sync::Mutex};

/// The maximum number of leadership changes that are logged individually per [`PERIOD`]. Gains and
/// losses are counted separately.
const LOGGED_PER_PERIOD: usize = 16;

/// The length of a rate limit period.
const PERIOD: Duration = Duration::from_secs(1);

/// Tracks and logs the leadership changes of one store.
#[derive(Debug)]
pub(crate) struct Leadership {
    store: u64,
    clock: Arc<dyn Clock>,
    state: Mutex<LeaderState>,
}

#[derive(Debug, Default)]
struct LeaderState {
    /// The term of each region that this store currently leads.
    terms: HashMap<RegionId, u64>,
    gained: RateLimiter,
    lost: RateLimiter,
}

/// The log rate limiter for either leadership gains or leadership losses.
#[derive(Debug, Default)]
struct RateLimiter {
    /// The start of the current period. `count` is the number of changes since then.
    period_start: Duration,
    count: usize,
}

/// What to log for a leadership change.
#[derive(Debug, Default, PartialEq, Eq)]
struct LogDecision {
    /// The number of changes in the previous period that were not logged individually.
    suppressed: usize,
    /// Whether to log this change individually.
    should_log: bool,
}

impl Leadership {
    pub(crate) fn new(StoreId(store): StoreId, clock: Arc<dyn Clock>) -> Leadership {
        Leadership { store, clock, state: Mutex::default() }
    }

    /// Handles a report from a region that this store leads.
    pub(crate) fn on_report(&self, report: &RegionReport) {
        let store = self.store;
        let region = report.region.id;
        let term = report.term;
        let decision = self.update(|state, now| state.gain(region, term, now));
        if decision.suppressed > 0 {
            tracing::info!(
                store,
                regions = decision.suppressed,
                "became leader of more regions (log rate limited)"
            );
        }
        if decision.should_log {
            tracing::info!(store, region = region.0, term, "became region leader");
        }
    }

    /// Handles the loss of a region's leadership.
    pub(crate) fn on_leadership_lost(&self, region: RegionId) {
        let store = self.store;
        let decision = self.update(|state, now| state.lose(region, now));
        if decision.suppressed > 0 {
            tracing::info!(
                store,
                regions = decision.suppressed,
                "lost leadership of more regions (log rate limited)"
            );
        }
        if decision.should_log {
            tracing::info!(store, region = region.0, "lost region leadership");
        }
    }

    fn update(&self, apply: impl FnOnce(&mut LeaderState, Duration) -> LogDecision) -> LogDecision {
        let now = self.clock.monotonic();
        apply(&mut self.state.lock(), now)
    }
}

impl LeaderState {
    fn gain(&mut self, region: RegionId, term: u64, now: Duration) -> LogDecision {
        let is_new = self.terms.insert(region, term) != Some(term);
        self.gained.record(is_new, now)
    }

    fn lose(&mut self, region: RegionId, now: Duration) -> LogDecision {
        // If the leadership ended before the region sent a report, the gain was never logged. Do
        // not log the loss either.
        let was_tracked = self.terms.remove(&region).is_some();
        self.lost.record(was_tracked, now)
    }
}

impl RateLimiter {
    fn record(&mut self, is_change: bool, now: Duration) -> LogDecision {
        let mut decision = LogDecision::default();
        if now.saturating_sub(self.period_start) >= PERIOD {
            decision.suppressed = self.count.saturating_sub(LOGGED_PER_PERIOD);
            (self.period_start, self.count) = (now, 0);
        }
        if is_change {
            self.count += 1;
            decision.should_log = self.count <= LOGGED_PER_PERIOD;
        }
        decision
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_each_gain_once_with_rate_limit() {
        let mut state = LeaderState::default();
        let mut report = |region, term, seconds| {
            let decision = state.gain(RegionId(region), term, Duration::from_secs(seconds));
            (decision.suppressed, decision.should_log)
        };
        assert_eq!(report(1, 6, 10), (0, true));
        assert_eq!(
            report(1, 6, 20),
            (0, false),
            "a repeated report in the same term is not a change"
        );
        assert_eq!(report(1, 8, 30), (0, true), "a new term counts as a new leadership");
        let logged = (100..1100).filter(|region| report(*region, 6, 40).1).count();
        assert_eq!(logged, LOGGED_PER_PERIOD);
        assert_eq!(report(1, 8, 41), (1000 - LOGGED_PER_PERIOD, false));
        assert_eq!(report(1, 8, 42), (0, false));
    }

    #[test]
    fn logs_loss_only_after_a_gain() {
        let mut state = LeaderState::default();
        let now = Duration::from_secs(10);
        assert!(state.gain(RegionId(1), 6, now).should_log);
        assert!(state.lose(RegionId(1), now).should_log);
        assert!(!state.lose(RegionId(1), now).should_log);
        assert!(
            state.gain(RegionId(1), 6, now).should_log,
            "regaining leadership should be logged"
        );
    }
}
