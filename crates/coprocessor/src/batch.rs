//! Batches of rows passed between executors.
//!
//! A batch holds rows in their encoded form (see [`rows`](crate::rows)). A column is decoded when
//! an expression first reads the column, and only for the rows that are still selected at that
//! point. Filters shrink the selection vector and never move row data.

use std::borrow::Cow;
use std::rc::Rc;

use crate::Result;
use crate::column::{Blobs, Column};
use crate::context::Context;
use crate::rows::{Decoded, Record, Schema};

/// Maximum number of rows per batch, chosen so that decoded columns fit in the CPU cache.
pub(crate) const ROWS_MAX: usize = 1024;
/// A batch is full once its encoded rows and decoded strings reach this many bytes, even if it has
/// fewer than [`ROWS_MAX`] rows.
const BYTES_MAX: usize = 1 << 20;

/// A batch of rows with a selection vector.
#[derive(Debug)]
pub(crate) struct Batch {
    schema: Rc<Schema>,
    /// The total number of rows, including those that were filtered out.
    len: usize,
    /// The encoded rows. Empty if the plan needs only the decoded columns.
    rows: Blobs,
    /// The positions of the selected rows, ascending. `None` selects all rows.
    selected: Option<Vec<u32>>,
    columns: Vec<Decoded>,
}

/// Row positions within a batch, in ascending order.
#[derive(Clone, Debug)]
pub(crate) enum Positions<'a> {
    /// All positions in `0..len`, where `len` is the variant's value.
    All(usize),
    /// An explicit list of positions.
    Subset(Cow<'a, [u32]>),
}

impl Positions<'_> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Positions::All(len) => *len,
            Positions::Subset(positions) => positions.len(),
        }
    }

    /// Returns the batch position of the `nth` row.
    #[inline]
    pub(crate) fn get(&self, nth: usize) -> usize {
        match self {
            Positions::All(_) => nth,
            Positions::Subset(positions) => positions[nth] as usize,
        }
    }

    /// Returns the subset of positions at the given indices.
    pub(crate) fn pick(&self, indices: &[u32]) -> Positions<'static> {
        let positions = indices.iter().map(|&nth| self.get(nth as usize) as u32);
        Positions::Subset(Cow::Owned(positions.collect()))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = usize> {
        (0..self.len()).map(|nth| self.get(nth))
    }
}

impl Batch {
    /// Creates an empty batch.
    pub(crate) fn new(schema: &Rc<Schema>) -> Batch {
        Batch {
            schema: schema.clone(),
            len: 0,
            rows: Blobs::default(),
            selected: None,
            columns: Vec::new(),
        }
    }

    /// Clears the batch and switches it to `schema`.
    pub(crate) fn reset(&mut self, schema: &Rc<Schema>) {
        if !Rc::ptr_eq(&self.schema, schema) {
            self.schema = schema.clone();
        }
        self.len = 0;
        self.rows.clear();
        self.selected = None;
        self.columns.clear();
    }

    /// Returns the number of selected rows.
    pub(crate) fn len(&self) -> usize {
        self.selected.as_ref().map_or(self.len, Vec::len)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether the batch has reached its row or byte limit.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.len >= ROWS_MAX || self.rows.data_len() + data_len(&self.columns) >= BYTES_MAX
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory(&self) -> usize {
        let columns = self.columns.iter().map(|decoded| decoded.column.memory());
        self.rows.memory() + columns.sum::<usize>() + self.len() * size_of::<u32>()
    }

    /// Marks the columns at `indexes` for eager decoding. These columns are decoded as each record
    /// is pushed, so reading them does not require the encoded row.
    pub(crate) fn decode_eagerly(
        &mut self,
        indexes: &[usize],
        capacity: usize,
        cx: &Context<'_>,
    ) -> Result<()> {
        for &index in indexes {
            self.columns.push(Decoded::new(&self.schema, index, capacity, cx)?);
        }
        Ok(())
    }

    /// Appends a record and decodes its eager columns. Also retains the encoded record if
    /// `keep_row` is set.
    #[inline(always)]
    pub(crate) fn push_record(&mut self, record: Record<'_>, keep_row: bool) -> Result<()> {
        if !self.columns.is_empty() {
            self.schema.decode_record(record, &mut self.columns)?;
        }
        if keep_row {
            self.rows.push_with(|row| record.write(row));
        }
        self.len += 1;
        Ok(())
    }

    /// Appends a row. `write` must append the row's encoding to the buffer that it receives.
    #[inline(always)]
    pub(crate) fn push_row(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>) -> Result<()>,
    ) -> Result<()> {
        self.len += 1;
        self.rows.push_with(write)
    }

