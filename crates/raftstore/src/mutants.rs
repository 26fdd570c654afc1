//! Known classes of multi-Raft bugs that the `mutants` feature can inject. The store simulator must
//! detect each one. The codes in parentheses refer to the catalogue of real-world bugs: M for
//! regions, R for Raft and its storage, and T for transactions.

/// The name of each mutant and the failure that it causes.
pub const MUTANTS: &[(&str, &str)] = &[
    (
        "alone_answers_before_sync",
        "a single-peer region acknowledges a write that a crash loses (R9)",
    ),
    (
        "applied_index_before_its_effects",
        "a crash keeps the applied index but loses the entry's writes (R8)",
    ),
    ("leader_ignores_its_disk", "a leader with a stalled disk does not step down (R11)"),
    (
        "leader_is_not_told_of_reads",
        "a transaction commits below the timestamp of a follower read (T3)",
    ),
    ("lease_behind_followers", "a lease read returns older data than a follower has returned (M8)"),
    (
        "lease_newer_than_the_snapshot",
        "a lease read uses an engine snapshot that predates the lease (M10)",
    ),
    ("lease_outlives_its_time", "a paused process serves reads under an expired lease (M11)"),
    (
        "log_compacted_before_engine_sync",
        "log compaction removes entries needed to recover the engine (R7)",
    ),
    (
        "nobody_asks_whether_it_is_a_member",
        "a removed peer that is never notified is never destroyed (M5)",
    ),
    (
        "overlap_is_not_checked",
        "a snapshot overwrites the keys of another region on the store (M1)",
    ),
    ("read_before_applied", "a read misses an acknowledged write (M8)"),
    ("read_of_a_tombstone", "a read returns the empty range of a destroyed peer (M7)"),
    ("read_without_region_check", "a read returns keys that a split moved to another region (M9)"),
    (
        "resolved_before_it_is_applied",
        "a replica serves a stale read before applying the required entries (M8)",
    ),
    (
        "snapshot_before_its_range_is_settled",
        "a crash restores the previous owner of a snapshot's range (M6)",
    ),
    (
        "snapshot_forgotten_before_engine_sync",
        "a crash leaves a log gap with no snapshot file to fill it (M6)",
    ),
    ("snapshot_keeps_old_data", "deleted keys reappear after a snapshot is installed (M6)"),
    (
        "snapshot_state_before_its_data",
        "a crash leaves a partial snapshot that appears complete (M6)",
    ),
    ("split_resets_log", "replaying a split after a crash discards the child's log entries (R7)"),
    (
        "split_revives_who_moved_away",
        "a delayed split replaces a newer peer with a removed one (M12)",
    ),
    ("tombstone_forgets_who_lived_there", "a message recreates a removed peer (M3)"),
    ("tombstone_is_written_late", "a crash restores a removed peer as a member (M4)"),
    ("unknown_outcome_is_refused", "a write is reported as rejected but takes effect"),
    ("write_applied_after_a_split", "a write is applied to a region that no longer owns its key"),
];
