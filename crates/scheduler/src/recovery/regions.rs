//! Plans unsafe recovery for regions that have permanently lost a majority of their voters.
//!
//! For each such region, the intact replica with the most up-to-date log is forced to become the
//! sole voter, even if it was a learner. This choice preserves all committed entries if any intact
//! replica has them. Acknowledged writes may still be lost, because they may have been stored only
//! on lost or corrupt replicas. A corrupt replica is the last resort, because it cannot send the
//! snapshots that new replicas need. A region with no surviving replica is recreated empty.
//!
//! A replica that has lost its Raft log cannot vote, so it counts as a lost voter. Its data is still
//! a candidate. Its list of members may be outdated, so a newer one from the scheduler's cache or
//! from a tombstone must have a quorum too.
//!
//! The target of a pending merge is recovered before its source, because the target's log may
//! commit the merge. Replicas of a region that a merge has absorbed are ignored.
//!
//! The plan is recomputed from fresh store inventories after each step, because applying the
//! remaining log entries may split a region into new regions that also lack a quorum. The executor
//! therefore needs no state other than the set of lost stores, and never repeats a step that has
//! already taken effect.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    Bytes, Inventory, KeyRange, LogPoint, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId,
    Replica, ReplicaContents, StoreId,
    integrity::{Integrity, may_keep_only},
    marks::mutant,
};

/// An upper bound on the number of unreported conf changes that a lost peer could have applied.
/// Recovery adds this number to `conf_ver`, so that the recovered region's epoch is newer than the
/// epoch of any lost peer.
const UNREPORTED_CONF_CHANGES_MAX: u64 = 1000;

/// A plan to force one surviving replica to become the region's sole voter and leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForceLeader {
    /// The store that has the chosen replica.
    pub store: StoreId,
    /// The replica's current region epoch.
    pub epoch: RegionEpoch,
    /// The region metadata after recovery.
    pub region: Region,
    /// The last entry in the replica's Raft log.
    pub last: LogPoint,
    /// The stores whose voters of the region are lost or reset.
    pub lost: Vec<StoreId>,
    /// The range that spans the replica's unreadable keys, if no survivor is intact.
    pub corrupt: Option<KeyRange>,
    /// The other surviving replicas.
    pub discarded: Vec<DiscardedReplica>,
}

impl ForceLeader {
    /// Describes what the region loses because of corruption, if anything.
    pub fn loss(&self) -> Option<&'static str> {
        if self.corrupt.is_some() {
            return Some("every surviving replica is corrupt");
        }
        let is_behind = self.discarded.iter().any(|other| other.last > self.last);
        is_behind.then_some("the newer writes of a corrupt replica are lost")
    }

    /// Returns whether the store must read the replica first. Corruption that it found only
    /// afterwards could no longer be repaired from the other survivors.
    pub fn needs_verification(&self) -> bool {
        self.corrupt.is_none() && !self.discarded.is_empty()
    }
}

/// A surviving replica that recovery deletes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiscardedReplica {
    /// The store that has the replica.
    pub store: StoreId,
    /// The last entry in the replica's Raft log.
    pub last: LogPoint,
    /// The range that spans the replica's unreadable keys.
    pub corrupt: Option<KeyRange>,
}

impl DiscardedReplica {
    /// Describes the replica on `store`.
    pub fn new(store: StoreId, last: LogPoint, corrupt: Option<KeyRange>) -> DiscardedReplica {
        DiscardedReplica { store, last, corrupt }
    }
}

/// A plan to create an empty region for a key range with no surviving replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmptyRegion {
    /// The store to create the region on.
    pub store: StoreId,
    /// The key range of the new region.
    pub range: KeyRange,
    /// The new region's epoch version, which is higher than that of the previous regions in this
    /// range.
    pub version: u64,
}

/// A region that cannot be recovered yet. A store that may have a newer replica is unreachable, or
/// has so far received only part of the region's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedRegion {
    /// The ID of the blocked region.
    pub region: RegionId,
    /// The stores that recovery is waiting for.
    pub stores: Vec<StoreId>,
}

