//! Mutants: bugs in the etcd API that the `mutants` feature can inject. `sim etcd mutants` must
//! detect all of them.

/// The mutants, as pairs of a name and the failure that the mutant causes.
pub const MUTANTS: &[(&str, &str)] = &[
    ("elections_are_ordered_by_key", "a later candidate wins while the winner still leads"),
    ("new_leader_shortens_leases", "a lease expires while its holder still relies on it"),
    ("watchers_see_uncommitted_events", "a watcher receives an event that a crash undoes"),
    ("watchers_skip_compacted_events", "a slow watcher misses events and is not cancelled"),
];
