//! Assembles a scheduler member from its on-disk state, its services and its background tasks.
//!
//! The tasks are boxed, because tokio generates its task machinery once for each type of future.

mod view;

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use config::{ApiModeSource, Config, StartError, StopCause, restore_placement};
use futures_util::{FutureExt as _, future::BoxFuture};
use proto::{
    etcdserverpb::{
        cluster_server::ClusterServer, kv_server::KvServer, lease_server::LeaseServer,
        maintenance_server::MaintenanceServer,
    },
    health::health_server::HealthServer,
    internal::{
        members_server::MembersServer, placement_server::PlacementServer,
        regions_recovery_server::RegionsRecoveryServer,
    },
    keyspacepb::keyspace_server::KeyspaceServer,
    meta_storagepb::meta_storage_server::MetaStorageServer,
    pdpb::pd_server::PdServer,
    resource_manager::resource_manager_server::ResourceManagerServer,
};
use rpc::{
    local::LocalScheduler,
    monitoring::{health::HealthService, metrics::Metrics, probes::Probes},
    net::{
        listen::{self, Protocol, bind_when_available, local_addr},
        web_guard::Guard,
    },
    process::{Process, blocking},
};
use runtime::{Fs, Rng, sim::SimFs};
use scheduler::{Error, RecoveryOutcome};
use scheduler_group::{Leadership, SchedulerHandle, Transport};
use tokio::task::JoinSet;
use types::{StoreId, limits};

use crate::{
    gc::Collector,
    http_api,
    members::{self, Forwarder, LocalMember, MembersService, join::JoiningService},
    monitoring::{clocks, member_disk, metrics::ClusterMetrics, store_states},
    recovery::{self, quorum_loss::QuorumRecovery},
    service::{
        etcd::EtcdService,
        keyspace::KeyspaceService,
        mux::{SchedulerGate, SchedulerMux},
        pd::{Member, PdService},
        placement::PlacementService,
        regions_recovery::RegionsRecoveryService,
        resource_groups::ResourceGroupService,
    },
    settings::Settings,
    web::Mount,
};

pub use view::{MemberView, RegionsView};

/// A running scheduler member.
#[derive(Debug)]
pub struct SchedulerNode {
    addr: Option<SocketAddr>,
    address: String,
    scheduler: SchedulerHandle,
    local_member: LocalMember,
    local: Arc<LocalScheduler>,
}

impl SchedulerNode {
    /// Starts the `nth` scheduler member of this process, counting from 0, and spawns its
    /// background tasks on `tasks`. Its port also serves the routes that `mount` returns.
    ///
    /// No socket is opened if the configured address is empty. In a group of several members, this
    /// member may be a follower or may still be waiting for a quorum when this function returns.
    pub async fn start(
        config: &Arc<Config>,
        nth: usize,
        process: &Process,
        mount: Mount,
        tasks: &mut JoinSet<()>,
    ) -> Result<SchedulerNode, StartError> {
        SchedulerNode::start_on(&SimFs::new(), config, nth, process, mount, tasks).await
    }