/// A recovery plan for the regions that have lost their quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionsPlan {
    /// The regions to recover from a single replica. The executor handles these before it creates
    /// any empty regions.
    pub force_leaders: Vec<ForceLeader>,
    /// The empty regions to create once `force_leaders` is empty.
    pub empty: Vec<EmptyRegion>,
    /// The regions that cannot be recovered yet.
    pub waiting: Vec<BlockedRegion>,
    /// The number of regions that still have a quorum and are left unchanged.
    pub healthy: usize,
    /// The regions that still have a quorum, but may have their only intact replica on a lost store.
    pub corrupt: Vec<RegionId>,
}

impl RegionsPlan {
    /// Returns whether the plan loses more than the latest writes to the lost stores.
    pub fn has_known_loss(&self) -> bool {
        !self.empty.is_empty()
            || !self.corrupt.is_empty()
            || self.force_leaders.iter().any(|forced| forced.loss().is_some())
    }

    /// Returns whether recovery is complete.
    pub fn is_complete(&self) -> bool {
        self.force_leaders.is_empty() && self.empty.is_empty() && self.waiting.is_empty()
    }
}

/// Plans the recovery of regions that lost their quorum when `lost_stores` failed. `survivors`
/// contains the inventories of the remaining stores that responded, and `known` contains the
/// scheduler's cached regions.
pub fn plan_regions(
    lost_stores: &BTreeSet<StoreId>,
    survivors: &[Inventory],
    known: &[Region],
) -> RegionsPlan {
    let planner = Planner::new(lost_stores, survivors, known);
    let mut plan = RegionsPlan::default();
    let mut covered = Vec::new();
    let sources = planner.sources_of_lost_targets();

    for (id, found) in &planner.regions {
        let mut range = found.newest.range.clone();
        if !planner.needs_recovery(found) {
            plan.healthy += 1;
            let is_affected =
                found.newest.peers.iter().any(|it| lost_stores.contains(&it.store_id));
            if is_affected && !may_keep_only(found.integrities(), found.integrities()) {
                plan.corrupt.push(*id);
            }
        } else if sources.contains(id) {
            // A later plan recovers the region, unless its target has absorbed it by then.
        } else {
            match planner.plan_force_leader(found) {
                Ok(force_leader) => {
                    range = force_leader.region.range.clone();
                    plan.force_leaders.push(force_leader);
                }
                // No usable replica survives, so the region's range is a gap.
                Err(stores) if stores.is_empty() => continue,
                Err(stores) => plan.waiting.push(BlockedRegion { region: *id, stores }),
            }
        }
        covered.push(range);
    }

    for gap in super::gaps(covered.iter()) {
        planner.plan_gap(&gap, &mut plan);
    }
    plan
}

/// The surviving replicas of one region.
struct SurvivingRegion<'a> {
    /// The newest region metadata among the replicas.
    newest: &'a Region,
    replicas: Vec<(StoreId, &'a Replica)>,
    /// The newest metadata of the cache and the tombstones, if no replica has caught up with it.
    successor: Option<Region>,
}

impl<'a> SurvivingRegion<'a> {
    /// Returns the replicas that are members of the region, and have received all of its data.
    fn complete(&self) -> impl Iterator<Item = (StoreId, &'a Replica)> {
        self.replicas.iter().copied().filter(|(_, replica)| {
            let is_member = self.newest.peers.iter().any(|peer| peer.id == replica.peer);
            is_member && replica.holds == ReplicaContents::Data
        })
    }

    fn integrities(&self) -> impl Iterator<Item = Integrity> {
        self.complete().map(|(_, replica)| integrity(replica))
    }
}

/// Sets the `successor` of each region whose members have changed since its newest replica's state.
fn find_successors(
    regions: &mut BTreeMap<RegionId, SurvivingRegion<'_>>,
    survivors: &[Inventory],
    known: &[Region],
) {
    let mut offer = |region: &Region, removed: Option<PeerId>| {
        let Some(found) = regions.get_mut(&region.id) else { return };
        // A merge also leaves tombstones, which have a higher version and say nothing about members.
        let is_comparable = removed.is_none() || region.epoch.version == found.newest.epoch.version;
        if is_comparable && region.epoch > found.successor.as_ref().unwrap_or(found.newest).epoch {
            let mut successor = region.clone();
            successor.peers.retain(|peer| Some(peer.id) != removed);
            found.successor = Some(successor);
        }
    };

    for region in known {
        offer(region, None);
    }
    for replica in survivors.iter().flat_map(|inventory| &inventory.replicas) {
        if replica.holds == ReplicaContents::Nothing {
            offer(&replica.region, Some(replica.peer));
        }
    }
}

