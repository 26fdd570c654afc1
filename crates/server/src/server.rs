//! One process of a cluster: a scheduler, a store, or both. Starts, reports, stops.

use std::{future::Future, net::SocketAddr, sync::Arc, time::Duration};

use config::{ApiModeSource, Config, Machine, Roles, StartError, StopCause, bytes};
use futures_util::future::BoxFuture;
use rpc::{
    admission::{large_requests::Aside, memory_quota::MemoryQuota},
    monitoring::certificates,
    net::{acceptor::Access, listen::Phase},
    process::Process,
};
use runtime::real::RealClock;
use scheduler_server::SchedulerNode;
use storage::Storage;
use store_server::{
    SchedulerClient, StoreNode,
    waiting::{self, Waiting},
};
use tls::Security;
use tokio::task::JoinSet;
use types::{ClusterId, Code, StoreId};

/// Where a started process listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ready {
    /// The cluster that it is part of.
    pub cluster_id: ClusterId,
    /// The scheduler's port: gRPC and HTTP.
    pub scheduler: Option<SocketAddr>,
    /// Those of all schedulers of this process.
    pub schedulers: Vec<SocketAddr>,
    /// The stores' ports: gRPC.
    pub stores: Vec<SocketAddr>,
    /// What others dial to reach the stores.
    pub store_addresses: Vec<String>,
    /// The stores' status ports: HTTP.
    pub statuses: Vec<SocketAddr>,
}

impl Ready {
    /// The port of the first store.
    pub fn store(&self) -> Option<SocketAddr> {
        self.stores.first().copied()
    }

    /// The status port of the first store.
    pub fn status(&self) -> Option<SocketAddr> {
        self.statuses.first().copied()
    }
}

/// Refuses a data directory that is a file or lies below one, which would look like a failing disk later.
fn check_data_dir(config: &Config) -> Result<(), StartError> {
    let existing = config.node.data_dir.ancestors().find(|path| path.exists());
    match existing.filter(|path| !path.is_dir() && !config.keeps_nothing()) {
        Some(file) => {
            let message = format!("node.data-dir needs a folder, and {} is a file", file.display());
            Err(StartError::new(Code::InvalidSetting, message).with_remedy(
                "name a folder with --data; a configuration file goes with --config-file",
            ))
        }
        None => Ok(()),
    }
}

/// A running process. Dropping it stops it at once; [`Server::shutdown`] stops it gracefully.
#[derive(Debug)]
pub struct Server {
    ready: Ready,
    process: Process,
    /// Everything that serves, in no particular order.
    tasks: JoinSet<()>,
    /// Reloads certificates and warns about them, until it is dropped.
    monitor: JoinSet<()>,
    schedulers: Vec<SchedulerNode>,
    stores: Vec<StoreNode>,
}

