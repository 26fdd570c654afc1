//! `meta_storagepb.MetaStorage`: where PD's processes tell clients of each other. There is one process here, and nothing
//! to be found: `Get` answers that, and clients go on at once instead of asking again for five seconds.

use proto::meta_storagepb::{self, GetRequest, GetResponse, meta_storage_server::MetaStorage};
use tonic::{Request, Response, Status};
use types::ClusterId;

/// The service of a scheduler.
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
