//! Statistics of an index or a clustered key, computed from keys alone.

use proto::tipb;

use super::{
    Statistics, corrupt,
    histogram::Histogram,
    request::{IndexOptions, Version, reject_if},
    sketch::{CountSketch, DistinctSketch},
    top_n::TopN,
};
use crate::{
    Error, Result,
    codec::{DecodeError, datum, key},
    context::Context,
};

/// Collects the histogram, sketches and most frequent values of an index.
pub(super) struct IndexStatistics {
    /// The part of each key that precedes the indexed values.
    prefix: Vec<u8>,
    /// The number of indexed columns. A key may continue with a partition ID and a handle.
    columns: usize,
    version: Version,
    histogram: Histogram,
    counts: Option<CountSketch>,
    distinct: Option<DistinctSketch>,
    top_n: Option<TopN>,
}

impl IndexStatistics {
    /// Creates a collector for the index that contains `start`, the start key of the first range.
    pub(super) fn of_index(
        options: &IndexOptions,
        start: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<IndexStatistics> {
        let (table, index) = key::index_of(start).map_err(|_| {
            Error::Invalid("start key of the first range is not an index key".into())
        })?;
        IndexStatistics::new(options, key::index_key(table, index, &[], None), cx)
    }

    /// Creates a collector for the clustered key of a table.
    pub(super) fn of_clustered_key(
        options: &IndexOptions,
        table: i64,
        cx: &mut Context<'_>,
    ) -> Result<IndexStatistics> {
        let mut prefix = key::record_key(table, 0);
        prefix.truncate(prefix.len() - size_of::<i64>());
        IndexStatistics::new(options, prefix, cx)
    }

    fn new(
        options: &IndexOptions,
        prefix: Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<IndexStatistics> {
        // TiDB also sends `top_n_size` with version 1, which defines no top-n for indexes.
        let has_top_n = options.version == Version::Two && options.top_n != 0;
        reject_if(has_top_n && options.counts.is_empty(), "top_n_size without a count-min sketch")?;
        Ok(IndexStatistics {
            prefix,
            columns: options.columns,
            version: options.version,
            histogram: Histogram::new(options.buckets),
            counts: CountSketch::allocate(options.counts, cx)?,
            distinct: options.hashes.map(DistinctSketch::new),
            top_n: has_top_n.then(|| TopN::new(options.top_n)),
        })
    }
}

impl Statistics for IndexStatistics {
    type Response = tipb::AnalyzeIndexResp;

    const READS_VALUES: bool = false;

    fn insert(&mut self, key: &[u8], _: &[u8], _: &mut Context<'_>) -> Result<()> {
        let values = key.strip_prefix(&self.prefix[..]);
        let values =
            values.ok_or(DecodeError::Invalid("key for this index")).map_err(corrupt(key))?;

        // The count-min sketch counts every prefix of the indexed columns.
        let mut rest = values;
        for _ in 0..self.columns {
            datum::take_encoded(&mut rest).map_err(corrupt(key))?;
            if let Some(counts) = &mut self.counts {
                counts.insert(&values[..values.len() - rest.len()]);
            }
        }

        let entry = &values[..values.len() - rest.len()];
        self.histogram.insert(entry);
        if let Some(distinct) = &mut self.distinct {
            distinct.insert(entry);
        }
        if let Some(top_n) = &mut self.top_n {
            top_n.insert(entry);
        }
        Ok(())
    }

    fn memory(&self) -> usize {
        self.histogram.memory()
            + self.counts.as_ref().map_or(0, CountSketch::memory)
            + self.distinct.as_ref().map_or(0, DistinctSketch::memory)
            + self.top_n.as_ref().map_or(0, TopN::memory)
    }

    fn counters(&self) -> usize {
        self.counts.as_ref().map_or(0, CountSketch::depth).saturating_mul(self.columns)
    }

    fn finish(self) -> tipb::AnalyzeIndexResp {
        let top_n = self.top_n.map(TopN::finish).unwrap_or_default();
        tipb::AnalyzeIndexResp {
            hist: Some(self.histogram.finish(self.version)),
            cms: self.counts.map(|counts| counts.finish(top_n)),
            collector: self.distinct.map(|distinct| tipb::SampleCollector {
                fm_sketch: Some(distinct.finish()),
                ..Default::default()
            }),
        }
    }
}
