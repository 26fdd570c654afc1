//! A client for the scheduler's PD-compatible HTTP API, used to inspect replica placement and
//! submit operators.

use std::time::Duration;

use client::{Security, shell::http};
use serde::Deserialize;

use crate::{error::Error, generator::clock};

/// The timeout for one HTTP request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for all regions to be fully replicated.
const REPLICATED_SECONDS: u64 = 300;

/// The poll interval while waiting for replication.
const PAUSE: Duration = Duration::from_millis(50);

/// A client for the PD HTTP API of one scheduler member.
#[derive(Clone, Debug)]
pub(crate) struct Pd {
    address: String,
    security: Security,
}

/// The peers of a region.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct RegionPeers {
    pub(crate) peers: Vec<PeerPlace>,
    pub(crate) leader: Option<PeerPlace>,
    #[serde(default)]
    pub(crate) pending_peers: Vec<PeerPlace>,
}

/// A peer and the store that hosts it.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub(crate) struct PeerPlace {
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

impl Pd {
    /// Creates a client for the scheduler at `address` (host:port).
    pub(crate) fn new(address: &str, security: &Security) -> Pd {
        Pd { address: address.to_owned(), security: security.clone() }
    }

    async fn ask(&self, what: &str, body: &str) -> Result<http::Answer, Error> {
        let answer = http::ask(&self.security, &self.address, what, body, TIMEOUT).await;
        answer.map_err(|error| self.failed(error))
    }

    fn failed(&self, reason: impl ToString) -> Error {
        Error::Scheduler { endpoints: self.address.clone(), reason: reason.to_string() }
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        let path = format!("/pd/api/v1/{path}");
        let answer = self.ask(&format!("GET {path}"), "").await?;
        serde_json::from_str(&answer.body)
            .map_err(|error| self.failed(format!("{path}: {error}: {}", answer.body.trim())))
    }

    /// Returns the peers of the region with the given ID.
    pub(crate) async fn region(&self, id: u64) -> Result<RegionPeers, Error> {
        self.get(&format!("region/id/{id}")).await
    }

    /// Returns the number of regions.
    pub(crate) async fn region_count(&self) -> Result<usize, Error> {
        Ok(self.get::<Count>("regions/count").await?.count)
    }

    /// Returns the IDs of all stores.
    pub(crate) async fn stores(&self) -> Result<Vec<u64>, Error> {
        let stores: Stores = self.get("stores").await?;
        Ok(stores.stores.into_iter().map(|entry| entry.store.id).collect())
    }

    /// Submits a scheduling operator. `operator` is the JSON body for PD's
    /// `POST /pd/api/v1/operators`.
    pub(crate) async fn operate(&self, operator: &serde_json::Value) -> Result<(), Error> {
        let answer = self.ask("POST /pd/api/v1/operators", &operator.to_string()).await?;
        if answer.is_success() { Ok(()) } else { Err(self.failed(answer.body.trim())) }
    }

    /// Returns the number of leaders on each store.
    pub(crate) async fn leader_counts(&self) -> Result<Vec<u64>, Error> {
        let stores: Stores = self.get("stores").await?;
        Ok(stores.stores.into_iter().map(|entry| entry.status.leader_count).collect())
    }

    /// Waits until no region has missing, learner or pending peers.
    pub(crate) async fn until_replicated(&self) -> Result<(), Error> {
        let deadline = clock::now() + Duration::from_secs(REPLICATED_SECONDS);
        loop {
            let mut troubled = 0;
            for trouble in ["miss-peer", "learner-peer", "pending-peer"] {
                troubled += self.get::<Count>(&format!("regions/check/{trouble}")).await?.count;
            }
            if troubled == 0 {
                return Ok(());
            }
            if deadline < clock::now() {
                let reason = format!("{troubled} regions are not fully replicated");
                let (program, seconds) = ("the cluster", REPLICATED_SECONDS);
                return Err(Error::NotReady { program, seconds, reason });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_are_read_as_pd_prints_them() {
        let text = r#"{ "id": 2, "start_key": "", "peers": [{ "id": 3, "store_id": 1, "role": 0, "is_learner": false }],
            "leader": {}, "pending_peers": [{ "id": 4, "store_id": 5, "is_learner": true }], "approximate_size": 1 }"#;
        let region: RegionPeers = serde_json::from_str(text).unwrap();
        assert_eq!(region.peers, [PeerPlace { id: 3, store_id: 1, is_learner: false }]);
        assert_eq!(region.leader, Some(PeerPlace::default()), "an unknown leader should parse as the default peer");
        assert_eq!(region.pending_peers[0].store_id, 5);
    }
}
