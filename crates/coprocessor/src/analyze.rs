//! ANALYZE requests: index and column statistics for the SQL optimiser.
//!
//! | Type | Response |
//! |---|---|
//! | `TypeFullSampling` | a row sample; an FM sketch, NULL count and size per column and group |
//! | `TypeIndex` | a histogram, a count-min sketch, an FM sketch and the most frequent entries |
//! | `TypeCommonHandle` | as `TypeIndex`, for a clustered key |
//! | `TypeColumn` | two sketches and a sample per column, and a histogram of the handle |
//! | `TypeMixed` | the responses of `TypeColumn` and `TypeCommonHandle` |
//!
//! TiDB sends `TypeFullSampling` by default. It adds `TypeIndex` for indexes that a row sample
//! cannot describe, such as those on prefixes or expressions. TinySQL and TiDB's statistics of
//! version 1 use the other types.
//!
//! A response covers one region. The client merges the responses of all regions, so every store
//! must compute statistics in the same way. Buckets, hashes and their order match the TinyKV
//! course's store byte for byte, with three exceptions. In these cases, the course's store differs
//! from what TinySQL expects, and this module follows TinySQL:
//!
//! - NULLs in a column are counted separately. They are not counted as values and are not sampled.
//! - For a multi-column index, the count-min sketch counts every column prefix as well as the full
//!   entry. TinySQL uses the prefix counts to estimate `a = 1` from an index on `(a, b)`.
//! - A request may contain any number of ranges. The ranges are scanned in order.

mod column;
mod histogram;
mod index;
mod murmur;
mod records;
mod request;
mod row_sample;
mod sampling;
mod sketch;
mod table;
mod top_n;

use fastrand::Rng;
use prost::Message;
use proto::tipb::AnalyzeType;
use types::{Bytes, KeyRange};

use crate::{
    Budget, Direction, Error, Result, Source,
    codec::{DecodeError, key},
    context::{Context, Settings},
};
use index::IndexStatistics;
use request::Request;
use sampling::FullSampling;
use table::{MixedStatistics, TableStatistics};

/// The estimated cost of processing one cell, excluding the count-min sketch. The unit is the cost
/// of one counter update.
const CELL_COST: usize = 10;

/// Executes an encoded `tipb::AnalyzeReq` over `ranges`. Returns an encoded
/// `tipb::AnalyzeIndexResp`, `tipb::AnalyzeColumnsResp` or `tipb::AnalyzeMixedResp`.
///
/// The ranges must be in ascending order and cover the records of one table or the entries of one
/// index.
///
/// Sampling is deterministic, because this crate has no source of randomness. The seed is derived
/// from the request and the start key of the first range. Repeating a request on a region gives the
/// same response, while different regions use different seeds.
///
/// # Errors
/// Returns an [`Error`] if the request is invalid or unsupported, a read fails, a row is corrupt,
/// or the budget is exceeded.
pub fn analyze(
    request: Bytes,
    ranges: &[KeyRange],
    source: &mut dyn Source,
    budget: &mut dyn Budget,
) -> Result<Vec<u8>> {
    let start = match ranges {
        [first, ..] if !ranges.iter().any(KeyRange::is_empty) => &first.start,
        _ => return Err(Error::Invalid("key ranges are missing, or one of them is empty".into())),
    };

    // Derive the seed from the request, so that a repeated request samples the same rows.
    let (high, low) = murmur::hash(&[&request[..], start].concat());
    let rng = Rng::with_seed(high ^ low);
    let cx = &mut Context::new(budget, Settings::default());

    let request = Request::parse(&request)?;
    let table = || {
        key::table_of(start)
            .map_err(|_| Error::Invalid("start key of the first range is not a record key".into()))
    };
    if !matches!(request.tp, AnalyzeType::TypeIndex | AnalyzeType::TypeSampleIndex) {
        table()?;
    }

    match request.tp {
        AnalyzeType::TypeFullSampling => {
            let statistics = FullSampling::new(request.column_options(cx)?, rng, cx)?;
            scan(statistics, ranges, source, cx)
        }
        AnalyzeType::TypeIndex => {
            let statistics = IndexStatistics::of_index(&request.index_options()?, start, cx)?;
            Ok(scan(statistics, ranges, source, cx)?.encode_to_vec())
        }
        AnalyzeType::TypeCommonHandle => {
            let options = request.index_options()?;
            let statistics = IndexStatistics::of_clustered_key(&options, table()?, cx)?;
            Ok(scan(statistics, ranges, source, cx)?.encode_to_vec())
        }
        AnalyzeType::TypeColumn => {
            let statistics = TableStatistics::new(request.column_options(cx)?, rng, cx)?;
            Ok(scan(statistics, ranges, source, cx)?.encode_to_vec())
        }
        AnalyzeType::TypeMixed => {
            let key = IndexStatistics::of_clustered_key(&request.index_options()?, table()?, cx)?;
            let columns = TableStatistics::new(request.column_options(cx)?, rng, cx)?;
            Ok(scan(MixedStatistics { columns, key }, ranges, source, cx)?.encode_to_vec())
        }
        AnalyzeType::TypeSampleIndex => {
            Err(Error::Unsupported("analyze type TypeSampleIndex".into()))
        }
    }
}

/// A statistics collector that consumes key-value pairs in key order.
trait Statistics {
    type Response;

    /// Whether the collector needs values as well as keys.
    const READS_VALUES: bool;

    fn insert(&mut self, key: &[u8], value: &[u8], cx: &mut Context<'_>) -> Result<()>;

    /// Returns the memory usage in bytes.
    fn memory(&self) -> usize;

    /// Returns the approximate number of counters updated per row. Used to estimate the CPU cost of
    /// a row.
    fn counters(&self) -> usize;

    fn finish(self) -> Self::Response;
}

fn scan<S: Statistics>(
    mut statistics: S,
    ranges: &[KeyRange],
    source: &mut dyn Source,
    cx: &mut Context<'_>,
) -> Result<S::Response> {
    /// The amount of work between budget checks, measured in bytes read plus counters updated.
    const WORK_PER_CHECK: usize = 1 << 20;
    /// The minimum work charged per key-value pair or range. It ensures that the budget is checked
    /// at least once every 1,024 pairs or ranges.
    const MIN_WORK: usize = 1 << 10;

    let mut work = 0_usize;
    let mut charge = |statistics: &S, cx: &mut Context<'_>, more: usize| {
        work = work.saturating_add(MIN_WORK).saturating_add(more);
        if work < WORK_PER_CHECK {
            return Ok(());
        }
        work = 0;
        cx.report_memory(statistics.memory())
    };

    for range in ranges {
        source.seek(range, Direction::Forward, !S::READS_VALUES)?;
        while let Some((key, value)) = source.next()? {
            let mut insert = |key: &[u8], value: &[u8]| {
                statistics.insert(key, value, cx)?;
                let bytes = key.len() + value.len();
                charge(&statistics, cx, bytes.saturating_add(statistics.counters()))
            };
            insert(key, value)?;

            let mut inserted = Ok(());
            source.visit(true, &mut |key, value| {
                if inserted.is_ok() {
                    inserted = insert(key, value);
                }
                inserted.is_ok()
            })?;
            inserted?;
        }
        charge(&statistics, cx, 0)?;
    }

    cx.report_memory(statistics.memory())?;
    Ok(statistics.finish())
}

fn corrupt(key: &[u8]) -> impl Fn(DecodeError) -> Error {
    move |error| Error::Corrupt { key: key.to_vec(), why: error.to_string() }
}
