//! The MVCC GC worker. It polls the scheduler's GC safe point, and runs a pass over the store's
//! regions whenever the safe point advances. Only one pass runs at a time.

use std::time::Duration;

use rpc::{net::listen, process::Process, timer};
use storage::{GcPass, Storage};
use types::{ApiMode, TimeStamp};

use crate::scheduler_client::{SchedulerClient, SchedulerError};

/// Polls the safe point every `interval` and deletes the obsolete versions below the safe point.
/// Runs until the process drains.
///
/// A failed pass resumes at the next poll. Each poll also runs GC on any region whose leader has
/// moved to this store since the pass began.
pub(crate) async fn run(
    storage: Storage,
    scheduler: SchedulerClient,
    interval: Duration,
    process: Process,
) {
    let mut tick = timer::ticks(interval);
    let mut pass: Option<GcPass> = None;
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }
        let safe_point = match scheduler.gc_safe_point().await {
            Ok(safe_point) => safe_point,
            Err(error) => {
                tracing::debug!(%error, code = %error.code, "failed to fetch GC safe point from scheduler");
                continue;
            }
        };
        // Learn the key mode even if there is nothing to collect. A store that only serves raw
        // reads needs the mode to choose the keys of load-based splits.
        if let Err(error) = learn_key_mode(&storage, &scheduler).await {
            tracing::debug!(%error, code = %error.code, "failed to fetch key mode from scheduler");
            continue;
        }
        if safe_point == TimeStamp::ZERO {
            continue;
        }
        let pass = match &mut pass {
            Some(pass) if safe_point <= pass.safe_point() => {
                if pass.is_finished() {
                    pass.queue_new_leaders(&storage);
                }
                pass
            }
            _ => pass.insert(GcPass::new(&storage, safe_point)),
        };
        let (mut keys, was_finished) = (0, pass.is_finished());
        while !pass.is_finished() {
            match pass.step(&storage).await {
                Ok(count) => keys += count,
                Err(error) => {
                    tracing::warn!(%safe_point, %error, code = %error.code(), "MVCC GC failed");
                    break;
                }
            }
            if *process.phase().borrow() != listen::Phase::Running {
                return;
            }
            tokio::task::yield_now().await;
        }
        if pass.is_finished() && !was_finished {
            tracing::info!(%safe_point, keys, "MVCC GC finished");
        }
    }
}

/// Fetches the cluster's key mode from the scheduler if this store does not know the mode yet. A
/// store that has only received replicas from other stores may not know that the replicas contain
/// transactional data.
pub(crate) async fn learn_key_mode(
    storage: &Storage,
    scheduler: &SchedulerClient,
) -> Result<(), SchedulerError> {
    if storage.ident().api == ApiMode::V1
        && storage.key_mode().is_none()
        && let Some(key_mode) = scheduler.cluster_state().await?.key_mode
    {
        storage.set_key_mode(key_mode);
    }
    Ok(())
}
