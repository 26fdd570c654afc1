//! The `tinykv.internal.StoreRecovery` service, used to recover from quorum loss or a lost
//! scheduler. The service lists a store's regions. It can also force a peer to become its region's
//! leader, or recreate a region without its data. The scheduler also uses the service to release
//! the key mode.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use proto::{
    internal::{
        InventoryPart, OrderTaken, RegionOrder, ReleaseStepRequest, ReleaseStepResponse,
        TakeInventoryRequest, store_recovery_server::StoreRecovery,
    },
    metapb,
};
use raftstore::store::RequestKind;
use rpc::convert::{self, inventory};
use storage::Storage;
use tokio::sync::Notify;
use tonic::{Request, Response, Status, codegen::BoxStream};
use types::Region;

use crate::workers::throttle::{allow_blocking, scanning};

/// A store's recovery service.
#[derive(Clone, Debug)]
pub(crate) struct RecoveryService {
    storage: Storage,
    /// The store's registration metadata.
    store: metapb::Store,
    wake_gc: Arc<Notify>,
}

impl RecoveryService {
    pub(crate) fn new(
        storage: Storage,
        store: metapb::Store,
        wake_gc: Arc<Notify>,
    ) -> RecoveryService {
        RecoveryService { storage, store, wake_gc }
    }

    /// Rejects a request that is addressed to another cluster. A cluster ID of 0 matches any
    /// cluster.
    fn check_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        let local_id = self.storage.ident().cluster_id;
        if cluster_id == 0 || cluster_id == local_id.0 {
            Ok(())
        } else {
            let message = format!(
                "this store belongs to cluster {local_id}, but the request is for cluster \
                 {cluster_id}"
            );
            Err(Status::failed_precondition(message))
        }
    }

    /// Rejects a step that is meant for an earlier store at this address.
    fn check_store(&self, request: &ReleaseStepRequest) -> Result<(), Status> {
        self.check_cluster(request.cluster_id)?;
        if request.store_id != self.store.id {
            let message = format!("the address belongs to store {}", self.store.id);
            return Err(Status::failed_precondition(message));
        }
        Ok(())
    }

    /// Submits a recovery request for a region. Returns once the recovery has started.
    async fn recover(
        &self,
        request: RegionOrder,
        kind: impl FnOnce(Region) -> RequestKind,
    ) -> Result<Response<OrderTaken>, Status> {
        self.check_cluster(request.cluster_id)?;
        let (Some(region), Some(epoch)) = (request.region, request.epoch) else {
            return Err(Status::invalid_argument(
                "recovery request is missing the region or its epoch",
            ));
        };

        let region = convert::region(region);
        if request.verify {
            let storage = self.storage.clone();
            let range = region.range.clone();
            tokio::task::spawn_blocking(move || storage.check_readable(&range))
                .await
                .map_err(|error| Status::internal(error.to_string()))?
                .map_err(|error| Status::unknown(format!("{error} [{}]", error.code())))?;
        }

        let epoch = convert::epoch(&epoch);
        tracing::warn!(region = region.id.0, %epoch, after = %region.epoch, "starting unsafe recovery of region without quorum");
        let result = self.storage.recover_region(region.id, epoch, kind(region)).await;
        match result {
            Ok(()) => Ok(Response::new(OrderTaken {})),
            Err(error) => Err(Status::unknown(format!("{error} [{}]", error.code()))),
        }
    }
}

impl StoreRecovery for RecoveryService {
    async fn forget_key_mode(
        &self,
        request: Request<ReleaseStepRequest>,
    ) -> Result<Response<ReleaseStepResponse>, Status> {
        self.check_store(request.get_ref())?;
        let forgotten = allow_blocking(|| self.storage.forget_key_mode());
        forgotten.map_err(|error| Status::aborted(error.to_string()))?;
        Ok(Response::new(ReleaseStepResponse::default()))
    }

    async fn check_empty(
        &self,
        request: Request<ReleaseStepRequest>,
    ) -> Result<Response<ReleaseStepResponse>, Status> {
        self.check_store(request.get_ref())?;
        let regions = scanning(self.storage.empty_regions()).await;
        let Some(regions) = regions.map_err(|error| Status::aborted(error.to_string()))? else {
            // The data may be MVCC garbage below a safe point that the caller has just advanced.
            self.wake_gc.notify_one();
            return Ok(Response::new(ReleaseStepResponse { has_data: true, ..Default::default() }));
        };

        let empty_regions = regions.iter().map(|region| convert::region_to_proto(region)).collect();
        Ok(Response::new(ReleaseStepResponse { has_data: false, empty_regions }))
    }

    async fn go_on_alone(
        &self,
        request: Request<RegionOrder>,
    ) -> Result<Response<OrderTaken>, Status> {
        self.recover(request.into_inner(), |region| RequestKind::ForceLeader { region }).await
    }

    async fn begin_empty(
        &self,
        request: Request<RegionOrder>,
    ) -> Result<Response<OrderTaken>, Status> {
        self.recover(request.into_inner(), |region| RequestKind::CreateEmpty { region }).await
    }

    async fn take_inventory(
        &self,
        request: Request<TakeInventoryRequest>,
    ) -> Result<Response<BoxStream<InventoryPart>>, Status> {
        self.check_cluster(request.get_ref().cluster_id)?;
        let storage = self.storage.clone();
        let result = tokio::task::spawn_blocking(move || storage.inventory()).await;
        let inventory = match result {
            Ok(Ok(inventory)) => inventory,
            Ok(Err(error)) => {
                let text = convert::with_remedy(&error.to_string(), error.code());
                return Err(Status::unavailable(text));
            }
            Err(error) => return Err(Status::internal(error.to_string())),
        };
        let parts = inventory::to_parts(&inventory, self.store.clone());
        Ok(Response::new(stream::iter(parts).map(Ok).boxed()))
    }
}
