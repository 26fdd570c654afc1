//! The write path, which proposes commands to their region's Raft log.
//!
//! A single-voter region uses the same path. Its Raft log serves as the engine's WAL, and one fsync
//! acknowledges all writes in a group commit (docs/internals/walkthroughs/write-path.md).

use std::{
    fmt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Waker,
    time::Duration,
};

use engine::{Engine, Snapshot, WriteBatch};
use raft_log::RaftLog;
use raftstore::{
    SplitConfig, StoreConfig, StoreHealth, StoreMessage,
    shell::{
        self, Commits, DiskSpaceFn, Events, Inbox, Parts, StoreHandle, StoreShell, Transport,
        Views, Waiter,
    },
    snapshot::{Descriptor, Snapshots},
    split_check::KeyEncoding,
    store::{RequestKind, Response, check_read},
};
use runtime::{Clock, Rng};
use types::{
    ApiMode, Bytes, ErrorClass, KeyMode, KeyRange, PeerId, Region, RegionEpoch, RegionError,
    RegionId, StoreId, TimeStamp, sync::Mutex,
};

use super::{
    destroy::Destroys,
    feed::Feeds,
    proposal::{Slot, Ticket},
    storage::LeaderSnapshot,
};
use crate::{
    Error, Result, command::CommandResult, consistency::ConsistencyChecks, entry,
    feed::lineage::Lineage, identity, key_mode::KeyModeCell, machine::CommandMachine, raw::Routed,
};

/// The components of a replicated store, other than its engine.
pub struct Replication {
    /// The raftstore configuration.
    pub config: StoreConfig,
    /// The Raft tick interval.
    pub tick: Duration,
    /// The Raft log shared by all regions.
    pub log: RaftLog,
    /// The write half of the Raft log.
    pub log_writer: raft_log::RaftLogWriter,
    /// The storage for region snapshot files.
    pub snapshots: Snapshots,
    /// The transport for messages to other stores.
    pub transport: Arc<dyn Transport>,
    /// The listener for store events, such as region reports and splits.
    pub events: Arc<dyn Events>,
    /// The random number generator for election timeouts.
    pub rng: Rng,
    /// Reports whether the disk has enough free space.
    pub disk_space: DiskSpaceFn,
}

impl fmt::Debug for Replication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replication").field("config", &self.config).finish_non_exhaustive()
    }
}

/// A handle to the raftstore of a [`Storage`](super::Storage). It delivers Raft messages from other
/// stores and operator steps from the scheduler to the raftstore. Clones refer to the same store.
/// None of the methods block.
#[derive(Clone, Debug)]
pub struct RaftHandle(pub(super) StoreHandle<CommandResult, Ticket>);

impl RaftHandle {
    /// Submits an admin request from the scheduler without waiting for the result. The scheduler
    /// retries requests that fail.
    pub fn admin(&self, region: RegionId, epoch: RegionEpoch, kind: RequestKind) {
        self.0.admin(region, epoch, kind);
    }

    /// Triggers a heartbeat for every region that this store leads.
    pub fn report_all(&self) {
        self.0.report_all();
    }

    /// Transfers all leaders away from this store before it shuts down. The stores in `stopping`
    /// are also shutting down and are not chosen as transferees. [`Events::leaders_drained`] is
    /// called on completion.
    pub fn transfer_leaders(&self, stopping: Vec<StoreId>) {
        self.0.drain_leaders(stopping);
    }

    /// Sets whether no client uses the cluster.
    pub fn set_idle(&self, is_idle: bool) {
        self.0.set_idle(is_idle);
    }

    /// Sets whether other stores should lead this store's regions.
    pub fn avoid_leaders(&self, avoids: bool) {
        self.0.avoid_leaders(avoids);
    }

    /// Sets whether a slow store keeps its leaders.
    pub fn set_eviction_off(&self, is_off: bool) {
        self.0.set_eviction_off(is_off);
    }

    /// Reports the fsync latency, which the store compares with that of the other replicas.
    pub fn set_fsync_latency(&self, latency: Duration) {
        self.0.set_fsync_latency(latency);
    }

    /// Tells the other stores whether this store serves light clients beside heavy ones.
    pub fn announce_light_clients(&self, has_any: bool) {
        self.0.announce_light_clients(has_any);
    }

    /// Reports the backlog of MVCC GC, which limits writes above 100%.
    pub fn set_gc_debt(&self, percent: u64) {
        self.0.set_gc_debt(percent);
    }

    /// Sets whether the exact measurements of regions slow down.
    pub fn throttle_scans(&self, is_throttled: bool) {
        self.0.throttle_scans(is_throttled);
    }

    /// Replaces the settings of automatic splits.
    pub fn configure_splits(&self, splits: SplitConfig) {
        self.0.configure_splits(splits);
    }

