//! The store lifecycle: up, offline (being decommissioned), tombstone, and purged.
//!
//! ```text
//!  put_store ──▶ up ──remove_store──▶ offline ──no peers left──▶ tombstone ──purge──▶ only the ID is kept
//!                 ▲                      │
//!                 └──────restore_store───┘
//! ```
//!
//! A store that is permanently lost along with its data can be turned into a tombstone immediately
//! with [`crate::Scheduler::declare_stores_lost`].
//!
//! Store IDs are never reused. A node that comes back with the data of a removed store is rejected
//! with `StoreTombstone`.

use std::collections::BTreeSet;

use types::StoreId;

use super::{StoreContext, Stores};
use crate::{Error, Record, Result, Store, StoreState, cluster::Cluster, recovery::needs_recovery};

impl Stores {
    /// Returns the record that changes a store's lifecycle state, unless it has that state.
    pub(crate) fn set_state(
        &self,
        cluster: &Cluster,
        id: StoreId,
        state: StoreState,
    ) -> Result<Option<Record>> {
        let store = &self.check_reporting(cluster, id)?.store;
        Ok((store.state != state).then(|| Record::StorePut(Store { state, ..store.clone() })))
    }

    /// Checks that the given stores can be declared lost.
    pub(crate) fn check_declare_lost(
        &self,
        context: StoreContext<'_>,
        ids: &[StoreId],
    ) -> Result<()> {
        context.cluster.check_bootstrapped()?;
        if ids.is_empty() {
            return Err(Error::invalid("no store specified"));
        }

        let health = self.health(context);
        for &id in ids {
            match health.state(id) {
                None => return Err(Error::StoreNotFound { id }),
                Some(StoreState::Tombstone) => {}
                Some(StoreState::Up | StoreState::Offline) if health.is_heartbeat_overdue(id) => {}
                Some(StoreState::Up | StoreState::Offline) => return Err(Error::StoreAlive { id }),
            }
        }

        let remains =
            |store: &Store| store.state != StoreState::Tombstone && !ids.contains(&store.id);
        if !self.known.values().any(|known| remains(&known.store)) {
            let ids: Vec<u64> = ids.iter().map(|id| id.0).collect();
            return Err(Error::invalid(format!(
                "cannot declare stores {ids:?} lost: no store would be left"
            )));
        }
        Ok(())
    }

    /// Evaluates a call of [`crate::Scheduler::declare_stores_lost`].
    pub(crate) fn declare_stores_lost(
        &self,
        context: StoreContext<'_>,
        ids: &[StoreId],
    ) -> Result<Vec<Record>> {
        self.check_declare_lost(context, ids)?;
        let stores = ids.iter().filter(|id| !self.is_removed(**id)).map(|id| &self.known[id].store);
        let lost = stores.map(|store| Store { state: StoreState::Tombstone, ..store.clone() });
        Ok(lost.map(Record::StorePut).collect())
    }

    /// Returns the IDs of all tombstone stores, including purged ones.
    pub(crate) fn removed_stores(&self) -> BTreeSet<StoreId> {
        let stores = self.known.values().map(|known| &known.store);
        let removed = stores.filter(|store| store.state == StoreState::Tombstone);
        removed.map(|store| store.id).chain(self.purged.iter().copied()).collect()
    }

    /// Returns whether any region has lost its quorum because its stores were removed, and has not
    /// been recovered yet.
    pub(crate) fn has_lost_regions(&self, cluster: &Cluster) -> bool {
        let removed = self.removed_stores();
        let regions = &cluster.regions;
        if regions.is_complete() && removed.iter().all(|&id| regions.store_counts(id).regions == 0)
        {
            return false;
        }
        let known = regions.iter().map(|info| &info.region);
        cluster.bootstrapped && !removed.is_empty() && needs_recovery(&removed, known)
    }

    pub(crate) fn set_stream_closed(&mut self, id: StoreId, is_stream_closed: bool) {
        if let Some(known) = self.known.get_mut(&id) {
            known.is_stream_closed = is_stream_closed;
        }
    }

    /// Returns the tombstones that have not been purged.
    pub(crate) fn tombstones(&self) -> Vec<StoreId> {
        let stores = self.known.values().map(|known| &known.store);
        stores.filter(|store| store.state == StoreState::Tombstone).map(|store| store.id).collect()
    }

    /// Returns the cluster version, i.e. the lowest version among the non-tombstone stores.
    pub(crate) fn min_store_version(&self) -> Option<String> {
        let stores = self.known.values().map(|known| &known.store);
        let stores = stores.filter(|store| store.state != StoreState::Tombstone);
        let lowest =
            stores.map(|store| &store.version).min_by_key(|version| parse_version(version));
        lowest.filter(|version| !version.is_empty()).cloned()
    }
}

/// Parses a version into its numeric components, so that 8.10 sorts after 8.9. Ignores a leading
/// `v` and any non-numeric suffix.
fn parse_version(version: &str) -> Vec<u64> {
    let text = version.strip_prefix('v').unwrap_or(version);
    let end = text.find(|c: char| c != '.' && !c.is_ascii_digit()).unwrap_or(text.len());
    text[..end].split('.').map(|number| number.parse().unwrap_or(0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Scheduler;

    #[test]
    fn versions_are_compared_numerically() {
        let mut versions = ["8.5.10", "v8.5.2", "7.1.0-alpha.3", "10.0.0", ""];
        versions.sort_by_key(|version| parse_version(version));
        assert_eq!(versions, ["", "7.1.0-alpha.3", "v8.5.2", "8.5.10", "10.0.0"]);
    }

    #[test]
    fn remove_store_fails_before_bootstrap() {
        let mut scheduler = Scheduler::new(types::ClusterId(7), types::ApiMode::V1);
        let error = scheduler.remove_store(StoreId(1)).unwrap_err();
        assert!(matches!(error, Error::NotBootstrapped));
    }
}
