//! The scheduler core, with one method per request type. See the crate documentation for when a
//! [`Response`] may be sent.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use runtime::Rng;
use types::{
    ApiMode, ClusterId, FeatureLevel, Incarnation, KeyMode, KeyRange, RegionId, StoreId, TimeStamp,
    limits::TSO_COUNT_MAX, marks::mutant,
};

use crate::{
    ClusterConfig, DispatchedStep, Error, IdBatch, LogPosition, Member, Now, Record, RegionInfo,
    Response, Result, Store, StoreFilter, StoreInfo,
    cluster::{AddressClaim, Cluster, KnownStore, RegionUpdate},
    etcd::Etcd,
    gc::{SafePoints, ServiceEntry},
    key_mode::ReleaseAttempt,
    metadata::{Keyspaces, Metadata},
    rules::{Policies, affects_policies},
    schedule::Placement,
    time::{Clocks, IdAllocator, IdTsoRecovery, Oracle, Windows, id_alloc, tso},
};

/// The scheduler's state machine.
#[derive(Debug)]
pub struct Scheduler {
    cluster_id: ClusterId,
    api_mode: ApiMode,
    pub(crate) cluster: Cluster,
    /// In-memory scheduling state, which is lost on restart.
    pub(crate) placement: Placement,
    /// Computed on first use after a change, so that replaying a log takes linear time.
    pub(crate) policies: OnceCell<Policies>,
    pub(crate) ids: IdAllocator,
    pub(crate) oracle: Oracle,
    pub(crate) clocks: Clocks,
    /// The state of ID and TSO recovery. It is not persisted, since the stores report again after
    /// every restart.
    pub(crate) id_tso_recovery: IdTsoRecovery,
    /// The running attempt to release the key mode. It is not persisted.
    pub(crate) key_mode_release: Option<ReleaseAttempt>,
    pub(crate) safe_points: SafePoints,
    pub(crate) keyspaces: Keyspaces,
    pub(crate) etcd: Etcd,
    pub(crate) metadata: Metadata,
    settings: crate::extension::Settings,
    /// The members of the scheduler group. Empty if the scheduler has always run standalone.
    members: BTreeMap<u64, Member>,
    /// The IDs of removed members.
    removed_members: BTreeSet<u64>,
    /// The records that still have to be written to the log. The caller collects them with
    /// `take_outbox`.
    outbox: Vec<Record>,
    /// The end of the log, including the records in the outbox.
    position: LogPosition,
    pub(crate) depends_on: Dependencies,
}

/// The log position of the last change to each part of the state.
#[derive(Debug, Default)]
pub(crate) struct Dependencies {
    bootstrap: LogPosition,
    /// The last change to stores, settings, keyspaces or the key mode. These change rarely enough
    /// to share one position.
    pub(crate) cluster: LogPosition,
    /// The last change to a region. Acknowledgements of region heartbeats and split reports wait
    /// for this position. Region queries wait only for `bootstrap`.
    pub(crate) regions: LogPosition,
    pub(crate) safe_points: LogPosition,
    /// The last change to the keys or leases of the etcd API.
    pub(crate) etcd: LogPosition,
    /// The last change to the metadata or the region label rules.
    pub(crate) metadata: LogPosition,
    ids: Windows,
    timestamps: Windows,
}

/// A copy of the persistent state, which shares the regions with the scheduler.
#[derive(Debug)]
pub struct StateCopy {
    records: Vec<Record>,
    regions: Vec<Arc<RegionInfo>>,
    /// The place of the regions among the other records.
    regions_index: usize,
}

impl StateCopy {
    /// Returns the records that reproduce the state.
    pub fn to_records(&self) -> Vec<Record> {
        let (before, after) = self.records.split_at(self.regions_index);
        let put = |info: &Arc<RegionInfo>| Record::RegionPut {
            region: info.region.clone(),
            leader: info.leader,
        };
        before.iter().cloned().chain(self.regions.iter().map(put)).chain(after.to_vec()).collect()
    }

