//! Store startup and shutdown. Startup opens the data directory, registers with the scheduler,
//! starts the raftstore and then starts the services.

pub(crate) mod data;
pub(crate) mod disk;
mod engine_failure;
mod events;
mod fsync;
mod health;
mod leader_transfer;
mod leadership;
#[cfg(test)]
mod log_capture;
mod metrics;
pub(crate) mod offline;
mod readiness;
mod region_log;
mod replicas;
mod resources;
mod services;
mod settings;
mod slow_reads;
#[cfg(feature = "manual-driver")]
pub(crate) mod stepped;
pub(crate) mod stop_check;
pub(crate) mod upkeep;

use std::{convert::Infallible, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use config::{Config, StartError, bytes, reachable_address};
use engine::{Engine, data_dir::DataDir};
use futures_util::future::BoxFuture;
use proto::internal::store_transport_server::StoreTransportServer;
use raftstore::{Lease, shell::Events, store::DiskSpace};
use rpc::{
    live_config::LiveConfig,
    net::{
        gate::StartupGate,
        links::Links,
        listen::{self, Protocol, bind_when_available, local_addr},
        mux::HttpMux,
    },
    process::{Process, blocking},
};
use runtime::Rng;
use storage::{ClusterClock, RaftHandle, Replication, Storage, StorageOptions};
use tokio::{net::TcpListener, sync::Notify, task::JoinSet};
use transport::{Receiver, StoreTransport};
use types::{ApiMode, ClusterId, Code, StoreId};

use crate::{
    kv::{admission::Admission, latency::RpcLatency, reads::Reads, standby::WriteFence},
    node::{
        data::{StoreData, agree_on_api_mode},
        disk::Disk,
        events::StoreEvents,
        health::{Health, HealthWatcher},
        leader_transfer::LeaderTransfer,
        upkeep::Upkeep,
    },
    scheduler_client::{
        SchedulerClient, StoreMeta, heartbeats::Heartbeats, registration::Registrar,
        unreported::Unreported,
    },
    service::{mux::StoreGate, presence::PresenceService},
    start_error,
    task::boxed,
    workers::{
        expiry, key_rotation::KeyRotation, lock_cleanup, mvcc_gc, scrub, seen_ts,
        throttle::Throttle,
    },
};

pub use data::StoreMemory;
pub use replicas::Replica;
pub use resources::StoreResources;

/// Startup waits for the store to become the leader of its single-replica regions. These constants
/// limit the duration of the wait and the number of regions to wait for.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_WAIT_REGIONS: usize = 16;

/// The time between two releases of reserved space at startup. The engine retries once a second.
const SPACE_RELEASE_INTERVAL: Duration = Duration::from_secs(2);

/// A running store.
#[derive(Debug)]
pub struct StoreNode {
    addr: Option<SocketAddr>,
    address: String,
    status_addr: Option<SocketAddr>,
    storage: Storage,
    reads: Reads,
    transport: Arc<StoreTransport>,
    leader_transfer: LeaderTransfer,
    /// Holds the data directory lock. `None` for an in-memory store.
    data_dir: Option<Arc<DataDir>>,
    engine_closed: data::EngineClosed,
    /// `None` for an in-memory store.
    upkeep: Option<Upkeep>,
    process: Process,
}

impl StoreNode {
    /// Starts the `nth` store of this process (counting from 0) and spawns its background tasks
    /// into `tasks`. An empty listen address disables the corresponding port.
    ///
    /// An in-memory store keeps its data in `memory`. No other running store may use `memory`.
    ///
    /// The future is boxed, so that the calling crates do not compile the whole server again.
    pub fn start_on<'a>(
        memory: &'a StoreMemory,
        resources: &'a StoreResources,
        config: &'a Arc<Config>,
        nth: usize,
        process: &'a Process,
        scheduler: SchedulerClient,
        tasks: &'a mut JoinSet<()>,
    ) -> BoxFuture<'a, Result<StoreNode, StartError>> {
        Box::pin(StoreNode::join_cluster(memory, resources, config, nth, process, scheduler, tasks))
    }

    /// Opens the store's ports and data, registers the store, and then starts it.
    async fn join_cluster(
        memory: &StoreMemory,
        resources: &StoreResources,
        config: &Arc<Config>,
        nth: usize,
        process: &Process,
        scheduler: SchedulerClient,
        tasks: &mut JoinSet<()>,
    ) -> Result<StoreNode, StartError> {
        let mut listener = process.store_listener.lock().take();
        if listener.is_none() {
            listener = bind_when_available(&config.server.addr).await?;
        }
        let status_listener = bind_when_available(&config.server.status_addr).await?;
        let addr = local_addr(listener.as_ref())?;
        let status_addr = local_addr(status_listener.as_ref())?;
        let status_gate = serve_status(status_listener, process, tasks);

        // Open the data, whose identity must match the cluster.
        let cluster = agree_on_api_mode(config, nth, process, &scheduler).await?;
        let config = &adopt_api_mode(config, process, cluster.api);
        let start_timestamp_s = process.clock.wall().as_secs();
        let opening =
            StoreData::open(config, nth, process, &scheduler, &cluster, memory, resources);
        let data = opening.await?;
        let cluster_id = data.ident.cluster_id;
        let store_id = data.ident.store_id;
        let meta = store_meta(config, store_id, addr, status_addr, start_timestamp_s).await;

        // Open the port before registering, because the scheduler calls the store back during
        // registration.
        let start_nonce = Rng::from_entropy().u64();
        let gate = StoreGate::new(PresenceService { cluster_id, store_id, start_nonce });
        let links = Links::default();
        if let Some(listener) = listener {
            let windows = rpc::net::windows::Windows::new(config);
            let acceptor = process.acceptor().with_links(links.clone()).with_windows(windows);
            tasks.spawn(listen::serve(listener, Protocol::Http2, gate.clone(), acceptor));
        }
        let registration = Registrar::register(&scheduler, &meta, &data, &cluster, start_nonce);
        let registrar = tokio::select! {
            registrar = registration => registrar?,
            never = make_space_to_register(config, &data) => match never {},
        };

        let base = settings::with_lock_defaults(config, registrar.default_locks());
        let cluster_clock = addr.map(|_| Arc::new(ClusterClock::new(process.clock.clone())));
        let (live, fence) = scheduler.live_config(store_id, base, cluster_clock.as_deref()).await?;
        if addr.is_none() {
            // An embedded database writes without the services, which enforce the fence.
            fence.check_writable().map_err(start_error::from_storage)?;
        }
        let config = &live.current();

        let key_rotation = data.key_rotation(config);
        let admission = settings::admission(config, process);
        let health = Health::new(
            process,
            raftstore::TICK,
            key_rotation.as_ref().map(KeyRotation::state),
            admission.clone(),
        );
        let context = Context {
            config,
            live,
            fence,
            cluster_clock,
            process,
            scheduler,
            meta,
            engine: Arc::clone(&data.engine),
            dir: data.dir.as_ref().map(|dir| dir.path().to_owned()),
            disk: data.disk.clone(),
            health,
            reads: settings::read_pool(config, process, resources, admission.clone())?,
            admission,
            unreported: Unreported::default(),
            wake_gc: Arc::default(),
            is_stopping: Arc::default(),
        };
        let ports = Ports { addr, gate, links, status_addr, status_gate };
        StoreNode::start_registered(context, data, registrar, key_rotation, ports, tasks).await
    }

    /// Starts the raftstore, the services and the workers of a registered store.
    async fn start_registered(
        context: Context<'_>,
        data: StoreData,
        registrar: Registrar,
        key_rotation: Option<KeyRotation>,
        ports: Ports,
        tasks: &mut JoinSet<()>,
    ) -> Result<StoreNode, StartError> {
        let process = context.process;
        let (transport, transport_service) =
            context.new_transport(data.ident.cluster_id, &registrar);
        transport.accept_links(&ports.links);

        // Start the raftstore.
        let events = Arc::new(StoreEvents::new(&context));
        if data.dir.is_some() {
            tasks.spawn(boxed(engine_failure::watch(Arc::clone(&data.engine), process.clone())));
        }
        let engine_closed = data.engine_closed.clone();
        let upkeep = data.upkeep.clone();
        let (storage, data_dir) = context.open_storage(data, &transport, &events).await?;
        let mut unfinished = UnfinishedStart(Some(storage.clone()));
        context.pin_configured_key_mode(&storage).await?;

        // Connect the raftstore to the scheduler.
        context.health.on_store_opened(&storage);
        let leader_transfer = events.connect(&context, &storage, registrar, tasks);
        tasks.spawn(boxed(
            context.watch_health(&storage, &leader_transfer.heartbeats, &transport).run(),
        ));
        if let Some(key_rotation) = key_rotation {
            tasks.spawn(boxed(
                key_rotation.run(leader_transfer.heartbeats.clone(), process.clone()),
            ));
        }
        let elected = wait_for_leaders(storage.raft(), &context.scheduler, context.meta.id);
        if tokio::time::timeout(LEADER_WAIT_TIMEOUT, elected).await.is_err() {
            tracing::warn!("timed out waiting for the store's regions to elect a leader");
        }
        if let Some(upkeep) = upkeep.clone().filter(Upkeep::needs_flush)
            && storage.local_barrier().await.is_ok()
        {
            log_upkeep(blocking(move || Ok::<_, StartError>(upkeep.flush_and_compact())).await?);
        }

        context.serve(&ports, &storage, &transport, transport_service, tasks);
        context.spawn_workers(&storage, tasks);

        // Startup has succeeded, so disarm the guard.
        unfinished.0 = None;
        Ok(StoreNode {
            addr: ports.addr,
            address: context.meta.address,
            status_addr: ports.status_addr,
            storage,
            reads: context.reads,
            transport,
            leader_transfer,
            data_dir,
            engine_closed,
            upkeep,
            process: process.clone(),
        })
    }

    /// Returns the address that the gRPC port is bound to, if any.
    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// Returns the address that the store advertises to clients and other stores, or `None` if the
    /// store has no gRPC port.
    pub fn address(&self) -> Option<String> {
        self.addr.map(|_| self.address.clone())
    }

    /// Returns the address that the status port is bound to, if any.
    pub fn status_addr(&self) -> Option<SocketAddr> {
        self.status_addr
    }

    /// Returns the store's storage layer.
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Transfers this store's leaders to other stores, while continuing to serve requests.
    /// `stopping` lists all stores of this process. They are excluded as transfer targets.
    pub async fn transfer_leaders(&self, stopping: Vec<StoreId>) {
        self.leader_transfer.run(self.storage.raft(), stopping).await;
    }

    /// Closes the Raft streams to and from other stores. The streams never end on their own, and
    /// would block shutdown. Proposals made after this call get no response.
    pub fn disconnect(&self) {
        self.transport.stop();
    }

    /// Returns a blocking function that stops the store's Raft threads and streams. The directory
    /// stays locked until [`StoreNode::stop`], and the read pool keeps serving the other stores.
    pub fn halter(&self) -> impl FnOnce() + Send + use<> {
        let transport = Arc::clone(&self.transport);
        let storage = self.storage.clone();
        move || {
            transport.stop();
            storage.shutdown();
        }
    }

    /// Responds to pending requests and stops the store. Blocks until its directory can be opened
    /// again. The caller must first drop its own handles to the storage layer.
    pub fn stop(mut self) {
        self.reads.stop();
        let is_unreplicated = upkeep::is_unreplicated(&self.storage);
        self.storage.shutdown();

        let is_sound = self.process.stopped.borrow().is_none() && !self.process.files.lacks_files();
        if let Some(upkeep) = self.upkeep.as_ref().filter(|_| is_unreplicated && is_sound) {
            log_upkeep(upkeep.after_stop());
        }

        // The directory stays locked while a job may still write to it.
        let _lock = self.data_dir.take();
        let engine_closed = self.engine_closed.clone();
        drop(self);
        engine_closed.wait();
    }
}

