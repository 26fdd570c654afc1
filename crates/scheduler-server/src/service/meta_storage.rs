//! The `meta_storagepb.MetaStorage` service, which clients use to discover PD's microservices.
//!
//! tinykv has no microservices, so `Get` always returns an empty result. If `Get` were
//! unimplemented, clients would retry it for five seconds before they continued.

use proto::meta_storagepb::{self, GetRequest, GetResponse, meta_storage_server::MetaStorage};
use tonic::{Request, Response, Status};
use types::ClusterId;

/// Implements `meta_storagepb.MetaStorage`.
#[derive(Clone, Debug)]
pub(crate) struct MetaStorageService(pub(crate) ClusterId);

impl MetaStorage for MetaStorageService {
    async fn get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let header = meta_storagepb::ResponseHeader {
            cluster_id: self.0.0,
            revision: 1,
            ..meta_storagepb::ResponseHeader::default()
        };
        Ok(Response::new(GetResponse { header: Some(header), ..GetResponse::default() }))
    }
}
