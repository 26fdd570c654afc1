//! Read and write rates of regions and stores, derived from the counters in heartbeats.
//!
//! A heartbeat counts the traffic since the previous heartbeat. A [`Meter`] averages these counts
//! over about [`WINDOW`], and lets the rates decay when heartbeats stop. Idle regions have no
//! meter. Nothing here is persisted.
//!
//! Balancing compares *heat*, a single number for the bytes, keys and requests of one direction. A
//! region's read heat loads the leader's store, and its write heat loads the stores of all peers.
//! Read heat estimates the cost, so it counts disk reads, and discounts the rows of long scans.
//! The write heat of leaders has a total of its own, because a write costs its leader more CPU time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{KeyRange, RegionEpoch, RegionId, StoreId};

use super::{Cluster, RegionInfo};
use crate::StoreStats;

/// The time over which rates are averaged. Busy regions report every 10 seconds, so the latest
/// heartbeat has two thirds of the weight.
const WINDOW: Duration = Duration::from_secs(15);

/// Counts are accumulated until they cover this long, because heartbeats give their interval in
/// whole seconds.
const SAMPLE_MIN: Duration = Duration::from_secs(2);

/// How often the rates of a meter with overdue heartbeats are halved.
const DECAY_INTERVAL: Duration = Duration::from_secs(5);

/// The number of regions that one tick checks for decay. That covers 200,000 in each interval.
const DECAY_BATCH: usize = 4096;

/// A meter is dropped when its heartbeats are overdue by this long.
const DECAY_TIME: Duration = Duration::from_secs(20);

/// How long a region's rates can include traffic from before its split. The next two heartbeats
/// may count that traffic, and a quiet region reports once a minute.
const INHERITED_TIME: Duration = Duration::from_secs(130);

/// How long the rates of a busy region come from the heartbeat that has reported its split.
const SPLIT_SAMPLE_TIME: Duration = Duration::from_secs(12);

/// The most split children that can share their parent's traffic.
const CHILDREN_MAX: usize = 64;

/// The heat at which a region is hot.
pub(crate) const HOT: i64 = 1000;

/// The heat from which a region's reads count. Many such regions can saturate a disk together.
pub(crate) const WARM: i64 = HOT / 64;

/// This many disk reads per second add [`HOT`] to the heat. A volume serves about a sixtieth of the
/// small gets that a store serves from memory.
const HOT_DISK_READS: f64 = 2.0;

/// Beyond this many rows of a request, a row counts as a fraction (1/n). Such a row costs far less
/// CPU time than a get does.
const FULL_ROWS_MAX: f64 = 16.0;
const SCANNED_ROW_DIVISOR: f64 = 32.0;

/// The maximum heat. The total heat of ten million regions does not overflow.
const HEAT_MAX: f64 = 1e11;

/// The direction of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Reads, which a region's leader serves.
    Read,
    /// Writes, which every peer of a region applies.
    Write,
}

impl Direction {
    /// Both directions.
    pub const ALL: [Direction; 2] = [Direction::Read, Direction::Write];

    /// Returns the rates at which a region is hot. The values are PD's.
    fn hot_rate(self) -> Rate {
        match self {
            Direction::Read => Rate { bytes: 8192.0, keys: 128.0, queries: 128.0 },
            Direction::Write => Rate { bytes: 1024.0, keys: 32.0, queries: 32.0 },
        }
    }
}

/// The traffic per second in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rate {
    /// Bytes per second.
    pub bytes: f64,
    /// Keys per second.
    pub keys: f64,
    /// Requests per second.
    pub queries: f64,
}

/// The traffic per second of a region or store.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Traffic {
    /// The read rate.
    pub read: Rate,
    /// The write rate.
    pub write: Rate,
    /// The waits of reads for the disk.
    pub disk_reads: f64,
}

impl Traffic {
    /// Returns the rate in one direction.
    pub fn rate(&self, direction: Direction) -> Rate {
        match direction {
            Direction::Read => self.read,
            Direction::Write => self.write,
        }
    }

    /// Returns whether a region with this traffic is hot in the given direction.
    pub fn is_hot(&self, direction: Direction) -> bool {
        self.hotness(direction) >= 1.0
    }

