//! Checks that the cluster has converged at the end of a run.

use std::collections::BTreeMap;

use types::{Bytes, KeyRange, Region, RegionId, StoreId};

use super::{corruption::readable_ranges, world::World};
use crate::world::MachineId;

impl World {
    /// Returns the leader's machine and the leader's metadata for each region, keyed by start key.
    pub(super) fn regions(&self) -> BTreeMap<Bytes, (MachineId, Region)> {
        let mut regions = BTreeMap::new();
        for (_, _, process) in self.stores() {
            for region in process.store.regions() {
                if let Some(found) = self.leader_of(&region.range.start) {
                    regions.insert(found.1.range.start.clone(), found);
                }
            }
        }
        regions
    }

    /// Returns the reason why the cluster has not converged, or `None` if it has.
    pub(super) fn find_divergence(&self) -> Option<String> {
        if let Some((_, store, _)) = self.stores().find(|it| self.has_corrupt_replica(it.0)) {
            return Some(format!("store {store} has a corrupt replica"));
        }
        if let Some((_, store, _)) = self.stores().find(|it| it.2.store.has_reset_peers()) {
            return Some(format!("store {store} has a reset replica"));
        }
        if let Some((_, store, _)) = self.stores().find(|it| it.2.has_range_jobs()) {
            return Some(format!("store {store} is still replacing data"));
        }
        let regions = self.regions();

        // The regions must cover the key space exactly once.
        let mut end = Some(Bytes::new());
        for (_, region) in regions.values() {
            if Some(&region.range.start) != end.as_ref() {
                return Some(format!("gap or overlap before {region:?}"));
            }
            end = Some(region.range.end.clone()).filter(|end| !end.is_empty());
        }
        if end.is_some() {
            return Some("regions do not cover the end of the key space".to_owned());
        }

        // Each store must hold exactly its own peers, in the same state as their leaders.
        let mut members: BTreeMap<(StoreId, RegionId), &Region> = BTreeMap::new();
        for (_, region) in regions.values() {
            members.extend(region.peers.iter().map(|peer| ((peer.store_id, region.id), region)));
        }
        for (machine, store, process) in self.stores() {
            let local_peers: Vec<(RegionId, types::PeerId)> = process.store.peers().collect();
            for (id, peer) in &local_peers {
                let Some(region) = members.get(&(store, *id)) else {
                    return Some(format!(
                        "store {store} has peer {peer} of region {id} but is not a member"
                    ));
                };
                if process.store.regions().all(|found| found != *region) {
                    return Some(format!(
                        "store {store} does not have the current metadata of {region:?}"
                    ));
                }
                if process.store.merge_state(*id).is_some() {
                    return Some(format!("region {id} on store {store} is still merging"));
                }

                let (leader, _) = &regions[&region.range.start];
                let Some(leader_store) = self.store(*leader) else { continue };
                if process.store.applied(*id) != leader_store.store.applied(*id) {
                    return Some(format!(
                        "store {store} has not caught up with the leader of region {id}"
                    ));
                }
                if self.content(machine, &region.range) != self.content(*leader, &region.range) {
                    return Some(format!(
                        "data of region {id} on store {store} differs from the leader's"
                    ));
                }
            }

            let missing = members.keys().find(|(store_id, id)| {
                *store_id == store && local_peers.iter().all(|(local_id, _)| local_id != id)
            });
            if let Some((_, id)) = missing {
                return Some(format!("store {store} is missing its peer of region {id}"));
            }

            // Every key on the store must belong to one of its regions.
            let ranges: Vec<&KeyRange> =
                process.store.regions().map(|region| &region.range).collect();
            let readable = readable_ranges(&self.disk(machine).engine().corrupt_ranges());
            let mut pairs = readable.iter().flat_map(|range| self.content(machine, range));
            if let Some((key, _)) =
                pairs.find(|(key, _)| ranges.iter().all(|range| !range.contains(key)))
            {
                return Some(format!("store {store} has key {key:?} outside all of its regions"));
            }
        }

        self.find_scheduler_divergence(regions.values().map(|(_, region)| region))
    }
}
