//! The lifecycle of a server process, which runs a scheduler, a store or both.

pub(crate) mod bare;
pub mod isolated;
mod old_peers;
mod removal;

use std::{
    future::Future,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use config::{ApiModeSource, Config, Machine, Roles, StartError, StopCause};
use futures_util::{FutureExt as _, future::BoxFuture};
use rpc::{
    admission::{large_requests::LargeRequestPool, memory_quota::MemoryQuota},
    monitoring::certificates,
    net::{
        acceptor::Access,
        listen::{Phase, bind_when_available},
    },
    process::Process,
};
use runtime::{
    Backoff,
    real::{RealClock, RealFs},
};
use scheduler_server::SchedulerNode;
use storage::Storage;
use store_server::{
    SchedulerClient, StoreMemory, StoreNode, StoreResources,
    waiting::{self, Waiting},
};
use tls::Security;
use tokio::{net::TcpListener, sync::watch, task::JoinSet, time::Instant};
use types::{ClusterId, Code, StoreId};

use crate::web;

/// How long a starting store retries while its process's only scheduler, or the scheduler of its
/// test cluster, is unavailable. The limit only needs to cover elections on an overloaded machine.
const START_RETRY: Duration = Duration::from_secs(20);

/// The subdirectory in which an embedded database builds a backup. It is removed last.
pub const INCOMPLETE_BACKUP_DIR: &str = "INCOMPLETE-BACKUP";

/// The cluster ID and listening addresses of a started server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ready {
    /// The ID of the cluster that the server belongs to.
    pub cluster_id: ClusterId,
    /// The first scheduler's address, which serves both gRPC and HTTP.
    pub scheduler: Option<SocketAddr>,
    /// The addresses of all schedulers in this process.
    pub schedulers: Vec<SocketAddr>,
    /// The gRPC addresses that the stores listen on.
    pub stores: Vec<SocketAddr>,
    /// The addresses that the stores advertise.
    pub store_addresses: Vec<String>,
    /// The HTTP status addresses of the stores.
    pub statuses: Vec<SocketAddr>,
}

impl Ready {
    /// Returns the gRPC address of the first store.
    pub fn store(&self) -> Option<SocketAddr> {
        self.stores.first().copied()
    }

    /// Returns the status address of the first store.
    pub fn status(&self) -> Option<SocketAddr> {
        self.statuses.first().copied()
    }

    /// Returns the URL of the first scheduler's dashboard. Returns `None` if `config` disables the
    /// dashboard, or if no scheduler in this process has a port.
    pub fn dashboard_url(&self, config: &Config) -> Option<String> {
        let bound = self.scheduler.filter(|_| config.http.dashboard)?;
        let has_tls = !config.security.ca_path.as_os_str().is_empty();
        let is_loopback_only = !has_tls && !config.http.allow_remote;
        let address = if is_loopback_only && bound.ip().is_unspecified() {
            // The dashboard would reject a browser that connects to the advertised address.
            format!("127.0.0.1:{}", bound.port())
        } else {
            config.scheduler_address(0, bound)
        };
        Some(format!("{}://{address}/dashboard", if has_tls { "https" } else { "http" }))
    }
}

/// Rejects a data directory path that is a file or is nested under a file. Without this check, the
/// mistake would later look like a disk failure.
fn check_data_dir(config: &Config) -> Result<(), StartError> {
    let existing = config.node.data_dir.ancestors().find(|path| path.exists());
    match existing.filter(|path| !path.is_dir() && !config.is_in_memory()) {
        Some(file) => {
            let message =
                format!("node.data-dir must be a directory, but {} is a file", file.display());
            Err(StartError::new(Code::InvalidSetting, message).with_remedy(
                "pass a directory to --data; use --config-file for a configuration file",
            ))
        }
        None => Ok(()),
    }
}

/// Rejects the directory of an unfinished backup, which would otherwise look like a new one.
fn check_backup_is_complete(config: &Config) -> Result<(), StartError> {
    let dir = &config.node.data_dir;
    if config.is_in_memory() || !dir.join(INCOMPLETE_BACKUP_DIR).exists() {
        return Ok(());
    }
    let message = format!("{} holds a backup that has not finished", dir.display());
    Err(StartError::new(Code::DataDirMismatch, message)
        .with_remedy("use another backup; if this one was interrupted, delete its directory"))
}

