//! Raises the format of the data directory as far as the cluster's feature level allows.

use std::{sync::Arc, time::Duration};

use config::StartError;
use engine::{Engine, Format, data_dir::DataDir};
use rpc::{
    net::listen,
    process::{Process, blocking},
    timer,
};
use tokio::task::JoinSet;
use types::{ClusterLevel, FeatureLevel};

use crate::task::boxed;

/// How often a store with an older format checks whether the level has been raised.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the format in which a store creates its engine. `level` is `None` if the cluster has no
/// store yet.
///
/// A store that joins during an upgrade must be able to roll back with the cluster. No engine starts
/// out compressed: an older scheduler or store may still decide the level of a new cluster, and the
/// `FORMAT` file must change first. [`start`] raises the format once the store has registered.
pub(crate) fn initial_format(level: Option<FeatureLevel>) -> Format {
    level.map_or(Format::Slices, |level| format_at(level).min(Format::Slices))
}

/// Switches to the format of the current feature level. If a newer format exists, spawns a task that
/// follows the level.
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
    let finalize = move |format| engine::finalize_upgrade(&dir, &*fs, &*engine, format);
    let raise = move |format| {
        let finalize = finalize.clone();
        blocking(move || finalize(format))
    };

    let mut format = format_at(level.get());
    raise(format).await?;
    if format == Format::NEWEST {
        return Ok(());
    }

    let level = level.clone();
    let process = process.clone();
    tasks.spawn(boxed(async move {
        let mut tick = timer::ticks(POLL_INTERVAL);
        while format < Format::NEWEST {
            tokio::select! {
                _ = tick.tick() => {}
                () = listen::until_draining(process.phase()) => return,
            }

            let allowed = format_at(level.get());
            if allowed > format && let Err(error) = raise(allowed).await {
                tracing::warn!(%error, "failed to finalize the engine upgrade; a restart retries it");
                return;
            }
            format = allowed;
        }
    }));
    Ok(())
}

/// Returns the newest format that every binary with this level can read.
fn format_at(level: FeatureLevel) -> Format {
    if level >= FeatureLevel::COMPRESSION {
        Format::Compressed
    } else if level >= FeatureLevel::ENGINE_MANIFEST {
        Format::Slices
    } else {
        Format::Fjall
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_waits_for_its_level() {
        use Format::{Compressed, Fjall, Slices};
        let levels = [3, 4, 5, 6].map(FeatureLevel);
        assert_eq!(levels.map(format_at), [Fjall, Slices, Slices, Compressed]);
        assert_eq!(levels.map(Some).map(initial_format), [Fjall, Slices, Slices, Slices]);
        assert_eq!(initial_format(None), Slices);
        assert_eq!(format_at(FeatureLevel::NEWEST), Format::NEWEST);
    }
}
