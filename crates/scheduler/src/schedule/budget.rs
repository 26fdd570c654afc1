//! Bounds the work of a scheduling step, because timestamps wait for the same lock.
//!
//! Work is counted rather than timed, which keeps the core deterministic. The unit is a *comparison*:
//! judging one store for one region. A step that runs out of budget resumes on the next tick.

use std::cell::Cell;

/// The number of comparisons in one step.
pub const STEP_BUDGET: usize = 5_000;

/// The cost of starting an operator, in comparisons.
pub(crate) const OPERATOR_COST: usize = 64;

/// A step never stops within a region. This part of the budget lets it finish the last one, which
/// may compare each of its peers with 100 stores.
const RESERVE: usize = 1_000;

/// The work of the running step. Outside a step, there is no limit.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    spent: Cell<Option<usize>>,
    /// The index at which the step's [`search`](Budget::search) resumes.
    pub(crate) cursor: Cell<usize>,
    /// The most that any step has spent.
    pub(crate) peak: usize,
    /// Called at the start and at the end of each step, so that a benchmark can time it.
    pub(crate) observer: Option<fn()>,
}

impl Budget {
    pub(crate) fn start_step(&mut self) {
        assert!(self.spent.get().is_none(), "a nested step would reset the budget");
        self.observer.inspect(|observe| observe());
        self.spent.set(Some(0));
    }

    pub(crate) fn end_step(&mut self) {
        self.peak = self.peak.max(self.spent.take().unwrap_or(0));
        self.observer.inspect(|observe| observe());
    }

    pub(crate) fn charge(&self, comparisons: usize) {
        self.spent.set(self.spent.get().map(|spent| spent + comparisons));
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.spent.get() >= Some(STEP_BUDGET - RESERVE)
    }

    pub(crate) fn is_half_spent(&self) -> bool {
        self.spent.get() >= Some((STEP_BUDGET - RESERVE) / 2)
    }

    /// Tries the indexes below `len` in order, and returns the first result. If the first indexes use
    /// up the budget in vain, later searches give each of the others a turn before they start over.
    pub(crate) fn search<T>(
        &self,
        len: usize,
        mut attempt: impl FnMut(usize) -> Option<T>,
    ) -> Option<T> {
        let first = self.cursor.take();
        let had_little_left = first == 0 && self.is_half_spent();
        for index in first..len {
            if self.is_spent() && index > first {
                self.cursor.set(if had_little_left { 0 } else { index });
                return None;
            }
            if let Some(found) = attempt(index) {
                self.cursor.set(if first == 0 { 0 } else { index + 1 });
                return Some(found);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_gets_past_costly_failures_and_starts_over() {
        let mut budget = Budget::default();
        let found = [(); 7].map(|()| {
            budget.start_step();
            let found = budget.search(10, |index| {
                budget.charge(900);
                (index >= 7).then_some(index)
            });
            budget.end_step();
            found
        });
        assert_eq!(found, [None, Some(7), Some(8), Some(9), None, None, Some(7)]);
        assert!(budget.peak <= STEP_BUDGET);
    }
}
