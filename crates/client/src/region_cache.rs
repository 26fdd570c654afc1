//! A cache of region ranges, region leaders and store addresses.
//!
//! Entries may be stale. Stores validate every request, and return a region error if the request
//! was routed incorrectly. Inserting a region evicts the cached regions that it overlaps. The
//! insert is rejected if an overlapping region has a newer epoch. Epoch versions are comparable
//! across overlapping regions, because every split or merge increases the version of the region
//! that covers a key.
//!
//! When a request fails, its cache entry is invalidated but not removed. The next lookup queries
//! the scheduler, and any response replaces the entry. If the scheduler is unavailable, the
//! invalidated entry is used again (`RegionCache::fall_back`). Stores keep serving without the
//! scheduler, so routing must keep working too.
//!
//! Invariant: cached regions never overlap, and each has at least one peer that is eligible for
//! leadership.
//!
//! The cache does no I/O. On a miss, [`RegionCache::locate`] returns the query to send to the
//! scheduler.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use types::{
    Bytes, Code, KeyRange, Peer, PeerRole, Region, RegionError, RegionId, RequestContext, StoreId,
    limits,
};

use crate::{
    Error,
    backoff::{BackoffReason, RetryBudget},
    request::{Route, RouteQuery, RouteReply, Target},
};

/// The result of a region cache lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Located {
    /// A cache hit, with the region and the store to send the request to.
    At(Location),
    /// A cache miss. The caller must send this query to the scheduler and pass the reply to
    /// `RegionCache::on_route`.
    Ask(RouteQuery),
}

/// A region's key range and the target for its requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The store, its address and the request context. The caller must set the API version.
    pub target: Target,
    /// The region's key range, in region keys.
    pub range: KeyRange,
}

/// A cached region and its presumed leader.
#[derive(Debug)]
struct Entry {
    region: Region,
    /// The index in `region.peers` of the peer to send requests to.
    peer: usize,
    /// The number of peers that have failed in a row.
    failed_peers: usize,
    /// The position in the order of insertion.
    sequence: u64,
    is_invalidated: bool,
}

impl Entry {
    fn current(&self) -> &Peer {
        &self.region.peers[self.peer]
    }

    /// Switches to the next peer that can be leader. Returns false if every eligible peer has been
    /// tried. The cached region is then probably stale.
    fn try_next_peer(&mut self) -> bool {
        self.failed_peers += 1;
        let peers = &self.region.peers;
        if self.failed_peers >= peers.iter().filter(|peer| can_be_leader(peer)).count() {
            return false;
        }
        self.advance_peer();
        true
    }

    fn advance_peer(&mut self) {
        let peers = &self.region.peers;
        let next = (1..=peers.len())
            .map(|step| (self.peer + step) % peers.len())
            .find(|&i| can_be_leader(&peers[i]));
        self.peer = next.expect("cached region must have a non-learner peer");
    }
}

/// A cached store address.
#[derive(Debug)]
struct Address {
    address: Arc<str>,
    is_invalidated: bool,
}

fn can_be_leader(peer: &Peer) -> bool {
    peer.role != PeerRole::Learner
}

/// Caches regions by key range and store addresses by store ID.
#[derive(Debug, Default)]
pub struct RegionCache {
    regions: BTreeMap<Bytes, Entry>,
    starts: HashMap<RegionId, Bytes>,
    addresses: HashMap<StoreId, Address>,
    last_sequence: u64,
    /// The budget is kept here, because the cache is the state that all calls of a client share.
    pub(crate) retry_budget: RetryBudget,
}

impl RegionCache {
    /// Creates an empty cache.
    pub fn new() -> RegionCache {
        RegionCache::default()
    }

    /// Returns the number of cached regions.
    pub fn len(&self) -> usize {
        self.regions.len()
    }

    /// Returns whether no regions are cached.
    pub fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    /// Looks up the region that contains the region key `key`.
    pub fn locate(&self, key: &[u8]) -> Located {
        let before =
            self.regions.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        match before {
            Some((_, entry)) if entry.region.range.contains(key) && !entry.is_invalidated => {
                self.location(entry)
            }
            _ => Located::Ask(RouteQuery::RegionOf(Bytes::copy_from_slice(key))),
        }
    }

