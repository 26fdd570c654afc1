//! Statistics of version 2 (`TypeFullSampling`): a sample of whole rows, and totals over all rows.
//!
//! TiDB builds the histograms of columns and indexes from the sample. It also computes virtual
//! columns from the sample, so the store reads them as their default value, NULL.

use fastrand::Rng;
use proto::tipb;

use super::{
    CELL_COST, Statistics, murmur,
    records::Records,
    request::{ColumnOptions, reject_if},
    row_sample::RowSample,
    sketch::DistinctSketch,
};
use crate::{Result, context::Context};

/// Collects the row sample, and the totals of each column and column group.
pub(super) struct FullSampling {
    records: Records,
    rows: i64,
    sample: RowSample,
    columns: Vec<Totals>,
    /// The column offsets and totals of each group. A group of one column uses that column's totals.
    groups: Vec<(Vec<usize>, Totals)>,
    /// The work per row, as [`Statistics::counters`] reports it.
    cost: usize,
    /// The hash and size of each cell of the current row. Both are zero for NULL.
    cells: Vec<(u64, i64)>,
    /// The hashes of one group's cells.
    group_hashes: Vec<u8>,
}

/// The totals of a column or a group.
#[derive(Clone)]
struct Totals {
    nulls: i64,
    /// The size of all values in bytes, excluding their datum flags.
    bytes: i64,
    distinct: DistinctSketch,
}

impl FullSampling {
    pub(super) fn new(
        options: ColumnOptions,
        rng: Rng,
        cx: &mut Context<'_>,
    ) -> Result<FullSampling> {
        // TiDB also sends `bucket_size`, although it builds the histograms itself.
        reject_if(!options.counts.is_empty(), "count-min sketch with TypeFullSampling")?;
        let columns = options.table.columns.len();
        let groups = options.groups;
        cx.grow((columns + groups.len()) * size_of::<Totals>())?;
        let totals =
            || Totals { nulls: 0, bytes: 0, distinct: DistinctSketch::new(options.hashes) };
        Ok(FullSampling {
            records: Records::new(options.table)?,
            rows: 0,
            sample: RowSample::new(options.samples, options.sample_rate, rng),
            cost: CELL_COST * (columns + groups.iter().map(Vec::len).sum::<usize>()),
            columns: (0..columns).map(|_| totals()).collect(),
            groups: groups.into_iter().map(|offsets| (offsets, totals())).collect(),
            cells: Vec::new(),
            group_hashes: Vec::new(),
        })
    }
}

impl Statistics for FullSampling {
    type Response = Vec<u8>;

    const READS_VALUES: bool = true;

    fn insert(&mut self, key: &[u8], value: &[u8], cx: &mut Context<'_>) -> Result<()> {
        self.records.read(key, value, cx)?;
        self.rows += 1;
        self.sample.offer(self.records.cells().map(|cell| cell.datum));

        self.cells.clear();
        for (totals, cell) in self.columns.iter_mut().zip(self.records.cells()) {
            let summary =
                (!cell.is_null()).then(|| (totals.distinct.hash(cell.collated), cell.size()));
            totals.add(summary);
            self.cells.push(summary.unwrap_or_default());
        }

        // A group of several columns is never NULL, even if all its cells are.
        for (offsets, totals) in self.groups.iter_mut().filter(|(offsets, _)| offsets.len() != 1) {
            let cells = offsets.iter().map(|offset| self.cells[*offset]);
            self.group_hashes.clear();
            self.group_hashes.extend(cells.clone().flat_map(|(hash, _)| hash.to_le_bytes()));
            let size = cells.map(|(_, size)| size).sum();
            totals.add(Some((murmur::hash(&self.group_hashes).0, size)));
        }
        Ok(())
    }

    fn memory(&self) -> usize {
        // `finish` copies the totals of a column for each group of only that column.
        let groups = self.groups.iter().map(|(offsets, totals)| match offsets[..] {
            [only] => &self.columns[only],
            _ => totals,
        });
        let all = self.columns.iter().chain(groups);
        let offsets = self.groups.iter().map(|(offsets, _)| size_of_val(&offsets[..]));
        self.records.memory()
            + self.sample.memory()
            + all.map(|totals| size_of::<Totals>() + totals.distinct.memory()).sum::<usize>()
            + offsets.sum::<usize>()
    }

    fn counters(&self) -> usize {
        self.cost
    }

    fn finish(self) -> Vec<u8> {
        let mut collector =
            tipb::RowSampleCollector { count: Some(self.rows), ..Default::default() };
        let group_totals = |(offsets, totals): (Vec<usize>, Totals)| match offsets[..] {
            [only] => self.columns[only].clone(),
            _ => totals,
        };
        let groups = Vec::from_iter(self.groups.into_iter().map(group_totals));
        for totals in self.columns.into_iter().chain(groups) {
            collector.null_counts.push(totals.nulls);
            collector.total_size.push(totals.bytes);
            collector.fm_sketch.push(totals.distinct.finish());
        }
        self.sample.into_response(&collector)
    }
}

impl Totals {
    /// Adds a value, given as its hash and size. `None` stands for NULL.
    fn add(&mut self, value: Option<(u64, i64)>) {
        match value {
            None => self.nulls += 1,
            Some((hash, size)) => {
                self.bytes += size;
                self.distinct.insert_hash(hash);
            }
        }
    }
}