fn integrity(replica: &Replica) -> Integrity {
    if replica.corrupt.is_some() && !mutant!("recovery_ignores_corruption") {
        Integrity::Corrupt
    } else {
        Integrity::Intact
    }
}

struct Planner<'a> {
    lost_stores: &'a BTreeSet<StoreId>,
    survivors: BTreeSet<StoreId>,
    /// Whether each peer with data is reset.
    is_reset: BTreeMap<PeerId, bool>,
    /// Each survivor's bound on the IDs of the reset peers that it has no data for.
    forgotten_id_max: BTreeMap<StoreId, PeerId>,
    regions: BTreeMap<RegionId, SurvivingRegion<'a>>,
    known: &'a [Region],
}

impl<'a> Planner<'a> {
    fn new(
        lost_stores: &'a BTreeSet<StoreId>,
        survivors: &'a [Inventory],
        known: &'a [Region],
    ) -> Planner<'a> {
        let mut regions = BTreeMap::<RegionId, SurvivingRegion<'a>>::new();
        let mut is_reset = BTreeMap::new();
        let mut forgotten_id_max = BTreeMap::new();
        for inventory in survivors {
            let store = inventory.store_id;
            forgotten_id_max.insert(store, inventory.forgotten_id_max);
            let replicas =
                inventory.replicas.iter().filter(|found| found.holds != ReplicaContents::Nothing);
            for replica in replicas {
                let region = &replica.region;
                let new =
                    || SurvivingRegion { newest: region, replicas: Vec::new(), successor: None };
                let found = regions.entry(region.id).or_insert_with(new);
                if found.newest.epoch < region.epoch {
                    found.newest = region;
                }
                found.replicas.push((store, replica));
                is_reset.insert(replica.peer, replica.is_reset);
            }
        }

        find_successors(&mut regions, survivors, known);

