//! The gRPC port of a store that is waiting for its scheduler. The scheduler may be lost, so the port
//! serves the inventory that `tinykv recover scheduler` needs. It rejects all other requests.

use std::{future::ready, net::SocketAddr, path::PathBuf, sync::Arc};

use client::dial::STORE_WAITING_KEY;
use config::Config;
use futures_util::{StreamExt, future::Either, stream};
use proto::internal::{
    InventoryPart, TakeInventoryRequest,
    store_recovery_server::{StoreRecovery, StoreRecoveryServer},
};
use rpc::{
    convert::{self, inventory},
    net::mux::{Mux, RequestBody, ResponseFuture},
    process::blocking,
};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, codegen::BoxStream, metadata::MetadataValue};
use tower::Service;

use crate::{
    node::{offline::read_store, store_meta},
    scheduler_client::store_to_proto,
};

/// Serves the inventory of a store that has not opened its directory.
#[derive(Clone, Debug)]
pub(crate) struct WaitingStore {
    pub(crate) config: Arc<Config>,
    pub(crate) dir: PathBuf,
    pub(crate) addr: SocketAddr,
    /// Has one permit, because a read locks the directory. It is closed before startup resumes.
    pub(crate) reads: Arc<Semaphore>,
}

impl Mux for WaitingStore {
    fn serve(&self, request: http::Request<RequestBody>) -> ResponseFuture {
        if request.uri().path() != "/tinykv.internal.StoreRecovery/TakeInventory" {
            return Either::Right(ready(Ok(rejection().into_http())));
        }
        Either::Left(StoreRecoveryServer::new(self.clone()).call(request))
    }
}

impl StoreRecovery for WaitingStore {
    async fn take_inventory(
        &self,
        request: Request<TakeInventoryRequest>,
    ) -> Result<Response<BoxStream<InventoryPart>>, Status> {
        // Only recovery from quorum loss names the cluster. This store could not execute its plan.
        if request.get_ref().cluster_id != 0 {
            return Err(rejection());
        }

        let permit = Arc::clone(&self.reads).acquire_owned().await.map_err(|_| rejection())?;
        let store = self.clone();
        let read = blocking(move || {
            let _permit = permit;
            read_store(&store.dir, &store.config.master_keys()?)
        });
        let survivor = read.await.map_err(|error| {
            Status::unavailable(convert::with_remedy(&error.to_string(), error.code()))
        })?;

        let meta = store_meta(&self.config, survivor.store.id, Some(self.addr), None, 0).await;
        let parts = inventory::to_parts(&survivor.inventory, store_to_proto(&meta));
        Ok(Response::new(stream::iter(parts).map(Ok).boxed()))
    }
}

fn rejection() -> Status {
    let mut status = Status::unavailable("the store is waiting for the scheduler");
    status.metadata_mut().insert(STORE_WAITING_KEY, MetadataValue::from_static("true"));
    status
}
