//! Finds the regions that would lose quorum if a single machine failed. A machine is identified by
//! the host in a store's address.

use std::collections::{BTreeMap, BTreeSet};

use client::{RegionInfo, StoreInfo};
use types::{Peer, StoreId, region::has_quorum};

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
        let mut hosts: BTreeMap<StoreId, String> = BTreeMap::new();
        hosts.extend(stores.map(|store| (store.id, host(&store.address))));
        let count = hosts.values().collect::<BTreeSet<_>>().len();
        Machines { hosts, count, at_risk: BTreeMap::new() }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns whether the region would lose quorum if a single machine failed. If so, also
    /// increments that machine's count of at-risk regions.
    ///
    /// Returns false for single-machine clusters and for regions with at most two voters, old or
    /// new, because no placement can avoid the risk in those cases.
    pub(crate) fn check_region(&mut self, info: &RegionInfo) -> bool {
        if self.count <= 1 {
            return false;
        }

        let host_of = |peer: &Peer| self.hosts.get(&peer.store_id);
        let mut peers = info.region.peers.clone();
        peers.retain(|peer| host_of(peer).is_some());
        if peers.iter().any(|lost| !has_quorum(&peers, &|peer| peer.store_id != lost.store_id)) {
            return false;
        }

        let mut hosts = peers.iter().filter_map(host_of);
        let Some(host) =
            hosts.find(|lost| !has_quorum(&peers, &|peer| host_of(peer) != Some(*lost)))
        else {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::tests::joint_region;

    #[test]
    fn joint_configuration_is_at_risk_if_either_majority_is() {
        for (names, is_at_risk) in [
            // A replica moves between two stores of one machine.
            (["a", "b", "c", "c"], false),
            (["a", "b", "a", "c"], true),
            (["a", "b", "c", "a"], true),
        ] {
            let hosts = (1..).map(StoreId).zip(names.map(str::to_owned)).collect();
            let mut machines = Machines { hosts, count: 3, at_risk: BTreeMap::new() };
            assert_eq!(machines.check_region(&joint_region()), is_at_risk, "{names:?}");
        }
    }
}
