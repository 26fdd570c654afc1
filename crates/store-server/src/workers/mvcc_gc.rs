//! The MVCC GC worker. It polls the scheduler's GC safe points, and runs a pass over the store's
//! regions whenever one of them advances. Only one pass runs at a time.

use std::{sync::Arc, time::Duration};

use rpc::{live_config::Ticks, net::listen, process::Process};
use runtime::Clock;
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

/// A step is limited by its deletions if they amount to this fraction (1/n) of the scanned bytes.
/// Slower writers would not shorten any other step.
const GARBAGE_DIVISOR: u64 = 8;

/// A younger safe point counts as this old, so that a short round is never in debt.
const LIFE_TIME_MIN: Duration = Duration::from_secs(60);

/// Measures by how much GC lags behind the writers.
///
/// A round deletes the garbage that arrived during the round before it, so rounds get longer while
/// GC is too slow. The debt is 100% once the deletions of one round take a GC life time. The store
/// then holds about twice the garbage that its settings ask for.
#[derive(Debug, Default)]
struct Debt {
    life_time: Duration,
    /// The time that the current round has spent on deletions.
    current: Duration,
    /// The same time of the last round, and the end of that round.
    last: (Duration, Duration),
}

impl Debt {
    fn start_round(&mut self, safe_point_age: Duration) {
        self.life_time = safe_point_age.max(LIFE_TIME_MIN);
    }

    fn on_step(&mut self, duration: Duration, cost: ScanCost) {
        if cost.written_bytes > cost.scanned_bytes / GARBAGE_DIVISOR {
            self.current += duration;
        }
    }

    fn finish_round(&mut self, now: Duration) {
        self.last = (std::mem::take(&mut self.current), now);
    }

    /// The last round's debt fades with time, so that the write limit changes gradually.
    fn percent(&self, now: Duration) -> u64 {
        let (last, ended_at) = self.last;
        let backlog = self.current + last.saturating_sub(now.saturating_sub(ended_at));
        (100.0 * backlog.div_duration_f64(self.life_time.max(LIFE_TIME_MIN))) as u64
    }
}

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
    let mut debt = Debt::default();
    let clock = &*process.clock;

    loop {
        tokio::select! {
            () = ticks.tick() => {}
            () = wake.notified() => {}
            () = listen::until_draining(process.phase()) => return,
        }

        storage.raft().set_gc_debt(debt.percent(clock.monotonic()));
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

        let safe_point_ms = safe_points.highest(KeySpan::ALL).physical_ms();
        debt.start_round(Duration::from_millis(clock.wall_ms().saturating_sub(safe_point_ms)));
        let result = tokio::select! {
            result = finish_pass(&storage, pass, &mut throttle, &mut debt, clock) => result,
            () = listen::until_draining(process.phase()) => return,
        };
        debt.finish_round(clock.monotonic());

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
    debt: &mut Debt,
    clock: &dyn Clock,
) -> storage::Result<(usize, ScanCost)> {
    let mut total_keys = 0;
    let mut total_cost = ScanCost::default();

    throttle.start_round();
    throttle.checkpoint(storage)?;
    while !pass.is_finished() {
        if throttle.is_late() {
            pass.set_late();
        }

        let started_at = clock.monotonic();
        let (keys, cost) = scanning(next_page(storage, pass)).await?;
        let now = clock.monotonic();
        debt.on_step(now - started_at, cost);
        storage.raft().set_gc_debt(debt.percent(now));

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slow_deletions_are_debt() {
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        let mut cost = ScanCost::default();
        cost.scanned_bytes = 1000;
        let mut debt = Debt::default();
        debt.start_round(minutes(10));

        debt.on_step(minutes(30), cost);
        assert_eq!(debt.percent(minutes(30)), 0);

        cost.written_bytes = 500;
        debt.on_step(minutes(20), cost);
        debt.finish_round(minutes(50));
        assert_eq!([50, 60, 70].map(|now| debt.percent(minutes(now))), [200, 100, 0]);
    }
}
