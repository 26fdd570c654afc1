//! Recent region splits, evictions and hot-region moves. They hold back scheduling decisions that
//! would undo them, and heartbeats that would revive a merged region.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use types::{Region, RegionId};

use super::Cluster;
use crate::ScheduleConfig;

/// How long the balancers leave a region alone after the hot-region balancer has moved it.
const HOT_REST: Duration = Duration::from_secs(10 * 60);

/// The rest begins this long after the first move. A region may need several moves, and those
/// should not be spread over several rests.
const HOT_SETTLE: Duration = Duration::from_secs(2 * 60);

/// The effect of a hot move is known after this long, which covers the move and two measurements.
const EFFECT_TIME: Duration = Duration::from_secs(40);

/// An endless series of hot moves holds up other data, or suspends the rests, for at most this long.
const SPREADING_MAX: Duration = Duration::from_secs(10 * 60);

/// The number of evicted regions to remember. Each split adds one, and a gap lasts only seconds.
const EVICTED_MAX: usize = 1024;

/// How often expired entries are dropped.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// The number of splits that one tick checks for expiry.
const PRUNE_BATCH: usize = 2048;

/// Recent events, by region. The history is not persisted.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    split_at: BTreeMap<RegionId, Duration>,
    /// The time of the first move in a series of hot-region moves.
    hot_moves: BTreeMap<RegionId, Duration>,
    last_hot_move: Option<Duration>,
    /// The first and the last move in the latest series of those that spread disk reads.
    disk_moves: Option<(Duration, Duration)>,
    /// The time at which a store last joined, and the last hot move of a replica that followed.
    growth: Option<(Duration, Duration)>,
    /// Regions whose eviction left a gap in the region tree, oldest first.
    evicted: VecDeque<Evicted>,
    next_prune: Duration,
    /// The region at which an unfinished check for expired splits resumes.
    prune_cursor: Option<RegionId>,
}

/// A region that was replaced by a newer region which covers only part of its range.
#[derive(Clone, Debug)]
struct Evicted {
    region: Region,
    /// Whether the next pruning drops this entry.
    is_old: bool,
}

impl History {
    /// Returns the time of the region's last split, if it was recent.
    pub(crate) fn split_at(&self, region: RegionId) -> Option<Duration> {
        self.split_at.get(&region).copied()
    }

    /// Returns a recently evicted region that overlaps `region` and has a higher version.
    ///
    /// Normally the region tree itself rejects a late heartbeat from before a merge, because the
    /// merged region overlaps it. If that region splits again, the tree briefly has a gap there.
    pub(crate) fn newer_than(&self, region: &Region) -> Option<&Region> {
        self.evicted.iter().map(|evicted| &evicted.region).find(|other| {
            region.epoch.version < other.epoch.version
                && !other.range.intersect(&region.range).is_empty()
        })
    }

    /// Returns whether the hot-region balancer has moved any region recently.
    pub(crate) fn is_settling(&self, now: Duration) -> bool {
        self.last_hot_move.is_some_and(|last| now < last + HOT_SETTLE)
    }

    /// Returns whether more moves of disk reads may follow. Other moves should wait, because they
    /// take disk time from those reads. Their stores would then seem to have less load.
    pub(crate) fn is_spreading_disk_reads(&self, now: Duration) -> bool {
        let is_recent = |(first, last)| now < last + EFFECT_TIME && now < first + SPREADING_MAX;
        self.disk_moves.is_some_and(is_recent)
    }

    /// Returns whether load may still be on its way to a new store.
    fn is_growing(&self, now: Duration) -> bool {
        let is_recent = |(joined, last)| now < last + HOT_SETTLE && now < joined + SPREADING_MAX;
        self.growth.is_some_and(is_recent)
    }

    pub(crate) fn on_new_store(&mut self, now: Duration) {
        self.growth = Some((now, now));
    }

    /// Records that a hot move includes a replica.
    pub(crate) fn on_hot_replica_move(&mut self, now: Duration) {
        if self.is_growing(now) {
            self.growth = self.growth.map(|(joined, _)| (joined, now));
        }
    }

    pub(crate) fn on_hot_move(&mut self, region: RegionId, reads_disk: bool, now: Duration) {
        if reads_disk {
            let series = self.disk_moves.filter(|(_, last)| now < *last + EFFECT_TIME);
            self.disk_moves = Some((series.map_or(now, |(first, _)| first), now));
        }

        self.last_hot_move = Some(now);
        let first = self.hot_moves.entry(region).or_insert(now);
        if now >= *first + HOT_SETTLE {
            *first = now;
        }
    }

