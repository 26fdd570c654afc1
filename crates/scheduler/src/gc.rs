//! PD's GC state API: the txn safe point, the GC safe point and GC barriers.
//!
//! The GC worker first advances the *txn safe point* as far as the barriers allow. It then resolves
//! the locks left below that point, and finally advances the *GC safe point* to match.
//!
//! *Barriers* are stored as service safe points (see `gc/safe_point.rs`). The txn safe point is stored
//! as the service safe point named `gc_worker`, and older clients advance it under that name. A
//! request to set a service safe point below the txn safe point is ignored, so the txn safe point
//! is always the lowest one.
//!
//! Two more kinds of entry are stored as service safe points, so that older members replicate and
//! expire them. A *client barrier* protects the open transactions of one tinykv client. The *other
//! collector* entry records that a client such as TiDB runs its own GC.
//!
//! The open transactions of TiDB's servers act as barriers too (see `gc/tidb.rs`). This
//! file manages the cluster's safe points. A keyspace can have its own (`gc/keyspace.rs`).

mod client_barrier;
mod keyspace;
mod last_backup;
mod safe_point;
mod tidb;
mod time_step;

use std::time::Duration;

use types::{Bytes, TimeStamp, barrier::BarrierName, limits::SERVICE_ID_BYTES_MAX};

use crate::{Error, Now, Record, Response, Result, Scheduler};
pub use keyspace::{BarrierScope, KeyspaceGc};
use safe_point::NEVER;
pub use safe_point::ServiceSafePoint;
pub(crate) use safe_point::{SafePoints, ServiceEntry};
pub use time_step::TimeStep;
pub(crate) use time_step::TimeSteps;

/// How long another collector is remembered. TiDB runs a round every ten minutes by default.
const OTHER_COLLECTOR_TTL_SECONDS: i64 = 3600;

/// The current safe points and GC barriers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcState {
    /// The keyspace that owns the safe points, or `None` for the cluster.
    pub keyspace: Option<u32>,
    /// Transactions that started before this timestamp may no longer read.
    pub txn_safe_point: TimeStamp,
    /// MVCC versions that are not visible at or after this timestamp may be deleted.
    pub gc_safe_point: TimeStamp,
    /// The GC barriers. Neither safe point can advance past a barrier.
    pub barriers: Vec<ServiceSafePoint>,
}

/// The result of advancing a safe point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePointAdvance {
    /// The safe point before the request.
    pub old: TimeStamp,
    /// The safe point after the request.
    pub new: TimeStamp,
    /// The barrier that kept the safe point from reaching the target, if any.
    pub blocker: Option<ServiceSafePoint>,
}

impl GcState {
    /// Returns the time since another collector last tried to advance a safe point, or `None` if
    /// none has within an hour.
    pub fn since_other_collector(&self) -> Option<Duration> {
        let entry =
            self.barriers.iter().find(|barrier| barrier.name() == BarrierName::OtherCollector)?;
        let seconds = OTHER_COLLECTOR_TTL_SECONDS.saturating_sub(entry.ttl_seconds);
        Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
    }
}

