//! Coverage requirements for the cluster simulation.

use crate::required::Required;

/// The coverage required of a CI-sized batch of seeds, and the additional coverage required of a
/// long run.
pub(super) const REQUIRED: &[Required] = &[COMMON, RARE, LSM];

/// The coverage required if no seed uses the on-disk engine.
pub(super) const REQUIRED_WITHOUT_LSM: &[Required] = &[COMMON, RARE];

/// The coverage required if all seeds run in liveness mode.
pub(super) const REQUIRED_OF_LIVENESS: &[Required] = &[Required {
    min_seeds: 150,
    probes: &[],
    counts: &[
        "corruptions",
        "evictions",
        "liveness_rounds",
        "outages_reported",
        "replicas_rebuilt",
        "saturations",
        "sick_stores",
    ],
}];

/// The coverage required of the simulation with change feeds.
pub(super) const REQUIRED_OF_FEEDS: &[Required] = &[Required {
    min_seeds: 150,
    probes: &[
        "feed: a check advances a cursor",
        "feed: a check gets a resolved-timestamp round",
        "feed: a digest shows that history was rewritten",
        "feed: a reset spares intact pages",
        "feed: a cursor is divided after a split",
        "feed: a poll reads the log of an earlier region",
        "feed: a scan skips an unchanged segment",
        "feed: a wait wakes",
        "feed: a write races with a summary",
        "feed: one transaction exceeds a page",
        "feed: page is read from the log",
        "feed: the versions of one key exceed a page",
        "locks: leader flushes its locks",
    ],
    counts: &[
        "compactions",
        "feed_checkpoints",
        "feed_lock_resolutions",
        "feed_overtaken_by_gc",
        "feed_pauses",
        "feed_range_deletions",
        "feed_raw_changes",
        "feed_raw_resets",
        "feed_restarts",
        "feed_txn_changes",
        "feed_txn_resets",
        "merges_applied",
        "snapshots_installed",
        "splits_applied",
        "txn_flashbacks",
        "txn_ingests",
        "txn_pipelined_commits",
    ],
}];

/// The coverage required of the simulation with serializable transactions. The workloads must show
/// their anomalies under snapshot isolation.
pub(super) const REQUIRED_OF_SERIALIZABLE: &[Required] = &[Required {
    min_seeds: 150,
    probes: &[],
    counts: &[
        "merges_applied",
        "snapshots_installed",
        "splits_applied",
        "txn_overbookings",
        "txn_pipelined_commits",
        "txn_serializable_commits",
        "txn_validation_failures",
        "txn_write_skews",
        "txns_unknown",
    ],
}];

/// The coverage required of the simulation with expiring keys.
pub(super) const REQUIRED_OF_EXPIRY: &[Required] = &[Required {
    min_seeds: 150,
    probes: &[
        "feed: a cursor scans for its deadlines",
        "feed: a deadline is evicted",
        "feed: a poll looks up a due key",
    ],
    counts: &[
        "merges_applied",
        "snapshots_installed",
        "splits_applied",
        "txn_adds",
        "txn_deadline_failures",
        "txn_expired_versions_collected",
        "txn_flashbacks",
        "txn_latest_reads_repeated",
        "txn_stale_reads",
        "txn_ttl_commits",
        "txns_unknown",
        "wrong_clocks",
    ],
}];

const COMMON: Required = Required { min_seeds: 150, probes: COMMON_PROBES, counts: COUNTS };
const RARE: Required = Required { min_seeds: 3_000, probes: RARE_PROBES, counts: &[] };
const LSM: Required = Required { min_seeds: 150, probes: LSM_PROBES, counts: LSM_COUNTS };

/// Coverage probes of the on-disk engine.
const LSM_PROBES: &[&str] = &[
    "engine commits a compaction after a concurrent change",
    "engine delays a flush for compactions",
    "engine deletes an orphaned SST",
    "engine writes a manifest checkpoint",
];

/// Counters of the on-disk engine that must be non-zero.
const LSM_COUNTS: &[&str] = &[
    "engine_compactions_interrupted",
    "engine_deletions_interrupted",
    "engine_flushes_interrupted",
    "engine_recoveries_interrupted",
];

