//! Leader eviction. The scheduler tells an evicted store to shed its leaders, and sends it no others.
//!
//! An administrator can evict any store. The scheduler evicts a sick store (`stores/faults.rs`) if
//! a majority of the stores is well. That eviction ends once the store has been well for a
//! *probation* time. A store may be sick only while it leads, so each relapse extends the
//! probation. Afterwards, the leader balancer gives the store its share of the leaders back. A store
//! that is far from the others is evicted in the same way.
//!
//! If the disk of an evicted store stays slow, its replicas move too (`schedule/checker/drain.rs`).
//! Such a store looks well as soon as it is idle, so it gets the longest probation.
//!
//! Both kinds of eviction are persisted as settings, so they survive a scheduler failover. Older
//! versions ignore these settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    ops::Range,
    time::Duration,
};

use types::{StoreId, marks::mutant};

use super::{StoreContext, Stores, health::Health};
use crate::{
    Now, Record, Result,
    cluster::Cluster,
    extension::{Extension, decode_list, decode_pairs, encode_list},
};

/// Each relapse multiplies the probation by four, up to this limit.
const PROBATION_MAX: Duration = Duration::from_secs(30 * 60);

/// An eviction is a relapse if the previous one ended less than this long ago.
const RELAPSE_TIME: Duration = Duration::from_secs(30 * 60);

/// For how long the leader balancer ignores its tolerance in favour of a recovered store.
const RETURN_TIME: Duration = Duration::from_secs(2 * 60);

/// A new scheduler leader treats a store with a shorter uptime as restarted. A rolling restart also
/// replaces the scheduler leader, which forgets the stores that wait for their leaders.
const RECENT_START: Duration = Duration::from_secs(5 * 60);

/// The manually evicted stores, as in `1,4`.
pub(crate) struct ManualEvictions;

impl Extension for ManualEvictions {
    const NAME: &'static str = "evict-leader-stores";
    type Stored = String;
    type Value = BTreeSet<StoreId>;
    type Error = Infallible;

    fn encode(stores: &Self::Value) -> String {
        encode_list(stores)
    }

    fn decode(text: &String) -> Result<Self::Value, Infallible> {
        Ok(decode_list(text).map(StoreId).collect())
    }
}

/// The automatically evicted stores, each with its probation in seconds, as in `1:30,4:120`.
pub(crate) struct AutomaticEvictions;

impl Extension for AutomaticEvictions {
    const NAME: &'static str = "evict-slow-stores";
    type Stored = String;
    type Value = BTreeMap<StoreId, Duration>;
    type Error = Infallible;

    fn encode(stores: &Self::Value) -> String {
        encode_list(stores.iter().map(|(id, probation)| format!("{id}:{}", probation.as_secs())))
    }

    fn decode(text: &String) -> Result<Self::Value, Infallible> {
        let stores = decode_pairs(text, ':');
        Ok(stores.map(|(id, seconds)| (StoreId(id), Duration::from_secs(seconds))).collect())
    }
}

/// The evicted stores, as parsed from the settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evictions {
    pub(crate) manual: BTreeSet<StoreId>,
    /// The automatically evicted stores, each with its probation.
    pub(crate) automatic: BTreeMap<StoreId, Duration>,
}

impl Evictions {
    /// Applies a changed setting. Ignores the settings of other modules.
    pub(crate) fn apply_setting(&mut self, name: &str, value: &String) {
        match name {
            ManualEvictions::NAME => Ok(self.manual) = ManualEvictions::decode(value),
            AutomaticEvictions::NAME => Ok(self.automatic) = AutomaticEvictions::decode(value),
            _ => {}
        }
    }

    fn contains(&self, id: StoreId) -> bool {
        self.manual.contains(&id) || self.automatic.contains_key(&id)
    }
}

/// A store's progress through eviction and recovery. It is not persisted, so a new scheduler leader
/// restarts the probation.
#[derive(Clone, Debug, Default)]
pub(crate) struct EvictionProgress {
    /// Whether the last heartbeat response told the store that it is evicted.
    is_notified: bool,
    /// Since when all heartbeats have arrived in time and shown the store as well.
    well_since: Option<Duration>,
    /// The end and the probation of the last automatic eviction.
    last_eviction: Option<(Duration, Duration)>,
    /// When a replica last began to leave the store because of its slow disk.
    drained_at: Option<Duration>,
    /// Whether the store had leaders when it was last fit to lead, and was meant to keep some.
    had_leaders: bool,
    /// The period in which the store gets its leaders back.
    returning: Range<Duration>,
    /// Until when placement rules send no leaders to the store, because it was just absent or sick.
    probation_end: Duration,
}

