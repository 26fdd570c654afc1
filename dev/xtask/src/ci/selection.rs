//! Selects the long steps for a CI run. Long steps are too slow to run every time.
//!
//! The long steps are considered in the order of the step table, wrapping around at the end. The
//! starting point is derived from the git tree hash, so it varies between commits.
//!
//! The first step that fits in the remaining time always runs, even if its sources are unchanged.
//! In the code, this step takes the *turn*. A later step runs only if it has passed on this machine
//! before and its sources have changed since then.
//!
//! On a fresh machine, no step has passed yet, so a CI run includes one long step.

use std::fmt;

/// The history of a CI step on this machine: whether the step has passed, and whether its sources
/// have changed since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepStatus {
    /// The step has passed with the current sources.
    Passed,
    /// The step has passed before, but its sources have changed since then.
    Changed,
    /// The step has never passed on this machine.
    NeverPassed,
}

/// The reason why a long step was left out of a CI run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OmitReason {
    /// The step's sources have not changed since the step last passed on this machine.
    Unchanged,
    /// The step has never passed on this machine, and another long step has already run. A step
    /// that has never passed can only be the first long step of a CI run.
    OtherTurn,
    /// The step's estimated duration exceeds the time left in the CI run.
    NoTime {
        /// The step's estimated duration in minutes.
        needs: u64,
        /// The time left in the CI run, in minutes.
        remaining: u64,
    },
}

impl fmt::Display for OmitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OmitReason::Unchanged => f.write_str("unchanged since it last passed"),
            OmitReason::OtherTurn => f.write_str("not selected for this git tree"),
            OmitReason::NoTime { needs, remaining } => {
                write!(f, "needs about {needs} min, but only {remaining} min remain")
            }
        }
    }
}

/// The maximum estimated duration, in minutes, of a long step that may start after the time limit.
/// This exception applies only if no long step has run yet. It ensures that a slow machine still
/// runs one long step.
const ALWAYS_FITS_MINUTES: u64 = 1;

/// Returns the indices `0..count` in the order in which to consider the long steps. The starting
/// index is derived from the git tree hash `tree`. The indices then count up and wrap around.
pub(crate) fn queue(count: usize, tree: u64) -> impl Iterator<Item = usize> {
    let first = (tree % count.max(1) as u64) as usize;
    (0..count).map(move |offset| (first + offset) % count)
}

/// Decides whether a long step should run. `needs` is the step's estimated duration in minutes.
/// `remaining` is the number of minutes left in the CI run. `turn_taken` is true if another long
/// step has already passed in this CI run, with nothing skipped.
///
/// # Errors
/// Returns the reason for omitting the step.
pub(crate) fn should_run(
    status: StepStatus,
    needs: u64,
    remaining: u64,
    turn_taken: bool,
) -> Result<(), OmitReason> {
    match status {
        StepStatus::Passed if turn_taken => Err(OmitReason::Unchanged),
        StepStatus::NeverPassed if turn_taken => Err(OmitReason::OtherTurn),
        _ if needs <= remaining || !turn_taken && needs <= ALWAYS_FITS_MINUTES => Ok(()),
        _ => Err(OmitReason::NoTime { needs, remaining }),
    }
}

#[cfg(test)]
mod tests {
    use super::{OmitReason::*, StepStatus::*, *};

    /// Simulates a CI run that has `remaining` minutes for long steps, and returns the decision for
    /// each step. The first step takes 1 minute, the second takes 2 minutes, and so on.
    fn run(status: &[StepStatus], tree: u64, mut remaining: u64) -> Vec<Result<(), OmitReason>> {
        let mut outcome = vec![Ok(()); status.len()];
        let mut turn_taken = false;
        for step in queue(status.len(), tree) {
            let needs = step as u64 + 1;
            outcome[step] = should_run(status[step], needs, remaining, turn_taken);
            if outcome[step].is_ok() {
                turn_taken = true;
                remaining = remaining.saturating_sub(needs);
            }
        }
        outcome
    }

    #[test]
    fn without_stamps_each_tree_runs_one_step_in_rotation() {
        for tree in 0..8 {
            let outcome = run(&[NeverPassed; 4], tree, 20);
            let ran: Vec<usize> = (0..4).filter(|step| outcome[*step].is_ok()).collect();
            assert_eq!(ran, [tree as usize % 4]);
            assert_eq!(outcome.iter().filter(|step| **step == Err(OtherTurn)).count(), 3);
        }
    }

    #[test]
    fn changed_steps_run_and_unchanged_steps_wait_for_turn() {
        let status = [Changed, Passed, Changed, Passed];
        assert_eq!(run(&status, 0, 20), [Ok(()), Err(Unchanged), Ok(()), Err(Unchanged)]);
        assert_eq!(run(&status, 1, 20), [Ok(()), Ok(()), Ok(()), Err(Unchanged)]);
        assert_eq!(run(&[Passed; 3], 2, 20), [Err(Unchanged), Err(Unchanged), Ok(())]);
    }

    #[test]
    fn step_that_does_not_fit_passes_turn_to_next() {
        let no_time = |needs, remaining| Err(NoTime { needs, remaining });
        assert_eq!(run(&[Changed; 4], 3, 5), [Ok(()), no_time(2, 0), no_time(3, 0), Ok(())]);
        assert_eq!(
            run(&[NeverPassed; 4], 2, 2),
            [Ok(()), Err(OtherTurn), no_time(3, 2), no_time(4, 2)]
        );
    }

    #[test]
    fn shortest_step_runs_with_no_time_remaining() {
        let no_time = |needs| Err(NoTime { needs, remaining: 0 });
        assert_eq!(run(&[Changed; 3], 1, 0), [Ok(()), no_time(2), no_time(3)]);
    }

    #[test]
    fn empty_queue_has_no_steps() {
        assert_eq!(queue(0, 7).count(), 0);
    }
}
