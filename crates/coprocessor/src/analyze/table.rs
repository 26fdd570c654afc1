//! Column statistics of version 1, computed from table records. Each column has its own sample.

use fastrand::Rng;
use proto::tipb;

use super::{
    CELL_COST, Statistics,
    column::Column,
    histogram::Histogram,
    index::IndexStatistics,
    records::Records,
    request::{ColumnOptions, Version, reject_if},
    sketch::CountSketch,
};
use crate::{Result, context::Context};

/// Collects statistics for the requested columns of a table.
pub(super) struct TableStatistics {
    records: Records,
    /// The histogram of the first column, if that column is the handle.
    handles: Option<Histogram>,
    /// The collectors for all columns that `handles` does not cover.
    columns: Vec<Column>,
    depth: usize,
    rng: Rng,
}

/// Collects statistics for the columns and the clustered key of a table in one scan.
pub(super) struct MixedStatistics {
    pub(super) columns: TableStatistics,
    pub(super) key: IndexStatistics,
}

impl TableStatistics {
    pub(super) fn new(
        options: ColumnOptions,
        rng: Rng,
        cx: &mut Context<'_>,
    ) -> Result<TableStatistics> {
        reject_if(options.version == Version::Two, "version 2 without TypeFullSampling")?;
        reject_if(options.sample_rate != 0.0, "sample_rate without TypeFullSampling")?;
        reject_if(!options.groups.is_empty(), "column_groups without TypeFullSampling")?;

        let infos = &options.table.columns;
        let has_handle = infos.first().is_some_and(|first| first.is_handle());
        let others = infos.len() - usize::from(has_handle);
        cx.grow(others * size_of::<Column>())?;

        let column = |_| {
            let counts = CountSketch::allocate(options.counts, cx)?;
            Ok(Column::new(options.samples, options.hashes, counts))
        };
        Ok(TableStatistics {
            columns: (0..others).map(column).collect::<Result<_>>()?,
            records: Records::new(options.table)?,
            handles: has_handle.then(|| Histogram::new(options.buckets)),
            depth: options.counts.depth,
            rng,
        })
    }
}

impl Statistics for TableStatistics {
    type Response = tipb::AnalyzeColumnsResp;

    const READS_VALUES: bool = true;

    fn insert(&mut self, key: &[u8], value: &[u8], cx: &mut Context<'_>) -> Result<()> {
        self.records.read(key, value, cx)?;
        let mut cells = self.records.cells();
        if let Some(handles) = &mut self.handles
            && let Some(handle) = cells.next()
        {
            handles.insert(handle.collated);
        }
        for (column, cell) in self.columns.iter_mut().zip(cells) {
            column.insert(cell.collated, &mut self.rng);
        }
        Ok(())
    }

    fn memory(&self) -> usize {
        self.records.memory()
            + self.handles.as_ref().map_or(0, Histogram::memory)
            + self.columns.iter().map(Column::memory).sum::<usize>()
    }

    fn counters(&self) -> usize {
        self.columns.len().saturating_mul(self.depth.saturating_add(CELL_COST))
    }

    fn finish(self) -> tipb::AnalyzeColumnsResp {
        tipb::AnalyzeColumnsResp {
            collectors: self.columns.into_iter().map(Column::finish).collect(),
            pk_hist: self.handles.map(|handles| handles.finish(Version::One)),
            row_collector: None,
        }
    }
}

impl Statistics for MixedStatistics {
    type Response = tipb::AnalyzeMixedResp;

    const READS_VALUES: bool = true;

    fn insert(&mut self, key: &[u8], value: &[u8], cx: &mut Context<'_>) -> Result<()> {
        self.key.insert(key, value, cx)?;
        self.columns.insert(key, value, cx)
    }

    fn memory(&self) -> usize {
        self.key.memory() + self.columns.memory()
    }

    fn counters(&self) -> usize {
        self.key.counters().saturating_add(self.columns.counters())
    }

    fn finish(self) -> tipb::AnalyzeMixedResp {
        let columns_resp = Some(self.columns.finish());
        let index_resp = Some(self.key.finish());
        tipb::AnalyzeMixedResp { columns_resp, index_resp }
    }
}
