//! The `tinykv.internal.Presence` service, which identifies the store process that is listening at
//! an address. The scheduler calls this service to verify a store's address before it gives the
//! address to clients and other stores.

use proto::internal::{WhoIsThereRequest, WhoIsThereResponse, presence_server::Presence};
use tonic::{Request, Response, Status};
use types::{ClusterId, StoreId};

/// The Presence service of one store process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PresenceService {
    pub(crate) cluster_id: ClusterId,
    pub(crate) store_id: StoreId,
    /// A random nonce chosen at startup. It distinguishes this process from another process that
    /// runs on a copy of the same data.
    pub(crate) start_nonce: u64,
}

impl Presence for PresenceService {
    async fn who_is_there(
        &self,
        _: Request<WhoIsThereRequest>,
    ) -> Result<Response<WhoIsThereResponse>, Status> {
        Ok(Response::new(WhoIsThereResponse {
            cluster_id: self.cluster_id.0,
            store_id: self.store_id.0,
            start: self.start_nonce,
            binary: rpc::BINARY.to_owned(),
        }))
    }
}
