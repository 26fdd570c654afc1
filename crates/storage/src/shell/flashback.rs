//! Runs the two phases of a flashback in one region, and keeps other requests out of its fences.
//! [`txn::flashback`] describes the protocol.

use std::sync::Arc;

use engine::Snapshot;
use txn::{
    KeyError, Lock, LockInfo, Read,
    commands::{LiftFence, RaiseFence, RevertKeys},
    flashback::{Fence, Flashback},
};
use types::{
    Bytes, Cf, KeyRange, Modify, Region, RegionId, RequestContext, TimeStamp, key::RangeSet,
    marks::mutant,
};

use super::{ReadTarget, Storage, user_range};
use crate::{Error, Purpose, Result, fences::FenceSearch, txn_write::DynCommand};

/// The number of keys and of locks that one step scans.
const KEYS_PER_STEP: usize = 4096;
const LOCKS_PER_STEP: usize = 1024;

/// The approximate size of one Raft entry with reverted keys.
const BYTES_PER_PROPOSAL: usize = 512 << 10;

/// The keys in which TiDB lists its databases and their tables.
static TIDB_SCHEMA: KeyRange =
    KeyRange { start: Bytes::from_static(b"mDB"), end: Bytes::from_static(b"mDC") };

impl Storage {
    /// Fences the part of `range` that is in the request's region, and returns the first locks that
    /// stand in the way. The caller must resolve these locks whatever their TTL, and call again. The
    /// range is prepared once no lock is returned.
    ///
    /// `resolved_below` is a user key below which the caller has seen no more locks inside the
    /// fences. It starts empty, and each call advances it.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw write. Also fails if GC has passed the flashback's version,
    /// or if another flashback has fenced a part of the range.
    pub async fn prepare_flashback(
        &self,
        ctx: &RequestContext,
        flashback: Flashback,
        range: &KeyRange,
        resolved_below: &mut Bytes,
    ) -> Result<Vec<LockInfo>> {
        check_order("version", flashback.version, "start_ts", flashback.start_ts)?;

        for gap in self.coverage(ctx, flashback, range).await?.gaps {
            match self.txn_write(ctx, RaiseFence(Fence { flashback, range: gap })).await? {
                Ok(()) => {}
                Err(KeyError::Locked(lock)) => return Ok(vec![*lock]),
                Err(error) => return Err(invalid(error)),
            }
        }

        // A command that was evaluated before the fence stood may still add locks or versions.
        self.inner().executor().latches.drain(range).await;

        // Merges can leave many adjacent fences. One scan covers them all, because a request that
        // times out starts again at the first fence.
        let mut fenced: Vec<KeyRange> = Vec::new();
        for fence in self.coverage(ctx, flashback, range).await?.fences {
            match fenced.last_mut() {
                Some(last) if last.end == fence.range.start => last.end = fence.range.end,
                _ => fenced.push(fence.range),
            }
        }

        let unresolved = KeyRange::new(resolved_below.clone(), "");
        for range in fenced {
            let locks = self.first_locks(ctx, &range.intersect(&unresolved)).await?;
            if let Some(first) = locks.first() {
                *resolved_below = first.key.clone();
                return Ok(locks);
            }
        }
        Ok(Vec::new())
    }

    /// Reverts the part of `range` that is in the request's region, and lifts its fences.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw write. Also fails if the range has keys to revert, but was
    /// not prepared.
    pub async fn finish_flashback(
        &self,
        ctx: &RequestContext,
        flashback: Flashback,
        range: &KeyRange,
        commit_ts: TimeStamp,
    ) -> Result<()> {
        check_order("start_ts", flashback.start_ts, "commit_ts", commit_ts)?;
        let Coverage { fences, gaps } = self.coverage(ctx, flashback, range).await?;

        for fence in fences {
            if !range.covers(&fence.range) {
                return Err(invalid("the key range is smaller than the prepared range"));
            }
            if !self.first_locks(ctx, &fence.range).await?.is_empty() {
                return Err(invalid("the prepare phase has not finished; repeat it"));
            }

            let mut rest = Some(fence.range.clone());
            while let Some(mut keys) =
                self.next_changed_keys(ctx, flashback, &mut rest, commit_ts).await?
            {
                while !keys.is_empty() {
                    let revert =
                        RevertKeys { flashback, keys, commit_ts, bytes_max: BYTES_PER_PROPOSAL };
                    keys = self.txn_write(ctx, revert).await?.map_err(invalid)?;
                }
            }
            self.txn_write(ctx, LiftFence { fence, commit_ts }).await?.map_err(invalid)?;
        }

        // A repeated request finds neither a fence nor a key to revert.
        for gap in gaps {
            if self.next_changed_keys(ctx, flashback, &mut Some(gap), commit_ts).await?.is_some() {
                return Err(Error::FlashbackNotPrepared(ctx.region_id));
            }
        }
        Ok(())
    }

    /// Returns the fences that `snapshot` has in `region`.
    pub(super) async fn find_fences(
        &self,
        search: FenceSearch,
        snapshot: &Arc<dyn Snapshot>,
        region: &Arc<Region>,
    ) -> Result<Vec<Fence>> {
        let index = &self.inner().executor().fences;
        let mut found = runtime::blocking::in_memory(|| search.find(index, &**snapshot, region));
        if matches!(found, Err(engine::Error::NotInMemory)) {
            let index = index.clone();
            let snapshot = Arc::clone(snapshot);
            let region = Arc::clone(region);
            found =
                Box::pin(self.on_disk_thread(move |_| search.find(&index, &*snapshot, &region)))
                    .await?;
        }
        found.map_err(|error| self.txn_error(error.into()))
    }