    /// Returns whether the disk reads alone make a region hot.
    pub(crate) fn reads_disk(&self) -> bool {
        self.disk_reads >= HOT_DISK_READS
    }

    /// Returns the rate in one direction, relative to the rate at which a region is hot.
    fn hotness(&self, direction: Direction) -> f64 {
        let rate = self.rate(direction);
        let hot = direction.hot_rate();
        (rate.bytes / hot.bytes).max(rate.keys / hot.keys).max(rate.queries / hot.queries)
    }

    pub(crate) fn heat(&self) -> Heat {
        let Rate { keys, queries, .. } = self.read;
        let is_scanned = queries > 0.0 && keys > FULL_ROWS_MAX * queries;
        let full_share = if is_scanned { FULL_ROWS_MAX * queries / keys } else { 1.0 };
        let weight = full_share + (1.0 - full_share) / SCANNED_ROW_DIVISOR;
        let read = weight * self.hotness(Direction::Read) + self.disk_reads / HOT_DISK_READS;

        let heat = |hotness: f64| (hotness * HOT as f64).min(HEAT_MAX) as i64;
        let write = heat(self.hotness(Direction::Write));
        Heat { read: heat(read), write, led: write }
    }

    fn from_counts(read: [u64; 3], write: [u64; 3]) -> Traffic {
        let rate = |counts: [u64; 3]| {
            let [bytes, keys, queries] = counts.map(|count| count as f64);
            Rate { bytes, keys, queries }
        };
        Traffic { read: rate(read), write: rate(write), disk_reads: 0.0 }
    }

    /// Returns the sum of two rates.
    pub fn plus(self, other: Traffic) -> Traffic {
        self.combine(other, |own, other| own + other)
    }

    fn times(self, factor: f64) -> Traffic {
        self.combine(self, |own, _| own * factor)
    }

    fn combine(self, other: Traffic, combine: impl Fn(f64, f64) -> f64) -> Traffic {
        let rate = |own: Rate, other: Rate| Rate {
            bytes: combine(own.bytes, other.bytes),
            keys: combine(own.keys, other.keys),
            queries: combine(own.queries, other.queries),
        };
        Traffic {
            read: rate(self.read, other.read),
            write: rate(self.write, other.write),
            disk_reads: combine(self.disk_reads, other.disk_reads),
        }
    }
}

/// A region that is hot in one direction.
#[derive(Clone, Debug, PartialEq)]
pub struct HotRegion {
    /// The region as of its last heartbeat.
    pub info: std::sync::Arc<RegionInfo>,
    /// The region's rate in that direction.
    pub rate: Rate,
    /// The number of consecutive measurements in which the region was hot.
    pub degree: u32,
}

/// Traffic relative to the rates at which a region is hot, in units of 1/[`HOT`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Heat {
    pub(crate) read: i64,
    pub(crate) write: i64,
    /// The part of `write` that counts at leaders. For a region, that is all of it.
    pub(crate) led: i64,
}

impl Heat {
    pub(crate) fn of(self, direction: Direction) -> i64 {
        match direction {
            Direction::Read => self.read,
            Direction::Write => self.write,
        }
    }
}

/// A moving average of the traffic in a series of heartbeats.
#[derive(Clone, Debug, Default)]
struct Meter {
    traffic: Traffic,
    /// How much time `traffic` is based on.
    measured: Duration,
    /// The counts that are not part of `traffic` yet, and the time that they cover.
    pending: (Traffic, Duration),
    /// The rates decay from this time on.
    overdue_at: Duration,
}

impl Meter {
    /// Adds the counts of one heartbeat. Returns whether the rates were updated.
    fn record(&mut self, counts: Traffic, interval: Duration, now: Duration) -> bool {
        // Tolerate one lost heartbeat, but not an absurd interval.
        let expected = interval.clamp(Duration::from_secs(10), Duration::from_secs(60));
        self.overdue_at = now + 2 * expected + Duration::from_secs(2);

        let counts = self.pending.0.plus(counts);
        let interval = self.pending.1.saturating_add(interval);
        if interval < SAMPLE_MIN {
            self.pending = (counts, interval);
            return false;
        }
        self.pending = Default::default();

        // A region reports only once after it goes quiet, so an empty sample ends the average.
        let kept = if counts == Traffic::default() {
            Duration::ZERO
        } else {
            self.measured.min(WINDOW.saturating_sub(interval))
        };
        self.measured = kept.saturating_add(interval);
        let total = self.traffic.times(kept.as_secs_f64()).plus(counts);
        self.traffic = total.times(1.0 / self.measured.as_secs_f64());
        true
    }

