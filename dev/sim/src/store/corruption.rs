//! Corrupts the data of stores, and finds the replicas that are still corrupt.
//!
//! While clients run, a replica is only corrupted if at least two other voters are intact. Every
//! region can therefore be rebuilt, and any data loss is a bug. `last_copy` goes further.

use raftstore::state::{self, PeerState};
use runtime::Rng;
use types::{Bytes, KeyRange, Peer, Region};

use super::{
    clients::{is_voter, name},
    world::World,
};
use crate::{
    counts::count,
    rng::{index, pick},
    world::MachineId,
};

impl World {
    /// Corrupts some data on `machine`, unless that would leave too few intact copies.
    pub(super) fn corrupt(&mut self, machine: MachineId, rng: &mut Rng) {
        self.corrupt_if(machine, rng, |world, region| world.has_intact_copies(region, machine));
    }

    /// Corrupts some data on `machine`, if `is_allowed` accepts each region that may be affected.
    pub(super) fn corrupt_if(
        &mut self,
        machine: MachineId,
        rng: &mut Rng,
        is_allowed: impl Fn(&World, &Region) -> bool,
    ) {
        let Some(process) = self.store(machine) else { return };
        let regions: Vec<&Region> = process.store.regions().collect();
        if regions.is_empty() || self.harness.options.replicas < 3 {
            return;
        }

        let what = if let Some(engine) = self.disk(machine).memory_engine() {
            let region = *pick(rng, &regions);
            if !is_allowed(self, region) {
                return;
            }
            let range = self.random_part(&region.range, rng);
            engine.corrupt(&range);
            format!("{range:?} of region {}", region.id)
        } else {
            // An SST can hold keys of any region.
            if !regions.iter().all(|region| is_allowed(self, region)) {
                return;
            }
            let lsm = self.disk_mut(machine).lsm();
            let Some(path) = lsm.and_then(|(lsm, files)| lsm.flip_bit(files)) else { return };
            path.display().to_string()
        };

        count("corruptions");
        self.trace.line(self.now(), || format!("m{machine} has corrupt data in {what}"));
    }

    /// Returns the machines that may have a corrupt replica, including those that are down.
    pub(super) fn corrupt_machines(&self) -> impl Iterator<Item = MachineId> {
        (0..self.harness.stores.len()).filter(|&machine| self.has_corrupt_replica(machine))
    }

    pub(super) fn has_corrupt_replica(&self, machine: MachineId) -> bool {
        let suspect = self.disk(machine).suspect_ranges();
        if suspect.is_empty() {
            return false;
        }
        let snapshot = self.disk(machine).engine().snapshot();
        let snapshot = snapshot.expect("engine snapshot should succeed");
        let states = state::region_states(&*snapshot).expect("engine read should succeed");
        let mut live = states.iter().filter(|found| found.state == PeerState::Normal);
        live.any(|found| overlaps(&suspect, &found.region.range))
    }

    /// Returns true if the region has a quorum of at least two voters outside `machine`, and all are
    /// intact.
    fn has_intact_copies(&self, region: &Region, machine: MachineId) -> bool {
        let store = self.harness.stores[machine];
        let mut others = region.peers.iter().filter(|it| is_voter(it) && it.store_id != store);

        // A joint configuration may need this replica although two other voters exist.
        region.has_quorum(|peer| peer.store_id != store)
            && others.clone().count() >= 2
            && others.all(|peer| self.is_intact(region, peer))
    }

    /// Returns true if the store of `peer` is running, and has an intact replica of `region`.
    pub(super) fn is_intact(&self, region: &Region, peer: &Peer) -> bool {
        let Some(machine) = self.harness.machine_of(peer.store_id) else { return false };
        let Some(process) = self.store(machine) else { return false };
        process.store.regions().any(|found| found == region)
            && !overlaps(&self.disk(machine).suspect_ranges(), &region.range)
    }

    /// Returns a few client keys of `range`, all of it, or a cold part that no write ever reads.
    fn random_part(&self, range: &KeyRange, rng: &mut Rng) -> KeyRange {
        let part = if rng.chance(0.5) {
            let after_start = |byte| [&range.start[..], &[byte]].concat();
            KeyRange::new(after_start(1), after_start(2))
        } else {
            let first = index(rng, self.harness.options.keys);
            KeyRange::new(name(first), name(first + 1 + index(rng, 4)))
        };
        let part = part.intersect(range);
        if part.is_empty() { range.clone() } else { part }
    }
}

/// Returns the ranges before, between and after `corrupt`, which is sorted and disjoint.
pub(super) fn readable_ranges(corrupt: &[KeyRange]) -> Vec<KeyRange> {
    let mut ranges = Vec::new();
    let mut start = Bytes::new();
    for range in corrupt {
        if start < range.start {
            ranges.push(KeyRange::new(start, range.start.clone()));
        }
        if range.end.is_empty() {
            return ranges;
        }
        start = range.end.clone();
    }
    ranges.push(KeyRange::new(start, Bytes::new()));
    ranges
}

pub(super) fn overlaps(ranges: &[KeyRange], range: &KeyRange) -> bool {
    ranges.iter().any(|other| other.overlaps(range))
}
