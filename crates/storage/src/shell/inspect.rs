//! Direct access to MVCC records, for callers that list or repair them. These reads have no
//! timestamp and do not raise `max_ts`, so they do not affect commits. They include in-memory
//! pessimistic locks.

use std::sync::Arc;

use engine::Snapshot;
use raftstore::lock_table::LockSnapshot;
use txn::{Key, Reader};
use types::{ApiMode, Bytes, KeyRange, Region, RequestContext, TimeStamp, key};

use super::{Storage, View};
use crate::{
    Error, Result,
    lock_overlay::{LockOverlay, LockSource},
    regions,
    txn_only::TxnOnly,
};

impl Storage {
    /// Calls `inspect` with a linearizable snapshot of the request's region, which this store must
    /// lead. The closure runs on the calling thread unless it needs the disk, so callers should
    /// split long scans into batches.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw read.
    pub async fn txn_inspect<T: Send + 'static>(
        &self,
        ctx: &RequestContext,
        inspect: impl Fn(&dyn Snapshot, &Region) -> Result<T, txn::Error> + Send + 'static,
    ) -> Result<T> {
        let locks = self.lock_snapshot(ctx);
        let (snapshot, region) = self.txn_snapshot(ctx).await?;
        let read = move |storage: &Storage| {
            storage.inspect(&*snapshot, &locks, |records| inspect(records, &region))
        };
        self.read_or_move(read).await
    }

    /// Like [`txn_inspect`](Storage::txn_inspect), but uses an existing `view`. This method is
    /// synchronous, so callers can run a long scan on a blocking thread. The caller must take
    /// `locks` before `view`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw read.
    pub fn txn_inspect_view<T>(
        &self,
        locks: &LockSnapshot,
        view: &View,
        ctx: &RequestContext,
        inspect: impl FnOnce(&dyn Snapshot, &Region) -> Result<T, txn::Error>,
    ) -> Result<T> {
        let ctx = &ctx.for_leader();
        self.inner().check_txn_read(ctx, &[])?;
        let (snapshot, region) = view.clone().region(ctx)?;
        self.inspect(&*snapshot, locks, |records| inspect(records, &region))
    }

    /// Calls `inspect` with a snapshot of all data applied on this store, regardless of regions and
    /// leadership.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails or the cluster does not hold transactional data.
    pub fn txn_inspect_local<T>(
        &self,
        ctx: &RequestContext,
        inspect: impl FnOnce(&dyn Snapshot) -> Result<T, txn::Error>,
    ) -> Result<T> {
        self.inner().check_txn_read(ctx, &[])?;
        // Most calls find no lock in memory, and need not visit every region.
        let has_locks = self.lock_statistics().bytes > 0;
        let views = if has_locks { self.raft().views().all() } else { Vec::new() };
        let locks = LockSnapshot::new(views.iter().filter_map(|view| view.locks.as_deref()));
        let snapshot = self.view()?.into_snapshot();
        self.inspect(&*snapshot, &locks, inspect)
    }

    /// Returns a snapshot of the in-memory pessimistic locks in the request's region.
    pub fn lock_snapshot(&self, ctx: &RequestContext) -> LockSnapshot {
        let table = self.raft().views().find(ctx.region_id).and_then(|view| view.locks);
        LockSnapshot::new(table.as_deref())
    }

    /// Returns whether transaction `start_ts` has locked or committed `user_key`, or may be doing so.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw read.
    pub async fn may_have_written(
        &self,
        ctx: &RequestContext,
        user_key: &Bytes,
        start_ts: TimeStamp,
    ) -> Result<bool> {
        // A command holds its latch until it is applied, so this check must precede the snapshot.
        if self.inner().executor().latches.is_in_use(user_key) {
            return Ok(true);
        }

        let key = Key::new(user_key.clone());
        let find = move |snapshot: &dyn Snapshot, _: &Region| {
            let mut reader = Reader::new(snapshot);
            let lock = reader.load_lock_for(&key, start_ts)?;
            let is_locked = lock.is_some_and(|lock| lock.start_ts == start_ts);
            Ok(is_locked || reader.txn_record(&key, start_ts)?.commit_ts().is_some())
        };
        self.txn_inspect(ctx, find).await
    }

    fn inspect<T>(
        &self,
        snapshot: &dyn Snapshot,
        locks: &LockSnapshot,
        inspect: impl FnOnce(&dyn Snapshot) -> Result<T, txn::Error>,
    ) -> Result<T> {
        let overlay = LockOverlay::new(snapshot, LockSource::Copied(locks));
        self.with_txn_records(&overlay, inspect).map_err(|error| self.txn_error(error))
    }

    /// Checks that the user key range `range` is within the request's region. An empty bound means
    /// unbounded.
    ///
    /// # Errors
    ///
    /// Returns `KeyNotInRegion` if the range extends outside the region. Also returns the same
    /// routing errors as a raw write.
    pub fn check_txn_range(&self, ctx: &RequestContext, range: &KeyRange) -> Result<()> {
        let checks = self.inner().checks();
        self.inner().check_txn_read(ctx, &[])?;
        let region = checks.regions.check(ctx)?;

        let stored = txn::layout::stored_range(range);
        if stored.is_empty() || region.range.covers(&stored) {
            return Ok(());
        }

        let is_start_inside = region.range.contains(&stored.start);
        let outside = if is_start_inside { &range.end } else { &range.start };
        Err(regions::key_not_in_region(&region, &key::encode(outside)))
    }

    /// Checks that a transaction could lock the user key `key`, in any region.
    ///
    /// # Errors
    ///
    /// Returns an error if the key is empty, too long or outside the transactional key space.
    pub fn check_lockable(&self, key: &Bytes) -> Result<()> {
        self.inner().checks().layout.check_lockable(key)
    }

    /// Checks that the request is addressed to this store, and to a region that the store leads.
    ///
    /// # Errors
    ///
    /// Returns the same routing errors as a raw write.
    pub fn check_route(&self, ctx: &RequestContext) -> Result<()> {
        self.inner().checks().regions.check(ctx).map(drop)
    }

    /// Calls `read` with a view of `snapshot` that hides raw keys.
    pub(super) fn with_txn_records<T>(
        &self,
        snapshot: &dyn Snapshot,
        read: impl FnOnce(&dyn Snapshot) -> T,
    ) -> T {
        let txn_only = TxnOnly(snapshot);
        read(if self.ident().api == ApiMode::V2 { &txn_only } else { snapshot })
    }

    /// Takes a linearizable snapshot of a region that this store leads. Falls back to a read index
    /// if the lease has expired.
    pub(super) async fn txn_snapshot(
        &self,
        ctx: &RequestContext,
    ) -> Result<(Arc<dyn Snapshot>, Arc<Region>)> {
        let ctx = &ctx.for_leader();
        self.inner().check_txn_read(ctx, &[])?;
        match self.view()?.region(ctx) {
            Err(Error::LeaseExpired) => self.view_by_index(ctx).await?.region(ctx),
            view => view,
        }
    }
}
