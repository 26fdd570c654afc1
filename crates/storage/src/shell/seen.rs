//! Reports and persists the highest IDs and timestamps that a running store has seen.

use std::{sync::atomic::Ordering, time::Duration};

use engine::WriteBatch;
use types::{Seen, TimeStamp};

use super::Storage;
use crate::{Result, seen};

impl Storage {
    /// Returns the highest IDs and timestamps that this store has seen. A scheduler that has lost
    /// its state needs them to recover. Scans all region states and unapplied log entries on the
    /// calling thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine or Raft log is unreadable or corrupt.
    pub fn seen(&self) -> Result<Seen> {
        let replicated = self.inner().replicated();
        let executor = self.inner().executor();
        let on_disk = seen::seen_on_disk(replicated.engine(), replicated.log())?;
        let latest = executor.ts_limit.latest().max(executor.concurrency().max_ts());
        Ok(Seen {
            // Report only timestamps that came directly from the TSO. Requests may have carried
            // higher timestamps, but the store cannot tell whether the TSO allocated them.
            timestamp: on_disk.timestamp.max(executor.ts_limit.last_tso()),
            timestamp_bound: executor.seen_before.max(latest),
            key_mode: on_disk.key_mode.or(self.key_mode()),
            ..on_disk
        })
    }

    /// Persists `ts`, a timestamp that the TSO has allocated. If the store crashes and the
    /// scheduler loses its state, the persisted timestamp keeps new transactions from committing
    /// below reads that were already served.
    ///
    /// Call this method every [`PERSIST_INTERVAL`](crate::PERSIST_INTERVAL) with the result of
    /// [`ts_to_resolve`](Storage::ts_to_resolve). The method writes to disk on the calling thread.
    ///
    /// On a full disk, the method only logs a warning, so that reads do not wait for space.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails.
    pub fn persist_seen(&self, ts: TimeStamp) -> Result<()> {
        let engine = self.inner().replicated().engine();
        if !self.has_space_to_persist() {
            self.warn_ts_not_persisted(
                &engine::Error::DiskFull { path: "store data".into() }.into(),
            );
            return Ok(());
        }

        let limit = &self.inner().executor().ts_limit;
        let mut batch = WriteBatch::new();
        seen::put_ts(&mut batch, ts);
        let bound = if limit.is_disk_slow.load(Ordering::Relaxed) {
            seen::put_extended_bound(&mut batch, engine, ts)?
        } else {
            seen::bound_after_crash(ts)
        };

        engine.write_through(batch)?;
        limit.raise_persisted_bound(bound);
        Ok(())
    }

    /// Persists a bound far above `ts`, but not `ts` itself. A scheduler would take a persisted
    /// timestamp that it has not allocated as proof that its log is stale.
    pub(super) fn persist_extended_bound(&self, ts: TimeStamp) -> Result<()> {
        let engine = self.inner().replicated().engine();
        let mut batch = WriteBatch::new();
        let bound = seen::put_extended_bound(&mut batch, engine, ts)?;
        engine.write_through(batch)?;
        self.inner().executor().ts_limit.raise_persisted_bound(bound);
        Ok(())
    }

    pub(super) fn has_space_to_persist(&self) -> bool {
        let engine = self.inner().replicated().engine();
        !engine.is_waiting_for_space() && engine.has_space_to_flush()
    }

    /// Reports the current fsync latency, which decides how far ahead timestamps are reserved.
    pub fn set_fsync_latency(&self, latency: Duration) {
        let limit = &self.inner().executor().ts_limit;
        limit.is_disk_slow.store(latency >= types::health::WIDE_BOUND_FSYNC, Ordering::Relaxed);
    }
}
