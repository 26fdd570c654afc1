//! The handle to one isolated node, and the node's state transitions.
//!
//! A transition changes the state and queues its command under one lock. The state therefore always
//! describes the node as it will be once its thread has caught up, even if a caller stops waiting.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use config::{Address, Config, StartError};
use futures_util::FutureExt as _;
use scheduler_server::SchedulerNode;
use store_server::StoreNode;
use tls::Firewall;
use tokio::sync::oneshot;
use types::{ApiMode, Code, sync::Mutex};

use super::{
    START_RETRY,
    machine::{Machine, Role, Shared},
    thread::{Command, NodeThread, Started},
};
use crate::{Ready, Server};

/// The state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The node serves requests.
    Running,
    /// The node's sockets are open, but the node does nothing.
    Paused,
    /// The node is down and can be restarted.
    Crashed,
    /// A restart is in progress.
    Restarting,
    /// The cluster has been shut down or dropped.
    Closed,
}

/// The properties of a node that a restart preserves.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The store ID or the scheduler member ID.
    pub id: u64,
    /// The advertised address. It is empty for a store without a port.
    pub address: String,
    /// The cluster's API mode, if the node is a store.
    pub api: Option<ApiMode>,
    /// The cluster ID and the node's listening addresses.
    pub ready: Ready,
}

/// A scheduler member or a store that can fail on its own. A transition that is not possible fails
/// with the node's current state. Dropping the value crashes the node.
#[derive(Debug)]
pub struct IsolatedNode {
    identity: Identity,
    firewall: Firewall,
    control: Mutex<Control>,
}

#[derive(Debug)]
struct Control {
    state: State,
    /// `None` once the node is closed.
    machine: Option<Arc<Machine>>,
    /// The node's latest thread, which may have exited.
    thread: Option<NodeThread>,
}

impl Identity {
    pub(super) fn of(server: &Server) -> Identity {
        let ready = server.ready();
        match (server.schedulers.first(), server.stores.first()) {
            (Some(member), _) => {
                let id = member.member_id();
                let address = member.address().to_owned();
                Identity { id, address, api: None, ready }
            }
            (None, store) => {
                let store = store.expect("an isolated node should be a scheduler or a store");
                let ident = store.storage().ident();
                let address = store.address();
                let id = ident.store_id.0;
                let api = Some(ident.api);
                Identity { id, address: address.unwrap_or_default(), api, ready }
            }
        }
    }

    /// Returns the ports on which other nodes connect to this node.
    fn ports(&self) -> impl Iterator<Item = u16> {
        let bound = [self.ready.scheduler, self.ready.store(), self.ready.status()];
        let advertised = self.address.parse::<Address>().ok().map(|address| address.port);
        bound.into_iter().flatten().map(|addr: SocketAddr| addr.port()).chain(advertised)
    }
}

impl IsolatedNode {
    pub(super) async fn start(
        role: Role,
        config: Config,
        nth: usize,
        shared: &Shared,
    ) -> Result<IsolatedNode, StartError> {
        let firewall = Firewall::default();
        let machine = Arc::new(Machine::new(role, config, nth, shared, firewall.clone()));
        let (thread, started) = NodeThread::spawn(Arc::clone(&machine), None, START_RETRY)?;
        let identity = wait_for_start(started).await?;
        let control =
            Control { state: State::Running, machine: Some(machine), thread: Some(thread) };
        Ok(IsolatedNode { identity, firewall, control: Mutex::new(control) })
    }

    /// Returns the node's ID and addresses.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the node's state.
    pub fn state(&self) -> State {
        self.control.lock().state
    }

    /// Crashes a running or paused node. Returns once its sockets are closed and its threads have
    /// stopped.
    pub async fn crash(&self) -> Result<(), State> {
        self.transition(&[State::Running, State::Paused], State::Crashed, Command::Crash).await
    }

    /// Pauses a running node.
    pub async fn pause(&self) -> Result<(), State> {
        self.transition(&[State::Running], State::Paused, Command::Pause).await
    }

    /// Resumes a paused node.
    pub async fn resume(&self) -> Result<(), State> {
        self.transition(&[State::Paused], State::Running, Command::Resume).await
    }

