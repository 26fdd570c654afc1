//! All peers of one store, as one state machine.
//!
//! [`Store::step`] takes one input. [`Store::handle_ready`] then handles the Readies of all peers
//! and batches their log writes. The store never blocks. It requests a log fsync, an apply task or
//! a snapshot job through an output, and receives the result as a later input. The applier is a
//! separate state machine, so that entries can be applied while the store replicates later entries.
//!
//! The store itself routes inputs (`messages.rs`, `requests.rs`) and creates and destroys peers
//! (`open.rs`, `reset.rs`, `rollback.rs`, `lifecycle.rs`). Every other job belongs to a component.
//! Each component has private state and borrows the shared `Context`.
//!
//! | directory | topic |
//! |---|---|
//! | `write/` | write scheduling and flow control |
//! | `read/` | follower reads and resolved timestamps |
//! | `log/` | truncation of the shared Raft log |
//! | `snapshot/` | outgoing and incoming region snapshots |
//! | `placement/` | region heartbeats, splits, merges and the leader drain |
//! | `liveness/` | failure detection, hibernation and leases |
//! | `health/` | detection and repair of this store's own faults |

mod context;
mod health;
mod lifecycle;
mod liveness;
mod log;
mod messages;
mod open;
mod placement;
mod read;
mod region_events;
mod region_map;
mod requests;
mod reset;
mod rollback;
mod snapshot;
mod status;
mod worklist;
mod write;

use std::collections::{BTreeMap, VecDeque};

use raft_log::{LogBatch, Ticket};
use types::{
    KeyRange, PeerId, Region, RegionId, TimeStamp,
    marks::{mutant, sometimes},
};

use self::{
    health::{leader_shedding, prober, repair, watchdog},
    liveness::{hibernate, promises},
    log::{fetcher::Fetcher, gc::LogGc, truncations::Truncations},
    placement::{drain, merger, reports, split_checker},
    read::{checks::FollowerReads, resolved},
    region_map::RegionMap,
    snapshot::sends::SnapshotScheduler,
    worklist::Worklist,
    write::{apply_queue, atomic_writes, backlog, full_followers, large_writes, rates},
};
use crate::{
    admin::{compact_log, force_leader::PendingForceLeader, split::Parent},
    apply::{Applied, Effect},
    error::Result,
    merge_state::{MergePoint, MergeState},
    message::{StoreMessage, StoreStatus},
    region_event::RegionEvent,
    snapshot::Descriptor,
    state::{ApplyState, FIRST_INDEX},
    traffic::LoadLimits,
};

pub use crate::{
    events::{Input, Output},
    request::{DiskSpace, RegionWrite, Request, RequestKind, Response, Token},
};
pub(crate) use context::Context;
pub use health::StoreHealth;
pub(crate) use lifecycle::initial_log;
pub(crate) use liveness::promises::PROMISE_TICKS_MAX;
pub use log::fetcher::{EntryFetch, FetchedEntries};
pub(crate) use log::hold::LogHold;
pub use open::bootstrap;
pub use read::checks::check_read;
pub(crate) use reset::hard_state;
pub use reset::{record_lost_log, recover_log, reset_if_rolled_back};
pub use rollback::log_mark;
pub(crate) use rollback::put_witnessed_marks;
pub use write::rates::WriteLimits;

/// An action that must wait until the engine's current contents are durable.
#[derive(Debug)]
pub(crate) enum AfterSync {
    /// Run the log truncations that have waited too long for an engine flush.
    TruncateLogs,
    /// Remove the log of a destroyed peer and release its ranges.
    FinishDestroy(RegionId),
    /// Lets the tombstone of a merged region be compacted. Follows its `FinishDestroy`.
    QueueTombstone(RegionId),
    /// Release the ranges of a replica whose snapshot could not be installed.
    FinishDiscard(RegionId),
    /// Delete a region's received snapshot at this log position.
    DeleteSnapshot(RegionId, ApplyState),
    /// Release the reservation on a split child's range.
    ReleaseRange(KeyRange),
    /// Acknowledge a merge to the leader of this source region.
    AcknowledgeMerge(RegionId, MergePoint),
    /// Start the peer of a recovered region.
    RestartAsSoleVoter(Region, ApplyState),
    /// Do nothing. The engine then shows that the Raft log exists.
    ProveLog,
}

