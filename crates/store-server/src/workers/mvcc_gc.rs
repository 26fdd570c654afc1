//! The MVCC GC worker. It polls the scheduler's GC safe points, and runs a pass over the store's
//! regions whenever one of them advances. Only one pass runs at a time.

use std::sync::Arc;

use rpc::{live_config::Ticks, net::listen, process::Process};
use storage::{GcPass, ScanCost, Storage};
use tokio::sync::Notify;
use types::{
    ApiMode, Code, TimeStamp,
    safe_points::{KeySpan, SafePoints},
};

use super::throttle::{Throttle, scanning};
use crate::scheduler_client::{SchedulerClient, SchedulerError};

/// The number of unchanged regions to skip without yielding. Each takes a few microseconds.
const IDLE_STEPS_MAX: usize = 256;

/// Polls the safe point on each tick and deletes the obsolete versions below the safe point.
/// `wake` triggers an additional poll. Runs until the process drains.
///
/// A failed pass resumes at the next poll. Each poll also runs GC on any region whose leader has
/// moved to this store since the pass began.
pub(crate) async fn run(
    storage: Storage,
    scheduler: SchedulerClient,
    wake: Arc<Notify>,
    mut ticks: Ticks,
    mut throttle: Throttle,
    process: Process,
) {
    let mut pass: Option<GcPass> = None;
    let mut safe_points = SafePoints::default();

    loop {
        tokio::select! {
            () = ticks.tick() => {}
            () = wake.notified() => {}
            () = listen::until_draining(process.phase()) => return,
        }

        if let Err(error) = fetch_safe_points(&storage, &scheduler, &mut safe_points).await {
            tracing::debug!(%error, code = %error.code, "failed to fetch GC safe point from scheduler");
            continue;
        }
        // Learn the key mode even if there is nothing to collect. A store that only serves raw
        // reads needs the mode to choose the keys of load-based splits.
        if let Err(error) = learn_key_mode(&storage, &scheduler).await {
            tracing::debug!(%error, code = %error.code, "failed to fetch key mode from scheduler");
            continue;
        }
        if safe_points.highest(KeySpan::ALL) == TimeStamp::ZERO {
            continue;
        }

        // New safe points restart the pass. Otherwise only newly led regions need a visit.
        let pass = pass.get_or_insert_with(|| GcPass::new(&storage, safe_points.clone()));
        if *pass.safe_points() != safe_points {
            pass.restart(&storage, safe_points.clone());
        } else if pass.is_finished() {
            pass.queue_new_leaders(&storage);
        }

        if pass.is_finished() {
            continue;
        }

        let result = tokio::select! {
            result = finish_pass(&storage, pass, &mut throttle) => result,
            () = listen::until_draining(process.phase()) => return,
        };
        let safe_point = safe_points.cluster;
        match result {
            Ok((keys, ScanCost { scanned_bytes, .. })) => {
                tracing::info!(%safe_point, keys, scanned_bytes, "MVCC GC finished");
            }
            Err(error) => {
                tracing::warn!(%safe_point, %error, code = %error.code(), "MVCC GC failed")
            }
        }
    }
}

/// Runs the remaining steps of `pass`. Returns the number of collected keys, and the I/O.
async fn finish_pass(
    storage: &Storage,
    pass: &mut GcPass,
    throttle: &mut Throttle,
) -> storage::Result<(usize, ScanCost)> {
    let mut total_keys = 0;
    let mut total_cost = ScanCost::default();

    throttle.start_round();
    throttle.checkpoint(storage)?;
    while !pass.is_finished() {
        if throttle.is_late() {
            pass.set_late();
        }
        let (keys, cost) = scanning(next_page(storage, pass)).await?;
        total_keys += keys;
        total_cost += cost;
        throttle.after_step(storage, cost).await?;
    }

    throttle.checkpoint(storage)?;
    Ok((total_keys, total_cost))
}

/// Runs steps until one of them reads data. Returns the number of collected keys, and the I/O.
async fn next_page(storage: &Storage, pass: &mut GcPass) -> storage::Result<(usize, ScanCost)> {
    for _ in 0..IDLE_STEPS_MAX {
        let keys = pass.step(storage).await?;
        let cost = pass.take_cost();
        if cost.scanned_bytes > 0 || pass.is_finished() {
            return Ok((keys, cost));
        }
    }
    Ok((0, ScanCost::default()))
}

/// Raises `known` to the scheduler's safe points.
async fn fetch_safe_points(
    storage: &Storage,
    scheduler: &SchedulerClient,
    known: &mut SafePoints,
) -> Result<(), SchedulerError> {
    // A scheduler that was restored or rebuilt may have lost keyspaces. They stay exempt from the
    // cluster's safe point, and the scheduler recovers them from this request.
    known.keyspaces.raise(&storage.safe_points().keyspaces);
    let fetched = match storage.ident().api {
        ApiMode::V2 => scheduler.sync_safe_points(&known.keyspaces).await?,
        ApiMode::V1 | ApiMode::V1Ttl => scheduler.gc_safe_point().await?.into(),
    };
    known.raise(&fetched);
    Ok(())
}

/// Fetches the cluster's key mode from the scheduler if this store does not know the mode yet. A
/// store that has only received replicas from other stores may not know that the replicas contain
/// transactional data.
pub(crate) async fn learn_key_mode(
    storage: &Storage,
    scheduler: &SchedulerClient,
) -> Result<(), SchedulerError> {
    if storage.ident().api != ApiMode::V1 || storage.key_mode().is_some() {
        return Ok(());
    }

    let _guard = storage.guard_key_mode();
    let state = scheduler.cluster_state().await?;
    if state.is_key_mode_releasing {
        return Err(SchedulerError::new(Code::ServerIsBusy, "the key mode is being released"));
    }
    if let Some(key_mode) = state.key_mode {
        storage.set_key_mode(key_mode);
    }
    Ok(())
}
