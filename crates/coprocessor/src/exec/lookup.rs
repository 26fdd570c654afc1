//! The executor that ends the index branch of an index lookup.

use std::cell::RefCell;
use std::rc::Rc;

use types::KeyRange;

use crate::batch::Batch;
use crate::codec::key;
use crate::column::{Values, allocated_bytes};
use crate::context::Context;
use crate::exec::Executor;
use crate::expr::RowError;

/// The maximum number of rows that one request looks up. The client looks up the others.
const LOOKUPS_MAX: usize = 16 << 10;

/// Takes the index entries whose rows the store can read, and collects their handles. The other
/// entries pass through to the client.
#[derive(Clone, Debug)]
pub(crate) struct LocalHandles {
    /// The offset of the integer handle in an entry.
    pub(crate) offset: usize,
    pub(crate) table: i64,
    /// The record keys that the store can read.
    pub(crate) readable: KeyRange,
    pub(crate) handles: Rc<RefCell<Vec<i64>>>,
}

impl Executor for LocalHandles {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        batch.load(&[self.offset], cx)?;
        let column = batch.column(self.offset);
        let Values::Int(values) = column.values() else { return Ok(()) };
        let (mut handles, mut remote) = (self.handles.borrow_mut(), Vec::new());
        for position in batch.positions().iter() {
            if handles.len() < LOOKUPS_MAX
                && column.nulls().get(position) != Some(&true)
                && self.readable.contains(&key::record_key(self.table, values[position]))
            {
                handles.push(values[position]);
            } else {
                remote.push(position as u32);
            }
        }
        batch.select(remote);
        Ok(())
    }

    fn memory(&self) -> usize {
        allocated_bytes(&self.handles.borrow())
    }
}
