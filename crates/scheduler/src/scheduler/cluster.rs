//! Requests for the bootstrap, settings, the feature level, the key mode and the members.

use std::collections::BTreeMap;

use types::{ApiMode, ClusterId, FeatureLevel, KeyMode, marks::mutant};

use crate::{
    ClusterConfig, Error, KeyModeRelease, Levels, Member, Now, Record, Response, Result, Scheduler,
    Store, extension::Extension, member::LeaderPriorities,
};

impl Scheduler {
    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the cluster's API mode.
    pub fn api_mode(&self) -> ApiMode {
        self.cluster.api_mode
    }

    /// Checks the cluster ID of a request.
    ///
    /// # Errors
    /// Returns `ClusterMismatch` if the request is meant for another cluster.
    pub fn check_cluster(&self, found: ClusterId) -> Result<()> {
        let expected = self.cluster_id;
        if found == expected { Ok(()) } else { Err(Error::ClusterMismatch { expected, found }) }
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
    /// differs from the cluster's, `OldRelease` if its binary is too old, and `Invalid` if the store
    /// or regions are invalid.
    pub fn bootstrap(
        &mut self,
        store: Store,
        regions: Vec<types::Region>,
        api_mode: ApiMode,
    ) -> Result<Response<()>> {
        self.cluster.check_bootstrap(&store, &regions)?;
        store.check_release()?;
        if api_mode != self.api_mode() {
            return Err(Error::ApiModeMismatch { cluster: self.api_mode(), request: api_mode });
        }

        self.commit(Record::Bootstrapped);
        self.adopt_default_gc();
        self.adopt_default_key_mode();
        self.commit(Record::StorePut(store));
        for region in regions {
            // An initial region has a single peer, which must be the leader.
            let leader = region.peers.first().copied();
            self.commit(Record::RegionPut { region, leader });
        }
        self.depends_on.bootstrap = self.position;
        Ok(Response { value: (), after: self.position })
    }

    /// Returns whether the API mode can still be chosen, i.e. the cluster is not bootstrapped and
    /// has the default mode.
    pub fn can_choose_api_mode(&self) -> bool {
        !self.cluster.bootstrapped && self.api_mode() == ApiMode::V1
    }

    /// Returns the API mode in a response that must not be sent until the mode is durable.
    pub fn api_mode_response(&self) -> Response<ApiMode> {
        self.cluster_response(self.api_mode())
    }

    /// Sets the API mode to `requested`, unless the mode is already fixed or another store has
    /// chosen it first. Returns the cluster's API mode.
    pub fn choose_api_mode(&mut self, requested: ApiMode) -> Response<ApiMode> {
        if self.can_choose_api_mode() && !self.cluster.is_v1_reserved {
            match requested {
                ApiMode::V1 => self.cluster.is_v1_reserved = true,
                other => self.commit(Record::ApiModeChosen(other)),
            }
        }
        self.api_mode_response()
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
            self.rule_view().check_default_rule_exists()?;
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

    /// Returns the cluster's feature level.
    pub fn level(&self) -> FeatureLevel {
        self.cluster.level
    }

    /// Returns the cluster's feature level and the level that each store supports.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn levels(&self) -> Result<Response<Levels>> {
        Ok(self.cluster_response(self.cluster.levels(&self.stores)?))
    }

    /// Irreversibly raises the cluster's feature level. Does nothing if the cluster is already at
    /// or above `level`.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `LevelNotSupported` if any store does not
    /// support `level`, and `Invalid` if this scheduler does not support `level`.
    pub fn raise_level(&mut self, level: FeatureLevel) -> Result<Response<()>> {
        self.cluster.check_raise(&self.stores, level)?;
        self.advance_level(level);
        Ok(self.cluster_response(()))
    }

    /// Raises the cluster's feature level without checking that the stores support it. The level is
    /// capped at the highest one that this scheduler supports, and is never lowered.
    pub(crate) fn advance_level(&mut self, level: FeatureLevel) {
        let level = level.min(FeatureLevel::NEWEST);
        if self.cluster.level < level {
            self.commit(Record::LevelRaised(level));
        }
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

    /// Returns whether the next write may choose either key mode.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if the API mode or a placement
    /// rule prevents a release.
    pub fn is_key_mode_released(&self) -> Result<Response<bool>> {
        Ok(self.cluster_response(self.cluster.is_key_mode_released(&self.rules)?))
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
        if self.api_mode() != ApiMode::V1 {
            return Err(Error::invalid(format!(
                "cannot pin a key mode in API mode {}",
                self.api_mode()
            )));
        }

        // The caller is about to write, so the cluster may not stay empty.
        if !mutant!("key_mode_release_ignores_writers") {
            self.releaser.cancel();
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

    /// Returns whether an attempt is running. A store must not cache a mode that it reads now.
    pub fn is_releasing_key_mode(&self, now: Now) -> bool {
        self.releaser.is_running(now)
    }

    /// Starts an attempt, and cancels any other. `id` must differ from that of earlier attempts.
    ///
    /// # Errors
    /// Returns the errors of [`is_key_mode_released`](Scheduler::is_key_mode_released).
    pub fn start_key_mode_release(
        &mut self,
        now: Now,
        id: u64,
    ) -> Result<Response<KeyModeRelease>> {
        let after = self.is_key_mode_released()?.after;
        let value = self.releaser.start(&self.cluster, &self.stores, now, id)?;
        Ok(Response { value, after })
    }

    /// Ends an attempt, and releases the key mode if that is safe. If only raw region boundaries
    /// prevent the release, starts the merges that remove them.
    ///
    /// # Errors
    /// Returns the reason if the mode was not released. A later attempt may succeed.
    pub fn finish_key_mode_release(
        &mut self,
        now: Now,
        release: &KeyModeRelease,
    ) -> Result<Response<()>> {
        self.releaser.finish(&self.cluster, &self.stores, now, release)?;
        if release.has_raw_bounds() || self.has_raw_bounds() {
            self.coordinate(|coordinator| coordinator.merge_raw_bounds())?;
            return Err(Error::Busy { reason: "regions with raw boundaries are being merged" });
        }

        if self.cluster.key_mode.is_some() {
            // Raw deletions leave no versions. The response waits for both records.
            let _ = self.record_history_gap();
            self.commit(Record::KeyModeReleased);
        }
        Ok(self.cluster_response(()))
    }

    /// Returns the members of the scheduler group by ID. Empty if the scheduler has always run
    /// standalone.
    pub fn members(&self) -> &BTreeMap<u64, Member> {
        self.members.all()
    }

    /// Returns whether a member has been removed from the scheduler group, or is being removed.
    pub fn is_member_removed(&self, id: u64) -> bool {
        self.members.is_removed(id)
    }

    /// Applies a `MemberPut` or `MemberRemoved` record and queues it in the outbox. The caller
    /// keeps the members in step with its Raft configuration.
    pub fn commit_membership(&mut self, record: Record) {
        let is_membership = matches!(record, Record::MemberPut(_) | Record::MemberRemoved { .. });
        assert!(is_membership, "other records must come from a validated request");
        self.commit(record);
    }

    /// Returns a member's leader priority, which is 0 unless it was set.
    pub fn leader_priority(&self, member: u64) -> i32 {
        let mut priorities = LeaderPriorities.get(&self.settings).into_iter();
        priorities.find(|(id, _)| *id == member).map_or(0, |(_, priority)| priority)
    }

    /// Sets a member's leader priority, and forgets the priorities of removed members.
    pub fn set_leader_priority(&mut self, member: u64, priority: i32) -> Response<()> {
        self.commit(self.members.set_leader_priority(&self.settings, member, priority));
        self.cluster_response(())
    }

    /// Returns a response that depends on the last change to the stores, settings or members.
    pub fn cluster_response<T>(&self, value: T) -> Response<T> {
        Response { value, after: self.depends_on.cluster }
    }
}
