//! Plans with an `IndexLookUp`, which reads the table rows that the entries of an index point to.
//!
//! Such a plan lists the index branch, a table scan, the `IndexLookUp`, and the executors that read
//! the rows. A store may leave any lookup to the client, by returning the entry in an intermediate
//! output. This store looks up the rows that are in the region of the index entries.

use std::num::NonZeroU64;
use std::rc::Rc;

use proto::tipb::{ExecType, ExecutorExecutionSummary, SelectResponse};
use types::KeyRange;

use super::fields::{INDEX_LOOKUP, OUTPUT_CHANNEL};
use super::request::{OUTPUT_CHANNELS_TAG, Request, Step};
use super::wire::Fields;
use super::{Page, build::Pipeline, run};
use crate::codec::key;
use crate::context::Context;
use crate::exec::LocalRows;
use crate::response::Destination;
use crate::{Error, Result, Source};

/// Returns the keys that an encoded plan may read in addition to its `ranges`. These are the
/// records of the indexed table if the plan has an `IndexLookUp`. They sort after the `ranges`.
pub fn lookup_range(plan: &[u8], ranges: &[KeyRange]) -> Option<KeyRange> {
    let mut fields = Fields::of(plan);
    while fields.next().ok()??.0 != OUTPUT_CHANNELS_TAG {}
    let (table, _) = key::index_of(&ranges.first()?.start).ok()?;
    let start = key::clustered_record_key(table, &[]);
    // Any record key sorts before the prefix with its last byte incremented.
    let mut end = start.clone();
    *end.last_mut()? += 1;
    let is_before_records = |range: &KeyRange| !range.end.is_empty() && range.end <= start;
    let is_one_table = ranges.iter().all(is_before_records);
    is_one_table.then(|| KeyRange::new(start, end))
}

/// The parts of a plan with an `IndexLookUp`.
struct Lookup {
    /// The position of the `IndexLookUp`. The table scan precedes it.
    at: usize,
    /// The columns of an entry that the client needs for its own lookups.
    entry_offsets: Vec<usize>,
    keeps_order: bool,
}

impl Lookup {
    fn read(request: &Request<'_>) -> Result<Lookup> {
        let [channel] = request.channels[..] else {
            return Err(Error::Unsupported("more than one intermediate output channel".into()));
        };

        let mut at = 0;
        let mut entry_offsets = Vec::new();
        let mut fields = Fields::of(channel);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => at = field.number()? as usize,
                2 => field.each_number(|offset| entry_offsets.push(offset as usize))?,
                _ => OUTPUT_CHANNEL.check(tag, field)?,
            }
        }

        // The channel must belong to an index lookup.
        let Some(message) = request.executors.get(at) else {
            return Err(Error::Invalid(format!("output channel names missing executor {at}")));
        };
        let Step { tp, mut fields, .. } = Step::read(message)?;
        if tp != ExecType::TypeIndexLookUp {
            let name = tp.as_str_name();
            return Err(Error::Unsupported(format!("intermediate output of executor {name}")));
        }

        let mut keeps_order = false;
        while let Some((tag, field)) = fields.next()? {
            match tag {
                2 => keeps_order = field.flag()?,
                _ => INDEX_LOOKUP.check(tag, field)?,
            }
        }

        if at < 2
            || Step::read(request.executors[at - 2])?.parent != Some(at as u64)
            || Step::read(request.executors[at - 1])?.tp != ExecType::TypeTableScan
        {
            let message = "executor TypeIndexLookUp must follow an index branch and a table scan";
            return Err(Error::Invalid(message.into()));
        }
        Ok(Lookup { at, entry_offsets, keeps_order })
    }
}

/// Executes a plan that has an intermediate output channel.
pub(super) fn compute(
    request: &Request<'_>,
    ranges: &[KeyRange],
    page_rows: Option<NonZeroU64>,
    source: &mut dyn Source,
    cx: &mut Context<'_>,
) -> Result<Page> {
    let Lookup { at, entry_offsets, keeps_order } = Lookup::read(request)?;
    let readable = source.lookup_range().filter(|_| !keeps_order && page_rows.is_none());
    let local_rows =
        readable.map(|readable| Rc::new(LocalRows { readable, keys: Default::default() }));

    // Scan the index, and collect the keys of the rows that can be read locally.
    let index = Pipeline {
        scan: 0,
        others: 1..at - 1,
        lookup: Some(at),
        local_rows: local_rows.clone(),
        output_offsets: entry_offsets,
        destination: Destination::Intermediate,
    };
    let mut entries = run(request, index, ranges, page_rows, source, cx)?;
    let summaries = &mut entries.details.execution_summaries;
    summaries.truncate(at - 1);

    let keys = local_rows.map(|rows| rows.keys.take()).unwrap_or_default();
    if keys.len() == 0 {
        return Ok(entries.into_page(request, cx));
    }

    // Read those rows with point gets, and run the rest of the plan on them.
    let point_bytes = 3 * keys.memory() + keys.len() * size_of::<KeyRange>();
    cx.retain(entries.response.memory() + point_bytes)?;

    let mut points: Vec<KeyRange> =
        (0..keys.len()).map(|nth| KeyRange::point(keys.get(nth))).collect();
    points.sort_unstable_by(|left, right| left.start.cmp(&right.start));
    let table = Pipeline {
        scan: at - 1,
        others: at + 1..request.executors.len(),
        lookup: Some(at),
        ..Pipeline::whole(request)
    };
    let rows = run(request, table, &points, None, source, cx)?;

    append_summaries(summaries, &rows.details.execution_summaries);
    entries.details.encode_type = rows.details.encode_type;
    let mut page = entries.into_page(request, cx);
    // Concatenated messages decode as one message.
    page.data.extend(rows.response.finish(SelectResponse::default()));
    Ok(page)
}

/// Appends the summaries of the table scan, the `IndexLookUp` and the later executors. The time of
/// an executor includes the time of its inputs.
fn append_summaries(
    summaries: &mut Vec<ExecutorExecutionSummary>,
    table: &[ExecutorExecutionSummary],
) {
    let index_ns = summaries.last().map_or(0, ExecutorExecutionSummary::time_processed_ns);
    summaries.extend(table.first());
    summaries.extend(table.iter().map(|summary| ExecutorExecutionSummary {
        time_processed_ns: Some(index_ns + summary.time_processed_ns()),
        ..*summary
    }));
}