    /// Returns the API mode of the state.
    pub fn api_mode(&self) -> Option<ApiMode> {
        match self.records.first() {
            Some(Record::Created { api_mode, .. }) => Some(*api_mode),
            _ => None,
        }
    }
}

impl From<Vec<Record>> for StateCopy {
    fn from(records: Vec<Record>) -> StateCopy {
        StateCopy { regions_index: records.len(), records, regions: Vec::new() }
    }
}

impl Scheduler {
    /// Creates the scheduler of a new cluster. The `Created` record is not put in the outbox,
    /// because every snapshot starts with that record.
    pub fn new(cluster_id: ClusterId, api_mode: ApiMode) -> Scheduler {
        Scheduler {
            cluster_id,
            api_mode,
            cluster: Cluster::default(),
            placement: Placement::new(Rng::new(cluster_id.0)),
            policies: OnceCell::new(),
            ids: IdAllocator::default(),
            oracle: Oracle::default(),
            clocks: Clocks::default(),
            id_tso_recovery: IdTsoRecovery::default(),
            key_mode_release: None,
            safe_points: SafePoints::default(),
            keyspaces: Keyspaces::default(),
            etcd: Etcd::default(),
            metadata: Metadata::default(),
            settings: BTreeMap::new(),
            members: BTreeMap::new(),
            removed_members: BTreeSet::new(),
            outbox: Vec::new(),
            position: LogPosition(1),
            depends_on: Dependencies::default(),
        }
    }

    /// Rebuilds the state from the records of a snapshot followed by those of the log. `position`
    /// is the end of the log, and everything up to it is considered durable.
    ///
    /// # Errors
    /// Returns a description of the problem if the records are inconsistent.
    pub fn recover(
        records: impl IntoIterator<Item = Record>,
        position: LogPosition,
    ) -> Result<Scheduler, String> {
        let mut records = records.into_iter();
        let Some(Record::Created { cluster_id, api_mode }) = records.next() else {
            return Err("the first record is not a cluster creation record".into());
        };

        let mut scheduler = Scheduler::new(cluster_id, api_mode);
        for record in records {
            scheduler.apply(&record)?;
        }

        scheduler.ids.restart();
        scheduler.oracle.restart();
        scheduler.position = position;
        Ok(scheduler)
    }

    /// Returns a compacted sequence of records that reproduces this state. These records can
    /// replace the log up to [`position`](Scheduler::position).
    pub fn snapshot(&self) -> Vec<Record> {
        self.copy_state().to_records()
    }

    /// Like [`snapshot`](Scheduler::snapshot), but leaves most of the work until the caller has
    /// released its lock.
    pub fn copy_state(&self) -> StateCopy {
        let Cluster { bootstrapped, level, config, key_mode, stores, purged, regions, .. } =
            &self.cluster;
        let mut records =
            vec![Record::Created { cluster_id: self.cluster_id, api_mode: self.api_mode }];
        if *bootstrapped {
            records.push(Record::Bootstrapped);
        }
        if *level > FeatureLevel::FIRST {
            records.push(Record::LevelRaised(*level));
        }
        records.extend(self.cluster.initial_level.map(Record::InitialLevel));
        if *config != ClusterConfig::default() {
            records.push(Record::ConfigPut(*config));
        }
        records.extend(key_mode.map(Record::KeyModePinned));

        records.extend(stores.values().map(|known| Record::StorePut(known.store.clone())));
        records.extend(stores.iter().filter_map(|(&store, known)| {
            let Incarnation { counter, number } = known.incarnation?;
            Some(Record::StoreIncarnation { store, counter, number })
        }));
        records.extend(purged.iter().map(|&store| Record::StorePurged { store }));
        let regions_index = records.len();

        let id_end = self.ids.window_end();
        let tso_end = self.oracle.window_end_ms();
        if id_end > 1 {
            records.push(Record::IdWindow { end: id_end });
        }
        if tso_end > 0 {
            records.push(Record::TsoWindow { end_ms: tso_end });
        }
        records.extend(self.oracle.correction().map(Record::ClockCorrected));

        records.extend(self.safe_points.snapshot());

        let settings = self.settings.iter().map(|(name, value)| (name.clone(), value.clone()));
        records.extend(settings.map(|(name, value)| Record::SettingPut { name, value }));
        records.extend(self.keyspaces.persisted().cloned().map(Record::KeyspacePut));
        records.extend(self.etcd.snapshot().into_iter().map(Record::Etcd));
        records.extend(self.metadata.snapshot().map(Record::Metadata));
        let label_rules = self.cluster.labels.rules();
        records.extend(label_rules.map(|rule| Record::LabelRulePut((**rule).clone())));

        records.extend(self.members.values().cloned().map(Record::MemberPut));
        records.extend(self.removed_members.iter().map(|&id| Record::MemberRemoved { id }));
        StateCopy { records, regions: regions.iter().cloned().collect(), regions_index }
    }

