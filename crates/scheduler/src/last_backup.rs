//! Tracks when the last backup completed, for the alert that fires when backups stop.
//!
//! A backup reports its completion by updating the service safe point [`LAST_BACKUP`]. The
//! scheduler stores the time of the report as a service safe point that has already expired, and
//! never purges this entry. The entry is therefore replicated and durable, but does not block GC.
//!
//! A scheduler member that runs an older version can decode the record. That member ignores the
//! entry while it is a follower, and purges the entry after becoming the leader.

use types::{Bytes, TimeStamp};

use crate::{Now, Record, Scheduler};

/// The reserved service ID that `client::TxnClient::report_backup` uses to report a completed
/// backup.
pub(crate) const LAST_BACKUP: &[u8] = b"tinykv-last-backup";

impl Scheduler {
    /// Returns when the last backup completed, in milliseconds since the Unix epoch, or `None` if
    /// no backup was reported.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.safe_points.services.get(LAST_BACKUP).map(|entry| entry.safe_point.physical_ms())
    }

    pub(crate) fn record_backup(&mut self, now: Now) {
        let service = Bytes::from_static(LAST_BACKUP);
        let safe_point = TimeStamp::compose(now.wall_ms, 0);
        self.commit(Record::ServiceSafePointPut { service, safe_point, expires_at: 0 });
    }
}
