//! Mutants: well-known Raft bugs that the `mutants` feature can inject to measure how effective the
//! tests are. The simulator must detect every mutant.

/// The name and description of each mutant. Enable one at a time with `types::marks::set_mutant`.
pub const MUTANTS: &[(&str, &str)] = &[
    ("append_skips_prev_check", "a follower accepts an append whose previous entry does not match"),
    ("apply_before_persist", "committed entries are applied before they are locally durable"),
    ("campaign_with_unapplied_conf", "a candidate counts votes in an outdated configuration"),
    ("commit_beyond_match", "a follower commits entries past the end of the append"),
    (
        "commit_older_term_by_counting",
        "an entry from an older term is committed by counting replicas",
    ),
    (
        "conf_change_applied_before_fsync",
        "a node applies a conf change before the commit index that covers the change is durable",
    ),
    ("conf_change_applied_twice", "a conf change is delivered to the driver twice"),
    ("heartbeat_commits_unmatched", "a heartbeat commits entries past the follower's match index"),
    ("ignore_vote_persistence", "a vote is lost on restart"),
    (
        "joint_needs_one_majority_only",
        "a joint configuration needs only a majority of the incoming voters",
    ),
    ("leader_counts_unsynced", "a leader counts its own unpersisted entries towards the quorum"),
    ("learner_counts_in_quorum", "learners count towards the quorum"),
    ("lease_kept_on_transfer", "a leader keeps its lease after sending TimeoutNow"),
    (
        "lease_starts_at_response",
        "a lease starts when the responses arrive, not when the round was sent",
    ),
    (
        "no_log_truncation_on_conflict",
        "a follower keeps entries that conflict with the leader's log",
    ),
    ("pre_vote_persists_term", "a pre-vote increments the term"),
    (
        "read_before_first_commit",
        "a new leader serves reads before committing an entry in its term",
    ),
    ("send_before_sync", "responses and votes are sent before they are persisted"),
    ("snapshot_keeps_old_conf", "restoring a snapshot keeps the old configuration"),
    ("stale_read_ack_counts", "a response to an earlier heartbeat round confirms a later read"),
    (
        "transfer_to_dead_node_blocks_proposals",
        "a leader blocks proposals during a transfer to an unresponsive node",
    ),
    ("two_conf_changes_at_once", "a conf change is proposed while another is pending"),
    ("vote_for_any_log", "a vote is granted to a candidate whose log is not up to date"),
    (
        "vote_immediately_after_restart",
        "a restarted node votes immediately, although a leader's lease may still be valid",
    ),
    (
        "vote_rejection_omits_commit",
        "vote rejections omit the commit index, so a sole remaining voter misses a conf change",
    ),
    ("vote_twice", "a node votes for two candidates in one term"),
];
