//! The stores component: registration, lifecycle, labels, heartbeats and leader eviction.
//!
//! Only this module changes a store's state. Other components read it through [`Health`].

pub(crate) mod eviction;
mod faults;
mod health;
mod heartbeat;
mod join;
pub(crate) mod labels;
mod lifecycle;
mod problems;
mod release;
mod standby;
mod store;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{FeatureLevel, Incarnation, StoreId, TimeStamp};

use crate::{
    Error, Now, Record, Result, ScheduleConfig, SplitThresholds, cluster::Cluster, time::Oracle,
};
use eviction::{EvictionProgress, Evictions};
pub use faults::Fault;
use faults::Symptoms;
pub(crate) use health::{Health, Liveness, is_pending};
pub(crate) use join::AddressClaim;
pub use join::{JoinOutcome, JoinRequest, ProbeResult, Responder};
pub(crate) use labels::{ExclusiveStores, is_exclusive};
pub use release::is_old_release;
pub use standby::STANDBY_LEASE;
use standby::TokenPoll;
pub use store::{Store, StoreFilter, StoreInfo, StoreState, StoreStats};

/// All stores that have ever registered.
#[derive(Debug, Default)]
pub(crate) struct Stores {
    known: BTreeMap<StoreId, KnownStore>,
    /// The IDs of purged tombstone stores. They are kept so that no store can register with them
    /// again.
    purged: BTreeSet<StoreId>,
    evictions: Evictions,
}

/// The inputs for judging a store's health.
#[derive(Clone, Copy)]
pub(crate) struct StoreContext<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) config: &'a ScheduleConfig,
    /// Usually the time of the last tick, because most requests carry no time.
    pub(crate) now: Duration,
}

/// A registered store's metadata and heartbeat state. The store's region counts are kept in the
/// region tree.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownStore {
    pub(crate) store: Store,
    pub(crate) stats: Option<StoreStats>,
    pub(crate) last_heartbeat: Option<Now>,
    /// The last resolved timestamp that the store reported since the scheduler started, or zero if
    /// none.
    pub(crate) resolved_ts: TimeStamp,
    /// The time from which liveness timeouts are measured. This is the time of the last heartbeat
    /// or, before the first heartbeat, the time when this scheduler first saw the store.
    pub(crate) last_seen: Option<Duration>,
    /// The highest supported feature level that the store reported since the scheduler started.
    /// Only tinykv's stores report one.
    pub(crate) supported_level: Option<FeatureLevel>,
    /// The split thresholds that the store reported since the scheduler started.
    pub(crate) split_thresholds: Option<SplitThresholds>,
    /// The latest incarnation of the store's data directory, or `None` if the store has never
    /// reported an incarnation.
    pub(crate) incarnation: Option<Incarnation>,
    /// The highest mark of its Raft log that the store reported since the scheduler started.
    pub(crate) log_mark: u64,
    /// Whether the store's region heartbeat stream has closed since the last store heartbeat (see
    /// [`Scheduler::store_stream_closed`](crate::Scheduler::store_stream_closed)).
    pub(crate) is_stream_closed: bool,
    pub(crate) symptoms: Symptoms,
    pub(crate) eviction: EvictionProgress,
    /// The total weight of the store's regions when it last reported its free space.
    pub(crate) weight_at_heartbeat: i64,
    /// When the store last reported so little free space that replicas had to leave.
    pub(crate) short_of_space_at: Option<Duration>,
    /// Since when the store has been at its limit of pending peers.
    pub(crate) pending_since: Option<Duration>,
    /// The store's last poll for the fencing token of a standby.
    pub(crate) token_poll: Option<TokenPoll>,
}

impl Stores {
    /// Applies a record about stores. Rejects one that a correct scheduler would never write.
    pub(crate) fn apply(&mut self, record: &Record) -> Result<(), String> {
        match record {
            Record::StorePut(store) if self.purged.contains(&store.id) => {
                return Err(format!("store {} was added again after being purged", store.id));
            }
            Record::StorePut(store) => {
                self.known.entry(store.id).or_default().store = store.clone()
            }
            Record::StorePurged { store } => {
                self.known.remove(store);
                self.purged.insert(*store);
            }
            Record::StoreIncarnation { store, counter, number } => {
                let known = self.known.get_mut(store);
                let known = known
                    .ok_or_else(|| format!("incarnation recorded for unknown store {store}"))?;
                known.incarnation = Some(Incarnation { counter: *counter, number: *number });
            }
            Record::SettingPut { name, value } => self.evictions.apply_setting(name, value),
            _ => unreachable!("the record belongs to another component"),
        }
        Ok(())
    }

