//! Tracks which region owns each key range on this store.
//!
//! A range is *owned* by an initialized peer, or *reserved* while its owner changes. A snapshot or
//! an empty region may only take keys that are neither owned nor reserved by another region.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound::{Excluded, Unbounded},
};

use types::{
    Bytes, KeyRange, Region, RegionId,
    marks::{mutant, sometimes},
};

use crate::{invariants::check_disjoint, state::ApplyState};

/// The number of discarded replicas that a store remembers. Each usually gets a new snapshot within
/// seconds, and is then forgotten.
const DISCARDED_MAX: usize = 256;

/// The key ranges of a store's regions, and the reservations on them.
#[derive(Debug, Default)]
pub(crate) struct RegionMap {
    /// The ID and end key of each initialized region, by start key. These ranges never overlap.
    owned: BTreeMap<Bytes, (RegionId, Bytes)>,
    /// The ranges of the snapshots accepted in this loop iteration. Raft may still ignore these
    /// snapshots.
    accepted: BTreeMap<RegionId, KeyRange>,
    /// The ranges of the snapshots that peers are installing.
    installing: BTreeMap<RegionId, KeyRange>,
    /// The ranges and the apply state of each peer whose destruction is not durable yet.
    destroying: BTreeMap<RegionId, (Vec<KeyRange>, ApplyState)>,
    /// Ranges whose change of owner is not durable yet. After a crash, the previous owner would
    /// replay its log into them.
    unsynced: Vec<KeyRange>,
    /// The regions that have a log but no data, because their snapshot could not be installed.
    discarded: VecDeque<Region>,
}

impl RegionMap {
    pub(crate) fn insert(&mut self, region: &Region) {
        self.owned.insert(region.range.start.clone(), (region.id, region.range.end.clone()));
    }

    /// Releases a region's range, and the range of any snapshot that it is installing.
    pub(crate) fn remove(&mut self, region: &Region) {
        self.installing.remove(&region.id);
        self.disown(region);
    }

    /// Records that a region's range has changed.
    pub(crate) fn replace(&mut self, before: &Region, after: &Region) {
        self.disown(before);
        self.insert(after);
    }

    fn disown(&mut self, region: &Region) {
        if self.starting_at(&region.range.start) == Some(region.id) {
            self.owned.remove(&region.range.start);
        }
    }

    pub(crate) fn starting_at(&self, key: &[u8]) -> Option<RegionId> {
        self.owned.get(key).map(|(id, _)| *id)
    }

    /// Returns the start keys and IDs of the regions that start after `key`, in key order. Returns
    /// all regions if `key` is `None`.
    pub(crate) fn after(&self, key: Option<&[u8]>) -> impl Iterator<Item = (&Bytes, RegionId)> {
        let bounds = (key.map_or(Unbounded, Excluded), Unbounded);
        self.owned.range::<[u8], _>(bounds).map(|(start, (id, _))| (start, *id))
    }

    /// Returns the regions that own keys in `range`, in descending key order.
    pub(crate) fn overlapping(&self, range: &KeyRange) -> impl Iterator<Item = RegionId> {
        let end = if range.end.is_empty() { Unbounded } else { Excluded(&range.end[..]) };
        let candidates =
            self.owned.range::<[u8], _>((Unbounded, end)).rev().map(|(_, owner)| owner);
        candidates.take_while(|(_, end)| end.is_empty() || range.start < *end).map(|(id, _)| *id)
    }

    /// Returns whether a region other than `except` owns keys in `range`.
    pub(crate) fn overlaps(&self, range: &KeyRange, except: RegionId) -> bool {
        !mutant!("overlap_is_not_checked") && self.overlapping(range).any(|id| id != except)
    }

