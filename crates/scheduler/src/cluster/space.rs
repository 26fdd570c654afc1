//! Decides which stores must give up replicas for lack of disk space, and which have room for more.
//!
//! Replicas leave a store whose free space is below a *floor*. An optional move must leave its
//! target half as much again, so that no move makes its target a source. Heartbeats report free
//! space late, so both decisions also count the moves since the last heartbeat.

use std::time::Duration;

use types::{StoreId, limits};

use super::{ClusterView, Health, RegionInfo};

/// The lowest floor. It is above the free space at which a store rejects writes.
const FLOOR_MIN: u64 = limits::DISK_RESERVE_BYTES / 2 * 3;

/// How long a store gets no optional replicas after it was below its floor. Compactions make free
/// space swing, and replicas must not follow each swing.
const REFILL_DELAY: Duration = Duration::from_secs(10 * 60);

impl Health<'_> {
    /// Returns whether the store's last heartbeat reported free space below the floor.
    pub(crate) fn is_short_of_space(&self, id: StoreId) -> bool {
        self.space(id).is_some_and(|(available, floor)| available < floor)
    }

    /// Returns the store's free bytes and its floor, or `None` if its capacity is unknown. The
    /// floor is half of the free space at which the store stops receiving replicas.
    fn space(&self, id: StoreId) -> Option<(i64, i64)> {
        let stats = self.store(id)?.stats.as_ref()?;
        if stats.capacity < limits::DISK_RESERVE_BYTES {
            return None;
        }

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

        // A peer that was added before the heartbeat may not have received its snapshot yet.
        let incoming = self.growth(store).max(0) + self.load(store).receiving + region.weight();
        !is_resting && available - incoming >= floor / 2 * 3
    }

    /// Returns the bytes that the store gains between its last heartbeat and the end of all running
    /// operators.
    fn growth(&self, store: StoreId) -> i64 {
        let before = self.health.store(store).map_or(0, |known| known.weight_at_heartbeat);
        self.load(store).weight - before
    }
}
