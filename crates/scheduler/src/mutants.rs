//! Mutants: typical scheduler bugs that the `mutants` feature can inject. The simulator must detect
//! all of them. Enable one at a time with `types::marks::set_mutant`.

/// The placement mutants, as pairs of a name and the failure that the mutant causes. A simulation
/// with modelled stores is enough to detect them.
pub const MUTANTS: &[(&str, &str)] = &[
    ("balance_without_tolerance", "a balanced cluster keeps moving peers and leaders"),
    (
        "balancers_ignore_running_operators",
        "running operators are ignored, so an empty store receives every new peer",
    ),
    ("balancers_ignore_traffic", "the balancers keep undoing the moves of hot regions"),
    ("busy_zone_is_skipped", "a repair doubles up a zone because the right zone is busy"),
    ("cold_regions_move_first", "new stores get their load only with the last of their data"),
    ("disconnected_store_is_drained", "a store is drained after missing two heartbeats"),
    ("evicted_store_keeps_its_leaders", "a manually evicted store keeps leading its regions"),
    ("fresh_splits_are_merged", "a region is merged right after it was split"),
    ("hot_balance_without_tolerance", "a hot region keeps moving between stores"),
    ("ids_issued_before_fsync", "a region leader receives an id that a crash rolls back"),
    (
        "leader_transferred_to_failed_store",
        "leadership is transferred to a store that has just failed",
    ),
    ("leaders_are_removed", "a leader is removed without transferring leadership first"),
    ("leaders_ignore_roles", "leaders stay outside the preferred stores"),
    ("low_space_store_keeps_its_replicas", "a store fills up while others have space"),
    ("merge_operator_outlives_its_pair", "a region stays held after its merge has ended"),
    ("merges_ignore_the_split_size", "a merge produces a region that the stores split again"),
    ("move_removes_peer_before_adding", "a region is under-replicated while a peer is moved"),
    ("moves_ignore_isolation", "balancing puts two replicas into one zone"),
    ("operators_ignore_the_epoch", "an operator continues after an unrelated region epoch change"),
    ("overlapped_regions_stay", "an overlapped region stays in the region tree"),
    ("pending_learner_is_promoted", "a learner is promoted before it has caught up"),
    ("placement_rules_are_ignored", "a ruled range keeps the cluster's replica count"),
    (
        "removals_ignore_health",
        "an over-replicated region loses a healthy peer instead of a down one",
    ),
    ("removals_ignore_the_majority", "removing a peer costs the region its quorum"),
    ("scatter_ignores_earlier_placements", "scattered regions stay on the same stores"),
    ("several_operators_for_a_region", "two operators run on the same region"),
    ("stale_heartbeat_is_accepted", "a stale heartbeat overwrites newer region metadata"),
    ("stale_heartbeat_replaces_overlaps", "a stale heartbeat replaces newer overlapping regions"),
    ("store_with_peers_becomes_tombstone", "a store becomes a tombstone while it still has peers"),
    ("targets_ignore_constraints", "a replica moves to a store that its rule excludes"),
];

/// The mutants of automatic eviction, and of the moves off a slow disk.
pub const SLOW_DISK_MUTANTS: &[(&str, &str)] = &[
    ("drain_ignores_free_space", "the replicas of a slow store fill up another store"),
    ("drained_store_is_refilled_soon", "a slow store gets its replicas back as soon as it is idle"),
    ("eviction_ignores_the_setting", "a slow store is evicted although that is turned off"),
    ("eviction_outlasts_the_majority", "a store stays evicted although most stores are sick"),
    ("eviction_starts_without_a_majority", "a store is evicted although no majority is well"),
    ("sick_store_is_a_target", "replicas and leaders move to a slow store"),
    ("slow_periods_add_up", "a disk that is slow only at times loses its replicas"),
    ("slow_store_is_drained_at_once", "a disk that is slow for a minute loses its replicas"),
    ("slow_store_keeps_its_replicas", "replicas stay on a slow disk while others have room"),
];

/// The mutants that make timestamps or GC lose track of the time.
pub const CLOCK_MUTANTS: &[(&str, &str)] = &[
    ("gc_counts_skipped_time", "a clock step lets GC remove young versions"),
    ("leader_trusts_its_own_clock", "one wrong clock moves the timestamps"),
    ("replayed_window_sets_the_time", "timestamps lag by the length of an outage"),
    ("restart_skips_to_store_bound", "each quick restart moves timestamps a minute ahead"),
    ("timestamps_never_step", "timestamps stay behind clocks that were set forward"),
];

/// The mutants of store registration and scheduler replication. Detecting them requires real stores
/// and several scheduler members.
pub const MUTANTS_WITH_STORES: &[(&str, &str)] = &[
    (
        "copied_directory_registers",
        "a copy of a data directory registers while the original store is running",
    ),
    (
        "deposed_leader_keeps_uncommitted_state",
        "a deposed leader keeps state from uncommitted records",
    ),
    (
        "leader_serves_before_catch_up",
        "a new leader serves requests before applying all committed records",
    ),
    ("distant_scheduler_keeps_leading", "a scheduler behind a slow network stays the leader"),
    ("slow_network_is_ignored", "a store behind a slow network keeps its leaders"),
    ("full_scheduler_has_no_reserve", "timestamps stop when the disks are full"),
    ("health_ignores_evidence", "an outage with an unknown cause counts as healthy"),
    ("member_keeps_id_after_disk_loss", "a member that lost its disk votes under its old id"),
    ("new_leader_reuses_id_window", "two leaders allocate the same ids"),
    ("recovery_ignores_corruption", "recovery keeps a corrupt replica and deletes an intact one"),
    (
        "restore_skips_id_recovery",
        "a restored scheduler allocates ids and timestamps that are already in use",
    ),
    (
        "scheduler_responds_without_lease",
        "a deposed leader allocates timestamps below those of the new leader",
    ),
    (
        "stale_directory_registers",
        "a store rejoins with a stale data directory that lacks acknowledged writes",
    ),
    (
        "timestamps_jump_with_the_clock",
        "a clock correction makes locks expire too early or too late",
    ),
    ("tso_recovery_is_skipped", "a scheduler with a stale log repeats timestamps"),
];
