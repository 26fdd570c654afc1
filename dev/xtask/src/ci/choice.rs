//! Selects the long steps for a CI run.
//!
//! The steps form a circular queue whose starting point depends on the git tree. The first step
//! that fits in the remaining time gets this tree's turn, and runs regardless of its history. A
//! machine without stamps therefore runs one long step, rather than all or none. Later steps run
//! only if their sources have changed since they last passed on this machine.

use std::fmt;

/// A step's history on this machine, according to the stamp files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Memory {
    /// The step has passed with the current sources.
    Passed,
    /// The step has passed only with different sources.
    Changed,
    /// The step has never passed on this machine.
    Nothing,
}

/// The reason for omitting a long step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeftOut {
    /// The sources have not changed since the step passed.
    Unchanged,
    /// The step has no history, and another step already took this tree's turn.
    OtherTurn,
    /// The step does not fit in the remaining time.
    NoTime {
        /// The step's estimated duration in minutes.
        needs: u64,
        /// The remaining time in minutes.
        left: u64,
    },
}

impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LeftOut::Unchanged => f.write_str("unchanged since it last passed"),
            LeftOut::OtherTurn => f.write_str("not selected for this git tree"),
            LeftOut::NoTime { needs, left } => {
                write!(f, "needs about {needs} min, but only {left} min remain")
            }
        }
    }
}

/// A step this short may take the turn even when no time remains. A slow machine therefore still
/// runs a long step.
const ALWAYS_FITS_MINUTES: u64 = 1;

/// Returns the order in which to consider `count` steps, starting at an offset derived from `tree`.
pub(crate) fn queue(count: usize, tree: u64) -> impl Iterator<Item = usize> {
    let first = (tree % count.max(1) as u64) as usize;
    (0..count).map(move |place| (first + place) % count)
}

/// Decides whether the next step in the queue runs. `turn_taken` is true if an earlier step has
/// already run.
///
/// # Errors
/// Returns the reason for omitting the step.
pub(crate) fn runs(memory: Memory, needs: u64, left: u64, turn_taken: bool) -> Result<(), LeftOut> {
    match memory {
        Memory::Passed if turn_taken => Err(LeftOut::Unchanged),
        Memory::Nothing if turn_taken => Err(LeftOut::OtherTurn),
        _ if needs <= left || !turn_taken && needs <= ALWAYS_FITS_MINUTES => Ok(()),
        _ => Err(LeftOut::NoTime { needs, left }),
    }
}

#[cfg(test)]
mod tests {
    use super::{LeftOut::*, Memory::*, *};

    /// Runs the selection for steps that take 1, 2, 3, ... minutes, with `remaining` minutes
    /// available.
    fn run(memory: &[Memory], tree: u64, mut left: u64) -> Vec<Result<(), LeftOut>> {
        let mut outcome = vec![Ok(()); memory.len()];
        let mut turn_taken = false;
        for proof in queue(memory.len(), tree) {
            let needs = proof as u64 + 1;
            outcome[proof] = runs(memory[proof], needs, left, turn_taken);
            if outcome[proof].is_ok() {
                turn_taken = true;
                left = left.saturating_sub(needs);
            }
        }
        outcome
    }

    #[test]
    fn without_a_memory_each_tree_runs_one_and_in_time_all_have_their_turn() {
        for tree in 0..8 {
            let outcome = run(&[Nothing; 4], tree, 20);
            let ran: Vec<usize> = (0..4).filter(|proof| outcome[*proof].is_ok()).collect();
            assert_eq!(ran, [tree as usize % 4]);
            assert_eq!(outcome.iter().filter(|proof| **proof == Err(OtherTurn)).count(), 3);
        }
    }

    #[test]
    fn what_has_changed_runs_and_what_has_not_waits_for_its_turn() {
        let memory = [Changed, Passed, Changed, Passed];
        assert_eq!(run(&memory, 0, 20), [Ok(()), Err(Unchanged), Ok(()), Err(Unchanged)]);
        assert_eq!(run(&memory, 1, 20), [Ok(()), Ok(()), Ok(()), Err(Unchanged)]);
        assert_eq!(run(&[Passed; 3], 2, 20), [Err(Unchanged), Err(Unchanged), Ok(())]);
    }

    #[test]
    fn what_does_not_fit_says_so_and_leaves_its_turn_to_the_next() {
        let no_time = |needs, left| Err(NoTime { needs, left });
        assert_eq!(run(&[Changed; 4], 3, 5), [Ok(()), no_time(2, 0), no_time(3, 0), Ok(())]);
        assert_eq!(
            run(&[Nothing; 4], 2, 2),
            [Ok(()), Err(OtherTurn), no_time(3, 2), no_time(4, 2)]
        );
    }

    #[test]
    fn a_run_without_time_still_runs_the_shortest() {
        let no_time = |needs| Err(NoTime { needs, left: 0 });
        assert_eq!(run(&[Changed; 3], 1, 0), [Ok(()), no_time(2), no_time(3)]);
    }

    #[test]
    fn there_may_be_no_proofs() {
        assert_eq!(queue(0, 7).count(), 0);
    }
}
