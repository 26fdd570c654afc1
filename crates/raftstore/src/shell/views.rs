//! The published views of a store's peers, readable from any thread.
//!
//! A local read takes a [`ReadStamp`], then an engine snapshot, and then calls [`Views::check`] to
//! see whether the snapshot may be used. Each view gets a stamp when it is published. A view that
//! was published after the read stamp was taken cannot validate the snapshot, because the snapshot
//! may lack the entry that enabled the view's lease.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    ops::Bound::{Included, Unbounded},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use runtime::Clock;
use rustc_hash::FxHashMap;
use types::{
    Bytes, KeyRange, PeerId, Region, RegionId, StoreId, TimeStamp,
    changes::LogEnd,
    marks::{mutant, sometimes},
    sync::{Mutex, RwLock},
};

use super::{
    listeners::{Listeners, Topic},
    traffic::{LazyCounters, StoreCounters},
};
use crate::{
    Lease, PeerView, Supporters, admin::split::split_successors, store::PROMISE_TICKS_MAX,
};

/// The number of recent ticks whose start times are kept. It must exceed the lease duration in
/// ticks.
const TICKS: usize = (PROMISE_TICKS_MAX as usize).next_power_of_two();

/// The number of removed regions whose key ranges are remembered. It covers the merges that can
/// complete between a client's last request and the start of a scheduler outage.
const REMOVED_MAX: usize = 1024;

/// The maximum number of regions that [`Views::successors`] returns, which bounds the error's size.
const SUCCESSORS_MAX: usize = 64;

/// The expiry time of a lease that lasts until its view is replaced.
const UNLIMITED: u64 = u64::MAX;

/// The expiry time of a lease that lasts as long as the pledges of its supporters.
const PLEDGED: u64 = 1;

/// The views of all initialized peers on a store. Only the poll thread updates them.
pub struct Views {
    pub(super) clock: Arc<dyn Clock>,
    /// The lease duration, measured from the start of the tick in [`Lease::Since`].
    lease_ticks: AtomicU32,
    /// The least time on `clock` that a tick of another store takes.
    tick_min: Duration,
    stamp: AtomicU64,
    slots: RwLock<Slots>,
    /// The expiry time of each store's pledges.
    pledges: ArcSwap<FxHashMap<StoreId, u64>>,
    pub(super) traffic: StoreCounters,
    pub(super) listeners: Listeners,
    /// The store's health as of its last tick.
    pub(super) health: RwLock<crate::StoreHealth>,
}

#[derive(Debug, Default)]
struct Slots {
    /// Each region's view, and its traffic counters, which outlive the view.
    by_id: FxHashMap<RegionId, (ArcSwap<ViewEntry>, LazyCounters)>,
    /// The region IDs, indexed by start key.
    by_start: BTreeMap<Bytes, RegionId>,
    /// The last states of the most recently removed regions, oldest first.
    removed: VecDeque<Arc<Region>>,
}

/// A published view, with the fields that are updated in place.
#[derive(Debug)]
struct ViewEntry {
    view: PeerView,
    /// The stamp of the first view since the peer was last created.
    first_stamp: u64,
    /// The stamp at which the view was published or its lease began. The view is valid only for
    /// snapshots taken later.
    stamp: AtomicU64,
    /// The lease expiry in nanoseconds on the monotonic clock, or 0 if there is no lease.
    expires_at: AtomicU64,
    /// Set while `expires_at` is [`PLEDGED`].
    supporters: Mutex<Option<Supporters>>,
    /// The peer's resolved timestamp. It is stored only after the entries that it covers are
    /// applied.
    resolved_ts: AtomicU64,
    /// The applied index, or zero if the peer has applied nothing since it was created.
    applied_index: AtomicU64,
}

/// Identifies one incarnation of a region's data on this store. A stale read fetches this value
/// before and after taking its engine snapshot. If the two values are equal, the engine snapshot
/// contains no partially replaced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    peer_id: PeerId,
    /// A failed installation recreates the peer with the same ID, and resets `installs`.
    first_stamp: u64,
    installs: u32,
    /// The epoch version. A resolved timestamp from before a merge does not cover the new keys.
    version: u64,
}

