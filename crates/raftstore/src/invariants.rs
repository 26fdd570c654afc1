//! The rules that the `check_invariants` methods of the store and the applier share.
//!
//! Only the simulator and the tests call those methods, because their cost grows with the number of
//! regions. They do no I/O, and return a description of the first violation.

use types::{KeyRange, RegionId};

/// Checks that each range has keys, and shares none with another range. `kind` describes the ranges
/// in the error.
pub(crate) fn check_disjoint(
    kind: &str,
    mut ranges: Vec<(RegionId, &KeyRange)>,
) -> Result<(), String> {
    if let Some((id, range)) = ranges.iter().find(|(_, range)| range.is_empty()) {
        return Err(format!("{kind} range of region {id} is empty: {range:?}"));
    }

    ranges.sort_unstable_by_key(|&(id, range)| (&range.start, id));
    for [(left_id, left), (right_id, right)] in ranges.array_windows() {
        if left.overlaps(right) {
            return Err(format!(
                "{kind} ranges of regions {left_id} and {right_id} overlap: {left:?}, {right:?}"
            ));
        }
    }
    Ok(())
}

/// Asserts that a check has found the violation that a test planted.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_violation(result: Result<(), String>, expected: &str) {
    let violation = result.expect_err("the check should find a violation");
    assert!(violation.contains(expected), "expected {expected:?}, found {violation:?}");
}
