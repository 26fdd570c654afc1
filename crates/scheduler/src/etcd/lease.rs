//! Lease requests and expiry.
//!
//! Grants and revocations are log records, but deadlines exist only in the leader's memory. A new
//! leader gives each lease its full TTL. A renewal is confirmed only while no newer leader exists,
//! so a lease never expires earlier than its holder expects.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{
    Bytes,
    marks::{mutant, sometimes},
};

use super::{
    Change, LeaseId, Rejection, Reply, Tenant,
    limits::{EXPIRIES_PER_TICK_MAX, LEASES_MAX, TTL_SECONDS_MAX, TTL_SECONDS_MIN},
    state::Lease,
};
use crate::{Now, Response, Result, Scheduler};

/// The state of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The TTL that each renewal grants.
    pub ttl_seconds: i64,
    /// The time until the lease expires.
    pub remaining: Duration,
    /// The attached keys, in order.
    pub keys: Vec<Bytes>,
}

/// The monotonic times at which the leases expire.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    is_started: bool,
    by_lease: BTreeMap<LeaseId, Duration>,
    by_time: BTreeSet<(Duration, LeaseId)>,
}

impl Deadlines {
    /// Starts the TTL of every lease, unless this leader has done so already.
    pub(super) fn start(&mut self, leases: &BTreeMap<LeaseId, Lease>, now: Duration) {
        if !std::mem::replace(&mut self.is_started, true) {
            let now = if mutant!("new_leader_shortens_leases") { Duration::ZERO } else { now };
            for (&id, lease) in leases {
                self.renew(id, lease.ttl_seconds, now);
            }
        }
    }

    pub(super) fn remove(&mut self, id: LeaseId) {
        if let Some(deadline) = self.by_lease.remove(&id) {
            self.by_time.remove(&(deadline, id));
        }
    }

    fn renew(&mut self, id: LeaseId, ttl_seconds: i64, now: Duration) {
        self.remove(id);
        let deadline = now + Duration::from_secs(ttl_seconds.unsigned_abs());
        self.by_lease.insert(id, deadline);
        self.by_time.insert((deadline, id));
    }

    fn remaining(&self, id: LeaseId, now: Duration) -> Duration {
        self.by_lease.get(&id).map_or(Duration::ZERO, |deadline| deadline.saturating_sub(now))
    }
}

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
            if ttl_seconds > TTL_SECONDS_MAX {
                return Err(Rejection::TtlTooLarge);
            }
            if id == 0 || scheduler.etcd.leases.contains_key(&id) {
                return Err(Rejection::LeaseExists);
            }
            if scheduler.etcd.leases.len() >= LEASES_MAX {
                return Err(Rejection::TooManyLeases);
            }

            let ttl_seconds = ttl_seconds.max(TTL_SECONDS_MIN);
            let owner = tenant.map(Into::into);
            scheduler.commit_etcd(Change::Grant { id, ttl_seconds, owner })?;
            scheduler.etcd.deadlines.renew(id, ttl_seconds, now.monotonic);
            Ok(ttl_seconds)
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
            scheduler.etcd.lease(id, tenant)?;
            scheduler.commit_etcd(Change::Revoke { id })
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
            let ttl_seconds = scheduler.etcd.lease(id, tenant)?.ttl_seconds;
            if scheduler.etcd.deadlines.remaining(id, now.monotonic).is_zero() {
                // The lease has expired since the last tick.
                scheduler.commit_etcd(Change::Revoke { id })?;
                return Err(Rejection::LeaseNotFound);
            }
            scheduler.etcd.deadlines.renew(id, ttl_seconds, now.monotonic);
            Ok(ttl_seconds)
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
        self.etcd_request(now, |scheduler| {
            let lease = scheduler.etcd.lease(id, tenant)?;
            Ok(LeaseStatus {
                ttl_seconds: lease.ttl_seconds,
                remaining: scheduler.etcd.deadlines.remaining(id, now.monotonic),
                keys: lease.keys.iter().cloned().collect(),
            })
        })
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
        self.etcd_request(now, |Scheduler { etcd, .. }| {
            let ids = etcd.deadlines.by_time.iter().map(|&(_, id)| id);
            Ok(ids.filter(|&id| etcd.lease(id, tenant).is_ok()).collect())
        })
    }

    pub(super) fn expire_leases(&mut self, now: Now) {
        let due = self.etcd.deadlines.by_time.iter().take_while(|(at, _)| *at <= now.monotonic);
        let due: Vec<LeaseId> = due.take(EXPIRIES_PER_TICK_MAX).map(|&(_, id)| id).collect();
        for id in due {
            sometimes!("etcd: a lease expires");
            let revoked = self.commit_etcd(Change::Revoke { id });
            revoked.expect("the feature level that allowed the grant should allow the revocation");
        }
    }
}