/// Rejects a store's directory that this binary cannot migrate, before a scheduler in the same
/// process raises the cluster's level. The store reports any other fault of its directory.
fn check_migrations(config: &Config) -> Result<(), StartError> {
    for nth in 0..config.node.stores {
        let dir = config::store_dir(&config.node.data_dir, nth);
        if let Err(error @ disk::Error::Mismatch { .. }) = migrate::needs_migration(&RealFs, &dir) {
            return Err(error.into());
        }
    }
    Ok(())
}

/// Reports a port that is in use, which a waiting store would otherwise find only after its wait.
async fn check_store_ports(config: &Config) -> Result<(), StartError> {
    for addr in [&config.server.addr, &config.server.status_addr] {
        bind_when_available(addr).await?;
    }
    Ok(())
}

/// Saves `node.zones`. A failure does not stop the node, whose disk may only be full.
fn save_zones(config: &Config) {
    if let Err(error) = config::save_zones(config) {
        tracing::warn!(%error, "cannot save node.zones, so the next start must set it again");
    }
}

/// A running server. [`Server::shutdown`] stops the server gracefully, while dropping the value
/// stops the server immediately.
#[derive(Debug)]
pub struct Server {
    ready: Ready,
    process: Process,
    /// All listener and background tasks. Each store has its own set.
    tasks: Vec<JoinSet<()>>,
    /// The task that reloads certificates and logs warnings about them. The task runs until this
    /// `JoinSet` is dropped.
    monitor: JoinSet<()>,
    schedulers: Vec<SchedulerNode>,
    stores: Vec<StoreNode>,
    /// The phases of the stores that can stop by themselves. See `server/removal.rs`.
    store_phases: Vec<watch::Sender<Phase>>,
}

