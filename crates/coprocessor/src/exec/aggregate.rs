//! The hash and stream aggregation executor.

use std::rc::Rc;

use crate::Result;
use crate::batch::Batch;
use crate::column::Blobs;
use crate::context::Context;
use crate::exec::Executor;
use crate::exec::groups::{Groups, RowGroups};
use crate::exec::key::KeyColumns;
use crate::exec::row_wise::{run_all, write_row};
use crate::exec::state::Aggregate;
use crate::expr::{Program, RowError};
use crate::rows::Schema;

/// Groups rows by the group-by expressions and aggregates each group.
///
/// An output row holds the aggregate results followed by the group-by values. Empty input produces
/// no groups and no output rows.
#[derive(Debug)]
pub(crate) struct Aggregation<'p> {
    calls: Vec<Call<'p>>,
    group_by: KeyColumns<'p>,
    /// Whether the input is sorted by group. If so, a group is complete as soon as the next group
    /// starts.
    is_streamed: bool,
    schema: Rc<Schema>,
    groups: Groups,
    /// The group-by values in the first row of each group, as datums. `None` if the group keys are
    /// these datums.
    group_values: Option<Blobs>,
    /// The next group to emit while draining.
    next: usize,
}

/// An aggregate function call.
#[derive(Debug)]
pub(crate) struct Call<'p> {
    pub(crate) aggregate: Aggregate,
    /// The argument expressions. For COUNT, non-NULL constants are dropped because they cannot
    /// affect the result.
    pub(crate) arguments: Vec<Program<'p>>,
}

impl<'p> Aggregation<'p> {
    pub(crate) fn new(
        calls: Vec<Call<'p>>,
        group_by: KeyColumns<'p>,
        is_streamed: bool,
        schema: Rc<Schema>,
    ) -> Aggregation<'p> {
        let group_values = (!group_by.has_verbatim_group_keys()).then(Blobs::default);
        let groups = Groups::default();
        Aggregation { calls, group_by, is_streamed, schema, groups, group_values, next: 0 }
    }

    /// Returns the group of each selected row.
    fn group(&mut self, batch: &Batch, cx: &mut Context<'_>) -> Result<RowGroups, RowError> {
        let columns = self.group_by.run(batch, cx)?;
        let row_groups = self.groups.assign_evaluated(&self.group_by, &columns, cx)?;
        if let Some(values) = &mut self.group_values {
            for nth in 0..batch.len() {
                if row_groups.group(nth) == values.len() {
                    let expressions = self.group_by.expressions();
                    values.push_with(|row| write_row(&columns, expressions, nth, row, cx))?;
                }
            }
        }
        Ok(row_groups)
    }

    /// Appends the output row of a group to the batch.
    fn emit(&self, group: usize, batch: &mut Batch, cx: &Context<'_>) -> Result<()> {
        batch.push_row(|row| {
            for call in &self.calls {
                call.aggregate.write(group, cx.dialect(), row);
            }
            row.extend_from_slice(match &self.group_values {
                Some(values) => values.get(group),
                None => self.groups.key(group),
            });
            Ok(())
        })
    }
}

impl Executor for Aggregation<'_> {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        self.group_by.load(batch, cx)?;
        for argument in self.calls.iter().flat_map(|call| &call.arguments) {
            batch.load(argument.columns(), cx)?;
        }

        let row_groups = self.group(batch, cx)?;
        for Call { aggregate, arguments } in &mut self.calls {
            // Earlier aggregate updates cannot be rolled back, so an error fails the whole batch.
            let arguments = run_all(arguments, batch, cx).map_err(|row_error| row_error.error)?;
            let before = aggregate.memory();
            aggregate.update(&arguments, batch.len(), &row_groups, self.groups.len(), cx)?;
            cx.grow(aggregate.memory().saturating_sub(before))?;
        }

        batch.reset(&self.schema);
        if self.is_streamed {
            // Only the last group can continue in the next batch.
            for group in 0..self.groups.len() - 1 {
                self.emit(group, batch, cx)?;
            }
            self.groups.keep_last();
            if let Some(values) = &mut self.group_values {
                values.keep_last();
            }
            for call in &mut self.calls {
                call.aggregate.keep_last();
            }
        }
        Ok(())
    }

    fn drain(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<()> {
        batch.reset(&self.schema);
        while self.next < self.groups.len() && !batch.is_full() {
            self.emit(self.next, batch, cx)?;
            self.next += 1;
        }
        Ok(())
    }

    fn buffered_rows(&self) -> Option<usize> {
        // The open group of a stream is not counted, so that each page completes a group.
        Some(if self.is_streamed || self.group_by.is_empty() { 0 } else { self.groups.len() })
    }

    fn memory(&self) -> usize {
        let calls = self.calls.iter().map(|call| call.aggregate.memory());
        self.groups.memory()
            + self.group_values.as_ref().map_or(0, Blobs::memory)
            + calls.sum::<usize>()
    }
}
