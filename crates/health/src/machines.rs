//! Finds the regions that would lose quorum if a single machine failed. A machine is identified by
//! the host in a store's address.

use std::collections::{BTreeMap, BTreeSet};

use client::RegionInfo;
use types::{
    StoreId,
    region::{critical_domains, tolerates_one_failure},
};

use crate::{Finding, Placement, format::count};

/// The machines of a cluster, and the number of regions whose quorum depends on each machine.
#[derive(Debug, Default)]
pub(crate) struct Machines {
    /// The host of each store that is up.
    hosts: BTreeMap<StoreId, String>,
    /// The number of distinct hosts.
    count: usize,
    /// For each host, the number of regions that would lose quorum if the host failed.
    pub(crate) at_risk: BTreeMap<String, usize>,
}

impl Machines {
    /// Takes the ID and the address of each store that is up.
    pub(crate) fn of<'a>(stores: impl Iterator<Item = (StoreId, &'a str)>) -> Machines {
        let host =
            |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        let mut hosts: BTreeMap<StoreId, String> = BTreeMap::new();
        hosts.extend(stores.map(|(id, address)| (id, host(address))));
        let count = hosts.values().collect::<BTreeSet<_>>().len();
        Machines { hosts, count, at_risk: BTreeMap::new() }
    }

    pub(crate) fn stores(&self) -> usize {
        self.hosts.len()
    }

    /// Returns whether the region would lose quorum if a single machine failed. If so, also
    /// increments that machine's count of at-risk regions.
    ///
    /// Returns false for single-machine clusters and for regions with at most two voters, old or
    /// new, because no placement can avoid the risk in those cases.
    pub(crate) fn check_region(&mut self, info: &RegionInfo) -> bool {
        let peers = &info.region.peers;
        if self.count <= 1 || !tolerates_one_failure(peers) {
            return false;
        }

        let critical = critical_domains(peers, |store| self.hosts.get(&store));
        for &host in &critical {
            *self.at_risk.entry(host.clone()).or_default() += 1;
        }
        !critical.is_empty()
    }

    /// Returns one finding for each machine whose failure would make regions unavailable, and
    /// whether a better placement exists. Under constraints, only the scheduler can tell.
    pub(crate) fn findings(
        &self,
        replicas: usize,
        placement: &Placement,
    ) -> impl Iterator<Item = (Finding, bool)> {
        self.at_risk.iter().map(move |(host, regions)| {
            let is_avoidable = placement.exposed_machines.contains(host)
                || (!placement.has_constraints && self.count >= replicas);
            let remedy = if is_avoidable {
                "wait for the scheduler to move the replicas, and check that the other machines \
                 have free disk space; `tinykv regions --check one-machine` lists the regions"
            } else {
                "add a store on another machine"
            };
            let regions = count(*regions, "region");
            let message = format!("{regions} would lose quorum if machine {host} failed");
            (Finding::new(message, remedy), is_avoidable)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::tests::joint_region;

    #[test]
    fn exposure_that_a_rule_forces_is_unavoidable() {
        let at_risk = [("a".to_owned(), 1), ("b".to_owned(), 1)].into();
        let machines = Machines { hosts: BTreeMap::new(), count: 5, at_risk };
        let mut placement = Placement { has_constraints: true, ..Placement::default() };
        placement.exposed_machines.insert("b".to_owned());
        assert!(machines.findings(3, &placement).map(|(_, avoidable)| avoidable).eq([false, true]));
    }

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
