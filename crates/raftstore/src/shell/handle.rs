//! The thread-safe handle through which callers submit requests to a store.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use types::{
    Histogram, KeyRange, PeerId, Region, RegionEpoch, RegionId, StoreId, TimeStamp, sync::Mutex,
};

use super::{
    Inbox as InboxTrait, OfferReply, Views, Waiter,
    inbox::{Inbox, InboxItem},
    log::LogSyncs,
    waiters::PendingRequest,
};
use crate::{
    SplitConfig,
    message::StoreMessage,
    snapshot::Descriptor,
    store::{Input, RequestKind},
};

/// A handle to a running store. Clones refer to the same store, and no method blocks.
pub struct StoreHandle<A, W> {
    pub(super) inbox: Arc<Inbox<A, W>>,
    pub(super) views: Arc<Views>,
    pub(super) syncs: Arc<Mutex<LogSyncs>>,
    pub(super) applies: Arc<Mutex<Histogram<24>>>,
    pub(super) busy_percent: Arc<AtomicU64>,
}

impl<A, W> Clone for StoreHandle<A, W> {
    fn clone(&self) -> StoreHandle<A, W> {
        StoreHandle {
            inbox: Arc::clone(&self.inbox),
            views: Arc::clone(&self.views),
            syncs: Arc::clone(&self.syncs),
            applies: Arc::clone(&self.applies),
            busy_percent: Arc::clone(&self.busy_percent),
        }
    }
}

impl<A, W> fmt::Debug for StoreHandle<A, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreHandle").field("views", &self.views).finish_non_exhaustive()
    }
}

