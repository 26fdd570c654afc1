//! Finds the regions that would lose quorum if a single machine failed. A machine is identified by
//! the host in a store's address.

use std::collections::{BTreeMap, BTreeSet};

use client::{RegionInfo, StoreInfo};
use types::{PeerRole, StoreId};

use crate::{Finding, format::count};

/// The machines of a cluster, and the number of regions whose quorum depends on each machine.
#[derive(Debug)]
pub(crate) struct Machines {
    /// The host of each store that is up.
    hosts: BTreeMap<StoreId, String>,
    /// The number of distinct hosts.
    count: usize,
    /// For each host, the number of regions that would lose quorum if the host failed.
    at_risk: BTreeMap<String, usize>,
}

impl Machines {
    pub(crate) fn of<'a>(stores: impl Iterator<Item = &'a StoreInfo>) -> Machines {
        let host =
            |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        let hosts: BTreeMap<_, _> = stores.map(|store| (store.id, host(&store.address))).collect();
        let count = hosts.values().collect::<BTreeSet<_>>().len();
        Machines { hosts, count, at_risk: BTreeMap::new() }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns whether the region would lose quorum if a single machine failed. If so, also
    /// increments that machine's count of at-risk regions.
    ///
    /// Returns false for single-machine clusters and for regions with at most two voters, because
    /// no placement can avoid the risk in those cases.
    pub(crate) fn check_region(&mut self, info: &RegionInfo) -> bool {
        if self.count <= 1 {
            return false;
        }

        let voters = info.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
        let hosts: Vec<&String> =
            voters.filter_map(|peer| self.hosts.get(&peer.store_id)).collect();
        if hosts.len() <= 2 {
            return false;
        }

        let voters_on = |host: &String| hosts.iter().filter(|other| **other == host).count();
        let Some(&host) = hosts.iter().find(|host| 2 * voters_on(host) >= hosts.len()) else {
            return false;
        };
        *self.at_risk.entry(host.clone()).or_default() += 1;
        true
    }

    /// Returns one finding for each machine whose failure would make regions unavailable.
    pub(crate) fn findings(&self, remedy: &str) -> impl Iterator<Item = Finding> {
        self.at_risk.iter().map(move |(host, regions)| {
            let regions = count(*regions, "region");
            Finding::new(format!("{regions} would lose quorum if machine {host} failed"), remedy)
        })
    }
}
