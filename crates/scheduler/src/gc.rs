//! The GC component, which serves PD's txn safe point, GC safe point and GC barriers.
//!
//! The GC worker first advances the *txn safe point* as far as the barriers allow. It then resolves
//! the locks left below that point, and finally advances the *GC safe point* to match.
//!
//! *Barriers* are stored as service safe points (see `gc/safe_point.rs`). The txn safe point is
//! stored as the service safe point named `gc_worker`, and older clients advance it under that
//! name. A request to set a service safe point below the txn safe point is ignored, so the txn safe
//! point is always the lowest one.
//!
//! Two more kinds of entry are stored as service safe points, so that they expire in the same
//! way. A *client barrier* protects the open transactions of one tinykv client. The *other
//! collector* entry records that a client such as TiDB runs its own GC.
//!
//! The open transactions of TiDB's servers act as barriers too (see `gc/tidb.rs`). This
//! file manages the cluster's safe points. A keyspace can have its own (`gc/keyspace.rs`).

mod client_barrier;
mod keyspace;
mod last_backup;
mod life_time;
mod safe_point;
mod tidb;
mod time_step;

use std::time::Duration;

use crate::etcd::Etcd;
use types::{Bytes, TimeStamp, barrier::BarrierName, limits::SERVICE_ID_BYTES_MAX};

use crate::{Error, Now, Record, Result, extension::Settings};
pub(crate) use client_barrier::CLIENT_BARRIER_TTL_SECONDS;
pub use keyspace::{BarrierScope, KeyspaceGc};
use last_backup::backup_record;
pub use life_time::GC_LIFE_TIME;
pub(crate) use life_time::{DefaultLifeTimeApplies, keep_all_versions};
pub use safe_point::ServiceSafePoint;
use safe_point::{NEVER, SafePoints, ServiceEntry};
pub(crate) use tidb::TidbAbsentSince;
pub use time_step::TimeStep;
pub(crate) use time_step::TimeSteps;
use time_step::time_step_barrier;

/// How long another collector is remembered. TiDB runs a round every ten minutes by default.
pub(crate) const OTHER_COLLECTOR_TTL_SECONDS: i64 = 3600;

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

/// The safe points and barriers of the cluster and its keyspaces.
///
/// A request changes nothing here. It returns records, which come back through [`Gc::apply`].
#[derive(Debug, Default)]
pub(crate) struct Gc {
    safe_points: SafePoints,
}

/// The inputs that decide, together with the barriers, how far a safe point may advance.
#[derive(Clone, Copy)]
pub(crate) struct Blockers<'a> {
    /// The time of the TTL clock.
    pub(crate) now_seconds: u64,
    /// Holds the open transactions of TiDB.
    pub(crate) etcd: &'a Etcd,
    /// Holds the steps of TSO time.
    pub(crate) settings: &'a Settings,
}

impl Gc {
    /// Applies a record about safe points. Rejects one that a correct scheduler would never write.
    pub(crate) fn apply(&mut self, record: &Record) -> Result<(), String> {
        match record {
            Record::GcSafePoint(safe_point) => self.safe_points.set_gc(*safe_point)?,
            Record::KeyspaceGc { id, state } => self.safe_points.set_keyspace(*id, *state)?,
            Record::ServiceSafePointPut { service, safe_point, expires_at } => {
                let entry = ServiceEntry { safe_point: *safe_point, expires_at: *expires_at };
                self.safe_points.set_service(service, entry);
            }
            Record::ServiceSafePointRemoved { service } => {
                self.safe_points.remove_service(service)?;
            }
            _ => unreachable!("the record belongs to another component"),
        }
        Ok(())
    }

    pub(crate) fn safe_points(&self) -> &SafePoints {
        &self.safe_points
    }

    /// Returns the time of the TTL clock in Unix seconds. The first call starts it at `start_ms`.
    pub(crate) fn clock_seconds(&mut self, now: Duration, start_ms: u64) -> u64 {
        self.safe_points.clock_seconds(now, start_ms)
    }

    /// Makes the TTL clock start again, because TSO time has jumped.
    pub(crate) fn reset_clock(&mut self) {
        self.safe_points.reset_clock();
    }

    /// Returns the cluster's safe points, and the barriers of all scopes.
    pub(crate) fn state(&self, now_seconds: u64) -> GcState {
        GcState {
            keyspace: None,
            txn_safe_point: self.safe_points.txn(now_seconds),
            gc_safe_point: self.safe_points.gc(),
            barriers: self.safe_points.barriers(now_seconds).collect(),
        }
    }

    /// Validates `target`, and returns the blocker, if any, and the record of the advance.
    pub(crate) fn advance_txn_safe_point(
        &self,
        blockers: Blockers<'_>,
        target: TimeStamp,
    ) -> Result<(Option<ServiceSafePoint>, Option<Record>)> {
        check_txn_target(self.safe_points.txn(blockers.now_seconds), target)?;
        Ok(self.raise_txn_safe_point(blockers, target))
    }

    /// Evaluates a call of [`crate::Scheduler::advance_gc_safe_point`].
    pub(crate) fn advance_gc_safe_point(
        &self,
        now_seconds: u64,
        target: TimeStamp,
    ) -> Result<(SafePointAdvance, Option<Record>)> {
        let old = self.safe_points.gc();
        let txn = self.safe_points.txn(now_seconds);
        check_gc_target(old, txn, target)?;
        let record = (target > old).then_some(Record::GcSafePoint(target));
        Ok((SafePointAdvance { old, new: target, blocker: None }, record))
    }