impl Health<'_> {
    /// Returns whether the store is evicted, or has not heard yet that its eviction has ended. In
    /// both cases, it would give away any leader that it received.
    pub(crate) fn is_evicted(&self, id: StoreId) -> bool {
        self.evictions.contains(id)
            || self.store(id).is_some_and(|known| known.eviction.is_notified)
    }

    /// Returns whether the store should lead only regions that no other store can lead.
    pub(crate) fn is_unfit_to_lead(&self, id: StoreId) -> bool {
        self.is_evicted(id) || self.is_full(id) || self.is_impaired(id)
    }

    /// Returns whether the store has recovered and is getting its leaders back.
    pub(crate) fn is_returning(&self, id: StoreId) -> bool {
        self.store(id).is_some_and(|known| known.eviction.returning.contains(&self.now))
    }

    /// Returns whether the store has not been back and healthy for `eviction_probation` yet.
    pub(crate) fn is_on_probation(&self, id: StoreId) -> bool {
        self.store(id).is_some_and(|known| self.now < known.eviction.probation_end)
    }

    /// Returns whether the store has recently lost a replica because of its slow disk.
    pub(crate) fn was_drained(&self, id: StoreId) -> bool {
        let drained_at = self.store(id).and_then(|known| known.eviction.drained_at);
        drained_at.is_some_and(|at| self.now < at + PROBATION_MAX)
            && !mutant!("drained_store_is_refilled_soon")
    }

    /// Returns whether a majority of the stores is well, and could take over more leaders.
    fn can_evict(&self) -> bool {
        let can_take_over = |id: &StoreId| {
            // A distant site must not prevent the eviction of a sick store for good.
            self.is_well(*id) && (!self.evictions.automatic.contains_key(id) || self.stays_far(*id))
        };
        2 * self.serving_stores().filter(can_take_over).count() > self.serving_stores().count()
            || mutant!("eviction_starts_without_a_majority")
    }
}

impl Stores {
    /// Evaluates a call of [`crate::Scheduler::evict_leaders`].
    pub(crate) fn evict_leaders(&self, cluster: &Cluster, id: StoreId) -> Result<Record> {
        self.check_reporting(cluster, id)?;
        let mut stores = self.manually_evicted_stores();
        stores.insert(id);
        Ok(ManualEvictions.put(&stores))
    }

    /// Evaluates a call of [`crate::Scheduler::allow_leaders`].
    pub(crate) fn allow_leaders(&mut self, id: StoreId, now: Duration) -> Option<Record> {
        let mut stores = self.manually_evicted_stores();
        if !stores.remove(&id) {
            return None;
        }

        // The eviction may have been too short for any heartbeat to see it.
        if let Some(known) = self.known.get_mut(&id) {
            known.eviction.returning = now..now + RETURN_TIME;
        }
        Some(ManualEvictions.put(&stores))
    }

    /// Returns the stores that an administrator has evicted, except those that were removed since.
    pub(crate) fn manually_evicted_stores(&self) -> BTreeSet<StoreId> {
        let mut stores = self.evictions.manual.clone();
        stores.retain(|&id| !self.is_removed(id));
        stores
    }

    /// Returns whether a store is evicted.
    pub(crate) fn is_evicted(&self, id: StoreId) -> bool {
        self.evictions.contains(id)
    }

