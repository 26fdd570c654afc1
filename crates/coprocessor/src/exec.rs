//! Batch executors.
//!
//! The scan fills a batch, which is then pushed through the other executors in order. An executor
//! can filter the rows, replace them, or buffer state until the input ends. Execution is iterative,
//! so a long plan cannot overflow the stack.

mod aggregate;
mod groups;
mod key;
mod lookup;
mod row_wise;
mod scan;
mod state;
mod top_n;

use std::num::NonZeroU64;
use std::time::Duration;

use proto::tipb::ExecutorExecutionSummary;

use crate::batch::Batch;
use crate::context::Context;
use crate::expr::RowError;
use crate::response::ResponseBuilder;
use crate::{Error, Result, Source};

pub(crate) use aggregate::{Aggregation, Call};
pub(crate) use key::{KeyColumns, Order};
pub(crate) use lookup::{LocalRows, TakeLocalRows};
pub(crate) use row_wise::{Limit, LimitWithTies, PartitionLimit, Projection, Selection};
pub(crate) use scan::{Scan, ScanNeeds};
pub(crate) use state::{Aggregate, Function as AggregateFunction};
pub(crate) use top_n::TopN;

/// A page ends at this size even if it has fewer rows than requested. TiDB asks for up to 50,000
/// rows, which would exceed the memory for responses if the rows are large.
const PAGE_BYTES_MAX: usize = 8 << 20;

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

    /// Returns the number of rows that [`drain`](Executor::drain) would output now, or `None` if
    /// the executor never buffers rows.
    fn buffered_rows(&self) -> Option<usize> {
        None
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
    /// The work of each stage. Empty unless the request asks for execution summaries.
    work: Vec<Work>,
}

/// The work that one stage has done.
#[derive(Clone, Copy, Debug, Default)]
struct Work {
    time: Duration,
    rows: u64,
    batches: u64,
}

impl<'p> Chain<'p> {
    pub(crate) fn new(
        executors: Vec<Box<dyn Executor + 'p>>,
        response: ResponseBuilder,
    ) -> Chain<'p> {
        let done = executors.iter().rposition(|executor| executor.is_done());
        let finished_stages = done.map_or(0, |last| last + 1);
        Chain { executors, response, finished_stages, work: Vec::new() }
    }

    /// Makes the chain measure the work of each stage.
    pub(crate) fn collect_summaries(&mut self) {
        self.work = vec![Work::default(); 1 + self.executors.len()];
    }

    /// Returns a summary of each stage, if they were collected.
    pub(crate) fn summaries(&self) -> Vec<ExecutorExecutionSummary> {
        // The protocol expects the time of an executor to include the time of its input.
        let mut time = Duration::ZERO;
        let summary = |work: &Work| {
            time += work.time;
            ExecutorExecutionSummary {
                time_processed_ns: Some(time.as_nanos() as u64),
                num_produced_rows: Some(work.rows),
                num_iterations: Some(work.batches),
            }
        };
        self.work.iter().map(summary).collect()
    }

    /// Runs the plan until it completes or its result has `page_rows` rows. A page also ends by
    /// time, because a count or a selective filter never fills it. Returns whether a page has ended.
    pub(crate) fn run(
        &mut self,
        scan: &mut Scan<'_>,
        page_rows: Option<NonZeroU64>,
        source: &mut dyn Source,
        cx: &mut Context<'_>,
    ) -> Result<bool> {
        let page_rows = page_rows.filter(|_| self.can_page()).map(NonZeroU64::get);
        source.set_paged(page_rows.is_some());

        let mut batch = scan.new_batch();
        let mut scanned_rows = 0;
        let mut is_page_full = false;

        // Scan until the input ends, the page is full, or an executor needs no more rows.
        while self.finished_stages == 0 {
            // Read exactly the rest of the page while every row reaches the result. Otherwise read
            // whole batches, because a filter may need many rows to find the last one.
            let mut rows_max = usize::MAX;
            if let Some(page_rows) = page_rows {
                let rows = self.result_rows();
                is_page_full = rows >= page_rows || self.response.bytes() >= PAGE_BYTES_MAX;
                if is_page_full {
                    break;
                } else if rows == scanned_rows {
                    rows_max = usize::try_from(page_rows - rows).unwrap_or(usize::MAX);
                }
                rows_max = rows_max.min(source.page_batch_rows_max());
            }

            let start = self.start_work(cx);
            if !scan.fill(&mut batch, rows_max, source, cx)? {
                break;
            }
            self.record_work(0, start, &batch, cx);
            scanned_rows += batch.len() as u64;
            self.push_batch(&mut batch, 0, cx)?;

            if page_rows.is_some() && self.finished_stages == 0 && source.is_page_due() {
                is_page_full = true;
                break;
            }
        }

        // Drain each executor's buffered rows through the executors after it.
        for producer in 0..self.executors.len() {
            while self.finished_stages <= producer + 1 {
                let start = self.start_work(cx);
                self.executors[producer].drain(&mut batch, cx)?;
                if batch.is_empty() {
                    break;
                }
                self.record_work(producer + 1, start, &batch, cx);
                self.push_batch(&mut batch, producer + 1, cx)?;
            }
        }

        Ok(is_page_full)
    }

    /// Returns whether the client can merge the results of several pages. It cannot if another
    /// executor would read the partial results of an aggregation or a top-n.
    fn can_page(&self) -> bool {
        self.executors.iter().rev().skip(1).all(|executor| executor.buffered_rows().is_none())
    }

    /// Returns the number of rows that the response would have if the scan stopped now.
    fn result_rows(&self) -> u64 {
        let buffered = self.executors.last().and_then(|executor| executor.buffered_rows());
        self.response.rows() + buffered.unwrap_or(0) as u64
    }

    fn start_work(&self, cx: &Context<'_>) -> Duration {
        if self.work.is_empty() { Duration::ZERO } else { cx.now() }
    }

    /// Records that a stage has produced `batch` since `start`.
    fn record_work(&mut self, stage: usize, start: Duration, batch: &Batch, cx: &Context<'_>) {
        if let Some(work) = self.work.get_mut(stage) {
            work.time += cx.now().saturating_sub(start);
            work.rows += batch.len() as u64;
            work.batches += 1;
        }
    }

    /// Pushes a batch through the executors, starting at index `first`.
    ///
    /// If a row fails to evaluate, the preceding rows are still processed. The error is discarded
    /// if those rows are enough to complete the plan. For example, `LIMIT 1` must not fail because
    /// of the second row.
    fn push_batch(&mut self, batch: &mut Batch, first: usize, cx: &mut Context<'_>) -> Result<()> {
        let mut failure: Option<Error> = None;
        let mut next = first;
        while next < self.executors.len() && !batch.is_empty() {
            let start = self.start_work(cx);
            let checkpoint = cx.warnings_checkpoint();
            let executor = &mut self.executors[next];

            // On an error, retry with the rows before the failing row.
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
                // The executor needs no more rows, so the failing row is never reached.
                failure = None;
            }
            self.record_work(next, start, batch, cx);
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