/// The state machine that runs all peers on one store.
pub struct Store<A> {
    pub(crate) cx: Context<A>,
    pub(crate) regions: RegionMap,
    rng: runtime::Rng,
    /// Peers with an unpersisted Ready.
    unpersisted: Worklist,
    /// Vote requests that wait for a pending split, or for the end of a new peer's promise.
    early_votes: VecDeque<StoreMessage>,
    pub(crate) force_leaders: BTreeMap<RegionId, PendingForceLeader>,
    /// See [`state::forgotten_id_max`](crate::state::forgotten_id_max).
    forgotten_id_max: PeerId,
    tombstones: crate::tombstones::Tombstones,
    marks: rollback::LogMarks,
    /// Whether the durable engine has a sole voter that has applied nothing. After the loss of the
    /// log, such a peer would look new, and would elect itself although its region may have grown.
    has_unproven_log: bool,
    /// Actions that wait for the next engine sync.
    pub(crate) after_sync: Vec<AfterSync>,
    /// Actions that wait for the engine sync in progress.
    syncing: Option<Vec<AfterSync>>,
    truncations: Truncations,
    log_gc: LogGc,
    fetcher: Fetcher,
    /// See [`StoreHealth::elections`].
    elections: u64,
    disk_space: DiskSpace,
    apply_queue: apply_queue::ApplyQueue,
    backlog: backlog::Backlog,
    large_writes: large_writes::LargeWrites,
    /// The status that this store last published.
    local_status: StoreStatus,
    promises: promises::Promises,
    full_followers: full_followers::FullFollowers,
    rates: rates::WriteRates,
    slow_disk: health::slow_disk::SlowDisk,
    repairs: repair::Repairs,
    shedding: leader_shedding::LeaderShedding,
    pub(crate) hibernator: hibernate::Hibernator,
    reporter: reports::Reporter,
    split_checker: split_checker::SplitChecker,
    merger: merger::Merger,
    snapshots: SnapshotScheduler,
    /// The snapshots that have arrived since the last [`Store::handle_ready`].
    arrived_snapshots: Vec<Descriptor>,
    resolver: resolved::Resolver,
    watchdog: watchdog::Watchdog,
    prober: prober::Prober,
    follower_reads: FollowerReads,
    atomic_writes: atomic_writes::AtomicWrites<A>,
    /// The leader drain. It is `None` until the store starts shutting down.
    drain: Option<drain::LeaderDrain>,
    /// The events that the driver has not taken yet, or `None` if the driver wants no events.
    region_events: Option<Vec<RegionEvent>>,
}

/// The peers that need follow-up work after a tick, grouped by reason.
#[derive(Default)]
struct DuePeers {
    leaderless: Vec<RegionId>,
    stale_heartbeat: Vec<RegionId>,
    idle_leaders: Vec<RegionId>,
    pending_hibernation: Vec<RegionId>,
}

impl<A> std::fmt::Debug for Store<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("id", &self.cx.config.store_id)
            .field("peers", &self.cx.peers.len())
            .finish_non_exhaustive()
    }
}

