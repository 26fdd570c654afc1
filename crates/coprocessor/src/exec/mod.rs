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

use crate::batch::Batch;
use crate::context::Context;
use crate::expr::RowError;
use crate::response::ResponseBuilder;
use crate::{Error, Result, Source};

pub(crate) use aggregate::{Aggregation, Call};
pub(crate) use row_wise::{Limit, Projection, Selection};
pub(crate) use scan::{Scan, ScanNeeds};
pub(crate) use state::Aggregate;
pub(crate) use top_n::{Order, TopN};

/// An executor downstream of the scan.
pub(crate) trait Executor {
    /// Processes the selected rows of a non-empty batch. The rows that remain selected afterwards
    /// are passed to the next executor.
    ///
    /// # Errors
    /// Returns the error with the position of the failing row. If the position is non-zero, the
    /// executor's state is unchanged, and the caller may retry with only the preceding rows.
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError>;

    /// Returns whether the executor needs no more input.
    fn is_done(&self) -> bool {
        false
    }

    /// Fills the batch with buffered output rows, or leaves the batch empty if no rows remain.
    /// Called repeatedly after the input ends.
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
    pub(crate) response: ResponseBuilder,
    /// The number of stages at the start of the plan that have finished, because a later executor
    /// needs no more input. The scan counts as the first stage.
    finished_stages: usize,
}

impl<'p> Chain<'p> {
    pub(crate) fn new(
        executors: Vec<Box<dyn Executor + 'p>>,
        response: ResponseBuilder,
    ) -> Chain<'p> {
        let done = executors.iter().rposition(|executor| executor.is_done());
        Chain { executors, response, finished_stages: done.map_or(0, |last| last + 1) }
    }

    /// Runs the plan to completion.
    pub(crate) fn run(
        &mut self,
        mut scan: Scan<'_>,
        source: &mut dyn Source,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let mut batch = scan.new_batch();
        while self.finished_stages == 0 && scan.fill(&mut batch, source, cx)? {
            self.push_batch(&mut batch, 0, cx)?;
        }
        for producer in 0..self.executors.len() {
            while self.finished_stages <= producer + 1 {
                self.executors[producer].drain(&mut batch, cx)?;
                if batch.is_empty() {
                    break;
                }
                self.push_batch(&mut batch, producer + 1, cx)?;
            }
        }
        Ok(())
    }

    /// Pushes a batch through the executors, starting at index `first`.
    ///
    /// If a row fails to evaluate, the preceding rows are still processed. The error is discarded
    /// if those rows are enough to complete the plan. For example, `LIMIT 1` must not fail because
    /// of the second row.
    fn push_batch(&mut self, batch: &mut Batch, first: usize, cx: &mut Context<'_>) -> Result<()> {
        let mut failure: Option<Error> = None;
        let mut next = first;
        while let Some(executor) = self.executors.get_mut(next)
            && !batch.is_empty()
        {
            let checkpoint = cx.warnings_checkpoint();
            if let Err(row_error) = executor.push(batch, cx) {
                batch.truncate_at(row_error.position);
                if !batch.is_empty() {
                    // The preceding rows are retried and will raise their warnings again.
                    cx.rollback_warnings(checkpoint);
                }
                failure = Some(row_error.error);
                continue;
            }
            next += 1;
            if executor.is_done() {
                self.finished_stages = self.finished_stages.max(next);
                failure = None;
            }
        }
        if let Some(failure) = failure {
            return Err(failure);
        }
        self.response.add(batch, cx)?;
        // The batch has been consumed, so leave it out of the total. Its memory is counted again
        // when the batch is refilled.
        let executor_bytes: usize = self.executors.iter().map(|executor| executor.memory()).sum();
        cx.report_memory(executor_bytes + self.response.memory())
    }
}