    /// Returns the raftstore's last published health.
    pub fn health(&self) -> StoreHealth {
        self.0.health()
    }

    /// Returns the share of recent time in which the Raft thread had work.
    pub fn busy_percent(&self) -> u64 {
        self.0.busy_percent()
    }

    /// Returns the age of the Raft log's fsync in flight, or zero if there is none.
    pub fn log_sync_age(&self) -> Duration {
        self.0.log_sync_age()
    }

    /// Delivers a region that was fetched from the scheduler in response to
    /// [`Events::fetch_region`].
    pub fn region_fetched(&self, region: Region) {
        self.0.region_fetched(region);
    }

    /// Delivers an ID that the scheduler has allocated in response to [`Events::allocate_id`].
    pub fn id_allocated(&self, id: u64) {
        self.0.id_allocated(id);
    }

    /// Delivers the result of the lock scan that [`Events::scan_locks`] requested. Resolved
    /// timestamps may advance to `ts`, except in regions that overlap a range in `locked`.
    pub(super) fn locks_scanned(
        &self,
        since: u64,
        ts: TimeStamp,
        locked: Vec<(KeyRange, TimeStamp)>,
    ) {
        self.0.locks_scanned(since, ts, locked);
    }

    /// Stops the store if `error` is fatal.
    pub(super) fn on_engine_error(&self, error: &engine::Error) {
        if error.class() == ErrorClass::Fatal {
            self.0.fail(raftstore::Error::Engine(error.clone()));
        }
    }

    /// Returns the published state of this store's peers.
    pub fn views(&self) -> &Arc<Views> {
        self.0.views()
    }
}

impl Inbox for RaftHandle {
    fn deliver(&self, messages: Vec<StoreMessage>) -> usize {
        self.0.deliver(messages)
    }

    fn offer_snapshot(&self, descriptor: Descriptor, reply: shell::OfferReply) {
        self.0.offer_snapshot(descriptor, reply);
    }

    fn snapshot_sent(&self, region_id: RegionId, to: PeerId, arrived: bool) {
        self.0.snapshot_sent(region_id, to, arrived);
    }

    fn snapshot_too_large(&self, region_id: RegionId, epoch: RegionEpoch) {
        self.0.snapshot_too_large(region_id, epoch);
    }

    fn unreachable(&self, region_id: RegionId, peer: PeerId) {
        self.0.unreachable(region_id, peer);
    }
}

/// Starts the raftstore, with or without threads.
pub(super) type StartShell<'a> =
    &'a mut dyn FnMut(
        shell::Options,
        Parts<CommandMachine>,
    ) -> Result<StoreShell<CommandResult, Ticket>, raftstore::Error>;

/// The replication layer of a store, which wraps the raftstore.
pub(super) struct Replicated {
    engine: Arc<dyn Engine>,
    pub(super) handle: RaftHandle,
    shell: Mutex<Option<StoreShell<CommandResult, Ticket>>>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) key_mode: Arc<KeyModeCell>,
    pub(super) consistency: ConsistencyChecks,
    pub(super) empty_ranges: Arc<txn::EmptyRanges>,
    pub(super) destroys: Arc<Destroys>,
    pub(super) summaries: Arc<txn::Summaries>,
    pub(super) feeds: Feeds,
    pub(super) lineage: Arc<Lineage>,
    log: RaftLog,
    /// Whether the store has a scheduler, which keeps the authoritative copy of the key mode.
    has_pinner: bool,
    /// The number of commands proposed.
    commands: AtomicU64,
}

impl fmt::Debug for Replicated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicated").field("handle", &self.handle).finish_non_exhaustive()
    }
}

/// Returns the key encoding that split keys must respect. Raw keys can be split anywhere, but all
/// MVCC versions of a key must stay in one region. If the key mode is not known yet, as can happen
/// on a new leader, assumes transactional data.
fn split_key_encoding(api: ApiMode, key_mode: Option<KeyMode>) -> KeyEncoding {
    match (api, key_mode) {
        (ApiMode::V1, Some(KeyMode::Raw)) | (ApiMode::V1Ttl, _) => KeyEncoding::Raw,
        (ApiMode::V1 | ApiMode::V2, _) => KeyEncoding::Encoded,
    }
}

