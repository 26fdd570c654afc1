//! The region cache, indexed by key, region ID and store.
//!
//! Invariant: cached regions never overlap. Inserting a region evicts all overlapping regions. If
//! the new region covers only part of an evicted range, the rest is a gap until another heartbeat
//! covers it. Short-lived gaps are normal, because the regions of a split or merge are reported by
//! different stores in any order.
//!
//! The tree does not validate its input. Stale heartbeats are rejected in `cluster.rs`.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use types::{Bytes, KeyRange, Peer, PeerRole, Region, RegionId, StoreId, limits, marks::mutant};

use super::region_multiset::RegionMultiset;

/// The ID index has this many parts, because growing one map of a million regions would stall
/// timestamps. A prime spreads IDs that were allocated at a fixed stride.
const ID_SHARDS: usize = 31;

/// A region's metadata and the statistics from its last heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionInfo {
    /// The region's key range, epoch and peers.
    pub region: Region,
    /// The region's leader, if known.
    pub leader: Option<Peer>,
    /// The leader's Raft term, or 0 if unknown.
    pub term: u64,
    /// The peers that lag too far behind to count towards a quorum.
    pub pending_peers: Vec<Peer>,
    /// The peers that are not responding to the leader, each with its downtime in seconds.
    pub down_peers: Vec<(Peer, u64)>,
    /// The approximate size of the region in bytes, or 0 if unknown. An empty region has size 1.
    pub approximate_size: u64,
    /// The approximate number of keys in the region.
    pub approximate_keys: u64,
    /// Bytes written since the previous heartbeat.
    pub bytes_written: u64,
    /// Bytes read since the previous heartbeat.
    pub bytes_read: u64,
    /// Keys written since the previous heartbeat.
    pub keys_written: u64,
    /// Keys read since the previous heartbeat.
    pub keys_read: u64,
    /// Write requests since the previous heartbeat.
    pub queries_written: u64,
    /// Read requests since the previous heartbeat.
    pub queries_read: u64,
    /// The waits of those requests for the disk.
    pub disk_reads: u64,
    /// The time since the previous heartbeat, which the traffic counters cover.
    pub interval: Duration,
}

impl RegionInfo {
    /// Returns the region's weight for balancing. This is its approximate size, clamped to at least
    /// [`REGION_WEIGHT_MIN`](limits::REGION_WEIGHT_MIN) so that empty regions are balanced by
    /// count.
    pub(crate) fn weight(&self) -> i64 {
        let weight =
            self.approximate_size.clamp(limits::REGION_WEIGHT_MIN, limits::REGION_WEIGHT_MAX);
        weight.cast_signed()
    }

    /// Returns whether the region is known to hold at most 1 MiB, which PD calls empty.
    pub fn is_empty(&self) -> bool {
        (1..=limits::REGION_WEIGHT_MIN).contains(&self.approximate_size)
    }

    /// Returns this region and `other` as a left and a right region, or `None` if they are not
    /// adjacent.
    pub(crate) fn in_key_order_with<'a>(
        &'a self,
        other: &'a RegionInfo,
    ) -> Option<(&'a RegionInfo, &'a RegionInfo)> {
        [(self, other), (other, self)].into_iter().find(|(left, right)| {
            !left.region.range.end.is_empty() && left.region.range.end == right.region.range.start
        })
    }

    /// Returns whether the region's last known leader is on `store_id`.
    pub(crate) fn is_led_by(&self, store_id: StoreId) -> bool {
        self.leader.is_some_and(|leader| leader.store_id == store_id)
    }

    /// Returns the stores of the voters, including both halves of a joint configuration.
    pub(crate) fn voter_stores(&self) -> impl Iterator<Item = StoreId> + Clone {
        self.region
            .peers
            .iter()
            .filter(|peer| peer.role != PeerRole::Learner)
            .map(|peer| peer.store_id)
    }

    /// Returns the stores of the learners.
    pub(crate) fn learner_stores(&self) -> impl Iterator<Item = StoreId> {
        self.region
            .peers
            .iter()
            .filter(|peer| peer.role == PeerRole::Learner)
            .map(|peer| peer.store_id)
    }

    /// Returns whether the region is in a joint configuration, in which both the old and the new
    /// voters must reach a quorum.
    pub(crate) fn is_joint(&self) -> bool {
        self.region.peers.iter().any(|peer| is_joint(peer.role))
    }
}