/// A logical timestamp that a reader takes just before its engine snapshot.
#[derive(Clone, Copy, Debug)]
pub struct ReadStamp(u64);

impl Views {
    /// Creates an empty set of views. `tick_min` is the duration of a tick, less the margin for
    /// clock drift.
    pub fn new(clock: Arc<dyn Clock>, tick_min: Duration) -> Views {
        Views {
            clock,
            lease_ticks: AtomicU32::new(0),
            tick_min,
            stamp: AtomicU64::new(0),
            slots: RwLock::default(),
            pledges: ArcSwap::default(),
            traffic: StoreCounters::default(),
            listeners: Listeners::default(),
            health: RwLock::default(),
        }
    }

    /// Returns the current read stamp. Call this before taking the engine snapshot.
    pub fn read_stamp(&self) -> ReadStamp {
        ReadStamp(self.stamp.load(Ordering::Acquire))
    }

    /// Returns the view of a region, if this store has an initialized peer of it.
    pub fn find(&self, region: RegionId) -> Option<PeerView> {
        self.inspect(region, PeerView::clone)
    }

    /// Like [`Views::find`], but does not copy the view. `inspect` must not use these views.
    pub fn inspect<T>(&self, region: RegionId, inspect: impl FnOnce(&PeerView) -> T) -> Option<T> {
        self.with(region, |entry| inspect(&entry.view))
    }

    /// Returns the view of the region that contains `key`, if it is on this store.
    pub fn at(&self, key: &[u8]) -> Option<PeerView> {
        let slots = self.slots.read();
        let (_, id) = slots.by_start.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        let view = slots.find(*id)?.view.clone();
        view.region.range.contains(key).then_some(view)
    }

    /// Returns the first view in key order whose region overlaps `range`.
    pub fn first_in(&self, range: &KeyRange) -> Option<PeerView> {
        self.slots.read().overlapping(range).next().map(|entry| entry.view.clone())
    }

    /// Returns all views in key order.
    pub fn all(&self) -> Vec<PeerView> {
        let slots = self.slots.read();
        slots
            .by_start
            .values()
            .filter_map(|id| slots.find(*id))
            .map(|entry| entry.view.clone())
            .collect()
    }

    /// Returns the regions that `region` has split into since epoch version `version`. The result
    /// is the region itself and one right-hand neighbour per split. It ends early if a neighbour is
    /// not on this store.
    pub fn regions_since(&self, region: &Arc<Region>, version: u64) -> Vec<Region> {
        let slots = self.slots.read();
        split_successors(region, version, |start| {
            Some(Region::clone(&slots.find(*slots.by_start.get(start)?)?.view.region))
        })
    }

    /// Returns the local regions that have taken over the keys of a recently removed region, in key
    /// order. The result is empty if the region has only moved to other stores.
    pub fn successors(&self, removed: RegionId) -> Vec<Region> {
        let slots = self.slots.read();
        let Some(old) = slots.removed.iter().rfind(|region| region.id == removed) else {
            return Vec::new();
        };

        let before = slots.by_start.range::<Bytes, _>(..&old.range.start).next_back();
        let within = slots.by_start.range::<Bytes, _>(&old.range.start..);
        let within = within.take_while(|(start, _)| old.range.contains(start));
        let candidates = before.into_iter().chain(within).take(SUCCESSORS_MAX);
        candidates
            .filter_map(|(_, id)| Some(Region::clone(&slots.find(*id)?.view.region)))
            .filter(|new| old.epoch.version < new.epoch.version)
            .filter(|new| new.range.overlaps(&old.range))
            .collect()
    }

