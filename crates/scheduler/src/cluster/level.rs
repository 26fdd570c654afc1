//! The cluster's feature level ([`types::level`]). A new cluster starts at the highest level that its
//! scheduler and its first store support. An administrator can raise it, and it never decreases.
//!
//! Each store reports its highest supported level when it registers, and periodically afterwards.
//! These reports are not persisted. A store that has not reported since the scheduler started is
//! assumed to support only the cluster's level.

use types::{FeatureLevel, StoreId};

use super::Cluster;
use crate::{Error, Result, StoreState, stores::Stores};

/// The cluster's feature level and the level that each store supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Levels {
    /// The cluster's feature level. Nodes do not write formats from a higher level.
    pub cluster: FeatureLevel,
    /// The ID, address and highest supported level of each store, excluding tombstones.
    pub stores: Vec<(StoreId, String, FeatureLevel)>,
}

impl Cluster {
    /// Returns the cluster's feature level and the level that each store supports.
    pub(crate) fn levels(&self, stores: &Stores) -> Result<Levels> {
        self.check_bootstrapped()?;
        let stores = stores.all().values();
        let stores = stores.filter(|known| known.store.state != StoreState::Tombstone);
        let stores = stores.map(|known| {
            let supported = known.supported_level.unwrap_or(self.level).max(self.level);
            (known.store.id, known.store.address.clone(), supported)
        });
        Ok(Levels { cluster: self.level, stores: stores.collect() })
    }

    /// Checks that this scheduler and all stores support `level`.
    pub(crate) fn check_raise(&self, stores: &Stores, level: FeatureLevel) -> Result<()> {
        let stores = self.levels(stores)?.stores;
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
        if self.level < level && !too_old.is_empty() {
            return Err(Error::LevelNotSupported { level, stores: too_old });
        }

        Ok(())
    }

    /// Rejects a store that does not support the cluster's feature level.
    pub(crate) fn check_supported_level(
        &self,
        id: StoreId,
        supported_level: FeatureLevel,
    ) -> Result<()> {
        let level = self.level;
        if supported_level < level {
            Err(Error::StoreTooOld { id, supported_level, level })
        } else {
            Ok(())
        }
    }
}
