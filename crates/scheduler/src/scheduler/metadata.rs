//! Requests for keyspaces, the global configuration and the other metadata of clients.

use std::{collections::BTreeMap, sync::Arc};

use types::{
    ApiMode, Bytes, KeyMode, KeyRange, TimeStamp, keyspace::DEFAULT_KEY_MODE, standby::Standby,
};

use crate::{
    History, Keyspace, KeyspaceGc, KeyspaceState, Now, Record, Response, Result, Scheduler,
    extension::Extension,
    metadata::{
        DefaultKeyMode,
        deletions::{DeletedRange, Deletion},
        restores::HistoryGap,
    },
};

impl Scheduler {
    /// Returns the external timestamp, or zero if it was never set.
    pub fn external_ts(&self) -> Response<TimeStamp> {
        self.metadata_response(self.metadata.external_ts())
    }

    /// Sets the external timestamp. A replication tool uses it to tell readers up to which
    /// timestamp the data is consistent.
    ///
    /// # Errors
    /// Returns the errors of [`tso`](Scheduler::tso), and `NotBootstrapped` before bootstrap.
    /// Returns `Invalid` if `ts` is in the future or not above the stored value.
    pub fn set_external_ts(&mut self, now: Now, ts: TimeStamp) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;
        let current = self.tso(now, 1)?.value;
        self.commit(self.metadata.set_external_ts(current, ts)?);
        Ok(self.metadata_response(()))
    }

    /// Returns the items of the global configuration, by full path.
    pub fn global_config(&self) -> Response<&BTreeMap<String, Bytes>> {
        self.metadata_response(self.metadata.global_config())
    }

    /// Atomically sets items of the global configuration. A value of `None` deletes the item.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if the configuration would become
    /// too large.
    pub fn change_global_config(
        &mut self,
        changes: BTreeMap<String, Option<Bytes>>,
    ) -> Result<Response<()>> {
        self.commit_all(self.metadata.change_global_config(&self.cluster, changes)?);
        Ok(self.metadata_response(()))
    }

    /// Returns the cluster's standby state.
    pub fn standby(&self) -> Response<Standby> {
        self.metadata_response(self.metadata.standby())
    }

    /// Replaces the standby state if `state` has the next revision. Returns the resulting state.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap.
    pub fn update_standby(&mut self, state: Standby) -> Result<Response<Standby>> {
        self.commit_all(self.metadata.update_standby(&self.cluster, state)?);
        Ok(self.standby())
    }

    /// Returns the highest timestamps that are recorded for any part of `range`.
    ///
    /// # Errors
    /// Returns `Invalid` if a record cannot be decoded.
    pub fn history(&self, range: &KeyRange) -> Result<Response<History>> {
        Ok(self.metadata_response(self.metadata.history(range)?))
    }

    /// Returns the timestamp after which only the recorded deletions have erased versions in `range`.
    ///
    /// # Errors
    /// Returns `Invalid` if a record cannot be decoded.
    pub fn intact_since(&self, range: &KeyRange) -> Result<Response<TimeStamp>> {
        Ok(self.metadata_response(self.metadata.intact_since(range)?))
    }

    /// Records that versions or the records of deletions may have been lost, so that resumed watches
    /// reset. It allocates no timestamp, because the TSO may be waiting for lost stores.
    pub fn record_history_gap(&mut self) -> Response<()> {
        self.record_history_gap_at(TimeStamp(
            self.time.oracle().last_timestamp().0.saturating_add(1),
        ));
        self.metadata_response(())
    }

    /// Records a restore of `range`. The start of its history never moves back.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if a limit is exceeded.
    pub fn record_restore(&mut self, range: &KeyRange, history: History) -> Result<Response<()>> {
        self.commit_all(self.metadata.record_restore(&self.cluster, range, history)?);
        Ok(self.metadata_response(()))
    }

    /// Returns the deletions that may have run after `since`.
    ///
    /// # Errors
    /// Returns `Invalid` if a record cannot be decoded.
    pub fn deletions(&self, since: TimeStamp) -> Result<Response<Vec<Deletion>>> {
        Ok(self.metadata_response(self.metadata.deletions(since)?))
    }

    /// Adds or replaces the record of the deletion that started at `start_ts`.
    ///
    /// # Errors
    /// Returns `Invalid` if a record cannot be decoded.
    pub fn record_deletion(
        &mut self,
        start_ts: TimeStamp,
        deletion: &Deletion,
    ) -> Result<Response<()>> {
        if deletion.0.is_empty() {
            return Ok(self.metadata_response(()));
        }
        self.commit(DeletedRange::StartedAt(start_ts).put(deletion));

        self.commit_all(self.metadata.evict_deletion()?);
        Ok(self.metadata_response(()))
    }

    /// Creates a keyspace with the given ID, or with the next available ID. In API mode v2, the
    /// keyspace defaults to transactional keys, unless `config` says otherwise.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `KeyspaceExists` if the name or ID is taken, and
    /// `Exhausted` if the keyspace limit is reached. Returns `Invalid` if the name, ID or config is
    /// invalid.
    pub fn create_keyspace(
        &mut self,
        now: Now,
        name: &str,
        id: Option<u32>,
        mut config: BTreeMap<String, String>,
    ) -> Result<Response<Arc<Keyspace>>> {
        if let Some(mode) = self.new_default_key_mode() {
            config.entry(DEFAULT_KEY_MODE.to_owned()).or_insert(mode.short_name().to_owned());
        }
        self.add_keyspace(now, name, id, config)
    }

    fn add_keyspace(
        &mut self,
        now: Now,
        name: &str,
        id: Option<u32>,
        config: BTreeMap<String, String>,
    ) -> Result<Response<Arc<Keyspace>>> {
        let keyspace = self.keyspaces.prepare(&self.cluster, &self.gc, now, name, id, config)?;
        let id = keyspace.id;
        self.commit_all(self.gc.start_keyspace_gc(&keyspace)?);
        self.commit(Record::KeyspacePut(keyspace));
        self.keyspace_by_id(id)
    }

    /// Adds a keyspace from the cluster's backup to a rebuilt scheduler.
    ///
    /// # Errors
    /// Returns the same errors as [`create_keyspace`](Scheduler::create_keyspace). The caller must
    /// then discard the scheduler.
    pub fn restore_keyspace(&mut self, now: Now, keyspace: Keyspace) -> Result<()> {
        let has_own_gc = keyspace.has_own_gc();
        let Keyspace { id, name, state, config, .. } = keyspace;
        if id == 0 {
            let mode = config.get(DEFAULT_KEY_MODE).and_then(|it| KeyMode::from_short_name(it));
            if mode != DefaultKeyMode.get(&self.settings) {
                self.commit(DefaultKeyMode.put(&mode));
            }
            return Ok(());
        }
        if has_own_gc {
            // A new keyspace would inherit the cluster's safe point, and GC would remove versions
            // that this keyspace still needs. The stores report its real safe point.
            self.commit(Record::KeyspaceGc { id, state: KeyspaceGc::default() });
        }

        let created = self.add_keyspace(now, &name, Some(id), config)?.value;
        self.commit(Record::KeyspacePut(Keyspace { state, ..(*created).clone() }));
        Ok(())
    }

    /// Returns the keyspace with the given name.
    ///
    /// # Errors
    /// Returns `KeyspaceNotFound` if it does not exist.
    pub fn keyspace(&self, name: &str) -> Result<Response<Arc<Keyspace>>> {
        Ok(self.cluster_response(self.complete(self.keyspaces.by_name(name)?)))
    }

    /// Returns the keyspace with the given ID.
    ///
    /// # Errors
    /// Returns `KeyspaceNotFound` if it does not exist.
    pub fn keyspace_by_id(&self, id: u32) -> Result<Response<Arc<Keyspace>>> {
        Ok(self.cluster_response(self.complete(self.keyspaces.by_id(id)?)))
    }

    /// Returns up to `limit` keyspaces in ID order, starting at ID `from`. A limit of 0 means no
    /// limit.
    pub fn all_keyspaces(&self, from: u32, limit: usize) -> Response<Vec<Arc<Keyspace>>> {
        let found = self.keyspaces.list(from, limit).into_iter();
        self.cluster_response(found.map(|keyspace| self.complete(keyspace)).collect())
    }

    /// Sets entries of a keyspace's config, and removes the entries whose value is `None`.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `KeyspaceNotFound` if the keyspace does not
    /// exist. Returns `Invalid` if the keyspace is archived, or if the new config is invalid or
    /// selects another kind of GC. DEFAULT accepts only the entry `default_key_mode`.
    pub fn update_keyspace_config(
        &mut self,
        name: &str,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<Response<Arc<Keyspace>>> {
        self.cluster.check_bootstrapped()?;
        self.commit(self.keyspaces.update_config(name, changes)?);
        self.keyspace(name)
    }

    /// Changes the lifecycle state of a keyspace.
    ///
    /// # Errors
    /// Returns `KeyspaceNotFound` if the keyspace does not exist. Returns `Invalid`, with PD's
    /// error text, if the keyspace is DEFAULT or the state transition is not allowed.
    pub fn set_keyspace_state(
        &mut self,
        now: Now,
        id: u32,
        state: KeyspaceState,
    ) -> Result<Response<Arc<Keyspace>>> {
        self.commit_all(self.keyspaces.set_state(now, id, state)?);
        self.keyspace_by_id(id)
    }

    /// Gives DEFAULT the default key mode of a new keyspace.
    pub(crate) fn adopt_default_key_mode(&mut self) {
        self.commit_all(self.new_default_key_mode().map(|mode| DefaultKeyMode.put(&Some(mode))));
    }

    /// Returns the default key mode of a new keyspace. Clients use keyspaces only in API mode v2.
    fn new_default_key_mode(&self) -> Option<KeyMode> {
        (self.api_mode() == ApiMode::V2).then_some(KeyMode::Txn)
    }

    /// Adds the config of DEFAULT, which is stored in the settings.
    fn complete(&self, mut keyspace: Arc<Keyspace>) -> Arc<Keyspace> {
        if keyspace.id != 0 {
            return keyspace;
        }

        // A client that does not wait for the first store must already see the later default.
        let mode = if self.cluster.bootstrapped {
            DefaultKeyMode.get(&self.settings)
        } else {
            self.new_default_key_mode()
        };
        let entry = mode.map(|mode| (DEFAULT_KEY_MODE.to_owned(), mode.short_name().to_owned()));
        Arc::make_mut(&mut keyspace).config.extend(entry);
        keyspace
    }

    pub(crate) fn record_history_gap_at(&mut self, ts: TimeStamp) {
        self.commit(HistoryGap.put(&ts));
    }

    pub(super) fn metadata_response<T>(&self, value: T) -> Response<T> {
        Response { value, after: self.depends_on.metadata }
    }
}
