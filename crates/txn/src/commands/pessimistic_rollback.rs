//! The PessimisticRollback command, which releases pessimistic locks on keys that the transaction
//! will not write.

use engine::Snapshot;
use types::{Bytes, TimeStamp};

use super::{Command, Outcome, distinct};
use crate::{Concurrency, Lock, changes::Changes, error::Result, reader::Reader};

/// Removes pessimistic locks. The command writes no rollback record, because the transaction may
/// continue.
///
/// A request without keys applies to all of the transaction's pessimistic locks in the region. For
/// such a request, the caller finds the locks page by page with [`find_locks`](crate::find_locks)
/// and [`matches`](PessimisticRollback::matches), and runs one command per page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PessimisticRollback {
    /// The user keys to unlock.
    pub keys: Vec<Bytes>,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The highest `for_update_ts` of the locks to remove. A lock with a higher timestamp is kept,
    /// because it comes from a later lock request that overtook this rollback.
    pub for_update_ts: TimeStamp,
}

impl PessimisticRollback {
    /// Returns true if this command would remove `lock`.
    pub fn matches(&self, lock: &Lock) -> bool {
        lock.is_pessimistic()
            && lock.start_ts == self.start_ts
            && lock.for_update_ts <= self.for_update_ts
    }
}

impl Command for PessimisticRollback {
    type Response = ();

    fn keys(&self) -> Vec<Bytes> {
        self.keys.clone()
    }

    fn releases_early(&self) -> bool {
        true
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<()>> {
        let reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        for key in distinct(&self.keys) {
            if let Some(lock) = reader.load_lock_for(&key, self.start_ts)?
                && self.matches(&lock)
            {
                changes.release_lock(&key, &lock);
            }
        }
        Ok(Outcome::new(changes, ()))
    }
}