/// Returns whether the role only occurs in a joint configuration.
pub(crate) fn is_joint(role: PeerRole) -> bool {
    matches!(role, PeerRole::IncomingVoter | PeerRole::DemotingVoter)
}

/// A store's region counts and sizes, aggregated from region heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreRegions {
    /// The number of regions with a peer on the store.
    pub regions: u64,
    /// The number of regions whose leader is on the store.
    pub leaders: u64,
    /// The number of pending peers on the store.
    pub pending: u64,
    /// The total size in bytes of the regions with a peer on the store.
    pub region_bytes: u64,
    /// The total size in bytes of the regions whose leader is on the store.
    pub leader_bytes: u64,
}

/// The role that a store has in a region, used to sample regions for balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoreRole {
    /// The store has the region's leader.
    Leader,
    /// The store has a voter that is not the leader.
    Follower,
    /// The store has a learner.
    Learner,
    /// The store has a pending peer.
    Pending,
}

/// The cached regions, indexed by start key, region ID and store.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionTree {
    by_start: BTreeMap<Bytes, CachedRegion>,
    start_by_id: [HashMap<RegionId, Bytes>; ID_SHARDS],
    /// The number of keys at which a region meets another region or an end of the key space.
    joints: usize,
    /// The time of the first tick, which also applies to earlier heartbeats.
    started_at: Duration,
    by_store: BTreeMap<StoreId, StoreIndex>,
    /// The number of regions that have sent a heartbeat since the scheduler started.
    reported: usize,
    /// Whether `reported` has covered all regions at some point.
    was_fully_reported: bool,
}

#[derive(Clone, Debug)]
struct CachedRegion {
    info: Arc<RegionInfo>,
    /// The time of the last heartbeat. `None` if the region was loaded from the log or a split
    /// report and has not sent a heartbeat since.
    reported_at: Option<Duration>,
}

/// Per-store aggregates and region indexes.
#[derive(Clone, Debug, Default)]
struct StoreIndex {
    counts: StoreRegions,
    /// The total weight of the store's regions.
    weight: i64,
    /// The number of the store's regions that have sent a heartbeat since the scheduler started.
    reported: u64,
    leaders: RegionMultiset,
    followers: RegionMultiset,
    learners: RegionMultiset,
    pending: RegionMultiset,
}

impl RegionTree {
    /// Returns the regions that have a peer on a store.
    pub(crate) fn regions_on(&self, id: StoreId) -> impl Iterator<Item = &RegionInfo> {
        let roles = [StoreRole::Leader, StoreRole::Follower, StoreRole::Learner].into_iter();
        roles.flat_map(move |role| self.on_store(id, role)).filter_map(|id| Some(&**self.get(*id)?))
    }

    /// Returns the region with the given ID.
    pub(crate) fn get(&self, id: RegionId) -> Option<&Arc<RegionInfo>> {
        self.cached(id).map(|cached| &cached.info)
    }

    /// Returns the region with the given ID and the time of its last heartbeat.
    pub(crate) fn get_with_time(
        &self,
        id: RegionId,
    ) -> Option<(&Arc<RegionInfo>, Option<Duration>)> {
        self.cached(id).map(|cached| (&cached.info, self.heartbeat_time(cached)))
    }

    /// Returns the time of the region's last heartbeat, or `None` if it has not sent one since the
    /// scheduler started.
    pub(crate) fn reported_at(&self, id: RegionId) -> Option<Duration> {
        self.heartbeat_time(self.cached(id)?)
    }

    fn heartbeat_time(&self, cached: &CachedRegion) -> Option<Duration> {
        cached.reported_at.map(|time| time.max(self.started_at))
    }

    fn cached(&self, id: RegionId) -> Option<&CachedRegion> {
        let start = self.start_by_id[shard(id)].get(&id)?;
        Some(self.by_start.get(start).expect("the id and key indexes should be consistent"))
    }

    /// Returns the region that contains `key`.
    pub(crate) fn find(&self, key: &[u8]) -> Option<&Arc<RegionInfo>> {
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        let (_, cached) = self.by_start.range::<[u8], _>(up_to_key).next_back()?;
        cached.info.region.range.contains(key).then_some(&cached.info)
    }

    /// Returns whether a region starts or ends at `key`.
    pub(crate) fn is_boundary(&self, key: &[u8]) -> bool {
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        let last = self.by_start.range::<[u8], _>(up_to_key).next_back();
        last.is_some_and(|(start, cached)| start == key || cached.info.region.range.end == key)
    }

