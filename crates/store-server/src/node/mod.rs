//! Assembles a store: data, place in the cluster, replication, services, reports.

mod data;
pub(crate) mod disk;
mod fsync;
mod leader_transfer;
mod leadership;
mod metrics;
pub(crate) mod offline;

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use config::{Config, Machine, StartError, StopCause, as_configured, bytes, reachable_address};
use engine::{Engine, data_dir::DataDir};
use proto::{
    Leaving,
    deadlock::deadlock_server::DeadlockServer,
    health::health_server::HealthServer,
    internal::{
        raw_export_server::RawExportServer, store_recovery_server::StoreRecoveryServer,
        txn_export_server::TxnExportServer,
    },
    tikvpb::tikv_server::TikvServer,
    tinykvpb::tiny_kv_server::TinyKvServer,
};
use raftstore::{
    Lease, RegionReport, StoreConfig, shell::Events, split_check::SplitLimits, store::DiskRoom,
};
use rpc::{
    admission::memory_quota::entering,
    monitoring::{health::HealthService, metrics::Metrics, probes::Probes},
    net::{
        listen::{self, Protocol, bind_when_available, local_addr},
        mux::HttpMux,
    },
    process::{Process, blocking},
    timer,
};
use runtime::{Pool, Rng};
use storage::{RaftHandle, Replication, Storage, StorageOptions};
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore, watch},
    task::JoinSet,
};
use types::{Bytes, ClusterLevel, Code, KeyRange, Region, RegionId, Seen, StoreId, limits};

use crate::{
    kv::{KvService, feedback::Feedback, latency::RpcLatency, reads::Reads, txn::OnMissing},
    node::{
        data::{StoreData, agree_on_api_mode},
        leader_transfer::{LeaderTransfer, Outcome},
        leadership::Leadership,
        metrics::{ReadMetrics, StoreHealth, StoreMetrics, TransportMetrics},
    },
    scheduler_client::{
        SchedulerClient, StoreMeta, StoreReport,
        heartbeats::{Heartbeats, Reporting},
        operators::OperatorRunner,
        registration::Registrar,
        store_to_proto,
        unreported::Unreported,
    },
    service::{
        deadlock::DeadlockService,
        forward::Forwarding,
        mux::{StoreGate, StoreMux},
        presence::PresenceService,
        raw_export::RawExportService,
        recovery::RecoveryService,
        status,
        tikv::TikvService,
        tinykv::TinyKvService,
        txn_export::TxnExportService,
    },
    transport::{self, StoreTransport},
    workers::{deadlock_detector::DeadlockDetector, mvcc_gc, resolved_ts::Resolver},
};

/// Keys that one step of the search for expired keys looks at, between which it makes room for others.
const SWEEP_KEYS: usize = 4096;

/// How long a store that has regions for itself may take to lead them before it is called ready nevertheless, and how
/// many of them are waited for.
const LED_WITHIN: Duration = Duration::from_secs(3);
const LED_REGIONS: usize = 16;

/// A running store.
#[derive(Debug)]
pub struct StoreNode {
    addr: Option<SocketAddr>,
    address: String,
    status_addr: Option<SocketAddr>,
    storage: Storage,
    reads: Reads,
    transport: Arc<StoreTransport>,
    hand_over: LeaderTransfer,
    /// Locked as long as this lives. `None`: nothing is kept.
    _data_dir: Option<DataDir>,
}

