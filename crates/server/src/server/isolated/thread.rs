//! The thread that runs a node from one start to the next crash.
//!
//! The thread drives a single-threaded Tokio runtime, which owns all of the node's sockets. While
//! the thread does not drive the runtime, the node can neither send nor receive. Faults therefore
//! take effect between two task polls, and no task runs afterwards.

use std::{sync::Arc, thread::JoinHandle, time::Duration};

use config::StartError;
use tokio::{
    runtime::{Builder, Runtime},
    sync::{mpsc, oneshot},
};
use types::{Code, limits};

use super::{Identity, clock::PausableClock, machine::Machine};
use crate::Server;

/// An instruction to a node's thread. Any instruction cancels a start that is in progress.
pub(super) enum Command {
    /// Calls a function within the node's runtime. A paused node drops the function.
    Call(Box<dyn FnOnce(&Server) + Send>),
    Pause,
    Resume,
    Crash,
    Shutdown,
}

/// Resolves when the thread has carried out a command or has exited. The thread signals both by
/// dropping the sender.
pub(super) type Done = oneshot::Receiver<()>;

/// Resolves when the node has started or has failed to start.
pub(super) type Started = oneshot::Receiver<Result<Identity, StartError>>;

/// The queue is unbounded, but each entry has a caller that waits for it.
type Commands = mpsc::UnboundedReceiver<(Command, oneshot::Sender<()>)>;

/// A handle to a node's thread. Dropping the handle crashes the node.
#[derive(Debug)]
pub(super) struct NodeThread {
    commands: mpsc::UnboundedSender<(Command, oneshot::Sender<()>)>,
    handle: JoinHandle<()>,
}

impl NodeThread {
    /// Starts the node of `machine` on a new thread, after the `previous` thread has exited.
    pub(super) fn spawn(
        machine: Arc<Machine>,
        previous: Option<NodeThread>,
        retry_for: Duration,
    ) -> Result<(NodeThread, Started), StartError> {
        let (commands, received) = mpsc::unbounded_channel();
        let (report, started) = oneshot::channel();
        let handle = runtime::task::spawn("tinykv-net", move || {
            if let Some(previous) = previous {
                previous.join();
            }
            run(&machine, retry_for, received, report);
        });
        Ok((NodeThread { commands, handle: handle.map_err(spawn_error)? }, started))
    }

    /// Queues `command`. The thread carries out commands in order.
    pub(super) fn send(&self, command: Command) -> Done {
        let (report, done) = oneshot::channel();
        // If the thread has exited, the failed send drops `report`, which resolves `done`.
        let _ = self.commands.send((command, report));
        done
    }

    /// Crashes the node if it is still running, and blocks until the thread has exited.
    pub(super) fn join(self) {
        drop(self.commands);
        // The panic hook has already reported a panic.
        let _ = self.handle.join();
    }
}

fn run(
    machine: &Machine,
    retry_for: Duration,
    mut commands: Commands,
    started: oneshot::Sender<Result<Identity, StartError>>,
) {
    let runtime = Builder::new_current_thread().thread_name("tinykv-net").enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return drop(started.send(Err(spawn_error(error)))),
    };

    // Any command aborts the startup.
    let clock = Arc::new(PausableClock::new());
    let booted = runtime.block_on(async {
        tokio::select! {
            booted = machine.boot(clock.clone(), retry_for) => Ok(booted),
            command = commands.recv() => Err(command),
        }
    });

    match booted {
        Ok(Ok(server)) => {
            let _ = started.send(Ok(Identity::of(&server)));
            serve(machine, runtime, server, &clock, commands);
        }
        // Release the sockets and the data before the caller learns of the outcome.
        failed => {
            drop(runtime);
            machine.reserve_ports();
            if let Ok(Err(error)) = failed {
                let _ = started.send(Err(error));
            }
        }
    }
}

/// Runs a started node until it crashes or shuts down.
fn serve(
    machine: &Machine,
    runtime: Runtime,
    mut server: Server,
    clock: &PausableClock,
    mut commands: Commands,
) {
    let mut is_paused = false;
    let last = loop {
        let next =
            if is_paused { commands.blocking_recv() } else { runtime.block_on(commands.recv()) };
        match next {
            Some((Command::Call(_), _)) if is_paused => {}
            Some((Command::Call(call), _)) => {
                let _context = runtime.enter();
                call(&server);
            }
            Some((Command::Pause, _done)) => {
                is_paused = true;
                clock.pause();
            }
            Some((Command::Resume, _done)) => {
                is_paused = false;
                clock.resume();
            }
            last @ (Some((Command::Crash | Command::Shutdown, _)) | None) => break last,
        }
    };

    // Suspended threads may hold locks that the destructors of tasks need.
    clock.resume();
    if let Some((Command::Shutdown, _)) = &last {
        runtime.block_on(server.drain_and_stop(limits::DRAIN_TIMEOUT));
        drop(runtime);
        return;
    }

    // Close the sockets first, so that nothing that the stopping components do reaches the network.
    drop(runtime);
    machine.reserve_ports();
    for store in server.stores.drain(..) {
        store.stop();
    }
    for scheduler in server.schedulers.drain(..) {
        scheduler.stop();
    }
    drop(server);
}

fn spawn_error(error: std::io::Error) -> StartError {
    StartError::new(Code::DiskIo, format!("cannot start threads: {error}"))
}