    /// Evaluates a call of [`crate::Scheduler::update_gc_safe_point`].
    pub(crate) fn update_gc_safe_point(
        &self,
        blockers: Blockers<'_>,
        target: TimeStamp,
    ) -> Option<Record> {
        let blocker = self.find_blocker(blockers, None, target);
        // A TiDB server may report a transaction that the txn safe point has already passed.
        let txn = self.safe_points.txn(blockers.now_seconds);
        let allowed = blocker.map_or(target, |blocker| blocker.safe_point.max(txn).min(target));
        (self.safe_points.gc() < allowed).then_some(Record::GcSafePoint(allowed))
    }

    /// Returns the record that sets a service safe point, or removes it if `expires_at` is `None`.
    /// The caller must first retire the expired entries, which would count against the limit.
    pub(crate) fn update_service(
        &self,
        blockers: Blockers<'_>,
        now: Now,
        id: &[u8],
        safe_point: TimeStamp,
        expires_at: Option<u64>,
    ) -> Result<Option<Record>> {
        match BarrierName::parse(id) {
            BarrierName::LastBackup => return Ok(expires_at.map(|_| backup_record(now))),
            BarrierName::GcWorker => {
                assert_eq!(expires_at, Some(NEVER), "the txn safe point must not expire");
                return Ok(self.raise_txn_safe_point(blockers, safe_point).1);
            }
            _ => {}
        }

        let stored = self.safe_points.service(id);
        let service = Bytes::copy_from_slice(id);
        let Some(expires_at) = expires_at else {
            return Ok(stored.map(|_| Record::ServiceSafePointRemoved { service }));
        };
        if safe_point < self.safe_points.lowest_for(id, blockers.now_seconds).safe_point {
            return Ok(None);
        }
        if stored.is_none() && self.safe_points.is_full() {
            return Err(Error::Busy { reason: "too many service safe points" });
        }

        let has_changed = stored != Some(ServiceEntry { safe_point, expires_at });
        Ok(has_changed.then_some(Record::ServiceSafePointPut { service, safe_point, expires_at }))
    }

    /// Raises the GC safe point to the value that a store reported. That store may already have
    /// deleted older versions, so clients must not read below this safe point.
    pub(crate) fn recover_safe_point(&self, safe_point: TimeStamp) -> Vec<Record> {
        if safe_point <= self.safe_points.gc() {
            return Vec::new();
        }

        let mut records = vec![Record::GcSafePoint(safe_point)];
        let service = BarrierName::GcWorker.to_bytes();
        let entry = self.safe_points.service(&service);
        if entry.is_none_or(|entry| entry.safe_point < safe_point) {
            records.push(Record::ServiceSafePointPut { service, safe_point, expires_at: NEVER });
        }
        records
    }

    /// Advances the txn safe point towards `target`, never moving it backwards. If a barrier keeps
    /// the safe point from reaching `target`, returns that barrier.
    fn raise_txn_safe_point(
        &self,
        blockers: Blockers<'_>,
        target: TimeStamp,
    ) -> (Option<ServiceSafePoint>, Option<Record>) {
        let blocker = self.find_blocker(blockers, None, target);
        let allowed = blocker.as_ref().map_or(target, |barrier| barrier.safe_point);
        let safe_point = allowed.max(self.safe_points.txn(blockers.now_seconds));
        let service = BarrierName::GcWorker.to_bytes();
        let entry = ServiceEntry { safe_point, expires_at: NEVER };
        let has_changed = self.safe_points.service(&service) != Some(entry);
        let record = Record::ServiceSafePointPut { service, safe_point, expires_at: NEVER };
        (blocker, has_changed.then_some(record))
    }

    /// Returns the lowest barrier or open TiDB transaction of a keyspace with its own safe points,
    /// or of the cluster, if it is below `target`.
    fn find_blocker(
        &self,
        blockers: Blockers<'_>,
        keyspace: Option<u32>,
        target: TimeStamp,
    ) -> Option<ServiceSafePoint> {
        let barriers = self.safe_points.barriers(blockers.now_seconds);
        let barriers = barriers
            .filter(|barrier| self.safe_points.scope_of(&barrier.service).includes(keyspace))
            .chain(time_step_barrier(blockers.settings, target))
            .chain(self.tidb_transactions(blockers.etcd).remove(&keyspace).unwrap_or_default());
        barriers.min_by_key(|barrier| barrier.safe_point).filter(|low| low.safe_point < target)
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
pub(crate) fn check_barrier_id(id: &[u8]) -> Result<()> {
    let name = BarrierName::parse(id);
    if matches!(name, BarrierName::GcWorker | BarrierName::LastBackup) {
        return Err(Error::invalid(format!("GC barrier id {name} is reserved")));
    }
    Ok(())
}

pub(crate) fn check_service_id(service: &[u8]) -> Result<()> {
    if service.is_empty() || service.len() > SERVICE_ID_BYTES_MAX {
        return Err(Error::invalid(format!(
            "invalid service id: must be 1 to {SERVICE_ID_BYTES_MAX} bytes long"
        )));
    }
    Ok(())
}

/// Returns when a service safe point expires, or `None` if its TTL asks for its removal.
pub(crate) fn service_expiry(
    service: &[u8],
    ttl_seconds: i64,
    now_seconds: u64,
) -> Result<Option<u64>> {
    let name = BarrierName::parse(service);
    let ttl = u64::try_from(ttl_seconds).unwrap_or(0);
    let expires_at = now_seconds.saturating_add(ttl).min(NEVER);
    if name == BarrierName::GcWorker && expires_at < NEVER {
        return Err(Error::invalid(
            "the service safe point of gc_worker cannot expire or be removed",
        ));
    }
    Ok((ttl > 0).then_some(expires_at))
}