impl StoreNode {
    /// Starts a store, the one of this process that is counted `nth` from 0; what it runs goes into `tasks`. Empty addresses
    /// open no sockets.
    pub async fn start(
        config: &Arc<Config>,
        nth: usize,
        process: &Process,
        placement: SchedulerClient,
        tasks: &mut JoinSet<()>,
    ) -> Result<StoreNode, StartError> {
        let listener = bind_when_available(&config.server.addr).await?;
        let status_listener = bind_when_available(&config.server.status_addr).await?;
        let addr = local_addr(listener.as_ref())?;
        let status_addr = local_addr(status_listener.as_ref())?;

        let cluster = agree_on_api_mode(config, nth, process, &placement).await?;
        let mut config = Arc::clone(config);
        if config.storage.api != cluster.api {
            tracing::info!(api = %cluster.api, "the cluster's API mode");
            Arc::make_mut(&mut config).storage.api = cluster.api;
        }
        let config = &config;
        if let Some(rights) = &process.access.rights {
            rights.set_api(cluster.api);
        }
        let start_timestamp_s = process.clock.wall().as_secs();
        let data = StoreData::open(config, nth, process, &placement, &cluster).await?;
        let StoreData { ident, engine, log, log_writer, snapshots, dir } = data;
        let store = StoreMeta {
            id: ident.store_id,
            address: match addr {
                Some(addr) => reachable_address(config, addr).await,
                None => format!("embedded-store-{}", ident.store_id),
            },
            status_address: status_addr
                .map(|addr| as_configured(&config.server.status_addr, addr))
                .unwrap_or_default(),
            labels: config.node.labels.clone().into_iter().collect(),
            start_timestamp_s,
        };
        let start = Rng::from_entropy().u64();
        let (cluster_id, store_id) = (ident.cluster_id, ident.store_id);
        let gate = StoreGate::new(PresenceService { cluster_id, store_id, start });
        if let Some(listener) = listener {
            let served = listen::serve(listener, Protocol::Http2, gate.clone(), process.acceptor());
            tasks.spawn(served);
        }
        let place = Registrar::register(&placement, &store, &engine, &log, &cluster, start).await?;
        let level = place.level();

        let addresses = Arc::new(placement.clone());
        let (transport, transport_service) = StoreTransport::new(
            ident.cluster_id,
            ident.store_id,
            level.clone(),
            place.incarnation(),
            addresses,
            transport::Options::for_memory(bytes(config.memory.messages())),
        );
        let unreported = Unreported::default();
        let events = Arc::new(StoreEvents {
            process: process.clone(),
            placement: placement.clone(),
            runtime: Handle::current(),
            unreported: unreported.clone(),
            lookups: Arc::new(Semaphore::new(limits::REGION_LOOKUPS_MAX)),
            told: OnceLock::new(),
            handed_over: watch::Sender::new(None),
            leadership: Leadership::new(ident.store_id, process.clock.clone()),
        });
        let replication = Replication {
            config: store_config(config, ident.store_id),
            tick: config.raftstore.raft_base_tick_interval,
            log,
            log_writer,
            snapshots: snapshots.clone(),
            transport: Arc::clone(&transport) as Arc<dyn raftstore::shell::Transport>,
            events: Arc::clone(&events) as Arc<dyn Events>,
            rng: Rng::from_entropy(),
            disk_room: match &dir {
                Some(dir) => disk::watched(dir.path().to_owned(), Arc::clone(&engine)),
                None => Arc::new(DiskRoom::default),
            },
        };
        let options = StorageOptions {
            latch: Some(Arc::new(placement.clone())),
            timestamps: Some(Arc::new(placement.clone())),
        };
        let (opened, clock) = (Arc::clone(&engine), process.clock.clone());
        let storage = blocking(move || Storage::open(opened, clock, replication, options)).await?;
        let raft = storage.raft().clone();
        transport.start(Arc::new(raft.clone()), snapshots);

        let orders = OperatorRunner::new(placement.clone(), {
            let raft = raft.clone();
            Arc::new(move |region, epoch, kind| raft.admin(region, epoch, kind))
        });
        let is_leaving = Arc::<AtomicBool>::default();
        let forgotten = Arc::<Notify>::default();
        let reporting = Reporting {
            store: store.clone(),
            forgotten: Arc::clone(&forgotten),
            seen: {
                let storage = storage.clone();
                Box::new(move || storage.seen())
            },
            tick: config.raftstore.raft_base_tick_interval,
            store_interval: config.raftstore.pd_store_heartbeat_tick_interval,
            store_report: {
                let store = Reported {
                    engine: Arc::clone(&engine),
                    storage: storage.clone(),
                    dir: dir.as_ref().map(|dir| dir.path().to_owned()),
                    start_timestamp_s,
                    is_leaving: Arc::clone(&is_leaving),
                };
                Box::new(move || store.report())
            },
            resolved_ts: {
                let storage = storage.clone();
                Box::new(move || storage.resolved_ts(&KeyRange::all()))
            },
            resolve_interval: config.resolved_ts.advance_ts_interval,
            resend: {
                let raft = raft.clone();
                Box::new(move || raft.report_all())
            },
            on_order: {
                let orders = orders.clone();
                Box::new(move |order| orders.carry_out(order))
            },
        };
        let (told, gc_placement) = (placement.clone(), placement.clone());
        let heartbeats = Heartbeats::start(placement, reporting, process, tasks);
        let interval = config.raftstore.pd_store_heartbeat_tick_interval;
        tasks.spawn(place.keep_renewing(interval, forgotten, process.clone()));
        let hand_over = LeaderTransfer {
            heartbeats: heartbeats.clone(),
            is_leaving,
            outcome: events.handed_over.subscribe(),
            within: config.server.graceful_shutdown_timeout,
        };
        let resolver = Resolver::new(storage.clone(), told.clone(), process.clock.clone());
        let _ = events.told.set(Told { heartbeats, orders, resolver, raft: raft.clone() });
        // What was said before nobody has heard.
        raft.report_all();
        let led = until_led(&raft, &told, ident.store_id);
        if tokio::time::timeout(LED_WITHIN, led).await.is_err() {
            tracing::warn!("the regions of this store are not served yet");
        }

        let times = RpcLatency::new(process.clock.clone());
        let reads = reads(config, process)?;
        if addr.is_some() {
            let detector =
                DeadlockDetector::new(storage.clone(), told.clone(), process.clock.clone());
            let times = times.clone();
            let forwarding = Forwarding::new(told.clone(), store.address.clone());
            let feedback = Feedback::new(start_timestamp_s);
            let kv =
                KvService::new(storage.clone(), told, unreported, times, reads.clone(), feedback)
                    .with_detector(detector.clone());
            let on_missing = match config.compat.tinykv_commit_missing {
                true => OnMissing::Succeed,
                false => OnMissing::Fail,
            };
            let memory = reads.memory().clone();
            let leaving = Leaving::counted(move |piece| memory.count(piece));
            let (requests, backlog) = (config.memory.requests(), config.memory.backlog());
            let entering = entering(bytes(requests), bytes(backlog), reads.memory().clone());
            gate.open(StoreMux {
                forwarding,
                tikv: TikvServer::new(TikvService::new(kv.clone(), process.phase()))
                    .max_decoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX)
                    .entering(entering.clone())
                    .leaving(leaving.clone()),
                txn_export: TxnExportServer::new(TxnExportService(kv.clone())),
                tinykv: TinyKvServer::new(TinyKvService::new(kv, on_missing))
                    .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
                    .entering(entering)
                    .leaving(leaving),
                health: HealthServer::new(HealthService::new(StoreMux::SERVICES, process.phase())),
                deadlock: DeadlockServer::new(DeadlockService::new(detector)),
                transport: transport_service,
                recovery: StoreRecoveryServer::new(RecoveryService::new(
                    storage.clone(),
                    store_to_proto(&store),
                )),
                raw_export: RawExportServer::new(RawExportService::new(
                    storage.clone(),
                    reads.clone(),
                )),
            });
        }
        if let Some(listener) = status_listener {
            let store = StoreMetrics { storage: storage.clone(), engine: Arc::clone(&engine) };
            let transport = TransportMetrics(transport.counters());
            let health = StoreHealth {
                storage: storage.clone(),
                engine: Arc::clone(&engine),
                dir: dir.as_ref().map(|dir| dir.path().to_owned()),
            };
            let metrics = Metrics::new(vec![
                Box::new(store),
                Box::new(health),
                Box::new(times),
                Box::new(ReadMetrics(reads.clone())),
                Box::new(transport),
            ]);
            let probes = Probes::new(process, metrics);
            let router = status::router(probes, config.clone(), storage.clone(), engine);
            let served =
                listen::serve(listener, Protocol::Any, HttpMux(router), process.acceptor());
            tasks.spawn(served);
        }
        tasks.spawn(mvcc_gc::run(
            storage.clone(),
            gc_placement,
            config.gc.poll_safe_point_interval,
            process.clone(),
        ));
        tasks.spawn(record_seen(storage.clone(), level, process.clone()));
        if config.storage.api.has_ttl() {
            tasks.spawn(sweep(
                storage.clone(),
                config.storage.ttl_check_poll_interval,
                process.clone(),
            ));
        }
        let address = store.address;
        Ok(StoreNode {
            addr,
            address,
            status_addr,
            storage,
            reads,
            transport,
            hand_over,
            _data_dir: dir,
        })
    }

    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// What others dial, if they can.
    pub fn address(&self) -> Option<String> {
        self.addr.map(|_| self.address.clone())
    }

    pub fn status_addr(&self) -> Option<SocketAddr> {
        self.status_addr
    }

    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Has others lead what this store leads, while it serves on; `stopping` are the stores of this process.
    pub async fn hand_over(&self, stopping: Vec<StoreId>) {
        self.hand_over.run(self.storage.raft(), stopping).await;
    }

    /// Ends the streams of other stores, which never end by themselves. What is proposed from here on is not answered.
    pub fn disconnect(&self) {
        self.transport.stop();
    }

    /// Answers what waits and stops. Blocks.
    pub fn stop(self) {
        self.reads.stop();
        self.storage.shutdown();
    }
}

