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
