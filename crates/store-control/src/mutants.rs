//! The deliberate bugs that the simulations must catch. The tests of the admission controller catch
//! its other mutants.

/// The name and the effect of each mutant for the cluster simulation.
pub const MUTANTS: &[(&str, &str)] = &[
    ("admission_fails_patient_callers", "a caller gets a final error that it has not asked for"),
    // The controller cannot acknowledge a request, so each of its drivers has this mutant.
    ("admission_skips_rollback_record", "a delayed rollback leaves no record"),
];

/// The mutants for the simulation with idle periods.
pub const IDLE_MUTANTS: &[(&str, &str)] =
    &[("request_exceeds_persisted_bound", "a store that wakes up keeps its old timestamp bound")];