    /// Returns the region immediately before the one that contains `key`.
    pub(crate) fn find_previous(&self, key: &[u8]) -> Option<&Arc<RegionInfo>> {
        let start = &self.find(key)?.region.range.start;
        let before = (Bound::Unbounded, Bound::Excluded(&start[..]));
        let (_, cached) = self.by_start.range::<[u8], _>(before).next_back()?;
        (cached.info.region.range.end == start).then_some(&cached.info)
    }

    /// Returns the regions that overlap `range` in key order. The first region may start before the
    /// range. `range` must not be empty.
    pub(crate) fn overlapping(&self, range: &KeyRange) -> impl Iterator<Item = &Arc<RegionInfo>> {
        let start = match self.find(&range.start) {
            Some(first) => first.region.range.start.clone(),
            None => range.start.clone(),
        };
        let end = range.end.clone();
        self.by_start
            .range(start..)
            .map(|(_, cached)| &cached.info)
            .take_while(move |info| end.is_empty() || info.region.range.start < end)
    }

    /// Returns the regions that start at or after `key` in key order, each with the time of its
    /// last heartbeat.
    pub(crate) fn starting_at(
        &self,
        key: &[u8],
    ) -> impl Iterator<Item = (&Arc<RegionInfo>, Option<Duration>)> {
        let from_key = (Bound::Included(key), Bound::Unbounded);
        let cached = self.by_start.range::<[u8], _>(from_key).map(|(_, cached)| cached);
        cached.map(|cached| (&cached.info, self.heartbeat_time(cached)))
    }

