//! Known classes of LSM tree bugs that the `mutants` feature can inject. The store simulator must
//! detect each of them.

/// The name of each mutant and the failure that it causes.
pub const MUTANTS: &[(&str, &str)] = &[
    (
        "engine_compaction_ignores_concurrent_changes",
        "a compaction undoes a range deletion or drops newly flushed data",
    ),
    ("engine_deletes_checkpoint_before_manifest", "the manifest refers to a missing checkpoint"),
    ("engine_keeps_gaps_over_flushed_puts", "an iterator skips a key that was written again"),
    ("engine_reports_durable_before_flush", "a crash loses writes that were reported as durable"),
    ("engine_skips_manifest_directory_fsync", "a power failure restores an older manifest"),
    ("engine_skips_sst_fsync", "a power failure tears an SST that the manifest lists"),
];
