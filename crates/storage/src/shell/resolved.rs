//! Computes resolved timestamps, at or below which no transaction can still commit. The raftstore
//! needs them to serve stale reads on followers.
//!
//! The steps run in the same order as for a read: raise `max_ts`, check the in-memory locks, and
//! then take a snapshot.

use std::sync::Arc;

use engine::Snapshot;
use raftstore::shell::Commits;
use txn::{Concurrency, pipelined::CommitBounds, resolved};
use types::{ApiMode, KeyMode, KeyRange, TimeStamp};

use super::Storage;
use crate::{Error, Result};

/// Gives the raftstore access to the store's `max_ts` and in-memory locks.
#[derive(Debug)]
pub(super) struct Transactions(pub(super) Arc<Concurrency>);

impl Commits for Transactions {
    fn check_read_ts(&self, range: &KeyRange, ts: TimeStamp) -> bool {
        self.0.raise_max_ts(ts);
        self.0.pending_locks(range, ts).is_empty()
    }
}

impl Storage {
    /// Returns the key mode if this store holds only raw data or only transactional data. Returns
    /// `None` if the store holds both kinds of data, or if the mode is not pinned yet.
    pub fn exclusive_key_mode(&self) -> Option<KeyMode> {
        match self.ident().api {
            ApiMode::V1 => self.key_mode(),
            ApiMode::V1Ttl => Some(KeyMode::Raw),
            ApiMode::V2 => None,
        }
    }

    /// Returns whether this store is known to serve transactions.
    pub fn has_transactions(&self) -> bool {
        self.ident().api == ApiMode::V2 || self.exclusive_key_mode() == Some(KeyMode::Txn)
    }

    /// Fetches a TSO timestamp for [`resolve`](Storage::resolve). Returns `None` if the scheduler
    /// is unavailable, or if the timestamp cannot be persisted.
    ///
    /// As in TiKV, the resolved timestamp advances even on a store that holds only raw data,
    /// because clients interpret a resolved timestamp of 0 as unknown.
    pub async fn ts_to_resolve(&self) -> Option<TimeStamp> {
        let timestamps = self.inner().executor().timestamps.as_ref()?;
        match self.fetch_timestamp(&**timestamps).await {
            // An unavailable scheduler only delays the resolved timestamp, because callers try again.
            Ok(fetched) => fetched.ok(),
            Err(error) => {
                self.warn_ts_not_persisted(&error);
                None
            }
        }
    }

    pub(super) fn warn_ts_not_persisted(&self, error: &Error) {
        let now = self.inner().replicated().clock.monotonic();
        let Some(suppressed) = self.inner().executor().persist_warnings.lock().admit(now) else {
            return;
        };

        let store = self.ident().store_id.0;
        let suppressed = (suppressed > 0).then_some(suppressed);
        tracing::warn!(store, %error, suppressed, "failed to persist a TSO timestamp");
    }

    /// Scans the regions that this store leads for transactions that may still commit at or below
    /// `ts`, and reports the affected key ranges to the raftstore. `since` is the tick at which the
    /// raftstore requested the scan, and `ts` is from [`ts_to_resolve`](Storage::ts_to_resolve). The
    /// scan reads all locks in those regions on the calling thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails.
    pub fn resolve(&self, since: u64, ts: TimeStamp) -> Result<()> {
        let replicated = self.inner().replicated();
        let concurrency = self.inner().executor().concurrency();

        // In this order, every lock that can commit at or below `ts` is in memory or in the
        // snapshot.
        concurrency.raise_max_ts(ts);
        let in_flight = concurrency.pending_locks(&KeyRange::all(), ts);
        let snapshot = replicated.snapshot()?;

        // Check the key mode after taking the snapshot, because the cluster's first write can pin
        // the mode at any time.
        if self.exclusive_key_mode() == Some(KeyMode::Raw) {
            // A raw-only store has no transactions. Skip the scan, because its `lock` column family
            // may hold raw values.
            replicated.handle.locks_scanned(since, ts, Vec::new());
            return Ok(());
        }

        let mut locked = match self.scan_locks_in(&*snapshot, &KeyRange::all(), ts) {
            Err(error) if error.is_corruption() => self.scan_locks_by_region(&*snapshot, ts)?,
            result => result?,
        };
        locked.extend(in_flight);

        replicated.handle.locks_scanned(since, ts, locked);
        Ok(())
    }

    /// Scans the locks of each region separately, so that corruption holds back only its own region.
    fn scan_locks_by_region(
        &self,
        snapshot: &dyn Snapshot,
        ts: TimeStamp,
    ) -> Result<Vec<(KeyRange, TimeStamp)>> {
        let mut locked = Vec::new();
        let mut remaining = KeyRange::all();
        loop {
            let (part, _) = self.inner().checks().regions.first_part(&remaining);
            remaining.start = part.end.clone();
            match self.scan_locks_in(snapshot, &part, ts) {
                Err(error) if error.is_corruption() => locked.push((part, TimeStamp::ZERO)),
                result => locked.extend(result?),
            }
            if remaining.start.is_empty() {
                return Ok(locked);
            }
        }
    }

    fn scan_locks_in(
        &self,
        snapshot: &dyn Snapshot,
        range: &KeyRange,
        ts: TimeStamp,
    ) -> Result<Vec<(KeyRange, TimeStamp)>> {
        let views = self.raft().views();
        let region =
            |key: &[u8]| views.at(key).map(|view| (view.region.range.clone(), view.is_leader()));
        self.with_txn_records(snapshot, |records| {
            resolved::held_back(records, range, ts, self.commit_bounds(), region)
        })
        .map_err(|error| self.txn_error(error))
    }

    /// Returns the announced commit bounds of pipelined transactions. The resolved timestamp relies
    /// on them, so only trusted clients may raise them.
    pub fn commit_bounds(&self) -> &CommitBounds {
        &self.inner().executor().commit_bounds
    }

    /// Returns the lowest resolved timestamp of the local regions that overlap the stored key range
    /// `range`, or zero if it is unknown. In those regions, this store has applied all commits at
    /// or below the returned timestamp.
    pub fn resolved_ts(&self, range: &KeyRange) -> TimeStamp {
        self.raft().views().resolved_ts(range)
    }
}
