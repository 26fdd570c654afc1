//! The part of a node that survives a crash: its settings, its addresses, its in-memory data and
//! its firewall.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use config::{ApiModeSource, Config, StartError, StopCause, as_configured};
use rpc::{admission::memory_quota::MemoryQuota, net::acceptor::Access, process::Process};
use runtime::{Clock, sim::SimFs};
use scheduler_server::SchedulerNode;
use store_server::{SchedulerClient, StoreMemory, StoreNode, StoreResources};
use tls::Firewall;
use tokio::{net::TcpSocket, sync::watch, task::JoinSet, time::Instant};
use types::{Code, sync::Mutex};

use crate::{Ready, Server, server::is_scheduler_unavailable, web};

/// The delay before a starting store tries the scheduler again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The time for which a restart waits for its ports. If another thread is starting a child process
/// during a crash, the child holds the node's listeners until its `exec`.
const PORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all nodes of a cluster share.
#[derive(Clone, Debug)]
pub(super) struct Shared {
    pub(super) access: Access,
    pub(super) api_source: ApiModeSource,
    pub(super) stopped: watch::Sender<Option<StopCause>>,
}

/// The server that a machine runs, with the data that it keeps if the cluster is in memory.
#[derive(Debug)]
pub(super) enum Role {
    Scheduler(SimFs),
    Store(StoreMemory, SchedulerLink),
}

/// The path from a store to the scheduler.
#[derive(Clone, Debug)]
pub(super) enum SchedulerLink {
    Endpoints(Vec<String>),
    /// Function calls, for a scheduler that has no port. Faults do not apply to this path.
    Direct(SchedulerClient),
}

/// The simulated machine of one node.
#[derive(Debug)]
pub(super) struct Machine {
    role: Role,
    /// The node's position among the nodes of its role, which selects its data directory.
    nth: usize,
    shared: Shared,
    addresses: Mutex<Addresses>,
}

#[derive(Debug)]
struct Addresses {
    /// The node's settings. After the first start, the listen addresses have fixed ports.
    config: Arc<Config>,
    bound: Vec<SocketAddr>,
    /// Sockets that are bound to `bound` while the node is down.
    reservations: Vec<TcpSocket>,
}

impl Role {
    pub(super) fn scheduler() -> Role {
        Role::Scheduler(SimFs::new())
    }

    pub(super) fn store(link: SchedulerLink) -> Role {
        Role::Store(StoreMemory::default(), link)
    }
}

impl Machine {
    pub(super) fn new(
        role: Role,
        config: Config,
        nth: usize,
        shared: &Shared,
        firewall: Firewall,
    ) -> Machine {
        let mut shared = shared.clone();
        shared.access.security = shared.access.security.behind(firewall);
        let addresses =
            Addresses { config: Arc::new(config), bound: Vec::new(), reservations: Vec::new() };
        Machine { role, nth, shared, addresses: Mutex::new(addresses) }
    }

    /// Starts the node's server on the caller's runtime. While the scheduler is unavailable, a
    /// store keeps trying for `retry_for`.
    pub(super) async fn boot(
        &self,
        clock: Arc<dyn Clock>,
        retry_for: Duration,
    ) -> Result<Server, StartError> {
        let started = Instant::now();
        loop {
            match self.start_server(Arc::clone(&clock)).await {
                Err(error) if started.elapsed() < self.retry_budget(&error, retry_for) => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    self.reserve_ports();
                }
                Err(error) => return Err(error),
                Ok(server) => {
                    self.pin_ports(&server.ready);
                    return Ok(server);
                }
            }
        }
    }

    /// Binds the node's ports without listening on them. The kernel then refuses connections, and
    /// does not give the ports to another program that asks for an ephemeral port.
    pub(super) fn reserve_ports(&self) {
        let reserve = |addr: &SocketAddr| {
            let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(true)?;
            socket.bind(*addr).map(|()| socket)
        };
        let mut addresses = self.addresses.lock();
        // If a port has been taken in the meantime, the restart reports the conflict.
        addresses.reservations = addresses.bound.iter().flat_map(reserve).collect();
    }

    async fn start_server(&self, clock: Arc<dyn Clock>) -> Result<Server, StartError> {
        let config = {
            let mut addresses = self.addresses.lock();
            // Linux lets a listener share its address with a socket that does not listen.
            if cfg!(not(target_os = "linux")) {
                addresses.reservations.clear();
            }
            Arc::clone(&addresses.config)
        };

        let Shared { access, api_source, stopped } = self.shared.clone();
        let response_quota = MemoryQuota::for_responses(&config);
        let process =
            Process { clock, api_source, stopped, response_quota, ..Process::new(access) };
        // Keep all connections on the node's thread, so that a pause stops all of them.
        process.large_request_pool.stop();

        let mut tasks = JoinSet::new();
        let mut schedulers = Vec::new();
        let mut stores = Vec::new();
        match &self.role {
            Role::Scheduler(memory) => {
                let member = SchedulerNode::start_on(
                    memory,
                    &config,
                    self.nth,
                    &process,
                    web::mount,
                    &mut tasks,
                );
                schedulers.push(member.await?);
            }
            Role::Store(memory, link) => {
                let scheduler = match link {
                    SchedulerLink::Endpoints(endpoints) => {
                        SchedulerClient::remote(endpoints, &process.access.security)?
                    }
                    SchedulerLink::Direct(scheduler) => scheduler.clone(),
                };
                let resources = StoreResources::default();
                let store = StoreNode::start_on(
                    memory, &resources, &config, self.nth, &process, scheduler, &mut tasks,
                );
                let started = store.await;
                if started.is_err() {
                    // Release the ports, because the next attempt binds them again.
                    tasks.shutdown().await;
                }
                stores.push(started?);
            }
        }

        Ok(Server::assemble(process, vec![tasks], schedulers, stores))
    }

    /// Returns the time for which a start is retried after `error`.
    fn retry_budget(&self, error: &StartError, scheduler_timeout: Duration) -> Duration {
        let is_restart = !self.addresses.lock().bound.is_empty();
        match self.role {
            _ if is_restart && error.code() == Code::AddressInUse => PORT_TIMEOUT,
            Role::Store(..) if is_scheduler_unavailable(error) => scheduler_timeout,
            _ => Duration::ZERO,
        }
    }

    /// Replaces the configured listen addresses, whose port may be 0, with the bound addresses.
    fn pin_ports(&self, ready: &Ready) {
        let Addresses { config, bound, reservations } = &mut *self.addresses.lock();
        let config = Arc::make_mut(config);
        bound.clear();
        reservations.clear();
        for (setting, addr) in [
            (&mut config.scheduler.addr, ready.scheduler),
            (&mut config.server.addr, ready.store()),
            (&mut config.server.status_addr, ready.status()),
        ] {
            if let Some(addr) = addr {
                *setting = as_configured(setting, addr);
                bound.push(addr);
            }
        }
    }
}
