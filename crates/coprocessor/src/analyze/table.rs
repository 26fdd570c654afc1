//! Column statistics, computed from table records.

use fastrand::Rng;
use prost::Message;
use proto::tipb;

use super::{Statistics, column::Column, corrupt, count_sketch, histogram::Histogram, size};
use crate::{
    Error, Result,
    codec::{datum, key},
    context::Context,
    plan::{self, wire::Fields},
    rows::{ColumnInfo, Record, Schema},
};

/// Collects statistics for the requested columns of a table.
pub(super) struct TableStatistics {
    schema: Schema,
    /// The offsets of all columns in the schema.
    offsets: Vec<usize>,
    /// The histogram of the first column, if that column is the handle.
    handles: Option<Histogram>,
    /// The collectors for all columns that `handles` does not cover.
    columns: Vec<Column>,
    depth: usize,
    rng: Rng,
    cells: Vec<u8>,
}

impl TableStatistics {
    /// Parses a `tipb::AnalyzeColumnsReq`. `start` is the start key of the first range.
    pub(super) fn new(
        request: &[u8],
        start: &[u8],
        rng: Rng,
        cx: &mut Context<'_>,
    ) -> Result<TableStatistics> {
        key::table_of(start).map_err(|_| {
            Error::Invalid("start key of the first range is not a record key".into())
        })?;
        let (mut buckets, mut samples, mut hashes, mut depth, mut width) = (1, 0, 0, 0, 0);
        let mut infos = Vec::new();
        let mut fields = Fields::of(request);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => buckets = size(field, 1, "bucket_size")?,
                2 => samples = size(field, 0, "sample_size")?,
                3 => hashes = size(field, 0, "sketch_size")?,
                4 => {
                    infos.push(plan::column(field.bytes()?, cx)?);
                    cx.grow(size_of::<Column>())?;
                }
                5 => depth = size(field, 0, "cmsketch_depth")?,
                6 => width = size(field, 0, "cmsketch_width")?,
                _ => {}
            }
        }
        let has_handle = infos.first().is_some_and(ColumnInfo::is_handle);
        let others = infos.len() - usize::from(has_handle);
        let column = |_| Ok(Column::new(samples, hashes, count_sketch(depth, width, cx)?));
        let columns = (0..others).map(column).collect::<Result<_>>()?;
        Ok(TableStatistics {
            offsets: (0..infos.len()).collect(),
            schema: Schema::of_table(infos, &[], &[])?,
            handles: has_handle.then(|| Histogram::new(buckets)),
            columns,
            depth,
            rng,
            cells: Vec::new(),
        })
    }
}

impl Statistics for TableStatistics {
    const READS_VALUES: bool = true;

    fn insert(&mut self, key: &[u8], value: &[u8], cx: &mut Context<'_>) -> Result<()> {
        key::int_handle(key).map_err(corrupt(key))?;
        self.cells.clear();
        self.schema.write_record(Record::new(key, value), &self.offsets, &mut self.cells, cx)?;

        let mut cells = &self.cells[..];
        if let Some(handles) = &mut self.handles {
            handles.insert(datum::take_encoded(&mut cells).map_err(corrupt(key))?);
        }
        for column in &mut self.columns {
            let cell = datum::take_encoded(&mut cells).map_err(corrupt(key))?;
            column.insert(cell, &mut self.rng);
        }
        Ok(())
    }

    fn memory(&self) -> usize {
        let buffers = self.cells.capacity();
        let handles = self.handles.as_ref().map_or(0, Histogram::memory);
        buffers + handles + self.columns.iter().map(Column::memory).sum::<usize>()
    }

    fn counters(&self) -> usize {
        /// The estimated cost of processing one cell, excluding the count-min sketch. The unit is
        /// the cost of one counter update.
        const BASE_COST: usize = 10;
        self.columns.len().saturating_mul(self.depth.saturating_add(BASE_COST))
    }

    fn finish(self) -> Vec<u8> {
        let collectors = self.columns.into_iter().map(Column::finish).collect();
        let pk_hist = self.handles.map(Histogram::finish);
        tipb::AnalyzeColumnsResp { collectors, pk_hist, row_collector: None }.encode_to_vec()
    }
}
