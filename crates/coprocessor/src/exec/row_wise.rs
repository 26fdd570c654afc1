//! Executors that do not buffer rows: selection, limit and projection.

use std::rc::Rc;

use crate::Result;
use crate::batch::Batch;
use crate::column::allocated_bytes;
use crate::context::Context;
use crate::exec::Executor;
use crate::exec::groups::Groups;
use crate::exec::key::{KeyColumns, SortKey};
use crate::expr::{Program, RowError, Vector};
use crate::rows::Schema;

/// The selection executor (`WHERE`), which keeps the rows for which all conditions are true.
#[derive(Debug)]
pub(crate) struct Selection<'p> {
    /// The filter conditions. Each evaluates to an integer.
    pub(crate) conditions: Vec<Program<'p>>,
}

impl Executor for Selection<'_> {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        for condition in &self.conditions {
            batch.load(condition.columns(), cx)?;
            let truth = condition.run(batch, cx)?.into_ints();

            // Filter without branching: always write the position, and advance only if the row
            // passes. A branch would be unpredictable at around 50% selectivity.
            let mut passed = vec![0; truth.len()];
            let mut count = 0;
            for (nth, position) in batch.positions().iter().enumerate() {
                passed[count] = position as u32;
                count += usize::from(truth.values[nth] != 0 && !truth.is_null(nth));
            }
            drop(truth);

            passed.truncate(count);
            batch.select(passed);
            if batch.is_empty() {
                break;
            }
        }
        Ok(())
    }
}

/// The `LIMIT n` executor, which outputs only the first `n` rows of its input.
#[derive(Debug)]
pub(crate) struct Limit {
    /// The number of rows that can still be output before the limit is reached.
    pub(crate) remaining: u64,
}

impl Executor for Limit {
    fn push(&mut self, batch: &mut Batch, _: &mut Context<'_>) -> Result<(), RowError> {
        let remaining = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        batch.truncate(remaining);
        self.remaining -= batch.len() as u64;
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.remaining == 0
    }
}

/// A limit that continues for as long as the rows have the key of the last row within the limit.
///
/// TiDB uses it to read the first rows of an order from a prefix index. The index does not order
/// the rows that share a prefix, so TiDB needs all of them.
#[derive(Debug)]
pub(crate) struct LimitWithTies<'p> {
    key: KeyColumns<'p>,
    remaining: u64,
    /// The key of the last row within the limit, once `remaining` is 0.
    last: SortKey,
    is_done: bool,
}

impl<'p> LimitWithTies<'p> {
    pub(crate) fn new(key: KeyColumns<'p>, limit: u64) -> LimitWithTies<'p> {
        LimitWithTies { key, remaining: limit, last: SortKey::default(), is_done: limit == 0 }
    }
}

impl Executor for LimitWithTies<'_> {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        if self.remaining > batch.len() as u64 {
            self.remaining -= batch.len() as u64;
            return Ok(());
        }

        self.key.load(batch, cx)?;
        let columns = self.key.run(batch, cx)?;
        let mut end = std::mem::take(&mut self.remaining) as usize;
        if end > 0 {
            self.key.write_sort_key(&columns, end - 1, &mut self.last, cx)?;
        }

        let mut next = SortKey::default();
        while end < batch.len() {
            self.key.write_sort_key(&columns, end, &mut next, cx)?;
            if next != self.last {
                self.is_done = true;
                break;
            }
            end += 1;
        }

        drop(columns);
        batch.truncate(end);
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.is_done
    }

    fn memory(&self) -> usize {
        self.last.memory()
    }
}

/// A limit that applies to each partition of the input. It keeps the order of the rows.
#[derive(Debug)]
pub(crate) struct PartitionLimit<'p> {
    partition_by: KeyColumns<'p>,
    limit: u64,
    partitions: Groups,
    /// The number of input rows in each partition so far.
    counts: Vec<u64>,
}

impl<'p> PartitionLimit<'p> {
    pub(crate) fn new(partition_by: KeyColumns<'p>, limit: u64) -> PartitionLimit<'p> {
        PartitionLimit { partition_by, limit, partitions: Groups::default(), counts: Vec::new() }
    }
}

impl Executor for PartitionLimit<'_> {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        self.partition_by.load(batch, cx)?;
        let partitions = self.partitions.assign(&self.partition_by, batch, cx)?;
        self.counts.resize(self.partitions.len(), 0);
        let mut passed = Vec::new();
        for (nth, position) in batch.positions().iter().enumerate() {
            let count = &mut self.counts[partitions.group(nth)];
            *count += 1;
            if *count <= self.limit {
                passed.push(position as u32);
            }
        }
        batch.select(passed);
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.limit == 0
    }

    fn memory(&self) -> usize {
        self.partitions.memory() + allocated_bytes(&self.counts)
    }
}

/// The projection executor, which replaces each row with a computed row that has one column per
/// expression.
#[derive(Debug)]
pub(crate) struct Projection<'p> {
    pub(crate) expressions: Vec<Program<'p>>,
    pub(crate) schema: Rc<Schema>,
}

impl Executor for Projection<'_> {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        for expression in &self.expressions {
            batch.load(expression.columns(), cx)?;
        }
        let columns = run_all(&self.expressions, batch, cx)?;
        let mut computed = Batch::new(&self.schema);
        for nth in 0..batch.len() {
            computed.push_row(|row| write_row(&columns, &self.expressions, nth, row, cx))?;
        }
        drop(columns);
        *batch = computed;
        Ok(())
    }
}

/// Evaluates each expression over the selected rows.
pub(super) fn run_all<'a>(
    expressions: &'a [Program<'_>],
    batch: &'a Batch,
    cx: &mut Context<'_>,
) -> Result<Vec<Vector<'a>>, RowError> {
    let mut columns = Vec::with_capacity(expressions.len());
    for expression in expressions {
        let column = expression.run(batch, cx)?;
        cx.grow(column.memory())?;
        columns.push(column);
    }
    Ok(columns)
}

/// Appends the expression results for the `nth` row to `row` as datums.
pub(super) fn write_row(
    columns: &[Vector<'_>],
    expressions: &[Program<'_>],
    nth: usize,
    row: &mut Vec<u8>,
    cx: &mut Context<'_>,
) -> Result<()> {
    for (column, expression) in columns.iter().zip(expressions) {
        let before = row.len();
        column.write_datum(nth, expression.ty(), row, cx)?;
        cx.grow(row.len() - before)?;
    }
    Ok(())
}
