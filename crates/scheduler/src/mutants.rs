//! Mutants: typical scheduler bugs that the `mutants` feature can inject. The simulator must detect
//! all of them. Enable one at a time with `types::marks::set_mutant`.

/// The placement mutants, as pairs of a name and the failure that the mutant causes. A simulation
/// with modelled stores is enough to detect them.
pub const MUTANTS: &[(&str, &str)] = &[
    ("balance_without_tolerance", "a balanced cluster keeps moving peers and leaders"),
    ("balancers_ignore_traffic", "the balancers keep undoing the moves of hot regions"),
    ("fresh_splits_are_merged", "a region is merged right after it was split"),
    ("gaps_revive_merged_regions", "a late heartbeat revives a merged region"),
    ("hot_balance_without_tolerance", "a hot region keeps moving between stores"),
    ("hot_regions_are_merged", "a hot spot is merged into its neighbour"),
    ("ids_before_they_are_durable", "a region leader receives an id that a crash rolls back"),
    ("ids_begin_again_within_the_window", "ids are allocated twice after a restart"),
    ("joint_states_stay", "a region stays in a joint configuration after its operator is lost"),
    ("leaders_are_removed", "a leader is removed without transferring leadership first"),
    ("learners_are_replicas", "a leftover learner is counted as a replica"),
    ("merge_operators_end_alone", "a region stays held after its merge has ended"),
    ("merges_cross_placement_rules", "a merge undoes the split at a rule's bound"),
    ("merges_ignore_the_feature_level", "a store receives a merge that it may not support"),
    ("merges_ignore_the_split_size", "a merge produces a region that the stores split again"),
    ("operators_ignore_the_epoch", "an operator continues after an unrelated region epoch change"),
    ("overlapped_regions_stay", "an overlapped region stays in the region tree"),
    ("pending_peers_count", "a learner is promoted before it has caught up"),
    ("placement_rules_are_ignored", "a ruled range keeps the cluster's replica count"),
    (
        "removals_ignore_health",
        "an over-replicated region loses a healthy peer instead of a down one",
    ),
    ("removals_ignore_the_majority", "removing a peer costs the region its quorum"),
    ("scatter_counts_nothing", "scattered regions stay on the same stores"),
    ("several_operators_for_a_region", "two operators run on the same region"),
    ("silence_is_death", "a store is drained after missing two heartbeats"),
    ("stale_reports_are_believed", "a stale heartbeat overwrites newer region metadata"),
    ("stale_reports_replace_others", "a stale heartbeat replaces newer overlapping regions"),
    ("stores_are_buried_alive", "a store becomes a tombstone while it still has peers"),
    ("the_dead_are_offered_leaders", "leadership is transferred to a store that has just failed"),
    ("the_old_goes_before_the_new_comes", "a region is under-replicated while a peer is moved"),
    ("unknown_sizes_are_empty", "a region is merged before its size is known"),
    (
        "what_is_under_way_counts_nothing",
        "running operators are ignored, so an empty store receives every new peer",
    ),
];

/// The mutants of store registration and scheduler replication. Detecting them requires real stores
/// and several scheduler members.
pub const MUTANTS_WITH_STORES: &[(&str, &str)] = &[
    ("a_deposed_leader_keeps_its_state", "a deposed leader keeps state from uncommitted records"),
    (
        "a_leader_serves_before_it_knows_everything",
        "a new leader serves requests before applying all committed records",
    ),
    ("a_new_leader_goes_on_within_the_window", "two leaders allocate the same ids"),
    (
        "answers_without_a_lease",
        "a deposed leader allocates timestamps below those of the new leader",
    ),
    ("checkpoints_run_ahead", "an on-disk snapshot contains records that are never committed"),
    (
        "copies_run_beside_their_stores",
        "a copy of a data directory registers while the original store is running",
    ),
    ("lost_disks_change_nobody", "a member that lost its disk votes under its old id"),
    (
        "old_data_have_a_place",
        "a store rejoins with a stale data directory that lacks acknowledged writes",
    ),
    (
        "stores_are_not_asked",
        "a restored scheduler allocates ids and timestamps that are already in use",
    ),
    ("timestamps_are_not_learned", "a scheduler with a stale log repeats timestamps"),
    (
        "timestamps_jump_with_the_clock",
        "a clock correction makes locks expire too early or too late",
    ),
];
