//! Requests for safe points and GC barriers.

use std::{collections::BTreeMap, time::Duration};

use types::{
    Bytes, TimeStamp,
    barrier::BarrierName,
    safe_points::{KeyspaceSafePoints, SafePoints},
};

use crate::{
    BarrierScope, Error, GcState, KeyspaceGc, Now, Response, Result, SafePointAdvance, Scheduler,
    ServiceSafePoint,
    etcd::{Delete, Keys, Op, Txn},
    extension::Extension,
    gc::{
        Blockers, DefaultLifeTimeApplies, OTHER_COLLECTOR_TTL_SECONDS, TidbAbsentSince,
        check_barrier_id, check_service_id, service_expiry,
    },
};

impl Scheduler {
    /// The TTL of a client barrier. It is longer than a scheduler election.
    pub const CLIENT_BARRIER_TTL_SECONDS: u64 = crate::gc::CLIENT_BARRIER_TTL_SECONDS;

    /// Records that a collector other than tinykv's own has tried to advance a safe point. Records
    /// nothing before bootstrap, or if the limit of service safe points is reached.
    pub fn record_other_collector(&mut self, now: Now) {
        let id = BarrierName::OtherCollector.to_bytes();
        let ttl_seconds = OTHER_COLLECTOR_TTL_SECONDS;
        let _ = self.update_service_safe_point(now, &id, ttl_seconds, TimeStamp::MAX);
    }

    /// Returns the number of consecutive GC rounds that have advanced the txn safe point of
    /// `keyspace`, or of the cluster, but not the GC safe point. The last one may still be running.
    /// This is the only sign that the rounds of another collector fail.
    pub fn unfinished_gc_rounds(&self, keyspace: Option<u32>) -> u64 {
        self.gc.safe_points().unfinished_rounds(keyspace)
    }

