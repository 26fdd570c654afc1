//! Counts the traffic of each region, and feeds the counts to the state machines in `traffic/`.
//!
//! Any thread adds to a region's atomic counters, which it reaches through the region's view. The
//! poll thread drains the counters once a second. It visits only the regions that had traffic, so
//! an idle region costs nothing.

use std::{
    mem,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use runtime::Clock;
use types::{Bytes, RegionId, key, limits, sync::Mutex};

use super::{KeyEncodingFn, Views};
use crate::{
    RegionReport,
    apply::Written,
    traffic::{
        LoadLimits, LoadSplit, Query, Reading, Sample, Served, Traffic, TrafficReport,
        load_split::{LoadSplitter, SAMPLES_PER_S},
        scramble,
        tracker::Tracker,
    },
};

/// The maximum number of samples per reading. It leaves room for a rising request rate.
const SAMPLES_MAX: usize = 3 * SAMPLES_PER_S as usize;

/// A store's traffic counters, apart from those of the individual regions.
#[derive(Debug, Default)]
pub(super) struct StoreCounters {
    /// The regions that had traffic since the last reading. A region adds itself at most once per
    /// reading.
    active: Mutex<Vec<(RegionId, Arc<Counters>)>>,
    /// The store's traffic from its start to the last reading.
    total: Mutex<TrafficReport>,
}

/// A region's counters, allocated on first use.
pub(super) type LazyCounters = OnceLock<Arc<Counters>>;

/// A region's traffic since the last reading.
#[derive(Debug, Default)]
pub(super) struct Counters {
    bytes_read: AtomicU64,
    keys_read: AtomicU64,
    disk_reads: AtomicU64,
    bytes_written: AtomicU64,
    keys_written: AtomicU64,
    queries: [AtomicU64; Query::COUNT],
    /// Whether the region is in [`StoreCounters::active`].
    is_active: AtomicBool,
    /// One in this many requests is sampled. 0 disables sampling.
    stride: AtomicU64,
    samples: Mutex<Vec<Sample>>,
}

/// The poll thread's traffic state.
pub(super) struct Monitor {
    views: Arc<Views>,
    clock: Arc<dyn Clock>,
    key_encoding: KeyEncodingFn,
    tracker: Tracker,
    splitter: LoadSplitter,
    /// Traffic that was drained since the last reading, and counts only for the store.
    carried: Traffic,
    /// The time of the last reading on the monotonic clock.
    read_at_s: u64,
    /// The time of the last reading in Unix seconds.
    read_at_wall_s: u64,
}

/// The actions that follow from a reading.
#[derive(Debug)]
pub(super) struct Actions {
    /// The regions that should send a heartbeat.
    pub(super) reports: Vec<RegionId>,
    /// The regions that should split.
    pub(super) splits: Vec<LoadSplit>,
}

impl Views {
    /// Counts a request that a region has served. The keys and bytes of a write are not counted
    /// here, but when the write is applied.
    ///
    /// `sample` runs only for a few requests to a hot region. It returns the first and the last key
    /// that the request accessed, encoded as in the engine. For a large batch, it should use its
    /// pseudo-random argument to pick one item.
    pub fn count_request(
        &self,
        region_id: RegionId,
        served: Served,
        sample: impl FnOnce(usize) -> Option<(Bytes, Bytes)>,
    ) {
        self.count(region_id, |counters| {
            let Served { query, keys, bytes } = served;
            let number = counters.queries[query as usize].fetch_add(1, Ordering::SeqCst);
            if query.is_read() {
                counters.keys_read.fetch_add(keys as u64, Ordering::SeqCst);
                counters.bytes_read.fetch_add(bytes as u64, Ordering::SeqCst);
            }

            let stride = counters.stride.load(Ordering::Relaxed);
            if stride != 0 {
                // Scramble the request's number, so that the samples do not follow a period in the
                // load. The bytes vary the choice from one second to the next.
                let salt = counters.bytes_read.load(Ordering::Relaxed)
                    ^ counters.bytes_written.load(Ordering::Relaxed);
                let random = scramble(number ^ salt.rotate_left(32));
                if random.is_multiple_of(stride) {
                    counters.add_sample(served, || sample((random >> 32) as usize));
                }
            }
        });
    }

    /// Counts the waits for the disk of a request that reads a region.
    pub fn count_disk_reads(&self, region_id: RegionId, reads: u32) {
        self.count(region_id, |counters| {
            counters.disk_reads.fetch_add(reads.into(), Ordering::SeqCst);
        });
    }

    /// Returns the store's traffic since it started. This includes the entries that followers have
    /// applied and the reads that they have served.
    pub fn store_traffic(&self) -> TrafficReport {
        *self.traffic.total.lock()
    }

    /// Counts the writes of a region's applied entries.
    pub(super) fn count_applied(&self, region_id: RegionId, written: &Written) {
        let keys = written.keys + written.deletes + written.range_deletes;
        if keys != 0 {
            self.count(region_id, |counters| {
                counters.keys_written.fetch_add(keys, Ordering::SeqCst);
                let bytes = written.bytes + written.deleted_key_bytes;
                counters.bytes_written.fetch_add(bytes, Ordering::SeqCst);
            });
        }
    }

    fn count(&self, region_id: RegionId, add: impl FnOnce(&Counters)) {
        self.with_counters(region_id, |counters| {
            let counters = counters.get_or_init(Arc::default);
            // Add before checking the flag. The poll thread clears the flag before it drains the
            // counters, so it either sees these counts or sees the region again.
            add(counters);
            if !counters.is_active.load(Ordering::SeqCst)
                && !counters.is_active.swap(true, Ordering::SeqCst)
            {
                self.traffic.active.lock().push((region_id, Arc::clone(counters)));
            }
        });
    }
}

impl Counters {
    fn add_sample(&self, served: Served, sample: impl FnOnce() -> Option<(Bytes, Bytes)>) {
        // Skip the sample rather than wait for the lock.
        let Some(mut samples) = self.samples.try_lock() else { return };
        if samples.len() < SAMPLES_MAX
            && let Some((first, last)) = sample()
            && first.len().max(last.len()) <= key::encoded_len(limits::KEY_BYTES_MAX)
        {
            // Copy the keys, because they may share the buffer of a large request.
            let first = Bytes::copy_from_slice(&first);
            let last = Bytes::copy_from_slice(&last);
            samples.push(Sample { query: served.query, first, last, bytes: served.bytes as u64 });
        }
    }

    fn drain(&self) -> Traffic {
        let take = |counter: &AtomicU64| counter.swap(0, Ordering::SeqCst);
        Traffic {
            bytes_read: take(&self.bytes_read),
            keys_read: take(&self.keys_read),
            disk_reads: take(&self.disk_reads),
            bytes_written: take(&self.bytes_written),
            keys_written: take(&self.keys_written),
            queries: self.queries.each_ref().map(take),
        }
    }
}

impl Monitor {
    pub(super) fn new(
        views: Arc<Views>,
        clock: Arc<dyn Clock>,
        key_encoding: KeyEncodingFn,
        limits: LoadLimits,
    ) -> Monitor {
        let read_at_s = clock.monotonic().as_secs();
        let read_at_wall_s = clock.wall().as_secs();
        views.traffic.total.lock().end_s = read_at_wall_s;
        let tracker = Tracker::new(read_at_s);
        let splitter = LoadSplitter::new(limits);
        let carried = Traffic::default();
        Monitor {
            views,
            clock,
            key_encoding,
            tracker,
            splitter,
            carried,
            read_at_s,
            read_at_wall_s,
        }
    }

    pub(super) fn set_limits(&mut self, limits: LoadLimits) {
        self.splitter.limits = limits;
    }

    /// Drains the counters if a new second has begun.
    pub(super) fn read_if_due(&mut self, now_s: u64) -> Option<Actions> {
        if now_s <= self.read_at_s {
            return None;
        }
        let elapsed_s = now_s - self.read_at_s;
        self.read_at_s = now_s;
        self.read_at_wall_s = self.clock.wall().as_secs();

        // All traffic counts for the store, but only the regions that it leads get a reading.
        let active = mem::take(&mut *self.views.traffic.active.lock());
        let mut totals = mem::take(&mut self.carried);
        let mut readings = Vec::new();
        for (region_id, counters) in &active {
            counters.is_active.store(false, Ordering::SeqCst);
            let traffic = counters.drain();
            let samples = mem::take(&mut *counters.samples.lock());
            totals += traffic;
            if let Some(view) = self.views.find(*region_id)
                && let Some(term) = view.leader_term
            {
                readings.push(Reading { region: view.region, term, traffic, samples });
            }
        }

        let mut total = TrafficReport { totals, duration_s: elapsed_s, end_s: self.read_at_wall_s };
        total.prepend(&self.views.store_traffic());
        *self.views.traffic.total.lock() = total;

        // Decide on early heartbeats and splits, and update the sampling rates.
        let reports = self.tracker.advance(now_s, &readings);
        let splits = self.splitter.advance(elapsed_s, readings, (self.key_encoding)());
        for (region_id, counters) in &active {
            counters.stride.store(self.splitter.stride(*region_id), Ordering::Relaxed);
        }
        Some(Actions { reports, splits })
    }

    /// Adds the region's traffic since its previous heartbeat to `report`.
    pub(super) fn complete(&mut self, report: &mut RegionReport) {
        let region_id = report.region.id;
        let (totals, duration_s) = self.tracker.take(region_id, report.term).unwrap_or_else(|| {
            // The counters of a new leader hold traffic that it had as a follower. That traffic
            // counts only for the store.
            let drain = |counters: &LazyCounters| counters.get().map(|counters| counters.drain());
            let as_follower = self.views.with_counters(region_id, drain).flatten();
            self.carried += as_follower.unwrap_or_default();
            (Traffic::default(), 0)
        });
        report.traffic = TrafficReport { totals, duration_s, end_s: self.read_at_wall_s };
    }

    /// Forgets a region that this store no longer leads.
    pub(super) fn forget(&mut self, region_id: RegionId) {
        self.tracker.forget(region_id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use runtime::sim::SimClock;
    use types::{PeerId, TimeStamp};

    use super::*;
    use crate::{Lease, PeerView, shell::TickTimes, split_check::KeyEncoding};

    #[test]
    fn follower_traffic_counts_only_for_the_store() {
        let clock: Arc<dyn Clock> = Arc::new(SimClock::new(Duration::ZERO));
        let start_s = clock.monotonic().as_secs();
        let views = Arc::new(Views::new(Arc::clone(&clock), Duration::ZERO));
        let encoding = Arc::new(|| KeyEncoding::Raw);
        let mut monitor = Monitor::new(Arc::clone(&views), clock, encoding, LoadLimits::default());
        let publish = |leader_term| {
            let view = PeerView {
                region: Arc::default(),
                peer_id: PeerId(1),
                leader: None,
                lease: Lease::None,
                leader_term,
                locks: None,
                installs: Some(0),
                resolved_ts: TimeStamp::ZERO,
            };
            views.put(view, &TickTimes::new(Duration::ZERO));
        };
        let id = RegionId::default();
        let apply =
            |bytes| views.count_applied(id, &Written { bytes, keys: 1, ..Written::default() });
        let mut report = RegionReport { term: 6, ..RegionReport::default() };

        publish(None);
        apply(1000);
        monitor.read_if_due(start_s + 1);
        apply(200);
        monitor.complete(&mut report);
        assert_eq!((report.traffic.totals, report.traffic.duration_s), (Traffic::default(), 0));
        publish(Some(6));
        apply(30);
        views.count_request(id, Served { query: Query::Get, keys: 2, bytes: 4 }, |_| None);
        monitor.read_if_due(start_s + 3);
        monitor.complete(&mut report);
        let TrafficReport { totals, duration_s, .. } = report.traffic;
        assert_eq!((totals.bytes_written, totals.bytes_read, duration_s), (30, 4, 2));
        let TrafficReport { totals, duration_s, .. } = views.store_traffic();
        assert_eq!((totals.bytes_written, totals.count(Query::Get), duration_s), (1230, 1, 3));
    }
}