impl<A> Store<A> {
    /// Processes one input. Call [`Store::handle_ready`] afterwards to collect the outputs.
    ///
    /// # Errors
    /// Returns a fatal error if the store must stop.
    pub fn step(&mut self, input: Input<A>) -> Result<()> {
        let cx = &mut self.cx;
        match input {
            Input::Tick => self.tick()?,
            Input::TicksMissed => self.expire_leases(),
            Input::Message(message) => self.receive(*message)?,
            Input::Request(request) => self.schedule_request(request)?,
            Input::LogSynced(ticket) => {
                self.on_log_synced(ticket);
                self.apply_log_tails(ticket)?;
            }
            Input::Applied(results) => {
                for applied in results {
                    self.on_applied(applied)?;
                }
            }
            Input::EntriesFetched(fetched) => self.fetcher.on_fetched(cx, fetched),
            Input::EngineSynced => self.on_engine_synced()?,
            Input::DiskSpace(disk_space) => {
                self.disk_space = disk_space;
                self.publish_status();
            }
            Input::AvoidLeaders(is_requested) => self.shedding.is_requested = is_requested,
            Input::EvictionOff(is_off) => self.shedding.is_eviction_off = is_off,
            Input::FsyncLatency(latency) => self.slow_disk.fsync_latency = latency,
            Input::LightClients(has_light_clients) => {
                self.send_status(StoreStatus { has_light_clients, ..self.local_status.clone() });
            }
            Input::WriteRate(rate) => self.rates.engine = rate,
            Input::GcDebt(percent) => self.rates.gc_debt_percent = percent,
            Input::ThrottleScans(is_throttled) => self.split_checker.throttle_scans(is_throttled),
            Input::Idle(is_idle) => self.prober.is_idle = is_idle,
            Input::ConfigureSplits(splits) => self.split_checker.configure(cx, splits),
            Input::ReportAll => self.reporter.report_all(cx, &mut self.split_checker),
            Input::Report(regions) => self.reporter.report(cx, &mut self.split_checker, regions),
            Input::DrainLeaders { stopping } => {
                self.drain.insert(drain::LeaderDrain::new(stopping)).tick(cx, &mut self.hibernator);
            }
            Input::RegionFetched(region) => {
                self.on_region_fetched(&region);
                self.recover_sole_replica(&region)?;
            }
            Input::IdAllocated(id) => self.on_id_allocated(id),
            Input::LocksScanned { since, ts, locked } => {
                let locked = resolved::locked_regions(&self.regions, &locked);
                let led = self.reporter.led_regions();
                self.resolver.on_locks_scanned(cx, &self.merger, led, since, ts, &locked);
            }
            Input::ReadCleared(number) => {
                if let Some(message) = self.follower_reads.release(number) {
                    self.on_message(message)?;
                }
            }
            Input::SnapshotGenerated { region_id, descriptor } => {
                self.snapshots.on_generated(cx, region_id, descriptor);
            }
            Input::SnapshotProgress(region_id) => {
                self.watchdog.on_snapshot_progress(region_id, cx.ticks);
                self.repairs.on_snapshot_progress(region_id, cx.ticks);
            }
            Input::SnapshotSent { region_id, to, arrived } => {
                self.snapshots.on_sent(cx, region_id, to, arrived);
            }
            Input::SplitChecked { region_id, epoch, found } => {
                if self.split_checker.on_split_checked(cx, region_id, epoch, found) {
                    self.reporter.report_progress(cx, &mut self.split_checker, region_id, true);
                }
            }
            Input::Resolve(regions) => self.resolver.request(cx, regions),
            Input::HoldLog => LogHold::renew(cx),
            Input::RangeDestroyed(range) => self.split_checker.on_range_destroyed(cx, &range),
            Input::Unreachable { region_id, peer } => {
                if let Some(local_peer) = self.cx.peers.get_mut(&region_id) {
                    local_peer.node.report_unreachable(peer.0);
                    self.cx.dirty.push(region_id);
                }
            }
        }
        Ok(())
    }

    /// Processes an [`Input::Message`] that is not boxed.
    #[inline(always)]
    pub(crate) fn receive(&mut self, message: StoreMessage) -> Result<()> {
        if let Some(descriptor) = Descriptor::of(&message) {
            self.arrived_snapshots.push(descriptor);
        }
        self.on_message(message)
    }

    /// Returns the load above which the driver should split a region.
    pub(crate) fn load_limits(&self) -> LoadLimits {
        let config = &self.cx.config;
        if config.split_check_ticks == 0 { LoadLimits::default() } else { config.load_split }
    }

    /// Handles the Readies of all peers that the preceding inputs affected, and returns the outputs
    /// for the driver to perform.
    ///
    /// # Errors
    /// Returns a fatal error if the store must stop.
    pub fn handle_ready(&mut self) -> Result<Vec<Output<A>>> {
        let mut outputs = Vec::with_capacity(self.cx.out.len());
        self.handle_ready_into(&mut outputs)?;
        Ok(outputs)
    }