impl Server {
    /// Starts the components selected by `roles` on the caller's tokio runtime. If the scheduler is
    /// remote or replicated, the stores wait for it indefinitely. Drop the future to cancel the wait.
    ///
    /// This function and [`Server::shutdown`] return boxed futures, so that the code behind them is
    /// not compiled again in every calling crate.
    ///
    /// # Errors
    /// Fails if a port is in use, or would be open to other machines without TLS or
    /// `security.insecure`. Also fails if a setting differs from the value that the cluster was
    /// created with, or if the data directory is locked, is corrupt, has a newer format or belongs
    /// to another node or cluster, or if a running node is too old. Nothing is left running after a
    /// failure.
    pub fn start(config: Config, roles: Roles) -> BoxFuture<'static, Result<Server, StartError>> {
        Server::start_with(config, roles, ApiModeSource::Setting)
    }

    /// Like [`Server::start`], but `api_source` specifies whether `storage.api` is mandatory or
    /// only a default.
    ///
    /// # Errors
    /// Fails in the same cases as [`Server::start`].
    pub fn start_with(
        config: Config,
        roles: Roles,
        api_source: ApiModeSource,
    ) -> BoxFuture<'static, Result<Server, StartError>> {
        Server::start_on(None, config, roles, api_source)
    }

    /// Starts a server whose first store takes over `listener`.
    fn start_on(
        mut listener: Option<TcpListener>,
        config: Config,
        roles: Roles,
        api_source: ApiModeSource,
    ) -> BoxFuture<'static, Result<Server, StartError>> {
        Box::pin(async move {
            config.check_exposure(roles)?;
            check_data_dir(&config)?;
            check_backup_is_complete(&config)?;
            crate::check_master_keys(&config, roles)?;
            if roles.store && !config.is_in_memory() {
                check_migrations(&config)?;
            }
            let config = Arc::new(config);
            let access = Access::open(&config.security, config.storage.api)?;

            // Start the monitor first, so that a store logs certificate warnings even while it
            // waits for the scheduler.
            let mut monitor = JoinSet::new();
            monitor.spawn(certificates::monitor(access.security.clone()).boxed());

            // A process without a scheduler retries until a remote scheduler is available.
            let has_tls = access.security.has_tls();
            let mut waiting = None;
            loop {
                let started =
                    Server::start_components(listener.take(), &config, roles, api_source, &access);
                match started.await {
                    Err(error) if !roles.scheduler && waiting::is_transient(&error, has_tls) => {
                        check_store_ports(&config).await?;
                        let start_waiting = || Waiting::start(Arc::new(RealClock::new()));
                        let waiting = waiting.get_or_insert_with(start_waiting);
                        waiting.for_scheduler(&config, &access, error).await?;
                    }
                    Err(error) => return Err(error),
                    Ok(mut server) => {
                        save_zones(&config);
                        server.monitor = monitor;
                        return Ok(server);
                    }
                }
            }
        })
    }

    async fn start_components(
        listener: Option<TcpListener>,
        config: &Arc<Config>,
        roles: Roles,
        api_source: ApiModeSource,
        access: &Access,
    ) -> Result<Server, StartError> {
        let large_request_pool =
            LargeRequestPool::new(config.server.threads(Machine::processors()));
        let response_quota = MemoryQuota::for_responses(config);
        if !config.server.addr.is_empty() || !roles.store {
            rpc::net::connections::CONNECTIONS.set_memory_limit(config.memory.limit.0);
        }
        let process = Process {
            large_request_pool,
            response_quota,
            api_source,
            store_listener: Arc::new(types::sync::Mutex::new(listener)),
            ..Process::new(access.clone())
        };
        let mut tasks = JoinSet::new();
        let check_keys = move |config: &Config| crate::check_master_keys(config, roles);
        tasks.spawn(process.clone().guard_files(Arc::clone(config), check_keys));

        // Start the schedulers first, because the stores register with them.
        let schedulers = match (roles.scheduler, roles.store) {
            (false, _) => Vec::new(),
            (true, false) => start_schedulers(config, &process, &mut tasks).await?,
            (true, true) => start_schedulers_for_stores(config, &process, &mut tasks).await?,
        };

        let placement = match schedulers.first() {
            Some(scheduler) => SchedulerClient::Local(scheduler.local()),
            None => SchedulerClient::remote(&config.scheduler.endpoints, &access.security)?,
        };
        // The caller retries if the scheduler is remote. A member of a group never gives up, because
        // its exit would take a vote from a group that is already slow or without a quorum.
        let may_retry = |waited| {
            let Some(scheduler) = schedulers.first() else { return false };
            let has_failed = process.stopped.borrow().is_some();
            waited < START_RETRY || (scheduler.has_other_members() && !has_failed)
        };

        let mut tasks = vec![tasks];
        let mut stores = Vec::new();
        let store_count = if roles.store { config.node.stores } else { 0 };
        let resources = StoreResources::default();
        let running = Arc::new(AtomicUsize::new(schedulers.len() + store_count));
        let mut store_phases = Vec::new();
        for nth in 0..store_count {
            let config = Arc::new(config.of_store(nth));
            let placement = placement.clone();
            let own = removal::for_store(&process);
            match start_store(&config, nth, &own, &resources, placement, may_retry).await {
                Ok((store, mut store_tasks)) => {
                    store_phases.push(own.phase.clone());
                    let running = Arc::clone(&running);
                    store_tasks.spawn(removal::supervise(&store, own, process.clone(), running));
                    stores.push(store);
                    tasks.push(store_tasks);
                }
                Err(error) if removal::spares_process(error.code(), &running) => {
                    tracing::warn!(%error, code = %error.code(), "skipping a removed store");
                }
                Err(error) => {
                    // Release the ports, because the caller may bind them again.
                    abort_all(&mut tasks).await;
                    return Err(error);
                }
            }
        }

        let mut server = Server::assemble(process, tasks, schedulers, stores);
        server.store_phases = store_phases;
        Ok(server)
    }

    /// Creates the server that owns the started `schedulers` and `stores`.
    fn assemble(
        process: Process,
        tasks: Vec<JoinSet<()>>,
        schedulers: Vec<SchedulerNode>,
        stores: Vec<StoreNode>,
    ) -> Server {
        let cluster_id = match (schedulers.first(), stores.first()) {
            (Some(scheduler), _) => scheduler.local().cluster_id,
            (None, Some(store)) => store.storage().ident().cluster_id,
            (None, None) => ClusterId(0),
        };
        let ready = Ready {
            cluster_id,
            scheduler: schedulers.first().and_then(SchedulerNode::addr),
            schedulers: schedulers.iter().filter_map(SchedulerNode::addr).collect(),
            stores: stores.iter().filter_map(StoreNode::addr).collect(),
            store_addresses: stores.iter().filter_map(StoreNode::address).collect(),
            statuses: stores.iter().filter_map(StoreNode::status_addr).collect(),
        };

        let store_addresses = ready.store_addresses.iter().map(String::as_str);
        for address in schedulers.iter().map(SchedulerNode::address).chain(store_addresses) {
            process.access.security.advertise(address);
        }
        Server {
            ready,
            process,
            tasks,
            monitor: JoinSet::new(),
            schedulers,
            stores,
            store_phases: Vec::new(),
        }
    }

    /// Returns the cluster ID and the listening addresses.
    pub fn ready(&self) -> Ready {
        self.ready.clone()
    }

    /// Returns the server's TLS settings. In-process clients use them to connect with the server's
    /// own certificate.
    pub fn security(&self) -> &Security {
        &self.process.access.security
    }

    /// Returns the first store's storage, for in-process callers.
    pub fn storage(&self) -> Option<&Storage> {
        self.stores.first().map(StoreNode::storage)
    }

    /// Resolves when a component has failed fatally and the server has stopped acknowledging
    /// requests. Never resolves while the server is healthy.
    pub fn stopped(&self) -> impl Future<Output = StopCause> + Send + 'static {
        wait_for_failure(self.process.stopped.subscribe())
    }

    /// Shuts down gracefully. First transfers leadership to other nodes, for up to
    /// `server.graceful-shutdown-timeout`. Then rejects new requests, waits up to `deadline` for
    /// those in flight, persists all state and stops.
    pub fn shutdown(self, deadline: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_components(deadline))
    }

    async fn stop_components(self, deadline: Duration) {
        let stopping: Vec<StoreId> =
            self.stores.iter().map(|store| store.storage().ident().store_id).collect();
        let transfers = self.stores.iter().map(|store| store.transfer_leaders(stopping.clone()));
        futures_util::future::join_all(transfers).await;
        // Several schedulers in one process stop together, so transferring leadership between them
        // would be pointless.
        if let [scheduler] = &self.schedulers[..] {
            scheduler.resign().await;
        }
        self.drain_and_stop(deadline).await;
    }

    fn set_phase(&self, phase: Phase) {
        for sender in self.store_phases.iter().chain([&self.process.phase]) {
            sender.send_modify(|current| *current = phase.max(*current));
        }
    }

    /// Shuts down gracefully without transferring leadership.
    async fn drain_and_stop(mut self, deadline: Duration) {
        self.set_phase(Phase::Draining);
        for store in &self.stores {
            store.disconnect();
        }

        let drained = tokio::time::timeout(deadline, async {
            for tasks in &mut self.tasks {
                while tasks.join_next().await.is_some() {}
            }
        });
        if drained.await.is_err() {
            tracing::warn!(?deadline, "requests still in flight at the shutdown deadline");
        }

        self.set_phase(Phase::Stopped);
        abort_all(&mut self.tasks).await;

        let stores = std::mem::take(&mut self.stores);
        let schedulers = std::mem::take(&mut self.schedulers);
        let large_request_pool = self.process.large_request_pool.clone();
        // These calls block because they join threads. Store and scheduler threads may be in the
        // middle of an fsync.
        let stopped = tokio::task::spawn_blocking(move || {
            large_request_pool.stop();
            for store in stores {
                store.stop();
            }
            for scheduler in schedulers {
                scheduler.stop();
            }
        });
        if let Err(error) = stopped.await {
            tracing::error!(%error, "component did not stop cleanly");
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.set_phase(Phase::Stopped);
    }
}

