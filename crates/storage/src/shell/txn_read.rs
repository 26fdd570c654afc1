//! Transactional reads. A current read is served by the leader, or by a follower after a read index
//! request. A stale read is served by any peer whose resolved timestamp has reached the read
//! timestamp.

use std::sync::{Arc, atomic::Ordering};

use engine::{Meter, Snapshot};
use raftstore::{store::check_read, traffic::Served};
use txn::{Concurrency, KeyError, Read};
use types::{
    Bytes, KeyRange, Region, RegionError, RegionId, RequestContext, TimeStamp, key, marks::pause,
    safe_points::KeySpan,
};

use super::{Storage, flashback, latched::Latched, replicated::to_engine_error};
use crate::{Error, Result, regions};

/// The keys that a transactional read accesses.
#[derive(Clone, Copy, Debug)]
pub enum ReadTarget<'a> {
    /// A list of user keys.
    Keys(&'a [Bytes]),
    /// A range of user keys, clipped to the region.
    Range(&'a KeyRange),
    /// Several ranges of user keys, each clipped to the region.
    Ranges(&'a [KeyRange]),
}

impl ReadTarget<'_> {
    /// Returns the keyspaces whose GC safe points apply to the read.
    pub fn span(self) -> KeySpan {
        match self {
            ReadTarget::Keys(keys) => KeySpan::of_keys(keys),
            ReadTarget::Range(range) => KeySpan::of_ranges(std::slice::from_ref(range)),
            ReadTarget::Ranges(ranges) => KeySpan::of_ranges(ranges),
        }
    }

    /// Returns true if the read accesses a user key in `range`.
    pub(super) fn overlaps(self, range: &KeyRange) -> bool {
        let overlaps = |read: &KeyRange| read.overlaps(range);
        match self {
            ReadTarget::Keys(keys) => keys.iter().any(|key| range.contains(key)),
            ReadTarget::Range(read) => overlaps(read),
            ReadTarget::Ranges(reads) => reads.iter().any(overlaps),
        }
    }

    /// Returns an error if an in-memory lock blocks the read `at`.
    fn check_memory_locks(self, concurrency: &Concurrency, at: &Read<'_>) -> Result<(), KeyError> {
        match self {
            ReadTarget::Keys(keys) => {
                for key in keys {
                    concurrency.check_key(key, at)?;
                }
                Ok(())
            }
            ReadTarget::Range(range) => concurrency.check_range(range, at),
            ReadTarget::Ranges(ranges) => concurrency.check_ranges(ranges, at),
        }
    }
}

/// The maximum number of in-memory locks that a read waits for. If the read is then still blocked,
/// it returns a `Locked` error to the client.
const MEMORY_LOCK_WAITS_MAX: u32 = 8;

/// An engine snapshot and the region that it was checked against.
pub(super) type RegionSnapshot = (Arc<dyn Snapshot>, Arc<Region>);

/// A region snapshot for a transactional read. It can be moved to another thread and read more than
/// once.
#[derive(Clone, Debug)]
pub struct TxnView {
    storage: Storage,
    pub(super) region_snapshot: RegionSnapshot,
    /// Whether this is a stale read. No transaction can still commit at or below the timestamp of a
    /// stale read.
    is_stale_read: bool,
    is_leased: bool,
    /// See [`txn::EmptyRanges::batches`].
    batches: u64,
}

impl TxnView {
    /// Returns whether the view was taken under a leader lease. If so, [`Storage::txn_view_again`]
    /// is likely to succeed.
    pub fn is_leased(&self) -> bool {
        self.is_leased
    }

    /// Returns a view of the same snapshot whose reads are charged to `meter`.
    #[must_use]
    pub fn metered(&self, meter: &Arc<Meter>) -> TxnView {
        let (snapshot, region) = &self.region_snapshot;
        let region_snapshot = (meter.wrap(Arc::clone(snapshot)), Arc::clone(region));
        TxnView { region_snapshot, ..self.clone() }
    }

    /// Calls `read` on the snapshot. `at` must be the same [`Read`] that the view was taken for.
    /// The closure receives a copy of `at`, which is converted to a stale read if the view is a
    /// stale-read view. The inner error is a key error.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NeedsTimestamp`] if the read needs a new view, or an error if the engine fails.
    pub fn read<T>(
        &self,
        at: &Read<'_>,
        read: impl FnOnce(&Read<'_>, &dyn Snapshot, &Region) -> Result<T, txn::Error>,
    ) -> Result<Result<T, KeyError>> {
        let at = if self.is_stale_read { at.into_stale_read() } else { *at };
        let hints = self.storage.inner().replicated().empty_ranges.hints(self.batches);
        let at = Read { hints: Some(hints), ..at };

        let (snapshot, region) = &self.region_snapshot;
        match self.storage.with_txn_records(&**snapshot, |records| read(&at, records, region)) {
            Ok(found) => Ok(Ok(found)),
            Err(txn::Error::Key(error)) => Ok(Err(error)),
            Err(error) => Err(self.storage.txn_error(error)),
        }
    }
}

impl Storage {
    /// Performs a transactional read at the timestamp of `at`. After this call, a transaction can
    /// commit at or below that timestamp only if it has already started to commit. The closure
    /// `read` receives a copy of `at`, which is converted to a stale read if the request is served
    /// as one. A read at `TimeStamp::MAX` that finds a deadline runs again at a current timestamp.
    /// The inner error is a key error.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw read. Also returns `DataIsNotReady` for a stale read on a
    /// follower whose resolved timestamp is below the read timestamp.
    pub async fn txn_read<T>(
        &self,
        ctx: &RequestContext,
        target: ReadTarget<'_>,
        at: &Read<'_>,
        read: impl Fn(&Read<'_>, &dyn Snapshot, &Region) -> Result<T, txn::Error>,
    ) -> Result<Result<T, KeyError>> {
        let mut at = *at;
        loop {
            let view = match self.txn_view(ctx, target, &at).await? {
                Ok(view) => view,
                Err(error) => return Ok(Err(error)),
            };
            match view.read(&at, &read) {
                Err(Error::NeedsTimestamp) => drop(view),
                result => return result,
            }
            at = at.repeated_at(Box::pin(self.current_ts()).await?);
        }
    }

    /// Counts a successful transactional read in its region's traffic. `sample` runs only for a few
    /// reads of a hot region, and returns the first and last user key that the read accessed. For a
    /// batch, it should pass its argument to [`sample_batch`](crate::sample_batch).
    pub fn count_txn_read<'a>(
        &self,
        region_id: RegionId,
        served: Served,
        sample: impl FnOnce(usize) -> Option<(&'a Bytes, &'a Bytes)>,
    ) {
        self.inner().checks().count_txn(region_id, served, sample);
    }

    /// Takes the snapshot for [`txn_read`](Storage::txn_read) without performing the read.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`txn_read`](Storage::txn_read).
    pub async fn txn_view(
        &self,
        ctx: &RequestContext,
        target: ReadTarget<'_>,
        at: &Read<'_>,
    ) -> Result<Result<TxnView, KeyError>> {
        let inner = self.inner();
        let (region, leader) = inner.checks().regions.find(ctx)?;
        match target {
            ReadTarget::Keys(keys) => {
                inner.check_txn_read(ctx, keys)?;
                for key in keys {
                    regions::check_key(&region, &key::encode(key))?;
                }
            }
            ReadTarget::Range(_) | ReadTarget::Ranges(_) => inner.check_txn_read(ctx, &[])?,
        }

        // Both must precede the snapshot.
        let batches = inner.replicated().empty_ranges.batches();
        let fence_search = inner.executor().fences.search();

        // Any replica can serve a stale read at or below its resolved timestamp.
        let mut stale_snapshot = None;
        if ctx.stale_read {
            match self.stale_snapshot(ctx, at.version).await? {
                Ok(region_snapshot) => stale_snapshot = Some(region_snapshot),
                // The resolved timestamp is too low. The leader falls back to a current read.
                Err(_) if leader.is_ok() => {}
                Err(safe_ts) => {
                    let region = ctx.region_id;
                    let peer = ctx.peer_id;
                    return Err(RegionError::DataIsNotReady { region, peer, safe_ts }.into());
                }
            }
        }

        // A current read needs the leader, unless the client asked for a follower read.
        let is_stale_read = stale_snapshot.is_some();
        let is_follower = leader.is_err();
        let region_snapshot = match (stale_snapshot, leader) {
            (Some(region_snapshot), _) => Ok((region_snapshot, false)),
            (None, Ok(())) => self.current_snapshot(&ctx.for_leader(), target, at).await?,
            (None, Err(_)) if ctx.replica_read => self.current_snapshot(ctx, target, at).await?,
            (None, Err(error)) => return Err(error.into()),
        };
        let (region_snapshot, is_leased) = match region_snapshot {
            Ok(found) => found,
            Err(error) => return Ok(Err(error)),
        };

        let (snapshot, region) = &region_snapshot;
        if !fence_search.is_needless(&inner.executor().fences) {
            let fences = Box::pin(self.find_fences(fence_search, snapshot, region)).await?;
            flashback::check_read(region.id, &fences, target, at)?;
        }

        if is_stale_read {
            inner.stale_reads.fetch_add(1, Ordering::Relaxed);
        } else if is_follower {
            inner.follower_reads.fetch_add(1, Ordering::Relaxed);
        }
        Ok(self.checked_view(
            region_snapshot,
            is_stale_read,
            is_leased,
            batches,
            target.span(),
            at.version,
        ))
    }

    /// Returns the number of transactional reads that this store has served as stale reads.
    pub fn stale_reads(&self) -> u64 {
        self.inner().stale_reads.load(Ordering::Relaxed)
    }

    /// Returns the number of current transactional reads that followers and learners have served.
    pub fn follower_reads(&self) -> u64 {
        self.inner().follower_reads.load(Ordering::Relaxed)
    }

    /// Takes a newer snapshot under the leader lease, for a read that has already called
    /// [`txn_view`](Storage::txn_view). The new snapshot is equally valid for that read, because no
    /// transaction can start to commit at or below `version` after the first call. Any transaction
    /// that was already committing has either left a lock or finished.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw read, or [`Error::LeaseExpired`] if a read index is needed.
    pub fn txn_view_again(
        &self,
        ctx: &RequestContext,
        span: KeySpan,
        version: TimeStamp,
    ) -> Result<Result<TxnView, KeyError>> {
        let batches = self.inner().replicated().empty_ranges.batches();
        let region_snapshot = self.view()?.region(&ctx.for_leader())?;
        Ok(self.checked_view(region_snapshot, false, true, batches, span, version))
    }

    /// Wraps a snapshot in a view, after checking `version` against the GC safe point.
    fn checked_view(
        &self,
        region_snapshot: RegionSnapshot,
        is_stale_read: bool,
        is_leased: bool,
        batches: u64,
        span: KeySpan,
        version: TimeStamp,
    ) -> Result<TxnView, KeyError> {
        self.inner().executor().safe_point.check_read(span, version)?;
        Ok(TxnView { storage: self.clone(), region_snapshot, is_stale_read, is_leased, batches })
    }

    /// Takes the snapshot for a current read. The snapshot contains all commits at or below the
    /// read timestamp, and the locks of all transactions that may still commit at or below it. A
    /// follower read (`ctx.replica_read`) first requests a read index. Also returns whether the
    /// snapshot was taken under the leader lease.
    async fn current_snapshot(
        &self,
        ctx: &RequestContext,
        target: ReadTarget<'_>,
        at: &Read<'_>,
    ) -> Result<Result<(RegionSnapshot, bool), KeyError>> {
        if let Err(error) = self.check_allocated(at.version).await? {
            return Ok(Err(error));
        }

        // Raise `max_ts` and check the in-memory locks before taking the snapshot. A concurrent
        // async commit then either commits above the read or is visible to it.
        self.inner().executor().concurrency().raise_max_ts(at.version);
        let _latch = match self.wait_for_memory_locks(target, at).await {
            Ok(latch) => latch,
            Err(error) => return Ok(Err(error)),
        };
        pause!("after a read has checked the in-memory locks");

        if ctx.replica_read {
            // A read at `TimeStamp::MAX` sees the latest data as of the read index, so the leader
            // does not need to raise `max_ts`.
            let ts = Some(at.version).filter(|ts| *ts != TimeStamp::MAX);
            let view = self.view_of_replica(ctx, ts).await?;
            return Ok(Ok((view.region(ctx)?, false)));
        }

        let (region_snapshot, is_leased) = match self.view()?.region(ctx) {
            Ok(region_snapshot) => (region_snapshot, true),
            Err(Error::LeaseExpired) => (self.view_by_index(ctx).await?.region(ctx)?, false),
            Err(error) => return Err(error),
        };
        Ok(Ok((region_snapshot, is_leased)))
    }

    /// Waits until no in-memory lock blocks the read. The commands that own such locks are still
    /// being replicated, so waiting for them is faster than having the client resolve the locks.
    /// Returns the latch of the last key waited for. Holding that latch blocks new commands on the
    /// key.
    async fn wait_for_memory_locks(
        &self,
        target: ReadTarget<'_>,
        at: &Read<'_>,
    ) -> Result<Option<Latched>, KeyError> {
        let executor = self.inner().executor();
        let concurrency = executor.concurrency();

        let mut latched = None;
        for waits in 0.. {
            match target.check_memory_locks(concurrency, at) {
                Err(KeyError::Locked(lock)) if waits < MEMORY_LOCK_WAITS_MAX => {
                    // Hold only one latch at a time, to avoid a deadlock with a command that
                    // acquires the same latches in a different order.
                    drop(latched.take());
                    latched = Some(executor.latch(lock.key).await);
                }
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        Ok(latched)
    }

    /// Takes the snapshot for a stale read at `version`. If this peer cannot serve it, the inner
    /// error is the peer's resolved timestamp, or zero if that is unknown.
    pub(super) async fn stale_snapshot(
        &self,
        ctx: &RequestContext,
        version: TimeStamp,
    ) -> Result<Result<RegionSnapshot, TimeStamp>> {
        let replicated = self.inner().replicated();
        if let Some(stopped) = replicated.stopped() {
            return Err(stopped.into());
        }

        let views = replicated.handle.views();
        let Some((replica, safe_ts)) = views.replica(ctx.region_id) else {
            return Ok(Err(TimeStamp::ZERO));
        };
        if version > safe_ts {
            return Ok(Err(safe_ts));
        }

        pause!("before the snapshot of a stale read");
        let snapshot = replicated.snapshot()?;
        pause!("after the snapshot of a stale read");

        // Check after taking the snapshot that the region still matches and that its data was not
        // replaced in the meantime.
        let (region, _) = self.inner().checks().regions.find(ctx)?;
        // The view of a merge's source outlives the merge in the engine, and the target may already
        // have replaced or deleted the source's data.
        let is_live = match check_read(&*snapshot, region.id, region.epoch.version, u64::MAX) {
            Err(Err(error)) => return Err(to_engine_error(&error).into()),
            checked => checked.is_ok(),
        };
        match views.replica(ctx.region_id) {
            Some((current, _)) if current == replica && is_live => Ok(Ok((snapshot, region))),
            _ => Ok(Err(TimeStamp::ZERO)),
        }
    }
}
