//! Raftstore configuration.

use std::{num::NonZeroU32, time::Duration};

use raft::{Config, ReadMode};
use types::{StoreId, limits};

use crate::{split_check::SplitLimits, traffic::LoadLimits};

/// The duration of a store's tick. It is not a setting, because stores compare tick counts with
/// each other, and because fault timers must not stretch with the election timeout.
pub const TICK: Duration = Duration::from_millis(100);

/// Converts one of the thresholds in [`types::health`].
pub(crate) const fn whole_ticks(threshold: Duration) -> u64 {
    (threshold.as_millis() / TICK.as_millis()) as u64
}

/// The shortest election timeout that outlasts one late heartbeat.
const ELECTION_TICKS_MIN: u32 = 3;

/// The longest election timeout, one hour. A hibernated peer keeps the age of its promise in 16 bits.
const ELECTION_TICKS_MAX: u32 = 36_000;

/// The longest heartbeat interval. Heartbeats also show that a store is reachable, so two of them
/// must fit into [`StoreConfig::store_timeout_ticks`].
const HEARTBEAT_TICKS_MAX: u32 = 4;

/// The configuration of a store and all of its peers.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The ID of this store.
    pub store_id: StoreId,
    /// The Raft configuration for all peers. Each peer overrides the node ID and the applied index.
    pub core: Config,
    /// The interval between Raft log GC checks, in ticks. This is also how long a log truncation
    /// waits for the engine to flush by itself, before it forces an engine sync.
    pub log_gc_ticks: u32,
    /// The number of applied entries in a region's log at which the leader proposes a log
    /// compaction.
    pub log_gc_entries: u64,
    /// The log size in bytes above which the leader proposes a log compaction. This is also the
    /// maximum log size that compaction retains for a lagging follower.
    pub log_gc_bytes: u64,
    /// The number of applied entries that log compaction retains for a lagging follower.
    pub log_gc_retain_entries: u64,
    /// While all logs together have fewer entries than this, a region exceeds the two limits above
    /// for an absent follower, up to its own size. Each entry takes memory in the log's index.
    pub log_entries_max: u64,
    /// The limit on the entries of all regions in the Raft log, in bytes. It is at least eight log
    /// segments. The store keeps at most half of this amount for absent or lagging members.
    pub log_bytes_max: u64,
    /// The size of the newest log segments that the store keeps for change feeds, in bytes.
    pub log_hold_bytes: u64,
    /// The number of ticks after the last poll of a change feed for which the store keeps them.
    pub log_hold_ticks: u64,
    /// The limit on the entries that wait in memory for the applier, in bytes. Twice this amount
    /// may wait for a log fsync.
    pub apply_bytes_max: usize,
    /// The size from which a write counts as large, in bytes. Large writes take turns while other
    /// regions receive small writes.
    pub large_write_bytes: usize,
    /// The maximum time for which a write waits to share its fsync with concurrent writes.
    pub group_commit_delay_max: Duration,
    /// The number of ticks with few writes after which the store counts as idle. An idle store
    /// frees all of its Raft log except the open segment.
    pub log_idle_ticks: u64,
    /// The maximum payload bytes that an idle store appends to its log within `log_idle_ticks`.
    pub log_idle_bytes: u64,
    /// The interval, in ticks, at which a leader sends a region heartbeat to the scheduler if the
    /// region has not changed.
    pub report_ticks: u32,
    /// The number of ticks without a response after which the leader reports a peer as down.
    pub down_ticks: u64,
    /// The interval between split checks, in ticks. 0 disables automatic splits.
    pub split_check_ticks: u32,
    /// The maximum interval at which changed regions are queued for a measurement, in ticks. It
    /// also applies if automatic splits are disabled.
    pub measure_ticks: u32,
    /// The average number of bytes per tick that the store may scan to measure regions urgently.
    /// Other scans get an additional sixteenth of this budget.
    pub scan_bytes_per_tick: u64,
    /// The size and key count thresholds for splitting a region.
    pub split: SplitLimits,
    /// The load thresholds for splitting a region. They apply only if automatic splits are enabled.
    pub load_split: LoadLimits,
    /// The maximum number of concurrent split checks. Further checks are queued.
    pub split_checks_max: usize,
    /// The maximum number of ticks for which the source of a merge pauses its writes. If a store
    /// has not acknowledged the merge by then, the source declines it.
    pub merge_pause_ticks: u64,
    /// The maximum number of snapshots generated concurrently. Further requests are queued.
    pub snapshots_generating_max: usize,
    /// The maximum number of snapshots sent concurrently. One store receives at most half of them.
    /// The first snapshot to each store may exceed the limit. Further requests are queued.
    pub snapshots_sending_max: usize,
    /// The maximum number of snapshots installed concurrently. The store drops further snapshots,
    /// and the leader resends them.
    pub snapshots_receiving_max: usize,
    /// The backoff after snapshot generation fails, in ticks.
    pub snapshot_ticks: u64,
    /// The number of ticks without a leader after which a peer checks whether it has been removed
    /// from its region.
    pub stale_ticks: u32,
    /// The number of idle ticks after which a region hibernates. 0 disables hibernation.
    pub hibernate_ticks: u32,
    /// The interval between pings among stores that share a hibernated region, in ticks.
    pub ping_ticks: u64,
    /// The number of ticks without a message after which a store counts as unreachable. Hibernated
    /// followers wake when their leader's store is unreachable.
    pub store_timeout_ticks: u64,
    /// The number of ticks after which a hibernated follower wakes to check that its leader still
    /// exists.
    pub hibernate_recheck_ticks: u64,
    /// The maximum number of vote requests to buffer for peers that cannot handle them yet.
    pub early_votes_max: usize,
    /// The number of merged regions whose tombstones stay whole. Older ones are compacted to one bit each.
    pub tombstones_max: usize,
    /// The interval between resolved timestamp updates for regions led by this store, in ticks. 0
    /// disables the updates.
    pub resolve_ticks: u64,
    /// The interval between two probes, in ticks. The default of 0 disables the prober.
    pub probe_ticks: u64,
    /// The number of ticks after which an unfinished election, proposal or probe is reported.
    pub stall_ticks: u64,
    /// The maximum bytes of requests queued for the poll thread. Further requests fail with
    /// `ServerIsBusy`.
    pub inbox_request_bytes_max: usize,
    /// The maximum bytes of Raft messages queued for the poll thread. Further messages are dropped,
    /// and Raft resends them.
    pub inbox_message_bytes_max: usize,
    /// Whether the store lets other nodes witness the progress of its log (`store/rollback.rs`). This
    /// requires real fsyncs, because a power loss would otherwise look like a rollback.
    pub has_log_mark: bool,
}