/// A failed upkeep only leaves its work to the next one.
fn log_upkeep(result: raftstore::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "failed to free disk space");
    }
}

/// The ports of a starting store. An address is `None` if its port is disabled.
struct Ports {
    addr: Option<SocketAddr>,
    gate: StoreGate,
    /// The Raft links, which share the gRPC port.
    links: Links,
    status_addr: Option<SocketAddr>,
    status_gate: StartupGate<HttpMux>,
}

/// Stops the raftstore if startup fails or is cancelled. Dropping the storage layer is not enough,
/// because the raftstore's event handlers hold a reference to it.
struct UnfinishedStart(Option<Storage>);

impl Drop for UnfinishedStart {
    fn drop(&mut self) {
        if let Some(storage) = &self.0 {
            storage.shutdown();
        }
    }
}

/// Serves the status port, if there is one. Only probes get a response until the gate is opened.
fn serve_status(
    listener: Option<TcpListener>,
    process: &Process,
    tasks: &mut JoinSet<()>,
) -> StartupGate<HttpMux> {
    let gate = StartupGate::<HttpMux>::new(());
    if let Some(listener) = listener {
        tasks.spawn(listen::serve(listener, Protocol::Any, gate.clone(), process.acceptor()));
    }
    gate
}

/// Releases reserved space while the registration's write waits for space. Once the reserve is empty,
/// a server keeps waiting, and an embedded store fails to start.
async fn make_space_to_register(config: &Config, data: &StoreData) -> Infallible {
    loop {
        tokio::time::sleep(SPACE_RELEASE_INTERVAL).await;
        if let Some(disk) = &data.disk
            && data.engine.is_waiting_for_space()
        {
            let has_released = disk.release_for_start();
            if !has_released && config.server.addr.is_empty() {
                data.engine.stop_waiting();
            }
        }
    }
}

