//! A store's steps in the release of the key mode. `scheduler/key_mode.rs` has the protocol.

use std::sync::Arc;

use types::{Region, RegionError, limits};

use super::Storage;
use crate::{KeyModeGuard, Result, identity};

impl Storage {
    /// Keeps the store from forgetting the key mode until the guard is dropped.
    pub fn guard_key_mode(&self) -> KeyModeGuard {
        self.inner().replicated().key_mode.guard()
    }

    /// Drops this store's copy of the key mode, so that the next write asks the scheduler. Fsyncs
    /// the engine on the calling thread.
    ///
    /// # Errors
    ///
    /// Returns [`RegionError::ServerIsBusy`] while a [`KeyModeGuard`] exists.
    pub fn forget_key_mode(&self) -> Result<()> {
        let replicated = self.inner().replicated();
        if !replicated.key_mode.try_forget() {
            let reason = "writes are in flight".to_owned();
            let retry_after = limits::RETRY_STOPPED_AFTER;
            return Err(RegionError::ServerIsBusy { reason, retry_after }.into());
        }

        identity::delete_key_mode(replicated.engine())?;
        // A write may have persisted the mode again just before the deletion.
        replicated.key_mode.mark_unpersisted();
        Ok(())
    }

    /// Returns the led regions that are empty and have no earlier write pending in a Raft log.
    /// Returns `None` if the store holds any record or lock. Reads on the calling thread.
    ///
    /// # Errors
    ///
    /// Returns a region error if a region changes or loses its leader during the check.
    pub async fn empty_regions(&self) -> Result<Option<Vec<Arc<Region>>>> {
        let mut views = self.raft().views().all();
        let mut lock_tables = views.iter().filter_map(|view| view.locks.as_ref());
        if lock_tables.any(|locks| !locks.is_empty()) || self.has_data()? {
            return Ok(None);
        }

        // A write with an undetermined outcome is applied before a later entry, or never.
        views.retain(|view| view.leader_term.is_some());
        let barriers: Vec<_> =
            views.iter().map(|view| self.write_barrier(Arc::clone(&view.region))).collect();
        for barrier in barriers {
            barrier.await?;
        }
        if self.has_data()? {
            return Ok(None);
        }

        // A replica that has moved away in the meantime took its data with it.
        views.retain(|before| {
            self.raft().views().find(before.region.id).is_some_and(|after| {
                after.leader_term == before.leader_term && after.region == before.region
            })
        });
        Ok(Some(views.into_iter().map(|view| view.region).collect()))
    }
}
