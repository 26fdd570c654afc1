//! Coverage requirements for the cluster simulation.

use crate::required::Required;

/// The coverage required of a CI-sized batch of seeds, and the additional coverage required of a
/// long run.
pub(super) const REQUIRED: &[Required] = &[
    Required { min_seeds: 150, probes: COMMON_PROBES, counts: COUNTS },
    Required { min_seeds: 3_000, probes: RARE_PROBES, counts: &[] },
];

/// Coverage probes that a batch of 100 seeds hits many times, named as in their `sometimes!` calls.
const COMMON_PROBES: &[&str] = &[
    "group: the leader is deposed",
    "group: a learner is promoted to voter",
    "group: a member installs a snapshot",
    "group: a checkpoint replaces the log",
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
    "store: follower has old log entries",
    "store: hibernated peer has old log entries",
    "store: follower retains old log entries for other members",
    "store: log truncation follows an engine flush",
    "store: log truncation forces an engine sync",
];

/// Coverage probes that a batch of 100 seeds may miss.
const RARE_PROBES: &[&str] = &[
    "store: peer destruction resumes after a crash",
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
    "answers_too_late",
    "clock_jumps",
    "clogs",
    "compactions",
    "contents_compared",
    "copies_refused",
    "crashes",
    "crash_loops",
    "deaths",
    "disk_stalls",
    "disks_of_schedulers_lost",
    "applier_stalls",
    "disks_lost",
    "freezes",
    "kills",
    "majorities_lost",
    "merges_applied",
    "merges_cancelled",
    "old_disks_put_back",
    "orders_of_the_scheduler",
    "partitions",
    "peers_destroyed",
    "power_cuts",
    "power_losses",
    "questions_passed_on",
    "reads_answered",
    "reads_by_followers",
    "scans",
    "snapshots_installed",
    "scheduler_crashes",
    "schedulers_deposed",
    "schedulers_replaced",
    "schedulers_sent_away",
    "splits_applied",
    "sync_errors",
    "txn_deadlocks",
    "txn_locks_resolved",
    "txn_looks_at_followers",
    "txn_looks_back",
    "txn_write_skews",
    "txns_aborted",
    "txns_committed",
    "txns_unknown",
    "writes_acknowledged",
    "writes_undetermined",
];
