//! Tracks when the last backup completed, for the alert that fires when backups stop.
//!
//! A backup reports its completion by updating the service safe point `tinykv-last-backup`. The
//! scheduler stores the time of the report as a service safe point that has already expired, and
//! never purges this entry. The entry is therefore replicated and durable, but does not block GC.
//!
//! A continuous backup keeps its GC barrier at its last checkpoint. When that barrier expires, it
//! is stored in the same way until an operator removes it, so that the alert keeps firing.

use types::{TimeStamp, barrier::BarrierName};

use super::Gc;
use crate::{Now, Record};

impl Gc {
    /// Returns when the last backup completed, in milliseconds since the Unix epoch, or `None` if
    /// no backup was reported.
    pub(crate) fn last_backup_ms(&self) -> Option<u64> {
        let entry = self.safe_points.service(&BarrierName::LastBackup.to_bytes())?;
        Some(entry.safe_point.physical_ms())
    }
}

/// Returns the record of a backup that has just completed.
pub(super) fn backup_record(now: Now) -> Record {
    let service = BarrierName::LastBackup.to_bytes();
    let safe_point = TimeStamp::compose(now.wall_ms, 0);
    Record::ServiceSafePointPut { service, safe_point, expires_at: 0 }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use types::{ApiMode, Bytes, ClusterId, StoreId};

    use super::*;
    use crate::{Scheduler, Store};

    #[test]
    fn checkpoint_of_a_dead_backup_outlives_its_barrier() {
        let at = |seconds| Now { monotonic: Duration::from_secs(seconds), wall_ms: 1_000_000 };
        let id = Bytes::from_static(b"tinykv-backup-follow-1");
        let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
        let store = Store { id: StoreId(1), address: "host:1".to_owned(), ..Store::default() };
        let _ = scheduler.bootstrap(store, Vec::new(), ApiMode::V1).unwrap();
        let _ = scheduler.put_gc_barrier(at(0), &id, 60, TimeStamp(5)).unwrap();

        let advance = scheduler.advance_txn_safe_point(at(100), TimeStamp(9)).unwrap();
        assert_eq!(advance.value.new, TimeStamp(9));

        // The restart sets the clock back, which must not revive the barrier.
        let mut scheduler = Scheduler::recover(scheduler.snapshot(), scheduler.position()).unwrap();
        scheduler.expire_service_safe_points(at(0));
        assert_eq!(scheduler.take_outbox(), []);
        assert_eq!(scheduler.gc_state(at(0)).unwrap().value.barriers, []);
        assert!(scheduler.backup_checkpoints().eq([(&id, TimeStamp(5))]));

        let _ = scheduler.remove_gc_barrier(at(0), &id).unwrap();
        assert_eq!(scheduler.backup_checkpoints().count(), 0);
    }
}
