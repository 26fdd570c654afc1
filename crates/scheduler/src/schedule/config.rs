//! Scheduling configuration: concurrency limits, failure detection timeouts and balancing
//! tolerances.

use std::time::Duration;

/// Scheduling configuration. Names and defaults follow PD's wherever PD has an equivalent setting.
///
/// The caller supplies the configuration at startup. Later changes are persisted as opaque strings
/// in [`Scheduler::settings`](crate::Scheduler::settings). The replica count is persisted
/// separately, in [`ClusterConfig::max_peer_count`](crate::ClusterConfig).
#[derive(Clone, Debug, PartialEq)]
pub struct ScheduleConfig {
    /// A store with no heartbeat for this long is considered down, and its peers are replaced.
    pub max_store_down_time: Duration,
    /// A store with no heartbeat for this long is considered disconnected. It receives no new peers
    /// or leaders, and its peers do not count towards a quorum. The default is two heartbeat
    /// intervals.
    pub store_disconnect_time: Duration,
    /// A region with no heartbeat for this long is assumed to have no reachable leader, and is not
    /// scheduled. The default is three heartbeat intervals.
    pub region_heartbeat_timeout: Duration,
    /// How long to wait for region heartbeats after startup. Scheduling starts after this time even
    /// if many regions have not sent a heartbeat.
    pub prepare_timeout: Duration,
    /// The maximum number of concurrent balance-leader operators.
    pub leader_schedule_limit: usize,
    /// The maximum number of concurrent balance-region operators.
    pub region_schedule_limit: usize,
    /// The maximum number of concurrent replica repair operators.
    pub replica_schedule_limit: usize,
    /// The maximum number of concurrent merges. 0 disables automatic merges.
    pub merge_schedule_limit: usize,
    /// The maximum number of concurrent hot-region operators per store. 0 disables hot-region
    /// balancing.
    pub hot_region_schedule_limit: usize,
    /// A region of at most this many bytes is merged into a neighbour. 0 disables automatic merges.
    pub max_merge_region_size: u64,
    /// A region with more keys than this is not merged into a neighbour. As in PD, 0 means 10,000
    /// keys per MiB of `max_merge_region_size`.
    pub max_merge_region_keys: u64,
    /// How long a region is not merged after it was split, or after the scheduler started.
    pub split_merge_interval: Duration,
    /// The split thresholds of stores that have not reported their own.
    pub split_thresholds: SplitThresholds,
    /// The maximum number of peers being added to one store at a time.
    pub store_add_limit: usize,
    /// The maximum number of peers being removed from one store at a time.
    pub store_remove_limit: usize,
    /// The limit on the concurrent snapshots of a store that is not tinykv's. It applies separately
    /// to outgoing snapshots and to incoming ones (being received or applied). A store at the limit
    /// is excluded from changes that need another snapshot.
    pub max_snapshot_count: u32,
    /// A store with this many pending (lagging) peers receives no new peers.
    pub max_pending_peer_count: u64,
    /// The fraction of used disk space at which a store is considered low on space, unless it still
    /// has [`LOW_SPACE_BYTES`](types::limits::LOW_SPACE_BYTES) free. A store that is low on space
    /// receives no new peers. At half of that free space, its peers move to other stores.
    pub low_space_ratio: f64,
    /// Leaders are moved only between stores whose leader counts differ by at least twice this
    /// value.
    pub leader_tolerance: u64,
    /// Whether slow, stalled and cut-off stores are evicted automatically. Only an evicted store
    /// loses its replicas for a slow disk.
    pub enable_evict_slow_store: bool,
    /// How long heartbeats must show a symptom before a store counts as sick. This should exceed
    /// the heartbeat interval and the eight seconds over which stores measure round trips, so that a
    /// symptom of all stores is not taken for that of the first.
    pub sick_store_time: Duration,
    /// How long an evicted store must report a slow disk before its replicas move. A lapse that
    /// is shorter than its probation does not restart this time. Moves load the other stores, so
    /// this outlasts a disk snapshot or a short throttling.
    pub slow_store_drain_time: Duration,
    /// How long a store must be well before its first automatic eviction ends.
    pub eviction_probation: Duration,
    /// The conf change sequence used to move a peer to another store.
    pub change_style: ChangeStyle,
    /// The store label keys that define failure domains, from largest to smallest. If empty, the
    /// failure domain is derived from the store address.
    pub location_labels: Vec<String>,
    /// The location label at which replicas must be isolated. It must be one of `location_labels`.
    /// Two replicas of a region are never placed in the same failure domain at this level, even if
    /// the region stays under-replicated as a result.
    pub isolation_level: Option<String>,
}

impl ScheduleConfig {
    /// Returns the maximum number of keys in a region that is merged into a neighbour.
    pub(crate) fn merge_keys_max(&self) -> u64 {
        match self.max_merge_region_keys {
            0 => self.max_merge_region_size.div_ceil(1 << 20).saturating_mul(10_000),
            keys => keys,
        }
    }
}

/// The settings by which a store splits regions. Automatic merges stay below them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitThresholds {
    /// The target size in bytes of the regions that a split produces.
    pub size: u64,
    /// The target number of keys in the regions that a split produces.
    pub keys: u64,
    /// The requests per second at which a region is split, or 0 for no limit.
    pub queries_per_second: u64,
    /// The bytes per second at which a region is split, or 0 for no limit.
    pub bytes_per_second: u64,
}

impl Default for SplitThresholds {
    fn default() -> SplitThresholds {
        SplitThresholds {
            size: 96 << 20,
            keys: 960_000,
            queries_per_second: 3000,
            bytes_per_second: 30 << 20,
        }
    }
}

/// The conf change sequence used to replace one voter of a region with another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChangeStyle {
    /// Adds the new peer as a learner. Once the learner has caught up, it is swapped with the old
    /// voter using joint consensus, so the voter count always equals the configured replica count.
    #[default]
    Joint,
    /// Adds the new peer as a learner. Once the learner has caught up, it is promoted and then the
    /// old voter is removed, so the region briefly has one extra voter.
    OneByOne,
    /// Adds the new peer as a voter immediately, before it has any data. Intended for stores that
    /// do not support learners.
    Direct,
}

impl Default for ScheduleConfig {
    fn default() -> ScheduleConfig {
        ScheduleConfig {
            max_store_down_time: Duration::from_secs(30 * 60),
            store_disconnect_time: types::health::DISCONNECT_TIME,
            region_heartbeat_timeout: Duration::from_secs(3 * 60),
            prepare_timeout: Duration::from_secs(5 * 60),
            leader_schedule_limit: 4,
            region_schedule_limit: 2048,
            replica_schedule_limit: 64,
            merge_schedule_limit: 8,
            hot_region_schedule_limit: 4,
            max_merge_region_size: 20 << 20,
            max_merge_region_keys: 200_000,
            split_merge_interval: Duration::from_secs(60 * 60),
            split_thresholds: SplitThresholds::default(),
            store_add_limit: 8,
            store_remove_limit: 8,
            max_snapshot_count: 4,
            max_pending_peer_count: 16,
            low_space_ratio: 0.8,
            leader_tolerance: 5,
            enable_evict_slow_store: true,
            sick_store_time: Duration::from_secs(15),
            slow_store_drain_time: Duration::from_secs(10 * 60),
            eviction_probation: Duration::from_secs(30),
            change_style: ChangeStyle::Joint,
            location_labels: Vec::new(),
            isolation_level: None,
        }
    }
}
