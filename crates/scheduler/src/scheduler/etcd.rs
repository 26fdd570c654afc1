//! Serves the etcd API. [`crate::etcd`] evaluates the requests, and this module commits
//! their changes. A lease renewal writes no record.
//!
//! Every response depends on the last change, including the events for watchers. No client sees a
//! revision that a crash or a leader change could undo.

use std::sync::Arc;

use crate::etcd::{
    Change, Changes, KeyValue, LeaseId, LeaseStatus, Outcome, Rejection, Reply, Revision, Tenant,
    Txn,
};
use types::marks::{mutant, sometimes};

use crate::{LogPosition, Now, Record, Response, Result, Scheduler};

impl Scheduler {
    /// Returns the current revision. On the leader, the revision may not be committed yet.
    pub fn etcd_revision(&self) -> Revision {
        self.etcd.revision()
    }

    /// Returns the size of the keys and values, as charged against
    /// [`crate::etcd::limits::DATA_BYTES_MAX`].
    pub fn etcd_data_bytes(&self) -> usize {
        self.etcd.data_bytes()
    }

    /// Runs a transaction. A single read or write is a transaction with one operation.
    ///
    /// # Errors
    /// Like every etcd request, returns `Recovering` until the log is known not to be stale.
    pub fn etcd_txn(
        &mut self,
        now: Now,
        tenant: Tenant<'_>,
        txn: &Txn,
    ) -> Result<Response<Reply<Outcome>>> {
        let run = |scheduler: &mut Scheduler| {
            txn.validate()?;
            let views = scheduler.safe_point_views(now, txn);
            let (outcome, change) = scheduler.etcd.evaluate(&views, tenant, txn)?;
            if let Some(change) = change {
                scheduler.commit_etcd(change)?;
            }
            Ok(outcome)
        };

        // Clients need the safe point while stores are down, and a stale one does no harm.
        if !txn.reads_only_safe_points() {
            self.prepare_etcd(now)?;
        }
        Ok(self.etcd_reply(run))
    }

    /// Drops the history before `revision`.
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_compact(&mut self, now: Now, revision: Revision) -> Result<Response<Reply<()>>> {
        self.etcd_request(now, |scheduler| {
            scheduler.etcd.check_compact(revision)?;
            scheduler.commit_etcd(Change::Compact { revision })
        })
    }

    /// Returns a batch of events from revision `first` on, for [`crate::etcd::Watchers::feed`].
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_changes(&mut self, now: Now, first: Revision) -> Result<Response<Changes>> {
        self.prepare_etcd(now)?;
        let after = if mutant!("watchers_see_uncommitted_events") {
            LogPosition::default()
        } else {
            self.depends_on.etcd
        };
        Ok(Response { value: Changes::read(&self.etcd, first), after })
    }

    /// Creates the lease `id`, and returns its TTL. The caller chooses the ID, which must not be 0.
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_grant(
        &mut self,
        now: Now,
        tenant: Tenant<'_>,
        id: LeaseId,
        ttl_seconds: i64,
    ) -> Result<Response<Reply<i64>>> {
        self.etcd_request(now, |scheduler| {
            scheduler.commit_etcd(scheduler.etcd.grant(id, tenant, ttl_seconds)?)?;
            scheduler.etcd.renew(id, tenant, now.monotonic)
        })
    }

    /// Removes a lease and deletes its keys in one revision.
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_revoke(
        &mut self,
        now: Now,
        tenant: Tenant<'_>,
        id: LeaseId,
    ) -> Result<Response<Reply<()>>> {
        self.etcd_request(now, |scheduler| {
            scheduler.commit_etcd(scheduler.etcd.revoke(id, tenant)?)
        })
    }