    /// Looks up the region that contains the keys immediately before the region key `end`. An empty
    /// `end` selects the last region.
    pub(crate) fn locate_before(&self, end: &[u8]) -> Located {
        let bound = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        let before = self.regions.range::<[u8], _>((Bound::Unbounded, bound)).next_back();
        if let Some((_, entry)) = before
            && !entry.is_invalidated
        {
            let range = &entry.region.range;
            if range.end.is_empty() || (!end.is_empty() && end <= &range.end[..]) {
                return self.location(entry);
            }
        }

        if end.is_empty() {
            // This key sorts after every valid key, so it falls in the last region.
            return Located::Ask(RouteQuery::RegionOf(vec![0xff; limits::BOUND_BYTES_MAX].into()));
        }

        // The scheduler can only look up a region by a key that the region contains. The target
        // region contains `end`, unless `end` is the start key of the next region.
        let end = Bytes::copy_from_slice(end);
        Located::Ask(if self.regions.contains_key(&end) {
            RouteQuery::RegionBefore(end)
        } else {
            RouteQuery::RegionOf(end)
        })
    }

    fn location(&self, entry: &Entry) -> Located {
        let region = &entry.region;
        let peer = entry.current();
        let cached = self.addresses.get(&peer.store_id).filter(|cached| !cached.is_invalidated);
        let Some(Address { address, .. }) = cached else {
            return Located::Ask(RouteQuery::Store(peer.store_id));
        };

        Located::At(Location {
            target: Target {
                store: peer.store_id,
                address: Arc::clone(address),
                context: RequestContext {
                    region_id: region.id,
                    epoch: Some(region.epoch),
                    peer_id: peer.id,
                    store_id: peer.store_id,
                    ..RequestContext::default()
                },
            },
            range: region.range.clone(),
        })
    }

    /// Returns whether the cache has an address for `store`, even an invalidated one.
    #[cfg(feature = "driver")]
    pub(crate) fn has_address(&self, store: StoreId) -> bool {
        self.addresses.contains_key(&store)
    }

    /// Updates the cache with the scheduler's reply to `query`.
    ///
    /// # Errors
    /// Returns the scheduler's error, or [`Error::Scheduler`] if the route is missing or stale. If
    /// the reply is a retryable error, the cache falls back to its invalidated entry.
    pub(crate) fn on_route(
        &mut self,
        query: Option<&RouteQuery>,
        reply: RouteReply,
    ) -> Result<(), Error> {
        let route = match reply {
            Ok(route) => route,
            Err(mut error) => {
                // The query is the client's own, so the user has no request to correct. This is
                // also the code of any error of PD that has no type.
                if let Error::Scheduler { code: code @ Code::InvalidRequest, .. } = &mut error {
                    *code = Code::SchedulerUnreachable;
                }
                if let Some(query) = query
                    && error.is_retryable()
                {
                    self.fall_back(query);
                }
                return Err(error);
            }
        };

        // Build the error first, because `update` consumes the route.
        let (code, message) = match &route {
            Route::NoRegion => (Code::RegionNotFound, "no region found for the key".to_owned()),
            Route::NoStore(store) => (Code::StoreUnreachable, format!("store {store} not found")),
            // If the update is rejected, the scheduler's copy of the region is older than the
            // cached copy that a store reported.
            Route::Region { region, .. } => {
                (Code::EpochNotMatch, format!("region {} has a stale epoch", region.id))
            }
            Route::Store { store, .. } => {
                (Code::StoreUnreachable, format!("store {store} has no address"))
            }
        };
        if self.update(route) { Ok(()) } else { Err(Error::Scheduler { code, message }) }
    }

    /// Updates the cache with a route from the scheduler. Returns false if the region or store was
    /// not found, or if [`RegionCache::insert`] rejects the region.
    pub fn update(&mut self, route: Route) -> bool {
        match route {
            Route::Region { region, leader } => self.insert(region, leader),
            Route::Store { store, address } => {
                self.addresses
                    .insert(store, Address { address: address.into(), is_invalidated: false });
                true
            }
            Route::NoRegion => false,
            Route::NoStore(store) => {
                // The store was removed, so the regions that it led must have other leaders or
                // newer epochs by now.
                self.addresses.remove(&store);
                let affected: Vec<RegionId> = self
                    .regions
                    .values()
                    .filter(|entry| entry.current().store_id == store)
                    .map(|entry| entry.region.id)
                    .collect();
                for region in affected {
                    self.switch_peer_from(region, store);
                }
                false
            }
        }
    }