    /// Calls `inspect` with a region's view and a flag. The flag is true if the lease allows
    /// reading from an engine snapshot taken after `read_stamp`. Returns `None` if the region has
    /// no view.
    pub fn check<T>(
        &self,
        region: RegionId,
        read_stamp: ReadStamp,
        inspect: impl FnOnce(&PeerView, bool) -> T,
    ) -> Option<T> {
        self.with(region, |entry| {
            inspect(&entry.view, self.has_lease(entry) && entry.is_older(read_stamp))
        })
    }

    fn has_lease(&self, entry: &ViewEntry) -> bool {
        match entry.expires_at.load(Ordering::Acquire) {
            0 => false,
            UNLIMITED => true,
            _ if mutant!("lease_used_after_expiry") => true,
            PLEDGED => {
                // Load the times first. A later time may not cover the supporters of this moment.
                let pledges = self.pledges.load();
                let Some(supporters) = *entry.supporters.lock() else { return false };
                sometimes!("store: read checks a pledged lease");

                let now = nanos(self.clock.monotonic());
                let is_renewed = |store| pledges.get(&store).is_some_and(|end| now < *end);
                supporters.has_quorum(&entry.view.region, is_renewed)
            }
            expires_at => nanos(self.clock.monotonic()) < expires_at,
        }
    }

    /// Returns the term in which the region's peer is the leader, provided that the peer had
    /// applied an entry of that term before `read_stamp` was taken. An engine snapshot taken after
    /// the stamp then contains all entries of earlier terms.
    pub fn leader_term(&self, region: RegionId, read_stamp: ReadStamp) -> Option<u64> {
        let extract =
            |entry: &ViewEntry| entry.view.leader_term.filter(|_| entry.is_older(read_stamp));
        self.with(region, extract).flatten()
    }

    /// Returns the incarnation of a region's data and its resolved timestamp. Returns `None` if the
    /// region is not on this store or is installing a snapshot.
    pub fn replica(&self, region: RegionId) -> Option<(Replica, TimeStamp)> {
        let extract = |entry: &ViewEntry| {
            let PeerView { peer_id, installs, ref region, .. } = entry.view;
            let replica = Replica {
                peer_id,
                first_stamp: entry.first_stamp,
                installs: installs?,
                version: region.epoch.version,
            };
            Some((replica, TimeStamp(entry.resolved_ts.load(Ordering::Acquire))))
        };
        self.with(region, extract).flatten()
    }

    /// Returns the minimum resolved timestamp of the regions that overlap `range`. Regions without
    /// a resolved timestamp are ignored, and the result is zero if no region has one.
    pub fn resolved_ts(&self, range: &KeyRange) -> TimeStamp {
        let slots = self.slots.read();
        let resolved = |entry: &ViewEntry| {
            Some(entry.resolved_ts.load(Ordering::Acquire)).filter(|ts| *ts != 0)
        };
        let min = if *range == KeyRange::all() {
            slots.by_id.values().filter_map(|(slot, _)| resolved(&slot.load())).min()
        } else {
            slots.overlapping(range).filter_map(|entry| resolved(&entry)).min()
        };
        TimeStamp(min.unwrap_or(0))
    }

    /// Returns the last applied entry and the resolved timestamp of a region that this store leads,
    /// if `is_wanted` accepts its range. No later entry has a commit at or below the timestamp.
    pub fn log_end(
        &self,
        region_id: RegionId,
        is_wanted: impl FnOnce(&KeyRange) -> bool,
    ) -> Option<(LogEnd, TimeStamp)> {
        let extract = |entry: &ViewEntry| {
            let region = &entry.view.region;
            let term = entry.view.leader_term.filter(|_| is_wanted(&region.range))?;
            // The poll thread stores these two values in the opposite order.
            let resolved_ts = TimeStamp(entry.resolved_ts.load(Ordering::Acquire));
            let index = entry.applied_index.load(Ordering::SeqCst);
            Some((LogEnd { region_id, version: region.epoch.version, term, index }, resolved_ts))
        };
        self.with(region_id, extract).flatten()
    }

