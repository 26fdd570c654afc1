//! Transaction mutants: known bugs that can be switched on with the `mutants` feature of the
//! `types` crate.
//!
//! Each entry describes the resulting failure. "T" numbers refer to the catalogue of real-world
//! bugs, and "trap" numbers to the list of pitfalls that make naive servers lose transactions. Some
//! mutants are in this crate, and some in the request path of `storage`. The store simulator must
//! detect every listed mutant. A mutant that exists in the code but is not listed has not been
//! detected by any seed yet.

/// The name of each mutant, and the failure that it causes.
pub const MUTANTS: &[(&str, &str)] = &[
    (
        "txn_chooses_below_reads",
        "an async commit gets a timestamp below an earlier read (T3, trap 4)",
    ),
    ("txn_commits_before_its_minimum", "a transaction commits below its pushed min_commit_ts (T3)"),
    ("txn_commits_without_its_lock", "a commit succeeds for a rolled-back transaction (T6)"),
    ("txn_gc_takes_the_newest", "GC removes a version that is still visible (T8)"),
    ("txn_latches_are_not_held", "two conflicting commands run against the same state (T5)"),
    ("txn_lock_is_not_published", "a read misses a lock that is not yet applied (T3)"),
    ("txn_lock_leaves_no_record", "a key locked for reading changes before the commit (trap 9)"),
    ("txn_locks_over_newer", "a pessimistic lock returns a stale value (T7)"),
    (
        "txn_lost_locks_are_made_up",
        "a commit overwrites a write made while its pessimistic lock was lost (trap 13)",
    ),
    (
        "txn_max_ts_is_not_synced",
        "a new leader's max_ts misses reads served by the old leader (T3, trap 5)",
    ),
    (
        "txn_missing_secondary_is_free",
        "a secondary that was reported missing is prewritten later (T1, trap 1)",
    ),
    (
        "txn_own_rollback_is_overlooked",
        "a prewrite succeeds after its transaction was rolled back (T1, trap 10)",
    ),
    ("txn_passes_locks", "a read misses a write that commits below its timestamp (T5)"),
    (
        "txn_push_is_not_written",
        "a reader bypasses a lock whose min_commit_ts push was not persisted (trap 12)",
    ),
    (
        "txn_resolved_over_locks",
        "a write commits below the timestamp of an earlier stale read (T3)",
    ),
    ("txn_retry_commits_again", "a retried prewrite does not detect its own commit (T4, trap 8)"),
    ("txn_rollback_leaves_no_record", "a late prewrite succeeds (T1, trap 1)"),
    ("txn_writes_over_newer", "an update is lost (T5)"),
];
