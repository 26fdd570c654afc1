//! Old versions go when the scheduler's safe point has moved: the timer of a store, and one pass over its regions at a time.

use std::time::Duration;

use rpc::{net::listen, process::Process, timer};
use storage::{Storage, VersionCollection};
use types::{ApiMode, TimeStamp};

use crate::scheduler_client::{SchedulerClient, SchedulerError};

/// Asks for the safe point every `interval`, and removes what nobody needs under it. Ends when the process drains.
///
/// A pass that fails goes on with the next question, and so do regions that came to this store after their turn.
pub(crate) async fn run(
    storage: Storage,
    placement: SchedulerClient,
    interval: Duration,
    process: Process,
) {
    let mut tick = timer::ticks(interval);
    let mut pass: Option<VersionCollection> = None;
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }
        let safe_point = match placement.gc_safe_point().await {
            Ok(safe_point) => safe_point,
            Err(error) => {
                tracing::debug!(%error, code = %error.code, "the scheduler does not say the safe point");
                continue;
            }
        };
        if safe_point == TimeStamp::ZERO {
            continue;
        }
        if let Err(error) = learn_key_mode(&storage, &placement).await {
            tracing::debug!(%error, code = %error.code, "the scheduler does not say the key mode");
            continue;
        }
        let pass = match &mut pass {
            Some(pass) if safe_point <= pass.safe_point() => {
                if pass.is_finished() {
                    pass.look_again(&storage);
                }
                pass
            }
            _ => pass.insert(VersionCollection::new(&storage, safe_point)),
        };
        let (mut keys, is_done) = (0, pass.is_finished());
        while !pass.is_finished() {
            match pass.step(&storage).await {
                Ok(some) => keys += some,
                Err(error) => {
                    tracing::warn!(%safe_point, %error, code = %error.code(), "old versions could not be removed");
                    break;
                }
            }
            if *process.phase().borrow() != listen::Phase::Running {
                return;
            }
            tokio::task::yield_now().await;
        }
        if pass.is_finished() && !is_done {
            tracing::info!(%safe_point, keys, "old versions were removed");
        }
    }
}

/// A store whose regions came from others may not know that they hold transactional data.
pub(crate) async fn learn_key_mode(
    storage: &Storage,
    placement: &SchedulerClient,
) -> Result<(), SchedulerError> {
    if storage.ident().api == ApiMode::V1
        && storage.key_mode().is_none()
        && let Some(held) = placement.cluster_state().await?.key_mode
    {
        storage.learn_key_mode(held);
    }
    Ok(())
}
