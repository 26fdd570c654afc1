//! Searches for a seed that catches a mutant. The seed must fail with the mutant, and pass without it.

use crate::runner::{self, Mutant, Seeds, Settings, Simulation};

/// Seeds that have caught a mutant, unless seed 1 does. An outdated entry only costs a search.
/// `sim mutants` prints the current seeds.
const RECORDED_SEEDS: &[(&str, u64)] = &[
    ("admission_fails_patient_callers", 2),
    ("admission_skips_rollback_record", 6),
    ("balancers_ignore_traffic", 3),
    ("busy_zone_is_skipped", 4),
    ("cold_regions_move_first", 4),
    ("corrupt_replica_is_not_rebuilt", 2),
    ("election_timeout_is_fixed", 4),
    ("evicted_store_keeps_its_leaders", 28),
    ("feed_audit_misses_first_key", 8),
    ("feed_cache_ignores_gap", 5),
    ("feed_check_ignores_omitted_commits", 2),
    ("feed_check_ignores_resolved_ts", 8),
    ("feed_ignores_digest", 4),
    ("feed_ignores_locks", 2),
    ("feed_ignores_range_deletion", 8),
    ("feed_ignores_safe_point", 20),
    ("feed_summary_outlives_commit", 2),
    ("follower_is_not_paced", 9),
    ("fsync_latency_is_not_compared", 3),
    ("full_follower_accepts_data", 2),
    ("heartbeat_waits_for_fsync", 4),
    ("idle_store_is_a_yardstick", 2),
    ("ids_issued_before_fsync", 7),
    ("leader_trusts_its_own_clock", 8),
    ("leaders_ignore_roles", 18),
    ("log_limit_is_ignored", 4),
    ("low_space_store_keeps_its_replicas", 11),
    ("moves_ignore_isolation", 8),
    ("operators_ignore_the_epoch", 4),
    ("pacing_has_no_floor", 2),
    ("placement_rules_are_ignored", 11),
    ("quorum_member_falls_behind", 9),
    ("request_exceeds_persisted_bound", 6),
    ("reset_replica_votes", 4),
    ("restart_skips_to_store_bound", 2),
    ("rollback_is_ignored", 6),
    ("saturated_disk_is_judged_by_latency", 2),
    ("serializable_trusts_late_locks", 105),
    ("sick_store_is_a_target", 2),
    ("slow_disk_verdict_has_no_delay", 4),
    ("slow_periods_add_up", 2),
    ("targets_ignore_constraints", 8),
    ("txn_lock_needs_no_lease", 8),
    ("txn_moved_read_drops_latches", 4),
    ("txn_scan_skips_rewritten_keys", 4),
    ("watchers_see_uncommitted_events", 9),
    ("watchers_skip_compacted_events", 2),
];

/// The result of testing one mutant.
#[derive(Clone, Debug, serde::Serialize)]
pub struct MutantResult {
    /// The mutant's name.
    pub name: &'static str,
    /// A description of what the mutant breaks.
    pub breaks: &'static str,
    /// The number of seeds that ran before the mutant was caught or the seed limit was reached.
    pub seeds: u64,
    /// The seed that caught the mutant.
    pub caught_by: Option<u64>,
    /// The violated property.
    pub property: Option<String>,
    /// A description of the violation.
    pub details: Option<String>,
}

/// Tests each mutant with its recorded seed, and then with up to `max_seeds` seeds from `from`.
/// The iterator does the work, so that the caller can report progress.
pub fn test<S: Simulation>(
    mutants: &[Mutant],
    from: u64,
    max_seeds: u64,
    threads: usize,
) -> impl Iterator<Item = MutantResult> {
    // Many mutants share a seed, which needs only one run without a mutant.
    let mut passed = Vec::new();
    let mut passes = move |seed, settings| {
        let settings = Settings { mutant: None, ..settings };
        if !passed.contains(&(seed, settings)) && S::run(seed, settings).violation.is_none() {
            passed.push((seed, settings));
        }
        passed.contains(&(seed, settings))
    };

    mutants.iter().map(move |&(name, breaks)| {
        let settings = S::mutant_settings(name);
        let mut result =
            MutantResult { name, breaks, seeds: 0, caught_by: None, property: None, details: None };

        // The likely seeds run alone, because a second thread would usually waste its run.
        let recorded =
            RECORDED_SEEDS.iter().filter(|entry| entry.0 == name).map(|entry| (entry.1, 1));
        let search =
            [(from, max_seeds.min(1)), (from.wrapping_add(1), max_seeds.saturating_sub(1))];
        for (from, count) in recorded.chain(search) {
            let mut seeds = Seeds { from, count, time_limit: None, failures_max: 1 };
            while seeds.count > 0 && result.caught_by.is_none() {
                let totals = runner::run::<S>(seeds, settings, threads);
                result.seeds += totals.seeds;
                seeds.from = seeds.from.wrapping_add(totals.seeds);
                seeds.count -= totals.seeds;

                let mut failures = totals.violations.into_iter();
                if let Some(failure) = failures.find(|failure| passes(failure.seed, settings)) {
                    result.caught_by = Some(failure.seed);
                    result.property = Some(failure.property);
                    result.details = Some(failure.details);
                }
            }
        }
        result
    })
}
