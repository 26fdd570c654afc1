//! Logs when a store gains or loses leadership of a region.
//!
//! A restart or failover can cause thousands of leader changes per second, so logging is rate
//! limited. The next message that is logged has the number of suppressed messages.

use std::{collections::HashMap, num::NonZeroU64, sync::Arc, time::Duration};

use raftstore::RegionReport;
use runtime::{Clock, LogLimiter};
use types::{RegionId, StoreId, sync::Mutex};

/// The maximum number of leadership changes that are logged individually per [`PERIOD`]. Gains and
/// losses are counted separately.
const LOGGED_PER_PERIOD: u32 = 16;

/// The length of a rate limit period.
const PERIOD: Duration = Duration::from_secs(1);

/// Tracks and logs the leadership changes of one store.
#[derive(Debug)]
pub(crate) struct Leadership {
    store: u64,
    clock: Arc<dyn Clock>,
    state: Mutex<LeaderState>,
}

#[derive(Debug)]
struct LeaderState {
    /// The term of each region that this store currently leads.
    terms: HashMap<RegionId, u64>,
    gained: LogLimiter,
    lost: LogLimiter,
}

impl Default for LeaderState {
    fn default() -> LeaderState {
        let limiter = LogLimiter::new(LOGGED_PER_PERIOD, PERIOD);
        LeaderState { terms: HashMap::new(), gained: limiter.clone(), lost: limiter }
    }
}

impl Leadership {
    pub(crate) fn new(StoreId(store): StoreId, clock: Arc<dyn Clock>) -> Leadership {
        Leadership { store, clock, state: Mutex::default() }
    }

    /// Handles a report from a region that this store leads.
    pub(crate) fn on_report(&self, report: &RegionReport) {
        let region = report.region.id;
        let term = report.term;
        let now = self.clock.monotonic();
        let Some(suppressed) = self.state.lock().gain(region, term, now) else { return };

        let suppressed = NonZeroU64::new(suppressed);
        tracing::info!(
            store = self.store,
            region = region.0,
            term,
            suppressed,
            "became region leader"
        );
    }

    /// Handles the loss of a region's leadership.
    pub(crate) fn on_leadership_lost(&self, region: RegionId) {
        let now = self.clock.monotonic();
        let Some(suppressed) = self.state.lock().lose(region, now) else { return };

        let suppressed = NonZeroU64::new(suppressed);
        tracing::info!(store = self.store, region = region.0, suppressed, "lost region leadership");
    }
}

/// Both methods return `None` if there is nothing to log, like [`LogLimiter::admit`].
impl LeaderState {
    fn gain(&mut self, region: RegionId, term: u64, now: Duration) -> Option<u64> {
        let is_new = self.terms.insert(region, term) != Some(term);
        if is_new { self.gained.admit(now) } else { None }
    }

    fn lose(&mut self, region: RegionId, now: Duration) -> Option<u64> {
        // If the leadership ended before the region sent a report, the gain was never logged. Do
        // not log the loss either.
        self.terms.remove(&region)?;
        self.lost.admit(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_each_gain_once_with_rate_limit() {
        let mut state = LeaderState::default();
        let mut report = |region, term, seconds| {
            state.gain(RegionId(region), term, Duration::from_secs(seconds))
        };

        assert_eq!(report(1, 6, 10), Some(0));
        assert_eq!(report(1, 6, 20), None, "a repeated report in the same term is not a change");
        assert_eq!(report(1, 8, 30), Some(0), "a new term counts as a new leadership");

        let logged = (100..1100).filter(|region| report(*region, 6, 40).is_some()).count();
        assert_eq!(logged, LOGGED_PER_PERIOD as usize);
        assert_eq!(report(1, 9, 41), Some(1000 - u64::from(LOGGED_PER_PERIOD)));
        assert_eq!(report(1, 10, 42), Some(0));
    }

    #[test]
    fn logs_loss_only_after_a_gain() {
        let mut state = LeaderState::default();
        let now = Duration::from_secs(10);

        assert!(state.gain(RegionId(1), 6, now).is_some());
        assert!(state.lose(RegionId(1), now).is_some());
        assert!(state.lose(RegionId(1), now).is_none());
        assert!(state.gain(RegionId(1), 6, now).is_some(), "regaining leadership should be logged");
    }
}