    /// Finds out which parts of `range` in the request's region are fenced.
    async fn coverage(
        &self,
        ctx: &RequestContext,
        flashback: Flashback,
        range: &KeyRange,
    ) -> Result<Coverage> {
        let search = self.inner().executor().fences.search();
        let (snapshot, region) = self.txn_snapshot(ctx).await?;
        let range = range.intersect(&user_range(&region));

        let mut fences = self.find_fences(search, &snapshot, &region).await?;
        fences.retain(|fence| fence.range.overlaps(&range));
        reject_if(region.id, &fences, |fence| fence.flashback != flashback)?;

        let mut covered = RangeSet::default();
        for fence in &fences {
            covered.add(fence.range.clone());
        }

        let mut gaps = Vec::new();
        while let Some(gap) = covered.first_gap(&range) {
            covered.add(gap.clone());
            gaps.push(gap);
        }
        Ok(Coverage { fences, gaps })
    }

    /// Returns the first locks of transactions in `range`.
    async fn first_locks(&self, ctx: &RequestContext, range: &KeyRange) -> Result<Vec<LockInfo>> {
        let is_txn_lock = |lock: &Lock| Fence::from_lock(lock).is_none();
        let range = range.clone();
        let scan = self.txn_inspect(ctx, move |snapshot, _| {
            txn::find_locks(snapshot, &range, is_txn_lock, LOCKS_PER_STEP)
        });
        let (locks, _) = scan.await?;
        Ok(locks.into_iter().map(|(key, lock)| lock.into_info(key)).collect())
    }

    /// Returns the next keys of `rest` to revert, if there are any, and removes them from `rest`.
    async fn next_changed_keys(
        &self,
        ctx: &RequestContext,
        flashback: Flashback,
        rest: &mut Option<KeyRange>,
        commit_ts: TimeStamp,
    ) -> Result<Option<Vec<Bytes>>> {
        while let Some(range) = rest.take() {
            runtime::offload::enter_heavy().await;
            let end = range.end.clone();
            let scan = self.txn_inspect(ctx, move |snapshot, _| {
                flashback.changed_keys(snapshot, &range, commit_ts, KEYS_PER_STEP)
            });
            let (keys, next) = scan.await?;

            *rest = next.map(|start| KeyRange { start, end });
            if !keys.is_empty() {
                return Ok(Some(keys));
            }
        }
        Ok(None)
    }
}

/// The fenced and the unfenced parts of a key range. After a merge, a region can have several.
struct Coverage {
    fences: Vec<Fence>,
    gaps: Vec<KeyRange>,
}

/// Rejects a read that could see a part of an unfinished flashback.
///
/// TiDB's schema stays readable, except for backups. TiDB cannot start without reading it, and only a
/// running TiDB can finish the flashback. TiDB reloads the whole schema afterwards.
pub(super) fn check_read(
    region: RegionId,
    fences: &[Fence],
    target: ReadTarget<'_>,
    read: &Read<'_>,
) -> Result<()> {
    reject_if(region, fences, |fence| {
        let is_exempt = TIDB_SCHEMA.covers(&fence.range) && !read.ignores_later_ingests;
        read.version >= fence.flashback.start_ts
            && target.overlaps(&fence.range)
            && !is_exempt
            && !mutant!("txn_reads_pass_fences")
    })
}

/// Rejects a command that writes inside a fence. Transactions may still end there, because the
/// flashback has to resolve their locks.
pub(super) fn check_command(
    region: RegionId,
    fences: &[Fence],
    command: &dyn DynCommand,
    purpose: Purpose,
) -> Result<()> {
    if matches!(purpose, Purpose::EndTxn | Purpose::Flashback) {
        return Ok(());
    }
    reject_if(region, fences, |fence| command.keys().iter().any(|key| fence.range.contains(key)))
}

/// Rejects changes that resolve a fence as if it were the lock of a transaction.
pub(super) fn check_fences_remain(
    region: RegionId,
    fences: &[Fence],
    changes: &[Modify],
) -> Result<()> {
    reject_if(region, fences, |fence| {
        let fence_key = fence.stored_key();
        changes.iter().any(|change| {
            matches!(change, Modify::Put { key, .. } | Modify::Delete { key, .. } if *key == fence_key)
        })
    })
}

/// Removes the pointers of the rollback records inside a fence, because the flashback can commit below
/// them.
pub(super) fn remove_pointers(fences: &[Fence], changes: &mut [Modify]) {
    for fence in fences {
        let fenced = txn::layout::stored_range(&fence.range);
        for change in changes.iter_mut() {
            if let Modify::Put { cf: Cf::Write, key, value } = change
                && fenced.contains(key)
                && let Some(record) = txn::without_pointer(value)
            {
                *value = record;
            }
        }
    }
}

fn reject_if(region: RegionId, fences: &[Fence], blocks: impl Fn(&Fence) -> bool) -> Result<()> {
    match fences.iter().find(|fence| blocks(fence)) {
        Some(fence) => {
            Err(Error::FlashbackInProgress { region, start_ts: fence.flashback.start_ts })
        }
        None => Ok(()),
    }
}

fn check_order(first: &str, first_ts: TimeStamp, second: &str, second_ts: TimeStamp) -> Result<()> {
    if second_ts <= first_ts {
        return Err(invalid(format!("{second} {second_ts} is not above {first} {first_ts}")));
    }
    Ok(())
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::InvalidRequest(format!("flashback failed: {reason}"))
}
