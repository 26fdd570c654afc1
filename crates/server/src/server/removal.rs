//! Confines the removal of a store to that store. Its process may run other stores and schedulers,
//! whose replicas and votes the cluster still needs. The process exits once nothing is left to run.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use rpc::{
    net::listen::{self, Phase},
    process::Process,
};
use store_server::StoreNode;
use tokio::sync::watch;
use types::Code;

use super::wait_for_failure;

/// Returns the view of `process` for one store, which can fail and stop by itself.
pub(super) fn for_store(process: &Process) -> Process {
    Process {
        phase: watch::Sender::new(Phase::Running),
        stopped: watch::Sender::new(None),
        ..process.clone()
    }
}

/// Returns whether the process goes on without a store that has failed with `code`. `running`
/// counts the process's stores and schedulers.
pub(super) fn spares_process(code: Code, running: &AtomicUsize) -> bool {
    code == Code::StoreRemoved && running.fetch_sub(1, Ordering::Relaxed) > 1
}

/// Waits for the first fatal error of `store`, whose view of `process` is `own`. Stops only the
/// store if it was removed, and the process otherwise.
pub(super) fn supervise(
    store: &StoreNode,
    own: Process,
    process: Process,
    running: Arc<AtomicUsize>,
) -> impl Future<Output = ()> + use<> {
    let store_id = store.storage().ident().store_id;
    let halt = store.halter();

    async move {
        let cause = tokio::select! {
            cause = wait_for_failure(own.stopped.subscribe()) => cause,
            () = listen::until_draining(process.phase()) => return,
        };
        if !spares_process(cause.code, &running) {
            return process.stop(cause);
        }

        tracing::warn!(store = store_id.0, code = %cause.code, "stopping a removed store");
        own.phase.send_replace(Phase::Stopped);
        if let Err(error) = tokio::task::spawn_blocking(halt).await {
            tracing::error!(%error, "removed store did not stop cleanly");
        }
    }
}
