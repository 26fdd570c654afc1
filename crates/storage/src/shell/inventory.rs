//! Disaster recovery operations on a running store: taking its inventory, and recovering regions
//! that have lost quorum.

use raftstore::store::RequestKind;
use types::{Cf, Inventory, KeyRange, RegionEpoch, RegionId};

use super::{Proposal, Storage, proposal::Slot};
use crate::{Result, inventory};

impl Storage {
    /// Returns this store's inventory. Scans the state of every region on the calling thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine or Raft log is unreadable or corrupt.
    pub fn inventory(&self) -> Result<Inventory> {
        let replicated = self.inner().replicated();
        inventory::build(replicated.engine(), replicated.log(), self.seen()?)
    }

    /// Reads all data in `range` from disk, on the calling thread.
    ///
    /// # Errors
    ///
    /// Returns an error if some data is corrupt. Later inventories then report that corruption.
    pub fn check_readable(&self, range: &KeyRange) -> Result<()> {
        let snapshot = self.inner().replicated().engine().snapshot()?;
        for cf in Cf::ALL {
            let mut iter = snapshot.scan(cf.into(), range)?;
            iter.seek_to_first()?;
            while iter.valid() {
                iter.next()?;
            }
        }
        Ok(())
    }

    /// Recovers a region that has lost its quorum. `kind` is [`RequestKind::ForceLeader`] or
    /// [`RequestKind::CreateEmpty`]. The proposal completes once recovery has started.
    pub fn recover_region(
        &self,
        region: RegionId,
        epoch: RegionEpoch,
        kind: RequestKind,
    ) -> Proposal<()> {
        let (slot, ticket) = Slot::new();
        self.raft().0.request(region, epoch, kind, ticket);
        Proposal::proposed(slot)
    }
}
