//! Incremental MVCC garbage collection (GC) for the regions that this store leads.
//!
//! Each step scans a bounded number of records and deletes the garbage with a regular transactional
//! command. The command is evaluated under its keys' latches and carries the safe point. All
//! replicas therefore delete the same versions and raise their safe point.
//!
//! A step never crosses the boundary of a keyspace that has its own safe point.

use engine::Snapshot;
use raftstore::traffic::Query;
use txn::{
    Concurrency,
    commands::{Command, Gc, Outcome},
    gc::find_garbage,
};
use types::{
    ApiMode, ApiVersion, Bytes, KeyMode, KeyRange, Region, RegionError, RequestContext, TimeStamp,
    safe_points::SafePoints,
};

use super::{Storage, user_range};
use crate::{Error, Purpose, Result, TxnWrite, range_set::RangeSet};

/// The limits of one GC step: the number of keys to collect, the number of records to scan, and the
/// approximate number of changes per proposal.
const KEYS_PER_STEP: usize = 256;
const RECORDS_PER_STEP: usize = 4096;
const CHANGES_PER_PROPOSAL: usize = 2048;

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
}

/// A GC command that makes every replica raise all safe points, not only that of its keys.
struct GcWithSafePoints<'a>(Gc, &'a SafePoints);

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

    /// Returns the safe points of this pass.
    pub fn safe_points(&self) -> &SafePoints {
        &self.safe_points
    }

    /// Returns whether the pass has no ranges left to scan.
    pub fn is_finished(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Runs one bounded step of the pass. Scans on the calling thread and waits for one command at
    /// a time. Returns the number of keys that had versions deleted.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails or the safe point is in the future. Region errors are
    /// not returned: if this store no longer leads a region, the step skips it and leaves its GC to
    /// the new leader.
    pub async fn step(&mut self, storage: &Storage) -> Result<usize> {
        let Some((api_version, range)) = self.remaining.last_mut() else { return Ok(0) };
        let stored_range = txn::layout::stored_range(range);
        let Some(region) = storage.inner().checks().regions.first_led(&stored_range) else {
            self.remaining.pop();
            return Ok(0);
        };

        // Collect one page of keys that share a region and a safe point.
        let ctx = context(storage, &region, *api_version);
        let (subrange, keyspace) =
            self.safe_points.first_part(&range.intersect(&user_range(&region)));
        let safe_point = self.safe_points.of(keyspace);
        let (old_safe_points, old_ranges) = &self.previous;
        let is_collected =
            safe_point == old_safe_points.of(keyspace) && old_ranges.first_gap(&subrange).is_none();
        let page = if is_collected || safe_point == TimeStamp::ZERO {
            Ok((0, None))
        } else {
            collect_page(storage, &ctx, &subrange, safe_point, &self.safe_points).await
        };

        let (removed, next) = match page {
            Ok((removed, next)) => {
                let next = next.unwrap_or(subrange.end);
                self.scanned_ranges.add(KeyRange { start: subrange.start, end: next.clone() });
                (removed, next)
            }
            // The region was split. The next step continues with the new regions.
            Err(Error::Region(RegionError::EpochNotMatch { .. })) => return Ok(0),
            // Leave the region to a later pass, or to its new leader.
            Err(Error::Region(_) | Error::FlashbackInProgress { .. }) => (0, subrange.end),
            Err(error) => return Err(error),
        };

        if next.is_empty() || next == range.end {
            self.remaining.pop();
        } else {
            range.start = next;
        }
        Ok(removed)
    }
}

impl Command for GcWithSafePoints<'_> {
    type Response = Vec<Bytes>;

    fn keys(&self) -> Vec<Bytes> {
        self.0.keys()
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        self.0.latest_ts()
    }

    fn run(
        &self,
        snapshot: &dyn Snapshot,
        concurrency: &Concurrency,
    ) -> Result<Outcome<Vec<Bytes>>, txn::Error> {
        self.0.run(snapshot, concurrency)
    }
}

impl TxnWrite for GcWithSafePoints<'_> {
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

/// Runs GC on one batch of keys from the start of `subrange`. Returns the number of keys that had
/// garbage, and the key at which to resume.
async fn collect_page(
    storage: &Storage,
    ctx: &RequestContext,
    subrange: &KeyRange,
    safe_point: TimeStamp,
    all: &SafePoints,
) -> Result<(usize, Option<Bytes>)> {
    let scanned = storage.txn_inspect(ctx, |snapshot, _| {
        find_garbage(snapshot, subrange, safe_point, KEYS_PER_STEP, RECORDS_PER_STEP)
    });
    let (keys, next) = scanned.await?;

    let removed = keys.len();
    collect(storage, ctx, keys, safe_point, all).await?;
    Ok((removed, next))
}

/// Deletes the garbage versions of `keys`, using as many commands as needed.
async fn collect(
    storage: &Storage,
    ctx: &RequestContext,
    mut keys: Vec<Bytes>,
    safe_point: TimeStamp,
    all: &SafePoints,
) -> Result<()> {
    while !keys.is_empty() {
        let command = GcWithSafePoints(Gc { keys, safe_point, limit: CHANGES_PER_PROPOSAL }, all);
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
