//! Coverage requirements for a batch of seeds. A passing simulation says nothing about code paths
//! that it never reached.

/// Coverage that a sufficiently large batch of seeds must achieve.
#[derive(Clone, Copy, Debug)]
pub struct Required {
    /// The requirement applies only to batches with at least this many seeds.
    pub min_seeds: u64,
    /// Coverage probes that must be hit.
    pub probes: &'static [&'static str],
    /// Counters that must be non-zero.
    pub counts: &'static [&'static str],
}

/// Coverage probes that the Raft simulation must hit, named as in their `sometimes!` calls.
pub const REQUIRED: &[&str] = &[
    "raft: conflicting entries truncated",
    "raft: snapshot sent to follower",
    "raft: joint configuration entered",
    "raft: leader elected",
    "raft: leader steps down without active quorum",
    "raft: leader steps down on disk stall",
    "raft: proposal rejected by uncommitted size limit",
    "raft: read served from lease",
    "raft: pending read rejected on leadership loss",
    "raft: read rejected before first commit in term",
    "raft: removed leader steps down",
    "raft: snapshot replaces the log",
    "raft: snapshot only advances the commit index",
    "raft: leader transfer started",
    "raft: leader transfer timed out",
    "raft: vote rejected because candidate log is behind",
    "raft: vote request ignored while leader is active",
    "raft: in-flight write is truncated",
    "raft: append rejected",
    "raft: pipelined append rejected",
    "raft: stale rejection ignored",
    "raft: election lost",
    "raft: campaign blocked by unapplied conf change",
    "raft: in-flight snapshot timed out",
    "raft: multiple Readies in flight",
];

/// Counters that must be non-zero in the Raft simulation: one per fault kind, plus the effects that
/// the faults should cause.
pub const REQUIRED_COUNTS: &[&str] = &[
    "clock_jumps",
    "clogs",
    "compactions",
    "conf_changes_applied",
    "crashes",
    "disk_stalls",
    "disks_lost",
    "forced_elections",
    "freezes",
    "full_disks",
    "leader_pauses",
    "leaders_isolated",
    "messages_duplicated",
    "messages_lost",
    "new_leaders_deposed",
    "partitions",
    "power_losses",
    "reads_completed",
    "snapshots_installed",
    "sync_errors",
    "writes_acknowledged",
    "writes_reported_lost",
];