    /// Appends a row that is already encoded.
    pub(crate) fn push_encoded(&mut self, row: &[u8]) {
        self.rows.push(row);
        self.len += 1;
    }

    /// Appends a row without data, for plans that only need the row count.
    pub(crate) fn push_empty_row(&mut self) {
        self.len += 1;
    }

    /// Returns the positions of the selected rows.
    pub(crate) fn positions(&self) -> Positions<'_> {
        match &self.selected {
            Some(selected) => Positions::Subset(Cow::Borrowed(selected)),
            None => Positions::All(self.len),
        }
    }

    /// Narrows the selection to `positions`, which must be a subset of the current selection.
    pub(crate) fn select(&mut self, positions: Vec<u32>) {
        if positions.len() < self.len() {
            self.selected = Some(positions);
        }
    }

    /// Keeps only the first `len` selected rows.
    pub(crate) fn truncate(&mut self, len: usize) {
        if len < self.len() {
            self.select(
                self.positions().iter().take(len).map(|position| position as u32).collect(),
            );
        }
    }

    /// Keeps only the selected rows before `position`.
    pub(crate) fn truncate_at(&mut self, position: usize) {
        self.truncate(self.positions().iter().take_while(|&at| at < position).count());
    }

    /// Decodes the columns at `indexes` that are not decoded yet. `indexes` must be ascending.
    pub(crate) fn load(&mut self, indexes: &[usize], cx: &mut Context<'_>) -> Result<()> {
        let is_missing = |&&index: &&usize| self.columns.iter().all(|column| column.index != index);
        let mut missing = indexes.iter().filter(is_missing).peekable();
        if missing.peek().is_none() {
            return Ok(());
        }

        let mut columns = missing
            .map(|&index| Decoded::new(&self.schema, index, self.len, cx))
            .collect::<Result<Vec<_>>>()?;
        let mut reported_bytes = 0;
        for position in self.positions().iter() {
            if self.selected.is_some() {
                for decoded in &mut columns {
                    decoded.column.pad(position);
                }
            }
            self.schema.decode(self.rows.get(position), &mut columns)?;
            let decoded_bytes = data_len(&columns);
            cx.grow(decoded_bytes - reported_bytes)?;
            reported_bytes = decoded_bytes;
        }

        self.columns.append(&mut columns);
        Ok(())
    }

    /// Returns a decoded column. Panics if the column was not loaded.
    pub(crate) fn column(&self, index: usize) -> &Column {
        let decoded = self.columns.iter().find(|column| column.index == index);
        &decoded.expect("executor must load a column before reading it").column
    }

    /// Returns the encoded row at `position`. The row can be pushed to any batch with the same
    /// schema.
    pub(crate) fn row(&self, position: usize) -> &[u8] {
        self.rows.get(position)
    }

    /// Returns the schema of the rows.
    pub(crate) fn schema(&self) -> &Schema {
        &self.schema
    }
}

/// Returns the total size in bytes of the strings in `columns`.
fn data_len(columns: &[Decoded]) -> usize {
    columns.iter().map(|decoded| decoded.column.data_len()).sum()
}