impl Scheduler {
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
        self.safe_points.unfinished_rounds(keyspace)
    }

    /// Returns the cluster's safe points, and the barriers of all scopes.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn gc_state(&mut self, now: Now) -> Result<Response<GcState>> {
        self.cluster.check_bootstrapped()?;
        let now_seconds = self.ttl_clock_seconds(now);
        let value = GcState {
            keyspace: None,
            txn_safe_point: self.safe_points.txn(now_seconds),
            gc_safe_point: self.safe_points.gc(),
            barriers: self.safe_points.barriers(now_seconds).collect(),
        };
        Ok(Response { value, after: self.depends_on.safe_points })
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
        let old = self.safe_points.txn(now_seconds);
        check_txn_target(old, target)?;
        let blocker = self.raise_txn_safe_point(now_seconds, target);
        let value = SafePointAdvance { old, new: self.safe_points.txn(now_seconds), blocker };
        Ok(Response { value, after: self.depends_on.safe_points })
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
        let old = self.safe_points.gc();
        let txn = self.safe_points.txn(now_seconds);
        check_gc_target(old, txn, target)?;
        if target > old {
            self.commit(Record::GcSafePoint(target));
        }
        let value = SafePointAdvance { old, new: target, blocker: None };
        Ok(Response { value, after: self.depends_on.safe_points })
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

        let blocker = self.find_blocker(now_seconds, None, target);
        // A TiDB server may report a transaction that the txn safe point has already passed.
        let txn = self.safe_points.txn(now_seconds);
        let allowed = blocker.map_or(target, |blocker| blocker.safe_point.max(txn).min(target));
        if self.safe_points.gc() < allowed {
            self.commit(Record::GcSafePoint(allowed));
        }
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
        let removed = self.safe_points.barriers(now_seconds).find(|barrier| barrier.service == id);
        let after = self.update_service_safe_point(now, id, 0, TimeStamp::ZERO)?.after;
        Ok(Response { value: removed, after })
    }

    /// Returns the GC safe point. MVCC versions that are not visible at or after it may be deleted.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn gc_safe_point(&self) -> Result<Response<TimeStamp>> {
        self.cluster.check_bootstrapped()?;
        Ok(Response { value: self.safe_points.gc(), after: self.depends_on.safe_points })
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
        if service.is_empty() || service.len() > SERVICE_ID_BYTES_MAX {
            return Err(Error::invalid(format!(
                "invalid service id: must be 1 to {SERVICE_ID_BYTES_MAX} bytes long"
            )));
        }

        let name = BarrierName::parse(service);
        let ttl = u64::try_from(ttl_seconds).unwrap_or(0);
        let expires_at = self.ttl_clock_seconds(now).saturating_add(ttl).min(NEVER);
        if name == BarrierName::GcWorker && expires_at < NEVER {
            return Err(Error::invalid(
                "the service safe point of gc_worker cannot expire or be removed",
            ));
        }

        let now_seconds = self.expire_service_safe_points(now);
        let stored = self.safe_points.service(service);
        let id = service;
        let service = Bytes::copy_from_slice(service);
        if name == BarrierName::LastBackup {
            if ttl > 0 {
                self.record_backup(now);
            }
        } else if ttl == 0 {
            if stored.is_some() {
                self.commit(Record::ServiceSafePointRemoved { service });
            }
        } else if name == BarrierName::GcWorker {
            self.raise_txn_safe_point(now_seconds, safe_point);
        } else if safe_point >= self.safe_points.lowest_for(id, now_seconds).safe_point {
            if stored.is_none() && self.safe_points.is_full() {
                return Err(Error::Busy { reason: "too many service safe points" });
            }
            if stored != Some(ServiceEntry { safe_point, expires_at }) {
                self.commit(Record::ServiceSafePointPut { service, safe_point, expires_at });
            }
        }

        Ok(Response {
            value: self.safe_points.lowest_for(id, now_seconds),
            after: self.depends_on.safe_points,
        })
    }

    /// Returns the current time of the clock that expires service safe points, in Unix seconds.
    /// This clock starts at the TSO time after each restart or step, and then follows the monotonic
    /// clock, so wall clock jumps do not affect TTLs.
    pub(crate) fn ttl_clock_seconds(&mut self, now: Now) -> u64 {
        let oracle_ms = self.oracle.time_ms(now);
        self.safe_points.clock_seconds(now.monotonic, oracle_ms)
    }

    /// Raises the GC safe point to the value that a store reported. That store may already have
    /// deleted older versions, so clients must not read below this safe point.
    pub(crate) fn recover_safe_point(&mut self, safe_point: TimeStamp) {
        if safe_point <= self.safe_points.gc() || !self.cluster.bootstrapped {
            return;
        }
        self.commit(Record::GcSafePoint(safe_point));
        let service = BarrierName::GcWorker.to_bytes();
        let entry = self.safe_points.service(&service);
        if entry.is_none_or(|entry| entry.safe_point < safe_point) {
            self.commit(Record::ServiceSafePointPut { service, safe_point, expires_at: NEVER });
        }
    }

    /// Advances the txn safe point towards `target`, never moving it backwards. If a barrier keeps
    /// the safe point from reaching `target`, returns that barrier.
    fn raise_txn_safe_point(
        &mut self,
        now_seconds: u64,
        target: TimeStamp,
    ) -> Option<ServiceSafePoint> {
        let blocker = self.find_blocker(now_seconds, None, target);
        let allowed = blocker.as_ref().map_or(target, |barrier| barrier.safe_point);
        let safe_point = allowed.max(self.safe_points.txn(now_seconds));
        let service = BarrierName::GcWorker.to_bytes();
        let entry = ServiceEntry { safe_point, expires_at: NEVER };
        if self.safe_points.service(&service) != Some(entry) {
            self.commit(Record::ServiceSafePointPut { service, safe_point, expires_at: NEVER });
        }
        blocker
    }

    /// Returns the lowest barrier or open TiDB transaction of a keyspace with its own safe points,
    /// or of the cluster, if it is below `target`.
    fn find_blocker(
        &self,
        now_seconds: u64,
        keyspace: Option<u32>,
        target: TimeStamp,
    ) -> Option<ServiceSafePoint> {
        let barriers = self.safe_points.barriers(now_seconds);
        let barriers = barriers
            .filter(|barrier| self.barrier_scope(&barrier.service).includes(keyspace))
            .chain(self.time_step_barrier(target))
            .chain(self.tidb_transactions().remove(&keyspace).unwrap_or_default());
        barriers.min_by_key(|barrier| barrier.safe_point).filter(|low| low.safe_point < target)
    }

    /// Deletes expired service safe points, so that a backward clock jump cannot revive them.
    /// Returns the current time in Unix seconds.
    pub(crate) fn expire_service_safe_points(&mut self, now: Now) -> u64 {
        let now_seconds = self.ttl_clock_seconds(now);
        for record in self.safe_points.expiry_records(now_seconds) {
            self.commit(record);
        }
        now_seconds
    }
}

fn check_txn_target(old: TimeStamp, target: TimeStamp) -> Result<()> {
    if target < old {
        return Err(Error::invalid(format!(
            "cannot move the txn safe point back from {old} to {target}"
        )));
    }
    Ok(())
}

fn check_gc_target(old: TimeStamp, txn: TimeStamp, target: TimeStamp) -> Result<()> {
    if target < old || target > txn {
        return Err(Error::invalid(format!(
            "cannot advance the GC safe point to {target}: it must be between the current GC safe \
             point {old} and the txn safe point {txn}"
        )));
    }
    Ok(())
}

/// Rejects the two reserved barrier IDs. `gc_worker` holds the txn safe point, and
/// `tinykv-last-backup` holds the time of the last backup.
fn check_barrier_id(id: &[u8]) -> Result<()> {
    let name = BarrierName::parse(id);
    if matches!(name, BarrierName::GcWorker | BarrierName::LastBackup) {
        return Err(Error::invalid(format!("GC barrier id {name} is reserved")));
    }
    Ok(())
}
