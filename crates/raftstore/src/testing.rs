//! A deterministic in-process cluster for scripted tests. It runs the real store, applier, Raft log
//! and snapshot code on simulated disks, without threads or a clock.
//!
//! The test chooses each step, or calls [`Cluster::random_step`]. Randomized fault injection
//! belongs to the simulator (docs/internals/simulator.md).

#![allow(clippy::unwrap_used, reason = "tests report failure by panicking")]

mod machine;
mod network;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use engine::{ColumnFamily, Engine, MemoryEngine};
use raft_log::{LogBatch, RaftLog, RaftLogWriter};
use runtime::{
    Clock, Fs, Rng,
    sim::{SimClock, SimFs},
};
use types::{
    Bytes, Cf, KeyRange, Modify, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionError,
    RegionId, StoreId, TimeStamp,
};

use crate::{
    PeerView, RegionReport, SplitChild, StoreMessage,
    apply::{Applier, RangeJob, Task},
    config::StoreConfig,
    shell::{TickTimes, Views},
    snapshot::{Descriptor, Sending, Snapshots},
    split_check::{Layout, SplitJob},
    store::{self, Input, Output, Request, RequestKind, Response, Store, Token, check_read},
};

pub use machine::{KvMachine, command, put};
pub use network::TICK;
use network::{Filter, InFlight};

type OldValue = Option<Bytes>;

/// A running store and its pending background work.
#[derive(Debug)]
pub struct Node {
    /// The disk that holds the Raft log and the received snapshots.
    pub fs: SimFs,
    /// The store's storage engine.
    pub engine: Arc<MemoryEngine>,
    /// The store's Raft log.
    pub log: RaftLog,
    log_writer: RaftLogWriter,
    /// The store's outgoing and incoming snapshots.
    pub snapshots: Snapshots,
    /// The store's state machine.
    pub store: Store<OldValue>,
    applier: Applier<KvMachine>,
    tasks: VecDeque<Task>,
    /// The applier's jobs that have not run yet.
    pub range_jobs: VecDeque<RangeJob>,
    needs_log_sync: bool,
    needs_log_maintenance: bool,
    /// The number of ticks on which log maintenance has run.
    pub log_maintenance_runs: u64,
    needs_engine_sync: bool,
    snapshot_jobs: VecDeque<RegionId>,
    /// The peak number of concurrent snapshot generation jobs.
    pub max_snapshot_jobs: usize,
    checks: VecDeque<SplitJob>,
    fetches: VecDeque<store::EntryFetch>,
    /// The last published view of each peer.
    pub views: BTreeMap<RegionId, PeerView>,
    /// The same views as readers see them, with leases that expire in virtual time.
    reader_views: Views,
    tick_times: TickTimes,
    /// The tick of the store's pending lock scan request, if any.
    pub lock_scan_since: Option<u64>,
    /// The last published resolved timestamp of each region.
    pub resolved: BTreeMap<RegionId, TimeStamp>,
}

impl Node {
    /// Returns whether a reader could serve a read of `region` without the store's help.
    pub fn has_lease(&self, region: RegionId) -> bool {
        let views = &self.reader_views;
        views.check(region, views.read_stamp(), |_, has_lease| has_lease) == Some(true)
    }

    /// Fsyncs the Raft log without notifying the store.
    pub fn sync_log(&mut self) -> raft_log::Result<raft_log::Ticket> {
        self.log_writer.sync()
    }

    /// Puts the Raft log into a failed state, by failing the fsync of a write to a nonexistent
    /// region.
    pub fn break_log(&mut self) {
        let mut batch = LogBatch::new();
        batch.put_state(u64::MAX, Bytes::new());
        self.log.append(batch).unwrap();
        self.fs.fail_sync(0);
        self.log_writer.sync().unwrap_err();
    }
}

/// An image of a store's disk.
#[derive(Debug)]
pub struct Volume(SimFs, Arc<MemoryEngine>);

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was applied. Holds the key's previous value.
    Written(OldValue),
    /// The admin command was applied and resulted in these regions.
    Changed(Vec<Region>),
    /// The operation has started and completes asynchronously.
    Accepted,
    /// The point read returned this value.
    Read(Option<Bytes>),
    /// The scan returned these pairs, limited to the region's range.
    Scanned(Vec<(Bytes, Bytes)>),
    /// The request was rejected, or its result is undetermined.
    Error(RegionError),
}

