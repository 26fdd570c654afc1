//! Sums the traffic of each led region between heartbeats, and picks the regions that need an early
//! heartbeat.
//!
//! A region's intervals are contiguous within one leader term, and the first interval starts with
//! the leader's first heartbeat. Time is counted in whole seconds of the monotonic clock.

use std::cmp::Reverse;

use rustc_hash::FxHashMap;
use types::RegionId;

use super::{Reading, Traffic};

/// The heartbeat interval of a region with notable traffic.
const REPORT_INTERVAL_S: u64 = 10;

/// The maximum number of early heartbeats per second. It lets a store report 1,000 busy regions on
/// time, and is about the rate of the periodic heartbeats of 6,000 regions.
const EARLY_REPORTS_MAX: usize = 100;

/// Traffic is notable from any of these rates per second. None exceeds PD's minimum rate for a hot
/// region.
const NOTABLE_BYTES: u64 = 1 << 10;
const NOTABLE_KEYS: u64 = 32;
const NOTABLE_REQUESTS: u64 = 8;

/// The unreported traffic of the regions that a store leads.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    /// The time of the last reading.
    now_s: u64,
    led: FxHashMap<RegionId, Led>,
    /// The led regions that have unreported traffic, or whose last heartbeat had notable traffic.
    busy: FxHashMap<RegionId, Busy>,
}

#[derive(Debug)]
struct Led {
    term: u64,
    /// The start of the current interval.
    since_s: u64,
}

#[derive(Debug, Default)]
struct Busy {
    totals: Traffic,
    /// The [`load`] in the last heartbeat if it was notable, and otherwise 0.
    reported_load: u64,
}

impl Tracker {
    pub(crate) fn new(now_s: u64) -> Tracker {
        Tracker { now_s, ..Tracker::default() }
    }

    /// Adds the traffic up to `now_s`. Returns the regions that should send a heartbeat now, the
    /// busiest first.
    pub(crate) fn advance(&mut self, now_s: u64, readings: &[Reading]) -> Vec<RegionId> {
        self.now_s = now_s;
        for Reading { region, term, traffic, .. } in readings {
            if self.led.get(&region.id).is_some_and(|led| led.term == *term) {
                self.busy.entry(region.id).or_default().totals += *traffic;
            }
        }

        let mut due = Vec::new();
        for (id, busy) in &self.busy {
            // The load of a waiting region keeps growing, so the region eventually gets its turn.
            let load = load(&busy.totals).max(busy.reported_load);
            if load >= REPORT_INTERVAL_S && now_s >= self.led[id].since_s + REPORT_INTERVAL_S {
                due.push((Reverse(load), *id));
            }
        }

        due.sort_unstable();
        due.into_iter().take(EARLY_REPORTS_MAX).map(|(_, id)| id).collect()
    }

    /// Ends a region's interval for a heartbeat, and returns the interval's totals and length in
    /// seconds. Returns `None` for the first heartbeat of a term, which starts the first interval.
    pub(crate) fn take(&mut self, region_id: RegionId, term: u64) -> Option<(Traffic, u64)> {
        let previous = self.led.insert(region_id, Led { term, since_s: self.now_s });
        let Some(previous) = previous.filter(|led| led.term == term) else {
            self.busy.remove(&region_id);
            return None;
        };

        let duration_s = self.now_s - previous.since_s;
        if duration_s == 0 {
            return Some((Traffic::default(), 0));
        }

        let totals = self.busy.remove(&region_id).unwrap_or_default().totals;
        let load_per_s = load(&totals) / duration_s;
        if load_per_s > 0 {
            // The region must report again even if it goes quiet.
            let reported_load = load_per_s * REPORT_INTERVAL_S;
            self.busy.insert(region_id, Busy { reported_load, ..Busy::default() });
        }
        Some((totals, duration_s))
    }

    /// Forgets a region that this store no longer leads.
    pub(crate) fn forget(&mut self, region_id: RegionId) {
        self.led.remove(&region_id);
        self.busy.remove(&region_id);
    }
}

/// Returns the number of seconds that `traffic` would take at the lowest notable rate.
fn load(traffic: &Traffic) -> u64 {
    let keys = traffic.keys_read + traffic.keys_written;
    let by_requests = traffic.requests() / NOTABLE_REQUESTS;
    by_requests.max(traffic.bytes() / NOTABLE_BYTES).max(keys / NOTABLE_KEYS)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use types::Region;

    use super::*;

    const ID: RegionId = RegionId(1);

    fn reading(id: u64, term: u64, bytes_read: u64) -> Reading {
        let region = Arc::new(Region { id: RegionId(id), ..Region::default() });
        let traffic = Traffic { bytes_read, ..Traffic::default() };
        Reading { region, term, traffic, samples: Vec::new() }
    }

    /// Runs one region for a minute. Returns each early heartbeat's time, bytes and interval.
    fn early_heartbeats(bytes_at: impl Fn(u64) -> u64) -> Vec<(u64, u64, u64)> {
        let mut tracker = Tracker::new(0);
        let mut heartbeats = Vec::new();
        assert_eq!(tracker.take(ID, 5), None);
        for now_s in 1..60 {
            for id in tracker.advance(now_s, &[reading(1, 5, bytes_at(now_s))]) {
                let (totals, duration_s) = tracker.take(id, 5).unwrap();
                heartbeats.push((now_s, totals.bytes_read, duration_s));
            }
        }
        heartbeats
    }

    #[test]
    fn busy_region_reports_every_ten_seconds_and_once_when_quiet() {
        let heartbeats = early_heartbeats(|now_s| if now_s <= 20 { 5000 } else { 0 });
        assert_eq!(heartbeats, [(10, 50_000, 10), (20, 50_000, 10), (30, 0, 10)]);
    }

    #[test]
    fn slight_traffic_waits_for_the_periodic_heartbeat() {
        assert_eq!(early_heartbeats(|_| 100), []);
    }

    #[test]
    fn second_heartbeat_within_a_second_has_an_empty_interval() {
        let mut tracker = Tracker::new(0);
        tracker.take(ID, 5);
        tracker.advance(1, &[reading(1, 5, 5000)]);
        assert_eq!(tracker.take(ID, 5), Some((reading(1, 5, 5000).traffic, 1)));
        assert_eq!(tracker.take(ID, 5), Some((Traffic::default(), 0)));
        assert_eq!(tracker.advance(11, &[]), [ID], "the region should report that it is quiet");
    }

    #[test]
    fn new_term_starts_without_earlier_traffic() {
        let mut tracker = Tracker::new(0);
        tracker.take(ID, 5);
        tracker.advance(1, &[reading(1, 5, 5000)]);
        tracker.advance(30, &[]);
        assert_eq!(tracker.take(ID, 7), None);
        tracker.advance(32, &[reading(1, 7, 40)]);
        assert_eq!(tracker.take(ID, 7), Some((reading(1, 7, 40).traffic, 2)));
    }

    #[test]
    fn early_heartbeats_are_limited_and_the_busiest_regions_go_first() {
        let mut tracker = Tracker::new(0);
        let readings: Vec<_> = (1..=10_000).map(|id| reading(id, 5, id << 20)).collect();
        for reading in &readings {
            tracker.take(reading.region.id, 5);
        }
        let due = tracker.advance(10, &readings);
        assert_eq!((due.len(), due[0]), (EARLY_REPORTS_MAX, RegionId(10_000)));
    }
}
