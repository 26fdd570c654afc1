//! Assigns sequential IDs to groups in order of first appearance.

use std::hash::Hasher;

use rustc_hash::FxHasher;

use super::key::KeyColumns;
use crate::batch::Batch;
use crate::column::Blobs;
use crate::context::Context;
use crate::expr::{RowError, Vector};

/// An open-addressing hash table from encoded group keys to group IDs.
///
/// To keep the per-group overhead small, keys are stored contiguously and each slot takes only 4
/// bytes.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    keys: Blobs,
    hashes: Vec<u64>,
    /// Each slot holds a group ID or [`FREE`]. The number of slots is a power of two, and the load
    /// factor is at most 50%.
    slots: Vec<u32>,
}

/// Maps each selected row of a batch to its group.
#[derive(Debug)]
pub(crate) enum RowGroups {
    /// All rows belong to group 0.
    One,
    /// The group ID of each row.
    Each(Vec<u32>),
}

impl RowGroups {
    #[inline]
    pub(super) fn group(&self, nth: usize) -> usize {
        match self {
            RowGroups::One => 0,
            RowGroups::Each(groups) => groups[nth] as usize,
        }
    }
}

const FREE: u32 = u32::MAX;
const MIN_SLOTS: usize = 16;

impl Groups {
    pub(crate) fn len(&self) -> usize {
        self.hashes.len()
    }

    /// Returns the groups of the selected rows of a batch, whose key columns must be loaded.
    pub(super) fn assign(
        &mut self,
        by: &KeyColumns<'_>,
        batch: &Batch,
        cx: &mut Context<'_>,
    ) -> Result<RowGroups, RowError> {
        let columns = by.run(batch, cx)?;
        Ok(self.assign_evaluated(by, &columns, cx)?)
    }

    /// Like [`assign`](Groups::assign), but takes the values of the key columns.
    pub(super) fn assign_evaluated(
        &mut self,
        by: &KeyColumns<'_>,
        columns: &[Vector<'_>],
        cx: &mut Context<'_>,
    ) -> crate::Result<RowGroups> {
        let Some(rows) = columns.first().map(Vector::len) else {
            self.get_or_insert(&[]);
            return Ok(RowGroups::One);
        };
        let mut groups = Vec::with_capacity(rows);
        let mut key = Vec::new();
        for nth in 0..rows {
            by.write_group_key(columns, nth, &mut key, cx)?;
            groups.push(self.get_or_insert(&key));
        }
        Ok(RowGroups::Each(groups))
    }

    /// Returns the ID of the group with this key, assigning the next ID if the key is new.
    #[inline]
    pub(crate) fn get_or_insert(&mut self, key: &[u8]) -> u32 {
        if self.slots.len() <= 2 * self.len() {
            self.grow();
        }
        let hash = hash(key);
        let mut slot = self.first_slot(hash);
        while self.slots[slot] != FREE {
            let group = self.slots[slot] as usize;
            if self.hashes[group] == hash && self.keys.get(group) == key {
                return group as u32;
            }
            slot = (slot + 1) & (self.slots.len() - 1);
        }
        let group = u32::try_from(self.len()).expect("group count must fit in a u32");
        self.slots[slot] = group;
        self.hashes.push(hash);
        self.keys.push(key);
        group
    }

    pub(crate) fn key(&self, group: usize) -> &[u8] {
        self.keys.get(group)
    }

    /// Removes all groups except the last, which becomes group 0.
    pub(crate) fn keep_last(&mut self) {
        let last = self.len().checked_sub(1).map(|last| self.keys.get(last).to_vec());
        self.keys.clear();
        self.hashes.clear();
        self.slots.fill(FREE);
        if let Some(key) = last {
            self.get_or_insert(&key);
        }
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.keys.memory()
            + self.hashes.capacity() * size_of::<u64>()
            + self.slots.capacity() * size_of::<u32>()
    }

    #[cold]
    fn grow(&mut self) {
        self.slots = vec![FREE; (4 * self.len()).next_power_of_two().max(MIN_SLOTS)];
        for (group, &hash) in self.hashes.iter().enumerate() {
            let mut slot = self.first_slot(hash);
            while self.slots[slot] != FREE {
                slot = (slot + 1) & (self.slots.len() - 1);
            }
            self.slots[slot] = group as u32;
        }
    }

    fn first_slot(&self, hash: u64) -> usize {
        hash as usize & (self.slots.len() - 1)
    }
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = FxHasher::default();
    hasher.write(key);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_ids_are_sequential_and_stable() {
        let mut groups = Groups::default();
        let keys: Vec<Vec<u8>> = (0..5000u32).map(|n| n.to_be_bytes().to_vec()).collect();
        for round in 0..2 {
            for (number, key) in keys.iter().enumerate() {
                assert_eq!(groups.get_or_insert(key) as usize, number, "round {round}");
            }
        }
        assert_eq!((groups.len(), groups.key(4999)), (5000, &keys[4999][..]));

        groups.keep_last();
        assert_eq!((groups.get_or_insert(&keys[4999]), groups.get_or_insert(&keys[0])), (0, 1));
    }
}