/// The key or range that a read accesses in the default column family.
#[derive(Clone, Debug)]
enum ReadTarget {
    Key(Bytes),
    Range(KeyRange),
}

/// The kinds of background work that a store can have pending.
#[derive(Clone, Copy, Debug)]
enum Job {
    SyncLog,
    SyncEngine,
    Apply,
    Range,
    GenerateSnapshot,
    CheckSplit,
    FetchEntries,
}

/// The outputs that the cluster performs after all other outputs of a store's loop iteration.
#[derive(Debug, Default)]
struct Deferred {
    messages: Vec<(StoreMessage, Option<Sending>)>,
    cleared_reads: Vec<u64>,
    split_requests: Vec<(Region, Vec<Bytes>)>,
}

/// A set of stores connected by a simulated network.
#[derive(Debug)]
pub struct Cluster {
    /// The configuration of the stores that start from now on.
    pub config: StoreConfig,
    log_options: raft_log::Options,
    rng: Rng,
    /// The running stores.
    pub nodes: BTreeMap<StoreId, Node>,
    /// The recipients of the transfers that their senders have cancelled.
    pub cancelled_snapshots: Vec<(RegionId, PeerId)>,
    /// The disks and engines of the stopped stores.
    stopped: BTreeMap<StoreId, (SimFs, Arc<MemoryEngine>)>,
    network: Vec<InFlight>,
    filters: Vec<Filter>,
    now: u64,
    clock: Arc<SimClock>,
    /// The stores that receive no ticks in virtual time.
    pub paused: BTreeSet<StoreId>,
    /// The range of message delays in milliseconds, used when the test advances virtual time.
    pub delays: RangeInclusive<u64>,
    /// Whether each step checks the store's invariants, which is slow with many regions.
    pub checks_invariants: bool,
    /// Stores that can neither send nor receive messages.
    pub isolated: BTreeSet<StoreId>,
    /// Stores whose engine fsyncs are paused.
    pub engine_sync_paused: BTreeSet<StoreId>,
    /// The stores whose log fsyncs do not finish.
    pub log_sync_paused: BTreeSet<StoreId>,
    /// Stores whose appliers are paused.
    pub stalled: BTreeSet<StoreId>,
    /// Stores that neither install snapshots nor delete the data of replicas.
    pub range_jobs_paused: BTreeSet<StoreId>,
    /// Stores whose incoming snapshots are delayed until [`Cluster::end_slow_snapshots`].
    pub slow_receivers: BTreeSet<StoreId>,
    /// Regions whose snapshots are delayed until [`Cluster::end_slow_snapshots`].
    pub slow_snapshots: BTreeSet<RegionId>,
    /// The snapshot messages that are currently delayed.
    pub late_snapshots: Vec<StoreMessage>,
    /// The last heartbeat that the scheduler received for each region.
    pub reports: BTreeMap<RegionId, RegionReport>,
    /// The total number of region heartbeats.
    pub reported: u64,
    /// Whether the mock scheduler allocates IDs for split requests.
    pub splits: bool,
    /// The split requests that the mock scheduler ignored because `splits` was false.
    pub split_requests: Vec<(Region, Vec<Bytes>)>,
    /// The regions that each store has tried to fetch from the scheduler.
    pub fetched_regions: BTreeSet<(StoreId, RegionId)>,
    /// Whether snapshot generation fails.
    pub fail_snapshots: bool,
    /// The splits reported to the scheduler.
    pub reported_splits: Vec<Vec<Region>>,
    /// The result of each store's leader drain, as the numbers of transferred and remaining
    /// leaders.
    pub drained: BTreeMap<StoreId, (usize, usize)>,
    /// The follower read timestamps that passed the leader's timestamp check, each with the
    /// leader's store ID.
    pub read_at: Vec<(StoreId, TimeStamp)>,
    /// Whether to simulate an in-flight commit. If set, every follower read fails the leader's
    /// timestamp check and keeps waiting.
    pub commit_in_flight: bool,
    /// The outcomes of completed requests.
    pub outcomes: BTreeMap<Token, Outcome>,
    reads: BTreeMap<Token, ReadTarget>,
    /// The total number of messages sent.
    pub sent: u64,
    last_token: u64,
    next_id: u64,
}