    /// Returns the end of the log, including the records in the outbox.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Reports that the log is durable up to `position`, so that timestamps can avoid a window that
    /// still waits for a slow disk.
    pub fn report_durable(&mut self, position: LogPosition) {
        self.depends_on.timestamps.durable = Some(position);
    }

    /// Takes the records produced since the last call. The records of one request must be persisted
    /// atomically.
    pub fn take_outbox(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.outbox)
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the cluster's API mode.
    pub fn api_mode(&self) -> ApiMode {
        self.api_mode
    }

    /// Returns the members of the scheduler group by ID. Empty if the scheduler has always run
    /// standalone.
    pub fn members(&self) -> &BTreeMap<u64, Member> {
        &self.members
    }

    /// Returns whether a member has been removed from the scheduler group, or is being removed.
    pub fn is_member_removed(&self, id: u64) -> bool {
        self.removed_members.contains(&id)
    }

    /// Checks the cluster ID of a request.
    ///
    /// # Errors
    /// Returns `ClusterMismatch` if the request is meant for another cluster.
    pub fn check_cluster(&self, found: ClusterId) -> Result<()> {
        let expected = self.cluster_id;
        if found == expected { Ok(()) } else { Err(Error::ClusterMismatch { expected, found }) }
    }

    /// Runs periodic work. It extends the TSO window in advance, so that requests need not wait for
    /// an fsync, and runs the scheduling loop. The caller must call this every
    /// [`TSO_UPDATE_INTERVAL`](types::limits::TSO_UPDATE_INTERVAL), and then collect operator steps
    /// with [`take_dispatched_steps`](Scheduler::take_dispatched_steps).
    pub fn tick(&mut self, now: Now) {
        self.tick_clocks(now);
        self.maybe_finish_recovery(now);
        if let Some(end_ms) = self.oracle.next_window(now) {
            self.commit(Record::TsoWindow { end_ms });
        }
        if self.cluster.level >= FeatureLevel::CLOCK_CORRECTION
            && let Some(correction) = self.oracle.next_correction(now)
        {
            self.commit(Record::ClockCorrected(correction));
        }

        self.tick_etcd(now);
        self.expire_labels(now);
        self.tick_placement(now.monotonic);
    }

    /// Allocates `count` consecutive timestamps with the same physical time and returns the last
    /// one. Timestamps are strictly increasing, even across restarts.
    ///
    /// # Errors
    /// Returns `Invalid` unless `count` is between 1 and [`TSO_COUNT_MAX`], and `Busy` if the TSO
    /// would run too far ahead of the clock. Returns `Recovering` during ID and TSO recovery, and
    /// `Exhausted` if the timestamp would overflow.
    pub fn tso(&mut self, now: Now, count: u32) -> Result<Response<TimeStamp>> {
        self.check_recovered()?;
        if !self.oracle.is_started() {
            self.start_tso_time(now);
        }

        let last_ms = self.oracle.last_timestamp().physical_ms();
        let pending = self.depends_on.timestamps.pending_after(last_ms);
        let mut last = self.oracle.allocate_before(now, count, pending);
        if let Err(tso::AllocError::NeedWindow { end_ms }) = last {
            self.commit(Record::TsoWindow { end_ms });
            last = self.oracle.allocate(now, count);
        }

        match last {
            Ok(last) => {
                let after = self.depends_on.timestamps.position_for(last.physical_ms());
                Ok(Response { value: last, after })
            }
            Err(tso::AllocError::Count) => Err(Error::invalid(format!(
                "invalid timestamp count {count}: must be between 1 and {TSO_COUNT_MAX}"
            ))),
            Err(tso::AllocError::TooFarAhead) => {
                Err(Error::Busy { reason: "timestamp allocation is too far ahead of the clock" })
            }
            Err(tso::AllocError::Exhausted) => Err(Error::Exhausted { what: "timestamps" }),
            Err(tso::AllocError::NeedWindow { .. }) => {
                unreachable!("the TSO window was just extended")
            }
        }
    }