    /// Falls back to cached data when the scheduler cannot serve `query`. The invalidated entry is
    /// used again until the next failure. If the query is for a store with no cached address, the
    /// regions that are routed to that store switch to their next peer.
    pub(crate) fn fall_back(&mut self, query: &RouteQuery) {
        let before = match query {
            RouteQuery::Store(store) => {
                if let Some(cached) = self.addresses.get_mut(store) {
                    cached.is_invalidated = false;
                } else {
                    for entry in self.regions.values_mut() {
                        if entry.current().store_id == *store {
                            entry.advance_peer();
                        }
                    }
                }
                return;
            }
            RouteQuery::RegionOf(key) => Bound::Included(&key[..]),
            RouteQuery::RegionBefore(key) => Bound::Excluded(&key[..]),
        };

        let entry = self.regions.range_mut::<[u8], _>((Bound::Unbounded, before)).next_back();
        if let Some((_, entry)) = entry {
            entry.is_invalidated = false;
            entry.failed_peers = 0;
        }
    }

    /// Inserts a region and evicts the cached regions that it overlaps. Returns false if the region
    /// overlaps a valid entry with a newer epoch, or if the region has no peer that can be leader.
    pub fn insert(&mut self, region: Region, leader: Option<StoreId>) -> bool {
        let Some(first) = region.peers.iter().position(can_be_leader) else { return false };
        let cached = self.starts.get(&region.id).and_then(|start| self.regions.get(start));
        let cached = cached.filter(|cached| !cached.is_invalidated);
        let is_stale = |cached: &Entry| {
            let cached = cached.region.epoch;
            let new = region.epoch;
            new.conf_ver < cached.conf_ver || new.version < cached.version
        };
        if cached.is_some_and(is_stale) {
            return false;
        }
        let overlapping = self.overlapping(&region.range);
        let is_newer = |cached: &Entry| {
            !cached.is_invalidated && region.epoch.version < cached.region.epoch.version
        };
        if overlapping.iter().any(|start| is_newer(&self.regions[start])) {
            return false;
        }

        let leader =
            leader.and_then(|leader| region.peers.iter().position(|peer| peer.store_id == leader));
        // If no leader is given and the peers are unchanged, keep the previously cached leader.
        let cached_leader = || {
            cached.filter(|cached| cached.region.peers == region.peers).map(|cached| cached.peer)
        };
        let peer = leader.or_else(cached_leader).unwrap_or(first);

        if let Some(start) = self.starts.remove(&region.id) {
            self.regions.remove(&start);
        }
        for start in overlapping {
            if let Some(old) = self.regions.remove(&start) {
                self.starts.remove(&old.region.id);
            }
        }
        if self.regions.len() >= limits::CLIENT_REGIONS_MAX {
            self.evict_oldest();
        }
        self.last_sequence += 1;
        self.starts.insert(region.id, region.range.start.clone());
        self.regions.insert(
            region.range.start.clone(),
            Entry {
                region,
                peer,
                failed_peers: 0,
                sequence: self.last_sequence,
                is_invalidated: false,
            },
        );
        true
    }

    /// Evicts the quarter of the regions that were inserted first, so that a walk over many regions
    /// keeps the page that it has just loaded.
    fn evict_oldest(&mut self) {
        let mut sequences: Vec<u64> = self.regions.values().map(|entry| entry.sequence).collect();
        let first_kept = *sequences.select_nth_unstable(self.regions.len() / 4).1;
        self.regions.retain(|_, entry| {
            if entry.sequence < first_kept {
                self.starts.remove(&entry.region.id);
            }
            entry.sequence >= first_kept
        });
    }

    /// Returns the start keys of the cached regions that overlap `range`.
    fn overlapping(&self, range: &KeyRange) -> Vec<Bytes> {
        let upper_bound =
            if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        self.regions
            .range::<[u8], _>((Bound::Unbounded, upper_bound))
            .rev()
            .take_while(|(_, entry)| {
                entry.region.range.end.is_empty() || range.start < entry.region.range.end
            })
            .map(|(start, _)| start.clone())
            .collect()
    }