    /// Returns all regions in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<RegionInfo>> {
        self.by_start.values().map(|cached| &cached.info)
    }

    /// Returns the number of cached regions.
    pub(crate) fn len(&self) -> usize {
        self.by_start.len()
    }

    /// Returns the number of regions that have sent a heartbeat since the scheduler started.
    pub(crate) fn reported(&self) -> usize {
        self.reported
    }

    /// Returns the number of regions without a heartbeat, or 0 once the scheduler has heard from
    /// all regions. Later splits thus do not count. Stores report a child that elects no leader.
    pub(crate) fn awaited(&self) -> usize {
        if self.was_fully_reported { 0 } else { self.len() - self.reported }
    }

    /// Returns whether the regions cover the entire key range without gaps.
    pub(crate) fn is_complete(&self) -> bool {
        self.joints == self.len() + 1
    }

    /// Returns the number of joints that a range adds, while it is not in the tree.
    fn joints_of(&self, range: &KeyRange) -> usize {
        let keys = [&range.start, &range.end].into_iter();
        keys.filter(|key| key.is_empty() || self.is_boundary(key)).count()
    }

    /// Returns the region counts and sizes of `store`.
    pub(crate) fn store_counts(&self, store: StoreId) -> StoreRegions {
        self.by_store.get(&store).map(|index| index.counts).unwrap_or_default()
    }

    /// Returns the total weight of the regions on `store`.
    pub(crate) fn store_weight(&self, store: StoreId) -> i64 {
        self.by_store.get(&store).map_or(0, |index| index.weight)
    }

    /// Returns the number of regions on `store` that have sent a heartbeat since the scheduler
    /// started.
    pub(crate) fn reported_on_store(&self, store: StoreId) -> u64 {
        self.by_store.get(&store).map_or(0, |index| index.reported)
    }

    /// Returns the regions in which `store` has the given role, in arbitrary order.
    pub(crate) fn on_store(&self, store: StoreId, role: StoreRole) -> &[RegionId] {
        match self.by_store.get(&store) {
            None => &[],
            Some(index) => index.regions(role).as_slice(),
        }
    }

    /// Inserts a region, replacing its previous version and all overlapping regions. `reported_at`
    /// is the time of the heartbeat, or `None` if the region does not come from a heartbeat.
    pub(crate) fn put(&mut self, info: RegionInfo, reported_at: Option<Duration>) {
        let range = &info.region.range;
        assert!(!range.is_empty(), "region key range must not be empty");
        self.was_fully_reported |= self.reported > 0 && self.reported == self.len();
        if self.is_stats_only_update(&info) {
            return self.update_stats(info, reported_at);
        }

        let mut replaced: Vec<RegionId> =
            self.overlapping(range).map(|other| other.region.id).collect();
        if mutant!("overlapped_regions_stay") {
            replaced.retain(|&id| {
                let other = self.get(id).map(|other| &other.region.range);
                other.is_none_or(|other| other.start == range.start)
            });
        }
        replaced.push(info.region.id);
        for id in replaced {
            self.remove(id);
        }

        let cached = CachedRegion { info: Arc::new(info), reported_at };
        self.update_aggregates(&cached, Change::Add);
        let region = &cached.info.region;
        self.joints += self.joints_of(&region.range);
        self.start_by_id[shard(region.id)].insert(region.id, region.range.start.clone());
        self.by_start.insert(region.range.start.clone(), cached);
    }

    /// Returns whether the region's metadata, leader and pending peers are unchanged, so that only
    /// the statistics need updating. Most heartbeats are of this kind.
    fn is_stats_only_update(&self, info: &RegionInfo) -> bool {
        self.cached(info.region.id).is_some_and(|CachedRegion { info: cached, .. }| {
            cached.region == info.region
                && cached.leader == info.leader
                && cached.pending_peers == info.pending_peers
        })
    }

    fn update_stats(&mut self, info: RegionInfo, reported_at: Option<Duration>) {
        let cached = self
            .by_start
            .get_mut(&info.region.range.start)
            .expect("the resized region should be cached");
        let new = CachedRegion { info: Arc::new(info), reported_at };
        let old = std::mem::replace(cached, new.clone());
        self.update_sizes(&old, Change::Remove);
        self.update_sizes(&new, Change::Add);
    }

    /// Updates the heartbeat time of a region whose heartbeat contained no changes.
    pub(crate) fn touch(&mut self, id: RegionId, now: Duration) {
        let Some(start) = self.start_by_id[shard(id)].get(&id) else { return };
        let cached =
            self.by_start.get_mut(start).expect("the id and key indexes should be consistent");
        assert!(cached.reported_at.is_some(), "a region's first heartbeat must go through `put`");
        cached.reported_at = Some(now);
    }

    /// Sets the heartbeat time to `now` for all regions that sent a heartbeat before the first
    /// tick. Until that tick, the scheduler does not know the current time.
    pub(crate) fn init_heartbeat_times(&mut self, now: Duration) {
        self.started_at = now;
    }

    fn remove(&mut self, id: RegionId) {
        let Some(start) = self.start_by_id[shard(id)].remove(&id) else { return };
        let cached =
            self.by_start.remove(&start).expect("the id and key indexes should be consistent");
        self.joints -= self.joints_of(&cached.info.region.range);
        self.update_aggregates(&cached, Change::Remove);
    }

    /// Adds a region to, or subtracts it from, the aggregates of its stores.
    fn update_aggregates(&mut self, cached: &CachedRegion, change: Change) {
        // A store's entry is dropped when its region counts reach zero. When adding, update the
        // region counts before the sizes. When removing, update them after the sizes.
        if change == Change::Add {
            self.update_role_counts(&cached.info, change);
        }
        self.update_sizes(cached, change);
        if change == Change::Remove {
            self.update_role_counts(&cached.info, change);
        }
    }

    fn update_sizes(&mut self, cached: &CachedRegion, change: Change) {
        let CachedRegion { info, reported_at } = cached;
        let bytes = info.approximate_size;
        let weight = info.weight();
        let reported = u64::from(reported_at.is_some());
        match change {
            Change::Add => self.reported += usize::from(reported_at.is_some()),
            Change::Remove => self.reported -= usize::from(reported_at.is_some()),
        }

        for peer in &info.region.peers {
            self.adjust(peer.store_id, |index| {
                index.counts.region_bytes = change.apply(index.counts.region_bytes, bytes);
                match change {
                    Change::Add => index.weight += weight,
                    Change::Remove => index.weight -= weight,
                }
                index.reported = change.apply(index.reported, reported);
            });
        }

        if let Some(leader) = &info.leader {
            self.adjust(leader.store_id, |index| {
                index.counts.leader_bytes = change.apply(index.counts.leader_bytes, bytes);
            });
        }
    }

    fn update_role_counts(&mut self, info: &RegionInfo, change: Change) {
        let id = info.region.id;
        for peer in &info.region.peers {
            let role = if info.is_led_by(peer.store_id) {
                StoreRole::Leader
            } else if peer.role == PeerRole::Learner {
                StoreRole::Learner
            } else {
                StoreRole::Follower
            };
            self.adjust(peer.store_id, |index| {
                index.counts.regions = change.apply(index.counts.regions, 1);
                index.regions_mut(role).change(id, change);
            });
        }

        if let Some(leader) = &info.leader {
            self.adjust(leader.store_id, |index| {
                index.counts.leaders = change.apply(index.counts.leaders, 1);
            });
        }

        for peer in &info.pending_peers {
            self.adjust(peer.store_id, |index| {
                index.counts.pending = change.apply(index.counts.pending, 1);
                index.pending.change(id, change);
            });
        }
    }

    fn adjust(&mut self, store: StoreId, adjust: impl FnOnce(&mut StoreIndex)) {
        let index = self.by_store.entry(store).or_default();
        adjust(index);
        if index.counts == StoreRegions::default() {
            self.by_store.remove(&store);
        }
    }
}

