//! Requests from and about stores.

use std::collections::{BTreeMap, BTreeSet};

use types::{FeatureLevel, RegionId, RegistrationState, StoreId, TimeStamp, health::Problem};

use crate::{
    ClusterConfig, Error, Fault, JoinOutcome, JoinRequest, Now, Rebalancing, Record, Response,
    Result, Scheduler, SplitThresholds, Store, StoreFilter, StoreInfo, StoreState, StoreStats,
    extension::Extension,
    recovery::PendingRecovery,
    stores::{AddressClaim, Health, KnownStore, labels::with_assigned_labels},
};

impl Scheduler {
    /// Registers a store or updates its metadata. The first store bootstraps the cluster, using
    /// `config` and the highest feature level that the store supports.
    ///
    /// # Errors
    /// Returns `StoreTombstone` if the store was removed, and `OldRelease`, `StoreTooOld` or
    /// `SchedulerTooOld` on a version mismatch. Returns `DuplicateStore` if the store is already
    /// running, `OutdatedData` if its data directory is stale, `StoreUnreachable` if the probe
    /// failed, and `Invalid` if the request is malformed. Returns `LastReplica` if the store is
    /// empty and would replace the only copy of a region.
    pub fn join(
        &mut self,
        request: JoinRequest,
        config: ClusterConfig,
    ) -> Result<Response<JoinOutcome>> {
        let Some(claim) = self.stores.check_join(&self.cluster, &request)? else {
            return Ok(self.cluster_response(JoinOutcome::MustDiscardRegions));
        };
        let JoinRequest { store, first_regions, supported_level, registration, .. } = request;
        let id = store.id;

        if self.cluster.bootstrapped {
            let store = with_assigned_labels(&self.settings, store);
            let context = self.schedule.store_context(&self.cluster);
            self.commit_all(self.stores.admit(context, store, claim, registration.as_ref())?);
            // The joining store may have displaced an empty store from its address. Check right
            // away whether the displaced store can become a tombstone.
            self.schedule.request_bury_check();
        } else {
            // The response below waits for the records of both calls.
            let _ = self.bootstrap(store, first_regions, self.api_mode())?;
            let _ = self.put_cluster_config(config)?;
            self.advance_level(supported_level);
        }

        self.update_registration(id, supported_level, registration);
        Ok(self.cluster_response(JoinOutcome::Registered))
    }

    /// Renews a store's registration, updating its supported feature level and registration state.
    ///
    /// # Errors
    /// Returns `StoreNotFound` or `StoreTombstone` if the store is unknown or removed, and
    /// `OutdatedData` if another process has since registered as this store. Returns `StoreTooOld`
    /// for a store that kept running, unnoticed, while the cluster was migrated.
    pub fn renew_registration(
        &mut self,
        id: StoreId,
        supported_level: FeatureLevel,
        registration: Option<RegistrationState>,
    ) -> Result<Response<()>> {
        self.stores.check_reporting(&self.cluster, id)?;
        self.cluster.check_supported_level(id, supported_level)?;
        self.stores.check_registration(id, registration.as_ref())?;
        self.update_registration(id, supported_level, registration);
        Ok(self.cluster_response(()))
    }

    /// Registers a store or updates its metadata. The lifecycle state of an existing store is not
    /// changed. If another store has the same address and is empty and disconnected, that other
    /// store becomes a tombstone. This is PD's `PutStore`. tinykv stores use
    /// [`join`](Scheduler::join) instead.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StoreTombstone` if the store was removed, and
    /// `OldRelease` if its binary is too old. Returns `AddressTaken` if another store uses the
    /// address, and `Invalid` if the metadata is invalid or the cluster has tinykv's stores.
    pub fn put_store(&mut self, store: Store) -> Result<Response<()>> {
        store.check_release()?;
        self.stores.check_same_program(&store)?;

        let context = self.schedule.store_context(&self.cluster);
        let changed = self.stores.check_put_store(context, store, AddressClaim::Unverified)?;
        self.commit_all(changed.into_iter().map(Record::StorePut));
        Ok(self.cluster_response(()))
    }