    /// Publishes a region's applied index. The driver must call this before it passes the result to
    /// the store, which then responds to the writes and advances the resolved timestamp.
    pub fn on_applied(&self, region: RegionId, index: u64) {
        self.with(region, |entry| entry.applied_index.store(index, Ordering::SeqCst));
        self.listeners.notify(Topic::Region(region));
    }

    /// Updates the resolved timestamps of the given regions.
    pub fn resolve(&self, regions: &[(RegionId, TimeStamp)]) {
        let slots = self.slots.read();
        for (region, ts) in regions {
            if let Some(entry) = slots.find(*region) {
                entry.resolved_ts.store(ts.0, Ordering::Release);
            }
        }
    }

    fn with<T>(&self, region: RegionId, inspect: impl FnOnce(&ViewEntry) -> T) -> Option<T> {
        self.slots.read().by_id.get(&region).map(|(slot, _)| inspect(&slot.load()))
    }

    pub(super) fn with_counters<T>(
        &self,
        region: RegionId,
        inspect: impl FnOnce(&LazyCounters) -> T,
    ) -> Option<T> {
        self.slots.read().by_id.get(&region).map(|(_, counters)| inspect(counters))
    }

    /// Publishes a view. `ticks` provides the start times for computing the lease expiry. Returns
    /// whether the peer has lost the leadership.
    pub fn put(&self, view: PeerView, ticks: &TickTimes) -> bool {
        let expires_at = AtomicU64::new(self.expires_at(view.lease, ticks));
        let supporters = Mutex::new(view.lease.supporters());
        let region = Arc::clone(&view.region);
        let stamp = self.next_stamp();
        let kept = |old: &ViewEntry| (old.first_stamp, old.applied_index.load(Ordering::Relaxed));
        let (first_stamp, applied_index) = self.with(region.id, kept).unwrap_or((stamp, 0));
        let applied_index = AtomicU64::new(applied_index);
        let stamp = AtomicU64::new(stamp);
        let resolved_ts = AtomicU64::new(view.resolved_ts.0);
        let entry = Arc::new(ViewEntry {
            view,
            first_stamp,
            stamp,
            expires_at,
            supporters,
            resolved_ts,
            applied_index,
        });

        // Replacing the view of a known region needs only the read lock.
        let mut old_start = None;
        let mut was_leader = false;
        if let Some((slot, _)) = self.slots.read().by_id.get(&region.id) {
            let previous = slot.load();
            // Revoke the old view's lease. A reader may still hold the old view, but it checks the
            // lease after taking its engine snapshot.
            previous.revoke_lease();
            old_start = Some(previous.view.region.range.start.clone());
            was_leader = previous.view.is_leader();
            slot.store(Arc::clone(&entry));
        }

        // Take the write lock only if the indexes must change.
        if old_start.as_ref() != Some(&region.range.start) {
            let mut slots = self.slots.write();
            if let Some(start) = old_start
                && slots.by_start.get(&start) == Some(&region.id)
            {
                slots.by_start.remove(&start);
            }
            slots.by_start.insert(region.range.start.clone(), region.id);
            let new_slot = || (ArcSwap::new(Arc::clone(&entry)), LazyCounters::new());
            slots.by_id.entry(region.id).or_insert_with(new_slot);
        }

        self.listeners.notify(Topic::Region(region.id));
        was_leader && !entry.view.is_leader()
    }

    /// Updates a region's lease. If the region had no lease, the new lease is valid only for engine
    /// snapshots taken from now on.
    pub fn renew(&self, region: RegionId, lease: Lease, ticks: &TickTimes) {
        let expires_at = self.expires_at(lease, ticks);
        self.with(region, |entry| {
            // Store the stamp first, so that a reader that sees the new lease also sees its stamp.
            if expires_at != 0 && entry.expires_at.load(Ordering::Acquire) == 0 {
                entry.stamp.store(self.next_stamp(), Ordering::Release);
            }
            *entry.supporters.lock() = lease.supporters();
            entry.expires_at.store(expires_at, Ordering::Release);
        });
    }

