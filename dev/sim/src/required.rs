//! Coverage requirements for a batch of seeds. A passing simulation says nothing about code paths
//! that it never reached.

/// Coverage that a sufficiently large batch of seeds must achieve.
#[derive(Clone, Copy, Debug)]
pub struct Required {
    /// The minimum number of seeds for which this requirement applies.
    pub from_seeds: u64,
    /// Coverage probes that must be hit.
    pub marks: &'static [&'static str],
    /// Counters that must be non-zero.
    pub counts: &'static [&'static str],
}

/// Coverage probes that the Raft simulation must hit, named as in their `sometimes!` calls.
pub const REQUIRED: &[&str] = &[
    "raft: a conflict is truncated",
    "raft: a follower gets a snapshot",
    "raft: a joint state begins",
    "raft: a leader is elected",
    "raft: a leader steps down because it hears from no quorum",
    "raft: a leader steps down because its disk stands still",
    "raft: a proposal is refused because too much is under way",
    "raft: a read is answered from the lease",
    "raft: a read is given up with the leadership",
    "raft: a read is refused before the first commit of a term",
    "raft: a removed leader leaves",
    "raft: a snapshot replaces a log",
    "raft: a snapshot says only that entries are committed",
    "raft: a transfer begins",
    "raft: a transfer is abandoned",
    "raft: a vote is refused because of the log",
    "raft: a vote is refused because the leader is alive",
    "raft: a write under way is replaced",
    "raft: an append is rejected",
    "raft: an append that was sent ahead is rejected",
    "raft: an election is lost",
    "raft: no campaign before a change of the members is applied",
    "raft: nobody said what became of a snapshot",
    "raft: several Readies are under way",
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
    "dozes",
    "freezes",
    "full_disks",
    "leaders_isolated",
    "messages_doubled",
    "messages_lost",
    "new_leaders_struck",
    "partitions",
    "power_losses",
    "reads_answered",
    "snapshots_installed",
    "sync_errors",
    "usurpations",
    "writes_acknowledged",
    "writes_lost_for_certain",
];