    /// Like [`Store::handle_ready`], but reuses the empty buffer `outputs`.
    pub(crate) fn handle_ready_into(&mut self, outputs: &mut Vec<Output<A>>) -> Result<()> {
        assert!(outputs.is_empty(), "earlier outputs were not performed");

        // Run the components first, so that the Readies below include their proposals.
        self.follower_reads.poll(&mut self.cx);
        self.advance_large_writes()?;
        self.advance_atomic_writes()?;
        self.merger.advance(&mut self.cx, &mut self.after_sync);

        // Completing a Ready can produce another one, so repeat until no peer has any.
        let mut must_sync = false;
        self.apply_queue.advance(&mut self.cx);
        self.fetcher.advance(&mut self.cx);
        while !self.cx.dirty.is_empty() {
            let dirty = self.cx.dirty.take();
            must_sync |= self.persist_readies(&dirty)?;
            for region_id in dirty {
                self.snapshots.generate_if_requested(&mut self.cx, region_id);
                let Some(peer) = self.cx.peers.get_mut(&region_id) else { continue };
                peer.update_locks(|| self.merger.holds_locks_closed(region_id));
                let lease = self.hibernator.leases.lease(&self.cx.config, self.cx.ticks, peer);
                peer.publish(self.cx.ticks, lease, &mut self.cx.out);
                if peer.lifecycle.is_removed() && !peer.is_leader() {
                    self.destroy(region_id);
                } else if peer.node.has_ready() {
                    self.cx.dirty.push(region_id);
                }
            }
            self.apply_queue.advance(&mut self.cx);
            self.fetcher.advance(&mut self.cx);
        }
        self.hibernator.leases.publish(&mut self.cx);
        self.regions.release_accepted();
        self.delete_dropped_snapshots();
        self.prober.take_reply(&mut self.cx.out);
        self.atomic_writes.join_replies(&mut self.cx.out);
        self.promises.announce(&mut self.cx.out);

        // One log fsync covers all Readies. At most one engine sync is in progress.
        if must_sync {
            self.cx.out.push(Output::SyncLog);
        }
        if self.syncing.is_none() && !self.after_sync.is_empty() {
            self.syncing = Some(std::mem::take(&mut self.after_sync));
            self.cx.out.push(Output::SyncEngine);
        }

        std::mem::swap(&mut self.cx.out, outputs);
        Ok(())
    }

    /// Takes one Ready from each of these peers and appends their log writes as one batch. Returns
    /// whether the log needs an fsync.
    fn persist_readies(&mut self, dirty: &[RegionId]) -> Result<bool> {
        let mut must_sync = false;
        let mut batch = LogBatch::with_capacity(2 * dirty.len());
        let mut persisting = Vec::with_capacity(dirty.len());
        for &region_id in dirty {
            self.full_followers.update(&mut self.cx, region_id);
            let Some(peer) = self.cx.peers.get_mut(&region_id) else { continue };
            self.apply_queue.admit(&self.cx.config, peer);

            let may_send = |to| self.snapshots.may_send(region_id, to);
            let mut appended_bytes = 0;
            if let Some(ready) = peer.take_ready(&mut batch, &mut self.cx.out, may_send)? {
                appended_bytes = ready.appended_bytes;
                must_sync |= ready.must_sync;
                if let Some((last_index, bytes)) = ready.delivered {
                    self.apply_queue.submit(peer, last_index, bytes, self.cx.ticks);
                }
                if let Some(region) = ready.snapshot_region() {
                    self.regions.reserve_installing(region);
                }
                if !ready.is_complete() {
                    persisting.push((region_id, ready));
                }
            }

            let missed = peer.node.storage().take_missed();
            if !missed.is_empty() {
                self.fetcher.request(&mut self.cx, region_id, missed);
            }
            self.rates.count(&self.cx, region_id, appended_bytes);
        }

        let mark = if must_sync { self.marks.add_to(&self.cx, &mut batch) } else { None };
        let ticket = if batch.is_empty() {
            // Check for a log failure even with nothing to append. A failed log returns no entries,
            // so peers with entries to apply would retry forever.
            self.cx.log.check()?;
            self.cx.log.durable()
        } else {
            self.cx.log.append(batch)?
        };

        if let Some(mark) = mark {
            self.marks.on_appended(ticket, mark);
        }

        let durable = self.cx.log.durable();
        for (region_id, ready) in persisting {
            let Some(peer) = self.cx.peers.get_mut(&region_id) else { continue };
            let must_wait = ready.must_sync && ticket > durable;
            peer.appended(ready, ticket);
            if !must_wait {
                peer.synced(durable, &mut self.cx.out);
            }
            if peer.has_unpersisted_ready() {
                self.unpersisted.push(region_id);
            }
        }
        Ok(must_sync)
    }