/// Starts the scheduler members of this process.
async fn start_schedulers(
    config: &Arc<Config>,
    process: &Process,
    tasks: &mut JoinSet<()>,
) -> Result<Vec<SchedulerNode>, StartError> {
    old_peers::check_for_scheduler(config, &process.access.security).await?;
    let first = SchedulerNode::start(config, 0, process, web::mount, tasks).await?;
    tasks.spawn(old_peers::watch(first.local().scheduler.clone(), process.clone()).boxed());

    let address = first.address().to_owned();
    let mut schedulers = vec![first];
    for nth in 1..config.node.schedulers {
        let config = Arc::new(config.of_scheduler(nth, &address));
        schedulers.push(SchedulerNode::start(&config, nth, process, web::mount, tasks).await?);
    }

    for scheduler in &schedulers {
        for other in &schedulers {
            scheduler.add_route(other.member_id(), other.address());
        }
    }
    Ok(schedulers)
}

/// Starts the scheduler members of a process that also has stores, and waits for a leader. That can
/// take indefinitely, so the stores' status ports respond to probes meanwhile.
async fn start_schedulers_for_stores(
    config: &Arc<Config>,
    process: &Process,
    tasks: &mut JoinSet<()>,
) -> Result<Vec<SchedulerNode>, StartError> {
    let reason = watch::Sender::new("waiting for a quorum of schedulers".to_owned());
    let mut probes = waiting::serve_probes(config, &process.access, &reason).await;

    let started = start_schedulers(config, process, tasks).await;
    if let Ok([first, ..]) = started.as_deref() {
        first.wait_for_leader().await;
    }

    // Release the status ports, because the stores bind them again.
    probes.shutdown().await;
    started
}