    /// Starts or ends the automatic eviction of a store whose heartbeat has just been recorded.
    pub(super) fn review_eviction(
        &mut self,
        context: StoreContext<'_>,
        id: StoreId,
        now: Duration,
    ) -> Option<Record> {
        let health = self.health(context);
        let mut progress = self.known[&id].eviction.clone();
        let is_well = health.is_well(id) && !health.is_far(id);
        let is_unfit = health.is_sick(id) || health.stays_far(id);
        progress.well_since = is_well.then(|| progress.well_since.unwrap_or(now));

        let mut record = None;
        let is_enabled =
            health.config.enable_evict_slow_store || mutant!("eviction_ignores_the_setting");
        if let Some(&probation) = health.evictions.automatic.get(&id) {
            let has_recovered = progress.well_since.is_some_and(|since| now >= since + probation);
            let is_pointless =
                health.are_most_stores_sick() && !mutant!("eviction_outlasts_the_majority");
            if has_recovered || !is_enabled || is_pointless {
                progress.last_eviction = Some((now, probation));
                record = Some(self.put_automatic_eviction(id, None));
            } else if health.was_drained(id) && probation < PROBATION_MAX {
                record = Some(self.put_automatic_eviction(id, Some(PROBATION_MAX)));
            }
        } else if is_enabled && !is_well && is_unfit && health.can_evict() {
            let relapse = progress.last_eviction.filter(|(end, _)| now < *end + RELAPSE_TIME);
            let first = health.config.eviction_probation;
            let probation = relapse.map_or(first, |(_, last)| PROBATION_MAX.min(4 * last));
            record = Some(self.put_automatic_eviction(id, Some(probation)));
        }

        self.registered(id).eviction = progress;
        record
    }

    /// Notes that a heartbeat response tells the store whether it is evicted. The caller must have
    /// committed the heartbeat's record.
    pub(crate) fn notify_eviction(&mut self, id: StoreId, now: Duration) {
        let is_evicted = self.is_evicted(id);
        let progress = &mut self.registered(id).eviction;
        if progress.is_notified && !is_evicted {
            progress.returning = now..now + RETURN_TIME;
        }
        progress.is_notified = is_evicted;
    }

    /// Reviews the time since a store's previous heartbeat, before the new one is recorded. A store
    /// gives its leaders away by itself when it stops, is full or cannot reach the scheduler. It
    /// gets them back like an evicted store. `keeps_leaders` says whether the running operators
    /// leave it a leader.
    pub(crate) fn review_absence(
        &mut self,
        context: StoreContext<'_>,
        id: StoreId,
        start_time: u32,
        now: Now,
        keeps_leaders: bool,
    ) {
        let uptime_s = (now.wall_ms / 1000).saturating_sub(start_time.into());
        // A new store has at most the first region.
        let has_rejoined = uptime_s < RECENT_START.as_secs()
            && context.cluster.regions.store_counts(id).regions > 1;
        let probation_end = now.monotonic + context.config.eviction_probation;
        let health = self.health(context);
        let was_absent = health.is_heartbeat_overdue(id);
        let was_full = health.is_full(id);
        let was_impaired = health.is_impaired(id);
        let has_leaders = context.cluster.regions.store_counts(id).leaders > 0;
        let known = self.registered(id);
        let has_restarted = known.stats.as_ref().is_none_or(|old| old.start_time != start_time);

        let progress = &mut known.eviction;
        if was_absent || has_restarted {
            progress.well_since = None;
        }
        if was_absent || was_full || was_impaired {
            progress.probation_end = probation_end;
        }
        if has_restarted && (known.stats.is_some() || has_rejoined) {
            progress.probation_end = probation_end;
            progress.returning = probation_end..probation_end + RETURN_TIME;
        }
        if has_restarted || !(was_absent || was_full) {
            progress.had_leaders = has_leaders && keeps_leaders;
        } else if progress.had_leaders && !has_leaders {
            progress.returning = probation_end..probation_end + RETURN_TIME;
        }
    }

    /// Stops giving leaders back to recovered stores.
    pub(crate) fn cancel_returns(&mut self) {
        for known in self.known.values_mut() {
            known.eviction.returning = Range::default();
        }
    }

    /// Notes that a store is meant to lose its last leader.
    pub(crate) fn forget_leaders(&mut self, id: StoreId) {
        if let Some(known) = self.known.get_mut(&id) {
            known.eviction.had_leaders = false;
        }
    }

    /// Notes that a replica leaves a store whose disk stays slow.
    pub(crate) fn note_drain(&mut self, id: StoreId, now: Duration) {
        self.registered(id).eviction.drained_at = Some(now);
    }

    /// Sets the probation of an automatic eviction, or ends the eviction.
    fn put_automatic_eviction(&self, id: StoreId, probation: Option<Duration>) -> Record {
        let mut stores = self.evictions.automatic.clone();
        stores.retain(|&other, _| other != id && !self.is_removed(other));
        stores.extend(probation.map(|probation| (id, probation)));

        AutomaticEvictions.put(&stores)
    }
}
