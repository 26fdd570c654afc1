//! Finds the regions that would lose quorum if a single machine failed. A machine is identified by
//! the host in a store's address.

use std::collections::{BTreeMap, BTreeSet};

use client::{RegionInfo, StoreInfo};
use types::{PeerRole, StoreId};

use super::super::output::count;

/// The machines of a cluster, and the number of regions whose quorum depends on each machine.
#[derive(Debug, Default)]
pub(super) struct Machines {
    /// The host of each store that is up.
    hosts: BTreeMap<StoreId, String>,
    /// For each host, the number of regions that would lose quorum if the host failed.
    at_risk: BTreeMap<String, usize>,
}

impl Machines {
    pub(super) fn of<'a>(stores: impl Iterator<Item = &'a StoreInfo>) -> Machines {
        let host =
            |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        let hosts = stores.map(|store| (store.id, host(&store.address))).collect();
        Machines { hosts, ..Machines::default() }
    }

    pub(super) fn count(&self) -> usize {
        self.hosts.values().collect::<BTreeSet<_>>().len()
    }

    /// Returns whether the region would lose quorum if a single machine failed. If so, also
    /// increments that machine's count of at-risk regions.
    ///
    /// Returns false for single-machine clusters and for regions with at most two voters, because
    /// no placement can avoid the risk in those cases.
    pub(super) fn check_region(&mut self, info: &RegionInfo) -> bool {
        let voters = info.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
        let hosts: Vec<&String> =
            voters.filter_map(|peer| self.hosts.get(&peer.store_id)).collect();
        let voters_on = |host: &String| hosts.iter().filter(|other| **other == host).count();
        let critical_host =
            hosts.iter().copied().find(|host| hosts.len() <= 2 * voters_on(host)).cloned();
        let Some(host) = critical_host.filter(|_| 2 < hosts.len() && 1 < self.count()) else {
            return false;
        };
        *self.at_risk.entry(host).or_default() += 1;
        true
    }

    /// Returns one message for each machine whose failure would make regions unavailable.
    pub(super) fn to_text(&self) -> impl Iterator<Item = String> {
        let line = |(host, regions): (&String, &usize)| {
            format!("{} would lose quorum if machine {host} failed", count(*regions, "region"))
        };
        self.at_risk.iter().map(line)
    }
}
