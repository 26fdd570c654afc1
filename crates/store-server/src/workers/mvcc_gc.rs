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

/// A round covers at least this time, so that a short round is never in debt.
const COVERED_MIN: Duration = Duration::from_secs(60);

/// Measures by how much GC lags behind the writers.
///
/// A round deletes the garbage that arrived while the safe point advanced, so rounds get longer
/// while GC is too slow. The debt is 100% once the deletions of one round take as long as that
/// advance, and at least a GC life time. The backlog of a released barrier is thus no debt.
#[derive(Debug, Default)]
struct Debt {
    safe_point: TimeStamp,
    current: Round,
    last: Round,
    last_ended_at: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Round {
    /// The time in which the round's garbage arrived.
    covered: Duration,
    /// The time that the round has spent on deletions.
    spent: Duration,
}

impl Round {
    fn debt(self) -> f64 {
        self.spent.div_duration_f64(self.covered.max(COVERED_MIN))
    }
}

impl Debt {
    fn start_round(&mut self, safe_point: TimeStamp, wall_ms: u64) {
        // A round that resumes at the same safe point covers the same time.
        if safe_point > self.safe_point {
            let advance_ms = safe_point.physical_ms() - self.safe_point.physical_ms();
            let age_ms = wall_ms.saturating_sub(safe_point.physical_ms());
            self.current.covered = Duration::from_millis(advance_ms.max(age_ms));
            self.safe_point = safe_point;
        }
    }

    fn on_step(&mut self, duration: Duration, cost: ScanCost) {
        if cost.written_bytes > cost.scanned_bytes / GARBAGE_DIVISOR {
            self.current.spent += duration;
        }
    }

    fn finish_round(&mut self, now: Duration) {
        self.last = self.current;
        self.last_ended_at = now;
        self.current.spent = Duration::ZERO;
    }

    /// The last round's debt fades with time, so that the write limit changes gradually.
    fn percent(&self, now: Duration) -> u64 {
        let spent = self.last.spent.saturating_sub(now.saturating_sub(self.last_ended_at));
        (100.0 * (self.current.debt() + Round { spent, ..self.last }.debt())) as u64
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

        debt.start_round(safe_points.highest(KeySpan::ALL), clock.wall_ms());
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

    fn minutes(minutes: u64) -> Duration {
        Duration::from_secs(60 * minutes)
    }

    /// Returns the debt of a round with a life time of ten minutes, after the given advance.
    fn round_after(advance_minutes: u64) -> Debt {
        let now_ms = 1_763_800_000_000;
        let ago = |minutes: u64| TimeStamp::compose(now_ms - minutes * 60_000, 0);
        let mut debt = Debt { safe_point: ago(10 + advance_minutes), ..Debt::default() };
        debt.start_round(ago(10), now_ms);
        debt
    }

    #[test]
    fn backlog_of_a_released_barrier_is_no_debt() {
        let mut cost = ScanCost::default();
        cost.written_bytes = 500;
        let mut debt = round_after(24 * 60);

        debt.on_step(minutes(144), cost);
        assert_eq!(debt.percent(minutes(144)), 10);

        // The next round covers less time, which must not inflate the debt of this one.
        debt.finish_round(minutes(144));
        let next = TimeStamp::compose(debt.safe_point.physical_ms() + 60_000, 0);
        debt.start_round(next, next.physical_ms());
        assert_eq!(debt.percent(minutes(144)), 10);
    }

    #[test]
    fn only_slow_deletions_are_debt() {
        let mut cost = ScanCost::default();
        cost.scanned_bytes = 1000;
        let mut debt = round_after(2);

        debt.on_step(minutes(30), cost);
        assert_eq!(debt.percent(minutes(30)), 0);

        cost.written_bytes = 500;
        debt.on_step(minutes(20), cost);
        debt.finish_round(minutes(50));
        assert_eq!([50, 60, 70].map(|now| debt.percent(minutes(now))), [200, 100, 0]);
    }
}