    fn tick(&mut self) -> Result<()> {
        self.cx.ticks += 1;
        self.promises.tick(&mut self.cx);
        self.tick_health();
        self.tick_forgotten_ids();
        self.tombstones.tick(&mut self.cx);
        self.marks.tick(&mut self.cx, self.disk_space);
        self.large_writes.tick(&self.cx);
        self.merger.tick(&mut self.cx, &mut self.hibernator);
        let due = self.tick_peers();

        for region_id in due.leaderless {
            self.check_stale(region_id)?;
        }

        let cx = &mut self.cx;
        for region_id in due.stale_heartbeat {
            self.reporter.report_progress(cx, &mut self.split_checker, region_id, true);
        }
        self.reporter.report_due(cx, &mut self.split_checker);
        self.split_checker.tick(cx, self.rates.limit().is_some());
        self.snapshots.tick(cx);

        self.hibernator.hibernate_leaders(cx, due.idle_leaders);
        for region_id in due.pending_hibernation {
            self.hibernator.try_hibernate(cx, region_id);
        }
        self.send_renewals();
        self.hibernator.tick(&mut self.cx, &self.regions);

        let cx = &mut self.cx;
        self.resolver.tick(cx, self.reporter.led_regions().next().is_some());
        if let Some(drain) = &mut self.drain {
            drain.tick(cx, &mut self.hibernator);
        }

        LogHold::tick(cx, self.disk_space);
        self.truncations.tick(cx, self.rates.engine.is_busy, &mut self.after_sync)?;
        self.log_gc.tick(
            cx,
            &self.regions,
            &self.hibernator,
            self.disk_space,
            &mut self.truncations,
        );
        Ok(())
    }

    /// Ticks every peer that is awake.
    fn tick_peers(&mut self) -> DuePeers {
        let cx = &mut self.cx;
        cx.peer_ticks = cx.ticks;
        let mut due = DuePeers::default();
        let status = &self.local_status;
        let is_store_impaired = status.avoids_leaders || status.disk_space < DiskSpace::Sufficient;
        let is_gc_tick = cx.ticks.is_multiple_of(u64::from(cx.config.log_gc_ticks.max(1)));
        let idle_timeout = hibernate::idle_timeout(&cx.config, cx.peers.len());

        for region_id in cx.awake.take() {
            let peer =
                cx.peers.get_mut(&region_id).filter(|peer| !peer.hibernation.is_hibernated());
            let Some(peer) = peer else { continue };
            cx.awake.push(region_id);

            let is_impaired = is_store_impaired
                || self.repairs.corrupt.contains(&region_id)
                || self.apply_queue.is_waiting(region_id);
            peer.tick_reads(&mut cx.out);
            peer.set_impaired(&cx.config, is_impaired, &mut cx.out);
            if self.backlog.is_log_hung() && peer.has_unpersisted_ready() && !peer.is_leader() {
                peer.redirect_reads(&mut cx.out);
                continue;
            }

            cx.links.observe_followers(&cx.config, cx.ticks, peer);
            peer.hibernation.tick();

            peer.leaderless_ticks = if peer.is_leader() { 0 } else { peer.leaderless_ticks + 1 };
            if peer.leaderless_ticks >= cx.config.stale_ticks {
                peer.leaderless_ticks = 0;
                due.leaderless.push(region_id);
            }

            if is_gc_tick
                && peer.is_leader()
                && !peer.is_sealed
                && !self.merger.is_paused(region_id)
            {
                compact_log::propose_if_due(&cx.config, &cx.log, cx.log_hold, peer);
                self.log_gc.observe_followers(&cx.config, &cx.log, cx.ticks, peer);
            }
            if peer.is_heartbeat_stale(&cx.config) {
                due.stale_heartbeat.push(region_id);
            }

            // Do not tick a leader that is about to hibernate, so that it sends no more Raft
            // heartbeats.
            if hibernate::is_idle(&cx.config, &cx.links, cx.ticks, idle_timeout, peer)
                && !self.merger.involves(region_id)
            {
                due.idle_leaders.push(region_id);
                continue;
            }

            let was_follower = peer.node.role().role == raft::RoleKind::Follower;
            peer.node.tick();
            self.elections +=
                u64::from(was_follower && peer.node.role().role != raft::RoleKind::Follower);
            if peer.is_leader() || peer.node.has_ready() {
                cx.dirty.push(region_id);
            }
            if peer.hibernation.is_pending() {
                due.pending_hibernation.push(region_id);
            }
        }
        due
    }