        let survivors = survivors.iter().map(|inventory| inventory.store_id).collect();
        let mut planner =
            Planner { lost_stores, survivors, is_reset, forgotten_id_max, regions, known };
        planner.forget_absorbed();
        planner
    }

    /// Drops the regions that a merge has absorbed. The scheduler's cache proves a merge only if the
    /// newer region has a quorum. Otherwise the absorbed region may hold the last copy of its keys.
    fn forget_absorbed(&mut self) {
        let available = self.known.iter().filter(|known| !self.has_lost_quorum(known));
        let witnesses: Vec<&Region> =
            self.regions.values().map(|found| found.newest).chain(available).collect();
        let mut by_start = BTreeMap::new();
        for (id, found) in &self.regions {
            by_start.insert((&found.newest.range.start, *id), found.newest);
        }

        for newer in witnesses {
            let inside = by_start.range((&newer.range.start, RegionId(0))..).map(|(_, it)| *it);
            for region in inside.take_while(|region| newer.range.contains(&region.range.start)) {
                if region.id != newer.id && region.epoch.version < newer.epoch.version {
                    self.regions.remove(&region.id);
                }
            }
        }
    }

    /// Returns the sources of the pending merges whose target must be recovered.
    fn sources_of_lost_targets(&self) -> BTreeSet<RegionId> {
        let lost = self.regions.values().filter(|it| self.needs_recovery(it));
        let replicas = lost.flat_map(|found| {
            let is_member = |peer| found.newest.peers.iter().any(|member| member.id == peer);
            found.replicas.iter().filter(move |(_, replica)| is_member(replica.peer))
        });
        replicas.filter_map(|(_, replica)| Some(replica.absorbing.as_ref()?.id)).collect()
    }

    fn needs_recovery(&self, found: &SurvivingRegion<'a>) -> bool {
        self.has_lost_quorum(found.newest)
            || found.successor.as_ref().is_some_and(|region| self.has_lost_quorum(region))
    }

    /// Returns whether the lost stores and logs have cost the region its quorum.
    fn has_lost_quorum(&self, region: &Region) -> bool {
        // A region whose voters are unknown has no quorum to lose, and must not be forced.
        region.has_quorum(|_| true) && !region.has_quorum(|peer| !self.has_lost_vote(peer))
    }

    fn has_lost_vote(&self, peer: &Peer) -> bool {
        let is_forgotten =
            self.forgotten_id_max.get(&peer.store_id).is_some_and(|max| peer.id <= *max);
        self.lost_stores.contains(&peer.store_id)
            || self.is_reset.get(&peer.id).copied().unwrap_or(is_forgotten)
    }

    /// Plans a forced leader for a region without a quorum. On failure, returns the stores that
    /// recovery must wait for. That list is empty if no usable replica survives.
    fn plan_force_leader(&self, found: &SurvivingRegion<'a>) -> Result<ForceLeader, Vec<StoreId>> {
        // Wait for every store that may still have a newer replica. A reset replica may have
        // forgotten conf changes.
        let members = &found.newest.peers;
        let newer_members = found.successor.iter().flat_map(|region| &region.peers);
        let unreachable =
            members.iter().chain(newer_members).map(|peer| peer.store_id).filter(|store| {
                !self.lost_stores.contains(store) && !self.survivors.contains(store)
            });
        let partial =
            found.replicas.iter().filter(|(_, replica)| replica.holds == ReplicaContents::Part);
        let mut blocking_stores = BTreeSet::new();
        blocking_stores.extend(unreachable.chain(partial.map(|(store, _)| *store)));
        if !blocking_stores.is_empty() {
            return Err(blocking_stores.into_iter().collect());
        }

        // Choose an intact replica if possible, and then the newest log. A replica that has kept its
        // log wins a tie, and then a voter. The applied index must not count: it can grow between two
        // plans, and each would force a leader.
        let best = found.complete().max_by_key(|(store, replica)| {
            let is_safe = may_keep_only(found.integrities(), [integrity(replica)]);
            let is_voter = members
                .iter()
                .any(|peer| peer.id == replica.peer && peer.role != PeerRole::Learner);
            (is_safe, replica.last, !replica.is_reset, is_voter, std::cmp::Reverse(*store))
        });
        let Some((store, replica)) = best else { return Err(Vec::new()) };
        let others = found.complete().filter(|(other, _)| *other != store);
        let discarded =
            others.map(|(store, it)| DiscardedReplica::new(store, it.last, it.corrupt.clone()));

        let region = &replica.region;
        let lost = members
            .iter()
            .filter(|peer| peer.role != PeerRole::Learner && self.has_lost_vote(peer));
        // The store keeps the source's keys only if the rest of the log commits the merge.
        let mut widest = region.clone();
        if let Some(source) = &replica.absorbing {
            widest.range.end = source.range.end.clone();
        }

        let recovered = Region {
            id: region.id,
            range: self.remaining_range(&widest, replica.absorbing.as_ref()),
            epoch: self.superseding_epoch(&widest),
            peers: vec![Peer { id: replica.peer, store_id: store, role: PeerRole::Voter }],
        };
        Ok(ForceLeader {
            store,
            epoch: region.epoch,
            region: recovered,
            last: replica.last,
            lost: lost.map(|peer| peer.store_id).collect(),
            corrupt: replica.corrupt.clone(),
            discarded: discarded.collect(),
        })
    }

    /// Returns the region's key range, excluding any part that a newer region has taken over. Only
    /// the end key can change, because a region keeps its start key. `source` is the neighbour that
    /// the region may absorb.
    fn remaining_range(&self, region: &Region, source: Option<&Region>) -> KeyRange {
        let others = self.regions.values().map(|found| found.newest);
        let taken = others.filter(|other| {
            other.id != region.id
                && source.is_none_or(|source| source.id != other.id)
                && region.epoch.version < other.epoch.version
                && region.range.start < other.range.start
                && region.range.contains(&other.range.start)
        });
        let end = taken.map(|other| &other.range.start).min();
        let end = end.unwrap_or(&region.range.end).clone();
        KeyRange { start: region.range.start.clone(), end }
    }

    /// Returns an epoch that supersedes every known epoch for this region and its key range.
    fn superseding_epoch(&self, region: &Region) -> RegionEpoch {
        let overlapping = self.known.iter().filter(|known| {
            known.id == region.id || !known.range.intersect(&region.range).is_empty()
        });
        let same = self.regions.get(&region.id).map(|found| found.newest);
        let epochs = overlapping.chain(same).map(|other| other.epoch);
        let newest = epochs.fold(region.epoch, |newest, epoch| RegionEpoch {
            conf_ver: newest.conf_ver.max(epoch.conf_ver),
            version: newest.version.max(epoch.version),
        });
        RegionEpoch {
            conf_ver: newest.conf_ver + UNREPORTED_CONF_CHANGES_MAX,
            version: newest.version + 1,
        }
    }

    /// Plans the recovery of a key range that no responding store covers. The range is recreated as
    /// an empty region only if the cached region in that range has lost its quorum, and each of
    /// that region's stores is either lost or has responded.
    fn plan_gap(&self, gap: &KeyRange, plan: &mut RegionsPlan) {
        let mut start = gap.start.clone();
        let mut inside: Vec<&Region> =
            self.known.iter().filter(|known| !known.range.intersect(gap).is_empty()).collect();
        inside.sort_unstable_by(|one, other| one.range.start.cmp(&other.range.start));

        for region in inside {
            let part = region.range.intersect(gap);
            if start < part.start {
                self.plan_uncached_gap(KeyRange { start, end: part.start.clone() }, plan);
            }
            start = part.end.clone();

            let alive = region.peers.iter().map(|peer| peer.store_id);
            let alive: Vec<StoreId> =
                alive.filter(|store| !self.lost_stores.contains(store)).collect();
            let is_unreachable = |store: &StoreId| !self.survivors.contains(store);
            if self.has_lost_quorum(region) && !alive.iter().any(is_unreachable) {
                self.plan_empty_region(part, region.epoch.version + 1, plan)
            } else {
                // A replica may still exist, for example if it is being moved between stores.
                plan.waiting.push(BlockedRegion { region: region.id, stores: alive })
            }

            // An empty end key means that the region reaches the end of the key range.
            if start.is_empty() {
                return;
            }
        }

        if gap.end.is_empty() || start < gap.end {
            self.plan_uncached_gap(KeyRange { start, end: gap.end.clone() }, plan);
        }
    }

    /// Plans an empty region for a key range that the scheduler's cache does not cover either.
    fn plan_uncached_gap(&self, range: KeyRange, plan: &mut RegionsPlan) {
        let versions = self.regions.values().map(|found| found.newest.epoch.version);
        self.plan_empty_region(range, versions.max().unwrap_or(0) + 1, plan);
    }

    /// Plans an empty region. Every plan picks the same store, so that the store can reject
    /// duplicate requests. If plans picked different stores, a delayed request could create a
    /// second region for the same range. Normal scheduling spreads the regions afterwards.
    fn plan_empty_region(&self, range: KeyRange, version: u64, plan: &mut RegionsPlan) {
        if let Some(&store) = self.survivors.first() {
            plan.empty.push(EmptyRegion { store, range, version });
        }
    }
}

/// Returns whether any region in `known` lost its quorum when `lost_stores` failed, or the regions
/// leave a gap in the key range.
pub(crate) fn needs_recovery<'a>(
    lost_stores: &BTreeSet<StoreId>,
    known: impl Iterator<Item = &'a Region>,
) -> bool {
    let planner = Planner::new(lost_stores, &[], &[]);
    let mut next = Some(Bytes::new());
    for region in known {
        if next.as_ref() != Some(&region.range.start) || planner.has_lost_quorum(region) {
            return true;
        }
        next = Some(region.range.end.clone()).filter(|end| !end.is_empty());
    }
    next.is_some()
}

#[cfg(test)]
mod tests;
