//! The routing information and options that accompany each request.

use crate::{ApiVersion, ClusterId, PeerId, RegionEpoch, RegionId, StoreId};

/// The cluster, region and peer that a client addressed a request to. The store validates these
/// fields before it serves the request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestContext {
    /// The target cluster, or 0 if the request did not specify one.
    pub cluster_id: ClusterId,
    /// The target region, or 0 if the request did not specify one.
    pub region_id: RegionId,
    /// The region epoch that the client has cached, if the request included one.
    pub epoch: Option<RegionEpoch>,
    /// The target peer, or 0 if the request did not specify one.
    pub peer_id: PeerId,
    /// The target store, or 0 if the request did not specify one.
    pub store_id: StoreId,
    /// The client's API version, which determines the key format.
    pub api_version: ApiVersion,
    /// Whether a follower may serve the read after fetching a read index from the leader.
    pub replica_read: bool,
    /// Whether any peer may serve the read locally, provided that the read timestamp is at or below
    /// the peer's safe timestamp.
    pub stale_read: bool,
    /// Whether the write is allowed on an almost full store, where it uses the disk space reserved
    /// for commits and rollbacks (TiKV's `disk_full_opt`).
    pub allowed_on_almost_full: bool,
}

impl RequestContext {
    /// Returns a copy with replica reads and stale reads disabled, so that only the leader serves
    /// the request.
    pub fn for_leader(&self) -> RequestContext {
        RequestContext { replica_read: false, stale_read: false, ..*self }
    }

    /// Returns true if a follower may serve a read of the latest data after fetching a read index
    /// from the leader. This includes raw stale reads. Raw data has no MVCC history, so they are
    /// served as ordinary follower reads.
    pub fn allows_follower_read(&self) -> bool {
        self.replica_read || self.stale_read
    }
}
