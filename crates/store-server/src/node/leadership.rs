//! Logs when a store gains or loses leadership of a region.
//!
//! A restart or failover can cause thousands of changes per second, so logging is rate limited. The
//! first few changes in each period are logged individually, and the rest are summarized as a
//! count.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use raftstore::RegionReport;
use runtime::Clock;
use types::{RegionId, StoreId};

/// The maximum number of gains, and of losses, that are logged individually per [`PERIOD`].
const NAMED: usize = 16;

/// The length of a rate limit period.
const PERIOD: Duration = Duration::from_secs(1);

/// Tracks and logs the leadership changes of one store.
#[derive(Debug)]
pub(crate) struct Leadership {
    store: u64,
    clock: Arc<dyn Clock>,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// The term of each region that this store currently leads.
    terms: HashMap<RegionId, u64>,
    begun: Changes,
    ended: Changes,
}

/// The rate limiter for one kind of change.
#[derive(Debug, Default)]
struct Changes {
    /// The start of the current period. `count` is the number of changes since then.
    since: Duration,
    count: usize,
}

/// What to log for a change.
#[derive(Debug, Default, PartialEq, Eq)]
struct Said {
    /// The number of changes in the previous period that were not logged individually.
    unnamed: usize,
    /// Whether to log this change individually.
    is_named: bool,
}

impl Leadership {
    pub(crate) fn new(StoreId(store): StoreId, clock: Arc<dyn Clock>) -> Leadership {
        Leadership { store, clock, known: Mutex::default() }
    }

    /// Handles a report from a region that this store leads.
    pub(crate) fn hear(&self, report: &RegionReport) {
        let (store, region, term) = (self.store, report.region.id, report.term);
        let said = self.note(|known, now| known.begins(region, term, now));
        if said.unnamed > 0 {
            tracing::info!(store, regions = said.unnamed, "became leader of more regions (log rate limited)");
        }
        if said.is_named {
            tracing::info!(store, region = region.0, term, "became region leader");
        }
    }

    /// Handles the loss of a region's leadership.
    pub(crate) fn ends(&self, region: RegionId) {
        let store = self.store;
        let said = self.note(|known, now| known.ends(region, now));
        if said.unnamed > 0 {
            tracing::info!(store, regions = said.unnamed, "lost leadership of more regions (log rate limited)");
        }
        if said.is_named {
            tracing::info!(store, region = region.0, "lost region leadership");
        }
    }

    fn note(&self, note: impl FnOnce(&mut Known, Duration) -> Said) -> Said {
        let now = self.clock.monotonic();
        note(&mut self.known.lock().unwrap_or_else(PoisonError::into_inner), now)
    }
}

impl Known {
    fn begins(&mut self, region: RegionId, term: u64, now: Duration) -> Said {
        let is_new = self.terms.insert(region, term) != Some(term);
        self.begun.hear(is_new, now)
    }

    fn ends(&mut self, region: RegionId, now: Duration) -> Said {
        // Skip a region that was led too briefly to send a report, because its gain was never
        // logged.
        let was_said = self.terms.remove(&region).is_some();
        self.ended.hear(was_said, now)
    }
}

impl Changes {
    fn hear(&mut self, is_one: bool, now: Duration) -> Said {
        let mut said = Said::default();
        if PERIOD <= now.saturating_sub(self.since) {
            said.unnamed = self.count.saturating_sub(NAMED);
            (self.since, self.count) = (now, 0);
        }
        if is_one {
            self.count += 1;
            said.is_named = self.count <= NAMED;
        }
        said
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_said_once_and_many_are_counted() {
        let mut known = Known::default();
        let mut hear = |region, term, seconds| {
            let said = known.begins(RegionId(region), term, Duration::from_secs(seconds));
            (said.unnamed, said.is_named)
        };
        assert_eq!(hear(1, 6, 10), (0, true));
        assert_eq!(hear(1, 6, 20), (0, false), "a repeated report in the same term is not a change");
        assert_eq!(hear(1, 8, 30), (0, true), "a new term counts as a new leadership");
        let named = (100..1100).filter(|region| hear(*region, 6, 40).1).count();
        assert_eq!(named, NAMED);
        assert_eq!(hear(1, 8, 41), (1000 - NAMED, false));
        assert_eq!(hear(1, 8, 42), (0, false));
    }

    #[test]
    fn an_end_is_said_of_what_was_said_to_begin() {
        let (mut known, now) = (Known::default(), Duration::from_secs(10));
        assert!(known.begins(RegionId(1), 6, now).is_named);
        assert!(known.ends(RegionId(1), now).is_named);
        assert!(!known.ends(RegionId(1), now).is_named);
        assert!(known.begins(RegionId(1), 6, now).is_named, "regaining leadership should be logged");
    }
}