fn dir() -> PathBuf {
    PathBuf::from("/store")
}

impl Cluster {
    /// Creates a cluster with the store IDs 1 to `stores`. One region covers all keys, with a peer
    /// on each of the first `replicas` stores.
    pub fn new(seed: u64, stores: u64, replicas: u64, config: StoreConfig) -> Cluster {
        let log_options = raft_log::Options { segment_bytes: 1 << 16, ..Default::default() };
        Cluster::with_log_options(seed, stores, replicas, config, log_options)
    }

    /// Like [`Cluster::new`], but with the given Raft log options.
    pub fn with_log_options(
        seed: u64,
        stores: u64,
        replicas: u64,
        config: StoreConfig,
        log_options: raft_log::Options,
    ) -> Cluster {
        let mut cluster = Cluster {
            config,
            log_options,
            rng: Rng::new(seed),
            nodes: BTreeMap::new(),
            cancelled_snapshots: Vec::new(),
            log_sync_paused: BTreeSet::new(),
            stopped: BTreeMap::new(),
            network: Vec::new(),
            filters: Vec::new(),
            now: 0,
            clock: Arc::new(SimClock::new(Duration::ZERO)),
            paused: BTreeSet::new(),
            delays: 1..=5,
            checks_invariants: true,
            isolated: BTreeSet::new(),
            engine_sync_paused: BTreeSet::new(),
            stalled: BTreeSet::new(),
            range_jobs_paused: BTreeSet::new(),
            slow_receivers: BTreeSet::new(),
            slow_snapshots: BTreeSet::new(),
            late_snapshots: Vec::new(),
            reports: BTreeMap::new(),
            reported: 0,
            splits: false,
            split_requests: Vec::new(),
            fetched_regions: BTreeSet::new(),
            fail_snapshots: false,
            reported_splits: Vec::new(),
            drained: BTreeMap::new(),
            read_at: Vec::new(),
            commit_in_flight: false,
            outcomes: BTreeMap::new(),
            reads: BTreeMap::new(),
            sent: 0,
            last_token: 0,
            next_id: 1000,
        };

        let member =
            |id: u64| Peer { id: PeerId(id), store_id: StoreId(id), role: PeerRole::Voter };
        let region = Region {
            id: RegionId(1),
            range: KeyRange::all(),
            epoch: RegionEpoch::FIRST,
            peers: (1..=replicas).map(member).collect(),
        };

        for id in 1..=stores {
            let engine = MemoryEngine::with_journal();
            if id <= replicas {
                store::bootstrap(&engine, std::slice::from_ref(&region)).unwrap();
            }
            let fs = SimFs::new();
            fs.create_dir_all(&dir()).unwrap();
            fs.sync_dir(Path::new("/")).unwrap();
            cluster.stopped.insert(StoreId(id), (fs, Arc::new(engine)));
            cluster.start(StoreId(id));
        }
        cluster
    }

    /// Allocates an unused ID.
    pub fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Starts a stopped store from its disk.
    pub fn start(&mut self, id: StoreId) {
        let Some((fs, engine)) = self.stopped.remove(&id) else { return };
        let shared: Arc<dyn Fs> = Arc::new(fs.clone());
        let (log, log_writer) =
            RaftLog::open(Arc::clone(&shared), &dir().join("raft"), &self.log_options).unwrap();
        let snapshots = Snapshots::open(shared, &dir().join("snapshots"), engine.clone()).unwrap();

        let config = StoreConfig { store_id: id, ..self.config.clone() };
        let rng = self.rng.fork();
        let store = Store::open(
            config,
            Arc::clone(&engine) as Arc<dyn Engine>,
            log.clone(),
            &snapshots,
            rng,
        )
        .unwrap_or_else(|error| panic!("store {id}: {error}"));
        let applier = Applier::new(Arc::clone(&engine) as Arc<dyn Engine>, KvMachine);

        let node = Node {
            fs,
            engine,
            log,
            log_writer,
            snapshots,
            store,
            applier,
            tasks: VecDeque::new(),
            range_jobs: VecDeque::new(),
            needs_log_sync: false,
            needs_log_maintenance: false,
            log_maintenance_runs: 0,
            needs_engine_sync: false,
            snapshot_jobs: VecDeque::new(),
            max_snapshot_jobs: 0,
            checks: VecDeque::new(),
            fetches: VecDeque::new(),
            views: BTreeMap::new(),
            reader_views: Views::new(self.clock.clone(), Duration::from_millis(TICK)),
            tick_times: TickTimes::new(self.clock.monotonic()),
            lock_scan_since: None,
            resolved: BTreeMap::new(),
        };
        self.nodes.insert(id, node);
        self.handle_ready(id);
    }

