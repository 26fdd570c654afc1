//! The `tinykv.internal.StoreRecovery` service, used to recover from quorum loss or a lost
//! scheduler. The service lists a store's regions. It can also force a peer to become its region's
//! leader, or recreate a region without its data.

use futures_util::{StreamExt, stream};
use proto::{
    internal::{
        InventoryPart, OrderTaken, RegionOrder, TakeInventoryRequest,
        store_recovery_server::StoreRecovery,
    },
    metapb,
};
use raftstore::store::RequestKind;
use rpc::convert::{self, inventory};
use storage::Storage;
use tonic::{Request, Response, Status, codegen::BoxStream};
use types::Region;

/// A store's recovery service.
#[derive(Clone, Debug)]
pub(crate) struct RecoveryService {
    storage: Storage,
    /// The store's registration metadata.
    store: metapb::Store,
}

impl RecoveryService {
    pub(crate) fn new(storage: Storage, store: metapb::Store) -> RecoveryService {
        RecoveryService { storage, store }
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
