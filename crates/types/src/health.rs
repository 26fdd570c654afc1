//! The health that a store reports to the scheduler in each store heartbeat.

use std::time::Duration;

use crate::{RegionId, StoreId};

/// A disk counts as hung once an fsync has been in flight for this long. The engine and the applier
/// count as stalled after the same time. A busy cloud disk can take a second or two.
pub const STALL_THRESHOLD: Duration = Duration::from_secs(5);

/// Which writes a store's free disk space allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DiskLevel {
    /// The store accepts all writes.
    #[default]
    Sufficient,
    /// The store accepts only deletions, locks, commits and rollbacks.
    Low,
    /// The store accepts no writes.
    Full,
}

/// A store's view of its own health. The default value describes a healthy store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthReport {
    /// Which writes the free disk space allows.
    pub disk: DiskLevel,
    /// The median fsync latency of the last ten seconds, or the age of a hung fsync. Zero if the
    /// store has no disk.
    pub disk_latency: Duration,
    /// The age of the oldest fsync in flight.
    pub fsync_age: Duration,
    /// How long the engine has been delaying or blocking writes.
    pub engine_stall: Duration,
    /// How long the applier has made no progress on pending entries.
    pub apply_stall: Duration,
    /// Up to 256 of the regions whose replica on this store is corrupt.
    pub corrupt_regions: Vec<RegionId>,
    /// The number of corrupt replicas.
    pub corrupt_count: u64,
    /// The number of corrupt replicas that were rebuilt since the store started.
    pub rebuilt_replicas: u64,
    /// The stores that share a region with this store and do not respond to it.
    pub unreachable_stores: Vec<StoreId>,
    /// The size of the Raft log.
    pub log_bytes: u64,
    /// The size of the committed entries that are not applied yet.
    pub apply_backlog_bytes: u64,
    /// Whether the store rejects new entries until it has worked off its backlog.
    pub is_backlogged: bool,
    /// Whether the store reaches the scheduler leader only through another scheduler member.
    pub is_forwarded: bool,
    /// The size of the files that do not have the newest encryption key yet, or `None` if the store
    /// is not encrypted.
    pub stale_key_bytes: Option<u64>,
    /// The fingerprint of the master key that the data directory needs. Empty if the store is not
    /// encrypted, or runs a release that does not report it.
    pub master_key: String,
    /// The fingerprints in the store's key files, newest first. Empty if a file is unreadable.
    pub listed_keys: Vec<String>,
}

impl HealthReport {
    /// Returns true if an fsync has been in flight for [`STALL_THRESHOLD`].
    pub fn is_disk_hung(&self) -> bool {
        self.fsync_age >= STALL_THRESHOLD
    }

    /// Returns true if the engine or the applier has been stalled for [`STALL_THRESHOLD`].
    pub fn is_stalled(&self) -> bool {
        self.engine_stall.max(self.apply_stall) >= STALL_THRESHOLD
    }
}