    /// Updates the cache after a request to `target` failed with a region error. Returns the
    /// backoff reason and the minimum delay before retrying, or `None` if neither rerouting nor
    /// waiting can fix the error.
    pub fn on_region_error(
        &mut self,
        target: &Target,
        error: &RegionError,
    ) -> Option<(BackoffReason, Duration)> {
        let region = target.context.region_id;
        let store = target.store;
        let reason = match error {
            RegionError::NotLeader { leader, .. } => {
                self.on_not_leader(region, store, leader.as_ref())
            }
            RegionError::EpochNotMatch { regions } => {
                self.on_epoch_not_match(region, store, regions);
                BackoffReason::Route
            }
            RegionError::RegionNotFound { .. } | RegionError::KeyNotInRegion { .. } => {
                // If the scheduler is unavailable, the fallback tries another replica.
                self.switch_peer_from(region, store);
                self.invalidate_region(region);
                BackoffReason::Route
            }
            RegionError::StoreNotMatch { .. } => {
                self.invalidate_store(store);
                self.invalidate_region(region);
                BackoffReason::Route
            }
            RegionError::ServerIsBusy { retry_after, .. } => {
                return Some((BackoffReason::Busy, *retry_after));
            }
            RegionError::DataIsNotReady { .. } => BackoffReason::Busy,
            RegionError::Undetermined { .. }
            | RegionError::RaftEntryTooLarge { .. }
            | RegionError::Invalid { .. }
            | RegionError::DiskFull { .. } => return None,
        };
        Some((reason, Duration::ZERO))
    }

    /// Handles a `NotLeader` error from `store`, with an optional leader hint. Returns the backoff
    /// reason.
    pub(crate) fn on_not_leader(
        &mut self,
        region: RegionId,
        store: StoreId,
        leader: Option<&Peer>,
    ) -> BackoffReason {
        let Some(entry) = self.entry_mut(region) else { return BackoffReason::Route };
        if entry.current().store_id != store {
            return BackoffReason::Route; // another request has already updated the entry
        }

        let Some(leader) = leader else {
            entry.is_invalidated = !entry.try_next_peer();
            return BackoffReason::NoLeader;
        };

        let is_leader = |peer: &Peer| peer.id == leader.id && peer.store_id == leader.store_id;
        match entry.region.peers.iter().position(is_leader) {
            Some(peer) => {
                entry.peer = peer;
                entry.failed_peers = 0;
            }
            // The leader is not among the cached peers, so there has been a conf change.
            None => entry.is_invalidated = true,
        }
        BackoffReason::Route
    }

    /// Handles an `EpochNotMatch` error from `store` by caching the `current` regions from the
    /// error. Invalidates `region` if none of the `current` regions can be cached.
    pub(crate) fn on_epoch_not_match(
        &mut self,
        region: RegionId,
        store: StoreId,
        current: &[Region],
    ) {
        let mut updated = false;
        for new in current {
            // Assume that the store that reported the new epoch is the leader.
            let leader = new.peer_on(store).map(|peer| peer.store_id);
            updated |= self.insert(new.clone(), leader);
        }
        if !updated {
            self.invalidate_region(region);
        }
    }

    /// Handles a transport failure of a request for `region` on `store`: the request was not sent
    /// or received no response. Invalidates the store's address and switches to the region's next
    /// peer.
    pub fn on_store_failure(&mut self, region: RegionId, store: StoreId) {
        // The store may have moved to another address.
        self.invalidate_store(store);
        self.switch_peer_from(region, store);
    }

    /// Handles a response from a store of another cluster, which has taken over the address of
    /// `target`. Returns a retryable error. If the whole cluster was replaced, the next lookup fails.
    pub(crate) fn on_foreign_store(&mut self, target: &Target, reason: String) -> Error {
        self.on_store_failure(target.context.region_id, target.store);
        Error::StoreUnreachable { store: target.store, address: target.address.to_string(), reason }
    }

    fn switch_peer_from(&mut self, region: RegionId, store: StoreId) {
        let Some(entry) = self.entry_mut(region) else { return };
        if entry.current().store_id == store {
            entry.is_invalidated = !entry.try_next_peer();
        }
    }

    /// Resets the failure count of `region` after `store` has served a retried request.
    pub fn confirm(&mut self, region: RegionId, store: StoreId) {
        let Some(entry) = self.entry_mut(region) else { return };
        if entry.current().store_id == store {
            entry.failed_peers = 0;
        }
    }

    /// Invalidates a store's cached address, so that the next lookup queries the scheduler.
    pub(crate) fn invalidate_store(&mut self, store: StoreId) {
        if let Some(cached) = self.addresses.get_mut(&store) {
            cached.is_invalidated = true;
        }
    }

    /// Invalidates a cached region, so that the next lookup queries the scheduler.
    pub(crate) fn invalidate_region(&mut self, region: RegionId) {
        if let Some(entry) = self.entry_mut(region) {
            entry.is_invalidated = true;
        }
    }

    fn entry_mut(&mut self, region: RegionId) -> Option<&mut Entry> {
        self.regions.get_mut(self.starts.get(&region)?)
    }
}

#[cfg(test)]
mod tests;
