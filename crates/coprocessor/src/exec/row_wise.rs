//! Executors that do not buffer rows: selection, limit and projection.

use std::borrow::Cow;
use std::rc::Rc;

use crate::Result;
use crate::batch::Batch;
use crate::codec::datum;
use crate::context::Context;
use crate::exec::Executor;
use crate::expr::{Program, RowError, Vector};
use crate::rows::Schema;
use crate::value::Type;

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
            let (mut passed, mut count) = (vec![0; truth.len()], 0);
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
        let (mut computed, mut row) = (Batch::new(&self.schema), Vec::new());
        for nth in 0..batch.len() {
            row.clear();
            write_row(&columns, &self.expressions, nth, &mut row, cx)?;
            computed.push_row(|out| out.extend_from_slice(&row));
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
        columns.push(expression.run(batch, cx)?);
        cx.grow(batch.len() * size_of::<Cow<'_, [u8]>>())?;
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
        match column {
            _ if column.is_null(nth) => datum::write_null(row),
            Vector::Int(items) if expression.ty() == Type::Uint => {
                datum::write_uint(row, items.values[nth] as u64);
            }
            Vector::Int(items) => datum::write_int(row, items.values[nth]),
            Vector::Real(items) => datum::write_real(row, items.values[nth]),
            Vector::Bytes(items) => datum::write_bytes(row, &items.values[nth]),
        }
        cx.grow(row.len() - before)?;
    }
    Ok(())
}