    /// Simulates a power loss on a store. Writes that were not fsynced may be lost.
    pub fn crash(&mut self, id: StoreId) {
        let Some(node) = self.nodes.remove(&id) else { return };
        let fs = node.fs.crash(&mut self.rng);
        let engine = Arc::new(node.engine.crash(&mut self.rng));
        self.stopped.insert(id, (fs, engine));
    }

    /// Like [`Cluster::crash`], but the engine keeps exactly the first `batches` of its unsynced
    /// writes.
    pub fn crash_keeping(&mut self, id: StoreId, batches: usize) {
        let Some(node) = self.nodes.remove(&id) else { return };
        let unsynced = node.engine.unsynced();
        assert!(batches <= unsynced, "store {id} has only {unsynced} unsynced writes");
        // The engine uses its first random number as the number of surviving writes.
        let is_match = |seed: &u64| Rng::new(*seed).range(0..=unsynced as u64) == batches as u64;
        let mut rng = Rng::new((0..u64::MAX).find(is_match).unwrap());
        let engine = Arc::new(node.engine.crash(&mut rng));
        self.stopped.insert(id, (node.fs.crash(&mut self.rng), engine));
    }

    /// Resets a stopped store's engine to its bootstrap state, to simulate the loss of durable
    /// data.
    pub fn lose_engine(&mut self, id: StoreId, first: &Region) {
        let engine = MemoryEngine::with_journal();
        store::bootstrap(&engine, std::slice::from_ref(first)).unwrap();
        if let Some((_, lost)) = self.stopped.get_mut(&id) {
            *lost = Arc::new(engine);
        }
    }

    /// Deletes a stopped store's Raft log, and runs the recovery of `tinykv recover log`. Returns
    /// the number of reset replicas.
    pub fn lose_log(&mut self, id: StoreId) -> usize {
        let (fs, _) = &self.stopped[&id];
        for path in fs.list(&dir().join("raft")).unwrap() {
            fs.remove(&path).unwrap();
        }
        self.recover_log(id)
    }

    /// Returns a crash-consistent image of a running store's disk.
    pub fn copy_volume(&mut self, id: StoreId) -> Volume {
        let node = &self.nodes[&id];
        Volume(node.fs.crash(&mut self.rng), Arc::new(node.engine.crash(&mut self.rng)))
    }

    /// Stops a store, and replaces its disk with an image.
    pub fn restore_volume(&mut self, id: StoreId, Volume(fs, engine): Volume) {
        self.nodes.remove(&id);
        self.stopped.insert(id, (fs, engine));
    }

    /// Runs `tinykv recover log` on a stopped store. Returns the number of reset replicas.
    pub fn recover_log(&mut self, id: StoreId) -> usize {
        let (fs, engine) = &self.stopped[&id];
        let fs: Arc<dyn Fs> = Arc::new(fs.clone());
        let log_dir = dir().join("raft");
        let (log, mut writer) = RaftLog::open(fs.clone(), &log_dir, &self.log_options).unwrap();
        let snapshots = Snapshots::open(fs, &dir().join("snapshots"), engine.clone()).unwrap();
        let count = store::recover_log(&**engine, &log, &snapshots, self.now + 1).unwrap();
        writer.sync().unwrap();
        count
    }

    /// Returns the IDs of the stopped stores.
    pub fn stopped(&self) -> Vec<StoreId> {
        self.stopped.keys().copied().collect()
    }

    /// Sends a request to a store. Returns the token under which the outcome will be recorded.
    pub fn request(&mut self, to: StoreId, region: &Region, kind: RequestKind) -> Token {
        self.last_token += 1;
        let token = Token(self.last_token);
        let Some(node) = self.nodes.get_mut(&to) else { return token };
        let request = Request {
            token,
            region_id: region.id,
            epoch: region.epoch,
            store_id: StoreId(0),
            kind,
        };
        node.store.step(Input::Request(request)).unwrap();
        self.handle_ready(to);
        token
    }

