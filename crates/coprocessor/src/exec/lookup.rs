//! The executor that ends the index branch of an index lookup.

use std::cell::RefCell;
use std::rc::Rc;

use types::KeyRange;

use crate::batch::Batch;
use crate::column::{Blobs, Values};
use crate::context::Context;
use crate::exec::Executor;
use crate::expr::RowError;

/// The maximum number of rows that one request looks up. The client looks up the others.
const LOOKUPS_MAX: usize = 16 << 10;

/// The rows that the store looks up itself.
#[derive(Debug)]
pub(crate) struct LocalRows {
    /// The record keys that the store can read.
    pub(crate) readable: KeyRange,
    pub(crate) keys: RefCell<Blobs>,
}

/// Takes the index entries whose rows the store can read, and collects their record keys. The other
/// entries pass through to the client.
#[derive(Debug)]
pub(crate) struct TakeLocalRows {
    /// The offset of the record key in an entry.
    pub(crate) offset: usize,
    pub(crate) rows: Rc<LocalRows>,
}

impl Executor for TakeLocalRows {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        batch.load(&[self.offset], cx)?;
        let Values::Bytes(keys) = batch.column(self.offset).values() else {
            unreachable!("a record key must be a byte string")
        };
        let mut local = self.rows.keys.borrow_mut();
        let mut remote = Vec::new();
        for position in batch.positions().iter() {
            let key = keys.get(position);
            if local.len() < LOOKUPS_MAX && self.rows.readable.contains(key) {
                local.push(key);
            } else {
                remote.push(position as u32);
            }
        }
        batch.select(remote);
        Ok(())
    }

    fn memory(&self) -> usize {
        self.rows.keys.borrow().memory()
    }
}