fn shard(id: RegionId) -> usize {
    (id.0 % ID_SHARDS as u64) as usize
}

/// Whether a region is being added to or removed from an aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Add,
    Remove,
}

impl Change {
    /// Adds `amount` to `sum`, or subtracts `amount` from `sum`. Stores report unvalidated sizes,
    /// so the sum may overflow. Wrapping arithmetic ensures that a subtraction still undoes the
    /// matching addition.
    fn apply(self, sum: u64, amount: u64) -> u64 {
        match self {
            Change::Add => sum.wrapping_add(amount),
            Change::Remove => sum.wrapping_sub(amount),
        }
    }
}

impl StoreIndex {
    fn regions(&self, role: StoreRole) -> &RegionMultiset {
        match role {
            StoreRole::Leader => &self.leaders,
            StoreRole::Follower => &self.followers,
            StoreRole::Learner => &self.learners,
            StoreRole::Pending => &self.pending,
        }
    }

    fn regions_mut(&mut self, role: StoreRole) -> &mut RegionMultiset {
        match role {
            StoreRole::Leader => &mut self.leaders,
            StoreRole::Follower => &mut self.followers,
            StoreRole::Learner => &mut self.learners,
            StoreRole::Pending => &mut self.pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::Rng;
    use types::{PeerId, PeerRole};

    use super::*;

    fn info(id: u64, start: &str, end: &str) -> RegionInfo {
        let range = KeyRange::new(start.to_owned(), end.to_owned());
        RegionInfo {
            region: Region { id: RegionId(id), range, ..Region::default() },
            ..RegionInfo::default()
        }
    }

    fn ids<'a>(infos: impl IntoIterator<Item = &'a Arc<RegionInfo>>) -> Vec<u64> {
        infos.into_iter().map(|info| info.region.id.0).collect()
    }

    #[test]
    fn only_the_regions_known_at_startup_are_awaited() {
        let mut tree = RegionTree::default();
        let reported = Some(Duration::ZERO);
        for (id, at, awaited) in [(1, None, 1), (2, reported, 1), (1, reported, 0), (3, None, 0)] {
            let mut info = RegionInfo::default();
            info.region.id = RegionId(id);
            info.region.range = KeyRange::new(id.to_string(), (id + 1).to_string());
            tree.put(info, at);
            assert_eq!(tree.awaited(), awaited);
        }
    }

    #[test]
    fn regions_are_found_by_key() {
        let mut tree = RegionTree::default();
        tree.put(info(1, "", "c"), None);
        tree.put(info(2, "c", "f"), None);
        tree.put(info(3, "h", ""), None);

        let find = |key: &str| tree.find(key.as_bytes()).map(|info| info.region.id.0);
        assert_eq!(["", "b", "c", "e", "f", "g", "h", "z"].map(find), {
            [Some(1), Some(1), Some(2), Some(2), None, None, Some(3), Some(3)]
        });

        let previous = |key: &str| tree.find_previous(key.as_bytes()).map(|info| info.region.id.0);
        assert_eq!(
            ["a", "d", "g", "z"].map(previous),
            [None, Some(1), None, None],
            "the region starting at h follows a gap"
        );

        assert_eq!(ids(tree.overlapping(&KeyRange::all())), [1, 2, 3]);
        assert_eq!(ids(tree.overlapping(&KeyRange::new("b", "c"))), [1]);
        assert_eq!(ids(tree.overlapping(&KeyRange::new("e", "h"))), [2]);
        assert_eq!(ids(tree.overlapping(&KeyRange::new("f", ""))), [3]);
    }

    #[test]
    fn insert_evicts_overlapping_regions() {
        let mut tree = RegionTree::default();
        tree.put(info(1, "", ""), None);
        tree.put(info(2, "m", ""), None);
        assert_eq!(
            ids(tree.iter()),
            [2],
            "the parent region should be evicted until its next heartbeat"
        );
        tree.put(info(1, "", "m"), None);
        assert_eq!(ids(tree.iter()), [1, 2]);
        tree.put(info(1, "", ""), None);
        assert_eq!(ids(tree.iter()), [1]);
        assert!(tree.get(RegionId(2)).is_none());
    }

    /// Applies random inserts to the tree and to a linearly searched list, and compares the
    /// results.
    #[test]
    fn random_inserts_match_reference_model() {
        let mut rng = Rng::new(42);
        for _ in 0..200 {
            let mut tree = RegionTree::default();
            let mut list: Vec<RegionInfo> = Vec::new();
            for _ in 0..40 {
                let new = random_info(&mut rng);
                list.retain(|old| old.region.id != new.region.id && !overlap(old, &new));
                list.push(new.clone());
                list.sort_by(|a, b| a.region.range.start.cmp(&b.region.range.start));
                tree.put(new, rng.chance(0.5).then_some(Duration::ZERO));
                check(&tree, &list);

                let starts = list.iter().map(|info| &info.region.range.start[..]);
                let ends = list.iter().map(|info| &info.region.range.end[..]);
                let unbounded: [&[u8]; 1] = [&[]];
                let is_complete = starts.chain(unbounded).eq(unbounded.into_iter().chain(ends));
                assert_eq!(tree.is_complete(), is_complete);
            }
        }
    }

    fn random_info(rng: &mut Rng) -> RegionInfo {
        let mut bound = || [b'a' + rng.range(0..12) as u8][..].to_vec();
        let a = bound();
        let b = bound();
        let (start, end) = if a < b { (a, b) } else { (b, Vec::new()) };
        let start = if rng.chance(0.1) { Vec::new() } else { start };

        let peers: Vec<Peer> = (1..=rng.range(1..4))
            .map(|store| Peer {
                id: PeerId(store),
                store_id: StoreId(store),
                role: PeerRole::Voter,
            })
            .collect();

        RegionInfo {
            region: Region {
                id: RegionId(rng.range(1..8)),
                range: KeyRange::new(start, end),
                peers: peers.clone(),
                ..Region::default()
            },
            leader: rng.chance(0.8).then(|| peers[0]),
            pending_peers: peers.into_iter().skip(2).collect(),
            approximate_size: rng.range(0..100),
            ..RegionInfo::default()
        }
    }

    fn overlap(a: &RegionInfo, b: &RegionInfo) -> bool {
        !a.region.range.intersect(&b.region.range).is_empty()
    }

    fn check(tree: &RegionTree, list: &[RegionInfo]) {
        assert!(tree.iter().map(|info| &**info).eq(list), "{tree:?}");
        assert_eq!(tree.len(), list.len());

        for letter in b'a'..b'n' {
            let key = [letter];
            let found = list.iter().find(|info| info.region.range.contains(&key));
            assert_eq!(tree.find(&key).map(|info| &**info), found);

            let previous = found.and_then(|found| {
                list.iter().find(|info| info.region.range.end == found.region.range.start)
            });
            let previous = previous.filter(|info| !info.region.range.end.is_empty());
            assert_eq!(tree.find_previous(&key).map(|info| &**info), previous);

            let range = KeyRange::new(vec![letter], vec![letter + 2]);
            let inside = list.iter().filter(|info| !info.region.range.intersect(&range).is_empty());
            assert!(tree.overlapping(&range).map(|info| &**info).eq(inside));
        }

        for store in (1..4).map(StoreId) {
            let on_store = |peer: &&Peer| peer.store_id == store;
            let has_peer =
                |info: &&RegionInfo| info.region.peers.iter().any(|peer| peer.store_id == store);
            let is_led =
                |info: &&RegionInfo| info.leader.is_some_and(|leader| leader.store_id == store);

            let expected = StoreRegions {
                regions: list.iter().filter(has_peer).count() as u64,
                leaders: list.iter().filter(is_led).count() as u64,
                pending: list.iter().flat_map(|info| &info.pending_peers).filter(on_store).count()
                    as u64,
                region_bytes: list.iter().filter(has_peer).map(|info| info.approximate_size).sum(),
                leader_bytes: list.iter().filter(is_led).map(|info| info.approximate_size).sum(),
            };
            assert_eq!(tree.store_counts(store), expected);
        }
    }
}
