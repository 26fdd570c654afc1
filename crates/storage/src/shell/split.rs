//! Region splits requested by clients.

use raftstore::{SplitChild, store::RequestKind};
use types::{Bytes, Region, RequestContext};

use super::{Proposal, Storage, proposal::Slot};
use crate::{Result, regions};

impl Storage {
    /// Validates a split request, whose `keys` must be in stored encoding. Returns the region and
    /// the sorted, deduplicated split keys. A key that equals the region's start key is dropped.
    ///
    /// # Errors
    ///
    /// Returns `KeyNotInRegion` if a key is outside the region. Also returns the same routing
    /// errors as a raw write.
    pub fn check_split(
        &self,
        ctx: &RequestContext,
        mut keys: Vec<Bytes>,
    ) -> Result<(Region, Vec<Bytes>)> {
        let region = self.inner().checks().regions.check(ctx)?;
        for key in &keys {
            regions::check_key(&region, key)?;
        }
        keys.sort_unstable();
        keys.dedup();
        keys.retain(|key| *key != region.range.start);
        Ok((Region::clone(&region), keys))
    }

    /// Splits `region`, which this store must lead. Resolves to the resulting regions in key order.
    pub fn split(&self, region: &Region, children: Vec<SplitChild>) -> Proposal<Vec<Region>> {
        let (slot, ticket) = Slot::new();
        self.inner().replicated().propose_split(region, RequestKind::Split { children }, ticket);
        Proposal::proposed(slot)
    }
}
