//! Which of the long proofs a run has time for.
//!
//! They stand in a queue that begins at another place with each tree. The first that fits into the time has its turn,
//! whatever is known of it, so that a machine without a memory runs neither none of them nor all. Of the others those
//! run whose sources have changed since they last passed here.

use std::fmt;

/// What the stamps of this machine say about a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Memory {
    /// It has passed with these sources.
    Passed,
    /// It has passed with other sources.
    Changed,
    /// It has never passed here.
    Nothing,
}

/// Why a proof was left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeftOut {
    /// It would find what it found before.
    Unchanged,
    /// Another proof had this tree's turn.
    OtherTurn,
    /// The run would take too long.
    NoTime {
        /// About how many minutes it takes.
        needs: u64,
        /// How many there were.
        left: u64,
    },
}

impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LeftOut::Unchanged => f.write_str("unchanged since it passed"),
            LeftOut::OtherTurn => f.write_str("not this tree's turn"),
            LeftOut::NoTime { needs, left } => {
                write!(f, "takes about {needs} min, and {left} were left")
            }
        }
    }
}

/// So short a proof has its turn even if no time is left: a slow machine is not to prove less for ever.
const ALWAYS_FITS_MINUTES: u64 = 1;

/// The order in which `count` proofs get their chance.
pub(crate) fn queue(count: usize, tree: u64) -> impl Iterator<Item = usize> {
    let first = (tree % count.max(1) as u64) as usize;
    (0..count).map(move |place| (first + place) % count)
}

/// Whether the next proof of the queue runs; `turn_taken` says whether one before it has.
///
/// # Errors
/// Why not.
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

    /// What becomes of proofs of 1, 2, 3... minutes in a run that has `left` minutes for them.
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
