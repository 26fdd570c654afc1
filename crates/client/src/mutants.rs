//! Client bugs that the `mutants` feature of the `types` crate can inject. The store simulator must
//! detect each of these bugs.

/// The name of each mutant and the violation that it causes.
pub const MUTANTS: &[(&str, &str)] = &[
    ("client_bypasses_live_locks", "a read misses a write committed before its timestamp"),
    (
        "client_commits_half_prewritten",
        "lock resolution commits a partially prewritten transaction",
    ),
    (
        "client_reports_undetermined_as_failed",
        "a commit with an undetermined outcome is reported as failed",
    ),
];

/// The mutants of the change feed, here and in `storage` and `txn`. They need a run with feeds.
pub const FEED_MUTANTS: &[(&str, &str)] = &[
    ("feed_ignores_truncation", "a feed skips the entries that the log no longer has"),
    ("feed_skips_ancestors", "a feed misses the last writes before a split or a merge"),
    ("feed_ignores_range_deletion", "a consumer keeps the keys of a deleted range"),
    ("feed_ignores_digest", "rewritten history causes no reset"),
    ("feed_ignores_safe_point", "a feed continues after GC has removed its versions"),
    ("feed_ignores_locks", "a checkpoint passes a transaction that is still committing"),
    ("feed_check_ignores_new_entries", "a checkpoint passes the writes to a quiet region"),
    ("feed_check_ignores_resolved_ts", "a quiet cursor passes a commit that is not applied yet"),
    ("feed_audit_misses_first_key", "a reset omits the first key of a range deletion"),
    ("feed_check_ignores_omitted_commits", "a cursor becomes quiet before it has all commits"),
    ("feed_cache_ignores_gap", "a feed skips the entries before a cached chunk"),
    ("feed_summary_outlives_commit", "a scan skips a segment that has new versions"),
];

/// The mutants of serializable transactions. They need a run with such transactions.
pub const SERIALIZABLE_MUTANTS: &[(&str, &str)] = &[
    ("serializable_skips_validation", "a transaction commits although its reads have changed"),
    ("serializable_skips_empty_reads", "a key appears after the transaction has found it absent"),
    ("serializable_trusts_late_locks", "a key changes between its read and its pessimistic lock"),
];

/// The mutants of expiry. They need a run in which keys have deadlines.
pub const EXPIRY_MUTANTS: &[(&str, &str)] = &[
    ("client_commits_after_deadline", "a transaction commits after a key that it read has expired"),
    ("feed_omits_expiry", "a feed that reads the log delivers no deletion at a key's deadline"),
];