/// Waits until this store leads its single-replica regions and the scheduler has learned of the new
/// leaders. Clients can then use these regions as soon as the store reports ready.
async fn wait_for_leaders(raft: &RaftHandle, scheduler: &SchedulerClient, store_id: StoreId) {
    let mut views = raft.views().all();
    views.retain(|view| view.region.peers.iter().all(|peer| peer.store_id == store_id));
    for view in views.iter().take(LEADER_WAIT_REGIONS) {
        let id = view.region.id;
        while raft.views().find(id).is_some_and(|view| view.lease == Lease::None)
            || matches!(scheduler.knows_leader(id).await, Ok(false))
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// State shared by the steps of store startup.
struct Context<'a> {
    /// The configuration at startup.
    config: &'a Arc<Config>,
    live: LiveConfig,
    fence: Arc<WriteFence>,
    /// `None` for an embedded database, which is a single machine and does not poll the scheduler.
    cluster_clock: Option<Arc<ClusterClock>>,
    process: &'a Process,
    scheduler: SchedulerClient,
    meta: StoreMeta,
    engine: Arc<dyn Engine>,
    /// The data directory, or `None` for an in-memory store.
    dir: Option<PathBuf>,
    disk: Option<Arc<Disk>>,
    health: Health,
    admission: Admission,
    reads: Reads,
    unreported: Unreported,
    /// Makes the MVCC GC worker poll the safe point now.
    wake_gc: Arc<Notify>,
    /// Set when the store starts to transfer its leaders for a shutdown.
    is_stopping: Arc<std::sync::atomic::AtomicBool>,
}

impl Context<'_> {
    /// Creates the Raft transport and its gRPC service.
    fn new_transport(
        &self,
        cluster_id: ClusterId,
        registrar: &Registrar,
    ) -> (Arc<StoreTransport>, StoreTransportServer<Receiver>) {
        let mut options = transport::Options::for_memory(bytes(self.config.memory.messages()));
        options.snapshot_bytes_per_second = self.config.server.snap_io_max_bytes_per_sec.0;

        let incarnation = registrar.incarnation();
        let addresses = Arc::new(self.scheduler.clone());
        StoreTransport::new(cluster_id, self.meta.id, incarnation, addresses, options)
    }

    /// Starts the raftstore and its transport. Returns the storage layer and the locked data
    /// directory.
    async fn open_storage(
        &self,
        data: StoreData,
        transport: &Arc<StoreTransport>,
        events: &Arc<StoreEvents>,
    ) -> Result<(Storage, Option<Arc<DataDir>>), StartError> {
        let StoreData {
            ident, engine, log, log_writer, snapshots, dir, disk, log_bytes_max, ..
        } = data;
        let replication = Replication {
            config: settings::store_config(self.config, ident.store_id, log_bytes_max),
            tick: raftstore::TICK,
            log,
            log_writer,
            snapshots: snapshots.clone(),
            transport: Arc::clone(transport) as Arc<dyn raftstore::shell::Transport>,
            events: Arc::clone(events) as Arc<dyn Events>,
            rng: Rng::from_entropy(),
            disk_space: match disk {
                Some(disk) => {
                    let engine = Arc::clone(&engine);
                    Arc::new(move || disk.check_space(&*engine))
                }
                None => Arc::new(DiskSpace::default),
            },
        };
        let options = StorageOptions {
            key_mode_pinner: Some(Arc::new(self.scheduler.clone())),
            timestamps: Some(Arc::new(self.scheduler.clone())),
            locks: settings::lock_policy(self.config),
            disk_threads: Some(Arc::new(self.reads.clone())),
        };

        let clock = self.process.clock.clone();
        let storage = blocking(move || {
            Storage::open(engine, clock, replication, options).map_err(start_error::from_storage)
        })
        .await?;
        if let Some(clock) = &self.cluster_clock {
            storage.set_cluster_clock(Arc::clone(clock));
        }
        transport.start(Arc::new(storage.raft().clone()), snapshots);
        Ok((storage, dir))
    }

    /// Pins the key mode to `storage.key-mode`, if that is set.
    async fn pin_configured_key_mode(&self, storage: &Storage) -> Result<(), StartError> {
        let (ApiMode::V1, Some(wanted)) = (storage.ident().api, self.config.storage.key_mode)
        else {
            return Ok(());
        };
        let pinned = match storage.key_mode() {
            Some(pinned) => pinned,
            None => self.scheduler.request_key_mode_pin(wanted).await?,
        };
        if pinned != wanted {
            let message = format!(
                "storage.key-mode requires {wanted} data, but the cluster holds {pinned} data; \
                 start without the setting"
            );
            return Err(StartError::new(Code::KeyModeConflict, message));
        }
        Ok(())
    }

    fn watch_health(
        &self,
        storage: &Storage,
        heartbeats: &Heartbeats,
        transport: &StoreTransport,
    ) -> HealthWatcher {
        HealthWatcher {
            health: self.health.clone(),
            storage: storage.clone(),
            engine: Arc::clone(&self.engine),
            disk: self.disk.clone(),
            scheduler: self.scheduler.clone(),
            heartbeats: heartbeats.clone(),
            transport: transport.counters(),
            process: self.process.clone(),
        }
    }

    /// Opens the gates of the enabled ports to requests.
    fn serve(
        &self,
        ports: &Ports,
        storage: &Storage,
        transport: &Arc<StoreTransport>,
        transport_service: StoreTransportServer<Receiver>,
        tasks: &mut JoinSet<()>,
    ) {
        if ports.addr.is_none() && ports.status_addr.is_none() {
            return;
        }

        let latency = RpcLatency::new(self.process.clock.clone(), self.meta.id);
        latency.set_slow_threshold(self.config.log.slow_threshold);
        let status =
            services::status(self, storage, &self.reads, latency.clone(), transport, tasks);
        if ports.addr.is_some() {
            let kv = services::kv(self, storage, &self.reads, latency);
            tasks.spawn(boxed(lock_cleanup::run(
                kv.clone(),
                self.live.clone(),
                self.process.clone(),
                Arc::clone(&self.health.has_old_locks),
            )));
            ports.gate.open(services::grpc(self, kv, transport_service, status.clone()));
        }
        ports.status_gate.open(status);
    }

    fn spawn_workers(&self, storage: &Storage, tasks: &mut JoinSet<()>) {
        let &Context { config, process, ref live, ref scheduler, .. } = self;
        let throttle =
            || Throttle::new(live.clone(), self.admission.clone(), process.clock.clone());
        let ticks = live.ticks(|config| config.gc.poll_safe_point_interval);
        tasks.spawn(boxed(mvcc_gc::run(
            storage.clone(),
            scheduler.clone(),
            Arc::clone(&self.wake_gc),
            ticks,
            throttle(),
            process.clone(),
        )));
        let admission = self.admission.clone();
        tasks.spawn(boxed(seen_ts::run(storage.clone(), admission, process.clone())));
        if self.dir.is_some() {
            let engine = Arc::clone(&self.engine);
            tasks.spawn(boxed(scrub::run(self.meta.id, engine, live.clone(), process.clone())));
        }
        if config.storage.api.has_ttl() {
            let ticks = live.ticks(|config| config.storage.ttl_check_poll_interval);
            tasks.spawn(boxed(expiry::run(storage.clone(), ticks, throttle(), process.clone())));
        }
    }
}

/// Passes the cluster's API mode to the authorizer, and returns `config` with `storage.api` set to
/// that mode.
fn adopt_api_mode(config: &Arc<Config>, process: &Process, api: ApiMode) -> Arc<Config> {
    let mut config = Arc::clone(config);
    if config.storage.api != api {
        tracing::info!(%api, "using the cluster's API mode");
        Arc::make_mut(&mut config).storage.api = api;
    }
    if let Some(authorizer) = &process.access.authorizer {
        authorizer.set_api(api);
    }
    config
}

/// Builds the metadata that the store registers with the scheduler.
pub(crate) async fn store_meta(
    config: &Config,
    id: StoreId,
    addr: Option<SocketAddr>,
    status_addr: Option<SocketAddr>,
    start_timestamp_s: u64,
) -> StoreMeta {
    let address = match addr {
        Some(addr) => reachable_address(config, addr).await,
        None => format!("embedded-store-{id}"),
    };
    let status_address = status_addr.map(|bound| config::status_address(config, &address, bound));

    StoreMeta {
        id,
        address,
        status_address: status_address.unwrap_or_default(),
        labels: config.node.labels.clone().into_iter().collect(),
        start_timestamp_s,
    }
}
