//! ANALYZE requests: index and column statistics for the SQL optimiser.
//!
//! | Target | Response |
//! |---|---|
//! | index | a histogram and a count-min sketch |
//! | columns | an FM sketch, a count-min sketch and a sample per column, and a histogram of the handle |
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
mod sketch;
mod table;

use fastrand::Rng;
use proto::tipb::AnalyzeType;
use types::{Bytes, KeyRange};

use crate::{
    Budget, Direction, Error, Result, Source,
    codec::DecodeError,
    context::{Context, Settings},
    plan::wire::{Field, Fields},
};
use index::IndexStatistics;
use sketch::CountSketch;
use table::TableStatistics;

/// Executes an encoded `tipb::AnalyzeReq` over `ranges`. Returns an encoded
/// `tipb::AnalyzeIndexResp` or `tipb::AnalyzeColumnsResp`.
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
    let (mut tp, mut index, mut columns) = (0, None, None);
    let mut fields = Fields::of(&request);
    while let Some((tag, field)) = fields.next()? {
        match tag {
            1 => tp = field.int()?,
            5 => index = Some(field.bytes()?),
            6 => columns = Some(field.bytes()?),
            _ => {}
        }
    }
    let mut cx = Context::new(budget, Settings::default());
    match (AnalyzeType::try_from(tp), index, columns) {
        (Ok(AnalyzeType::TypeIndex), Some(index), _) => {
            let statistics = IndexStatistics::new(index, start, &mut cx)?;
            scan(statistics, ranges, source, &mut cx)
        }
        (Ok(AnalyzeType::TypeColumn), _, Some(columns)) => {
            let (high, low) = murmur::hash(&[&request[..], start].concat());
            let rng = Rng::with_seed(high ^ low);
            let statistics = TableStatistics::new(columns, start, rng, &mut cx)?;
            scan(statistics, ranges, source, &mut cx)
        }
        (Ok(AnalyzeType::TypeIndex | AnalyzeType::TypeColumn), ..) => Err(Error::Invalid(
            "analyze request is missing the idx_req or col_req for its type".into(),
        )),
        (Ok(other), ..) => Err(Error::Unsupported(format!("analyze type {}", other.as_str_name()))),
        (Err(_), ..) => Err(Error::Unsupported(format!("analyze type {tp}"))),
    }
}

/// A statistics collector that consumes key-value pairs in key order.
trait Statistics {
    /// Whether the collector needs values as well as keys.
    const READS_VALUES: bool;

    fn insert(&mut self, key: &[u8], value: &[u8], cx: &mut Context<'_>) -> Result<()>;

    /// Returns the memory usage in bytes.
    fn memory(&self) -> usize;

    /// Returns the approximate number of counters updated per row. Used to estimate the CPU cost of
    /// a row.
    fn counters(&self) -> usize;

    /// Returns the encoded response.
    fn finish(self) -> Vec<u8>;
}

fn scan<S: Statistics>(
    mut statistics: S,
    ranges: &[KeyRange],
    source: &mut dyn Source,
    cx: &mut Context<'_>,
) -> Result<Vec<u8>> {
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
            statistics.insert(key, value, cx)?;
            let bytes = key.len() + value.len();
            charge(&statistics, cx, bytes.saturating_add(statistics.counters()))?;
        }
        charge(&statistics, cx, 0)?;
    }
    cx.report_memory(statistics.memory())?;
    Ok(statistics.finish())
}

fn corrupt(key: &[u8]) -> impl Fn(DecodeError) -> Error {
    move |error| Error::Corrupt { key: key.to_vec(), why: error.to_string() }
}

/// Parses a size field and checks that the value is at least `min`. `name` is the field name for
/// the error message.
fn size(field: Field<'_>, min: usize, name: &str) -> Result<usize> {
    let size = field.number()? as i64;
    let valid = usize::try_from(size).ok().filter(|size| min <= *size);
    valid.ok_or_else(|| Error::Invalid(format!("{name} must be at least {min}, got {size}")))
}

/// Allocates a count-min sketch. Returns `None` if `depth` or `width` is zero, because the request
/// then does not ask for a sketch.
fn count_sketch(depth: usize, width: usize, cx: &mut Context<'_>) -> Result<Option<CountSketch>> {
    if depth == 0 || width == 0 {
        return Ok(None);
    }
    let bytes = depth.saturating_mul(width).saturating_mul(size_of::<u32>());
    if isize::MAX as usize <= bytes {
        return Err(Error::Invalid("count-min sketch size exceeds the address space".into()));
    }
    // Check the budget before allocating, since a small request can specify a huge sketch.
    cx.grow(bytes)?;
    Ok(Some(CountSketch::new(depth, width)))
}
