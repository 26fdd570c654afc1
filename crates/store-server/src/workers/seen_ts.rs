//! Persists the latest timestamp that the store has seen. A scheduler that is restored from a
//! backup uses the stores' persisted timestamps to resume the TSO at a higher value.

use rpc::{
    net::listen,
    process::{Process, blocking},
    timer,
};
use storage::Storage;
use types::{ClusterLevel, FeatureLevel};

use crate::{kv::admission::Admission, start_error};

/// Periodically fetches a TSO timestamp and persists it. Runs until the process drains.
pub(crate) async fn run(
    storage: Storage,
    admission: Admission,
    level: ClusterLevel,
    process: Process,
) {
    let mut tick = timer::ticks(storage::PERSIST_INTERVAL);
    let mut has_persisted = false;
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }
        // An idle store sees no timestamps. It persists the next one before it uses it.
        let is_idle = has_persisted && admission.activity().is_idle();
        if is_idle || level.get() < FeatureLevel::SEEN_TIMESTAMPS || !storage.has_transactions() {
            continue;
        }

        let Some(ts) = storage.ts_to_resolve().await else { continue };
        let recorder = storage.clone();

        // Persisting flushes the write buffer, which can push a store back into overload.
        let is_recovering = admission.is_recovering();
        let persist = if is_recovering { Storage::reserve_seen } else { Storage::persist_seen };
        let persist = move || persist(&recorder, ts).map_err(start_error::from_storage);
        let recorded = blocking(persist).await;
        has_persisted |= recorded.is_ok();
        if let Err(error) = recorded {
            tracing::warn!(%error, "failed to persist the latest seen timestamp");
        }
    }
}
