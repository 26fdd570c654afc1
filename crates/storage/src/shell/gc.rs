//! Incremental MVCC garbage collection (GC) for the regions that this store leads.
//!
//! Each step scans a bounded number of records and deletes the garbage with a regular transactional
//! command. The command is evaluated under its keys' latches and carries the safe point. All
//! replicas therefore delete the same versions and raise their safe point.
//!
//! A step skips the data that cannot have garbage (`garbage.rs`). If this store does not lead the
//! region, the step only updates the marks.
//!
//! A step never crosses the boundary of a keyspace that has its own safe point.

use std::sync::Arc;

use engine::Snapshot;
use raftstore::traffic::Query;
use txn::{
    Concurrency,
    commands::{Command, Gc, Outcome},
    layout::stored_range,
};
use types::{
    ApiMode, ApiVersion, Bytes, Cf, KeyMode, KeyRange, Region, RegionError, RequestContext,
    TimeStamp, key, key::RangeSet, safe_points::SafePoints,
};

use super::{Storage, user_range};
use crate::{
    Error, Purpose, Result, ScanCost, TxnWrite,
    garbage::{Garbage, Scan},
    value,
};

/// The limits of one GC step: the number of keys to collect, the number of records to scan, and the
/// approximate number of changes per proposal.
const KEYS_PER_STEP: usize = 256;
const RECORDS_PER_STEP: usize = 4096;
const CHANGES_PER_PROPOSAL: usize = 2048;

/// The factor by which a late pass raises these limits. Each step waits for a Raft round, so small
/// steps cannot keep up with many concurrent writers.
const LATE_FACTOR: usize = 8;

/// One GC pass over a store's regions at given safe points.
#[derive(Clone, Debug)]
pub struct GcPass {
    safe_points: SafePoints,
    /// The user key ranges that remain to be scanned. Each range is paired with the API version
    /// that its keys require.
    remaining: Vec<(ApiVersion, KeyRange)>,
    /// The ranges that this pass has already collected.
    scanned_ranges: RangeSet,
    /// The safe points and the collected ranges of the previous pass. This pass skips such a range
    /// if its safe point has not advanced.
    previous: (SafePoints, RangeSet),
    /// The I/O since the last call to [`GcPass::take_cost`].
    cost: ScanCost,
    /// The multiple of the limits that a step may use.
    step_factor: usize,
}

/// A GC command that makes every replica raise all safe points, not only that of its keys.
#[derive(Clone)]
struct GcWithSafePoints(Gc, SafePoints);

impl Storage {
    /// Returns the highest GC safe points that this store has applied.
    pub fn safe_points(&self) -> SafePoints {
        self.inner().executor().safe_point.all().clone()
    }
}

impl GcPass {
    /// Creates a pass that starts at the first key of `storage`.
    pub fn new(storage: &Storage, safe_points: impl Into<SafePoints>) -> GcPass {
        GcPass {
            safe_points: safe_points.into(),
            remaining: txn_key_ranges(storage),
            scanned_ranges: RangeSet::default(),
            previous: Default::default(),
            cost: ScanCost::default(),
            step_factor: 1,
        }
    }

    /// Restarts the pass at higher safe points. Ranges whose safe point is unchanged are not
    /// scanned again.
    pub fn restart(&mut self, storage: &Storage, safe_points: SafePoints) {
        let old = std::mem::replace(self, GcPass::new(storage, safe_points));
        self.previous = (old.safe_points, old.scanned_ranges);
    }

    /// Queues the regions that this store now leads but that the pass has not scanned. This happens
    /// when leadership moves here during the pass. The previous leader may not have run GC on those
    /// regions.
    pub fn queue_new_leaders(&mut self, storage: &Storage) {
        let ranges = txn_key_ranges(storage);
        for region in storage.inner().checks().regions.led() {
            let region_range = user_range(&region);
            for (api_version, txn_range) in &ranges {
                if let Some(gap) =
                    self.scanned_ranges.first_gap(&txn_range.intersect(&region_range))
                {
                    self.remaining.push((*api_version, gap));
                }
            }
        }
    }

    /// Makes the remaining steps larger, because garbage arrives faster than the pass deletes it.
    pub fn set_late(&mut self) {
        self.step_factor = LATE_FACTOR;
    }

