//! Known classes of multi-Raft bugs that the `mutants` feature can inject. The store simulator must
//! detect each of them.

/// The name of each mutant and the failure that it causes.
pub const MUTANTS: &[(&str, &str)] = &[
    (
        "applied_index_before_its_effects",
        "the applied index survives a crash, but the entry's writes do not",
    ),
    ("apply_backlog_is_unbounded", "a store with a slow engine runs out of memory"),
    ("corrupt_replica_is_not_rebuilt", "a corrupt replica stays corrupt"),
    ("flush_includes_replaced_locks", "a pessimistic lock overwrites its own prewrite"),
    ("follower_read_skips_max_ts", "a transaction commits below the timestamp of a follower read"),
    ("full_follower_accepts_data", "a follower fills its disk to the last byte"),
    ("leader_ignores_disk_stall", "a leader with a stalled disk does not step down"),
    ("lease_does_not_age_in_hibernation", "a waking leader relies on pledges that have expired"),
    ("lease_ignores_shorter_promise", "a lease outlasts the election timeout of the followers"),
    ("lease_used_after_expiry", "a paused process serves reads under an expired lease"),
    (
        "log_truncated_before_engine_flush",
        "a queued log truncation removes entries whose writes the engine can still lose",
    ),
    ("deaf_leader_stays_hibernated", "a store that receives nothing keeps its idle regions"),
    ("election_timeout_is_fixed", "no leader is elected while all disks are slow"),
    ("heartbeat_waits_for_fsync", "leaders step down while all disks are slow"),
    ("log_limit_is_ignored", "the Raft log fills the disk while another store is down"),
    ("merge_ignores_source_version", "a merged region has a lower version than its source"),
    ("merge_is_cancelled_on_timeout", "a merge is cancelled although its source is sealed"),
    ("merge_needs_only_a_quorum", "a store commits a merge without the source's last writes"),
    ("overlap_is_not_checked", "a snapshot overwrites the keys of another region on the store"),
    ("read_before_applied", "a read misses an acknowledged write"),
    ("read_skips_writes", "a read treats an unapplied write like an empty entry, and misses it"),
    ("removal_ignores_corruption", "a region loses its only intact replica"),
    (
        "reset_replica_votes",
        "a replica without its log elects a leader that lacks committed entries",
    ),
    (
        "resolved_ts_ignores_applied_index",
        "a replica serves a stale read before applying the required entries",
    ),
    ("restart_forgets_corruption", "a store's first heartbeat omits its corrupt replicas"),
    ("restart_forgets_merge", "a merge never ends after a restart"),
    ("rollback_is_ignored", "a store on a restored volume overrules an intact store"),
    ("sick_store_keeps_leaders", "a slow or cut-off store keeps its leaders"),
    (
        "snapshot_deleted_before_engine_sync",
        "a crash leaves a log gap with no snapshot file to fill it",
    ),
    ("snapshot_keeps_old_data", "deleted keys reappear after a snapshot is installed"),
    ("split_resets_log", "replaying a split after a crash discards the child's log entries"),
    (
        "stale_peer_check_is_skipped",
        "a removed peer is never destroyed unless it is notified of its removal",
    ),
    ("tombstone_omits_peer_id", "a message recreates a removed peer"),
    ("undetermined_write_is_rejected", "a write is reported as rejected but takes effect"),
    ("write_applied_after_a_split", "a write is applied to a region that no longer owns its key"),
];
