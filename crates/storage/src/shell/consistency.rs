//! Registers and proposes replica consistency checks (`consistency.rs`).

use std::future::poll_fn;

use types::{RequestContext, key::RangeSet};

use super::Storage;
use crate::{PendingCheck, ReplicaHasher, Result, command::Command, raw::Routed};

impl Storage {
    /// Makes this store's replica of a region wait for the check `id`. Use the same region epoch as
    /// for the proposal, so that the entry applies only if the region still has the same range.
    ///
    /// # Errors
    ///
    /// Returns a region error if the replica is missing or has another epoch, or if too many checks
    /// are running. Returns a corruption error if the replica is known to be corrupt.
    pub fn register_check(&self, ctx: &RequestContext, id: u64) -> Result<PendingCheck> {
        let replicated = self.inner().replicated();
        let (region, _) = self.inner().checks().regions.find(ctx)?;

        let corrupt = replicated.engine().corrupt_ranges();
        if corrupt.iter().any(|range| range.overlaps(&region.range)) {
            let path = format!("region {}", region.id).into();
            let detail = "the engine has found an unreadable block".to_owned();
            return Err(engine::Error::Corrupt { path, detail }.into());
        }
        replicated.consistency.register(id, region.range.clone())
    }

    /// Appends the entry of the check `id` to a region's log, and waits until the leader has applied
    /// it.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw write.
    pub async fn propose_check(&self, ctx: &RequestContext, id: u64) -> Result<()> {
        let region = self.inner().checks().regions.check(ctx)?;
        self.inner().propose(Routed::new(region, Command::Check { id }, true)).await
    }
}

impl PendingCheck {
    /// Waits until the replica has applied the check's entry. The wait never ends if the replica
    /// skips the entry, for example by installing a snapshot. The hasher ignores `excluded`.
    pub async fn applied(&self, excluded: RangeSet) -> ReplicaHasher {
        poll_fn(|cx| self.poll_applied(cx.waker(), &excluded)).await
    }
}
