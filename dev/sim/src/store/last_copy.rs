//! Leaves regions with a single intact replica, and checks that the cluster never deletes it.
//!
//! Such a region may stay corrupt, for example if its intact replica needs a snapshot. These faults
//! therefore come at the end of a run, after the clients have stopped.

use raftstore::store::RequestKind;
use runtime::Rng;
use scheduler::ClusterConfig;
use types::{KeyRange, Region, key::RangeSet};

use super::{
    clients::is_voter, corruption::overlaps, placement::Placement, process::StoreProcess,
    run::has_conf_change, world::World,
};
use crate::{
    checker::{Verdict, Violation},
    nemesis::NemesisAction,
    rng::{index, pick},
    swarm::SECOND,
    world::MachineId,
};

/// The number of attempts to corrupt each store.
const CORRUPTIONS: usize = 6;

impl World {
    /// Corrupts replicas on `machine` that have an intact voter elsewhere. The engine finds the
    /// corruption at once, because no guard can act on unknown corruption.
    pub(super) fn corrupt_spare_replicas(&mut self, machine: MachineId, rng: &mut Rng) {
        let store = self.harness.stores[machine];
        for _ in 0..CORRUPTIONS {
            self.corrupt_if(machine, rng, |world, region| {
                let mut others = region.peers.iter().filter(|peer| peer.store_id != store);
                world.is_settled(region)
                    && others.any(|it| is_voter(it) && world.is_intact(region, it))
            });
            while let Some((lsm, _)) = self.disk_mut(machine).lsm()
                && lsm.awaits_scrub()
            {
                lsm.scrub().expect("scrub should succeed without disk faults");
            }
        }
    }

    /// Returns true if no store has a conf change of the region that `region` does not show.
    fn is_settled(&self, region: &Region) -> bool {
        self.stores().all(|(_, _, process)| {
            let applied = process.store.applied(region.id).map_or(0, |applied| applied.index);
            !has_conf_change(&process.log, region.id, applied)
                && process.store.regions().all(|it| it.id != region.id || it.epoch == region.epoch)
        })
    }

    /// Restarts a store, changes the replica count, merges regions or removes followers.
    pub(super) fn endanger_replicas(&mut self, placement: &mut Placement, rng: &mut Rng) {
        match rng.range(0..4) {
            0 => {
                let machine = index(rng, self.len());
                self.crash(machine);
                self.schedule(rng.range(1..3 * SECOND), NemesisAction::Boot(machine).into());
            }
            1 => {
                let config = ClusterConfig { max_peer_count: *pick(rng, &[1, 2, 2, 4]) };
                self.call_scheduler(Box::new(move |core, _| {
                    let _ = core.put_cluster_config(config);
                    None
                }));
            }
            2 => placement.merge(self),
            // These requests stand for operator steps that were based on stale heartbeats.
            _ => {
                for (machine, region) in self.regions().into_values() {
                    let leader = self.harness.stores[machine];
                    let peer = *pick(rng, &region.peers);
                    if peer.store_id != leader {
                        let kind = RequestKind::ConfChange { changes: vec![(None, peer)] };
                        self.send_admin_request(leader, (region.id, region.epoch), kind);
                    }
                }
            }
        }
    }

    /// Checks that every key has an intact replica that is running and has not been removed.
    pub(super) fn check_intact_copies(&self) -> Verdict {
        let all: Vec<&Region> = self.stores().flat_map(|it| it.2.store.regions()).collect();
        let mut intact = RangeSet::default();
        for (machine, store, process) in self.stores() {
            let corrupt = self.disk(machine).engine().corrupt_ranges();

            // A restarted replica halts before a split if one part is corrupt. It still holds the others.
            let own: Vec<&Region> = process.store.regions().collect();
            let is_unsplit = |part: &&Region| {
                let holds = |parent: &&Region| {
                    parent.epoch.version < part.epoch.version
                        && parent.range.intersect(&part.range) == part.range
                };
                part.peer_on(store).is_some() && own.iter().any(holds)
            };
            let held = own.iter().copied().chain(all.iter().copied().filter(is_unsplit));

            for region in held.filter(|it| !overlaps(&corrupt, &it.range)) {
                let mut newer =
                    all.iter().filter(|it| it.id == region.id && it.epoch > region.epoch);
                if newer.all(|it| it.peer_on(store).is_some()) {
                    intact.add(region.range.clone());
                }
            }
        }

        let Some(gap) = intact.first_gap(&KeyRange::all()) else { return Ok(()) };
        let details = format!("{gap:?} has no intact replica{}", self.describe());
        Err(Violation::new("an intact replica survives", details))
    }

    /// Checks that a store that has just opened would report all of its known corruption.
    pub(super) fn check_first_report(&mut self, machine: MachineId, process: &StoreProcess) {
        let corrupt = self.disk(machine).engine().corrupt_ranges();
        let reported = &process.health.monitor.report().corrupt_regions;
        for region in process.store.regions().filter(|it| overlaps(&corrupt, &it.range)) {
            if !reported.contains(&region.id) {
                let details = format!("m{machine} does not report region {}", region.id);
                self.harness.checker.fail("the first heartbeat reports corruption", details);
            }
        }
    }
}
