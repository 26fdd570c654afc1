//! `tinykv.internal.Presence`: who answers at a store's address. The scheduler asks before it sends others there.

use proto::internal::{WhoIsThereRequest, WhoIsThereResponse, presence_server::Presence};
use tonic::{Request, Response, Status};
use types::{ClusterId, StoreId};

/// The service of one process of a store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PresenceService {
    pub(crate) cluster_id: ClusterId,
    pub(crate) store_id: StoreId,
    /// Drawn when the process was started: a copy of the store has another one.
    pub(crate) start: u64,
}

impl Presence for PresenceService {
    async fn who_is_there(
        &self,
        _: Request<WhoIsThereRequest>,
    ) -> Result<Response<WhoIsThereResponse>, Status> {
        Ok(Response::new(WhoIsThereResponse {
            cluster_id: self.cluster_id.0,
            store_id: self.store_id.0,
            start: self.start,
        }))
    }
}
