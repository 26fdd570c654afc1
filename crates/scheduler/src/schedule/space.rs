//! Decides which stores must give up replicas for lack of disk space, and which have room for more.
//!
//! Replicas leave a store whose free space is below a *floor*. An optional move must leave its
//! target half as much again, so that no move makes its target a source. Heartbeats report free
//! space late, so both decisions also count the moves since the last heartbeat.
//!
//! Stores are compared by their *fill*: the weight of their regions, relative to their capacity.

use std::{collections::BTreeMap, time::Duration};

use types::{StoreId, limits};

use super::view::ClusterView;
use crate::{
    RegionInfo, StoreState, StoreStats,
    stores::{Health, Liveness},
};

/// The lowest floor. It is above the free space at which a store rejects writes.
const FLOOR_MIN: u64 = limits::DISK_RESERVE_BYTES / 2 * 3;

/// How long a store gets no optional replicas after it was below its floor. Compactions make free
/// space swing, and replicas must not follow each swing.
const REFILL_DELAY: Duration = Duration::from_secs(10 * 60);

/// What the disks of all stores mean for each store.
#[derive(Debug, Default)]
pub(super) struct Disks {
    /// The median capacity divided by the store's capacity, if that is known.
    scales: BTreeMap<StoreId, f64>,
    /// Whether all disks exceed `low_space_ratio`, as on a laptop.
    are_all_low: bool,
}

impl Health<'_> {
    fn disks(&self) -> Disks {
        let up = || {
            self.up_stores().filter_map(|id| Some((self.disk(id)?.capacity / self.sharers(id), id)))
        };
        let mut capacities: Vec<(u64, StoreId)> = up().collect();
        capacities.sort_unstable();

        // Capacities within 10% count as equal, so that similar disks hold equal amounts of data.
        for similar in capacities.chunk_by_mut(|less, more| more.0 - less.0 <= more.0 / 10) {
            let typical = similar[similar.len() / 2].0;
            for (capacity, _) in similar {
                *capacity = typical;
            }
        }

        let Some(&(median, _)) = capacities.get(capacities.len() / 2) else {
            return Disks::default();
        };
        let scales = capacities.iter().map(|&(capacity, id)| (id, median as f64 / capacity as f64));
        let mut running = self.up_stores().filter(|&id| self.liveness(id) != Liveness::Down);
        Disks { scales: scales.collect(), are_all_low: running.all(|id| self.exceeds_ratio(id, 0)) }
    }

    /// Returns the store's last statistics, if they include its capacity.
    fn disk(&self, id: StoreId) -> Option<&StoreStats> {
        self.store(id)?.stats.as_ref().filter(|stats| stats.capacity >= limits::DISK_RESERVE_BYTES)
    }

    /// Returns the number of stores on the store's disk. Each of them reports the whole disk.
    fn sharers(&self, id: StoreId) -> u64 {
        self.report(id).map_or(1, |report| report.stores_on_disk.max(1).into())
    }

    /// Returns the bytes that the store can receive before it is low on space.
    pub(super) fn room(&self, id: StoreId) -> u64 {
        let Some(stats) = self.disk(id) else { return u64::MAX };
        let low = ((1.0 - self.config.low_space_ratio) * stats.capacity as f64) as u64;
        let reserved = low.clamp(FLOOR_MIN, limits::LOW_SPACE_BYTES);
        stats.available.saturating_sub(reserved) / self.sharers(id)
    }

    /// Returns whether the store reaches `low_space_ratio` once it has received `bytes`.
    fn exceeds_ratio(&self, id: StoreId, bytes: i64) -> bool {
        self.disk(id).is_some_and(|stats| {
            let used = stats.capacity.saturating_sub(stats.available) as f64 + bytes as f64;
            used >= self.config.low_space_ratio * stats.capacity as f64
        })
    }

    /// Returns whether the store's last heartbeat reported free space below the floor.
    pub(crate) fn is_short_of_space(&self, id: StoreId) -> bool {
        self.space(id).is_some_and(|(available, floor)| available < floor)
    }

    /// Returns whether the state of the store's disk asks for replicas to leave.
    pub(crate) fn must_drain(&self, id: StoreId) -> bool {
        self.is_short_of_space(id) || self.stays_slow(id)
    }

    /// Returns the store's free bytes and its floor, or `None` if its capacity is unknown. The
    /// floor is half of the free space at which the store stops receiving replicas.
    fn space(&self, id: StoreId) -> Option<(i64, i64)> {
        let stats = self.disk(id)?;
        let low = ((1.0 - self.config.low_space_ratio) * stats.capacity as f64) as u64;
        let floor = (low.min(limits::LOW_SPACE_BYTES) / 2).max(FLOOR_MIN);
        let available = if self.is_full(id) {
            stats.available.min(limits::DISK_RESERVE_BYTES)
        } else {
            stats.available
        };
        Some((i64::try_from(available).unwrap_or(i64::MAX), floor.cast_signed()))
    }
}

