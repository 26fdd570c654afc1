//! The deliberate bugs that the simulations must catch.

/// The name and the effect of each mutant for the overload simulation.
pub const MUTANTS: &[(&str, &str)] = &[
    ("admission_is_off", "every request starts at once"),
    ("admission_never_sheds", "requests wait until their clients have given up"),
    ("admission_has_no_favourites", "stores shed different parts of wide operations"),
    ("admission_is_unfair", "the oldest request goes first, whoever has sent it"),
    ("admission_hurries_rollbacks", "rollbacks of rejected transactions displace new work"),
    ("admission_blames_distance", "distant replicas count as overload"),
];

/// The mutants for the cluster simulation, which has real transactions.
pub const CLUSTER_MUTANTS: &[(&str, &str)] =
    &[("admission_fails_patient_callers", "a caller gets a final error that it has not asked for")];
