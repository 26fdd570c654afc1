//! Persists the latest timestamp that the store has seen. A scheduler that is restored from a
//! backup uses the stores' persisted timestamps to resume the TSO at a higher value.

use rpc::{
    net::listen,
    process::{Process, blocking},
    timer,
};
use storage::Storage;

use crate::{kv::admission::Admission, start_error};

/// Periodically fetches a TSO timestamp and persists it. Runs until the process drains.
pub(crate) async fn run(storage: Storage, admission: Admission, process: Process) {
    let mut tick = timer::ticks(storage::PERSIST_INTERVAL);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }

        let Some(ts) = admission.activity().ts_to_persist(&storage).await else { continue };
        let recorder = storage.clone();
        let persist = move || recorder.persist_seen(ts).map_err(start_error::from_storage);
        match blocking(persist).await {
            Ok(()) => admission.activity().on_persisted(),
            Err(error) => tracing::warn!(%error, "failed to persist the latest seen timestamp"),
        }
    }
}