impl<A: Send + 'static, W: Waiter<A>> StoreHandle<A, W> {
    /// Submits a ReadIndex request. If `replica_read` is set, a follower may serve the read.
    pub fn read(&self, (region_id, epoch): (RegionId, RegionEpoch), replica_read: bool, waiter: W) {
        self.request(region_id, epoch, RequestKind::Read { replica_read }, waiter);
    }

    /// Submits a ReadIndex request for a transaction that reads at `ts`. Any replica may serve the
    /// read.
    pub fn read_at(&self, (region_id, epoch): (RegionId, RegionEpoch), ts: TimeStamp, waiter: W) {
        self.request(region_id, epoch, RequestKind::ReadAt { ts }, waiter);
    }

    /// Submits a request. The result is delivered to `waiter`.
    pub fn request(&self, region_id: RegionId, epoch: RegionEpoch, kind: RequestKind, waiter: W) {
        self.enqueue(PendingRequest { region_id, epoch, kind, waiter: Some(waiter) });
    }

    /// Submits a scheduler command and discards the result. The scheduler repeats commands that
    /// have not taken effect.
    pub fn admin(&self, region_id: RegionId, epoch: RegionEpoch, kind: RequestKind) {
        self.enqueue(PendingRequest { region_id, epoch, kind, waiter: None });
    }

    /// Triggers a region heartbeat from every leader on this store.
    pub fn report_all(&self) {
        self.inbox.push_unbounded(InboxItem::Input(Input::ReportAll));
    }

    /// Triggers a new measurement of the regions that overlap `range`, after the caller has deleted
    /// the range directly from the engine.
    pub fn range_destroyed(&self, range: KeyRange) {
        self.inbox.push_unbounded(InboxItem::Input(Input::RangeDestroyed(range)));
    }

    /// Renews the hold on the newest Raft entries. See [`Input::HoldLog`].
    pub fn hold_log(&self) {
        self.inbox.push_unbounded(InboxItem::Input(Input::HoldLog));
    }

    /// Starts transferring all leaders away before a shutdown, while the store keeps serving
    /// requests. Stores in `stopping` are not used as targets. The store calls
    /// [`Events::leaders_drained`](super::Events::leaders_drained) when the drain is complete.
    pub fn drain_leaders(&self, stopping: Vec<StoreId>) {
        self.inbox.push_unbounded(InboxItem::Input(Input::DrainLeaders { stopping }));
    }

    /// Sets whether the store leaves leadership to other stores. See [`Input::AvoidLeaders`].
    pub fn avoid_leaders(&self, avoid: bool) {
        self.inbox.push_unbounded(InboxItem::Input(Input::AvoidLeaders(avoid)));
    }

    /// See [`Input::EvictionOff`].
    pub fn set_eviction_off(&self, is_off: bool) {
        self.inbox.push_unbounded(InboxItem::Input(Input::EvictionOff(is_off)));
    }

    /// See [`Input::FsyncLatency`].
    pub fn set_fsync_latency(&self, latency: Duration) {
        self.inbox.push_unbounded(InboxItem::Input(Input::FsyncLatency(latency)));
    }

    /// See [`Input::LightClients`].
    pub fn announce_light_clients(&self, has_any: bool) {
        self.inbox.push_unbounded(InboxItem::Input(Input::LightClients(has_any)));
    }

    /// See [`Input::Idle`].
    pub fn set_idle(&self, is_idle: bool) {
        self.inbox.push_unbounded(InboxItem::Input(Input::Idle(is_idle)));
    }

    /// See [`Input::GcDebt`].
    pub fn set_gc_debt(&self, percent: u64) {
        self.inbox.push_unbounded(InboxItem::Input(Input::GcDebt(percent)));
    }

    /// See [`Input::ThrottleScans`].
    pub fn throttle_scans(&self, is_throttled: bool) {
        self.inbox.push_unbounded(InboxItem::Input(Input::ThrottleScans(is_throttled)));
    }

    /// Replaces the settings of automatic splits. Existing regions are split to fit lower limits.
    pub fn configure_splits(&self, splits: SplitConfig) {
        self.inbox.push_unbounded(InboxItem::Input(Input::ConfigureSplits(splits)));
    }

    /// Returns the store's health as of its last tick.
    pub fn health(&self) -> crate::StoreHealth {
        self.views.health.read().clone()
    }

    /// Delivers the scheduler's response to [`Events::fetch_region`](super::Events::fetch_region).
    pub fn region_fetched(&self, region: Region) {
        self.inbox.push_unbounded(InboxItem::Input(Input::RegionFetched(region)));
    }

    /// Delivers the scheduler's response to [`Events::allocate_id`](super::Events::allocate_id).
    pub fn id_allocated(&self, id: u64) {
        self.inbox.push_unbounded(InboxItem::Input(Input::IdAllocated(id)));
    }

    /// Delivers the result of [`Events::scan_locks`](super::Events::scan_locks). See
    /// [`Input::LocksScanned`] for the arguments.
    pub fn locks_scanned(&self, since: u64, ts: TimeStamp, locked: Vec<(KeyRange, TimeStamp)>) {
        self.inbox.push_unbounded(InboxItem::Input(Input::LocksScanned { since, ts, locked }));
    }

    /// Returns the published views of this store's peers.
    pub fn views(&self) -> &Arc<Views> {
        &self.views
    }

    /// Returns the Raft log fsync statistics.
    pub fn log_syncs(&self) -> LogSyncs {
        self.syncs.lock().clone()
    }

    /// Returns for how long the current fsync or maintenance step of the Raft log has been running,
    /// or zero if there is none.
    pub fn log_sync_age(&self) -> Duration {
        let started_at = self.syncs.lock().started_at;
        started_at
            .map_or(Duration::ZERO, |start| self.views.clock.monotonic().saturating_sub(start))
    }

    /// Returns a histogram of apply durations, in microseconds.
    pub fn apply_micros(&self) -> Histogram<24> {
        *self.applies.lock()
    }

    /// Returns the share of recent time in which the poll thread had work.
    pub fn busy_percent(&self) -> u64 {
        self.busy_percent.load(Ordering::Relaxed)
    }

    /// Returns the fatal error that stopped the store, if any.
    pub fn failure(&self) -> Option<&crate::Error> {
        self.inbox.failure()
    }

    /// Stops the store because of a fatal error in another component.
    pub fn fail(&self, error: crate::Error) {
        self.inbox.fail(error);
    }

    /// Returns the number of requests queued in the inbox.
    pub fn waiting(&self) -> usize {
        self.inbox.requests()
    }

    fn enqueue(&self, request: PendingRequest<W>) {
        let Err(rejected) = self.inbox.request(request) else { return };
        let (request, error) = *rejected;
        if let Some(waker) = request.waiter.and_then(|waiter| waiter.respond(Err(error))) {
            waker.wake();
        }
    }
}

impl<A: Send + 'static, W: Waiter<A>> InboxTrait for StoreHandle<A, W>
where
    Inbox<A, W>: Send + Sync,
{
    fn deliver(&self, messages: Vec<StoreMessage>) -> usize {
        self.inbox.messages(messages)
    }

    fn offer_snapshot(&self, descriptor: Descriptor, reply: OfferReply) {
        self.inbox.push_unbounded(InboxItem::SnapshotOffer(Box::new(descriptor), reply));
    }

    fn snapshot_sent(&self, region_id: RegionId, to: PeerId, arrived: bool) {
        self.inbox.push_unbounded(InboxItem::Input(Input::SnapshotSent { region_id, to, arrived }));
    }

    fn snapshot_too_large(&self, region_id: RegionId, epoch: RegionEpoch) {
        self.admin(region_id, epoch, RequestKind::SplitHalf);
    }

    fn unreachable(&self, region_id: RegionId, peer: PeerId) {
        self.inbox.push_unbounded(InboxItem::Input(Input::Unreachable { region_id, peer }));
    }
}