    /// Sends a single-key write to a store.
    ///
    /// # Panics
    /// Panics if `change` is a range deletion.
    pub fn write(&mut self, to: StoreId, region: &Region, change: &Modify) -> Token {
        let (Modify::Put { key, .. } | Modify::Delete { key, .. }) = change else {
            panic!("expected a single-key write, got {change:?}");
        };
        let first = key.clone();
        let last = key.clone();
        let command = command(std::slice::from_ref(change));
        self.request(
            to,
            region,
            RequestKind::Write {
                first,
                last,
                command,
                term: None,
                unlogged_locks: Vec::new(),
                is_urgent: false,
            },
        )
    }

    /// Sends a put to a store.
    pub fn put(&mut self, to: StoreId, region: &Region, key: &str, value: &str) -> Token {
        self.write(to, region, &put(key, value))
    }

    /// Sends a point read to a store.
    pub fn get(&mut self, to: StoreId, region: &Region, key: &str, replica_read: bool) -> Token {
        let key = Bytes::copy_from_slice(key.as_bytes());
        self.read(to, region, ReadTarget::Key(key), replica_read)
    }

    /// Sends a scan to a store, which must be the leader. The scan covers the part of `range` that
    /// is in the region.
    pub fn scan(&mut self, to: StoreId, region: &Region, range: KeyRange) -> Token {
        self.read(to, region, ReadTarget::Range(range), false)
    }

    fn read(
        &mut self,
        to: StoreId,
        region: &Region,
        target: ReadTarget,
        replica_read: bool,
    ) -> Token {
        self.reads.insert(Token(self.last_token + 1), target);
        self.request(to, region, RequestKind::Read { replica_read })
    }

    /// Sends a point read to a store, for a transaction that reads at `ts`.
    pub fn get_at(&mut self, to: StoreId, region: &Region, key: &str, ts: TimeStamp) -> Token {
        let key = Bytes::copy_from_slice(key.as_bytes());
        self.reads.insert(Token(self.last_token + 1), ReadTarget::Key(key));
        self.request(to, region, RequestKind::ReadAt { ts })
    }

    /// Completes a store's pending lock scan with the timestamp `ts` and the `locked` ranges.
    /// Returns false if no scan is pending.
    pub fn resolve(&mut self, id: StoreId, ts: u64, locked: &[(KeyRange, TimeStamp)]) -> bool {
        let pending = self.nodes.get_mut(&id).and_then(|node| node.lock_scan_since.take());
        if let Some(since) = pending {
            self.step(
                id,
                Input::LocksScanned { since, ts: TimeStamp(ts), locked: locked.to_vec() },
            );
        }
        pending.is_some()
    }

    /// Returns the leader's store and region for `key`. If several peers claim to lead, picks the
    /// one with the highest epoch version and then the highest term.
    pub fn leader_of(&self, key: &[u8]) -> Option<(StoreId, Region)> {
        let mut best: Option<((u64, u64), StoreId, &Region)> = None;
        for (id, node) in &self.nodes {
            for region in node.store.regions().filter(|region| region.range.contains(key)) {
                let Some(status) = node.store.raft_status(region.id) else { continue };
                let rank = (region.epoch.version, status.term);
                let is_leader = status.role == raft::RoleKind::Leader;
                if is_leader && best.as_ref().is_none_or(|best| best.0 < rank) {
                    best = Some((rank, *id, region));
                }
            }
        }
        best.map(|(_, id, region)| (id, region.clone()))
    }

    /// Collects and performs a store's outputs, and checks its invariants.
    fn handle_ready(&mut self, id: StoreId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let outputs =
            node.store.handle_ready().unwrap_or_else(|error| panic!("store {id}: {error}"));
        if self.checks_invariants
            && let Err(violation) = node.store.check_invariants()
        {
            panic!("store {id}: {violation}");
        }

        let mut deferred = Deferred::default();
        for output in outputs {
            self.perform(id, output, &mut deferred);
        }

        for (message, snapshot) in deferred.messages {
            self.sent += 1;
            self.post(message, snapshot);
        }
        for number in deferred.cleared_reads {
            self.step(id, Input::ReadCleared(number));
        }
        for (region, keys) in deferred.split_requests {
            if !self.splits {
                self.split_requests.push((region, keys));
                continue;
            }
            let children = keys.into_iter().map(|key| self.child_at(&region, key)).collect();
            self.request(id, &region, RequestKind::Split { children });
        }
    }

