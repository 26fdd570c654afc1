//! Diagnoses stores that still send heartbeats but do not work properly.
//!
//! A *symptom* is something wrong in one heartbeat. It becomes a [`Fault`] once heartbeats have
//! shown it for `sick_store_time`, so a load spike is neither reported nor acted on. A store
//! judges by itself whether its disk is slow, and that verdict is a fault at once. A network is slow
//! only relative to those of the other stores. Nothing here is persisted.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use types::{HealthReport, RegionId, StoreId, marks::mutant};

use super::{
    KnownStore,
    health::{Health, Liveness},
    store::StoreState,
};

/// An abnormal state of a running store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// An fsync does not return.
    DiskHung,
    /// The store reports that its disk is much slower than those of the other replicas.
    DiskSlow,
    /// The store accepts no new data.
    DiskFull,
    /// The store has so little free space that its replicas move to other stores.
    LowSpace,
    /// The store cannot apply writes as fast as they arrive.
    Backlogged,
    /// The store has corrupt replicas.
    Corrupt,
    /// The store reaches the scheduler leader only through another member.
    SchedulerLink,
    /// The store cannot reach another running store.
    StoreLink,
    /// Round trips to most other stores have become much slower than those between the others.
    NetworkSlow,
    /// Those round trips have been that slow since the store started, as at a distant site. The
    /// store gets no leaders, but nothing needs repair.
    Distant,
    /// The scheduler keeps leaders off the store because of another fault.
    Evicted,
    /// An administrator keeps leaders off the store.
    EvictedManually,
}

impl Fault {
    /// All faults.
    pub const ALL: [Fault; 12] = [
        Fault::DiskHung,
        Fault::DiskSlow,
        Fault::DiskFull,
        Fault::LowSpace,
        Fault::Backlogged,
        Fault::Corrupt,
        Fault::SchedulerLink,
        Fault::StoreLink,
        Fault::NetworkSlow,
        Fault::Distant,
        Fault::Evicted,
        Fault::EvictedManually,
    ];

    /// Returns the stable name in JSON, metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Fault::DiskHung => "disk_hung",
            Fault::DiskSlow => "disk_slow",
            Fault::DiskFull => "disk_full",
            Fault::LowSpace => "low_space",
            Fault::Backlogged => "backlogged",
            Fault::Corrupt => "corrupt",
            Fault::SchedulerLink => "scheduler_link",
            Fault::StoreLink => "store_link",
            Fault::NetworkSlow => "network_slow",
            Fault::Distant => "distant",
            Fault::Evicted => "evicted",
            Fault::EvictedManually => "evicted_manually",
        }
    }

    /// Returns a phrase that completes "the store has".
    pub fn description(self) -> &'static str {
        match self {
            Fault::DiskHung => "a hung disk",
            Fault::DiskSlow => "a slow disk",
            Fault::DiskFull => "a full disk",
            Fault::LowSpace => "little free disk space",
            Fault::Backlogged => "a write backlog",
            Fault::Corrupt => "corrupt replicas",
            Fault::SchedulerLink => "a broken link to the scheduler leader",
            Fault::StoreLink => "a broken link to another store",
            Fault::NetworkSlow => "a slow network",
            Fault::Distant => "a long round trip to most stores",
            Fault::Evicted => "its leaders evicted automatically",
            Fault::EvictedManually => "its leaders evicted by an administrator",
        }
    }
}

/// The current symptoms of one store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Symptoms {
    /// The first and the latest heartbeat of the current period with a slow disk.
    slow_disk: Option<Range<Duration>>,
    hung_disk: Symptom,
    backlog: Symptom,
    scheduler_link: Symptom,
    /// The store is far from the others, and its latency has risen.
    network: Symptom,
    /// The store is far from the others, for whatever reason.
    distance: Symptom,
    /// The running stores that the store cannot reach.
    store_links: BTreeMap<StoreId, Symptom>,
}

/// The course of one symptom.
#[derive(Clone, Copy, Debug, Default)]
struct Symptom {
    since: Option<Duration>,
    absent_since: Option<Duration>,
    /// The time from the first to the latest heartbeat that showed the symptom.
    duration: Duration,
    /// Whether the symptom has lasted long enough to be a fault.
    is_lasting: bool,
}

impl Symptom {
    /// Returns the state after a heartbeat that shows the symptom or not.
    fn observe(mut self, is_present: bool, health: &Health<'_>) -> Symptom {
        // A symptom that soon returns has not ended. A backlog comes and goes in this way.
        let Health { now, config, .. } = *health;
        if self.absent_since.is_some_and(|since| now >= since + config.sick_store_time / 3) {
            self = Symptom::default();
        }

        if is_present {
            self.absent_since = None;
            self.duration = now.saturating_sub(*self.since.get_or_insert(now));
            self.is_lasting = self.duration >= config.sick_store_time;
        } else {
            self.absent_since.get_or_insert(now);
        }
        self
    }
}