    /// Allocates `count` consecutive, cluster-wide unique IDs. A count of 0 is treated as 1.
    ///
    /// # Errors
    /// Returns `Recovering` during ID and TSO recovery, and `Exhausted` if no IDs are left.
    pub fn alloc_id(&mut self, count: u32) -> Result<Response<IdBatch>> {
        self.check_recovered()?;
        let mut batch = self.ids.allocate(count);
        if let Err(id_alloc::AllocError::NeedWindow { end }) = batch {
            self.commit(Record::IdWindow { end });
            batch = self.ids.allocate(count);
        }

        match batch {
            Ok(batch) => {
                Ok(Response { value: batch, after: self.depends_on.ids.position_for(batch.last) })
            }
            Err(id_alloc::AllocError::Exhausted) => Err(Error::Exhausted { what: "ids" }),
            Err(id_alloc::AllocError::NeedWindow { .. }) => {
                unreachable!("the id window was just extended")
            }
        }
    }

    /// Returns whether the cluster is bootstrapped.
    pub fn is_bootstrapped(&self) -> Response<bool> {
        Response { value: self.cluster.bootstrapped, after: self.depends_on.bootstrap }
    }

    /// Bootstraps the cluster with its first store and initial regions. The regions must cover the
    /// entire key range. If `regions` is empty, the store reports them in heartbeats instead.
    ///
    /// # Errors
    /// Returns `AlreadyBootstrapped` on a second call, `ApiModeMismatch` if the store's `api_mode`
    /// differs from the cluster's, and `Invalid` if the store or regions are invalid.
    pub fn bootstrap(
        &mut self,
        store: Store,
        regions: Vec<types::Region>,
        api_mode: ApiMode,
    ) -> Result<Response<()>> {
        self.cluster.check_bootstrap(&store, &regions)?;
        if api_mode != self.api_mode {
            return Err(Error::ApiModeMismatch { cluster: self.api_mode, request: api_mode });
        }

        self.commit(Record::Bootstrapped);
        self.commit(Record::StorePut(store));
        for region in regions {
            // An initial region has a single peer, which must be the leader.
            let leader = region.peers.first().copied();
            self.commit(Record::RegionPut { region, leader });
        }
        self.depends_on.bootstrap = self.position;
        Ok(Response { value: (), after: self.position })
    }

    /// Registers a store or updates its metadata. The lifecycle state of an existing store is not
    /// changed. If another store has the same address and is empty and disconnected, that other
    /// store becomes a tombstone. This is PD's `PutStore`. tinykv stores use
    /// [`join`](Scheduler::join) instead.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StoreTombstone` if the store was removed, and
    /// `StoreTooOld` if the cluster is above the first feature level. Returns `AddressTaken` if
    /// another store uses the address, and `Invalid` if the metadata is invalid.
    pub fn put_store(&mut self, store: Store) -> Result<Response<()>> {
        let id = store.id;
        let changed =
            self.cluster.check_put_store(store, &self.health(), AddressClaim::Unverified)?;
        self.check_supported_level(id, FeatureLevel::FIRST)?;

        for store in changed {
            self.commit(Record::StorePut(store));
        }
        if let Some(known) = self.cluster.stores.get_mut(&id) {
            known.supported_level = FeatureLevel::FIRST;
        }
        Ok(self.cluster_response(()))
    }