/// Waits until the regions of which nobody else has a replica are led, and the scheduler knows it: who is told that the
/// store is ready may use them.
async fn until_led(raft: &RaftHandle, placement: &SchedulerClient, own: StoreId) {
    let mut views = raft.views().all();
    views.retain(|view| view.region.peers.iter().all(|peer| peer.store_id == own));
    for view in views.iter().take(LED_REGIONS) {
        let id = view.region.id;
        while raft.views().find(id).is_some_and(|view| view.lease == Lease::None)
            || matches!(placement.knows_leader(id).await, Ok(false))
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Where long reads run.
fn reads(config: &Config, process: &Process) -> Result<Reads, StartError> {
    let clock = process.clock.clone();
    let threads = config.readpool.threads(Machine::processors());
    let waiting_max = threads.saturating_mul(config.readpool.max_tasks_per_worker);
    let pool = Pool::start("read-pool", threads, waiting_max, clock.clone()).map_err(|error| {
        StartError::new(Code::DiskIo, format!("the machine gives no threads for reads: {error}"))
    })?;
    let memory = process.answers.clone();
    Ok(Reads::new(pool, clock, config.server.end_point_request_max_handle_duration, memory))
}

/// The settings of replication.
fn store_config(config: &Config, store_id: StoreId) -> StoreConfig {
    let raftstore = &config.raftstore;
    let regions = &config.coprocessor;
    let tick = raftstore.raft_base_tick_interval;
    let ticks = |interval: Duration| {
        u32::try_from(interval.as_millis().div_ceil(tick.as_millis().max(1))).unwrap_or(u32::MAX)
    };
    let mut settings = StoreConfig::new(store_id);
    settings.core.election_ticks =
        u32::try_from(raftstore.raft_election_timeout_ticks).unwrap_or(8);
    settings.core.heartbeat_ticks = u32::try_from(raftstore.raft_heartbeat_ticks).unwrap_or(2);
    settings.log_gc_ticks = ticks(raftstore.raft_log_gc_tick_interval);
    settings.log_gc_entries = raftstore.raft_log_gc_count_limit as u64;
    settings.log_gc_spare = raftstore.raft_log_gc_count_limit as u64;
    settings.report_ticks = ticks(raftstore.pd_heartbeat_tick_interval);
    settings.split_check_ticks = ticks(raftstore.split_region_check_tick_interval);
    settings.resolve_ticks = ticks(config.resolved_ts.advance_ts_interval).into();
    settings.stale_ticks = 4 * settings.core.election_ticks;
    settings.request_bytes_waiting = bytes(config.memory.writes());
    settings.message_bytes_waiting = bytes(config.memory.messages());
    settings.split = SplitLimits {
        max_bytes: regions.region_max_size.0,
        split_bytes: regions.region_split_size.0,
        max_keys: regions.region_max_keys as u64,
        split_keys: regions.region_split_keys as u64,
    };
    settings
}

/// Passes on what the replicated store says.
#[derive(Debug)]
struct StoreEvents {
    process: Process,
    placement: SchedulerClient,
    runtime: Handle,
    unreported: Unreported,
    /// Questions about regions that may be under way.
    lookups: Arc<Semaphore>,
    /// Set once the store runs; what it says before is said again.
    told: OnceLock<Told>,
    /// What became of the regions that were led here when the store was about to stop.
    handed_over: watch::Sender<Option<Outcome>>,
    leadership: Leadership,
}

/// Who is told what the replicated store says.
#[derive(Debug)]
struct Told {
    heartbeats: Heartbeats,
    orders: OperatorRunner,
    resolver: Resolver,
    raft: RaftHandle,
}

impl Events for StoreEvents {
    fn report(&self, report: RegionReport) {
        self.leadership.hear(&report);
        if let Some(told) = self.told.get() {
            told.heartbeats.send(report);
        }
    }

    fn leads_no_more(&self, region: RegionId) {
        self.leadership.ends(region);
    }

    fn ask_region(&self, region: RegionId) {
        let Some(told) = self.told.get() else { return };
        // With so many under way, it is left to the next time.
        let Ok(permit) = Arc::clone(&self.lookups).try_acquire_owned() else { return };
        let (placement, raft) = (self.placement.clone(), told.raft.clone());
        self.runtime.spawn(async move {
            match placement.region_by_id(region).await {
                Ok(Some(found)) => raft.region_known(found),
                Ok(None) => {}
                Err(error) => tracing::debug!(%region, %error, "a region could not be looked up"),
            }
            drop(permit);
        });
    }

    fn ask_split(&self, region: Region, keys: Vec<Bytes>) {
        if let Some(told) = self.told.get() {
            told.orders.split(region, keys);
        }
    }

    fn was_split(&self, regions: Vec<Region>) {
        let report = self.unreported.begin(&regions);
        let placement = self.placement.clone();
        self.runtime.spawn(async move {
            if let Err(error) = placement.report_batch_split(&regions).await {
                // The heartbeats of the regions say it again.
                tracing::debug!(%error, "the scheduler did not take the report of a split");
            }
            drop(report);
        });
    }

    fn resolve(&self, since: u64) {
        if let Some(told) = self.told.get() {
            told.resolver.look(since);
        }
    }

    fn handed_over(&self, gone: usize, stayed: usize) {
        self.handed_over.send_replace(Some(Outcome { gone, stayed }));
    }

    fn stopped(&self, error: &raftstore::Error) {
        self.process.stop(StopCause { code: error.code(), message: error.to_string() });
    }
}

/// What a store heartbeat says.
struct Reported {
    engine: Arc<dyn Engine>,
    storage: Storage,
    dir: Option<PathBuf>,
    start_timestamp_s: u64,
    /// It is about to stop.
    is_leaving: Arc<AtomicBool>,
}

impl Reported {
    fn report(&self) -> StoreReport {
        let space = |dir| disk::space_for_data(dir, &*self.engine);
        let (capacity, available) = self.dir.as_deref().map_or((0, 0), space);
        StoreReport {
            store_id: self.storage.ident().store_id,
            capacity,
            available,
            used: self.engine.statistics().disk_bytes,
            regions: u32::try_from(self.storage.regions().len()).unwrap_or(u32::MAX),
            start_timestamp_s: self.start_timestamp_s,
            is_busy: self.is_leaving.load(Ordering::Relaxed),
            ..StoreReport::default()
        }
    }
}

/// Has the store remember up to where timestamps were given out.
async fn record_seen(storage: Storage, level: ClusterLevel, process: Process) {
    let mut tick = timer::ticks(storage::RECORD_INTERVAL);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }
        if level.get() < Seen::RECORDED_SINCE || !storage.has_transactions() {
            continue;
        }
        let Some(ts) = storage.ts_to_resolve().await else { continue };
        let recorder = storage.clone();
        let recorded = blocking(move || recorder.record_seen(ts)).await;
        if let Err(error) = recorded {
            tracing::warn!(%error, "the latest timestamp could not be written down");
        }
    }
}

/// Looks for expired keys every `interval` and removes them, a few at a time.
async fn sweep(storage: Storage, interval: Duration, process: Process) {
    let mut tick = timer::ticks(interval);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }
        loop {
            match storage.sweep_expired(SWEEP_KEYS).await {
                Ok(step) if step.finished => break,
                Ok(_) => tokio::task::yield_now().await,
                Err(error) => {
                    tracing::warn!(%error, code = %error.code(), "expired keys could not be removed");
                    break;
                }
            }
            if *process.phase().borrow() != listen::Phase::Running {
                return;
            }
        }
    }
}