    /// Halves the rates if heartbeats are overdue. Returns whether the meter should be kept.
    fn decay(&mut self, now: Duration) -> bool {
        if now >= self.overdue_at {
            self.traffic = self.traffic.times(0.5);
            self.measured = Duration::ZERO;
        }
        now < self.overdue_at + DECAY_TIME
    }

    fn is_idle(&self) -> bool {
        self.traffic.plus(self.pending.0) == Traffic::default()
    }
}

/// The traffic of one region, and the stores that carry it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionMeter {
    meter: Meter,
    pub(crate) heat: Heat,
    /// The number of consecutive measurements with hot reads and with hot writes.
    degrees: [u32; 2],
    /// The number of consecutive measurements with warm or hot reads.
    pub(crate) warm_degree: u32,
    pub(crate) weight: i64,
    leader: Option<StoreId>,
    stores: Vec<StoreId>,
}

impl RegionMeter {
    /// Returns the number of consecutive measurements in which the region was hot.
    pub(crate) fn degree(&self, direction: Direction) -> u32 {
        if self.meter.traffic.is_hot(direction) { self.degrees[direction as usize] } else { 0 }
    }

    /// Returns the stores that carry the region's traffic in the given direction.
    pub(crate) fn stores(&self, direction: Direction) -> &[StoreId] {
        match direction {
            Direction::Read => self.leader.as_slice(),
            Direction::Write => &self.stores,
        }
    }
}

/// The total heat of the cluster and of each store.
#[derive(Clone, Debug, Default)]
struct Totals {
    cluster: Heat,
    stores: BTreeMap<StoreId, Heat>,
}

impl Totals {
    /// Adds a region's heat if `sign` is 1, and subtracts it if `sign` is -1.
    fn add(&mut self, region: &RegionMeter, sign: i64) {
        let read = sign * region.heat.read;
        let write = sign * region.heat.write;
        self.cluster.read += read;
        self.cluster.write += write;
        if let Some(leader) = region.leader {
            let store = self.stores.entry(leader).or_default();
            store.read += read;
            store.led += write;
        }
        for &store in &region.stores {
            self.stores.entry(store).or_default().write += write;
        }
    }
}

/// The meters of all active regions and stores.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meters {
    regions: BTreeMap<RegionId, RegionMeter>,
    stores: BTreeMap<StoreId, Meter>,
    totals: Totals,
    /// The regions that are hot in either direction, by their rates or by their heat.
    hot: BTreeSet<RegionId>,
    next_decay: Duration,
    /// The region at which an unfinished round of decay resumes.
    decay_cursor: Option<RegionId>,
}

impl Meters {
    /// Records the traffic in an accepted region heartbeat.
    pub(crate) fn on_region_heartbeat(&mut self, report: &RegionInfo, now: Duration) {
        let counts = Traffic::from_counts(
            [report.bytes_read, report.keys_read, report.queries_read],
            [report.bytes_written, report.keys_written, report.queries_written],
        );
        let counts = Traffic { disk_reads: report.disk_reads as f64, ..counts };
        let is_empty = counts == Traffic::default();
        if is_empty && !self.regions.contains_key(&report.region.id) {
            return;
        }

        self.update(report.region.id, |region| {
            let leader = report.leader.map(|leader| leader.store_id);
            // A new leader has not counted anything yet, which does not mean that traffic stopped.
            let has_counted = !is_empty || leader == region.leader;
            region.leader = leader;
            region.weight = report.weight();
            region.stores.clear();
            region.stores.extend(report.region.peers.iter().map(|peer| peer.store_id));

            if has_counted && region.meter.record(counts, report.interval, now) {
                for direction in Direction::ALL {
                    let degree = &mut region.degrees[direction as usize];
                    let is_hot = region.meter.traffic.is_hot(direction);
                    *degree = if is_hot { degree.saturating_add(1) } else { 0 };
                }
                let is_warm = region.meter.traffic.heat().read >= WARM;
                region.warm_degree = if is_warm { region.warm_degree.saturating_add(1) } else { 0 };
            }
        });
    }