    /// Returns the records that reproduce the stores. Evictions are part of the settings.
    pub(crate) fn snapshot(&self) -> Vec<Record> {
        let Stores { known: stores, purged, .. } = self;
        let mut records = Vec::new();
        records.extend(stores.values().map(|known| Record::StorePut(known.store.clone())));
        records.extend(stores.iter().filter_map(|(&store, known)| {
            let Incarnation { counter, number } = known.incarnation?;
            Some(Record::StoreIncarnation { store, counter, number })
        }));
        records.extend(purged.iter().map(|&store| Record::StorePurged { store }));
        records
    }

    /// Returns the stores that have not been purged.
    pub(crate) fn all(&self) -> &BTreeMap<StoreId, KnownStore> {
        &self.known
    }

    /// Returns the health of stores and peers.
    pub(crate) fn health<'a>(&'a self, context: StoreContext<'a>) -> Health<'a> {
        let StoreContext { cluster, config, now } = context;
        let started_at = cluster.started_at.unwrap_or(now);
        let Stores { known, purged, evictions } = self;
        Health { stores: known, purged, evictions, started_at, config, now }
    }

    /// Returns whether a store is a tombstone or has been purged.
    pub(crate) fn is_removed(&self, id: StoreId) -> bool {
        self.purged.contains(&id)
            || self.known.get(&id).is_some_and(|known| known.store.state == StoreState::Tombstone)
    }

    /// Returns the store that sent a request, or an error if it is unknown or a tombstone.
    pub(crate) fn check_reporting(&self, cluster: &Cluster, id: StoreId) -> Result<&KnownStore> {
        cluster.check_bootstrapped()?;
        if self.is_removed(id) {
            return Err(Error::StoreTombstone { id });
        }
        self.known.get(&id).ok_or(Error::StoreNotFound { id })
    }

    /// Starts the liveness timeouts of the stores that have not sent a heartbeat.
    pub(crate) fn start_timeouts(&mut self, now: Duration) {
        for known in self.known.values_mut() {
            known.last_seen.get_or_insert(now);
        }
    }

    /// Sets the resolved timestamp of a registered store.
    pub(crate) fn set_resolved_ts(&mut self, id: StoreId, ts: TimeStamp) {
        self.registered(id).resolved_ts = ts;
    }

    /// Builds the `StoreInfo` for a store, with the last heartbeat time converted to TSO time. A
    /// client can then subtract that time from a fresh timestamp to get the heartbeat's age, even
    /// if the wall clock has jumped in between.
    pub(crate) fn info(
        &self,
        context: StoreContext<'_>,
        oracle: &Oracle,
        known: &KnownStore,
    ) -> StoreInfo {
        let heartbeat = |heartbeat: Now| Now {
            wall_ms: oracle.to_tso_time_ms(heartbeat.monotonic),
            ..heartbeat
        };
        StoreInfo {
            store: known.store.clone(),
            stats: known.stats.clone(),
            last_heartbeat: known.last_heartbeat.map(heartbeat),
            resolved_ts: known.resolved_ts,
            is_stream_closed: known.is_stream_closed,
            regions: context.cluster.regions.store_counts(known.store.id),
            faults: self.health(context).store_faults(known.store.id),
        }
    }

    pub(crate) fn region_split_bytes(&self) -> Option<u64> {
        let up = self.known.values().filter(|known| known.store.state == StoreState::Up);
        up.filter_map(|known| known.split_thresholds).map(|it| it.size).min()
    }

    /// Records the thresholds at which a store splits regions.
    pub(crate) fn set_split_thresholds(&mut self, store: StoreId, thresholds: SplitThresholds) {
        if let Some(known) = self.known.get_mut(&store) {
            known.split_thresholds = Some(thresholds);
        }
    }

    pub(crate) fn witness_log_mark(&mut self, store: StoreId, mark: u64) {
        if let Some(known) = self.known.get_mut(&store) {
            known.log_mark = known.log_mark.max(mark);
        }
    }

    fn registered(&mut self, id: StoreId) -> &mut KnownStore {
        self.known
            .get_mut(&id)
            .expect("the caller should have checked that the store is registered")
    }
}