    /// Restarts a crashed node. A store waits for the scheduler indefinitely. If the start fails or
    /// the future is dropped, the node stays crashed.
    pub async fn restart(&self) -> Result<Result<(), StartError>, State> {
        /// Returns the node to the crashed state unless the restart has succeeded.
        struct Rollback<'a>(&'a IsolatedNode);
        impl Drop for Rollback<'_> {
            fn drop(&mut self) {
                let mut control = self.0.control.lock();
                if control.state == State::Restarting
                    && let Some(thread) = &control.thread
                {
                    drop(thread.send(Command::Crash));
                    control.state = State::Crashed;
                }
            }
        }

        let started = {
            let mut control = self.control.lock();
            let (State::Crashed, Some(machine)) = (control.state, control.machine.clone()) else {
                return Err(control.state);
            };
            match NodeThread::spawn(machine, control.thread.take(), Duration::MAX) {
                Ok((thread, started)) => {
                    control.state = State::Restarting;
                    control.thread = Some(thread);
                    started
                }
                Err(error) => return Ok(Err(error)),
            }
        };

        let _rollback = Rollback(self);
        let result = wait_for_start(started).await;

        // The node may have been closed while it was starting.
        let mut control = self.control.lock();
        if control.state != State::Restarting {
            return Err(control.state);
        }
        if let Err(error) = result {
            return Ok(Err(error));
        }
        control.state = State::Running;
        Ok(Ok(()))
    }

    /// Stalls this node's connections to `others`, and releases its connections to all other nodes.
    pub fn separate_from<'a>(&self, others: impl IntoIterator<Item = &'a IsolatedNode>) {
        let ports = others.into_iter().flat_map(|other| other.identity.ports());
        self.firewall.set_blocked(BTreeSet::from_iter(ports));
    }

    /// Calls `call` on the store's thread and awaits the returned future there. Returns `None` if
    /// the node is not a running store or crashes in the meantime. A pause delays the result.
    pub async fn on_store<F>(
        &self,
        call: impl FnOnce(&StoreNode) -> F + Send + 'static,
    ) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.call(move |server| server.stores.first().map(call)).await
    }

    /// Like [`IsolatedNode::on_store`], but for a scheduler member.
    pub async fn on_scheduler<F>(
        &self,
        call: impl FnOnce(&SchedulerNode) -> F + Send + 'static,
    ) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.call(move |server| server.schedulers.first().map(call)).await
    }

    /// Shuts the node down gracefully and permanently, whatever its state.
    pub(super) async fn shutdown(&self) {
        let from = [State::Running, State::Paused, State::Crashed, State::Restarting];
        // The transition fails only if the node is already closed.
        let _ = self.transition(&from, State::Closed, Command::Shutdown).await;
    }

    /// Crashes the node permanently. Returns the thread for the caller to join.
    pub(super) fn close(&self) -> Option<NodeThread> {
        let mut control = self.control.lock();
        control.state = State::Closed;
        control.machine = None;
        control.thread.take().inspect(|thread| drop(thread.send(Command::Crash)))
    }

    async fn transition(&self, from: &[State], to: State, command: Command) -> Result<(), State> {
        let done = {
            let mut control = self.control.lock();
            if !from.contains(&control.state) {
                return Err(control.state);
            }
            control.state = to;
            control.thread.as_ref().map(|thread| thread.send(command))
        };
        if let Some(done) = done {
            let _ = done.await;
        }
        Ok(())
    }

    async fn call<F>(
        &self,
        call: impl FnOnce(&Server) -> Option<F> + Send + 'static,
    ) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (mut respond, response) = oneshot::channel();
        let call = Command::Call(Box::new(move |server| {
            let Some(future) = call(server) else { return };
            let task = async move {
                tokio::select! {
                    output = future => drop(respond.send(output)),
                    () = respond.closed() => {}
                }
            };
            tokio::spawn(task.boxed());
        }));
        {
            let control = self.control.lock();
            drop(control.thread.as_ref().filter(|_| control.state == State::Running)?.send(call));
        }
        response.await.ok()
    }
}

impl Drop for IsolatedNode {
    fn drop(&mut self) {
        if let Some(thread) = self.close() {
            thread.join();
        }
    }
}

async fn wait_for_start(started: Started) -> Result<Identity, StartError> {
    let exited = |_| Err(StartError::new(Code::Bug, "the node's thread exited during startup"));
    started.await.unwrap_or_else(exited)
}