/// Starts the `nth` store of this process, and returns it with its tasks. Retries while the
/// scheduler is unavailable, as long as `may_retry` accepts the time that has passed.
async fn start_store(
    config: &Arc<Config>,
    nth: usize,
    process: &Process,
    resources: &StoreResources,
    scheduler: SchedulerClient,
    may_retry: impl Fn(Duration) -> bool,
) -> Result<(StoreNode, JoinSet<()>), StartError> {
    // An in-memory store must keep its identity, because a failed attempt may have registered it.
    let memory = StoreMemory::default();
    let started_at = Instant::now();
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

    loop {
        let mut tasks = JoinSet::new();
        let started = async {
            old_peers::check_for_store(&scheduler).await?;
            let scheduler = scheduler.clone();
            StoreNode::start_on(&memory, resources, config, nth, process, scheduler, &mut tasks)
                .await
        };
        let error = match started.await {
            Ok(store) => return Ok((store, tasks)),
            Err(error) => error,
        };

        // Release the ports, because the next attempt binds them again.
        tasks.shutdown().await;
        if !is_scheduler_unavailable(&error) || !may_retry(started_at.elapsed()) {
            return Err(error);
        }
        tracing::info!(%error, "scheduler is unavailable; retrying the store's startup");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Returns true if `error` may end with the next election of a scheduler leader.
fn is_scheduler_unavailable(error: &StartError) -> bool {
    matches!(error.code(), Code::SchedulerUnreachable | Code::SchedulerFollows | Code::ServerIsBusy)
}

/// Aborts all tasks at once, and waits until they have ended.
async fn abort_all(sets: &mut [JoinSet<()>]) {
    for tasks in &mut *sets {
        tasks.abort_all();
    }
    for tasks in sets {
        tasks.shutdown().await;
    }
}

/// Waits for the first fatal error that a component reports on `stopped`.
async fn wait_for_failure(mut stopped: watch::Receiver<Option<StopCause>>) -> StopCause {
    let cause = stopped.wait_for(Option::is_some).await.map(|cause| cause.clone());
    match cause {
        Ok(cause) => cause.expect("stop cause should be set after the wait"),
        // The server was dropped, so nothing can fail any more.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use config::EngineKind;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn store_retries_until_the_limit_while_the_scheduler_is_unavailable() {
        let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoints = [unresponsive.local_addr().unwrap().to_string()];
        let process = Process::new(Access::default());
        let scheduler = SchedulerClient::remote(&endpoints, &process.access.security).unwrap();

        let mut config = Config::default();
        config.storage.engine = EngineKind::Memory;
        config.server.addr.clear();
        config.server.status_addr.clear();

        let started_at = Instant::now();
        let started = start_store(
            &Arc::new(config),
            0,
            &process,
            &StoreResources::default(),
            scheduler,
            |waited| waited < START_RETRY,
        )
        .await;
        assert_eq!(started.unwrap_err().code(), Code::SchedulerUnreachable);
        assert!((START_RETRY..2 * START_RETRY).contains(&started_at.elapsed()));
    }
}