impl Replicated {
    pub(super) fn start(
        machine: CommandMachine,
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        (key_mode, has_pinner): (KeyModeCell, bool),
        commits: Arc<dyn Commits>,
        replication: Replication,
        start_shell: StartShell<'_>,
    ) -> Result<Replicated> {
        let Replication {
            config,
            tick,
            log,
            log_writer,
            snapshots,
            transport,
            events,
            rng,
            disk_space,
        } = replication;

        let api = machine.api;
        let consistency = machine.consistency.clone();
        let empty_ranges = Arc::clone(&machine.empty_ranges);
        let summaries = Arc::clone(&machine.summaries);
        let lineage = Arc::clone(&machine.lineage);
        let parts = Parts {
            engine: Arc::clone(&engine),
            log: log.clone(),
            log_writer,
            snapshots,
            machine,
            transport,
            events,
            commits,
            clock: Arc::clone(&clock),
            rng,
        };

        let key_mode = Arc::new(key_mode);
        let mode = Arc::clone(&key_mode);
        let key_encoding = Arc::new(move || split_key_encoding(api, mode.get()));
        let shell = start_shell(shell::Options { config, tick, key_encoding, disk_space }, parts)
            .map_err(|error| Error::Engine(to_engine_error(&error)))?;

        let handle = RaftHandle(shell.handle().clone());
        let shell = Mutex::new(Some(shell));
        let commands = AtomicU64::new(0);
        Ok(Replicated {
            engine,
            handle,
            shell,
            clock,
            key_mode,
            consistency,
            empty_ranges,
            destroys: Arc::default(),
            summaries,
            feeds: Feeds::default(),
            lineage,
            log,
            has_pinner,
            commands,
        })
    }

    /// Like [`start`](Replicated::start), but starts no threads. The store's state machines are
    /// driven externally.
    #[cfg(feature = "manual-driver")]
    pub(super) fn driven(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        (key_mode, has_pinner): (KeyModeCell, bool),
        driven: super::Driven,
    ) -> Replicated {
        let super::Driven { handle, log, consistency, empty_ranges, summaries, lineage, .. } =
            driven;
        let handle = RaftHandle(handle);
        let shell = Mutex::new(None);
        let key_mode = Arc::new(key_mode);
        let commands = AtomicU64::new(0);
        Replicated {
            engine,
            handle,
            shell,
            clock,
            key_mode,
            consistency,
            empty_ranges,
            destroys: Arc::default(),
            summaries,
            feeds: Feeds::default(),
            lineage,
            log,
            has_pinner,
            commands,
        }
    }

    /// Proposes a command to its region. For a transactional command, `term` is the leader term in
    /// which the command was evaluated. The proposal is rejected if the term has changed since.
    pub(super) fn propose(
        &self,
        routed: &Routed,
        term: Option<u64>,
        unlogged_locks: Vec<Bytes>,
        ticket: Ticket,
    ) {
        let Routed { region, command, is_urgent } = routed;
        let (first, last) = command.key_bounds().unwrap_or_else(|| {
            // An empty batch has no keys, but must still go through the leader.
            (region.range.start.clone(), region.range.start.clone())
        });
        let entry = entry::encode(command);
        self.count_command();

        let kind = RequestKind::Write {
            first,
            last,
            command: entry,
            term,
            unlogged_locks,
            is_urgent: *is_urgent,
        };
        self.handle.0.request(region.id, region.epoch, kind, ticket);
    }

    /// Counts a proposed command for the store's statistics.
    pub(super) fn count_command(&self) {
        self.commands.fetch_add(1, Ordering::Relaxed);
    }

    /// Persists the pinned key mode, unless it is already persisted. The write is fsynced only if
    /// the store has no scheduler. A store that has a scheduler can fetch the key mode again after
    /// a crash.
    pub(super) fn persist_key_mode(&self, mode: KeyMode) -> engine::Result<()> {
        if self.key_mode.is_persisted() {
            return Ok(());
        }

        let mut batch = WriteBatch::new();
        identity::put_key_mode(&mut batch, mode);
        if self.has_pinner && self.engine.would_block(batch.bytes()) {
            // The caller is a network thread. A later write persists the mode.
            return Ok(());
        }
        self.engine.write(batch)?;
        if !self.has_pinner {
            self.engine.sync()?;
        }
        self.key_mode.mark_persisted();
        Ok(())
    }

    /// Requests a read index. The returned slot completes when the read may take its snapshot.
    pub(super) fn read_index(&self, region: &Region, replica_read: bool) -> Arc<Slot> {
        let (slot, ticket) = Slot::new();
        self.handle.0.read((region.id, region.epoch), replica_read, ticket);
        slot
    }

    /// Requests a read index for a transactional read at `ts`, on the leader or a follower.
    pub(super) fn read_index_at(&self, region: &Region, ts: TimeStamp) -> Arc<Slot> {
        let (slot, ticket) = Slot::new();
        self.handle.0.read_at((region.id, region.epoch), ts, ticket);
        slot
    }

    /// Proposes a region split.
    pub(super) fn propose_split(&self, region: &Region, kind: RequestKind, ticket: Ticket) {
        self.handle.0.request(region.id, region.epoch, kind, ticket);
    }

