//! Table and index scans, which turn key-value pairs into batches of rows.

use std::rc::Rc;

use types::KeyRange;

use crate::batch::{Batch, ROWS_MAX};
use crate::codec::{
    DecodeError,
    datum::{self, Datum},
    key,
};
use crate::context::Context;
use crate::rows::{RowSource, Schema};
use crate::{Direction, Error, Result, Source};

/// The number of rows in the first batch, kept small for point queries. Each later batch doubles in
/// size, up to [`ROWS_MAX`].
const FIRST_BATCH: usize = 32;

/// Describes which parts of the scanned rows the plan needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScanNeeds {
    /// The columns to decode during the scan, in ascending order.
    pub(crate) eager_columns: Vec<usize>,
    /// Whether to retain the encoded rows for later executors or the response.
    pub(crate) rows: bool,
    /// Whether the plan reads any column other than the handle.
    pub(crate) cells: bool,
    /// Whether the plan reads the handle.
    pub(crate) handle: bool,
    /// The maximum number of rows left to scan.
    pub(crate) limit: u64,
}

/// A table or index scan over a list of key ranges.
#[derive(Debug)]
pub(crate) struct Scan<'r> {
    schema: Rc<Schema>,
    needs: ScanNeeds,
    direction: Direction,
    /// Whether point ranges can be read with a point get. True for tables and unique indexes.
    allows_point_get: bool,
    /// The remaining ranges, in key order.
    ranges: &'r [KeyRange],
    /// Whether the source is in the middle of scanning a range.
    is_in_range: bool,
    batch_rows: usize,
}

impl<'r> Scan<'r> {
    pub(crate) fn new(
        schema: Rc<Schema>,
        ranges: &'r [KeyRange],
        direction: Direction,
        allows_point_get: bool,
        needs: ScanNeeds,
    ) -> Scan<'r> {
        let is_in_range = false;
        let batch_rows = FIRST_BATCH;
        Scan { schema, needs, direction, allows_point_get, ranges, is_in_range, batch_rows }
    }

    pub(crate) fn new_batch(&self) -> Batch {
        Batch::new(&self.schema)
    }

    /// Fills `batch` with the next rows. The batch may be empty even if more rows follow. Returns
    /// `false` once all ranges are exhausted.
    pub(crate) fn fill(
        &mut self,
        batch: &mut Batch,
        source: &mut dyn Source,
        cx: &mut Context<'_>,
    ) -> Result<bool> {
        if self.ranges.is_empty() && !self.is_in_range {
            return Ok(false);
        }
        let limit = usize::try_from(self.needs.limit).unwrap_or(usize::MAX);
        batch.reset(&self.schema);
        batch.decode_eagerly(&self.needs.eager_columns, self.batch_rows.min(limit))?;

        // Each range counts as one step, like each row. This ensures that the budget is still
        // checked during a long run of empty ranges.
        let mut steps = 0;
        while steps < self.batch_rows && batch.len() < limit && !batch.is_full() {
            steps += 1;
            if self.is_in_range {
                match source.next()? {
                    Some((key, value)) => push_pair(&self.schema, &self.needs, key, value, batch)?,
                    None => self.is_in_range = false,
                }
                continue;
            }
            let Some(range) = self.next_range() else { break };
            if self.allows_point_get && is_point_range(&self.schema, range) {
                if let Some(value) = source.get(&range.start)? {
                    push_pair(&self.schema, &self.needs, &range.start, &value, batch)?;
                }
            } else {
                source.seek(range, self.direction, !self.reads_values())?;
                self.is_in_range = true;
            }
        }
        self.needs.limit -= batch.len() as u64;
        self.batch_rows = (2 * self.batch_rows).min(ROWS_MAX);
        cx.grow(batch.memory())?;
        cx.check()?;
        Ok(true)
    }

    fn next_range(&mut self) -> Option<&'r KeyRange> {
        let (range, rest) = match self.direction {
            Direction::Forward => self.ranges.split_first()?,
            Direction::Reverse => self.ranges.split_last()?,
        };
        self.ranges = rest;
        Some(range)
    }

    /// Returns whether the scan must read values as well as keys. A table scan needs values for all
    /// columns except the handle. An index scan needs values only for the handle, which a unique
    /// index entry stores in its value.
    fn reads_values(&self) -> bool {
        match self.schema.source {
            RowSource::Record { .. } => self.needs.cells,
            _ => self.needs.handle,
        }
    }
}

/// Appends a key-value pair to the batch, decoding and retaining only what the plan needs.
#[inline]
fn push_pair(
    schema: &Schema,
    needs: &ScanNeeds,
    key: &[u8],
    value: &[u8],
    batch: &mut Batch,
) -> Result<()> {
    if needs.eager_columns.is_empty() && !needs.rows {
        batch.push_empty_row();
        return Ok(());
    }
    let corrupt = |error: DecodeError| Error::Corrupt { key: key.to_vec(), why: error.to_string() };
    match schema.source {
        RowSource::Record { table } => {
            let handle = key::record_handle(table, key).map_err(corrupt)?;
            batch.push_record(handle, value, needs.rows)
        }
        RowSource::Entry { table, index } => {
            let values = key::index_values(table, index, key).map_err(corrupt)?;
            let handle = if needs.handle {
                handle_of_value(schema, values, value).map_err(corrupt)?
            } else {
                None
            };
            batch.push_row(|row| {
                row.extend_from_slice(values);
                if let Some(handle) = handle {
                    datum::write_int(row, handle);
                }
            });
            Ok(())
        }
        RowSource::Computed => unreachable!("scan source must be a table or an index"),
    }
}

/// Returns the handle stored in the value of an index entry, or `None` if the handle is stored in
/// the key.
fn handle_of_value(
    schema: &Schema,
    mut values: &[u8],
    value: &[u8],
) -> Result<Option<i64>, DecodeError> {
    for _ in 1..schema.columns.len() {
        datum::take_encoded(&mut values)?;
    }
    if !values.is_empty() {
        return Ok(None);
    }
    let handle = key::index_value_handle(value);
    handle.map(Some).ok_or(DecodeError::Invalid("index entry: no handle in key or value"))
}

/// Returns whether `range` is a point range that can match at most one row.
///
/// For a unique index, the start key must contain a non-NULL value for every indexed column,
/// because uniqueness does not apply to NULLs.
fn is_point_range(schema: &Schema, range: &KeyRange) -> bool {
    if !is_successor(&range.start, &range.end) {
        return false;
    }
    match schema.source {
        RowSource::Record { table } => key::record_handle(table, &range.start).is_ok(),
        RowSource::Entry { table, index } => {
            let Ok(mut values) = key::index_values(table, index, &range.start) else {
                return false;
            };
            let has_handle = schema.columns.last().is_some_and(|column| column.is_handle);
            let is_value = |_| Datum::read(&mut values).is_ok_and(|datum| datum != Datum::Null);
            (usize::from(has_handle)..schema.columns.len()).all(is_value) && values.is_empty()
        }
        RowSource::Computed => false,
    }
}

/// Returns whether `end` is `start` with a zero byte appended, or `start` incremented as a
/// big-endian number.
fn is_successor(start: &[u8], end: &[u8]) -> bool {
    if start.len() != end.len() {
        return end.strip_prefix(start) == Some(&[0]);
    }
    let Some(last) = start.iter().rposition(|&byte| byte != u8::MAX) else { return false };
    start[..last] == end[..last]
        && start[last] + 1 == end[last]
        && end[last + 1..].iter().all(|&byte| byte == 0)
}
