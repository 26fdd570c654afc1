//! Hashes a replica's data at a log index, so that `tinykv verify` can compare replicas.
//!
//! A caller registers a check on every replica, and then proposes an entry with the check's ID.
//! Applying the entry hands an engine snapshot to that caller. An entry without a registered check,
//! such as one that is replayed after a restart, does nothing.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    sync::Arc,
    task::{Poll, Waker},
};

use crc_fast::{CrcAlgorithm, Digest};
use engine::Snapshot;
use raftstore::apply::Changes;
use types::{Bytes, Cf, KeyRange, RegionError, key::RangeSet, limits, sync::Mutex};

use crate::Result;

/// The maximum number of checks per store. Each one can keep obsolete SSTs on disk.
const CHECKS_MAX: usize = 16;

/// The number of destroyed ranges that a store remembers. TiDB destroys one per table or index.
const DESTROYED_RANGES_MAX: usize = 4096;

/// The consistency checks of a store. Clones share the checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConsistencyChecks(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    checks: BTreeMap<u64, Check>,
    /// The latest ranges that were deleted without going through Raft.
    destroyed: VecDeque<KeyRange>,
}

#[derive(Debug, Default)]
struct Check {
    /// The snapshot and the log index of the check's entry.
    pinned: Option<(Arc<dyn Snapshot>, u64)>,
    waker: Option<Waker>,
}

/// A registered consistency check. Dropping it ends the check.
#[derive(Debug)]
pub struct PendingCheck {
    checks: ConsistencyChecks,
    id: u64,
    range: KeyRange,
}

/// Hashes the records of all column families in a key range, in bounded steps.
pub struct ReplicaHasher {
    /// The log index that the data corresponds to.
    pub index: u64,
    /// The number of records hashed so far.
    pub keys: u64,
    /// The size of the records hashed so far.
    pub bytes: u64,
    snapshot: Arc<dyn Snapshot>,
    remaining: VecDeque<(Cf, KeyRange)>,
    excluded: RangeSet,
    digest: Digest,
}

impl ConsistencyChecks {
    /// Registers a check of the stored key range `range`.
    pub(crate) fn register(&self, id: u64, range: KeyRange) -> Result<PendingCheck> {
        let checks = &mut self.0.lock().checks;
        if checks.len() >= CHECKS_MAX || checks.contains_key(&id) {
            let reason = "too many consistency checks are running".to_owned();
            let retry_after = limits::RETRY_STOPPED_AFTER;
            return Err(RegionError::ServerIsBusy { reason, retry_after }.into());
        }

        checks.insert(id, Check::default());
        Ok(PendingCheck { checks: self.clone(), id, range })
    }

    /// Applies the entry of the check `id`.
    pub(crate) fn on_applied(&self, id: u64, changes: &mut Changes<'_>) -> engine::Result<()> {
        if !self.0.lock().checks.contains_key(&id) {
            return Ok(());
        }

        // Taking the snapshot can wait for the engine, so the lock must not be held.
        let pinned = changes.snapshot()?;
        let waker = self.0.lock().checks.get_mut(&id).and_then(|check| {
            check.pinned = Some(pinned);
            check.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Records that `range` is about to be deleted without going through Raft.
    pub(crate) fn before_destroy(&self, range: &KeyRange) {
        let destroyed = &mut self.0.lock().destroyed;
        destroyed.retain(|known| known != range);
        if destroyed.len() >= DESTROYED_RANGES_MAX {
            destroyed.pop_front();
        }
        // Copy the keys, which may be slices of a large request buffer.
        destroyed.push_back(KeyRange::new(range.start.to_vec(), range.end.to_vec()));
    }
}

impl PendingCheck {
    /// Returns the hasher if the check's entry has been applied. Otherwise registers `waker`.
    pub(crate) fn poll_applied(&self, waker: &Waker, excluded: &RangeSet) -> Poll<ReplicaHasher> {
        let mut state = self.checks.0.lock();
        let check = state.checks.get_mut(&self.id).expect("check should be registered");
        let Some((snapshot, index)) = check.pinned.take() else {
            check.waker = Some(waker.clone());
            return Poll::Pending;
        };

        let excluded = excluded.clone();
        let remaining = Cf::ALL.map(|cf| (cf, self.range.clone())).into();
        let digest = Digest::new(CrcAlgorithm::Crc64Xz);
        Poll::Ready(ReplicaHasher {
            index,
            keys: 0,
            bytes: 0,
            snapshot,
            remaining,
            excluded,
            digest,
        })
    }

    /// Returns the parts of the region that this store has destroyed since it started.
    pub fn destroyed_ranges(&self) -> Vec<KeyRange> {
        let state = self.checks.0.lock();
        let parts = state.destroyed.iter().map(|range| range.intersect(&self.range));
        let distinct: BTreeSet<_> =
            parts.filter(|part| !part.is_empty()).map(|part| (part.start, part.end)).collect();
        distinct.into_iter().map(|(start, end)| KeyRange { start, end }).collect()
    }
}

impl Drop for PendingCheck {
    fn drop(&mut self) {
        self.checks.0.lock().checks.remove(&self.id);
    }
}

impl ReplicaHasher {
    /// Reads about `bytes_max` bytes on the calling thread. Returns the hash after the last record.
    ///
    /// # Errors
    ///
    /// Returns an error if the data is unreadable. The hasher must then be dropped.
    pub fn step(&mut self, bytes_max: u64) -> Result<Option<u64>> {
        let limit = self.bytes.saturating_add(bytes_max);
        while let Some((cf, range)) = self.remaining.pop_front() {
            let Some(part) = self.excluded.first_gap(&range) else { continue };
            let next = self.hash_records(cf, &part, limit)?;
            if next != range.end {
                self.remaining.push_front((cf, KeyRange { start: next, end: range.end }));
                return Ok(None);
            }
        }
        Ok(Some(self.digest.finalize()))
    }

    /// Hashes records until their total size exceeds `limit`. Returns the end of the hashed range.
    fn hash_records(&mut self, cf: Cf, range: &KeyRange, limit: u64) -> Result<Bytes> {
        let mut iter = self.snapshot.scan(cf.into(), range)?;
        iter.seek_to_first()?;
        while iter.valid() {
            self.digest.update(&[cf.to_byte()]);
            for field in [iter.key(), iter.value()] {
                self.digest.update(&(field.len() as u64).to_be_bytes());
                self.digest.update(field);
                self.bytes += field.len() as u64;
            }
            self.keys += 1;

            if iter.next()? && self.bytes > limit {
                return Ok(Bytes::copy_from_slice(iter.key()));
            }
        }
        Ok(range.end.clone())
    }
}

impl fmt::Debug for ReplicaHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaHasher").field("index", &self.index).finish_non_exhaustive()
    }
}