    /// Records the traffic in a store heartbeat.
    pub(crate) fn on_store_heartbeat(&mut self, stats: &StoreStats, now: Duration) {
        let counts = Traffic::from_counts(
            [stats.bytes_read, stats.keys_read, stats.queries_read],
            [stats.bytes_written, stats.keys_written, stats.queries_written],
        );
        self.stores.entry(stats.store_id).or_default().record(counts, stats.interval, now);
    }

    /// Restarts the average of a region that was split. Its share of the traffic is unknown.
    pub(crate) fn on_split(&mut self, id: RegionId) {
        if self.regions.contains_key(&id) {
            self.update(id, |region| {
                region.meter.traffic = region.meter.traffic.times(0.5);
                region.meter.measured = Duration::ZERO;
                region.degrees = [0; 2];
                region.warm_degree = 0;
            });
        }
    }

    /// Moves the traffic of region `right` to region `left`, which has absorbed it.
    pub(crate) fn on_merge(&mut self, left: RegionId, right: RegionId) {
        self.hot.remove(&right);
        let Some(right) = self.regions.remove(&right) else { return };
        self.totals.add(&right, -1);
        self.update(left, |left| {
            if left.meter.is_idle() {
                *left = right;
            } else {
                left.meter.traffic = left.meter.traffic.plus(right.meter.traffic);
            }
        });
    }

    /// Lets the rates of regions and stores with overdue heartbeats decay.
    pub(crate) fn on_tick(&mut self, now: Duration) {
        if now >= self.next_decay {
            self.next_decay = now + DECAY_INTERVAL;
            self.stores.retain(|_, meter| meter.decay(now));
            self.decay_cursor.get_or_insert(RegionId(0));
        }
        let Some(first) = self.decay_cursor else { return };

        let mut rest = self.regions.range(first..);
        let overdue = rest.by_ref().take(DECAY_BATCH).filter(|(_, it)| now >= it.meter.overdue_at);
        let overdue: Vec<RegionId> = overdue.map(|(id, _)| *id).collect();
        self.decay_cursor = rest.next().map(|(id, _)| *id);
        for id in overdue {
            self.update(id, |region| {
                if !region.meter.decay(now) {
                    region.meter = Meter::default();
                }
            });
        }
        self.totals.stores.retain(|_, heat| *heat != Heat::default());
    }

    pub(crate) fn traffic(&self, id: RegionId) -> Traffic {
        self.regions.get(&id).map(|region| region.meter.traffic).unwrap_or_default()
    }

    pub(crate) fn heat(&self, id: RegionId) -> Heat {
        self.regions.get(&id).map(|region| region.heat).unwrap_or_default()
    }

    /// Returns the read heat of a store's leaders and the write heat of its peers.
    pub(crate) fn store_heat(&self, store: StoreId) -> Heat {
        self.totals.stores.get(&store).copied().unwrap_or_default()
    }

    /// Returns the total heat of all regions.
    pub(crate) fn cluster_heat(&self) -> Heat {
        self.totals.cluster
    }

    /// Returns the regions with at least the heat [`HOT`] in the given direction, ordered by ID.
    pub(crate) fn hot(
        &self,
        direction: Direction,
    ) -> impl Iterator<Item = (RegionId, &RegionMeter)> {
        let regions = self.hot.iter().map(|id| (*id, &self.regions[id]));
        regions.filter(move |(_, region)| region.heat.of(direction) >= HOT)
    }

    /// Returns the regions whose reads are warm but not hot, among `count` active ones. Each `seed`
    /// selects other regions.
    pub(crate) fn warm(
        &self,
        seed: u64,
        count: usize,
    ) -> impl Iterator<Item = (RegionId, &RegionMeter)> {
        let last = self.regions.last_key_value().map_or(0, |(id, _)| id.0);
        let first = RegionId(seed % last.saturating_add(1));
        let regions = self.regions.range(first..).chain(self.regions.range(..first)).take(count);
        regions.filter(|(_, it)| (WARM..HOT).contains(&it.heat.read)).map(|(id, it)| (*id, it))
    }

