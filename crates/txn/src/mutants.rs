//! Transaction mutants: known bugs that can be switched on with the `mutants` feature.
//!
//! Some mutants are in this crate, and some are in the request path of the `storage` crate. The
//! cluster simulator must detect every mutant in [`MUTANTS`].

/// The name of each mutant, and the failure that it causes.
pub const MUTANTS: &[(&str, &str)] = &[
    ("txn_async_commit_ignores_max_ts", "an async commit gets a timestamp below an earlier read"),
    ("txn_commits_below_min_commit_ts", "a transaction commits below its pushed min_commit_ts"),
    ("txn_commits_without_its_lock", "a commit succeeds for a rolled-back transaction"),
    ("txn_flush_ignores_generations", "a delayed flush replaces the write of a later flush"),
    ("txn_gc_removes_visible_version", "GC removes a version that is still visible"),
    ("txn_latches_are_not_held", "two conflicting commands run against the same state"),
    ("txn_lock_ignores_write_conflict", "a pessimistic lock returns a stale value"),
    (
        "txn_lock_leaves_no_record",
        "a committed lock-only mutation fails to conflict with a concurrent write",
    ),
    ("txn_lock_needs_no_lease", "a deposed leader grants an in-memory lock with a stale value"),
    ("txn_max_ts_is_not_synced", "a new leader's max_ts misses reads served by the old leader"),
    (
        "txn_missing_secondary_is_not_rolled_back",
        "a secondary that was reported missing is prewritten later",
    ),
    (
        "txn_moved_read_drops_latches",
        "a command reads from disk while another one changes its keys",
    ),
    (
        "txn_prewrite_ignores_lost_lock",
        "a transaction loses its pessimistic lock and then overwrites another transaction's write",
    ),
    (
        "txn_prewrite_ignores_write_conflict",
        "a prewrite ignores a write conflict and causes a lost update",
    ),
    ("txn_read_ignores_locks", "a read misses a write that commits below the read timestamp"),
    ("txn_release_drops_all_holders", "one holder's release removes the whole shared lock"),
    (
        "txn_resolved_ts_ignores_locks",
        "a write commits below the timestamp of an earlier stale read",
    ),
    (
        "txn_retry_commits_again",
        "a retried prewrite does not detect that its transaction has committed",
    ),
    ("txn_rollback_leaves_no_record", "a late prewrite succeeds after a rollback"),
    // Long transactions, ingest and backups.
    ("txn_backup_reads_later_ingests", "a backup holds data that was ingested after its timestamp"),
    (
        "txn_gc_removes_rollback_at_safe_point",
        "a transaction at the safe point commits after its rollback",
    ),
    ("txn_ingest_is_not_published", "a backup misses an earlier ingest that is not yet applied"),
    ("txn_rejects_start_at_safe_point", "the transaction that holds GC back cannot commit"),
    // Flashback.
    ("txn_late_prepare_raises_fence", "a delayed request locks a range permanently"),
    ("txn_reads_pass_fences", "a read misses a flashback that commits below the read timestamp"),
    ("txn_split_ignores_fences", "a split leaves a part of a prepared range without a fence"),
];

/// The mutants that need a machine or a client with a wrong clock.
pub const CLOCK_MUTANTS: &[(&str, &str)] = &[
    ("expiry_follows_wall_clock", "one machine's wrong clock makes a key expire early"),
    ("txn_future_timestamp_is_accepted", "a read from the future hides an acknowledged write"),
];

/// The mutants that need transactional keys with deadlines.
pub const EXPIRY_MUTANTS: &[(&str, &str)] = &[
    ("txn_cache_outlives_deadline", "the row cache's newest version is read after its deadline"),
    ("txn_insert_ignores_deadline", "an insert fails because of a key that has expired"),
];

/// The mutants that need scans of deleted and rewritten keys, as in the serializable simulation.
pub const SCAN_MUTANTS: &[(&str, &str)] =
    &[("txn_scan_skips_rewritten_keys", "a scan misses a key that was deleted and written again")];
