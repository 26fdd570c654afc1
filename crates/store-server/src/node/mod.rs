//! Starts and stops a store. It opens the data, registers with the scheduler, starts the raftstore and then the services.

mod data;
pub(crate) mod disk;
mod events;
mod fsync;
mod leader_transfer;
mod leadership;
mod metrics;
pub(crate) mod offline;
mod services;
mod settings;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use config::{Config, StartError, as_configured, bytes, reachable_address};
use engine::{Engine, data_dir::DataDir};
use raftstore::{Lease, shell::Events, store::DiskRoom};
use rpc::{
    net::listen::{self, Protocol, bind_when_available, local_addr},
    process::{Process, blocking},
};
use runtime::Rng;
use storage::{RaftHandle, Replication, Storage, StorageOptions};
use tokio::task::JoinSet;
use types::{ApiMode, ClusterLevel, StoreId};

use crate::{
    kv::{latency::RpcLatency, reads::Reads},
    node::{
        data::{StoreData, agree_on_api_mode},
        events::StoreEvents,
        leader_transfer::LeaderTransfer,
    },
    scheduler_client::{
        SchedulerClient, StoreMeta, registration::Registrar, unreported::Unreported,
    },
    service::{mux::StoreGate, presence::PresenceService},
    transport::{self, StoreTransport},
    workers::{expiry, mvcc_gc, seen_ts},
};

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
    leader_transfer: LeaderTransfer,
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
        let config = &adopt_api_mode(config, process, cluster.api);
        let start_timestamp_s = process.clock.wall().as_secs();
        let data = StoreData::open(config, nth, process, &placement, &cluster).await?;
        let (cluster_id, store_id) = (data.ident.cluster_id, data.ident.store_id);
        let meta = store_meta(config, store_id, addr, status_addr, start_timestamp_s).await;

        // The scheduler calls the store back during registration, so the port opens first.
        let start = Rng::from_entropy().u64();
        let gate = StoreGate::new(PresenceService { cluster_id, store_id, start });
        if let Some(listener) = listener {
            tasks.spawn(listen::serve(listener, Protocol::Http2, gate.clone(), process.acceptor()));
        }
        let registrar =
            Registrar::register(&placement, &meta, &data.engine, &data.log, &cluster, start)
                .await?;
        let level = registrar.level();
        let options = transport::Options::for_memory(bytes(config.memory.messages()));
        let (incarnation, addresses) = (registrar.incarnation(), Arc::new(placement.clone()));
        let (transport, transport_service) = StoreTransport::new(
            cluster_id,
            store_id,
            level.clone(),
            incarnation,
            addresses,
            options,
        );

        let (engine, unreported) = (Arc::clone(&data.engine), Unreported::default());
        let dir = data.dir.as_ref().map(|dir| dir.path().to_owned());
        let context = Context { config, process, placement, meta, engine, dir, unreported };
        let events = Arc::new(StoreEvents::new(&context));
        let (storage, _data_dir) = context.open_storage(data, &transport, &events).await?;
        let leader_transfer = events.connect(&context, &storage, registrar, tasks);
        let led = until_led(storage.raft(), &context.placement, store_id);
        if tokio::time::timeout(LED_WITHIN, led).await.is_err() {
            tracing::warn!("the regions of this store are not served yet");
        }

        let latency = RpcLatency::new(process.clock.clone());
        let reads = settings::read_pool(config, process)?;
        if addr.is_some() {
            gate.open(services::grpc(&context, &storage, &reads, &latency, transport_service));
        }
        if let Some(listener) = status_listener {
            let routes = services::status(&context, &storage, &reads, latency, &transport);
            tasks.spawn(listen::serve(listener, Protocol::Any, routes, process.acceptor()));
        }
        context.spawn_workers(&storage, level, tasks);
        let address = context.meta.address;
        Ok(StoreNode {
            addr,
            address,
            status_addr,
            storage,
            reads,
            transport,
            leader_transfer,
            _data_dir,
        })
    }

    /// The bound address of the gRPC port, if there is one.
    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// What others dial, if they can.
    pub fn address(&self) -> Option<String> {
        self.addr.map(|_| self.address.clone())
    }

    /// The bound address of the status port, if there is one.
    pub fn status_addr(&self) -> Option<SocketAddr> {
        self.status_addr
    }

    /// The store's data.
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Has others lead what this store leads, while it serves on; `stopping` are the stores of this process.
    pub async fn hand_over(&self, stopping: Vec<StoreId>) {
        self.leader_transfer.run(self.storage.raft(), stopping).await;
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

/// What the steps of a store's start share.
struct Context<'a> {
    config: &'a Arc<Config>,
    process: &'a Process,
    placement: SchedulerClient,
    meta: StoreMeta,
    engine: Arc<dyn Engine>,
    /// The data directory, or `None` for a store in memory.
    dir: Option<PathBuf>,
    unreported: Unreported,
}

