//! Switches the data directory to the newest format once the cluster's feature level allows it.

use std::{sync::Arc, time::Duration};

use config::StartError;
use engine::{Engine, data_dir::DataDir};
use rpc::{
    net::listen,
    process::{Process, blocking},
    timer,
};
use tokio::task::JoinSet;
use types::{ClusterLevel, FeatureLevel};

/// The feature level from which the default engine uses its own manifest.
pub(crate) const LEVEL: FeatureLevel = FeatureLevel(4);

/// How often a store below [`LEVEL`] checks whether the level has been raised.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Finalizes the upgrade now if the feature level allows it. Otherwise, spawns a task that does so
/// once the level has been raised.
///
/// # Errors
/// Returns an error if finalizing the upgrade now fails.
pub(crate) async fn start(
    dir: &Arc<DataDir>,
    engine: &Arc<dyn Engine>,
    level: &ClusterLevel,
    process: &Process,
    tasks: &mut JoinSet<()>,
) -> Result<(), StartError> {
    let dir = Arc::clone(dir);
    let engine = Arc::clone(engine);
    let fs = process.fs.clone();
    let finalize = move || dir.finalize_upgrade(&*fs, &*engine);
    if level.get() >= LEVEL {
        return blocking(finalize).await;
    }

    // Finalize in the background once the cluster reaches the level.
    let level = level.clone();
    let process = process.clone();
    tasks.spawn(async move {
        let mut tick = timer::ticks(POLL_INTERVAL);
        while level.get() < LEVEL {
            tokio::select! {
                _ = tick.tick() => {}
                () = listen::until_draining(process.phase()) => return,
            }
        }
        if let Err(error) = blocking(finalize).await {
            tracing::warn!(%error, "failed to finalize the engine upgrade; a restart retries it");
        }
    });
    Ok(())
}
