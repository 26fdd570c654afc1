//! Index statistics, computed from index keys alone.

use prost::Message;
use proto::tipb;

use super::{Statistics, corrupt, count_sketch, histogram::Histogram, size, sketch::CountSketch};
use crate::{
    Error, Result,
    codec::{datum, key},
    context::Context,
    plan::wire::Fields,
};

/// Collects the histogram and count-min sketch of an index.
pub(super) struct IndexStatistics {
    table: i64,
    index: i64,
    /// The number of indexed columns. An index key may contain the handle after these columns.
    columns: usize,
    histogram: Histogram,
    counts: Option<CountSketch>,
    depth: usize,
}

impl IndexStatistics {
    /// Parses a `tipb::AnalyzeIndexReq`. The table and index IDs are decoded from `start`, the
    /// start key of the first range.
    pub(super) fn new(
        request: &[u8],
        start: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<IndexStatistics> {
        let (table, index) = key::index_of(start).map_err(|_| {
            Error::Invalid("start key of the first range is not an index key".into())
        })?;
        let (mut buckets, mut columns, mut depth, mut width) = (1, 1, 0, 0);
        let mut fields = Fields::of(request);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => buckets = size(field, 1, "bucket_size")?,
                2 => columns = size(field, 1, "num_columns")?,
                3 => depth = size(field, 0, "cmsketch_depth")?,
                4 => width = size(field, 0, "cmsketch_width")?,
                _ => {}
            }
        }
        let counts = count_sketch(depth, width, cx)?;
        let histogram = Histogram::new(buckets);
        Ok(IndexStatistics { table, index, columns, histogram, counts, depth })
    }
}

impl Statistics for IndexStatistics {
    const READS_VALUES: bool = false;

    fn insert(&mut self, key: &[u8], _: &[u8], _: &mut Context<'_>) -> Result<()> {
        let values = key::index_values(self.table, self.index, key).map_err(corrupt(key))?;
        let mut rest = values;
        for _ in 0..self.columns {
            datum::take_encoded(&mut rest).map_err(corrupt(key))?;
            if let Some(counts) = &mut self.counts {
                counts.insert(&values[..values.len() - rest.len()]);
            }
        }
        self.histogram.insert(&values[..values.len() - rest.len()]);
        Ok(())
    }

    fn memory(&self) -> usize {
        self.histogram.memory() + self.counts.as_ref().map_or(0, CountSketch::memory)
    }

    fn counters(&self) -> usize {
        self.depth.saturating_mul(self.columns)
    }

    fn finish(self) -> Vec<u8> {
        let (hist, cms) = (Some(self.histogram.finish()), self.counts.map(CountSketch::finish));
        tipb::AnalyzeIndexResp { hist, cms, collector: None }.encode_to_vec()
    }
}