    /// Returns the cluster's safe points, and the barriers of all scopes.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn gc_state(&mut self, now: Now) -> Result<Response<GcState>> {
        self.cluster.check_bootstrapped()?;
        let now_seconds = self.ttl_clock_seconds(now);
        Ok(self.gc_response(self.gc.state(now_seconds)))
    }

    /// Advances the txn safe point to `target`, or to the lowest barrier if that is lower.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if `target` is below the current
    /// txn safe point.
    pub fn advance_txn_safe_point(
        &mut self,
        now: Now,
        target: TimeStamp,
    ) -> Result<Response<SafePointAdvance>> {
        self.cluster.check_bootstrapped()?;
        let now_seconds = self.expire_service_safe_points(now);
        let old = self.gc.safe_points().txn(now_seconds);
        let (blocker, record) =
            self.gc.advance_txn_safe_point(self.blockers(now_seconds), target)?;
        self.commit_all(record);

        let value = SafePointAdvance { old, new: self.gc.safe_points().txn(now_seconds), blocker };
        Ok(self.gc_response(value))
    }

    /// Advances the GC safe point to `target`, which must not exceed the txn safe point.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if `target` is below the GC safe
    /// point or above the txn safe point.
    pub fn advance_gc_safe_point(
        &mut self,
        now: Now,
        target: TimeStamp,
    ) -> Result<Response<SafePointAdvance>> {
        self.cluster.check_bootstrapped()?;
        let now_seconds = self.ttl_clock_seconds(now);
        let (advance, record) = self.gc.advance_gc_safe_point(now_seconds, target)?;
        self.commit_all(record);
        Ok(self.gc_response(advance))
    }

    /// Advances the GC safe point to `target`, or to the lowest barrier if that is lower, and
    /// returns the resulting GC safe point. A target below the current value is ignored. This API
    /// serves older clients that do not support the txn safe point.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn update_gc_safe_point(
        &mut self,
        now: Now,
        target: TimeStamp,
    ) -> Result<Response<TimeStamp>> {
        self.cluster.check_bootstrapped()?;
        let now_seconds = self.ttl_clock_seconds(now);
        self.commit_all(self.gc.update_gc_safe_point(self.blockers(now_seconds), target));
        self.gc_safe_point()
    }

    /// Creates or updates a barrier at `barrier_ts` that expires after `ttl_seconds`, and returns
    /// the barrier.
    ///
    /// # Errors
    /// Returns the same errors as `update_service_safe_point`. Also returns `Invalid` if `id` is
    /// reserved, the TTL is not positive, or the txn safe point is already past `barrier_ts`.
    pub fn put_gc_barrier(
        &mut self,
        now: Now,
        id: &[u8],
        ttl_seconds: i64,
        barrier_ts: TimeStamp,
    ) -> Result<Response<ServiceSafePoint>> {
        check_barrier_id(id)?;
        if ttl_seconds <= 0 {
            return Err(Error::invalid(format!(
                "invalid GC barrier TTL {ttl_seconds}: must be at least 1 second"
            )));
        }

        let lowest = self.update_service_safe_point(now, id, ttl_seconds, barrier_ts)?;
        let txn = lowest.value.safe_point;
        if barrier_ts < txn {
            return Err(Error::invalid(format!(
                "cannot set a GC barrier at {barrier_ts}: the txn safe point is already at {txn}"
            )));
        }
        let value =
            ServiceSafePoint { service: id.to_vec().into(), safe_point: barrier_ts, ttl_seconds };
        Ok(Response { value, after: lowest.after })
    }

    /// Removes a barrier and returns it, or returns `None` if no barrier has this ID.
    ///
    /// # Errors
    /// Returns the same errors as `update_service_safe_point`, and `Invalid` if `id` is reserved.
    pub fn remove_gc_barrier(
        &mut self,
        now: Now,
        id: &[u8],
    ) -> Result<Response<Option<ServiceSafePoint>>> {
        check_barrier_id(id)?;
        let now_seconds = self.ttl_clock_seconds(now);
        let removed =
            self.gc.safe_points().barriers(now_seconds).find(|barrier| barrier.service == id);
        let after = self.update_service_safe_point(now, id, 0, TimeStamp::ZERO)?.after;
        Ok(Response { value: removed, after })
    }

    /// Returns the GC safe point. MVCC versions that are not visible at or after it may be deleted.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn gc_safe_point(&self) -> Result<Response<TimeStamp>> {
        self.cluster.check_bootstrapped()?;
        Ok(self.gc_response(self.gc.safe_points().gc()))
    }

    /// Sets a service safe point, which keeps GC from advancing past `safe_point` for
    /// `ttl_seconds`. A TTL of zero or less removes the service safe point. A safe point below the
    /// current minimum is ignored. The entry for `gc_worker` is the txn safe point.
    ///
    /// Returns the minimum service safe point after the update. If the minimum is above
    /// `safe_point`, the update was ignored. The minimum is taken in the service's
    /// [`BarrierScope`].
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Busy` if there are too many service safe
    /// points. Returns `Invalid` if the service ID is empty or too long. Also returns `Invalid` if
    /// the service is `gc_worker` and `ttl_seconds` is not `i64::MAX`, because that entry must
    /// never expire or be removed.
    pub fn update_service_safe_point(
        &mut self,
        now: Now,
        service: &[u8],
        ttl_seconds: i64,
        safe_point: TimeStamp,
    ) -> Result<Response<ServiceSafePoint>> {
        self.cluster.check_bootstrapped()?;
        check_service_id(service)?;
        let expires_at = service_expiry(service, ttl_seconds, self.ttl_clock_seconds(now))?;

        let now_seconds = self.expire_service_safe_points(now);
        let blockers = self.blockers(now_seconds);
        self.commit_all(self.gc.update_service(blockers, now, service, safe_point, expires_at)?);
        Ok(self.gc_response(self.gc.safe_points().lowest_for(service, now_seconds)))
    }

    /// Sets the barrier of a client so that it protects `oldest_ts`, or removes the barrier if
    /// `oldest_ts` is `None`. `client` holds the client's certificate name and its random ID.
    ///
    /// Returns the lowest timestamp that can still be protected, which is limited by the txn safe
    /// point and by `age_max`. The barrier is never set below that timestamp.
    ///
    /// # Errors
    /// Returns the same errors as `update_service_safe_point`.
    pub fn set_client_barrier(
        &mut self,
        now: Now,
        client: (&str, u64),
        oldest_ts: Option<TimeStamp>,
        age_max: Duration,
    ) -> Result<Response<TimeStamp>> {
        let now_seconds = self.expire_service_safe_points(now);
        let (barrier, protectable_min) =
            self.gc.client_barrier(now_seconds, client, oldest_ts, age_max);
        let ServiceSafePoint { service, safe_point, ttl_seconds } = barrier;
        let after = self.update_service_safe_point(now, &service, ttl_seconds, safe_point)?.after;
        Ok(Response { value: protectable_min, after })
    }

    /// Returns the scope of the barrier with the ID `service`.
    pub fn barrier_scope(&self, service: &[u8]) -> BarrierScope {
        self.gc.safe_points().scope_of(service)
    }

    /// Returns the ID under which the barrier `name` of `keyspace` is stored. A keyspace without
    /// its own safe points shares the cluster's barriers.
    ///
    /// # Errors
    /// Returns `Invalid` if the name is empty or reserved.
    pub fn barrier_id(&self, keyspace: Option<u32>, name: &str) -> Result<Response<String>> {
        Ok(self.gc_response(self.gc.barrier_id(keyspace, name)?))
    }

    /// Returns the GC state that applies to `keyspace`: its own, or else the cluster's. Unlike
    /// [`gc_state`](Scheduler::gc_state), lists only the barriers that hold this state back.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn gc_state_of(&mut self, now: Now, keyspace: Option<u32>) -> Result<Response<GcState>> {
        self.cluster.check_bootstrapped()?;
        let now_seconds = self.ttl_clock_seconds(now);
        Ok(self.gc_response(self.gc.state_of(now_seconds, keyspace)))
    }

    /// Returns the cluster's GC state, followed by those of the keyspaces that have their own. The
    /// state of a keyspace lists only the keyspace's own barriers.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn all_gc_states(&mut self, now: Now) -> Result<Response<Vec<GcState>>> {
        self.cluster.check_bootstrapped()?;
        let now_seconds = self.ttl_clock_seconds(now);
        Ok(self.gc_response(self.gc.all_states(now_seconds)))
    }

    /// Returns a keyspace's own safe points, or `None` if the cluster's apply to it. Followers may
    /// call this too.
    pub fn keyspace_gc(&self, id: u32) -> Response<Option<KeyspaceGc>> {
        self.gc_response(self.gc.safe_points().keyspaces().get(&id).copied())
    }

    /// Like [`advance_txn_safe_point`](Scheduler::advance_txn_safe_point), for one keyspace.
    ///
    /// # Errors
    /// Also returns `Invalid` if the keyspace does not have its own safe points.
    pub fn advance_keyspace_txn_safe_point(
        &mut self,
        now: Now,
        id: u32,
        target: TimeStamp,
    ) -> Result<Response<SafePointAdvance>> {
        self.cluster.check_bootstrapped()?;
        self.gc.check_keyspace_txn_target(id, target)?;

        let now_seconds = self.expire_service_safe_points(now);
        let (advance, record) =
            self.gc.advance_keyspace_txn_safe_point(self.blockers(now_seconds), id, target)?;
        self.commit_all(record);
        Ok(self.gc_response(advance))
    }

    /// Like [`advance_gc_safe_point`](Scheduler::advance_gc_safe_point), for one keyspace.
    ///
    /// # Errors
    /// Also returns `Invalid` if the keyspace does not have its own safe points.
    pub fn advance_keyspace_gc_safe_point(
        &mut self,
        id: u32,
        target: TimeStamp,
    ) -> Result<Response<SafePointAdvance>> {
        self.cluster.check_bootstrapped()?;
        let (advance, record) = self.gc.advance_keyspace_gc_safe_point(id, target)?;
        self.commit_all(record);
        Ok(self.gc_response(advance))
    }

    /// Returns all GC safe points for a store. First recovers the safe points in `known` that this
    /// scheduler has lost, because the store may already have collected up to them.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn sync_safe_points(&mut self, known: &KeyspaceSafePoints) -> Result<Response<SafePoints>> {
        self.cluster.check_bootstrapped()?;
        self.commit_all(self.gc.recover_keyspaces(known));
        Ok(self.gc_response(self.gc.applied_safe_points()))
    }

    /// Returns whether TiDB has data under the cluster's safe points, even if no server is running.
    /// Only TiDB knows which versions of that data it still needs.
    pub fn is_used_by_tidb(&self) -> Response<bool> {
        Response { value: self.gc.is_used_by_tidb(&self.etcd), after: self.depends_on.etcd }
    }

    /// Records whether TiDB has data but no running server. The caller does so periodically.
    pub fn observe_tidb(&mut self, now: Now) {
        let stored = TidbAbsentSince.get(&self.settings);
        let since = self.is_tidb_absent().then(|| stored.unwrap_or(self.ttl_clock_seconds(now)));
        if since != stored {
            self.commit(TidbAbsentSince.put(&since));
        }
    }

    /// Returns for how long TiDB has had data but no running server, if that is the case.
    pub fn tidb_absence(&mut self, now: Now) -> Option<Duration> {
        let since = TidbAbsentSince.get(&self.settings).filter(|_| self.is_tidb_absent())?;
        Some(Duration::from_secs(self.ttl_clock_seconds(now).saturating_sub(since)))
    }

    fn is_tidb_absent(&self) -> bool {
        self.gc.is_used_by_tidb(&self.etcd) && !self.gc.is_tidb_running(&self.etcd)
    }

    /// Lets automatic GC run as if TiDB had never used the cluster, until a TiDB server starts.
    ///
    /// # Errors
    /// Returns `Invalid` if a TiDB server is running.
    pub fn forget_tidb(&mut self, now: Now) -> Result<Response<()>> {
        if self.gc.is_tidb_running(&self.etcd) {
            return Err(Error::invalid(
                "cannot resume automatic GC: a TiDB server is running, and runs its own GC",
            ));
        }

        for key in self.gc.tidb_schema_keys(&self.etcd) {
            let delete = Op::Delete(Delete { keys: Keys::one(key), prev_kv: false });
            let txn = Txn { success: vec![delete], ..Txn::default() };
            let result = self.etcd_txn(now, None, &txn)?.value.result;
            result
                .map_err(|error| Error::invalid(format!("cannot resume automatic GC: {error}")))?;
        }
        self.observe_tidb(now);
        Ok(Response { value: (), after: self.position })
    }

    /// Returns whether the cluster was created when the default was to keep all versions, and has
    /// not stored a live `gc.life-time` since.
    pub fn predates_default_gc(&self) -> bool {
        self.cluster.bootstrapped && !DefaultLifeTimeApplies.get(&self.settings)
    }

    /// Records that the live settings alone decide whether the default `gc.life-time` applies.
    pub fn adopt_default_gc(&mut self) {
        self.commit(DefaultLifeTimeApplies.put(&true));
    }

    /// Returns a barrier for the oldest open transaction of each TiDB server. The barriers are
    /// grouped by keyspace. `None` holds those that apply to the cluster's safe points.
    ///
    /// A value of zero means that the server has no transaction. An unreadable value blocks GC,
    /// because the server may have transactions of any age.
    pub fn tidb_transactions(&self) -> BTreeMap<Option<u32>, Vec<ServiceSafePoint>> {
        self.gc.tidb_transactions(&self.etcd)
    }

    /// Returns when the last backup completed, in milliseconds since the Unix epoch, or `None` if
    /// no backup was reported.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.gc.last_backup_ms()
    }

    /// Returns the barrier ID and the last checkpoint of each continuous backup, running or not.
    pub fn backup_checkpoints(&self) -> impl Iterator<Item = (&Bytes, TimeStamp)> {
        self.gc.safe_points().backup_checkpoints()
    }

    /// Returns the current time of the clock that expires service safe points, in Unix seconds.
    /// This clock starts at the TSO time after each restart or step, and then follows the monotonic
    /// clock, so wall clock jumps do not affect TTLs.
    pub(super) fn ttl_clock_seconds(&mut self, now: Now) -> u64 {
        let oracle_ms = self.time.time_ms(now);
        self.gc.clock_seconds(now.monotonic, oracle_ms)
    }

    /// Deletes expired service safe points, so that a backward clock jump cannot revive them.
    /// Returns the current time in Unix seconds.
    pub(crate) fn expire_service_safe_points(&mut self, now: Now) -> u64 {
        let now_seconds = self.ttl_clock_seconds(now);
        self.commit_all(self.gc.safe_points().expiry_records(now_seconds));
        now_seconds
    }

    fn blockers(&self, now_seconds: u64) -> Blockers<'_> {
        Blockers { now_seconds, etcd: &self.etcd, settings: &self.settings }
    }

    fn gc_response<T>(&self, value: T) -> Response<T> {
        Response { value, after: self.depends_on.safe_points }
    }
}