    /// Sets the duration of later leases. Published leases keep their expiry, because the promises
    /// behind them still hold.
    pub fn set_lease_ticks(&self, ticks: u32) {
        self.lease_ticks.store(ticks, Ordering::Relaxed);
    }

    /// Extends the pledges of each store, so that they run from the given tick.
    pub fn renew_pledges(&self, renewed: &[(StoreId, u64)], ticks: &TickTimes) {
        let mut pledges = FxHashMap::clone(&self.pledges.load());
        for &(store, tick) in renewed {
            pledges.insert(store, self.expires_at(Lease::Since(tick), ticks));
        }
        self.pledges.store(Arc::new(pledges));
    }

    /// Allocates a new stamp. A reader that observes the new stamp also sees all previously applied
    /// entries in its engine snapshot.
    fn next_stamp(&self) -> u64 {
        self.stamp.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Removes a region's view, and revokes its lease in case a reader still holds the view.
    pub fn remove(&self, region: RegionId) {
        let mut slots = self.slots.write();
        if let Some((slot, _)) = slots.by_id.remove(&region) {
            let entry = slot.load();
            entry.revoke_lease();
            let start = &entry.view.region.range.start;
            if slots.by_start.get(start) == Some(&region) {
                slots.by_start.remove(start);
            }
            if slots.removed.len() == REMOVED_MAX {
                slots.removed.pop_front();
            }
            slots.removed.push_back(Arc::clone(&entry.view.region));
        }
        drop(slots);
        self.listeners.notify(Topic::Region(region));
    }

    fn expires_at(&self, lease: Lease, ticks: &TickTimes) -> u64 {
        match lease {
            Lease::None => 0,
            Lease::SoleVoter => UNLIMITED,
            Lease::Pledged(_) => PLEDGED,
            Lease::Since(tick) => {
                let duration = self.tick_min * self.lease_ticks.load(Ordering::Relaxed);
                ticks.started_at(tick).map_or(0, |started_at| nanos(started_at + duration))
            }
        }
    }
}

impl ViewEntry {
    fn revoke_lease(&self) {
        self.expires_at.store(0, Ordering::Release);
        *self.supporters.lock() = None;
    }

    fn is_older(&self, read_stamp: ReadStamp) -> bool {
        self.stamp.load(Ordering::Acquire) <= read_stamp.0
    }
}

impl Slots {
    /// Returns the views whose regions overlap `range`, in key order.
    fn overlapping(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = arc_swap::Guard<Arc<ViewEntry>>> {
        let previous = self.by_start.range::<Bytes, _>(..&range.start).next_back();
        let following = self.by_start.range::<Bytes, _>(&range.start..);
        let inside = following.take_while(|(start, _)| range.contains(start));
        let entries = previous.into_iter().chain(inside).filter_map(|(_, id)| self.find(*id));
        entries.filter(|entry| entry.view.region.range.overlaps(range))
    }

    fn find(&self, region: RegionId) -> Option<arc_swap::Guard<Arc<ViewEntry>>> {
        self.by_id.get(&region).map(|(slot, _)| slot.load())
    }
}

impl fmt::Debug for Views {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Views").field("lease_ticks", &self.lease_ticks).finish_non_exhaustive()
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(UNLIMITED - 1)
}

/// A ring buffer with the start times of the most recent ticks.
#[derive(Debug)]
pub struct TickTimes {
    last: u64,
    times: [Duration; TICKS],
}

impl TickTimes {
    /// Creates the buffer, with tick 0 starting at `now`.
    pub fn new(now: Duration) -> TickTimes {
        TickTimes { last: 0, times: [now; TICKS] }
    }

    /// Records that the next tick starts at `now`.
    pub fn record_tick(&mut self, now: Duration) {
        self.last += 1;
        self.times[self.last as usize % TICKS] = now;
    }

    fn started_at(&self, tick: u64) -> Option<Duration> {
        let is_known = tick <= self.last && self.last < tick + TICKS as u64;
        is_known.then(|| self.times[tick as usize % TICKS])
    }
}