    /// Restarts the TTL of a lease, and returns the TTL.
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_keep_alive(
        &mut self,
        now: Now,
        tenant: Tenant<'_>,
        id: LeaseId,
    ) -> Result<Response<Reply<i64>>> {
        self.etcd_request(now, |scheduler| {
            if scheduler.etcd.has_expired(id, now.monotonic) {
                // A lease that has expired since the last tick must not be revived.
                scheduler.commit_etcd(scheduler.etcd.revoke(id, tenant)?)?;
                return Err(Rejection::LeaseNotFound);
            }
            scheduler.etcd.renew(id, tenant, now.monotonic)
        })
    }

    /// Returns the state of a lease.
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_lease(
        &mut self,
        now: Now,
        tenant: Tenant<'_>,
        id: LeaseId,
    ) -> Result<Response<Reply<LeaseStatus>>> {
        self.etcd_request(now, |scheduler| scheduler.etcd.lease_status(id, tenant, now.monotonic))
    }

    /// Returns the IDs of the leases, in order of expiry.
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_leases(
        &mut self,
        now: Now,
        tenant: Tenant<'_>,
    ) -> Result<Response<Reply<Vec<LeaseId>>>> {
        self.etcd_request(now, |scheduler| Ok(scheduler.etcd.lease_ids(tenant)))
    }

    /// Expires leases.
    pub(super) fn tick_etcd(&mut self, now: Now) {
        if self.prepare_etcd(now).is_ok() {
            self.expire_leases(now);
        }
    }

    fn expire_leases(&mut self, now: Now) {
        for id in self.etcd.expired_leases(now.monotonic) {
            sometimes!("etcd: a lease expires");
            let revoked = self.commit_etcd(Change::Revoke { id });
            revoked.expect("the feature level that allowed the grant should allow the revocation");
        }
    }

    /// Returns the pairs that show the safe points which `txn` may read.
    fn safe_point_views(&mut self, now: Now, txn: &Txn) -> Vec<Arc<KeyValue>> {
        let mut views = Vec::new();
        for key in txn.safe_point_keys() {
            // The lookup fails only before bootstrap, when there is no safe point to show.
            let Ok(state) = self.gc_state_of(now, key.keyspace) else { continue };
            self.depends_on.etcd = self.depends_on.etcd.max(state.after);
            views.extend(key.view(state.value.txn_safe_point).map(Arc::new));
        }
        views
    }

    fn etcd_request<T>(
        &mut self,
        now: Now,
        call: impl FnOnce(&mut Scheduler) -> Result<T, Rejection>,
    ) -> Result<Response<Reply<T>>> {
        self.prepare_etcd(now)?;
        Ok(self.etcd_reply(call))
    }

    fn etcd_reply<T>(
        &mut self,
        call: impl FnOnce(&mut Scheduler) -> Result<T, Rejection>,
    ) -> Response<Reply<T>> {
        let result = call(self);
        let value = Reply { revision: self.etcd.revision(), result };
        Response { value, after: self.depends_on.etcd }
    }

    /// Skips the revisions that clients may still hold from a lost scheduler.
    pub(crate) fn skip_lost_revisions(&mut self, now: Now) {
        self.etcd.mark_stale();
        let skip = self.etcd.take_skip(now.wall_ms).expect("the state was just marked stale");
        self.commit(Record::Etcd(skip));
    }

    /// Does the work that a new leader must finish before its first etcd request.
    fn prepare_etcd(&mut self, now: Now) -> Result<()> {
        self.check_recovered()?;
        if let Some(change) = self.etcd.take_skip(now.wall_ms) {
            self.commit(Record::Etcd(change));
        }

        self.etcd.start_leases(now.monotonic);
        Ok(())
    }

    /// Commits `change`, and then compacts the history if it exceeds its limits. The compaction has
    /// its own record, so members with different limits keep the same history.
    fn commit_etcd(&mut self, change: Change) -> Result<(), Rejection> {
        if !self.cluster.bootstrapped {
            return Err(Rejection::NotBootstrapped);
        }

        self.commit(Record::Etcd(change));
        if let Some(revision) = self.etcd.compaction_due() {
            self.commit(Record::Etcd(Change::Compact { revision }));
        }
        Ok(())
    }
}