    /// Returns whether all balancers must leave the region alone. No region rests while the cluster
    /// grows, because the load that made an operator add stores has just moved most leaders.
    pub(crate) fn is_resting(&self, region: RegionId, now: Duration) -> bool {
        let start = self.hot_moves.get(&region).map(|first| *first + HOT_SETTLE);
        start.is_some_and(|start| now >= start && now < start + HOT_REST) && !self.is_growing(now)
    }

    pub(crate) fn on_tick(&mut self, config: &ScheduleConfig, now: Duration) {
        if now >= self.next_prune {
            self.next_prune = now + PRUNE_INTERVAL;
            self.prune_cursor.get_or_insert(RegionId(0));
            self.hot_moves.retain(|_, first| now < *first + HOT_SETTLE + HOT_REST);
            self.evicted.retain_mut(|evicted| !std::mem::replace(&mut evicted.is_old, true));
        }

        let Some(first) = self.prune_cursor else { return };
        self.prune_cursor = self.split_at.range(first..).nth(PRUNE_BATCH).map(|(id, _)| *id);
        let batch = first..=self.prune_cursor.unwrap_or(RegionId(u64::MAX));
        let interval = config.split_merge_interval;
        self.split_at.extract_if(batch, |_, at| now.saturating_sub(*at) >= interval).for_each(drop);
    }
}

impl Cluster {
    /// Records a split if a validated report shows one. The caller must call this before it puts
    /// `region` into the region tree.
    pub(crate) fn observe_split(&mut self, region: &Region, now: Duration) {
        let was_split = self.regions.get(region.id).is_none_or(|known| {
            let old = &known.region.range;
            let new = &region.range;
            let has_grown = old.start == new.start && !old.end.is_empty() && new.contains(&old.end);
            // If the new end is not a known boundary, the merged region has already split again.
            let ends_at_boundary = || {
                let last = self.regions.overlapping(new).last();
                last.is_some_and(|last| last.region.range.end == new.end)
            };
            known.region.epoch.version < region.epoch.version && !(has_grown && ends_at_boundary())
        });

        if was_split {
            self.history.split_at.insert(region.id, now);
            self.meters.on_split(region.id);
        }
    }

    /// Records the regions that `region` replaces. The caller must call this before it puts
    /// `region` into the region tree.
    pub(crate) fn observe_evictions(&mut self, region: &Region) {
        let overlapping = self.regions.overlapping(&region.range).map(|other| &other.region);
        for other in overlapping.filter(|other| other.epoch.version < region.epoch.version) {
            // If a merged region splits at the same key again, a new region replaces the source.
            let leaves_gap = other.range.intersect(&region.range) != other.range;
            if other.id != region.id && (region.range.start < other.range.start || !leaves_gap) {
                self.meters.on_merge(region.id, other.id);
                self.history.split_at.remove(&other.id);
            }

            if leaves_gap {
                let evicted = &mut self.history.evicted;
                if evicted.len() == EVICTED_MAX {
                    evicted.pop_front();
                }
                evicted.push_back(Evicted { region: other.clone(), is_old: false });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_store_suspends_the_rests_while_replicas_move() {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let mut history = History::default();
        history.on_hot_move(RegionId(1), false, minutes(0));
        assert!(history.is_resting(RegionId(1), minutes(3)));

        history.on_new_store(minutes(3));
        history.on_hot_replica_move(minutes(4));
        assert!(!history.is_resting(RegionId(1), minutes(5)));

        history.on_hot_replica_move(minutes(6));
        assert!(history.is_resting(RegionId(1), minutes(7)), "the growth had ended");
    }

    #[test]
    fn spreading_of_disk_reads_ends_even_if_the_moves_do_not() {
        let mut history = History::default();
        history.on_hot_move(RegionId(1), false, Duration::ZERO);
        assert!(!history.is_spreading_disk_reads(Duration::ZERO));

        for now in (0..1000).step_by(10).map(Duration::from_secs) {
            history.on_hot_move(RegionId(1), true, now);
            assert_eq!(history.is_spreading_disk_reads(now), now < SPREADING_MAX);
        }

        let later = Duration::from_secs(2000);
        history.on_hot_move(RegionId(1), true, later);
        assert!(history.is_spreading_disk_reads(later + EFFECT_TIME / 2));
        assert!(!history.is_spreading_disk_reads(later + EFFECT_TIME));
    }
}
