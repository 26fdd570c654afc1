//! A client for the scheduler's PD-compatible HTTP API, used to inspect replica placement and
//! submit operators.

use std::time::Duration;

use anyhow::ensure;
use bench::clock;
use client::{
    Security,
    admin::{AdminClient, Method},
};
use serde::Deserialize;
use types::barrier::BarrierName;

/// The timeout for one HTTP request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for all regions to be fully replicated.
const REPLICATED_TIMEOUT: Duration = Duration::from_secs(300);

/// The poll interval while waiting for replication.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A client for the PD HTTP API of one scheduler member.
#[derive(Clone, Debug)]
pub(crate) struct Pd {
    admin: AdminClient,
}

/// The peers of a region.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct RegionPeers {
    pub(crate) peers: Vec<PeerInfo>,
    pub(crate) leader: Option<PeerInfo>,
    #[serde(default)]
    pub(crate) pending_peers: Vec<PeerInfo>,
}

/// A peer and the store that hosts it.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub(crate) struct PeerInfo {
    pub(crate) id: u64,
    pub(crate) store_id: u64,
    pub(crate) is_learner: bool,
}

#[derive(Debug, Deserialize)]
struct Count {
    count: usize,
}

#[derive(Debug, Deserialize)]
struct Stores {
    stores: Vec<StoreEntry>,
}

#[derive(Debug, Deserialize)]
struct StoreEntry {
    store: StoreId,
    #[serde(default)]
    status: StoreStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct StoreStatus {
    leader_count: u64,
}

#[derive(Debug, Deserialize)]
struct StoreId {
    id: u64,
}

#[derive(Debug, Deserialize)]
struct Barriers {
    service_gc_safe_points: Vec<Barrier>,
}

#[derive(Debug, Deserialize)]
struct Barrier {
    service_id: String,
    safe_point: u64,
}

impl Pd {
    /// Creates a client for the scheduler at `address` (host:port).
    pub(crate) fn new(address: String, security: Security) -> Pd {
        Pd { admin: AdminClient::new(&[address], security, TIMEOUT) }
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(self.admin.get(&format!("/pd/api/v1/{path}")).await?)
    }

    /// Returns the peers of the region with the given ID.
    pub(crate) async fn region(&self, id: u64) -> anyhow::Result<RegionPeers> {
        self.get(&format!("region/id/{id}")).await
    }

    /// Returns the checkpoint of the continuous backup, which keeps a GC barrier there.
    pub(crate) async fn backup_checkpoint(&self) -> anyhow::Result<Option<types::TimeStamp>> {
        let barriers = self.get::<Barriers>("gc/safepoint").await?.service_gc_safe_points;
        let found = barriers.iter().find(|barrier| {
            let name = BarrierName::parse(barrier.service_id.as_bytes());
            matches!(name, BarrierName::ContinuousBackup(_))
        });
        Ok(found.map(|barrier| types::TimeStamp(barrier.safe_point)))
    }

    /// Returns the number of regions.
    pub(crate) async fn region_count(&self) -> anyhow::Result<usize> {
        Ok(self.get::<Count>("regions/count").await?.count)
    }

    /// Returns the IDs of all stores.
    pub(crate) async fn stores(&self) -> anyhow::Result<Vec<u64>> {
        let stores: Stores = self.get("stores").await?;
        Ok(stores.stores.into_iter().map(|entry| entry.store.id).collect())
    }

    /// Submits a scheduling operator. `operator` is the JSON body for PD's
    /// `POST /pd/api/v1/operators`.
    pub(crate) async fn add_operator(&self, operator: serde_json::Value) -> anyhow::Result<()> {
        self.admin.request(Method::Post(operator), "/pd/api/v1/operators").await?;
        Ok(())
    }

    /// Returns the number of leaders on each store.
    pub(crate) async fn leader_counts(&self) -> anyhow::Result<Vec<u64>> {
        let stores: Stores = self.get("stores").await?;
        Ok(stores.stores.into_iter().map(|entry| entry.status.leader_count).collect())
    }

    /// Waits until no region has missing, learner or pending peers.
    pub(crate) async fn wait_until_replicated(&self) -> anyhow::Result<()> {
        let deadline = clock::now() + REPLICATED_TIMEOUT;
        loop {
            let mut unhealthy = 0;
            for check in ["miss-peer", "learner-peer", "pending-peer"] {
                unhealthy += self.get::<Count>(&format!("regions/check/{check}")).await?.count;
            }
            if unhealthy == 0 {
                return Ok(());
            }
            ensure!(clock::now() < deadline, "{unhealthy} regions are not fully replicated");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_parses_from_pd_json() {
        let text = r#"{ "id": 2, "start_key": "", "peers": [{ "id": 3, "store_id": 1, "role": 0, "is_learner": false }],
            "leader": {}, "pending_peers": [{ "id": 4, "store_id": 5, "is_learner": true }], "approximate_size": 1 }"#;
        let region: RegionPeers = serde_json::from_str(text).unwrap();
        assert_eq!(region.peers, [PeerInfo { id: 3, store_id: 1, is_learner: false }]);
        assert_eq!(
            region.leader,
            Some(PeerInfo::default()),
            "an unknown leader should parse as the default peer"
        );
        assert_eq!(region.pending_peers[0].store_id, 5);
    }
}
