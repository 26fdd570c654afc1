//! Table and index scans, which turn key-value pairs into batches of rows.

use std::rc::Rc;

use types::{Bytes, KeyRange};

use crate::batch::{Batch, ROWS_MAX};
use crate::codec::{
    datum::{self, Datum},
    key,
};
use crate::context::Context;
use crate::rows::{Record, RowSource, Schema};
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
    /// Whether the plan may read the key of a pair.
    pub(crate) keys: bool,
    /// Whether the plan reads a column that may be stored in the value of a pair.
    pub(crate) values: bool,
    /// Whether the plan reads the commit timestamp.
    pub(crate) commit_ts: bool,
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
    /// The ranges that the scan has not started, in key order.
    ranges: &'r [KeyRange],
    /// The number of those ranges that the source has prefetched.
    prefetched: usize,
    /// The range that the source is in the middle of.
    current: Option<&'r KeyRange>,
    /// The key of the last row, if the last batch ended with a row of the current range. Otherwise
    /// it is empty.
    last_key: Vec<u8>,
    /// The first unread key, if the source has ended the page inside a run of deleted rows.
    resume_key: Option<Bytes>,
    /// The number of rows in each range that the scan has started, if the request asks for them.
    range_counts: Option<Vec<i64>>,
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
        Scan {
            schema,
            needs,
            direction,
            allows_point_get,
            ranges,
            prefetched: 0,
            current: None,
            last_key: Vec::new(),
            resume_key: None,
            range_counts: None,
            batch_rows: FIRST_BATCH,
        }
    }

    /// Makes the scan count the rows in each range.
    pub(crate) fn count_ranges(&mut self) {
        self.range_counts = Some(Vec::new());
    }

    /// Returns the number of rows that the scan has read from each range, in scan order. The list
    /// is empty unless [`count_ranges`](Scan::count_ranges) was called.
    pub(crate) fn into_range_counts(self) -> Vec<i64> {
        let Some(mut counts) = self.range_counts else { return Vec::new() };
        counts.resize(counts.len() + self.ranges.len(), 0);
        counts
    }

    pub(crate) fn new_batch(&self) -> Batch {
        Batch::new(&self.schema)
    }

    /// Fills `batch` with at most `rows_max` rows. The batch may be empty even if more rows follow.
    /// Returns `false` once all ranges are exhausted.
    pub(crate) fn fill(
        &mut self,
        batch: &mut Batch,
        rows_max: usize,
        source: &mut dyn Source,
        cx: &mut Context<'_>,
    ) -> Result<bool> {
        if self.ranges.is_empty() && self.current.is_none() {
            return Ok(false);
        }

        let limit = usize::try_from(self.needs.limit).unwrap_or(usize::MAX).min(rows_max);
        batch.reset(&self.schema);
        batch.decode_eagerly(&self.needs.eager_columns, self.batch_rows.min(limit), cx)?;
        self.last_key.clear();

        // Each range counts as one step, like each row. This ensures that the budget is still
        // checked during a long run of empty ranges.
        let steps_max = self.batch_rows;
        let has_room =
            |steps, batch: &Batch| steps < steps_max && batch.len() < limit && !batch.is_full();
        let mut steps = 0;
        let mut may_continue = limit > 0;

        while may_continue {
            steps += 1;
            if self.current.is_none() {
                if !self.start_range(batch, source, cx)? {
                    break;
                }
            } else if let Some((key, value)) = source.next()? {
                if self.needs.commit_ts {
                    // The source reuses its buffers, so copy the pair before the next call.
                    let key = key.to_vec();
                    let value = value.to_vec();
                    self.push_with_commit_ts(&key, &value, batch, source, cx)?;
                    self.last_key = key;
                } else {
                    self.push(Record::new(key, value), batch, cx)?;
                    if has_room(steps, batch) {
                        // Leave the last row to `next`, because paging needs its key.
                        let rows = (steps_max - steps).min(limit - batch.len()) - 1;
                        steps += self.push_many(rows, batch, source, cx)?;
                        continue;
                    }
                    self.last_key.extend_from_slice(key);
                    break;
                }
            } else if let Some(key) = source.resume_key() {
                self.resume_key = Some(key);
                break;
            } else {
                self.current = None;
                self.last_key.clear();
            }
            may_continue = has_room(steps, batch);
        }

        self.needs.limit -= batch.len() as u64;
        self.batch_rows = (2 * self.batch_rows).min(ROWS_MAX);
        cx.grow(batch.memory())?;
        cx.check()?;
        Ok(true)
    }

    /// Appends up to `rows_max` rows that the source can pass by reference, and returns their number.
    fn push_many(
        &mut self,
        rows_max: usize,
        batch: &mut Batch,
        source: &mut dyn Source,
        cx: &mut Context<'_>,
    ) -> Result<usize> {
        let mut rows = 0;
        let mut failure = None;
        source.visit(self.needs.keys, &mut |key, value| {
            if rows == rows_max || failure.is_some() || batch.is_full() {
                return false;
            }
            match self.push(Record::new(key, value), batch, cx) {
                Ok(()) => rows += 1,
                Err(error) => failure = Some(error),
            }
            failure.is_none()
        })?;

        // The error must name the row, even if the plan needs no keys.
        if let Some(Error::Corrupt { key, .. }) = &mut failure
            && let Some((declined, _)) = source.next()?
        {
            *key = declined.to_vec();
        }
        failure.map_or(Ok(rows), Err)
    }

    /// Returns the part of `all` ranges that the batches so far have covered, or `None` if they
    /// have covered everything.
    pub(crate) fn covered(&self, all: &[KeyRange]) -> Option<KeyRange> {
        let has_last_key = !self.last_key.is_empty();
        Some(match self.direction {
            Direction::Forward => {
                let end = if let Some(key) = &self.resume_key {
                    key.clone()
                } else if has_last_key {
                    // Appending a zero byte gives the smallest key after the last key.
                    types::key::successor(&self.last_key)
                } else {
                    self.current.or(self.ranges.first())?.start.clone()
                };
                KeyRange { start: all.first()?.start.clone(), end }
            }
            Direction::Reverse => {
                let start = if let Some(key) = &self.resume_key {
                    types::key::successor(key)
                } else if has_last_key {
                    Bytes::copy_from_slice(&self.last_key)
                } else {
                    self.current.or(self.ranges.last())?.end.clone()
                };
                KeyRange { start, end: all.last()?.end.clone() }
            }
        })
    }

    /// Starts the next range, and reads it at once if it is a point range. Returns `false` if no
    /// range is left.
    fn start_range(
        &mut self,
        batch: &mut Batch,
        source: &mut dyn Source,
        cx: &mut Context<'_>,
    ) -> Result<bool> {
        if self.prefetched == 0 && self.ranges.len() > 1 {
            self.prefetch(source);
        }
        self.prefetched = self.prefetched.saturating_sub(1);

        let next = match self.direction {
            Direction::Forward => self.ranges.split_first(),
            Direction::Reverse => self.ranges.split_last(),
        };
        let Some((range, rest)) = next else { return Ok(false) };
        self.ranges = rest;

        if let Some(counts) = &mut self.range_counts {
            counts.push(0);
        }
        if range.is_empty() {
            return Ok(true);
        }

        if !self.is_point(range) {
            source.seek(range, self.direction, !self.needs.values)?;
            self.current = Some(range);
        } else if let Some(value) = source.get(&range.start)? {
            if self.needs.commit_ts {
                self.push_with_commit_ts(&range.start, &value, batch, source, cx)?;
            } else {
                self.push(Record::new(&range.start, &value), batch, cx)?;
            }
        }
        Ok(true)
    }

    fn is_point(&self, range: &KeyRange) -> bool {
        self.allows_point_get && is_point_range(&self.schema, range)
    }

    /// Lets the source read the next ranges from disk together. An index lookup has one per row.
    fn prefetch(&mut self, source: &dyn Source) {
        let limit = usize::try_from(self.needs.limit).unwrap_or(usize::MAX);
        self.prefetched = source.prefetch_len().min(self.ranges.len()).min(limit);
        let next = match self.direction {
            Direction::Forward => &self.ranges[..self.prefetched],
            Direction::Reverse => &self.ranges[self.ranges.len() - self.prefetched..],
        };
        if next.len() > 1 {
            source.prefetch(next, self.direction, &|range| self.is_point(range));
        }
    }

    #[cold]
    fn push_with_commit_ts(
        &mut self,
        key: &[u8],
        value: &[u8],
        batch: &mut Batch,
        source: &mut dyn Source,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        self.push(Record { key, value, commit_ts: source.commit_ts(key)? }, batch, cx)
    }

    /// Appends a key-value pair to the batch, decoding and retaining only what the plan needs.
    #[inline(always)]
    fn push(&mut self, pair: Record<'_>, batch: &mut Batch, cx: &mut Context<'_>) -> Result<()> {
        if let Some([.., count]) = self.range_counts.as_deref_mut() {
            *count += 1;
        }
        let Scan { schema, needs, .. } = self;
        if needs.eager_columns.is_empty() && !needs.rows {
            batch.push_empty_row();
            return Ok(());
        }
        match &schema.source {
            RowSource::Record { .. } => batch.push_record(pair, needs.rows),
            RowSource::Entry(layout) if needs.values => batch.push_row(|row| {
                layout.write_entry(&schema.columns, (pair.key, pair.value), row, cx)
            }),
            RowSource::Entry(layout) => batch.push_row(|row| layout.write_key(pair.key, row)),
            RowSource::Computed => unreachable!("scan source must be a table or an index"),
        }
    }
}

/// Returns whether `range` is a point range that can match only its start key.
///
/// For a unique index, the start key must contain a non-NULL value for every indexed column,
/// because uniqueness does not apply to NULLs.
fn is_point_range(schema: &Schema, range: &KeyRange) -> bool {
    /// TiDB pads a shorter clustered key to this length, but does not pad the bounds of a range.
    const CLUSTERED_KEY_LEN_MIN: usize = 9;

    if !is_successor(&range.start, &range.end) {
        return false;
    }
    match schema.source {
        RowSource::Record { key_columns: 0 } => key::int_handle(&range.start).is_ok(),
        RowSource::Record { key_columns } => {
            let Ok((_, mut datums)) = key::split_record_key(&range.start) else { return false };
            datums.len() >= CLUSTERED_KEY_LEN_MIN
                && (0..key_columns).all(|_| datum::take_encoded(&mut datums).is_ok())
                && datums.is_empty()
        }
        RowSource::Entry(layout) => {
            let Ok((_, mut values)) = key::split_index_key(layout.index, &range.start) else {
                return false;
            };
            let is_value = |_| Datum::read(&mut values).is_ok_and(|datum| datum != Datum::Null);
            (0..layout.indexed).all(is_value) && values.is_empty()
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