    /// Returns a store's metadata and statistics. Tombstone stores are included.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` if the store is unknown.
    pub fn get_store(&self, id: StoreId) -> Result<Response<StoreInfo>> {
        self.cluster.check_bootstrapped()?;
        let known = self.cluster.stores.get(&id).ok_or(Error::StoreNotFound { id })?;
        Ok(self.cluster_response(self.store_info(known)))
    }

    /// Returns all stores that match `filter`, ordered by ID.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn all_stores(&self, filter: StoreFilter) -> Result<Response<Vec<StoreInfo>>> {
        self.cluster.check_bootstrapped()?;
        let matches_filter = |known: &&KnownStore| match filter {
            StoreFilter::All => true,
            StoreFilter::ExceptTombstone => known.store.state != crate::StoreState::Tombstone,
        };
        let stores = self.cluster.stores.values().filter(matches_filter);
        Ok(self.cluster_response(stores.map(|known| self.store_info(known)).collect()))
    }

    /// Returns the total weight of a store's regions in bytes, which the region balancer evens out.
    pub fn store_weight(&self, store: StoreId) -> i64 {
        self.cluster.regions.store_weight(store)
    }

    /// Builds the `StoreInfo` for a store, with the last heartbeat time converted to TSO time. A
    /// client can then subtract that time from a fresh timestamp to get the heartbeat's age, even
    /// if the wall clock has jumped in between.
    fn store_info(&self, known: &KnownStore) -> StoreInfo {
        let heartbeat = |heartbeat: Now| Now {
            wall_ms: self.oracle.to_tso_time_ms(heartbeat.monotonic),
            ..heartbeat
        };
        let info = self.cluster.store_info(known);
        let faults = self.store_faults(known.store.id);
        StoreInfo { last_heartbeat: info.last_heartbeat.map(heartbeat), faults, ..info }
    }

    /// Sets a store's resolved timestamp. The store has seen all commits up to this timestamp. A
    /// timestamp of zero clears the value.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` or `StoreTombstone` if the
    /// store is unknown or removed.
    pub fn set_store_resolved_ts(&mut self, id: StoreId, ts: TimeStamp) -> Result<Response<()>> {
        self.cluster.check_reporting_store(id)?.resolved_ts = ts;
        Ok(self.cluster_response(()))
    }

    /// Handles a region heartbeat and returns the operator step that the leader should execute
    /// next, if any. A heartbeat without a leader is accepted and clears the region's leader.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StaleRegion` if the heartbeat is outdated, and
    /// `Invalid` if it is malformed. Returns `StoreNotFound` or `StoreTombstone` if the leader's
    /// store is unknown or removed.
    pub fn region_heartbeat(
        &mut self,
        report: RegionInfo,
    ) -> Result<Response<Option<DispatchedStep>>> {
        self.observe_region_ids(&report.region);
        let change = self.cluster.check_region_heartbeat(&report)?;

        let id = report.region.id;
        if change == RegionUpdate::Region {
            self.cluster.observe_split(&report.region, self.placement.now());
        }
        if change >= RegionUpdate::Leader {
            self.commit(Record::RegionPut { region: report.region.clone(), leader: report.leader });
        }

        // Statistics are kept only in memory.
        self.cluster.meters.on_region_heartbeat(&report, self.placement.now());
        match change {
            RegionUpdate::Unchanged => self.cluster.regions.touch(id, self.placement.now()),
            _ => self.cluster.regions.put(report, Some(self.placement.now())),
        }

        // The response must wait for the log even if nothing changed, because the record of an
        // identical earlier heartbeat may not be durable yet.
        let ack_position = self.depends_on.regions;
        Ok(match self.placement.dispatch_step(id, &self.cluster) {
            None => Response { value: None, after: ack_position },
            Some((step, after)) => Response { value: Some(step), after: ack_position.max(after) },
        })
    }

    /// Returns the region that contains `key`. The key must be encoded like region boundaries are.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn get_region(&self, key: &[u8]) -> Result<Response<Option<Arc<RegionInfo>>>> {
        self.region_response(self.cluster.regions.find(key).cloned())
    }

    /// Returns the region immediately before the one that contains `key`.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn get_prev_region(&self, key: &[u8]) -> Result<Response<Option<Arc<RegionInfo>>>> {
        self.region_response(self.cluster.regions.find_previous(key).cloned())
    }

    /// Returns the region with the given ID.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn get_region_by_id(&self, id: RegionId) -> Result<Response<Option<Arc<RegionInfo>>>> {
        self.region_response(self.cluster.regions.get(id).cloned())
    }

    /// Returns up to `limit` regions that overlap `range`, in key order. The first region may start
    /// before the range. A limit of 0 means no limit.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn scan_regions(
        &self,
        range: &KeyRange,
        limit: usize,
    ) -> Result<Response<Vec<Arc<RegionInfo>>>> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let regions = if range.is_empty() {
            Vec::new()
        } else {
            self.cluster.regions.overlapping(range).take(limit).cloned().collect()
        };
        self.region_response(regions)
    }

    /// Returns the number of known regions.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn region_count(&self) -> Result<Response<usize>> {
        self.region_response(self.cluster.regions.len())
    }

    /// Returns the cluster configuration.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn cluster_config(&self) -> Result<Response<ClusterConfig>> {
        self.cluster.check_bootstrapped()?;
        Ok(self.cluster_response(self.cluster.config))
    }

    /// Replaces the cluster configuration.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if `max_peer_count` is 0 or
    /// changes while no placement rule uses it.
    pub fn put_cluster_config(&mut self, config: ClusterConfig) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;
        if config.max_peer_count == 0 {
            return Err(Error::invalid("max_peer_count must be at least 1"));
        }
        if config != self.cluster.config {
            self.check_default_rule_exists()?;
            self.commit(Record::ConfigPut(config));
        }
        Ok(self.cluster_response(()))
    }

    /// Returns the scheduling settings that were changed at runtime, by name. The core interprets
    /// only its own extensions. After a restart, the caller parses the others and applies
    /// them with [`set_schedule_config`](Scheduler::set_schedule_config).
    pub fn settings(&self) -> &BTreeMap<String, String> {
        &self.settings
    }

    /// Persists changed scheduling settings. The caller is responsible for passing only valid
    /// setting names.
    pub fn put_settings(&mut self, settings: BTreeMap<String, String>) -> Response<()> {
        for (name, value) in settings {
            self.commit(Record::SettingPut { name, value });
        }
        self.cluster_response(())
    }

    /// Returns the key mode (raw or transactional) pinned by the first write. Returns `None` before
    /// the first write, and in API modes that do not need a key mode.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn key_mode(&self) -> Result<Response<Option<KeyMode>>> {
        self.cluster.check_bootstrapped()?;
        Ok(self.cluster_response(self.cluster.key_mode))
    }

    /// Pins the key mode if it is not set yet, and returns the pinned mode. If two clients race to
    /// make the first write, the first call wins and both clients get the same mode. If a region
    /// was already split at a raw key, the raw mode is pinned regardless of `mode`, because
    /// transactional clients cannot decode a raw region boundary.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if the API mode is not v1.
    pub fn pin_key_mode(&mut self, mode: KeyMode) -> Result<Response<KeyMode>> {
        self.cluster.check_bootstrapped()?;
        if self.api_mode != ApiMode::V1 {
            return Err(Error::invalid(format!(
                "cannot pin a key mode in API mode {}",
                self.api_mode
            )));
        }

        // The caller is about to write, so the cluster may not stay empty.
        if !mutant!("key_mode_release_ignores_writers") {
            self.key_mode_release = None;
        }

        let pinned = match self.cluster.key_mode {
            Some(pinned) => pinned,
            None => {
                let mode = if self.has_raw_bounds() { KeyMode::Raw } else { mode };
                self.commit(Record::KeyModePinned(mode));
                mode
            }
        };
        Ok(self.cluster_response(pinned))
    }

    /// Returns a response that depends on the last change to the stores, settings or members.
    pub fn cluster_response<T>(&self, value: T) -> Response<T> {
        Response { value, after: self.depends_on.cluster }
    }

    fn region_response<T>(&self, value: T) -> Result<Response<T>> {
        self.cluster.check_bootstrapped()?;
        Ok(Response { value, after: self.depends_on.bootstrap })
    }

    /// Applies a committed record that was proposed by the scheduler leader.
    ///
    /// # Errors
    /// Returns a description of the problem if the record is inconsistent with the state.
    pub fn apply_committed(&mut self, record: &Record, now: Now) -> Result<(), String> {
        self.apply(record)?;
        self.position.0 += 1;
        if let Record::TsoWindow { end_ms } = record {
            self.oracle.observe_window(now, *end_ms);
        }
        Ok(())
    }

    /// Prepares this scheduler to serve as the leader. Skips the rest of the ID and TSO windows,
    /// since the previous leader may have allocated from them.
    pub fn become_leader(&mut self) {
        self.etcd.become_leader();
        for known in self.cluster.stores.values_mut() {
            known.token_poll = None;
        }
        self.key_mode_release = None;
        if mutant!("new_leader_reuses_id_window") {
            return;
        }
        self.ids.restart();
        self.oracle.restart();
    }

    /// Applies a `MemberPut` or `MemberRemoved` record and queues it in the outbox. The caller
    /// keeps the members in step with its Raft configuration.
    pub fn commit_membership(&mut self, record: Record) {
        let is_membership = matches!(record, Record::MemberPut(_) | Record::MemberRemoved { .. });
        assert!(is_membership, "other records must come from a validated request");
        self.commit(record);
    }

    /// Applies a record and queues it in the outbox to be written to the log. Skips a setting
    /// that already has its value.
    pub(crate) fn commit(&mut self, record: Record) {
        if let Record::SettingPut { name, value } = &record
            && self.settings.get(name) == Some(value)
        {
            return;
        }
        if let Record::StorePut(store) = &record {
            self.review_exclusive_labels(store);
        }

        self.observe_record(&record);
        self.position.0 += 1;
        self.apply(&record).expect("a validated request should produce a valid record");

        // Responses that read the changed part of the state must wait for this record.
        let position = self.position;
        let depends_on = &mut self.depends_on;
        match &record {
            Record::IdWindow { end } => depends_on.ids.extend(*end, position),
            Record::TsoWindow { end_ms } => depends_on.timestamps.extend(*end_ms, position),
            Record::GcSafePoint(_)
            | Record::KeyspaceGc { .. }
            | Record::ServiceSafePointPut { .. }
            | Record::ServiceSafePointRemoved { .. } => depends_on.safe_points = position,
            Record::Etcd(_) => depends_on.etcd = position,
            Record::Metadata(_) | Record::LabelRulePut(_) | Record::LabelRuleRemoved { .. } => {
                depends_on.metadata = position;
            }
            // No response depends on this record.
            Record::ClockCorrected(_) => {}
            Record::Created { .. }
            | Record::ApiModeChosen(_)
            | Record::Bootstrapped
            | Record::StorePut(_)
            | Record::StorePurged { .. }
            | Record::ConfigPut(_)
            | Record::SettingPut { .. }
            | Record::LevelRaised(_)
            | Record::InitialLevel(_)
            | Record::StoreIncarnation { .. }
            | Record::KeyspacePut(_)
            | Record::MemberPut(_)
            | Record::MemberRemoved { .. }
            | Record::KeyModeReleased
            | Record::KeyModePinned(_) => depends_on.cluster = position,
            Record::RegionPut { .. } => depends_on.regions = position,
        }

        if matches!(record, Record::StorePut(_)) {
            self.cancel_forbidden_operators();
        }
        self.outbox.push(record);
    }

    /// Applies a record. This is the only function that changes the persistent state. It rejects
    /// records that a correct scheduler would never write.
    fn apply(&mut self, record: &Record) -> Result<(), String> {
        if affects_policies(record) {
            self.policies.take();
        }

        match record {
            Record::Created { .. } => return Err("duplicate cluster creation record".into()),
            Record::ApiModeChosen(_) if self.cluster.bootstrapped => {
                return Err("API mode changed after bootstrap".into());
            }
            Record::ApiModeChosen(mode) => self.api_mode = *mode,
            Record::Bootstrapped => self.cluster.bootstrapped = true,

            // Stores and regions.
            Record::StorePut(store) if self.cluster.purged.contains(&store.id) => {
                return Err(format!("store {} was added again after being purged", store.id));
            }
            Record::StorePut(store) => {
                self.cluster.stores.entry(store.id).or_default().store = store.clone()
            }
            Record::StorePurged { store } => {
                self.cluster.stores.remove(store);
                self.cluster.purged.insert(*store);
            }
            Record::RegionPut { region, .. } if region.range.is_empty() => {
                return Err(format!("region {} has an empty key range", region.id));
            }
            Record::RegionPut { region, leader } => {
                self.cluster.observe_evictions(region);
                let region = region.clone();
                let leader = *leader;
                let info = RegionInfo { region, leader, ..RegionInfo::default() };
                self.cluster.regions.put(info, None);
            }

            // Cluster-wide settings and store incarnations.
            Record::ConfigPut(config) => self.cluster.config = *config,
            Record::SettingPut { name, value } => {
                self.cluster.evictions.apply_setting(name, value);
                self.settings.insert(name.clone(), value.clone());
            }
            Record::LevelRaised(level) if *level <= self.cluster.level => {
                return Err("feature level did not increase".into());
            }
            Record::LevelRaised(level) => self.cluster.level = *level,
            Record::InitialLevel(level) => self.cluster.initial_level = Some(*level),
            Record::StoreIncarnation { store, counter, number } => {
                let known = self.cluster.stores.get_mut(store);
                let known = known
                    .ok_or_else(|| format!("incarnation recorded for unknown store {store}"))?;
                known.incarnation = Some(Incarnation { counter: *counter, number: *number });
            }
            Record::KeyModePinned(_) if self.cluster.key_mode.is_some() => {
                return Err("key mode was pinned twice".into());
            }
            Record::KeyModePinned(mode) => self.cluster.key_mode = Some(*mode),
            Record::KeyModeReleased => self.cluster.key_mode = None,

            // IDs and timestamps.
            Record::IdWindow { end } if *end <= self.ids.window_end() => {
                return Err("id window did not advance".into());
            }
            Record::IdWindow { end } => self.ids.extend(*end),
            Record::TsoWindow { end_ms } if *end_ms <= self.oracle.window_end_ms() => {
                return Err("TSO window did not advance".into());
            }
            Record::TsoWindow { end_ms } => self.oracle.extend(*end_ms),
            Record::ClockCorrected(correction) => self.oracle.set_correction(*correction),

            // Safe points.
            Record::GcSafePoint(safe_point) => self.safe_points.set_gc(*safe_point)?,
            Record::KeyspaceGc { id, state } => self.safe_points.set_keyspace(*id, *state)?,
            Record::ServiceSafePointPut { service, safe_point, expires_at } => {
                let entry = ServiceEntry { safe_point: *safe_point, expires_at: *expires_at };
                self.safe_points.set_service(service, entry);
            }
            Record::ServiceSafePointRemoved { service } => {
                self.safe_points.remove_service(service)?;
            }

            // Metadata that clients store.
            Record::KeyspacePut(keyspace) => self.keyspaces.put(keyspace)?,
            Record::Etcd(change) => self.etcd.apply(change)?,
            Record::Metadata(change) => self.metadata.apply(change),
            Record::LabelRulePut(rule) => self.cluster.labels.put(rule),
            Record::LabelRuleRemoved { id } => self.cluster.labels.remove(id),

            // The scheduler group.
            Record::MemberPut(member) => {
                self.members.insert(member.id, member.clone());
            }
            Record::MemberRemoved { id } => {
                self.members.remove(id);
                self.removed_members.insert(*id);
            }
        }
        Ok(())
    }
}
