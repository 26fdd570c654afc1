//! The cluster's feature level ([`types::level`]). The first store sets it, an administrator can
//! raise it, and it never decreases.
//!
//! Each store reports its highest supported level when it registers, and periodically afterwards.
//! These reports are not persisted. A store that has not reported since the scheduler started is
//! assumed to support only the cluster's level.

use types::{FeatureLevel, StoreId};

use crate::{Error, Now, Record, Response, Result, Scheduler, StoreState};

/// The cluster's feature level and the level that each store supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Levels {
    /// The cluster's feature level. Nodes do not write formats from a higher level.
    pub cluster: FeatureLevel,
    /// The ID, address and highest supported level of each store, excluding tombstones.
    pub stores: Vec<(StoreId, String, FeatureLevel)>,
}

impl Scheduler {
    /// Returns the cluster's feature level.
    pub fn level(&self) -> FeatureLevel {
        self.cluster.level
    }

    /// Returns the feature level at which the cluster was created, or `None` if that level is below
    /// 6. Stores use it to choose defaults that an upgrade must not change.
    pub fn initial_level(&self) -> Option<FeatureLevel> {
        self.cluster.initial_level
    }

    /// Sets the feature level of a new cluster.
    pub(crate) fn set_initial_level(&mut self, level: FeatureLevel) {
        self.advance_level(level);
        if self.level() >= FeatureLevel::INITIAL_LEVEL {
            self.commit(Record::InitialLevel(self.level()));
        }
    }

    /// Returns the cluster's feature level and the level that each store supports.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn levels(&self) -> Result<Response<Levels>> {
        self.cluster.check_bootstrapped()?;
        let stores = self.cluster.stores.values();
        let stores = stores.filter(|known| known.store.state != StoreState::Tombstone);
        let stores = stores.map(|known| {
            (known.store.id, known.store.address.clone(), known.supported_level.max(self.level()))
        });
        let levels = Levels { cluster: self.cluster.level, stores: stores.collect() };
        Ok(self.cluster_response(levels))
    }

    /// Irreversibly raises the cluster's feature level. Does nothing if the cluster is already at
    /// or above `level`.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `LevelNotSupported` if any store does not
    /// support `level`, and `Invalid` if this scheduler does not support `level`.
    pub fn raise_level(&mut self, level: FeatureLevel) -> Result<Response<()>> {
        let stores = self.levels()?.value.stores;
        if level > FeatureLevel::NEWEST {
            let newest = FeatureLevel::NEWEST;
            let detail = format!(
                "cannot raise the feature level to {level}: this scheduler supports levels up to \
                 {newest}"
            );
            return Err(Error::invalid(detail));
        }

        let too_old = stores.into_iter().filter(|(_, _, supported_level)| *supported_level < level);
        let too_old: Vec<(StoreId, String)> =
            too_old.map(|(id, address, _)| (id, address)).collect();
        if self.cluster.level < level && !too_old.is_empty() {
            return Err(Error::LevelNotSupported { level, stores: too_old });
        }

        self.advance_level(level);
        Ok(self.cluster_response(()))
    }

    /// Raises the cluster's feature level without checking that the stores support it. The level is
    /// capped at the highest one that this scheduler supports, and is never lowered.
    pub fn advance_level(&mut self, level: FeatureLevel) {
        let level = level.min(FeatureLevel::NEWEST);
        if self.cluster.level < level {
            self.commit(Record::LevelRaised(level));
        }
    }

    /// Raises a rebuilt scheduler to a level that the lost scheduler is known to have reached.
    pub fn restore_level(&mut self, now: Now, level: FeatureLevel) {
        let had_etcd = self.level() >= FeatureLevel::SCHEDULER_METADATA;
        self.advance_level(level);

        // Clients may still hold etcd revisions of the lost scheduler, which must not be reused.
        if !had_etcd && self.level() >= FeatureLevel::SCHEDULER_METADATA {
            self.etcd.mark_stale();
            let skip = self.etcd.take_skip(now.wall_ms).expect("the state was just marked stale");
            self.commit(Record::Etcd(skip));
        }
    }

    /// Rejects a store that does not support the cluster's feature level.
    pub(crate) fn check_supported_level(
        &self,
        id: StoreId,
        supported_level: FeatureLevel,
    ) -> Result<()> {
        let level = self.cluster.level;
        if supported_level < level {
            Err(Error::StoreTooOld { id, supported_level, level })
        } else {
            Ok(())
        }
    }
}
