//! The key ranges that a test has made unreadable in a memory engine.

use std::sync::Arc;

use types::{Cf, KeyRange, key::RangeSet};

use crate::{ColumnFamily, Error, Op, PerCf, Result, WriteBatch};

/// The unreadable ranges of each column family. Cloning copies one pointer.
#[derive(Clone, Default)]
pub(super) struct Corruption(Option<Arc<PerCf<Vec<KeyRange>>>>);

impl Corruption {
    /// Makes `range` unreadable in all data column families.
    pub(super) fn add(&mut self, range: &KeyRange) {
        let all = Arc::make_mut(self.0.get_or_insert_default());
        for cf in [Cf::Default, Cf::Lock, Cf::Write] {
            all[ColumnFamily::from(cf) as usize].push(range.clone());
        }
    }

    /// Removes the ranges that `batch` deletes.
    pub(super) fn apply(&mut self, batch: &WriteBatch) {
        let Some(all) = &mut self.0 else { return };
        for op in batch.ops() {
            if let Op::DeleteRange(cf, deleted) = op {
                let corrupt = &mut Arc::make_mut(all)[*cf as usize];
                let rest = |range: &KeyRange| range.subtract(vec![deleted.clone()]);
                *corrupt = corrupt.iter().flat_map(rest).collect();
            }
        }
    }

    pub(super) fn of(&self, cf: ColumnFamily) -> &[KeyRange] {
        self.0.as_ref().map_or(&[], |all| &all[cf as usize])
    }

    pub(super) fn ranges(&self) -> Vec<KeyRange> {
        self.0.as_ref().map_or_else(Vec::new, |all| RangeSet::from_iter(all.concat()).into_ranges())
    }

    /// Fails if the range that `read` returns has an unreadable key.
    pub(super) fn check(&self, cf: ColumnFamily, read: impl Fn() -> KeyRange) -> Result<()> {
        if !self.of(cf).iter().any(|corrupt| corrupt.overlaps(&read())) {
            return Ok(());
        }
        Err(Error::CorruptData { path: "memory".into(), detail: "injected corruption".to_owned() })
    }
}
