//! The interface through which a command reads and modifies the engine while it is applied.

use std::sync::Arc;

use engine::{ColumnFamily, Engine, Snapshot, WriteBatch};
use types::{Bytes, Cf, Modify, RegionId, TimeStamp, safe_points::KeyspaceSafePoints};

use crate::state::{self, ApplyState};

/// The amount of data that applied entries have written and deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// The size of the keys and values of all puts. This is an upper bound on the region's growth.
    pub bytes: u64,
    /// The number of puts.
    pub keys: u64,
    /// The number of point deletes.
    pub deletes: u64,
    /// The size of the keys of all point deletes.
    pub deleted_key_bytes: u64,
    /// The number of range deletes.
    pub range_deletes: u64,
    /// The number of puts in the lock column family. They are included in `keys`.
    pub lock_puts: u64,
    /// The number of point deletes in the lock column family. They are included in `deletes`.
    pub lock_deletes: u64,
}

impl std::ops::AddAssign for Written {
    fn add_assign(&mut self, other: Written) {
        self.bytes += other.bytes;
        self.keys += other.keys;
        self.deletes += other.deletes;
        self.deleted_key_bytes += other.deleted_key_bytes;
        self.range_deletes += other.range_deletes;
        self.lock_puts += other.lock_puts;
        self.lock_deletes += other.lock_deletes;
    }
}

/// Collects the writes of one command, which take effect together.
pub struct Changes<'a> {
    engine: &'a dyn Engine,
    /// The writes of earlier commands that are not in the engine yet.
    batch: &'a mut WriteBatch,
    region: RegionId,
    /// The apply state before this command.
    applied: ApplyState,
    /// The region's GC safe point. Reads below it may miss garbage-collected versions.
    safe_point: &'a mut TimeStamp,
    pending: &'a mut Vec<Modify>,
}

impl std::fmt::Debug for Changes<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Changes").field("region", &self.region).finish_non_exhaustive()
    }
}

impl<'a> Changes<'a> {
    #[inline]
    pub(crate) fn new(
        engine: &'a dyn Engine,
        batch: &'a mut WriteBatch,
        pending: &'a mut Vec<Modify>,
        region: RegionId,
        applied: ApplyState,
        safe_point: &'a mut TimeStamp,
    ) -> Changes<'a> {
        // A command that failed may have left its changes.
        pending.clear();
        Changes { engine, batch, region, applied, safe_point, pending }
    }

    /// Returns the value of `key` before this command. The command's own writes are not visible.
    pub fn get(&mut self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
        self.flush()?;
        self.engine.snapshot()?.get(ColumnFamily::from(cf), key)
    }

    /// Returns an engine snapshot of the state before this command, and the command's log index.
    pub fn snapshot(&mut self) -> Result<(Arc<dyn Snapshot>, u64), engine::Error> {
        self.flush()?;
        Ok((self.engine.snapshot()?, self.applied.index + 1))
    }

    /// Returns the command's region and log index.
    pub fn position(&self) -> (RegionId, u64) {
        (self.region, self.applied.index + 1)
    }

    /// Adds a write to the command.
    #[inline]
    pub fn push(&mut self, change: Modify) {
        self.pending.push(change);
    }

    /// Returns the writes added so far.
    pub fn pushed(&self) -> &[Modify] {
        self.pending
    }

    /// Raises the region's GC safe point. A command calls this when it removes versions that reads
    /// below `safe_point` would need. The safe point never decreases, and is written in the same
    /// batch as the removal. Split children and snapshots inherit the safe point.
    pub fn raise_safe_point(&mut self, safe_point: TimeStamp) {
        if *self.safe_point < safe_point {
            *self.safe_point = safe_point;
            state::put_safe_point(self.batch, self.region, safe_point);
        }
    }

    /// Replaces the store's safe points of keyspaces, in the same batch as the command's changes.
    /// Snapshots of all regions carry these safe points.
    pub fn put_keyspace_safe_points(&mut self, safe_points: &KeyspaceSafePoints) {
        state::put_keyspace_safe_points(self.batch, safe_points);
    }

    /// Writes the pending batch of earlier commands to the engine, together with their apply state.
    fn flush(&mut self) -> Result<(), engine::Error> {
        if !self.batch.is_empty() {
            state::put_apply_state(self.batch, self.region, self.applied);
            self.engine.write(std::mem::take(self.batch))?;
        }
        Ok(())
    }

    /// Adds the command's writes to the batch.
    ///
    /// The engine cannot batch a range deletion. A range deletion therefore runs immediately, after
    /// all earlier writes and before the batch that marks the entry as applied. This is safe
    /// because a range deletion is idempotent.
    #[inline]
    pub(crate) fn finish(mut self) -> Result<Written, engine::Error> {
        if self.pending.iter().any(|change| matches!(change, Modify::DeleteRange { .. })) {
            self.flush()?;
        }

        let mut written = Written::default();
        self.batch.reserve(self.pending.len());
        for change in self.pending.drain(..) {
            match change {
                Modify::Put { cf, key, value } => {
                    written.bytes += (key.len() + value.len()) as u64;
                    written.keys += 1;
                    written.lock_puts += u64::from(cf == Cf::Lock);
                    self.batch.put(cf, key, value);
                }
                Modify::Delete { cf, key } => {
                    written.deleted_key_bytes += key.len() as u64;
                    written.deletes += 1;
                    written.lock_deletes += u64::from(cf == Cf::Lock);
                    self.batch.delete(cf, key);
                }
                Modify::DeleteRange { cf, range } => {
                    written.range_deletes += 1;
                    if !self.batch.is_empty() {
                        self.engine.write(std::mem::take(self.batch))?;
                    }
                    self.engine.delete_range(ColumnFamily::from(cf), &range)?;
                }
            }
        }
        Ok(written)
    }
}
