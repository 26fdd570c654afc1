//! The hash and stream aggregation executor.

use std::rc::Rc;

use crate::Result;
use crate::batch::Batch;
use crate::context::Context;
use crate::exec::Executor;
use crate::exec::groups::Groups;
use crate::exec::row_wise::{run_all, write_row};
use crate::exec::state::{Aggregate, RowGroups};
use crate::expr::{Program, RowError};
use crate::rows::Schema;

/// Groups rows by the group-by expressions and aggregates each group.
///
/// An output row holds the aggregate results followed by the group-by values. Empty input produces
/// no groups and no output rows.
#[derive(Debug)]
pub(crate) struct Aggregation<'p> {
    calls: Vec<Call<'p>>,
    group_by: Vec<Program<'p>>,
    /// Whether the input is sorted by group. If so, a group is complete as soon as the next group
    /// starts.
    is_streamed: bool,
    schema: Rc<Schema>,
    groups: Groups,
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
        group_by: Vec<Program<'p>>,
        is_streamed: bool,
        schema: Rc<Schema>,
    ) -> Aggregation<'p> {
        Aggregation { calls, group_by, is_streamed, schema, groups: Groups::default(), next: 0 }
    }

    /// Returns the group ID of each selected row.
    fn group(&mut self, batch: &Batch, cx: &mut Context<'_>) -> Result<Vec<u32>, RowError> {
        let columns = run_all(&self.group_by, batch, cx)?;
        let (mut group_ids, mut key) = (Vec::with_capacity(batch.len()), Vec::new());
        for nth in 0..batch.len() {
            key.clear();
            write_row(&columns, &self.group_by, nth, &mut key, cx)?;
            group_ids.push(self.groups.get_or_insert(&key));
        }
        Ok(group_ids)
    }

    /// Appends the output row of a group to the batch.
    fn emit(&self, group: usize, batch: &mut Batch) {
        batch.push_row(|row| {
            self.calls.iter().for_each(|call| call.aggregate.write(group, row));
            row.extend_from_slice(self.groups.key(group));
        });
    }
}

impl Executor for Aggregation<'_> {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        for expression in self.group_by.iter().chain(self.calls.iter().flat_map(|c| &c.arguments)) {
            batch.load(expression.columns(), cx)?;
        }
        let group_ids = if self.group_by.is_empty() {
            self.groups.get_or_insert(&[]);
            Vec::new()
        } else {
            self.group(batch, cx)?
        };
        let row_groups =
            if self.group_by.is_empty() { RowGroups::One } else { RowGroups::Each(&group_ids) };
        for Call { aggregate, arguments } in &mut self.calls {
            // Earlier aggregate updates cannot be rolled back, so an error fails the whole batch.
            let arguments = run_all(arguments, batch, cx).map_err(|row_error| row_error.error)?;
            let before = aggregate.memory();
            aggregate.update(&arguments, batch.len(), row_groups, self.groups.len())?;
            cx.grow(aggregate.memory().saturating_sub(before))?;
        }
        batch.reset(&self.schema);
        if self.is_streamed {
            (0..self.groups.len() - 1).for_each(|group| self.emit(group, batch));
            self.groups.keep_last();
            self.calls.iter_mut().for_each(|call| call.aggregate.keep_last());
        }
        Ok(())
    }

    fn drain(&mut self, batch: &mut Batch, _: &mut Context<'_>) -> Result<()> {
        batch.reset(&self.schema);
        while self.next < self.groups.len() && !batch.is_full() {
            self.emit(self.next, batch);
            self.next += 1;
        }
        Ok(())
    }

    fn memory(&self) -> usize {
        let calls = self.calls.iter().map(|call| call.aggregate.memory());
        self.groups.memory() + calls.sum::<usize>()
    }
}
