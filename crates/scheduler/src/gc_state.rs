//! GC state: from when on transactions may read, from when on versions stay, and what holds both back.
//!
//! Who collects garbage moves the *txn safe point* first, as far as barriers let him. Then he ends the transactions below it
//! that were left behind, and has the *GC safe point* follow. *Barriers* are the wishes of services, as `safe_point.rs` has
//! them. The txn safe point is the wish of the service `gc_worker`, under which name older clients move it. No wish below it
//! is taken, so that it is the smallest one.

use types::{Bytes, TimeStamp};

use crate::{
    Answer, Error, Now, Record, Result, Scheduler, ServiceSafePoint,
    last_backup::LAST_BACKUP,
    safe_point::{GC_WORKER, NEVER, Wish},
};

/// How far garbage collection is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcState {
    /// Transactions that began before it may not read any more.
    pub txn_safe_point: TimeStamp,
    /// Versions that no read at or after it needs may go.
    pub gc_safe_point: TimeStamp,
    /// What holds both back.
    pub barriers: Vec<ServiceSafePoint>,
}

/// What came of moving a safe point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advanced {
    /// Where it was.
    pub old: TimeStamp,
    /// Where it is.
    pub new: TimeStamp,
    /// The barrier that keeps it from where it should be.
    pub blocker: Option<ServiceSafePoint>,
}

impl Scheduler {
    /// Both safe points and all barriers.
    ///
    /// # Errors
    /// `NotBootstrapped`.
    pub fn gc_state(&mut self, now: Now) -> Result<Answer<GcState>> {
        self.cluster.check_bootstrapped()?;
        let seconds = self.seconds_for_wishes(now);
        let value = GcState {
            txn_safe_point: self.safe_points.txn(seconds),
            gc_safe_point: self.safe_points.gc,
            barriers: self.safe_points.barriers(seconds).collect(),
        };
        Ok(Answer { value, after: self.rests_on.safe_points })
    }

    /// Moves the txn safe point up to `target`, or as far as barriers let it.
    ///
    /// # Errors
    /// `NotBootstrapped`; `Invalid` if it would go back.
    pub fn advance_txn_safe_point(
        &mut self,
        now: Now,
        target: TimeStamp,
    ) -> Result<Answer<Advanced>> {
        self.cluster.check_bootstrapped()?;
        let seconds = self.expire_wishes(now);
        let old = self.safe_points.txn(seconds);
        if target < old {
            return Err(Error::invalid(format!(
                "the txn safe point is {old} and can't go back to {target}"
            )));
        }
        let blocker = self.raise_txn_safe_point(seconds, target);
        let value = Advanced { old, new: self.safe_points.txn(seconds), blocker };
        Ok(Answer { value, after: self.rests_on.safe_points })
    }

    /// Moves the GC safe point to `target`, which the txn safe point has reached already.
    ///
    /// # Errors
    /// `NotBootstrapped`; `Invalid` if it has not, or the GC safe point would go back.
    pub fn advance_gc_safe_point(
        &mut self,
        now: Now,
        target: TimeStamp,
    ) -> Result<Answer<Advanced>> {
        self.cluster.check_bootstrapped()?;
        let seconds = self.seconds_for_wishes(now);
        let (old, txn) = (self.safe_points.gc, self.safe_points.txn(seconds));
        if target < old || txn < target {
            return Err(Error::invalid(format!(
                "the GC safe point is {old}, the txn safe point {txn}: {target} is not between them"
            )));
        }
        if old < target {
            self.commit(Record::GcSafePoint(target));
        }
        let value = Advanced { old, new: target, blocker: None };
        Ok(Answer { value, after: self.rests_on.safe_points })
    }