    /// Drops the leases that are measured in ticks, after the process was paused.
    fn expire_leases(&mut self) {
        self.hibernator.leases.on_ticks_missed(self.cx.ticks);
        for region_id in self.cx.awake.take() {
            self.cx.awake.push(region_id);
            if let Some(peer) = self.cx.peers.get_mut(&region_id).filter(|peer| peer.is_leader()) {
                peer.node.invalidate_lease();
                self.cx.dirty.push(region_id);
            }
        }
    }

    fn on_log_synced(&mut self, ticket: Ticket) {
        self.marks.on_log_synced(&mut self.cx, ticket);
        for region_id in self.unpersisted.take() {
            let Some(peer) = self.cx.peers.get_mut(&region_id) else { continue };
            if peer.synced(ticket, &mut self.cx.out) && peer.node.has_ready() {
                self.cx.dirty.push(region_id);
            }
            if peer.has_unpersisted_ready() {
                self.unpersisted.push(region_id);
            }
        }
    }

    /// Handles the result of one applier task.
    fn on_applied(&mut self, mut applied: Applied<A>) -> Result<()> {
        let region_id = applied.region_id;
        let effects = std::mem::take(&mut applied.effects);

        // Track merges even if the peer has stopped, because the applier may still commit them.
        for effect in &effects {
            self.record_effect(&applied, effect);
            self.merger.observe(region_id, effect, self.cx.ticks);
            if let Effect::Merged { region, source } = effect {
                self.post_apply_merge(region, source);
            }
        }

        if let Some(Effect::Discarded { ranges }) = effects.last() {
            self.on_discarded(region_id, applied.state, ranges.clone());
            return Ok(());
        }

        // A destroyed peer's log and snapshot files are needed until its tombstone is durable.
        if effects.iter().any(|effect| matches!(effect, Effect::Destroyed)) {
            self.after_sync.push(AfterSync::FinishDestroy(region_id));
            if let Some(applied) = self.regions.destroying(region_id) {
                self.after_sync.push(AfterSync::DeleteSnapshot(region_id, applied));
            }
            return Ok(());
        }

        let Some(peer) =
            self.cx.peers.get_mut(&region_id).filter(|peer| peer.id == applied.peer_id)
        else {
            return self.on_applied_without_peer(&effects, applied.state);
        };

        if self.has_unproven_log && applied.state.index > FIRST_INDEX {
            self.has_unproven_log = false;
            self.after_sync.push(AfterSync::ProveLog);
        }

        // The resolved timestamp does not cover the keys of a merge, so the children of a later
        // split must not inherit it.
        let has_merged = effects.iter().any(|effect| matches!(effect, Effect::Merged { .. }));
        let resolved_ts = if has_merged { TimeStamp::ZERO } else { peer.resolved.ts() };
        let epoch = peer.region.epoch;
        let index = applied.state.index;

        // Update the peer's region, and then respond to its proposals.
        peer.size.grow(applied.written);
        for effect in &effects {
            self.post_apply(region_id, effect, applied.state);
        }
        let cx = &mut self.cx;
        let Some(peer) = cx.peers.get_mut(&region_id) else { return Ok(()) };
        peer.on_applied(applied, &mut cx.out);

        // Schedule the follow-up work: a Ready, a split check, hibernation and a heartbeat.
        let is_leader = peer.is_leader();
        let is_changed = peer.region.epoch != epoch;
        // Applied writes usually leave nothing to publish.
        if (is_leader && !peer.is_fully_serving()) || !effects.is_empty() || peer.node.has_ready() {
            cx.dirty.push(region_id);
        }
        if is_leader {
            self.split_checker.mark_if_due(&cx.config, peer);
        }
        if peer.hibernation.is_pending() {
            self.hibernator.try_hibernate(cx, region_id);
        }
        if is_leader {
            self.reporter.report_progress(cx, &mut self.split_checker, region_id, is_changed);
        }

        // The parent has given up the children's ranges, so the children can now be created.
        for effect in &effects {
            if let Effect::Split { regions } = effect {
                let is_repaired = self.follows_repair(region_id, index);
                self.post_apply_split(regions, Parent { is_leader, is_repaired, resolved_ts })?;
            }
        }
        if matches!(effects.last(), Some(Effect::Halted)) {
            self.on_halted(region_id);
        }
        Ok(())
    }

