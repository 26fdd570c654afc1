//! Scheduling configuration: concurrency limits, failure detection timeouts and balancing
//! tolerances.

use std::time::Duration;

/// Scheduling configuration. Names and defaults follow PD where it has an equivalent.
///
/// The caller supplies this at startup. Later changes are persisted as opaque strings in
/// [`Scheduler::settings`](crate::Scheduler::settings). The replica count is persisted separately,
/// in [`ClusterConfig::max_peer_count`](crate::ClusterConfig).
#[derive(Clone, Debug, PartialEq)]
pub struct ScheduleConfig {
    /// A store with no heartbeat for this long is considered down, and its peers are replaced.
    pub max_store_down_time: Duration,
    /// A store with no heartbeat for this long is considered disconnected. It receives no new peers
    /// or leaders, and its peers do not count towards a quorum. The default is two heartbeat
    /// intervals.
    pub store_disconnect_time: Duration,
    /// A region with no heartbeat for this long is not scheduled, since it has no leader or its
    /// leader is unreachable. The default is three heartbeat intervals.
    pub region_heartbeat_timeout: Duration,
    /// How long to wait for region heartbeats after startup before scheduling starts without them.
    pub prepare_timeout: Duration,
    /// The maximum number of concurrent balance-leader operators.
    pub leader_schedule_limit: usize,
    /// The maximum number of concurrent balance-region operators.
    pub region_schedule_limit: usize,
    /// The maximum number of concurrent replica repair operators.
    pub replica_schedule_limit: usize,
    /// The maximum number of peers being added to one store at a time.
    pub store_add_limit: usize,
    /// The maximum number of peers being removed from one store at a time.
    pub store_remove_limit: usize,
    /// A store that is sending this many snapshots, or receiving and applying this many, is
    /// excluded from changes that need another snapshot.
    pub max_snapshot_count: u32,
    /// A store with this many pending (lagging) peers receives no new peers.
    pub max_pending_peer_count: u64,
    /// The fraction of used disk space above which a store may be considered low on space and
    /// receives no new peers.
    pub low_space_ratio: f64,
    /// Leaders are moved only between stores whose leader counts differ by at least twice this
    /// value.
    pub leader_tolerance: u64,
    /// The conf change sequence used to move a peer to another store.
    pub change_style: ChangeStyle,
    /// The store label keys that define failure domains, from largest to smallest. If empty, the
    /// failure domain is derived from the store address.
    pub location_labels: Vec<String>,
    /// One of `location_labels`. Two replicas of a region are never placed in the same failure
    /// domain at this level, even if that leaves the region under-replicated.
    pub isolation_level: Option<String>,
}

/// The conf change sequence used to replace one voter of a region with another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChangeStyle {
    /// Adds the new peer as a learner. Once it has caught up, swaps it with the old voter using
    /// joint consensus, so the voter count always equals the configured replica count.
    #[default]
    Joint,
    /// Adds the new peer as a learner. Once it has caught up, promotes it and then removes the old
    /// voter, so the region briefly has one extra voter.
    OneByOne,
    /// Adds the new peer as a voter immediately, before it has any data. Intended for stores that
    /// do not support learners.
    Direct,
}

impl Default for ScheduleConfig {
    fn default() -> ScheduleConfig {
        ScheduleConfig {
            max_store_down_time: Duration::from_secs(30 * 60),
            store_disconnect_time: Duration::from_secs(20),
            region_heartbeat_timeout: Duration::from_secs(3 * 60),
            prepare_timeout: Duration::from_secs(5 * 60),
            leader_schedule_limit: 4,
            region_schedule_limit: 2048,
            replica_schedule_limit: 64,
            store_add_limit: 8,
            store_remove_limit: 8,
            max_snapshot_count: 4,
            max_pending_peer_count: 16,
            low_space_ratio: 0.8,
            leader_tolerance: 5,
            change_style: ChangeStyle::Joint,
            location_labels: Vec::new(),
            isolation_level: None,
        }
    }
}
