//! Batch executors.
//!
//! The scan fills a batch, which is then pushed through the other executors in order. An executor
//! can filter the rows, replace them, or buffer state until the input ends. Execution is iterative,
//! so a long plan cannot overflow the stack.

mod aggregate;
mod groups;
mod row_wise;
mod scan;
mod state;
mod top_n;

use crate::answer::Answer;
use crate::batch::Batch;
use crate::context::Context;
use crate::expr::Fault;
use crate::{Error, Result, Source};

pub(crate) use aggregate::{Aggregation, Call};
pub(crate) use row_wise::{Limit, Projection, Selection};
pub(crate) use scan::{Scan, Wanted};
pub(crate) use state::Aggregate;
pub(crate) use top_n::{Order, TopN};

/// An executor downstream of the scan.
pub(crate) trait Executor {
    /// Processes the selected rows of a non-empty batch. The rows that are selected on return go to
    /// the next executor.
    ///
    /// # Errors
    /// Returns the position of the failing row. If the position is non-zero, the executor's state
    /// is unchanged, and the caller may retry with the rows before it.
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), Fault>;

    /// Returns whether the executor needs no more input.
    fn has_enough(&self) -> bool {
        false
    }

    /// Fills the batch with buffered output rows, or leaves it empty if none remain. Called
    /// repeatedly after the input ends.
    fn drain(&mut self, batch: &mut Batch, _cx: &mut Context<'_>) -> Result<()> {
        batch.truncate(0);
        Ok(())
    }

    /// Returns the memory usage in bytes.
    fn memory(&self) -> usize {
        0
    }
}

/// The executors downstream of the scan, and the response that receives their output.
pub(crate) struct Chain<'p> {
    pub(crate) executors: Vec<Box<dyn Executor + 'p>>,
    pub(crate) answer: Answer,
    /// The number of leading stages whose output is no longer needed. The scan is the first stage.
    done: usize,
}

impl<'p> Chain<'p> {
    pub(crate) fn new(executors: Vec<Box<dyn Executor + 'p>>, answer: Answer) -> Chain<'p> {
        let done = executors.iter().rposition(|executor| executor.has_enough());
        Chain { executors, answer, done: done.map_or(0, |last| last + 1) }
    }

    /// Runs the plan to completion.
    pub(crate) fn run(
        &mut self,
        mut scan: Scan<'_>,
        source: &mut dyn Source,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let mut batch = scan.new_batch();
        while self.done == 0 && scan.fill(&mut batch, source, cx)? {
            self.pass(&mut batch, 0, cx)?;
        }
        for giver in 0..self.executors.len() {
            while self.done <= giver + 1 {
                self.executors[giver].drain(&mut batch, cx)?;
                if batch.is_empty() {
                    break;
                }
                self.pass(&mut batch, giver + 1, cx)?;
            }
        }
        Ok(())
    }

    /// Pushes a batch through the executors, starting at index `first`.
    ///
    /// An evaluation error fails the request only if the rows before the failing one do not satisfy
    /// the plan. For example, `LIMIT 1` must not fail on the second row.
    fn pass(&mut self, batch: &mut Batch, first: usize, cx: &mut Context<'_>) -> Result<()> {
        let mut failure: Option<Error> = None;
        let mut next = first;
        while let Some(executor) = self.executors.get_mut(next)
            && !batch.is_empty()
        {
            let noted = cx.warnings_noted();
            if let Err(fault) = executor.push(batch, cx) {
                batch.cut(fault.place);
                if !batch.is_empty() {
                    // The preceding rows are retried and will raise their warnings again.
                    cx.forget_warnings(noted);
                }
                failure = Some(fault.error);
                continue;
            }
            next += 1;
            if executor.has_enough() {
                self.done = self.done.max(next);
                failure = None;
            }
        }
        if let Some(failure) = failure {
            return Err(failure);
        }
        self.answer.add(batch, cx)?;
        // Exclude the consumed batch from the total. Its memory is counted again when it is
        // refilled.
        let kept: usize = self.executors.iter().map(|executor| executor.memory()).sum();
        cx.count(kept + self.answer.memory())
    }
}