    fn perform(&mut self, id: StoreId, output: Output<OldValue>, deferred: &mut Deferred) {
        let node = self.nodes.get_mut(&id).unwrap();
        match output {
            Output::Send(message) => {
                let message = Box::new(message);
                let snapshot = Descriptor::of(&message).map(|it| node.snapshots.send(&it).unwrap());
                deferred.messages.push((*message, snapshot));
            }
            Output::SyncLog => {
                node.needs_log_sync = true;
                node.needs_log_maintenance = true;
            }
            Output::MaintainLog => node.needs_log_maintenance = true,
            Output::SyncEngine => node.needs_engine_sync = true,
            Output::Apply(task) => node.tasks.push_back(task),
            Output::Install { peer_id, descriptor } => {
                node.tasks.push_back(node.snapshots.install_task(peer_id, descriptor));
            }
            Output::GenerateSnapshot { region_id } => {
                node.snapshot_jobs.push_back(region_id);
                node.max_snapshot_jobs = node.max_snapshot_jobs.max(node.snapshot_jobs.len());
            }
            Output::DeleteReceivedSnapshot { region_id, applied } => {
                node.snapshots.delete_received(region_id, applied).unwrap();
            }
            Output::CancelSnapshot { region_id, to } => {
                self.cancelled_snapshots.push((region_id, to))
            }
            Output::DeleteGeneratedSnapshot { region_id, applied } => {
                node.snapshots.delete_generated(region_id, applied);
            }
            Output::Reply { token, result } => {
                let outcome = match result {
                    Ok(Response::Written(old_value)) => Outcome::Written(old_value),
                    Ok(Response::Changed(regions)) => Outcome::Changed(regions),
                    Ok(Response::Accepted) => Outcome::Accepted,
                    Err(error) => Outcome::Error(error),
                };
                self.record_outcome(token, outcome);
            }
            Output::Read { token, region_id, version, term } => {
                let snapshot = node.engine.snapshot().unwrap();
                let outcome = match check_read(&*snapshot, region_id, version, term) {
                    Ok(region) => self.reads[&token].read_from(&*snapshot, region),
                    Err(error) => Outcome::Error(error.unwrap()),
                };
                self.record_outcome(token, outcome);
            }
            Output::View(view) => {
                node.resolved.entry(view.region.id).and_modify(|ts| *ts = view.resolved_ts);
                node.reader_views.put(PeerView::clone(&view), &node.tick_times);
                node.views.insert(view.region.id, *view);
            }
            Output::Lease { region_id, lease } => {
                node.reader_views.renew(region_id, lease, &node.tick_times);
                node.views.entry(region_id).and_modify(|view| view.lease = lease);
            }
            Output::LeaseDuration { ticks } => node.reader_views.set_lease_ticks(ticks),
            Output::PledgesRenewed { ticks } => {
                node.reader_views.renew_pledges(&ticks, &node.tick_times)
            }
            Output::PeerStopped { region_id } => node.reader_views.remove(region_id),
            Output::Report(report) => {
                self.reported += 1;
                self.reports.insert(report.region.id, *report);
            }
            Output::FetchRegion { region_id, .. } => {
                self.fetched_regions.insert((id, region_id));
            }
            Output::ScanLocks { since } => node.lock_scan_since = Some(since),
            Output::Resolved { regions } => node.resolved.extend(regions),
            Output::CheckReadTs { number, ts, .. } if !self.commit_in_flight => {
                self.read_at.push((id, ts));
                deferred.cleared_reads.push(number);
            }
            Output::CheckReadTs { .. }
            | Output::ResolveFinished
            | Output::AllocateId
            | Output::ReportLogMark(_) => {}
            Output::CheckSplit(job) => node.checks.push_back(job),
            Output::FetchEntries(fetch) => node.fetches.push_back(fetch),
            Output::AskSplit { region, keys } => deferred.split_requests.push((region, keys)),
            Output::ReportSplit { regions } => self.reported_splits.push(regions),
            Output::LeadersDrained { transferred, remaining } => {
                assert!(
                    self.drained.insert(id, (transferred, remaining)).is_none(),
                    "a drain should be reported only once"
                );
            }
        }
    }