    /// Like [`SchedulerNode::start`], but an in-memory member keeps its data in `memory`. A member
    /// that starts on the same value again finds its state, as it would in a data directory.
    ///
    /// The future is boxed, so that the services are compiled here and not in the calling crate.
    #[inline(never)]
    pub fn start_on<'a>(
        memory: &'a SimFs,
        config: &'a Arc<Config>,
        nth: usize,
        process: &'a Process,
        mount: Mount,
        tasks: &'a mut JoinSet<()>,
    ) -> BoxFuture<'a, Result<SchedulerNode, StartError>> {
        SchedulerNode::start_components(memory, config, nth, process, mount, tasks).boxed()
    }

    async fn start_components(
        memory: &SimFs,
        config: &Arc<Config>,
        nth: usize,
        process: &Process,
        mount: Mount,
        tasks: &mut JoinSet<()>,
    ) -> Result<SchedulerNode, StartError> {
        // Open the port first, because other schedulers probe it while they form the group.
        let listener = bind_when_available(&config.scheduler.addr).await?;
        let addr = local_addr(listener.as_ref())?;
        let address = match addr {
            Some(addr) => config.scheduler_address(0, addr),
            None => "embedded-scheduler".to_owned(),
        };
        let gate = SchedulerGate::new(JoiningService::new(config));
        if let Some(listener) = listener {
            let acceptor = process.acceptor().with_windows(rpc::net::windows::Windows::new(config));
            tasks.spawn(listen::serve(listener, Protocol::Any, gate.clone(), acceptor));
        }

        // Open the replicated state, and connect it to the other members.
        let (transport, queue) = members::transport();
        let scheduler = open_scheduler(memory, config, nth, process, &address, transport).await?;
        let local_member = LocalMember::new(scheduler.clone(), address.clone(), process);
        tasks.spawn(members::api_mode::sync_to_authorizer(&local_member, process).boxed());
        tasks.spawn(members::echo::run(local_member.clone(), process.clone()).boxed());
        tasks.spawn(members::run_sender(queue, local_member.clone(), process.clone()).boxed());
        tasks.spawn(
            members::locate::run(
                local_member.clone(),
                members::locate::seeds(config),
                process.clone(),
            )
            .boxed(),
        );
        tasks.spawn(run_ticker(scheduler.clone(), process.clone()).boxed());
        tasks.spawn(log_leader_changes(scheduler.clone(), process.clone()).boxed());

        // Start the services and their background tasks.
        let member = Member {
            name: config.node.name.clone(),
            id: scheduler.member_id(),
            client_address: address.clone(),
            is_learner: false,
            leader_priority: 0,
        };
        let cluster_id = scheduler.cluster_id();
        let max_replicas = u32::try_from(config.replication.max_replicas).unwrap_or(u32::MAX);
        let pd = PdService::new(scheduler.clone(), cluster_id, member, max_replicas, process);
        tasks.spawn(push_operator_steps(pd.clone(), process.clone()).boxed());
        tasks.spawn(clocks::run(scheduler.clone(), process.clone()).boxed());
        tasks.spawn(member_disk::run(scheduler.clone(), process.clone()).boxed());
        tasks.spawn(store_states::run(scheduler.clone(), process.clone()).boxed());
        let settings = Settings::new(scheduler.clone(), Arc::clone(config));
        tasks.spawn(settings.clone().follow(process.clone()).boxed());
        let placement = PlacementService::new(
            scheduler.clone(),
            pd.clone(),
            local_member.clone(),
            settings.clone(),
            config,
        );

        let collector = Collector::new(settings);
        // A process without sockets serves no transactions.
        if let Some(addr) = addr {
            let scheduler = scheduler.clone();
            let member = local_member.clone();
            tasks.spawn(collector.clone().run(scheduler, member, addr, process.clone()).boxed());
        }

        let mut services =
            build_services(&pd, &placement, &local_member, collector, config, process, tasks);
        if addr.is_some() {
            let web = mount(config, &pd, process, tasks);
            services.http = http_api::explain_unsupported(services.http.merge(web));
        }
        gate.open(services);

        tasks.spawn(stop_on_failure(scheduler.clone(), process.clone()).boxed());
        let local = Arc::new(local_scheduler(pd, placement, local_member.clone()));
        Ok(SchedulerNode { addr, address, scheduler, local_member, local })
    }

    /// Returns the address that this member advertises to clients and to other members.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns this member's ID.
    pub fn member_id(&self) -> u64 {
        self.scheduler.member_id()
    }

    /// Tells this member to send its messages for `member` to `address`, where that member is
    /// listening now. The replicated member list may still hold an address from before a restart.
    pub fn add_route(&self, member: u64, address: &str) {
        self.local_member.record_address(member, address);
    }

    /// Waits until the scheduler group has a leader. Returns immediately in a single-member group,
    /// whose only member is the leader from the start.
    pub fn wait_for_leader(&self) -> impl Future<Output = ()> + use<> {
        let mut leadership = self.scheduler.leadership();
        if leadership.borrow().leader.is_none() {
            tracing::info!("waiting for a quorum of scheduler members");
        }
        async move {
            // The wait fails only if the scheduler has stopped. The error is ignored here because
            // the `stop_on_failure` task reports it.
            let _ = leadership.wait_for(|leadership| leadership.leader.is_some()).await;
        }
    }

    /// Returns whether the scheduler group has other members.
    pub fn has_other_members(&self) -> bool {
        self.scheduler.inspect(|core| core.state().members().len() > 1).unwrap_or(false)
    }

    /// Returns the listening address, or `None` if no socket is open.
    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// Returns a handle through which stores in the same process call this member's services
    /// directly, without a network connection.
    pub fn local(&self) -> Arc<LocalScheduler> {
        Arc::clone(&self.local)
    }

    /// Transfers leadership to another member, if this member is the leader and another member is
    /// eligible. Call this before the process exits, so that clients do not have to wait for an
    /// election.
    pub async fn resign(&self) {
        if self.scheduler.transfer_leader(None).is_ok() {
            let election_timeout = limits::SCHEDULER_TICK * limits::SCHEDULER_ELECTION_TICKS;
            let _ = tokio::time::timeout(election_timeout, self.scheduler.deposed()).await;
        }
    }

    /// Persists the scheduler's state and stops it. Blocks the calling thread.
    pub fn stop(self) {
        if let Err(error) = self.scheduler.shutdown() {
            tracing::error!(%error, code = %error.code(), "scheduler had already failed before shutdown");
        }
    }
}