    /// Returns the safe points of this pass.
    pub fn safe_points(&self) -> &SafePoints {
        &self.safe_points
    }

    /// Returns whether the pass has no ranges left to scan.
    pub fn is_finished(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Returns the I/O of the steps since the last call.
    pub fn take_cost(&mut self) -> ScanCost {
        std::mem::take(&mut self.cost)
    }

    /// Runs one bounded step of the pass. Scans on the calling thread and waits for one command at
    /// a time. Returns the number of keys that had versions deleted.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails or the safe point is in the future. Region errors are
    /// not returned: if this store no longer leads a region, the step skips it and leaves its GC to
    /// the new leader. The step also skips the rest of a region that has corrupt data.
    pub async fn step(&mut self, storage: &Storage) -> Result<usize> {
        // The key mode may have been released since the pass began.
        if !storage.has_transactions() {
            self.remaining.clear();
        }
        let Some((api_version, range)) = self.remaining.last().cloned() else { return Ok(0) };

        // Collect one page of keys that share a region and a safe point.
        let (part, region) = first_part(storage, &range);
        let ctx = region.map(|region| context(storage, &region, api_version));
        let (subrange, keyspace) = self.safe_points.first_part(&part);
        let safe_point = self.safe_points.of(keyspace);
        let (old_safe_points, old_ranges) = &self.previous;
        let is_collected =
            safe_point == old_safe_points.of(keyspace) && old_ranges.first_gap(&subrange).is_none();
        let page = if is_collected || safe_point == TimeStamp::ZERO {
            Ok((0, subrange.end.clone()))
        } else {
            self.collect_page(storage, ctx.as_ref(), &subrange, safe_point).await
        };

        let (removed, next) = match page {
            Ok((removed, next)) => {
                if ctx.is_some() {
                    self.scanned_ranges.add(KeyRange { start: subrange.start, end: next.clone() });
                }
                (removed, next)
            }
            // The region was split. The next step continues with the new regions.
            Err(Error::Region(RegionError::EpochNotMatch { .. })) => return Ok(0),
            // Leave the region to a later pass, or to its new leader.
            Err(Error::Region(_) | Error::FlashbackInProgress { .. }) => (0, subrange.end),
            Err(error) if error.is_corruption() => (0, subrange.end),
            Err(error) => return Err(error),
        };

        self.remaining.pop();
        if next != range.end {
            self.remaining.push((api_version, KeyRange { start: next, end: range.end }));
        }
        Ok(removed)
    }

    /// Runs GC on one page from the start of `range`. `ctx` is set if this store leads the range.
    /// Returns the number of keys that had garbage, and the end of the page.
    async fn collect_page(
        &mut self,
        storage: &Storage,
        ctx: Option<&RequestContext>,
        range: &KeyRange,
        safe_point: TimeStamp,
    ) -> Result<(usize, Bytes)> {
        let snapshot = match ctx {
            Some(ctx) => leader_snapshot(storage, ctx).await?,
            None if storage.tracks_changes()? => storage.view()?.into_snapshot(),
            None => return Ok((0, range.end.clone())),
        };
        let scan = Scan {
            garbage: Garbage::Versions,
            api: storage.ident().api,
            collect_at: if ctx.is_some() { safe_point.0 } else { 0 },
            revisit_at: safe_point.0,
            records_max: self.step_factor * RECORDS_PER_STEP,
            keys_max: self.step_factor * KEYS_PER_STEP,
        };
        let page = storage.scan_page(&scan, &*snapshot, &stored_range(range))?;
        self.cost += page.cost;

        let end = user_key(&page.range.end)?;
        if !page.keys.is_empty() {
            let Some(ctx) = ctx else { return Ok((0, end)) };
            let keys = page.keys.iter().map(|key| user_key(key)).collect::<Result<_>>()?;
            let gc = Gc { keys, safe_point, limit: self.step_factor * CHANGES_PER_PROPOSAL };

            // Once the command holds latches, its reads can no longer yield to those of clients.
            let prefetch = || engine::prefetch(&gc.keys, |key| gc.touch(&*snapshot, key));
            runtime::blocking::in_background(prefetch);
            drop(snapshot);
            collect(storage, ctx, gc, &self.safe_points).await?;
        }

        storage.inner().marks.lock().record(scan.garbage, &page);
        Ok((page.keys.len(), end))
    }
}

impl Command for GcWithSafePoints {
    type Response = Vec<Bytes>;

