//! Ends a coprocessor page in time, however costly its rows are.
//!
//! A page can end only between two batches. Batches double in size, so rows of equal cost end the
//! page within twice its time. A batch overruns further if its rows are much costlier than the
//! earlier ones, or if the thread gets no CPU time. The page then starts again, one row at a time.

use std::{cell::Cell, time::Duration};

use runtime::Clock;

/// A page that has taken this multiple of its time starts again. The page time is a quarter of the
/// request's limit, so the second attempt still ends within that limit.
const RESTART_FACTOR: f64 = 2.5;

/// The timer of one attempt to compute a page.
pub(super) struct PageTimer<'a> {
    clock: &'a dyn Clock,
    due_at: Duration,
    /// `None` in the second attempt, which is never abandoned.
    restart_at: Option<Duration>,
    is_paged: Cell<bool>,
    is_abandoned: Cell<bool>,
}

impl<'a> PageTimer<'a> {
    /// Calls `attempt`, and calls it again if [`check`](Self::check) has failed in the first call.
    pub(super) fn run<T>(
        clock: &'a dyn Clock,
        page_time: Duration,
        attempt: impl Fn(&PageTimer<'a>) -> T,
    ) -> T {
        let start = |restart_after: Option<Duration>| {
            let now = clock.monotonic();
            PageTimer {
                clock,
                due_at: now + page_time,
                restart_at: restart_after.map(|after| now + after),
                is_paged: Cell::new(false),
                is_abandoned: Cell::new(false),
            }
        };

        let first = start(Some(page_time.mul_f64(RESTART_FACTOR)));
        let result = attempt(&first);
        if !first.is_abandoned.get() {
            return result;
        }
        drop(result);
        attempt(&start(None))
    }

    /// Records whether the client has asked for pages, and the plan allows them.
    pub(super) fn set_paged(&self, is_paged: bool) {
        self.is_paged.set(is_paged);
    }

    pub(super) fn is_paged(&self) -> bool {
        self.is_paged.get()
    }

    /// Returns true if the page should end after the current batch.
    pub(super) fn is_due(&self) -> bool {
        self.clock.monotonic() > self.due_at
    }

    pub(super) fn batch_rows_max(&self) -> usize {
        if self.restart_at.is_some() { usize::MAX } else { 1 }
    }

    /// Fails if the attempt must be abandoned. The caller must propagate the error.
    pub(super) fn check(&self) -> coprocessor::Result<()> {
        if self.is_paged() && self.restart_at.is_some_and(|at| self.clock.monotonic() > at) {
            self.is_abandoned.set(true);
            return Err(coprocessor::Error::Aborted("the page is overdue".into()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use runtime::sim::SimClock;

    use super::*;

    /// Evaluates rows that take `row_s` seconds each, and returns how many fit into a page of 15 s.
    fn rows_in_page(row_s: u64, is_paged: bool) -> usize {
        let clock = SimClock::new(Duration::ZERO);
        let attempt = |timer: &PageTimer<'_>| -> coprocessor::Result<usize> {
            timer.set_paged(is_paged);
            let mut rows = 0;
            while rows == 0 || !timer.is_due() {
                for _ in 0..timer.batch_rows_max().min(32) {
                    clock.advance(Duration::from_secs(row_s));
                    timer.check()?;
                    rows += 1;
                }
            }
            Ok(rows)
        };
        PageTimer::run(&clock, Duration::from_secs(15), attempt).unwrap()
    }

    #[test]
    fn overdue_page_starts_again_one_row_at_a_time() {
        assert_eq!(rows_in_page(1, true), 32);
        assert_eq!(rows_in_page(2, true), 8);
        assert_eq!(rows_in_page(100, true), 1);
        assert_eq!(rows_in_page(100, false), 32);
    }
}
