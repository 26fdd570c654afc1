//! Parses and executes DAG requests.

mod backfill;
mod build;
mod fields;
mod lookup;
pub(crate) mod node;
mod request;
mod scan;
pub(crate) mod wire;

pub use lookup::lookup_range;
pub(crate) use node::column;

use std::num::NonZeroU64;

use prost::Message;
use proto::tipb;
use types::{Bytes, KeyRange};

use crate::context::{Context, Dialect};
use crate::response::ResponseBuilder;
use crate::{Budget, Error, Result, Source};

use build::Pipeline;
use request::Request;

/// The response to a DAG request that may stop early.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The encoded `tipb::SelectResponse`.
    pub data: Vec<u8>,
    /// The keys that the response covers, or `None` if it covers all of the request's ranges. The
    /// client requests the next page with the rest of its ranges.
    pub covered: Option<KeyRange>,
}

/// Executes an encoded `tipb::DAGRequest` over `ranges` and returns an encoded
/// `tipb::SelectResponse`.
///
/// The ranges must be in ascending order, even for a reverse scan. They must cover the records of
/// one table or the entries of one index, in any of the table's partitions.
///
/// A MySQL evaluation error, such as an overflowing sum, is returned as a response that has `error`
/// set and no rows. So is a permanent error of an index backfill, which TiDB would otherwise retry.
///
/// # Errors
/// Returns an [`Error`] for any other failure.
pub fn select(
    plan: Bytes,
    ranges: &[KeyRange],
    source: &mut dyn Source,
    budget: &mut dyn Budget,
) -> Result<Vec<u8>> {
    select_page(plan, ranges, None, source, budget).map(|page| page.data)
}

/// Like [`select`], but stops scanning once the result has about `page_rows` rows.
///
/// A page is the complete result of the plan over the keys that it covers. An aggregation or a
/// top-n therefore returns partial results, which the client merges as it does those of several
/// regions.
///
/// # Errors
/// Fails like [`select`].
pub fn select_page(
    plan: Bytes,
    ranges: &[KeyRange],
    page_rows: Option<NonZeroU64>,
    source: &mut dyn Source,
    budget: &mut dyn Budget,
) -> Result<Page> {
    execute(&plan, ranges, page_rows, source, budget)
        .or_else(|error| backfill::fail_job(&plan, error))
}

fn execute(
    plan: &[u8],
    ranges: &[KeyRange],
    page_rows: Option<NonZeroU64>,
    source: &mut dyn Source,
    budget: &mut dyn Budget,
) -> Result<Page> {
    let request = Request::read(plan)?;
    // TiDB sends an empty range for a condition such as `id > 1 AND id < 2`.
    let rejects_empty = request.settings.dialect == Dialect::TinySql;
    if ranges.is_empty() || (rejects_empty && ranges.iter().any(KeyRange::is_empty)) {
        return Err(Error::Invalid("key ranges are missing, or one of them is empty".into()));
    }
    let mut cx = Context::new(budget, request.settings.clone());
    match compute(request, ranges, page_rows, source, &mut cx) {
        Err(Error::Value { code, message }) => {
            let error = tipb::Error { code: Some(code), msg: Some(message) };
            let response = tipb::SelectResponse { error: Some(error), ..cx.take_warnings() };
            Ok(Page { data: response.encode_to_vec(), covered: None })
        }
        result => result,
    }
}

fn compute(
    request: Request<'_>,
    ranges: &[KeyRange],
    page_rows: Option<NonZeroU64>,
    source: &mut dyn Source,
    cx: &mut Context<'_>,
) -> Result<Page> {
    if !request.channels.is_empty() {
        return lookup::compute(&request, ranges, page_rows, source, cx);
    }
    let output = run(&request, Pipeline::whole(&request), ranges, page_rows, source, cx)?;
    Ok(output.into_page(&request, cx))
}

/// The result of a pipeline.
struct Output {
    response: ResponseBuilder,
    /// The fields of the response other than rows and warnings.
    details: tipb::SelectResponse,
    covered: Option<KeyRange>,
}

fn run(
    request: &Request<'_>,
    pipeline: Pipeline,
    ranges: &[KeyRange],
    page_rows: Option<NonZeroU64>,
    source: &mut dyn Source,
    cx: &mut Context<'_>,
) -> Result<Output> {
    let (mut scan, mut chain) = build::build(request, pipeline, ranges, cx)?;
    let is_page_full = chain.run(&mut scan, page_rows, source, cx)?;
    let covered = if is_page_full { scan.covered(ranges) } else { None };
    let details = tipb::SelectResponse {
        output_counts: scan.into_range_counts(),
        execution_summaries: chain.summaries(),
        encode_type: request.prefers_chunks.then_some(chain.response.encoding().into()),
        ..Default::default()
    };
    Ok(Output { response: chain.response, details, covered })
}

impl Output {
    fn into_page(mut self, request: &Request<'_>, cx: &mut Context<'_>) -> Page {
        if request.wants_summaries {
            // The client expects a summary for each executor, even for one that did not run.
            let idle = tipb::ExecutorExecutionSummary {
                time_processed_ns: Some(0),
                num_produced_rows: Some(0),
                num_iterations: Some(0),
            };
            self.details.execution_summaries.resize(request.executors.len(), idle);
        }
        let tipb::SelectResponse { warnings, warning_count, .. } = cx.take_warnings();
        let details = tipb::SelectResponse { warnings, warning_count, ..self.details };
        Page { data: self.response.finish(details), covered: self.covered }
    }
}