    /// Changes a region's meter and keeps the totals consistent.
    fn update(&mut self, id: RegionId, change: impl FnOnce(&mut RegionMeter)) {
        let region = self.regions.entry(id).or_default();
        self.totals.add(region, -1);
        change(region);
        self.hot.remove(&id);
        if region.meter.is_idle() {
            self.regions.remove(&id);
            return;
        }
        region.heat = region.meter.traffic.heat();
        self.totals.add(region, 1);
        let has_hot_rate = region.meter.traffic.is_hot(Direction::Read);
        if has_hot_rate || region.heat.read.max(region.heat.write) >= HOT {
            self.hot.insert(id);
        }
    }
}

impl Cluster {
    /// Returns up to `limit` regions that have traffic, in order of ID from `first`.
    pub(crate) fn active_regions(
        &self,
        now: Duration,
        first: RegionId,
        limit: usize,
    ) -> Vec<(RegionId, KeyRange, Traffic)> {
        let active = self
            .meters
            .regions
            .range(first..)
            .filter_map(|(id, region)| Some((self.regions.get(*id)?, region.meter.traffic)));
        let has_inherited = |info: &RegionInfo| {
            let split_at = self.history.split_at(info.region.id);
            // Stores report an empty region as one byte.
            info.approximate_size == 1 && split_at.is_some_and(|at| now < at + INHERITED_TIME)
        };
        let active = active.filter(|(info, _)| !has_inherited(info)).take(limit);
        active.map(|(info, rate)| (info.region.id, self.measured_range(now, info), rate)).collect()
    }

    /// Returns a region's range. Just after a split, that includes the children without traffic.
    fn measured_range(&self, now: Duration, info: &RegionInfo) -> KeyRange {
        let has_just_split = |id| {
            let split_at = self.history.split_at(id);
            split_at.is_some_and(|at| now < at + SPLIT_SAMPLE_TIME)
        };
        let mut range = info.region.range.clone();
        let is_original = info.region.epoch.version == RegionEpoch::FIRST.version;
        if range.end.is_empty() || is_original || !has_just_split(info.region.id) {
            return range;
        }

        let rest = KeyRange::new(range.end.clone(), "");
        for next in self.regions.overlapping(&rest).take(CHILDREN_MAX) {
            let id = next.region.id;
            if id < info.region.id || !has_just_split(id) || self.meters.regions.contains_key(&id) {
                break;
            }
            range.end = next.region.range.end.clone();
        }
        range
    }

    /// Returns a store's current traffic, based on the totals in its heartbeats.
    pub(crate) fn store_traffic(&self, store: StoreId) -> Traffic {
        self.meters.stores.get(&store).map(|meter| meter.traffic).unwrap_or_default()
    }

    /// Returns the regions that are hot in the given direction, ordered by ID.
    pub(crate) fn hot_regions(&self, direction: Direction) -> Vec<HotRegion> {
        let hot_region = |(id, region): (RegionId, &RegionMeter)| {
            let info = self.regions.get(id)?.clone();
            let rate = region.meter.traffic.rate(direction);
            Some(HotRegion { info, rate, degree: region.degree(direction) })
        };
        let regions = self.meters.hot.iter().map(|id| (*id, &self.meters.regions[id]));
        regions
            .filter(|(_, it)| it.meter.traffic.is_hot(direction))
            .filter_map(hot_region)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_heat_follows_the_cost() {
        let heat = |queries, keys, disk_reads| {
            let read = Rate { bytes: 0.0, keys, queries };
            Traffic { read, disk_reads, ..Traffic::default() }.heat().read / HOT
        };
        assert_eq!(heat(12_800.0, 12_800.0, 0.0), 100, "cached gets");
        assert_eq!(heat(200.0, 200.0, 200.0), 101, "cold gets");
        assert_eq!(heat(40.0, 400_000.0, 0.0), 102, "scans");
    }
}