impl<'a> Health<'a> {
    /// Returns the health in the store's last heartbeat.
    pub(crate) fn report(&self, id: StoreId) -> Option<&'a HealthReport> {
        Some(&self.store(id)?.stats.as_ref()?.health)
    }

    /// Returns a store's symptoms after its heartbeat with `report`.
    pub(crate) fn diagnose(&self, known: &KnownStore, report: &HealthReport) -> Symptoms {
        let old = &known.symptoms;
        let is_far = self.is_far(known.store.id);
        let has_risen = report.network.is_some_and(|latency| latency.has_risen());

        let unreachable = report.unreachable_stores.iter().copied();
        let running = unreachable.filter(|&other| self.liveness(other) == Liveness::Serving);
        let link = |other| old.store_links.get(&other).copied().unwrap_or_default();

        Symptoms {
            slow_disk: self.slow_period(known, report),
            hung_disk: old.hung_disk.observe(report.is_disk_hung(), self),
            backlog: old.backlog.observe(has_backlog(report), self),
            scheduler_link: old.scheduler_link.observe(report.is_forwarded, self),
            network: old.network.observe(is_far && has_risen, self),
            distance: old.distance.observe(is_far, self),
            store_links: running.map(|other| (other, link(other).observe(true, self))).collect(),
        }
    }

    /// Returns the store's period with a slow disk, after its heartbeat with `report`.
    ///
    /// Moves slow down the disks that the store compares itself with, so its verdict can lapse. Like
    /// an eviction, the period therefore ends only after the probation.
    fn slow_period(&self, known: &KnownStore, report: &HealthReport) -> Option<Range<Duration>> {
        let period = known.symptoms.slow_disk.clone();
        if report.is_disk_slow {
            return Some(period.map_or(self.now, |period| period.start)..self.now);
        }
        let probation = self.evictions.automatic.get(&known.store.id).copied();
        let probation = probation.unwrap_or(self.config.eviction_probation);
        period.filter(|period| self.now <= period.end + probation || mutant!("slow_periods_add_up"))
    }

    /// Returns whether the store's last heartbeat reported a slow disk.
    pub(crate) fn is_disk_slow(&self, id: StoreId) -> bool {
        self.report(id).is_some_and(|report| report.is_disk_slow)
    }

    /// Returns whether the store's disk has been slow for so long that its replicas should move.
    ///
    /// The store must be evicted. Nothing therefore moves if eviction is off or most stores are sick.
    pub(crate) fn stays_slow(&self, id: StoreId) -> bool {
        let is_overdue = |period: &Range<Duration>| {
            self.now >= period.start + self.config.slow_store_drain_time
                || mutant!("slow_store_is_drained_at_once")
        };
        self.evictions.automatic.contains_key(&id)
            && self.is_disk_slow(id)
            && self.store(id).and_then(|it| it.symptoms.slow_disk.as_ref()).is_some_and(is_overdue)
            && !mutant!("slow_store_keeps_its_replicas")
    }

    /// Returns whether the store's last heartbeat shows it much farther from its peers than the
    /// median store.
    pub(crate) fn is_far(&self, id: StoreId) -> bool {
        let latency = |id| self.report(id)?.network;
        latency(id).is_some_and(|own| own.is_far(self.serving_stores().filter_map(latency)))
            && !mutant!("slow_network_is_ignored")
    }

    /// Returns whether the store has been far for a while. Such a store should not lead. Unlike a
    /// sick store, it still receives replicas, because a distant site needs its copies.
    pub(crate) fn stays_far(&self, id: StoreId) -> bool {
        self.store(id).is_some_and(|known| known.symptoms.distance.is_lasting)
    }

    /// Returns the stores in state `Up`.
    pub(crate) fn up_stores(&self) -> impl Iterator<Item = StoreId> {
        self.stores.keys().copied().filter(|&id| self.state(id) == Some(StoreState::Up))
    }

    /// Returns the stores that are up and have sent a heartbeat recently.
    pub(crate) fn serving_stores(&self) -> impl Iterator<Item = StoreId> {
        self.stores.keys().copied().filter(|&id| self.is_serving(id))
    }

    /// Returns whether the store has a lasting fault that delays the regions that it leads.
    pub(crate) fn is_sick(&self, id: StoreId) -> bool {
        let Some(KnownStore { symptoms, .. }) = self.store(id) else { return false };
        self.is_disk_slow(id)
            || symptoms.hung_disk.is_lasting
            || symptoms.backlog.is_lasting
            || symptoms.scheduler_link.is_lasting
            || self.is_most_other_stores(self.broken_links(id).count())
    }

    /// Returns whether the store's last heartbeat is free of such faults.
    pub(crate) fn is_well(&self, id: StoreId) -> bool {
        let Some((known, report)) = self.store(id).zip(self.report(id)) else { return false };
        !report.is_disk_slow
            && !report.is_disk_hung()
            && !has_backlog(report)
            && !report.is_forwarded
            && !self.is_most_other_stores(known.symptoms.store_links.len())
    }

    fn is_most_other_stores(&self, count: usize) -> bool {
        count > 0 && 2 * count >= self.serving_stores().count()
    }

    /// Returns whether a majority of the stores is sick. Disconnected stores count as not sick, so
    /// that lost heartbeats end no eviction.
    pub(crate) fn are_most_stores_sick(&self) -> bool {
        let sick = self.serving_stores().filter(|&id| self.is_sick(id)).count();
        2 * sick > self.up_stores().filter(|&id| self.liveness(id) != Liveness::Down).count()
    }

    /// Returns whether the store cannot keep up with writes right now, or is sick while most are not.
    /// A slow disk always counts, because the store has already compared it with others.
    pub(crate) fn is_impaired(&self, id: StoreId) -> bool {
        let is_blocked = |report: &HealthReport| {
            report.is_backlogged || report.is_disk_hung() || report.is_disk_slow
        };
        self.report(id).is_some_and(is_blocked)
            || (self.is_sick(id) && !self.are_most_stores_sick())
    }

    /// Returns the running stores that store `id` has been unable to reach for a while.
    pub(crate) fn broken_links(&self, id: StoreId) -> impl Iterator<Item = StoreId> {
        let links = self.store(id).into_iter().flat_map(|known| &known.symptoms.store_links);
        let lasting = links.filter(|(_, link)| link.is_lasting).map(|(other, _)| *other);
        lasting.filter(|&other| self.liveness(other) == Liveness::Serving)
    }

    /// Returns for how long store `from` has been unable to reach the running store `to`, if that
    /// is long enough to be a fault.
    pub(crate) fn link_down_time(&self, from: StoreId, to: StoreId) -> Option<Duration> {
        let link = self.store(from)?.symptoms.store_links.get(&to)?;
        link.is_lasting.then_some(link.duration)
    }

    /// Returns whether a region's replica on `store` may be corrupt. If the store has more corrupt
    /// replicas than a heartbeat lists, none of its replicas is trusted.
    pub(crate) fn is_corrupt(&self, region: RegionId, store: StoreId) -> bool {
        self.report(store).is_some_and(|report| reports_corrupt(report, region))
    }

    /// Returns whether the store had a fault at its last heartbeat.
    pub(crate) fn has_fault(&self, id: StoreId, fault: Fault) -> bool {
        let Some(KnownStore { symptoms, .. }) = self.store(id) else { return false };
        let report = self.report(id);
        let fsync_age = report.map_or(Duration::ZERO, |report| report.fsync_age);
        let is_hung = fsync_age >= self.config.sick_store_time
            || (symptoms.hung_disk.is_lasting && report.is_some_and(HealthReport::is_disk_hung));
        let is_distant = symptoms.distance.is_lasting && !symptoms.network.is_lasting;

        match fault {
            Fault::DiskHung => is_hung,
            Fault::DiskSlow => self.is_disk_slow(id) && !is_hung,
            Fault::DiskFull => self.is_full(id),
            Fault::LowSpace => self.is_short_of_space(id),
            Fault::Backlogged => symptoms.backlog.is_lasting,
            Fault::Corrupt => report.is_some_and(|report| report.corrupt_count > 0),
            Fault::SchedulerLink => symptoms.scheduler_link.is_lasting,
            Fault::StoreLink => self.broken_links(id).next().is_some(),
            Fault::NetworkSlow => symptoms.network.is_lasting,
            Fault::Distant => is_distant,
            // A distant store's eviction is permanent, and must not look like an incident. But
            // only this fault keeps replicas off a store that has just been drained.
            Fault::Evicted => {
                self.evictions.automatic.contains_key(&id) && (!is_distant || self.was_drained(id))
            }
            Fault::EvictedManually => self.evictions.manual.contains(&id),
        }
    }
}

fn has_backlog(report: &HealthReport) -> bool {
    report.is_backlogged || report.is_stalled()
}

pub(super) fn reports_corrupt(report: &HealthReport, region: RegionId) -> bool {
    report.corrupt_count > report.corrupt_regions.len() as u64
        || report.corrupt_regions.contains(&region)
}