/// Coverage probes that a batch of 100 seeds hits many times, named as in their `sometimes!` calls.
const COMMON_PROBES: &[&str] = &[
    "group: the leader is deposed",
    "group: a learner is promoted to voter",
    "group: a member installs a snapshot",
    "group: a checkpoint replaces the log",
    "locks: leader flushes its locks",
    "locks: lock exceeds a memory limit",
    "locks: prewrite amends a lost lock",
    "raft: reset node is repaired",
    "store: peer that is missing from a lost log is reset",
    "store: scheduler proves a rollback",
    "store: running store resets its peers",
    "store: fetches uncached entries",
    "store: applier defers entries that need the disk",
    "storage: read moves to a disk thread",
    "store: read checks a pledged lease",
    "store: another store has a shorter election timeout",
    "store: promise of the previous process expires",
    "store: pledge is forgotten after a lost ping",
    "store: message to a tombstoned peer is rejected",
    "store: leaderless peer checks whether it is stale",
    "store: peer learns of its removal from another peer",
    "store: uninitialized peer is destroyed",
    "store: read is rejected because its region was split",
    "store: empty region is created for a lost range",
    "store: force leader recovers a region without a quorum",
    "store: write is rejected at apply time",
    "store: write is undetermined because its peer was stopped",
    "store: early vote request is buffered",
    "store: buffered vote request is delivered to a split child",
    "store: lease is suspended because followers may have applied more",
    "store: leader has old log entries",
    "store: leader protects the last intact replica",
    "store: follower has old log entries",
    "store: hibernated peer has old log entries",
    "store: follower retains old log entries for other members",
    "store: log truncation follows an engine flush",
    "store: log truncation forces an engine sync",
    "store: source declines a merge",
    "store: merge is cancelled",
];

/// Coverage probes that a batch of 100 seeds may miss.
const RARE_PROBES: &[&str] = &[
    "locks: flush overtakes a write",
    "storage: split divides a flashback fence",
    "store: entry is rejected because its region is sealed",
    "store: peer destruction resumes after a crash",
    "store: peer of an absorbed region is destroyed",
    "store: snapshot of a merged region replaces the source",
    "store: unsafe recovery chooses a reset replica",
    "store: uninitialized peer expires",
    "store: read is rejected because its peer was destroyed",
    "store: snapshot arrives before the split that creates its region",
    "store: snapshot installation resumes after a crash",
    "store: snapshot is rejected because it overlaps another region",
    "store: snapshot is rejected because its range is still reserved",
    "store: split is replayed after a crash",
    "store: split replaces a peer created by a message",
    "store: write is undetermined because a snapshot covered its entry",
];

/// Counters that must be non-zero.
const COUNTS: &[&str] = &[
    "applier_stalls",
    "applies_deferred",
    "writes_held",
    "clock_jumps",
    "deadlines_checked",
    "future_reads",
    "wrong_clocks",
    "admission_backoffs",
    "admission_delayed_rollbacks",
    "admission_failures",
    "admission_resends",
    "admission_waits",
    "clogs",
    "compactions",
    "contents_compared",
    "corruptions",
    "crash_loops",
    "crashes",
    "disk_clones_rejected",
    "disk_rollbacks",
    "disk_stalls",
    "disks_lost",
    "disks_low_on_space",
    "follower_reads",
    "freezes",
    "invariant_checks",
    "key_rotations_completed",
    "kills",
    "long_outages",
    "merges_applied",
    "merges_cancelled",
    "merges_interrupted",
    "operator_steps_delivered",
    "partitions",
    "peers_destroyed",
    "power_cuts",
    "power_losses",
    "quorums_lost",
    "reads_completed",
    "recoveries_reported",
    "replicas_rebuilt",
    "scans",
    "scheduler_crashes",
    "scheduler_disks_lost",
    "scheduler_requests_forwarded",
    "schedulers_deposed",
    "schedulers_removed",
    "schedulers_replaced",
    "snapshots_installed",
    "splits_applied",
    "stale_responses_dropped",
    "sync_errors",
    "txn_backups",
    "txn_commits_at_safe_point",
    "txn_deadlocks",
    "txn_flashbacks",
    "txn_ingests",
    "txn_lock_cleanups",
    "txn_locks_resolved",
    "txn_pipelined_commits",
    "txn_regions_resolved",
    "txn_replica_reads",
    "txn_shared_locks",
    "txn_stale_reads",
    "txn_waits_for_several_holders",
    "txn_write_skews",
    "txns_aborted",
    "txns_committed",
    "txns_unknown",
    "writes_acknowledged",
    "writes_undetermined",
];