/// Builds the gRPC and HTTP services that the scheduler's port serves. Also spawns the task that
/// recovers regions from quorum loss.
fn build_services(
    pd: &PdService,
    placement: &PlacementService,
    local_member: &LocalMember,
    collector: Collector,
    config: &Config,
    process: &Process,
    tasks: &mut JoinSet<()>,
) -> SchedulerMux {
    let scheduler = pd.scheduler();
    let recovery = QuorumRecovery::new(scheduler.clone(), process);
    tasks.spawn(recovery.clone().run(process.clone()).boxed());

    let cluster =
        ClusterMetrics::new(scheduler.clone(), collector.clone(), process.clock.monotonic());
    let readiness = Arc::new(members::Readiness::new(local_member.clone()));
    let probes = Probes::new(process, Metrics::new(vec![Box::new(cluster)]), readiness);
    let guard = Guard::new(config, &pd.member().client_address);
    let keys = config::KeyWatch::new(config, scheduler.master_key());
    let base = placement.settings.config().base();
    let members = MembersService::new(local_member.clone(), keys.clone(), base, process);
    let etcd = EtcdService::new(pd.clone(), config, process);
    let groups = ResourceGroupService::new(pd.clone(), etcd.clone(), process);

    SchedulerMux {
        pd: PdServer::new(pd.clone())
            .response_quota(pd.memory.hook())
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX),
        keyspace: KeyspaceServer::new(KeyspaceService::new(pd.clone())),
        meta_storage: MetaStorageServer::new(groups.clone()).response_quota(pd.memory.hook()),
        resource_manager: ResourceManagerServer::new(groups).response_quota(pd.memory.hook()),
        etcd_kv: KvServer::new(etcd.clone()).response_quota(pd.memory.hook()),
        etcd_lease: LeaseServer::new(etcd.clone()).response_quota(pd.memory.hook()),
        etcd_watch: Arc::new(etcd.clone()),
        etcd_cluster: ClusterServer::new(etcd.clone()),
        etcd_maintenance: MaintenanceServer::new(etcd),
        placement: PlacementServer::new(placement.clone()),
        recovery: RegionsRecoveryServer::new(RegionsRecoveryService(recovery.clone())),
        members: MembersServer::new(members).max_decoding_message_size(members::MESSAGE_BYTES_MAX),
        health: HealthServer::new(HealthService::new(SchedulerMux::SERVICES, process.phase())),
        http: http_api::router(probes, pd.clone(), recovery)
            .layer(axum::Extension(collector))
            .layer(axum::Extension(keys))
            .layer(axum::Extension(placement.settings.clone())),
        forward: Forwarder::new(pd.clone()),
        guard,
    }
}

/// Stops the process when the scheduler fails.
async fn stop_on_failure(scheduler: SchedulerHandle, process: Process) {
    tokio::select! {
        error = scheduler.stopped() => process.stop(StopCause { code: error.code(), message: error.to_string() }),
        () = listen::until_draining(process.phase()) => {}
    }
}

/// Exposes a member's services to the stores of the same process.
fn local_scheduler(
    pd: PdService,
    placement: PlacementService,
    local_member: LocalMember,
) -> LocalScheduler {
    LocalScheduler {
        cluster_id: pd.cluster_id(),
        header: pd.request_header(),
        scheduler: pd.scheduler().clone(),
        security: pd.security().clone(),
        pd: Box::new(pd.clone()),
        internal: Box::new(placement),
        heartbeats: Box::new(move |reports| pd.serve_heartbeats(reports)),
        addresses: Box::new(move || local_member.addresses()),
        remote: OnceLock::new(),
    }
}

