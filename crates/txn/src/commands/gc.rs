//! The GC command, which removes obsolete MVCC versions.

use engine::Snapshot;
use types::{Bytes, TimeStamp};

use super::{Command, Outcome, distinct};
use crate::{Concurrency, changes::Changes, error::Result, gc};

/// Removes the versions of the given keys that are not visible to any read at or above the safe
/// point. See [`crate::gc`].
///
/// All locks with a start timestamp below the safe point must already be resolved in all
/// regions, because this command may remove the write records that are needed to resolve those
/// locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gc {
    /// The user keys to collect, as returned by [`find_garbage`](crate::gc::find_garbage).
    pub keys: Vec<Bytes>,
    /// The GC safe point. No transaction reads below it.
    pub safe_point: TimeStamp,
    /// The approximate maximum number of changes per proposal.
    pub limit: usize,
}

impl Command for Gc {
    /// The keys that still have garbage, which the caller must submit again.
    type Response = Vec<Bytes>;

    fn keys(&self) -> Vec<Bytes> {
        self.keys.clone()
    }

    /// The safe point must not be in the future, or the store would reject every read.
    fn latest_ts(&self) -> Option<TimeStamp> {
        super::highest_persisted_ts([self.safe_point])
    }

    fn gc_safe_point(&self) -> Option<TimeStamp> {
        Some(self.safe_point)
    }

    fn touch(&self, snapshot: &dyn Snapshot, key: &Bytes) -> Result<()> {
        let versions = crate::Key::new(key.clone()).versions();
        snapshot.iter(engine::ColumnFamily::Write, &versions)?.seek_to_first()?;
        Ok(())
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<Vec<Bytes>>> {
        let mut changes = Changes::new();
        let mut remaining = Vec::new();
        for key in distinct(&self.keys) {
            if !gc::collect(&mut changes, snapshot, &key, self.safe_point, self.limit)? {
                remaining.push(key.user().clone());
            }
        }
        Ok(Outcome::new(changes, remaining))
    }
}