    /// Updates the peer that applied `effect`. The children of a split are created afterwards.
    fn post_apply(&mut self, region_id: RegionId, effect: &Effect, state: ApplyState) {
        let Some(peer) = self.cx.peers.get_mut(&region_id) else { return };

        // Broadcast the commit index immediately. Followers must apply a split promptly, because
        // the split's children need their votes to elect leaders.
        peer.node.broadcast_commit();

        // The region may have changed, which makes a generated snapshot unusable.
        if !matches!(effect, Effect::CompactLog { .. }) {
            peer.drop_snapshot(&mut self.cx.out);
        }

        match effect {
            Effect::ConfChange { change, region } => {
                peer.post_apply_conf_change(change, region, state.index);
            }
            Effect::Split { regions } => self.replace_region(&regions[0]),
            Effect::MergeStep { region, merge } => {
                peer.region = region.clone();
                peer.is_sealed = merge.as_ref().is_some_and(MergeState::is_sealed);
            }
            Effect::Merged { region, .. } => {
                peer.reset_resolved(state.index, self.cx.ticks);
                self.replace_region(region);
            }
            Effect::CompactLog { index } => {
                let peer_id = peer.id;
                // The truncation waits until the applied entries are durable in the engine.
                self.truncations.push(&self.cx, region_id, peer_id, *index);
            }
            Effect::Installed { region, .. } => {
                peer.reset_resolved(state.index, self.cx.ticks);
                peer.lifecycle.finish_install();
                self.regions.release_installing(region_id);
                self.replace_region(region);
                self.finish_rebuild(region_id);
                if mutant!("snapshot_deleted_before_engine_sync") {
                    self.cx.out.push(Output::DeleteReceivedSnapshot { region_id, applied: state });
                } else {
                    self.after_sync.push(AfterSync::DeleteSnapshot(region_id, state));
                }
            }
            Effect::Destroyed
            | Effect::Discarded { .. }
            | Effect::Halted
            | Effect::Recovered { .. } => {}
        }
    }

    /// Handles apply results for a peer that is not running. The children of a split must still be
    /// created, and a recovered region must be started.
    fn on_applied_without_peer(&mut self, effects: &[Effect], applied: ApplyState) -> Result<()> {
        for effect in effects {
            match effect {
                Effect::Split { regions } => {
                    sometimes!("store: peer is destroyed before its last split is reported");
                    self.post_apply_split(regions, Parent::default())?;
                }
                Effect::Recovered { region } => {
                    self.after_sync
                        .push(AfterSync::RestartAsSoleVoter(Region::clone(region), applied));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn on_engine_synced(&mut self) -> Result<()> {
        let mut batch = LogBatch::new();
        let mut merged = Vec::new();
        for action in self.syncing.take().unwrap_or_default() {
            match action {
                AfterSync::TruncateLogs => self.truncations.on_engine_synced(&mut self.cx)?,
                AfterSync::FinishDestroy(region_id) => {
                    // If the region has a peer on this store again, that peer is newer and now owns
                    // the log (see `create_child`).
                    if !self.cx.peers.contains_key(&region_id) {
                        batch.remove(region_id.0);
                    }
                    self.regions.release_destroying(region_id);
                }
                AfterSync::QueueTombstone(region_id) => merged.push(region_id),
                AfterSync::FinishDiscard(region_id) => self.regions.release_destroying(region_id),
                AfterSync::RestartAsSoleVoter(region, applied) => {
                    self.restart_as_sole_voter(region, applied)?;
                }
                AfterSync::DeleteSnapshot(region_id, applied) => {
                    self.cx.out.push(Output::DeleteReceivedSnapshot { region_id, applied });
                }
                AfterSync::AcknowledgeMerge(source, point) => {
                    self.merger.on_engine_synced(&mut self.cx, source, point);
                }
                AfterSync::ReleaseRange(range) => self.regions.release_unsynced(&range),
                AfterSync::ProveLog => {}
            }
        }

        if !batch.is_empty() {
            self.tombstones.add(merged, self.cx.log.append(batch)?);
            self.cx.out.push(Output::MaintainLog);
        }
        Ok(())
    }
}
