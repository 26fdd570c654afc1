//! Routing and timestamps, through the scheduler's PD service.

use crate::WithDeadline;
use proto::{
    kvrpcpb::Context,
    metapb,
    pdpb::{self, pd_client::PdClient},
};
use tonic::transport::Channel;

use crate::BoxFuture;

/// A client for one scheduler member. It caches nothing.
#[derive(Clone, Debug)]
pub struct Pd {
    client: PdClient<Channel>,
    cluster_id: u64,
}

impl Pd {
    /// Creates a client that names `cluster_id` in its requests.
    pub fn new(client: PdClient<Channel>, cluster_id: u64) -> Pd {
        Pd { client, cluster_id }
    }

    /// Fetches a new timestamp from the TSO.
    pub fn timestamp(&self) -> BoxFuture<'static, u64> {
        let mut client = self.client.clone();
        let request =
            pdpb::TsoRequest { header: header(self.cluster_id), count: 1, ..Default::default() };
        Box::pin(async move {
            let mut responses =
                client.tso(tokio_stream::iter([request])).await.unwrap().into_inner();
            let response = responses.message().with_deadline().await.unwrap().unwrap();
            compose_ts(&response.timestamp.unwrap())
        })
    }

    /// Fetches the two parts of a timestamp with `GetMinTS`.
    pub fn min_ts(&self) -> BoxFuture<'static, pdpb::Timestamp> {
        let mut client = self.client.clone();
        let request = pdpb::GetMinTsRequest { header: header(self.cluster_id) };
        Box::pin(async move {
            client.get_min_ts(request).await.unwrap().into_inner().timestamp.unwrap()
        })
    }

    /// Looks up the region that contains `key`, which must be encoded like the region bounds.
    pub fn region(&self, key: &[u8]) -> BoxFuture<'static, pdpb::GetRegionResponse> {
        let mut client = self.client.clone();
        let request = pdpb::GetRegionRequest {
            header: header(self.cluster_id),
            region_key: key.to_vec().into(),
            ..Default::default()
        };
        Box::pin(async move { client.get_region(request).await.unwrap().into_inner() })
    }

    /// Looks up the address of a store.
    pub fn store_address(&self, store_id: u64) -> BoxFuture<'static, String> {
        let mut client = self.client.clone();
        let request = pdpb::GetStoreRequest { header: header(self.cluster_id), store_id };
        Box::pin(async move {
            client.get_store(request).await.unwrap().into_inner().store.unwrap().address
        })
    }
}

/// Returns the header of a request to the scheduler.
pub fn header(cluster_id: u64) -> Option<pdpb::RequestHeader> {
    Some(pdpb::RequestHeader { cluster_id, ..Default::default() })
}

/// Returns the context of a request to one peer of `region`.
pub fn context(region: &metapb::Region, peer: Option<metapb::Peer>) -> Context {
    Context { region_id: region.id, region_epoch: region.region_epoch, peer, ..Context::default() }
}

/// Combines the two parts of a timestamp, as TiKV's clients do.
pub fn compose_ts(ts: &pdpb::Timestamp) -> u64 {
    (u64::try_from(ts.physical).unwrap() << 18) + u64::try_from(ts.logical).unwrap()
}
