//! The DeleteKeys command, which physically removes all MVCC records of the given keys.

use engine::Snapshot;
use types::Bytes;

use super::{Command, Outcome, distinct};
use crate::{Concurrency, Key, changes::Changes, error::Result, mvcc};

/// Removes the locks, write records and values of the given keys. The keys must no longer be in
/// use. In-flight transactions on these keys are neither committed nor rolled back, and reads at
/// older timestamps find nothing.
///
/// Keys are deleted one by one while their latches are held. A range deletion would be unsafe,
/// because it could race with a commit and leave a write record without its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteKeys {
    /// The user keys to delete, as returned by [`find_keys`](crate::mvcc::find_keys).
    pub keys: Vec<Bytes>,
    /// The approximate maximum number of changes per proposal.
    pub limit: usize,
}

impl Command for DeleteKeys {
    /// The keys that were not fully deleted, which the caller must submit again.
    type Response = Vec<Bytes>;

    fn keys(&self) -> Vec<Bytes> {
        self.keys.clone()
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<Vec<Bytes>>> {
        let mut changes = Changes::new();
        let mut remaining = Vec::new();
        for key in distinct(&self.keys) {
            if !self.delete_key(&mut changes, snapshot, &key)? {
                remaining.push(key.user().clone());
            }
        }
        Ok(Outcome::new(changes, remaining))
    }
}

impl DeleteKeys {
    /// Deletes records of `key` until `changes` reaches the limit. Returns true if none remain.
    fn delete_key(
        &self,
        changes: &mut Changes,
        snapshot: &dyn Snapshot,
        key: &Key,
    ) -> Result<bool> {
        if changes.len() >= self.limit {
            return Ok(false);
        }

        let records = mvcc::records_of(snapshot, key.user())?;
        if records.lock.is_some() {
            changes.delete_lock(key);
        }

        // Delete the oldest versions first, so that stopping at the limit never exposes an
        // overwritten version. Each value is deleted together with its write record.
        let mut hit_limit = false;
        for (commit_ts, write) in records.writes.iter().rev() {
            hit_limit = changes.len() >= self.limit;
            if hit_limit {
                break;
            }
            if records.values.iter().any(|(start_ts, _)| *start_ts == write.start_ts) {
                changes.delete_value(key, write.start_ts);
            }
            changes.delete_write(key, *commit_ts);
        }

        // Values without a write record belong to a lock or are orphaned.
        for (start_ts, _) in &records.values {
            let has_record = records.writes.iter().any(|(_, write)| write.start_ts == *start_ts);
            if !has_record {
                changes.delete_value(key, *start_ts);
            }
        }
        Ok(!hit_limit)
    }
}
