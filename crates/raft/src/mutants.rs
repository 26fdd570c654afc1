//! Mutants: well-known Raft bugs that the `mutants` feature can inject to measure how effective the
//! tests are. The simulator must detect every mutant.

/// The name and description of each mutant. Enable one at a time with `types::marks::set_mutant`.
pub const MUTANTS: &[(&str, &str)] = &[
    ("append_skips_prev_check", "a follower accepts an append whose previous entry does not match"),
    ("apply_before_persist", "committed entries are applied before they are locally durable"),
    ("campaign_with_unapplied_conf", "a candidate counts votes in an outdated configuration"),
    (
        "commit_older_term_by_counting",
        "an entry from an older term is committed by counting replicas",
    ),
    ("conf_change_applied_twice", "a conf change is delivered to the driver twice"),
    ("ignore_vote_persistence", "a vote is lost on restart"),
    (
        "joint_needs_one_majority_only",
        "a joint configuration needs only a majority of the incoming voters",
    ),
    ("lease_kept_on_transfer", "a leader keeps its lease after sending TimeoutNow"),
    (
        "no_log_truncation_on_conflict",
        "a follower keeps entries that conflict with the leader's log",
    ),
    (
        "read_before_first_commit",
        "a new leader serves reads before committing an entry in its term",
    ),
    ("send_before_sync", "responses and votes are sent before they are persisted"),
    ("snapshot_keeps_old_conf", "restoring a snapshot keeps the old configuration"),
    ("stale_response_restarts_replication", "late append responses make a leader resend entries"),
    (
        "transfer_to_dead_node_blocks_proposals",
        "a leader blocks proposals during a transfer to an unresponsive node",
    ),
    ("vote_for_any_log", "a vote is granted to a candidate whose log is not up to date"),
    ("vote_twice", "a node votes for two candidates in one term"),
];