/// The fields of [`StoreConfig`] that control automatic splits. They can change at run time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitConfig {
    /// See [`StoreConfig::split_check_ticks`].
    pub check_ticks: u32,
    /// See [`StoreConfig::split`].
    pub size: SplitLimits,
    /// See [`StoreConfig::load_split`].
    pub load: LoadLimits,
}

impl StoreConfig {
    /// Replaces the settings of automatic splits.
    pub fn set_splits(&mut self, splits: SplitConfig) {
        self.split_check_ticks = splits.check_ticks;
        self.split = splits.size;
        self.load_split = splits.load;
    }

    /// Sets the heartbeat interval and the election timeout, which are given as multiples of `unit`.
    pub fn set_timing(&mut self, unit: Duration, heartbeat: u32, election: u32) {
        let ticks = |units| StoreConfig::ticks(unit.saturating_mul(units));

        let election = ticks(election).clamp(ELECTION_TICKS_MIN, ELECTION_TICKS_MAX);

        self.core.election_ticks = election;
        self.core.heartbeat_ticks =
            ticks(heartbeat).clamp(1, HEARTBEAT_TICKS_MAX.min(election / 2));
        self.stale_ticks = 4 * election;
        if let ReadMode::Lease { ticks, .. } = &mut self.core.read_mode {
            *ticks = election - 1;
        }
    }

    /// Converts a duration to ticks, and rounds up.
    pub fn ticks(duration: Duration) -> u32 {
        u32::try_from(duration.as_nanos().div_ceil(TICK.as_nanos())).unwrap_or(u32::MAX)
    }

    /// Returns the default configuration.
    pub fn new(store_id: StoreId) -> StoreConfig {
        StoreConfig {
            store_id,
            core: Config {
                lazy_commit: true,
                slow_write_ticks: NonZeroU32::new(StoreConfig::ticks(
                    types::health::SLOW_RAFT_WRITE,
                )),
                ..Config::new(1)
            },
            log_gc_ticks: 30,
            log_gc_entries: 73_000,
            log_gc_bytes: 72 << 20,
            log_gc_retain_entries: 73_000,
            log_entries_max: 0,
            log_bytes_max: 4 << 30,
            log_hold_bytes: 256 << 20,
            log_hold_ticks: 3000,
            apply_bytes_max: 64 << 20,
            large_write_bytes: 128 << 10,
            group_commit_delay_max: Duration::from_millis(4),
            log_idle_ticks: 200,
            log_idle_bytes: 512 << 10,
            report_ticks: 600,
            down_ticks: 20,
            split_check_ticks: 100,
            measure_ticks: 100,
            // 16 MiB per second takes about 4% of a core with pairs of 100 bytes.
            scan_bytes_per_tick: (16 << 20) / 10,
            split: SplitLimits::default(),
            load_split: LoadLimits { requests_per_s: 3000, bytes_per_s: 30 << 20 },
            split_checks_max: 8,
            merge_pause_ticks: 10,
            snapshots_generating_max: 4,
            snapshots_sending_max: limits::SNAPSHOT_SENDS_MAX,
            snapshots_receiving_max: 4,
            snapshot_ticks: 100,
            stale_ticks: 32,
            hibernate_ticks: 24,
            ping_ticks: 2,
            store_timeout_ticks: 8,
            hibernate_recheck_ticks: 6000,
            early_votes_max: 256,
            tombstones_max: 1024,
            resolve_ticks: 10,
            probe_ticks: 0,
            stall_ticks: 100,
            inbox_request_bytes_max: limits::WRITE_BYTES_WAITING_MAX,
            inbox_message_bytes_max: limits::RAFT_BYTES_WAITING_MAX,
            has_log_mark: true,
        }
    }
}