    /// Returns the ranges that no region owns.
    pub(crate) fn gaps(&self) -> Vec<KeyRange> {
        let mut gaps = Vec::new();
        // The end of the previous region, or `None` if that region is unbounded.
        let mut gap_start = Some(Bytes::new());
        for (start, (_, end)) in &self.owned {
            if let Some(from) = gap_start
                && from < *start
            {
                gaps.push(KeyRange::new(from, start.clone()));
            }
            gap_start = if end.is_empty() { None } else { Some(end.clone()) };
        }

        if let Some(from) = gap_start {
            gaps.push(KeyRange::new(from, Bytes::new()));
        }
        gaps
    }

    /// Returns whether `range` overlaps a reservation, in which case a crash could restore a
    /// previous owner of its keys.
    pub(crate) fn is_reserved(&self, range: &KeyRange) -> bool {
        let destroying = self.destroying.values().flat_map(|(ranges, _)| ranges);
        destroying.chain(&self.unsynced).any(|other| other.overlaps(range))
    }

    /// Reserves `range` for a received snapshot until the end of the loop iteration. Returns false
    /// if the range is already owned or reserved, or if the number of incoming snapshots has
    /// reached `limit`. The snapshot may overlap `absorbed`, the source of the region's merge.
    pub(crate) fn try_reserve_snapshot(
        &mut self,
        id: RegionId,
        range: &KeyRange,
        absorbed: Option<RegionId>,
        limit: usize,
    ) -> bool {
        if self.installing.len() + self.accepted.len() >= limit {
            return false;
        }

        let mut incoming = self.installing.iter().chain(&self.accepted);
        let is_incoming = incoming.any(|(other, keys)| *other == id || keys.overlaps(range));

        let is_owned = self.overlapping(range).any(|other| other != id && Some(other) != absorbed)
            && !mutant!("overlap_is_not_checked");
        if is_owned {
            sometimes!("store: snapshot is rejected because it overlaps another region");
        }

        let is_reserved = self.is_reserved(range) && !mutant!("overlap_is_not_checked");
        if is_reserved {
            sometimes!("store: snapshot is rejected because its range is still reserved");
        }

        let is_free = !is_incoming && !is_owned && !is_reserved;
        if is_free {
            self.accepted.insert(id, range.clone());
        }
        is_free
    }

    pub(crate) fn record_discarded(&mut self, region: Region) {
        if self.discarded.len() >= DISCARDED_MAX {
            self.discarded.pop_front();
        }
        self.discarded.push_back(region);
    }

    /// Returns whether `region` may still split off a discarded region. The split would create that
    /// region's data at an index that its log no longer has.
    pub(crate) fn predates_discarded(&self, region: &Region) -> bool {
        self.discarded.iter().any(|discarded| {
            discarded.id != region.id
                && region.epoch.version < discarded.epoch.version
                && region.range.contains(&discarded.range.start)
        })
    }

    pub(crate) fn release_accepted(&mut self) {
        self.accepted.clear();
    }

    pub(crate) fn reserve_installing(&mut self, region: &Region) {
        self.discarded.retain(|discarded| discarded.id != region.id);
        self.installing.insert(region.id, region.range.clone());
    }

    /// Returns whether a snapshot may soon take keys that no region owns.
    pub(crate) fn has_incoming(&self) -> bool {
        !self.installing.is_empty() || !self.accepted.is_empty()
    }

    pub(crate) fn installing_count(&self) -> usize {
        self.installing.len()
    }

    pub(crate) fn release_installing(&mut self, id: RegionId) {
        self.installing.remove(&id);
    }

    pub(crate) fn reserve_destroying(
        &mut self,
        id: RegionId,
        ranges: Vec<KeyRange>,
        applied: ApplyState,
    ) {
        self.destroying.insert(id, (ranges, applied));
    }

    /// Extends the reservation of a stopped peer to the range that a merge has given its region.
    pub(crate) fn extend_reservation(&mut self, region: &Region) {
        match self.destroying.get_mut(&region.id) {
            Some((ranges, _)) => ranges.push(region.range.clone()),
            // The peer was stopped by force leader recovery, which releases the range.
            None => self.reserve_unsynced(region.range.clone()),
        }
    }