    fn keys(&self) -> Vec<Bytes> {
        self.0.keys()
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        self.0.latest_ts()
    }

    fn touch(&self, snapshot: &dyn Snapshot, key: &Bytes) -> Result<(), txn::Error> {
        self.0.touch(snapshot, key)
    }

    fn run(
        &self,
        snapshot: &dyn Snapshot,
        concurrency: &Concurrency,
    ) -> Result<Outcome<Vec<Bytes>>, txn::Error> {
        self.0.run(snapshot, concurrency)
    }
}

impl TxnWrite for GcWithSafePoints {
    const PURPOSE: Purpose = Gc::PURPOSE;
    const QUERY: Option<Query> = Gc::QUERY;

    fn gc_safe_points(&self) -> Option<SafePoints> {
        Some(self.1.clone())
    }
}

/// Returns the user key ranges that can hold transactional data. The ranges are in descending
/// order, because the pass pops them from the end of the list.
fn txn_key_ranges(storage: &Storage) -> Vec<(ApiVersion, KeyRange)> {
    match (storage.ident().api, storage.key_mode()) {
        (ApiMode::V1, Some(KeyMode::Txn)) => vec![(ApiVersion::V1, KeyRange::all())],
        // Raw keys have no versions.
        (ApiMode::V1, _) | (ApiMode::V1Ttl, _) => Vec::new(),
        (ApiMode::V2, _) => vec![
            (ApiVersion::V2, KeyRange::new("x", "y")),
            (ApiVersion::V1, KeyRange::new("t", "u")),
            (ApiVersion::V1, KeyRange::new("m", "n")),
        ],
    }
}

/// Returns the user key range `range` up to its first region boundary. Also returns the region of
/// that part, if this store leads it.
fn first_part(storage: &Storage, range: &KeyRange) -> (KeyRange, Option<Arc<Region>>) {
    let (part, region) = storage.inner().checks().regions.first_part(&stored_range(range));
    let end = key::decode_exact(&part.end).unwrap_or_default();
    (range.intersect(&KeyRange::new("", end)), region)
}

/// Takes a snapshot that has all writes of the region's earlier leaders. A scan needs no lease, so
/// it does not wake a hibernated region.
async fn leader_snapshot(storage: &Storage, ctx: &RequestContext) -> Result<Arc<dyn Snapshot>> {
    if storage.inner().leader_term(ctx.region_id).is_some() {
        return Ok(storage.view()?.into_snapshot());
    }
    Ok(storage.txn_snapshot(ctx).await?.0)
}

/// Decodes a stored key that has no version. An empty range bound stays empty.
fn user_key(stored: &[u8]) -> Result<Bytes> {
    match key::decode_exact(stored) {
        Some(user_key) => Ok(user_key.into()),
        None if stored.is_empty() => Ok(Bytes::new()),
        None => Err(value::corruption_error(Cf::Write, stored, "invalid memcomparable key").into()),
    }
}

/// Deletes the garbage versions of the keys in `gc`, using as many commands as needed.
async fn collect(storage: &Storage, ctx: &RequestContext, gc: Gc, all: &SafePoints) -> Result<()> {
    let Gc { mut keys, safe_point, limit } = gc;
    while !keys.is_empty() {
        let command = GcWithSafePoints(Gc { keys, safe_point, limit }, all.clone());
        keys = match storage.txn_write(ctx, command).await? {
            Ok(remaining_keys) => remaining_keys,
            Err(error) => return Err(Error::InvalidRequest(error.to_string())),
        };
    }
    Ok(())
}

/// Builds the context for an internal request to `region` on this store.
fn context(storage: &Storage, region: &Region, api_version: ApiVersion) -> RequestContext {
    let store_id = storage.ident().store_id;
    RequestContext {
        region_id: region.id,
        epoch: Some(region.epoch),
        peer_id: region.peer_on(store_id).map(|peer| peer.id).unwrap_or_default(),
        store_id,
        api_version,
        ..RequestContext::default()
    }
}