    /// Takes a snapshot of the applied state to evaluate a command against. Returns `None` if this
    /// peer is not the leader, or has not yet applied all entries from earlier terms.
    pub(super) fn leader_snapshot(
        &self,
        region: RegionId,
    ) -> engine::Result<Option<LeaderSnapshot>> {
        let views = self.handle.views();
        let read_stamp = views.read_stamp();
        let snapshot = self.engine.snapshot()?;
        let leader = views.check(region, read_stamp, |view, has_lease| {
            let term = view.leader_term?;
            let locks = view.locks.clone()?;
            let version = view.region.epoch.version;
            Some(LeaderSnapshot { snapshot, term, has_lease, version, locks })
        });

        // The view must be older than the snapshot. A valid lease already proves that.
        Ok(leader.flatten().filter(|leader| {
            leader.has_lease || views.leader_term(region, read_stamp) == Some(leader.term)
        }))
    }

    pub(super) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    pub(super) fn log(&self) -> &RaftLog {
        &self.log
    }

    /// Takes a snapshot of the applied state.
    pub(super) fn snapshot(&self) -> engine::Result<Arc<dyn Snapshot>> {
        self.engine.snapshot()
    }

    /// Takes the snapshot for a read whose read index was granted in `term`. Also returns the
    /// region's state in that snapshot.
    pub(super) fn granted_snapshot(
        &self,
        region: &Region,
        term: u64,
    ) -> Result<(Arc<dyn Snapshot>, Arc<Region>)> {
        let views = self.handle.views();
        let replica = || views.replica(region.id).map(|(replica, _)| replica);
        let before = replica();
        let snapshot = self.engine.snapshot()?;

        match check_read(&*snapshot, region.id, region.epoch.version, term) {
            // A Raft snapshot installation overlapped with the engine snapshot, so the region's
            // data may be incomplete.
            Ok(_) if before.is_none() || before != replica() => {
                let leader = views.find(region.id).and_then(|view| view.leader);
                Err(RegionError::NotLeader { region: region.id, leader }.into())
            }
            Ok(region) => Ok((snapshot, Arc::new(region))),
            Err(Ok(error)) => Err(error.into()),
            Err(Err(error)) => Err(to_engine_error(&error).into()),
        }
    }

    /// Returns the error that requests should fail with, if the store has stopped after a failure.
    pub(super) fn stopped(&self) -> Option<engine::Error> {
        let cause = Arc::new(to_engine_error(self.handle.0.failure()?));
        Some(engine::Error::Poisoned { cause })
    }

    pub(super) fn statistics(&self) -> crate::Statistics {
        let log = self.log.statistics();
        let syncs = self.handle.0.log_syncs();
        crate::Statistics {
            groups: log.groups,
            commands: self.commands.load(Ordering::Relaxed),
            syncs: log.groups,
            bytes: log.written_bytes,
            waiting: self.handle.0.waiting() as u64,
            group_sizes: syncs.entries,
            sync_micros: syncs.micros,
            apply_micros: self.handle.0.apply_micros(),
            ..crate::Statistics::default()
        }
    }

    pub(super) fn close(&self) {
        let shell = self.shell.lock().take();
        if let Some(shell) = shell {
            shell.stop();
        }
    }
}

impl Waiter<CommandResult> for Ticket {
    fn respond(self, result: Result<Response<CommandResult>, RegionError>) -> Option<Waker> {
        let result = match result {
            Ok(Response::Written(command_result)) => Ok(command_result),
            Ok(Response::Changed(regions)) => Ok(CommandResult::Changed(regions)),
            Ok(Response::Accepted) => Ok(CommandResult::Done),
            Err(error) => Err(error.into()),
        };
        self.complete(result)
    }

    fn allow_read(self, term: u64) -> Option<Waker> {
        Ticket::complete(self, Ok(CommandResult::Readable { term }))
    }
}

/// Converts a fatal raftstore error to an engine error.
pub(crate) fn to_engine_error(error: &raftstore::Error) -> engine::Error {
    match error {
        raftstore::Error::Engine(error) => error.clone(),
        raftstore::Error::Log(raft_log::Error::Failed(error)) => error.clone(),
        other => engine::Error::Corrupt {
            path: Path::new("store data").to_owned(),
            detail: other.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_key_mode_keeps_versions_together() {
        assert_eq!(split_key_encoding(ApiMode::V1, None), KeyEncoding::Encoded);
        assert_eq!(split_key_encoding(ApiMode::V1, Some(KeyMode::Txn)), KeyEncoding::Encoded);
        assert_eq!(split_key_encoding(ApiMode::V1, Some(KeyMode::Raw)), KeyEncoding::Raw);
    }
}
