//! The `meta_storagepb.MetaStorage` service. Clients use it to discover PD's microservices and to
//! follow changes to resource groups.
//!
//! tinykv has neither, so this storage is always empty: `Get` returns no keys, and `Watch` reports
//! no events. If the methods were unimplemented, clients would keep retrying them.

use futures_util::stream;
use proto::meta_storagepb::{
    self, GetRequest, GetResponse, WatchRequest, WatchResponse, meta_storage_server::MetaStorage,
};
use tonic::{Request, Response, Status, codegen::BoxStream};
use types::ClusterId;

use super::idle_streams::IdleStreams;

/// Implements `meta_storagepb.MetaStorage`.
#[derive(Clone, Debug)]
pub(crate) struct MetaStorageService(pub(crate) ClusterId, pub(crate) IdleStreams);

impl MetaStorage for MetaStorageService {
    async fn get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let header = meta_storagepb::ResponseHeader {
            cluster_id: self.0.0,
            revision: 1,
            ..meta_storagepb::ResponseHeader::default()
        };
        Ok(Response::new(GetResponse { header: Some(header), ..GetResponse::default() }))
    }

    async fn watch(
        &self,
        _: Request<WatchRequest>,
    ) -> Result<Response<BoxStream<WatchResponse>>, Status> {
        self.1.admit(stream::pending()).map(Response::new)
    }
}
