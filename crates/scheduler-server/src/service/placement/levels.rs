//! RPCs with which administrators read and raise the cluster's feature level.

use proto::internal;
use tonic::Status;
use types::FeatureLevel;

use super::PlacementService;
use crate::service::pd::status;

impl PlacementService {
    pub(super) async fn on_get_levels(
        &self,
        request: internal::GetFeatureLevelsRequest,
    ) -> Result<internal::FeatureLevels, Status> {
        self.pd.check_cluster(request.cluster_id)?;
        self.levels().await
    }

    pub(super) async fn on_raise_level(
        &self,
        request: internal::RaiseFeatureLevelRequest,
    ) -> Result<internal::FeatureLevels, Status> {
        self.pd.check_cluster(request.cluster_id)?;
        let level = match request.level {
            0 => FeatureLevel::NEWEST,
            level => FeatureLevel(level),
        };
        let raised = self.scheduler.run(move |scheduler, _| scheduler.raise_level(level));
        raised.await.map_err(status)?;
        self.levels().await
    }

    async fn levels(&self) -> Result<internal::FeatureLevels, Status> {
        let levels = self.scheduler.run(|scheduler, _| scheduler.levels()).await.map_err(status)?;
        let stores = levels.stores.into_iter().map(|(id, address, supported)| {
            internal::StoreLevel { store_id: id.0, address, knows_level: supported.0 }
        });
        Ok(internal::FeatureLevels {
            cluster: levels.cluster.0,
            newest: FeatureLevel::NEWEST.0,
            stores: stores.collect(),
        })
    }
}