impl Context<'_> {
    /// Starts the raftstore and its transport. Also returns the locked data directory.
    async fn open_storage(
        &self,
        data: StoreData,
        transport: &Arc<StoreTransport>,
        events: &Arc<StoreEvents>,
    ) -> Result<(Storage, Option<DataDir>), StartError> {
        let StoreData { ident, engine, log, log_writer, snapshots, dir } = data;
        let replication = Replication {
            config: settings::store_config(self.config, ident.store_id),
            tick: self.config.raftstore.raft_base_tick_interval,
            log,
            log_writer,
            snapshots: snapshots.clone(),
            transport: Arc::clone(transport) as Arc<dyn raftstore::shell::Transport>,
            events: Arc::clone(events) as Arc<dyn Events>,
            rng: Rng::from_entropy(),
            disk_room: match &dir {
                Some(dir) => disk::watched(dir.path().to_owned(), Arc::clone(&engine)),
                None => Arc::new(DiskRoom::default),
            },
        };
        let options = StorageOptions {
            latch: Some(Arc::new(self.placement.clone())),
            timestamps: Some(Arc::new(self.placement.clone())),
        };
        let clock = self.process.clock.clone();
        let storage = blocking(move || Storage::open(engine, clock, replication, options)).await?;
        transport.start(Arc::new(storage.raft().clone()), snapshots);
        Ok((storage, dir))
    }

    fn spawn_workers(&self, storage: &Storage, level: ClusterLevel, tasks: &mut JoinSet<()>) {
        let &Context { config, process, ref placement, .. } = self;
        let interval = config.gc.poll_safe_point_interval;
        tasks.spawn(mvcc_gc::run(storage.clone(), placement.clone(), interval, process.clone()));
        tasks.spawn(seen_ts::run(storage.clone(), level, process.clone()));
        if config.storage.api.has_ttl() {
            let interval = config.storage.ttl_check_poll_interval;
            tasks.spawn(expiry::run(storage.clone(), interval, process.clone()));
        }
    }
}

/// Makes `api`, the cluster's API mode, apply to the roles and to the returned configuration.
fn adopt_api_mode(config: &Arc<Config>, process: &Process, api: ApiMode) -> Arc<Config> {
    let mut config = Arc::clone(config);
    if config.storage.api != api {
        tracing::info!(%api, "the cluster's API mode");
        Arc::make_mut(&mut config).storage.api = api;
    }
    if let Some(rights) = &process.access.rights {
        rights.set_api(api);
    }
    config
}

/// The metadata that the store registers.
async fn store_meta(
    config: &Config,
    id: StoreId,
    addr: Option<SocketAddr>,
    status_addr: Option<SocketAddr>,
    start_timestamp_s: u64,
) -> StoreMeta {
    StoreMeta {
        id,
        address: match addr {
            Some(addr) => reachable_address(config, addr).await,
            None => format!("embedded-store-{id}"),
        },
        status_address: status_addr
            .map(|addr| as_configured(&config.server.status_addr, addr))
            .unwrap_or_default(),
        labels: config.node.labels.clone().into_iter().collect(),
        start_timestamp_s,
    }
}