    /// Returns the last apply state of the region's peer, if that peer is being destroyed.
    pub(crate) fn destroying(&self, id: RegionId) -> Option<ApplyState> {
        self.destroying.get(&id).map(|(_, applied)| *applied)
    }

    pub(crate) fn release_destroying(&mut self, id: RegionId) {
        self.destroying.remove(&id);
    }

    pub(crate) fn reserve_unsynced(&mut self, range: KeyRange) {
        self.unsynced.push(range);
    }

    /// Releases one reservation of exactly this range.
    pub(crate) fn release_unsynced(&mut self, range: &KeyRange) {
        if let Some(at) = self.unsynced.iter().position(|other| other == range) {
            self.unsynced.swap_remove(at);
        }
    }

    pub(crate) fn release_unsynced_overlapping(&mut self, range: &KeyRange) {
        self.unsynced.retain(|other| !other.overlaps(range));
    }

    /// Checks that `regions`, the store's initialized regions, are exactly the owners. Also checks
    /// that no key has two owners or two incoming snapshots.
    pub(crate) fn check_invariants(&self, regions: &[&Region]) -> Result<(), String> {
        check_disjoint("owned", regions.iter().map(|region| (region.id, &region.range)).collect())?;

        for Region { id, range, .. } in regions {
            let owner = self.owned.get(&range.start);
            if !owner.is_some_and(|(owner, end)| owner == id && *end == range.end) {
                return Err(format!("region {id} does not own its range {range:?}: {owner:?}"));
            }
        }
        if self.owned.len() != regions.len() {
            return Err(format!("{} regions own {} ranges", regions.len(), self.owned.len()));
        }

        // An incoming range may overlap an owned one, because a snapshot can include a merge.
        let accepted = self.accepted.iter().filter(|(id, _)| !self.installing.contains_key(id));
        let incoming = self.installing.iter().chain(accepted);
        check_disjoint("incoming", incoming.map(|(id, range)| (*id, range)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_violation;

    fn region(id: u64, start: &'static str, end: &'static str) -> Region {
        Region { id: RegionId(id), range: KeyRange::new(start, end), ..Region::default() }
    }

    #[test]
    fn invariants_require_owners_to_match_regions() {
        let left = region(1, "", "m");
        let right = region(2, "m", "");
        let mut map = RegionMap::default();
        map.insert(&left);
        assert_violation(map.check_invariants(&[&left, &right]), "region 2 does not own");

        map.insert(&right);
        assert_eq!(map.check_invariants(&[&right, &left]), Ok(()));
        assert_violation(map.check_invariants(&[&left]), "own 2 ranges");
        for other in [region(2, "m", "x"), region(3, "m", "")] {
            assert_violation(map.check_invariants(&[&left, &other]), "does not own");
        }
    }

    #[test]
    fn invariants_reject_overlapping_and_empty_ranges() {
        let right = region(2, "m", "");
        for (left, violation) in [
            (region(1, "a", "n"), "overlap"),
            (region(1, "a", ""), "overlap"),
            (region(1, "a", "a"), "is empty"),
        ] {
            let mut map = RegionMap::default();
            map.insert(&left);
            map.insert(&right);
            assert_violation(map.check_invariants(&[&right, &left]), violation);
        }
    }

    #[test]
    fn invariants_reject_overlapping_snapshots() {
        let first = region(1, "a", "n");
        let mut map = RegionMap::default();
        assert!(map.try_reserve_snapshot(first.id, &first.range, None, 2));
        map.reserve_installing(&first);
        assert_eq!(map.check_invariants(&[]), Ok(()));

        map.reserve_installing(&region(2, "m", ""));
        assert_violation(map.check_invariants(&[]), "incoming ranges of regions 1 and 2 overlap");
    }
}