    /// Moves the GC safe point up to `wanted`, or as far as barriers let it; a smaller one changes nothing. Answers where it
    /// is. For clients that know of no txn safe point.
    ///
    /// # Errors
    /// `NotBootstrapped`.
    pub fn update_gc_safe_point(
        &mut self,
        now: Now,
        wanted: TimeStamp,
    ) -> Result<Answer<TimeStamp>> {
        self.cluster.check_bootstrapped()?;
        let seconds = self.seconds_for_wishes(now);
        let barriers = self.safe_points.barriers(seconds).map(|barrier| barrier.safe_point);
        let allowed = barriers.fold(wanted, TimeStamp::min);
        if self.safe_points.gc < allowed {
            self.commit(Record::GcSafePoint(allowed));
        }
        self.gc_safe_point()
    }

    /// Puts up a barrier at `at` for `ttl_seconds`, or moves one. Answers it.
    ///
    /// # Errors
    /// Those of a service's wish; `Invalid` also if the txn safe point has passed `at`, and without a time to live.
    pub fn put_gc_barrier(
        &mut self,
        now: Now,
        id: &[u8],
        ttl_seconds: i64,
        at: TimeStamp,
    ) -> Result<Answer<ServiceSafePoint>> {
        check_barrier_id(id)?;
        if ttl_seconds <= 0 {
            return Err(Error::invalid("a barrier needs a time to live of a second or more"));
        }
        let smallest = self.update_service_safe_point(now, id, ttl_seconds, at)?;
        let txn = smallest.value.safe_point;
        if at < txn {
            return Err(Error::invalid(format!(
                "a barrier at {at} comes too late: the txn safe point is {txn}"
            )));
        }
        let value = ServiceSafePoint { service: id.to_vec().into(), safe_point: at, ttl_seconds };
        Ok(Answer { value, after: smallest.after })
    }

    /// Takes a barrier away. Answers what it was; `None`: there is none of that name.
    ///
    /// # Errors
    /// Those of a service's wish.
    pub fn remove_gc_barrier(
        &mut self,
        now: Now,
        id: &[u8],
    ) -> Result<Answer<Option<ServiceSafePoint>>> {
        check_barrier_id(id)?;
        let seconds = self.seconds_for_wishes(now);
        let removed = self.safe_points.barriers(seconds).find(|barrier| barrier.service == id);
        let after = self.update_service_safe_point(now, id, 0, TimeStamp::ZERO)?.after;
        Ok(Answer { value: removed, after })
    }

    /// Moves the txn safe point up to `target`, or to the barrier that is returned. It never goes back.
    pub(crate) fn raise_txn_safe_point(
        &mut self,
        seconds: u64,
        target: TimeStamp,
    ) -> Option<ServiceSafePoint> {
        let smallest = self.safe_points.barriers(seconds).min_by_key(|barrier| barrier.safe_point);
        let blocker = smallest.filter(|barrier| barrier.safe_point < target);
        let allowed = blocker.as_ref().map_or(target, |barrier| barrier.safe_point);
        let safe_point = allowed.max(self.safe_points.txn(seconds));
        let service = Bytes::from_static(GC_WORKER);
        let wish = Wish { safe_point, expires_at: NEVER };
        if self.safe_points.services.get(&service) != Some(&wish) {
            self.commit(Record::ServiceSafePointPut { service, safe_point, expires_at: NEVER });
        }
        blocker
    }

    /// Forgets the wishes that have expired, for good: a clock that goes back does not bring them back. Returns the second
    /// that it is.
    pub(crate) fn expire_wishes(&mut self, now: Now) -> u64 {
        let seconds = self.seconds_for_wishes(now);
        for service in self.safe_points.expired(seconds) {
            self.commit(Record::ServiceSafePointRemoved { service });
        }
        seconds
    }
}

/// `gc_worker` is the txn safe point and no barrier.
fn check_barrier_id(id: &[u8]) -> Result<()> {
    if id == LAST_BACKUP {
        return Err(Error::invalid("the barrier name tinykv-last-backup is reserved"));
    }
    match id == GC_WORKER {
        true => Err(Error::invalid("no barrier may have the name gc_worker: it is reserved")),
        false => Ok(()),
    }
}
