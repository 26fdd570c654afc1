//! Lease requests and expiry.
//!
//! Grants and revocations are log records, but deadlines exist only in the leader's memory. A new
//! leader gives each lease its full TTL. A renewal is confirmed only while no newer leader exists,
//! so a lease never expires earlier than its holder expects.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{Bytes, marks::mutant};

use super::{
    Change, Etcd, LeaseId, Rejection, Tenant,
    limits::{EXPIRIES_PER_TICK_MAX, LEASES_MAX, TTL_SECONDS_MAX, TTL_SECONDS_MIN},
};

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

impl Etcd {
    /// Starts the TTL of every lease, unless this leader has done so already.
    pub fn start_leases(&mut self, now: Duration) {
        if !std::mem::replace(&mut self.deadlines.is_started, true) {
            let now = if mutant!("new_leader_shortens_leases") { Duration::ZERO } else { now };
            for (&id, lease) in &self.leases {
                self.deadlines.renew(id, lease.ttl_seconds, now);
            }
        }
    }

    /// Returns the change that creates the lease `id`. After committing it, the caller must start
    /// the TTL with [`renew`](Etcd::renew).
    ///
    /// # Errors
    /// Returns the reason if the ID is in use, or the lease would exceed a limit.
    pub fn grant(
        &self,
        id: LeaseId,
        tenant: Tenant<'_>,
        ttl_seconds: i64,
    ) -> Result<Change, Rejection> {
        if ttl_seconds > TTL_SECONDS_MAX {
            return Err(Rejection::TtlTooLarge);
        }
        if id == 0 || self.leases.contains_key(&id) {
            return Err(Rejection::LeaseExists);
        }
        if self.leases.len() >= LEASES_MAX {
            return Err(Rejection::TooManyLeases);
        }

        let ttl_seconds = ttl_seconds.max(TTL_SECONDS_MIN);
        Ok(Change::Grant { id, ttl_seconds, owner: tenant.map(Into::into) })
    }

    /// Returns the change that removes a lease and deletes its keys.
    ///
    /// # Errors
    /// Returns `LeaseNotFound` if the tenant has no such lease.
    pub fn revoke(&self, id: LeaseId, tenant: Tenant<'_>) -> Result<Change, Rejection> {
        self.lease(id, tenant)?;
        Ok(Change::Revoke { id })
    }

    /// Restarts the TTL of a lease, and returns the TTL.
    ///
    /// # Errors
    /// Returns `LeaseNotFound` if the tenant has no such lease.
    pub fn renew(
        &mut self,
        id: LeaseId,
        tenant: Tenant<'_>,
        now: Duration,
    ) -> Result<i64, Rejection> {
        let ttl_seconds = self.lease(id, tenant)?.ttl_seconds;
        self.deadlines.renew(id, ttl_seconds, now);
        Ok(ttl_seconds)
    }

    /// Returns whether the lease has expired, or does not exist.
    pub fn has_expired(&self, id: LeaseId, now: Duration) -> bool {
        self.deadlines.remaining(id, now).is_zero()
    }

    /// Returns the state of a lease.
    ///
    /// # Errors
    /// Returns `LeaseNotFound` if the tenant has no such lease.
    pub fn lease_status(
        &self,
        id: LeaseId,
        tenant: Tenant<'_>,
        now: Duration,
    ) -> Result<LeaseStatus, Rejection> {
        let lease = self.lease(id, tenant)?;
        Ok(LeaseStatus {
            ttl_seconds: lease.ttl_seconds,
            remaining: self.deadlines.remaining(id, now),
            keys: lease.keys.iter().cloned().collect(),
        })
    }

    /// Returns the IDs of the tenant's leases, in order of expiry.
    pub fn lease_ids(&self, tenant: Tenant<'_>) -> Vec<LeaseId> {
        let ids = self.deadlines.by_time.iter().map(|&(_, id)| id);
        ids.filter(|&id| self.lease(id, tenant).is_ok()).collect()
    }

    /// Returns the expired leases that the leader should revoke in this tick.
    pub fn expired_leases(&self, now: Duration) -> Vec<LeaseId> {
        let due = self.deadlines.by_time.iter().take_while(|(at, _)| *at <= now);
        due.take(EXPIRIES_PER_TICK_MAX).map(|&(_, id)| id).collect()
    }
}