    /// Returns a store's metadata and statistics. Tombstone stores are included.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` if the store is unknown.
    pub fn get_store(&self, id: StoreId) -> Result<Response<StoreInfo>> {
        self.cluster.check_bootstrapped()?;
        let known = self.stores.all().get(&id).ok_or(Error::StoreNotFound { id })?;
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
            StoreFilter::ExceptTombstone => known.store.state != StoreState::Tombstone,
        };
        let stores = self.stores.all().values().filter(matches_filter);
        Ok(self.cluster_response(stores.map(|known| self.store_info(known)).collect()))
    }

    /// Returns the total weight of a store's regions in bytes, which the region balancer evens out.
    pub fn store_weight(&self, store: StoreId) -> i64 {
        self.cluster.regions.store_weight(store)
    }

    /// Sets a store's resolved timestamp. The store has seen all commits up to this timestamp. A
    /// timestamp of zero clears the value.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` or `StoreTombstone` if the
    /// store is unknown or removed.
    pub fn set_store_resolved_ts(&mut self, id: StoreId, ts: TimeStamp) -> Result<Response<()>> {
        self.stores.check_reporting(&self.cluster, id)?;
        self.stores.set_resolved_ts(id, ts);
        Ok(self.cluster_response(()))
    }

    /// Returns the lowest split size that a store has reported.
    pub fn region_split_bytes(&self) -> Option<u64> {
        self.stores.region_split_bytes()
    }

    /// Records the thresholds at which a store splits regions. Until a store has reported them,
    /// [`ScheduleConfig::split_thresholds`](crate::ScheduleConfig::split_thresholds) applies.
    pub fn set_split_thresholds(&mut self, store: StoreId, thresholds: SplitThresholds) {
        self.stores.set_split_thresholds(store, thresholds);
    }

    /// Records that a store's Raft log is durable up to `mark`.
    pub fn witness_log_mark(&mut self, store: StoreId, mark: u64) {
        self.stores.witness_log_mark(store, mark);
    }

    /// Returns the highest log mark that a store has reported to this scheduler, or 0. A store that
    /// starts with a lower mark has gone back in time.
    pub fn witnessed_log_mark(&self, store: StoreId) -> u64 {
        self.stores.all().get(&store).map_or(0, |known| known.log_mark)
    }

    /// Handles a store heartbeat, updating the store's liveness, statistics and eviction.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` or `StoreTombstone` if the
    /// store is unknown or removed.
    pub fn store_heartbeat(&mut self, now: Now, stats: StoreStats) -> Result<Response<()>> {
        let id = stats.store_id;
        if self.stores.check_reporting(&self.cluster, id)?.stats.is_none() {
            self.schedule.on_new_store();
            self.cluster.history.on_new_store(now.monotonic);
        }
        self.cluster.meters.on_store_heartbeat(&stats, now.monotonic);

        let keeps_leaders = self.view().keeps_leaders(id);
        let context = self.schedule.store_context(&self.cluster);
        self.stores.review_absence(context, id, stats.start_time, now, keeps_leaders);
        // The heartbeat's age is measured in TSO time.
        let arrival = Now { wall_ms: self.time.time_ms(now), ..now };
        let eviction = self.stores.on_heartbeat(context, arrival, &stats);
        self.commit_all(eviction);
        self.stores.notify_eviction(id, now.monotonic);

        if self.health().is_unfit_to_lead(id) || stats.health.corrupt_count > 0 {
            self.schedule.withdraw_transfers_to(id);
        }
        Ok(self.cluster_response(()))
    }

    /// Keeps leaders off a store until [`allow_leaders`](Scheduler::allow_leaders) is called. A
    /// region stays led by the store if no other store can lead it.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` or `StoreTombstone` if the
    /// store is unknown or removed.
    pub fn evict_leaders(&mut self, id: StoreId) -> Result<Response<()>> {
        self.commit(self.stores.evict_leaders(&self.cluster, id)?);
        self.schedule.withdraw_transfers_to(id);
        Ok(self.cluster_response(()))
    }

    /// Ends the manual eviction of a store. Returns whether there was one.
    pub fn allow_leaders(&mut self, id: StoreId) -> Response<bool> {
        let record = self.stores.allow_leaders(id, self.schedule.now());
        let was_evicted = record.is_some();
        self.commit_all(record);
        self.cluster_response(was_evicted)
    }

    /// Returns the stores that an administrator has evicted, except those that were removed since.
    pub fn manually_evicted_stores(&self) -> Response<BTreeSet<StoreId>> {
        self.cluster_response(self.stores.manually_evicted_stores())
    }

    /// Returns whether a store is evicted.
    pub fn is_evicted(&self, id: StoreId) -> bool {
        self.stores.is_evicted(id)
    }

    /// Returns what the response to a store's heartbeat must say about its leaders.
    pub fn eviction(&self, id: StoreId) -> types::health::Eviction {
        let is_off = !self.schedule_config().enable_evict_slow_store;
        types::health::Eviction { is_evicted: self.is_evicted(id), is_off }
    }

    /// Assigns labels to a store, and keeps its other labels. An empty value removes a label, but
    /// the store reports a configured label again when it next registers.
    ///
    /// # Errors
    /// Returns `StoreNotFound` or `StoreTombstone` if the store is unknown or removed, and
    /// `Invalid` if a label is invalid or the labels are too large.
    pub fn label_store(
        &mut self,
        id: StoreId,
        changes: &BTreeMap<String, String>,
    ) -> Result<Response<()>> {
        self.commit_all(self.stores.label_store(&self.cluster, &self.settings, id, changes)?);
        Ok(self.cluster_response(()))
    }

    /// Returns the stores whose exclusive labels have no effect, because they predate an upgrade.
    pub fn unenforced_exclusive_stores(&self) -> Vec<StoreId> {
        let context = self.schedule.store_context(&self.cluster);
        self.stores.unenforced_exclusive_stores(context, &self.settings)
    }

    /// Starts decommissioning a store by marking it offline. The store's peers are moved to other
    /// stores as capacity allows, and the store becomes a tombstone once it is empty. Does nothing
    /// if the store is already offline.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` or `StoreTombstone` if the
    /// store is unknown or removed.
    pub fn remove_store(&mut self, id: StoreId) -> Result<Response<()>> {
        self.commit_all(self.stores.set_state(&self.cluster, id, StoreState::Offline)?);
        // The store may already be empty.
        self.schedule.request_bury_check();
        Ok(self.cluster_response(()))
    }

    /// Cancels the decommissioning of a store. Peers that were already moved away come back only
    /// through normal balancing.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StoreNotFound` if the store is unknown, and
    /// `StoreTombstone` if it has already been removed.
    pub fn restore_store(&mut self, id: StoreId) -> Result<Response<()>> {
        self.commit_all(self.stores.set_state(&self.cluster, id, StoreState::Up)?);
        Ok(self.cluster_response(()))
    }

    /// Checks that the given stores can be declared lost. They must all be registered and
    /// disconnected, and at least one other store must remain.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StoreNotFound` for an unknown store, and
    /// `StoreAlive` for a store that may still be running. Returns `Invalid` if `ids` is empty or
    /// no store would remain.
    pub fn check_declare_lost(&self, ids: &[StoreId]) -> Result<Response<()>> {
        self.stores.check_declare_lost(self.schedule.store_context(&self.cluster), ids)?;
        Ok(self.cluster_response(()))
    }

    /// Declares stores permanently lost along with their data, making them tombstones immediately.
    /// Regions that lose their quorum must be repaired separately by [`recovery`](crate::recovery).
    ///
    /// # Errors
    /// Returns the same errors as [`check_declare_lost`](Scheduler::check_declare_lost).
    pub fn declare_stores_lost(&mut self, ids: &[StoreId]) -> Result<Response<()>> {
        let records =
            self.stores.declare_stores_lost(self.schedule.store_context(&self.cluster), ids)?;
        self.commit_all(records);
        Ok(self.cluster_response(()))
    }

    /// Returns the IDs of all tombstone stores, including purged ones.
    pub fn removed_stores(&self) -> BTreeSet<StoreId> {
        self.stores.removed_stores()
    }

    /// Returns whether any region has lost its quorum because its stores were removed, and has not
    /// been recovered yet.
    pub fn has_lost_regions(&self) -> bool {
        self.stores.has_lost_regions(&self.cluster)
    }

    /// Returns whether an unsafe recovery has been confirmed, and has not finished.
    pub fn is_recovering_regions(&self) -> bool {
        PendingRecovery.get(&self.settings)
    }

    /// Records the start or the end of an unsafe recovery, so that the next leader resumes it.
    pub fn set_recovering_regions(&mut self, is_pending: bool) -> Response<()> {
        if self.is_recovering_regions() != is_pending {
            self.commit(PendingRecovery.put(&is_pending));
        }
        Response { value: (), after: self.position() }
    }

    /// Records that a store's region heartbeat stream has closed and no newer stream has replaced
    /// it. A closed stream signals a failure long before the heartbeat timeout expires. The store
    /// receives no new leaders or peers until its next heartbeat or
    /// [`store_stream_opened`](Scheduler::store_stream_opened). Its existing peers are not moved.
    pub fn store_stream_closed(&mut self, id: StoreId) {
        self.stores.set_stream_closed(id, true);
        self.schedule.withdraw_transfers_to(id);
    }

    /// Records that a store has opened a new region heartbeat stream.
    pub fn store_stream_opened(&mut self, id: StoreId) {
        self.stores.set_stream_closed(id, false);
    }

    /// Purges the metadata of all tombstone stores and returns their IDs. The IDs remain reserved.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn purge_tombstones(&mut self) -> Result<Response<Vec<StoreId>>> {
        self.cluster.check_bootstrapped()?;
        let removed = self.stores.tombstones();
        self.commit_all(removed.iter().map(|&store| Record::StorePurged { store }));
        Ok(self.cluster_response(removed))
    }

    /// Returns the cluster version, i.e. the lowest version among the non-tombstone stores. Returns
    /// `None` if there are no stores or any store reports no version.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn min_store_version(&self) -> Result<Response<Option<String>>> {
        self.cluster.check_bootstrapped()?;
        Ok(self.cluster_response(self.stores.min_store_version()))
    }

    /// Records that `store` enforces the token `confirmed`, and returns the current token.
    pub fn poll_standby_token(
        &mut self,
        now: Now,
        store: StoreId,
        confirmed: u64,
    ) -> Response<u64> {
        self.stores.on_token_poll(now, store, confirmed);
        self.metadata_response(self.metadata.standby().token)
    }

    /// Returns the stores that may still accept writes with an earlier token.
    pub fn stores_with_old_token(&mut self, now: Now) -> Vec<StoreId> {
        self.stores.with_old_token(now, self.metadata.standby())
    }

    /// Returns a store's faults as of its last heartbeat. A removed store has none.
    pub fn store_faults(&self, id: StoreId) -> Vec<Fault> {
        self.health().store_faults(id)
    }

    /// Returns the running stores that store `id` has been unable to reach for a while.
    pub fn broken_links(&self, id: StoreId) -> Vec<StoreId> {
        self.health().broken_links(id).collect()
    }

    /// Returns the regions whose remaining replicas are all reported as corrupt. A replica on a
    /// store that is only down may be intact.
    pub fn regions_without_intact_replica(&self) -> BTreeSet<RegionId> {
        self.health().regions_without_intact_replica(&self.cluster.regions)
    }

    /// Returns the problems of each store, and those of the whole cluster.
    pub fn problems(&self, now: Now) -> Vec<(Option<StoreId>, Problem)> {
        self.health().problems(&self.cluster.regions, now)
    }

    /// Returns the regions whose last known leader reports that it makes no progress.
    pub fn stalled_regions(&self, now: Now) -> BTreeSet<RegionId> {
        self.health().stalled_regions(&self.cluster.regions, now)
    }

    /// Checks that decommissioning a store can finish, i.e. that enough other stores remain to hold
    /// its replicas.
    ///
    /// # Errors
    /// Returns `NotEnoughStores` if too few stores or failure domains remain, and `Invalid` if
    /// those stores cannot meet a placement rule.
    pub fn check_removal(&self, id: StoreId) -> Result<()> {
        self.view().check_removal(id, &[])
    }

    /// Like [`check_removal`](Scheduler::check_removal), for stores that leave together. Also
    /// checks that their data fits on the remaining disks.
    ///
    /// # Errors
    /// Also returns `StoreNotFound` or `StoreTombstone` if a store is unknown or removed, and
    /// `Invalid` if the data does not fit.
    pub fn check_removals(&self, ids: &[StoreId]) -> Result<()> {
        let view = self.view();
        for &id in ids {
            self.stores.check_reporting(&self.cluster, id)?;
            view.check_removal(id, ids)?;
        }
        view.check_space_for_removal(ids)
    }

    /// Returns the progress of the replicas that are moving, if any.
    pub fn rebalancing(&self) -> Option<Rebalancing> {
        self.view().rebalancing()
    }

    /// Returns whether no store is being decommissioned, and the balancers have recently found
    /// nothing to move.
    pub fn is_settled(&self) -> bool {
        self.schedule.is_balancing(&self.cluster) && self.view().is_settled()
    }

    /// Returns a message that explains why decommissioning an offline store is blocked and how to
    /// unblock it. Returns `None` if there is no known blocker.
    pub fn decommission_blocker(&self, id: StoreId) -> Option<String> {
        self.view().decommission_blocker(self.cluster.config.max_peer_count, id)
    }

    /// Updates the store's supported feature level and persists its latest incarnation.
    fn update_registration(
        &mut self,
        id: StoreId,
        supported_level: FeatureLevel,
        registration: Option<RegistrationState>,
    ) {
        let incarnation =
            self.stores.update_registration(id, supported_level, registration.as_ref());

        let Some(registration) = registration else { return };
        // Adopt the store's feature level if it is higher. The scheduler may have been restored
        // from a backup taken before the level was raised.
        if self.level() < registration.level {
            self.etcd.mark_stale();
        }
        self.advance_level(registration.level);
        self.commit_all(incarnation);
    }

    fn store_info(&self, known: &KnownStore) -> StoreInfo {
        self.stores.info(self.schedule.store_context(&self.cluster), self.time.oracle(), known)
    }

    pub(super) fn health(&self) -> Health<'_> {
        self.stores.health(self.schedule.store_context(&self.cluster))
    }
}