async fn open_scheduler(
    memory: &SimFs,
    config: &Arc<Config>,
    nth: usize,
    process: &Process,
    address: &str,
    transport: Transport,
) -> Result<SchedulerHandle, StartError> {
    let mut options = scheduler_group::Options::new(config.storage.api, Rng::from_entropy());
    config.apply_placement(&mut options.schedule);
    options.member.name = config.node.name.clone();
    options.member.address = address.to_owned();
    options.apply_settings = restore_placement;
    options.transport = transport;
    options.adopts_api_mode = process.api_source == ApiModeSource::Cluster;
    options.recover_from_stores = !config.is_in_memory();
    options.master_keys = config.master_keys()?;

    let fs: Arc<dyn Fs> =
        if config.is_in_memory() { Arc::new(memory.clone()) } else { process.fs.clone() };
    let clock = process.clock.clone();
    let data_dir = config.node.data_dir.clone();
    let dir = config::scheduler_dir(&data_dir, nth);

    if members::join::must_join(config, &*fs, &dir)? {
        let security = &process.access.security;
        members::join::join_unless_bootstrapping(
            config,
            fs.clone(),
            &dir,
            address,
            process.api_source,
            security,
        )
        .await?;
    }

    let files = fs.clone();
    let scheduler_dir = dir.clone();
    let opened = blocking(move || {
        if nth == 0
            && let Some(store) = recovery::find_orphan(&*files, &data_dir)?
        {
            return Err(recovery::orphan_error(&data_dir, store));
        }
        let opened = SchedulerHandle::open(files, clock, &scheduler_dir, options);
        opened.map_err(|error| recovery::open_error(&data_dir, error))
    });
    let scheduler = opened.await?;

    members::copies::claim_address(&scheduler, fs, &dir, address, &process.access.security).await?;
    Ok(scheduler)
}

/// Ticks the scheduler periodically until the process starts shutting down. Each tick runs
/// scheduling. It also reserves more timestamps ahead of time, so that TSO requests do not have to
/// wait for a disk write.
async fn run_ticker(scheduler: SchedulerHandle, process: Process) {
    let mut ticks = rpc::timer::ticks(limits::TSO_UPDATE_INTERVAL);
    let mut draining = std::pin::pin!(listen::until_draining(process.phase()));
    loop {
        if let Some(recovery) = scheduler.tick() {
            log_id_recovery(&recovery);
        }
        tokio::select! {
            _ = ticks.tick() => {}
            () = &mut draining => return,
        }
    }
}

/// Logs every change of scheduler leader. Logs nothing in a single-member group, whose leader never
/// changes.
async fn log_leader_changes(scheduler: SchedulerHandle, process: Process) {
    let mut leadership = scheduler.leadership();
    let mut last_logged = *leadership.borrow();
    let mut draining = std::pin::pin!(listen::until_draining(process.phase()));

    loop {
        let is_new = |now: &Leadership| {
            (now.is_serving, now.leader) != (last_logged.is_serving, last_logged.leader)
        };
        tokio::select! {
            changed = leadership.wait_for(is_new) => match changed {
                Ok(now) => last_logged = *now,
                Err(_) => return,
            },
            () = &mut draining => return,
        }

        let Leadership { is_serving, leader, .. } = last_logged;
        match leader {
            Some(_) if is_serving => tracing::info!("became scheduler leader"),
            Some(leader) if leader != scheduler.member_id() => {
                tracing::info!(leader, "scheduler leader changed");
            }
            // This member has won the election but is not serving yet.
            Some(_) => {}
            None => tracing::info!("scheduler has no leader"),
        }
    }
}

/// Logs a warning about ID and TSO recovery, in which a starting scheduler asks the stores for the
/// highest ID and timestamp they have seen. The warning says either that the scheduler's data was
/// stale, or that some stores did not report in time.
fn log_id_recovery(outcome: &RecoveryOutcome) {
    let RecoveryOutcome { was_behind, unreported, next_id, last_timestamp } = outcome;
    let unreported: Vec<String> = unreported.iter().map(StoreId::to_string).collect();
    let unreported = unreported.join(", ");
    if *was_behind {
        tracing::warn!(
            next_id, %last_timestamp, unreported_stores = unreported,
            "scheduler data is older than the state that stores report, possibly after a restore; \
             resuming ID and timestamp allocation well above the reported values"
        )
    } else {
        tracing::warn!(
            next_id,
            unreported_stores = unreported,
            "some stores did not report their highest ID in time; resuming ID allocation \
             1,000,000 above the highest known ID"
        )
    }
}

/// Periodically sends pending operator steps to stores, until the process starts shutting down.
///
/// A step may contain newly allocated IDs, and must wait until that allocation is durable. This
/// loop is separate from `run_ticker` so that the wait does not delay ticks.
async fn push_operator_steps(pd: PdService, process: Process) {
    let mut ticks = rpc::timer::ticks(limits::PATROL_INTERVAL);
    let mut draining = std::pin::pin!(listen::until_draining(process.phase()));
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = &mut draining => return,
        }
        match pd.push_operator_steps().await {
            // Only the leader pushes steps. Keep running, because this member may be elected later.
            Ok(()) | Err(Error::NotLeader { .. }) => {}
            // The scheduler has stopped. The `stop_on_failure` task reports the error.
            Err(_) => return,
        }
    }
}