impl Server {
    /// Starts the parts that `roles` names, on the caller's tokio runtime. Stores whose scheduler is elsewhere, and does not
    /// answer, wait for it as long as it takes; dropping the future ends that.
    ///
    /// # Errors
    /// A taken port, a data directory that is locked, damaged, of a newer format or of something else, a setting that
    /// contradicts what the cluster was created with. Nothing runs then.
    ///
    /// The future is boxed, here and in [`Server::shutdown`]: whoever awaits it would compile the start of a store again.
    pub fn start(config: Config, roles: Roles) -> BoxFuture<'static, Result<Server, StartError>> {
        Server::start_with(config, roles, ApiModeSource::Setting)
    }

    /// Like [`Server::start`], but `api_source` says whether `storage.api` is required or only a default.
    ///
    /// # Errors
    /// The same as [`Server::start`].
    pub fn start_with(
        config: Config,
        roles: Roles,
        api_source: ApiModeSource,
    ) -> BoxFuture<'static, Result<Server, StartError>> {
        Box::pin(async move {
            check_data_dir(&config)?;
            let config = Arc::new(config);
            let access = Access::open(&config.security, config.storage.api)?;
            // Started first, so that a store also warns while it waits for the scheduler.
            let mut monitor = JoinSet::new();
            monitor.spawn(certificates::monitor(access.security.clone()));
            let has_tls = access.security.has_tls();
            let mut waiting = None;
            loop {
                match Server::start_parts(&config, roles, api_source, &access).await {
                    Err(error) if !roles.scheduler && waiting::may_pass(&error, has_tls) => {
                        let begin = || Waiting::begin(Arc::new(RealClock::new()));
                        let waiting = waiting.get_or_insert_with(begin);
                        waiting.for_scheduler(&config, &access, error).await?;
                    }
                    Err(error) => return Err(error),
                    Ok(mut server) => {
                        server.monitor = monitor;
                        return Ok(server);
                    }
                }
            }
        })
    }

    async fn start_parts(
        config: &Arc<Config>,
        roles: Roles,
        api_source: ApiModeSource,
        access: &Access,
    ) -> Result<Server, StartError> {
        let aside = Aside::new(config.server.threads(Machine::processors()));
        let answers = MemoryQuota::new(bytes(config.answer_memory()));
        let process = Process { aside, answers, api_source, ..Process::new(access.clone()) };
        let mut tasks = JoinSet::new();
        let mut schedulers = Vec::new();
        if roles.scheduler {
            let first = SchedulerNode::start(config, 0, &process, &mut tasks).await?;
            let address = first.address().to_owned();
            schedulers.push(first);
            for nth in 1..config.node.schedulers {
                let config = Arc::new(config.of_scheduler(nth, &address));
                schedulers.push(SchedulerNode::start(&config, nth, &process, &mut tasks).await?);
            }
        }
        for scheduler in &schedulers {
            schedulers.iter().for_each(|other| scheduler.meet(other));
        }
        if let (Some(scheduler), true) = (schedulers.first(), roles.store) {
            scheduler.wait_for_leader().await;
        }
        let placement = match schedulers.first() {
            Some(scheduler) => SchedulerClient::Local(scheduler.local()),
            None => SchedulerClient::remote(&config.scheduler.endpoints, &access.security)?,
        };
        let mut stores = Vec::new();
        for nth in 0..if roles.store { config.node.stores } else { 0 } {
            let config = Arc::new(config.of_store(nth));
            let placement = placement.clone();
            stores.push(StoreNode::start(&config, nth, &process, placement, &mut tasks).await?);
        }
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
            access.security.advertise(address);
        }
        Ok(Server { ready, process, tasks, monitor: JoinSet::new(), schedulers, stores })
    }

    /// Where it listens.
    pub fn ready(&self) -> Ready {
        self.ready.clone()
    }

    /// How it speaks with others: whoever dials it from here does so with its certificate.
    pub fn security(&self) -> &Security {
        &self.process.access.security
    }

    /// The first store's data, for callers in the same process.
    pub fn storage(&self) -> Option<&Storage> {
        self.stores.first().map(StoreNode::storage)
    }

    /// Resolves when a part has failed for good and nothing more is acknowledged; never in good times.
    pub fn stopped(&self) -> impl Future<Output = StopCause> + Send + 'static {
        let mut stopped = self.process.stopped.subscribe();
        async move {
            let cause = stopped.wait_for(Option::is_some).await.map(|cause| cause.clone());
            match cause {
                Ok(cause) => cause.expect("was waited for"),
                // The server is gone, and with it whoever could fail.
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// Has others lead what is led here, for as long as `server.graceful-shutdown-timeout`. Then takes no new
    /// requests, lets those under way end within `deadline`, makes everything durable, and stops.
    pub fn shutdown(self, deadline: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_parts(deadline))
    }

    async fn stop_parts(mut self, deadline: Duration) {
        let stopping: Vec<StoreId> =
            self.stores.iter().map(|store| store.storage().ident().store_id).collect();
        let handed_over = self.stores.iter().map(|store| store.hand_over(stopping.clone()));
        futures_util::future::join_all(handed_over).await;
        // Several of one process stop together.
        if let [scheduler] = &self.schedulers[..] {
            scheduler.hand_over().await;
        }
        self.process.phase.send_replace(Phase::Draining);
        for store in &self.stores {
            store.disconnect();
        }
        let drained = tokio::time::timeout(deadline, async {
            while self.tasks.join_next().await.is_some() {}
        });
        if drained.await.is_err() {
            tracing::warn!(?deadline, "requests were still under way at the deadline");
        }
        self.process.phase.send_replace(Phase::Stopped);
        self.tasks.shutdown().await;
        let stores = std::mem::take(&mut self.stores);
        let schedulers = std::mem::take(&mut self.schedulers);
        let aside = self.process.aside.clone();
        // All join threads; those of stores and schedulers may sit in a sync.
        let stopped = tokio::task::spawn_blocking(move || {
            aside.stop();
            for store in stores {
                store.stop();
            }
            schedulers.into_iter().for_each(SchedulerNode::stop);
        });
        if let Err(error) = stopped.await {
            tracing::error!(%error, "a part did not stop cleanly");
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.phase.send_replace(Phase::Stopped);
    }
}