impl ClusterView<'_> {
    /// Returns whether the store stays below its floor even after the moves that have started.
    pub(crate) fn needs_space(&self, store: StoreId) -> bool {
        let Some((available, floor)) = self.health.space(store) else { return false };
        available < floor && available - self.growth(store) < floor
    }

    /// Returns whether the store stays well above its floor if it receives a replica of `region`.
    pub(crate) fn has_room(&self, store: StoreId, region: &RegionInfo) -> bool {
        let Some((available, floor)) = self.health.space(store) else { return true };
        let short_at = self.health.store(store).and_then(|known| known.short_of_space_at);
        let is_resting = short_at.is_some_and(|at| self.health.now < at + REFILL_DELAY);
        !is_resting && available - self.incoming(store, region) >= floor / 2 * 3
    }

    /// Returns whether the store has room for a move that no repair needs. Such moves stop at
    /// `low_space_ratio`, however large the disk is.
    pub(crate) fn has_spare_room(&self, store: StoreId, region: &RegionInfo) -> bool {
        let is_low = self.health.exceeds_ratio(store, self.incoming(store, region));
        self.has_room(store, region) && (!is_low || self.disks().are_all_low)
    }

    /// Returns the store's fill once it has gained `bytes`. A store of median capacity has a fill
    /// equal to its weight.
    pub(crate) fn fill(&self, store: StoreId, bytes: i64) -> i64 {
        let scale = self.disks().scales.get(&store).unwrap_or(&1.0);
        ((self.load(store).weight + bytes) as f64 * scale) as i64
    }

    /// Returns the weight that the store gets if all data spreads evenly over the stores in service.
    pub(crate) fn share(&self, store: StoreId) -> i64 {
        let size = |store| 1.0 / self.disks().scales.get(&store).unwrap_or(&1.0);
        let mean_fill = self.mean_fill.get_or_init(|| {
            let weight: i64 = self.stores().map(|store| self.load(store).weight).sum();
            let up = self.health.up_stores().filter(|&id| !self.is_emptying(id));
            let sizes = up.filter(|&id| self.health.liveness(id) != Liveness::Down).map(size);
            weight as f64 / sizes.sum::<f64>()
        });
        (mean_fill * size(store)) as i64
    }

    /// Returns whether replicas are leaving a store that is meant to keep none.
    pub(crate) fn is_emptying(&self, store: StoreId) -> bool {
        self.load(store).removing > 0
            && (self.health.state(store) == Some(StoreState::Offline)
                || self.health.stays_slow(store))
    }

    fn disks(&self) -> &Disks {
        self.disks.get_or_init(|| self.health.disks())
    }

    /// Returns the bytes that the store's last heartbeat lacks, including a replica of `region`.
    fn incoming(&self, store: StoreId, region: &RegionInfo) -> i64 {
        // A peer that was added before the heartbeat may not have received its snapshot yet.
        let own = self.growth(store).max(0) + self.load(store).receiving;
        // The other stores on the disk probably receive as much.
        own.saturating_mul(self.health.sharers(store).cast_signed()) + region.weight()
    }

    /// Returns the bytes that the store gains between its last heartbeat and the end of all running
    /// operators.
    fn growth(&self, store: StoreId) -> i64 {
        let before = self.health.store(store).map_or(0, |known| known.weight_at_heartbeat);
        self.load(store).weight - before
    }
}
