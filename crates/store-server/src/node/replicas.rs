//! Direct access to a store's replicas, for test clusters. Unlike the scheduler's view, a replica's
//! own state is current and is available while the scheduler is down.

use std::sync::Arc;

use raftstore::store::RequestKind;
use storage::Storage;
use types::{PeerId, Region, RequestContext, StoreId};

use super::StoreNode;

/// What one replica knows about its region.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The region as of the replica's applied index.
    pub region: Arc<Region>,
    /// The store that the replica believes to be the leader.
    pub leader: Option<StoreId>,
    /// Whether the replica believes that it is the leader, and has applied an entry of its term.
    pub is_serving: bool,
}

impl StoreNode {
    /// Returns this store's replica of the region that contains `region_key`, if there is one.
    pub fn replica_at(&self, region_key: &[u8]) -> Option<Replica> {
        let view = self.storage.raft().views().at(region_key)?;
        Some(Replica {
            leader: view.leader.map(|leader| leader.store_id),
            is_serving: view.is_leader() && view.leader_term.is_some(),
            region: view.region,
        })
    }

    /// Asks this store's replica of `region` to transfer its leadership to the peer `to`. The
    /// replica may ignore the request, so the caller must check the outcome and retry.
    pub fn request_leader_transfer(&self, region: &Region, to: PeerId) {
        self.storage.raft().admin(region.id, region.epoch, RequestKind::TransferLeader { to });
    }

    /// Resolves when this store's replica of `region` has applied all changes that were committed
    /// before the call. Fails if the store has no such replica, the replica is far behind, or the
    /// region has no leader.
    pub fn catch_up(&self, region: &Region) -> impl Future<Output = storage::Result<()>> + use<> {
        catch_up(&self.storage, region)
    }
}

/// Implements [`StoreNode::catch_up`] with a follower read.
pub(super) fn catch_up(
    storage: &Storage,
    region: &Region,
) -> impl Future<Output = storage::Result<()>> + use<> {
    let storage = storage.clone();
    let ident = storage.ident();
    let context = RequestContext {
        cluster_id: ident.cluster_id,
        store_id: ident.store_id,
        region_id: region.id,
        peer_id: region.peer_on(ident.store_id).map(|peer| peer.id).unwrap_or_default(),
        epoch: Some(region.epoch),
        replica_read: true,
        ..RequestContext::default()
    };
    async move { storage.view_by_index(&context).await.map(drop) }
}
