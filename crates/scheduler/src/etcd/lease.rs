//! Commits the grants, revocations and expiries of etcd leases. A renewal writes no record.

use etcd_state::{Change, LeaseId, LeaseStatus, Rejection, Reply, Tenant};
use types::marks::sometimes;

use crate::{Now, Response, Result, Scheduler};

impl Scheduler {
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

    pub(super) fn expire_leases(&mut self, now: Now) {
        for id in self.etcd.expired_leases(now.monotonic) {
            sometimes!("etcd: a lease expires");
            let revoked = self.commit_etcd(Change::Revoke { id });
            revoked.expect("the feature level that allowed the grant should allow the revocation");
        }
    }
}