    fn record_outcome(&mut self, token: Token, outcome: Outcome) {
        let previous = self.outcomes.insert(token, outcome);
        assert!(previous.is_none(), "{token:?} received two responses");
    }

    fn step(&mut self, id: StoreId, input: Input<OldValue>) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if matches!(input, Input::Tick) {
            node.tick_times.record_tick(self.clock.monotonic());
        }
        node.store.step(input).unwrap_or_else(|error| panic!("store {id}: {error}"));
        self.handle_ready(id);
    }

    /// Delivers an input to a store.
    pub fn input(&mut self, id: StoreId, input: Input<Option<Bytes>>) {
        self.step(id, input);
    }

    /// Delivers the scheduler's state of a region to a store.
    pub fn region_fetched(&mut self, id: StoreId, region: Region) {
        self.step(id, Input::RegionFetched(region));
    }

    /// Delivers one tick to a store, and runs log maintenance if the log has changed.
    pub fn tick(&mut self, id: StoreId) {
        self.step(id, Input::Tick);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if std::mem::take(&mut node.needs_log_maintenance) {
            node.log_maintenance_runs += 1;
            while node.log_writer.maintain(1 << 20).unwrap().more {}
        }
    }

    /// Runs one randomly chosen background job of a store, such as an fsync or an apply batch.
    /// Returns false if none is ready.
    pub fn work(&mut self, id: StoreId) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else { return false };
        let jobs = [
            (Job::SyncLog, node.needs_log_sync && !self.log_sync_paused.contains(&id)),
            (Job::SyncEngine, node.needs_engine_sync && !self.engine_sync_paused.contains(&id)),
            (Job::Apply, !node.tasks.is_empty() && !self.stalled.contains(&id)),
            (Job::Range, !node.range_jobs.is_empty() && !self.range_jobs_paused.contains(&id)),
            (Job::GenerateSnapshot, !node.snapshot_jobs.is_empty()),
            (Job::CheckSplit, !node.checks.is_empty()),
            (Job::FetchEntries, !node.fetches.is_empty()),
        ];
        let ready_jobs: Vec<Job> =
            jobs.into_iter().filter(|(_, is_ready)| *is_ready).map(|(job, _)| job).collect();
        if ready_jobs.is_empty() {
            return false;
        }

        let chosen = ready_jobs[self.rng.range(0..ready_jobs.len() as u64) as usize];
        let input = match chosen {
            Job::SyncLog => {
                node.needs_log_sync = false;
                Input::LogSynced(node.log_writer.sync().unwrap())
            }
            Job::SyncEngine => {
                node.needs_engine_sync = false;
                node.engine.sync().unwrap();
                Input::EngineSynced
            }
            Job::Apply => {
                let count = self.rng.range(1..=node.tasks.len() as u64) as usize;
                let tasks: Vec<_> = node.tasks.drain(..count).collect();
                let results = node.applier.apply(tasks).unwrap();
                if self.checks_invariants {
                    node.applier.check_invariants().unwrap();
                }
                node.range_jobs.extend(node.applier.take_jobs());
                node.tasks.extend(node.applier.take_prefetch().map(|_| Task::Prefetched));
                Input::Applied(results)
            }
            Job::Range => {
                let result = node.range_jobs.pop_front().unwrap().run(&*node.engine);
                node.tasks.push_back(Task::Finish(result));
                return true;
            }
            Job::GenerateSnapshot => {
                let region_id = node.snapshot_jobs.pop_front().unwrap();
                let descriptor = if self.fail_snapshots {
                    None
                } else {
                    node.snapshots.generate(region_id).unwrap_or_default()
                };
                Input::SnapshotGenerated { region_id, descriptor }
            }
            Job::FetchEntries => Input::EntriesFetched(
                node.fetches.pop_front().unwrap().run(&node.store.cx.log).unwrap(),
            ),
            Job::CheckSplit => {
                let job = node.checks.pop_front().unwrap();
                let found = job.run(&*node.engine, Layout::RAW);
                let found = found.unwrap_or_else(|_| job.estimate(&*node.engine));
                let SplitJob { region_id, epoch, .. } = job;
                Input::SplitChecked { region_id, epoch, found }
            }
        };

        self.step(id, input);
        true
    }

    /// Performs one random step: a tick, a message delivery or a background job.
    pub fn random_step(&mut self) {
        let ids: Vec<StoreId> = self.nodes.keys().copied().collect();
        if ids.is_empty() {
            return;
        }
        let id = ids[self.rng.range(0..ids.len() as u64) as usize];
        match self.rng.range(0..100) {
            0..3 => self.tick(id),
            3..50 => {
                self.deliver();
            }
            _ => {
                self.work(id);
            }
        }
    }

    /// Runs the cluster until `done` returns true. Each round ticks every store, and then delivers
    /// all messages and runs all background jobs. `condition` describes the awaited state for the
    /// panic message.
    ///
    /// # Panics
    /// Panics if `done` is still false after `max_ticks` rounds.
    pub fn run_until(
        &mut self,
        max_ticks: u32,
        condition: &str,
        mut done: impl FnMut(&mut Cluster) -> bool,
    ) {
        for _ in 0..max_ticks {
            let ids: Vec<StoreId> = self.nodes.keys().copied().collect();
            for id in &ids {
                self.tick(*id);
            }

            for _ in 0..10_000 {
                let mut made_progress = self.deliver();
                for id in &ids {
                    made_progress |= self.work(*id);
                }
                if !made_progress {
                    break;
                }
            }

            if done(self) {
                return;
            }
        }
        panic!("timed out waiting until {condition}\n{}", self.describe());
    }

    /// Returns a status line for each peer on each running store.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for (id, node) in &self.nodes {
            for status in node.store.statuses() {
                text += &format!("store {id}: {status}\n");
            }
        }
        text
    }

    /// Returns the snapshot files on all running stores.
    pub fn snapshot_files(&self) -> Vec<(StoreId, PathBuf)> {
        let files = |(id, node): (&StoreId, &Node)| {
            let files = node.fs.list(&dir().join("snapshots")).unwrap();
            files.into_iter().map(|file| (*id, file)).collect::<Vec<_>>()
        };
        self.nodes.iter().flat_map(files).collect()
    }

    /// Returns a region's key/value pairs on a store.
    pub fn pairs(&self, id: StoreId, region: &Region) -> Vec<(Bytes, Bytes)> {
        pairs(&*self.nodes[&id].engine.snapshot().unwrap(), &region.range)
    }

    /// Returns the value of a key in a store's engine.
    pub fn value(&self, id: StoreId, cf: Cf, key: &str) -> Option<Bytes> {
        self.nodes[&id]
            .engine
            .snapshot()
            .unwrap()
            .get(ColumnFamily::from(cf), key.as_bytes())
            .unwrap()
    }

    /// Allocates the IDs for a split of `region` at `key`.
    pub fn split_child(&mut self, region: &Region, key: &str) -> SplitChild {
        self.child_at(region, Bytes::copy_from_slice(key.as_bytes()))
    }

    fn child_at(&mut self, region: &Region, start: Bytes) -> SplitChild {
        SplitChild {
            start,
            region_id: RegionId(self.new_id()),
            peer_ids: region.peers.iter().map(|_| PeerId(self.new_id())).collect(),
        }
    }

    /// Returns the cluster's seeded random number generator.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }
}

impl ReadTarget {
    fn read_from(&self, snapshot: &dyn engine::Snapshot, region: Region) -> Outcome {
        match self {
            ReadTarget::Key(key) if !region.range.contains(key) => {
                let key = key.clone();
                let region = Box::new(region);
                Outcome::Error(RegionError::KeyNotInRegion { key, region })
            }
            ReadTarget::Key(key) => {
                Outcome::Read(snapshot.get(ColumnFamily::Default, key).unwrap())
            }
            ReadTarget::Range(range) => {
                Outcome::Scanned(pairs(snapshot, &range.intersect(&region.range)))
            }
        }
    }
}

fn pairs(snapshot: &dyn engine::Snapshot, range: &KeyRange) -> Vec<(Bytes, Bytes)> {
    let mut iter = snapshot.iter(ColumnFamily::Default, range).unwrap();
    let mut pairs = Vec::new();
    let mut valid = iter.seek_to_first().unwrap();
    while valid {
        pairs.push((iter.key_bytes(), iter.value_bytes()));
        valid = iter.next().unwrap();
    }
    pairs
}
