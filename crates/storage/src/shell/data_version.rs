//! Data versions, which tell whether a region has the same transactional data in two snapshots.
//!
//! Writes do no work for a data version. Nearly every change is a Raft entry, whose index is
//! written in the same batch as its data. Two changes bypass the log and are not atomic: snapshot
//! installation and `UnsafeDestroyRange`. A reader therefore reads their counters before and after
//! it takes its engine snapshot, and gets no version if such a change may have overlapped.

use engine::Snapshot;
use raftstore::{
    shell::Replica,
    state::{self, PeerState},
};
use types::{Region, RegionEpoch, RegionId};

use super::Storage;

/// Identifies the transactional data of a region. Equal versions imply equal data, but only if they
/// come from the same open [`Storage`]: a destroyed range is neither replicated nor recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct DataVersion {
    region_id: RegionId,
    /// Unsafe recovery changes the epoch without a log entry.
    epoch: RegionEpoch,
    applied_index: u64,
    unlogged: UnloggedChanges,
}

/// Reads a region's data version from the snapshots that are taken after its creation.
#[derive(Debug)]
#[non_exhaustive]
pub struct DataVersionReader {
    storage: Storage,
    before: Option<UnloggedChanges>,
}

/// Counts the changes to a replica that have no log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct UnloggedChanges {
    replica: Replica,
    destroys: u64,
}

impl Storage {
    /// Returns a reader for the data version of a region. Call this before taking the snapshot.
    pub fn data_version_reader(&self, region_id: RegionId) -> DataVersionReader {
        DataVersionReader { storage: self.clone(), before: self.unlogged_changes(region_id) }
    }

    /// Returns `None` while such a change is running, or if the region is not on this store.
    fn unlogged_changes(&self, region_id: RegionId) -> Option<UnloggedChanges> {
        let (replica, _) = self.raft().views().replica(region_id)?;
        let destroys = self.inner().replicated().destroys.count_if_idle()?;
        Some(UnloggedChanges { replica, destroys })
    }
}

impl DataVersionReader {
    /// Returns the version of the region's data in `snapshot`, or `None` if it is uncertain.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine fails.
    pub fn read(
        &self,
        snapshot: &dyn Snapshot,
        region: &Region,
    ) -> engine::Result<Option<DataVersion>> {
        let Some(unlogged) = self.storage.unlogged_changes(region.id) else { return Ok(None) };
        if self.before != Some(unlogged) {
            return Ok(None);
        }

        // After a split or a merge, the logs of other regions can change the keys of `region`.
        let Some(stored) = state::region_state(snapshot, region.id)? else { return Ok(None) };
        if stored.state != PeerState::Normal || stored.region.epoch != region.epoch {
            return Ok(None);
        }

        Ok(state::apply_state(snapshot, region.id)?.map(|applied| DataVersion {
            region_id: region.id,
            epoch: region.epoch,
            applied_index: applied.index,
            unlogged,
        }))
    }
}
