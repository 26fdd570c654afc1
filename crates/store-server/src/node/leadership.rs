//! Which regions a store comes to lead, and which it leads no more, in its log. After a start or a failure that may be thousands
//! in a second: the first few are named, and the others counted.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use raftstore::RegionReport;
use runtime::Clock;
use types::{RegionId, StoreId};

/// How many changes of a kind are named in [`PERIOD`].
const NAMED: usize = 16;

/// After this time others are named again.
const PERIOD: Duration = Duration::from_secs(1);

/// Hears of a store's regions.
#[derive(Debug)]
pub(crate) struct Leadership {
    store: u64,
    clock: Arc<dyn Clock>,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// Since which term each region is led here that is led here.
    terms: HashMap<RegionId, u64>,
    begun: Changes,
    ended: Changes,
}

/// Changes of one kind.
#[derive(Debug, Default)]
struct Changes {
    /// When the period began, and how many there were in it.
    since: Duration,
    count: usize,
}

/// What there is to say.
#[derive(Debug, Default, PartialEq, Eq)]
struct Said {
    /// So many regions of the period before were not named.
    unnamed: usize,
    /// This one is.
    is_named: bool,
}

impl Leadership {
    pub(crate) fn new(StoreId(store): StoreId, clock: Arc<dyn Clock>) -> Leadership {
        Leadership { store, clock, known: Mutex::default() }
    }

    /// A region that is led here has reported.
    pub(crate) fn hear(&self, report: &RegionReport) {
        let (store, region, term) = (self.store, report.region.id, report.term);
        let said = self.note(|known, now| known.begins(region, term, now));
        if said.unnamed > 0 {
            tracing::info!(store, regions = said.unnamed, "more regions are led here now");
        }
        if said.is_named {
            tracing::info!(store, region = region.0, term, "a region is led here now");
        }
    }

    /// A region that was led here is not any more.
    pub(crate) fn ends(&self, region: RegionId) {
        let store = self.store;
        let said = self.note(|known, now| known.ends(region, now));
        if said.unnamed > 0 {
            tracing::info!(store, regions = said.unnamed, "more regions are not led here any more");
        }
        if said.is_named {
            tracing::info!(store, region = region.0, "a region is not led here any more");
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
        // Nobody was told of one that was led for a moment only.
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
        assert_eq!(hear(1, 6, 20), (0, false), "it only reports again");
        assert_eq!(hear(1, 8, 30), (0, true), "somebody else led it in between");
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
        assert!(known.begins(RegionId(1), 6, now).is_named, "it is led here again");
    }
}
