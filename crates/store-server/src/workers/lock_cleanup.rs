//! Resolves abandoned locks in the regions that this store leads. [`store_control::lock_cleanup`]
//! finds the locks and decides when, and this worker sends the requests. It also notices old
//! transactions, for `tinykv status`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use rpc::{live_config::LiveConfig, net::listen, process::Process};
use runtime::LogLimiter;
use store_control::lock_cleanup::{Batch, KeyStatus, Round, Suspect, Suspects, next_page};
use types::{Bytes, TimeStamp};

use super::throttle::allow_blocking;
use crate::kv::{
    KvService,
    txn::{
        convert_txn::found_lock,
        peers::Failure,
        status::{Status, is_pessimistic},
    },
};

/// The shortest pause between passes. A pass without locks costs one seek.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// The pause as a multiple of the time spent scanning. A large transaction costs 2% of a core.
const PAUSE_FACTOR: u32 = 50;

/// The most scan time that counts per page. A slower page has usually waited for a CPU, which must
/// not delay the cleanup after a surge.
const PAGE_TIME_MAX: Duration = Duration::from_millis(10);

/// The most transactions that are resolved concurrently, and therefore share an fsync.
const CONCURRENCY_MAX: usize = 32;

/// The load of the Raft thread from which the store resolves one transaction at a time.
const BUSY_PERCENT: u64 = 30;

/// After overload, a busy store pauses for this many times as long as each transaction has taken.
const RECOVERY_PAUSE_FACTOR: u32 = 9;

/// Cleans up locks until the process drains.
pub(crate) async fn run(
    kv: KvService,
    live: LiveConfig,
    process: Process,
    has_old_locks: Arc<AtomicBool>,
) {
    let passes = async {
        let mut suspects = Suspects::default();
        let mut scan_time = Duration::ZERO;
        let mut warnings = LogLimiter::new(1, Duration::from_secs(60));
        loop {
            tokio::time::sleep((scan_time * PAUSE_FACTOR).max(PAUSE_MIN)).await;
            scan_time = Duration::ZERO;

            // An outage holds clients up too, so a failure restarts all grace periods.
            match pass(&kv, &live, &mut suspects, &mut scan_time, &mut warnings).await {
                Ok(has_old) => {
                    has_old_locks.store(has_old, Ordering::Relaxed);
                    suspects.end_pass();
                }
                Err(error) => {
                    log_failure(&mut warnings, kv.reads().clock().monotonic(), &error);
                    suspects = Suspects::default();
                }
            }
        }
    };
    tokio::select! {
        () = passes => {}
        () = listen::until_draining(process.phase()) => {}
    }
}

/// Visits every lock once. Returns whether any belongs to an old transaction.
async fn pass(
    kv: &KvService,
    live: &LiveConfig,
    suspects: &mut Suspects,
    scan_time: &mut Duration,
    warnings: &mut LogLimiter,
) -> Result<bool, Failure> {
    let clock = kv.reads().clock();
    let mut cursor = kv.storage().has_transactions().then(Bytes::new);
    let mut resolved = 0;
    let mut has_old_locks = false;
    let mut concurrency: usize = 1;

    while cursor.is_some() {
        kv.reads().admission().yield_to_clients().await;
        let started_at = clock.monotonic();
        let page = allow_blocking(|| next_page(kv.storage(), &mut cursor))?;
        *scan_time += clock.monotonic().saturating_sub(started_at).min(PAGE_TIME_MAX);
        if page.is_empty() {
            continue;
        }

        let grace = live.current().gc.lock_grace_period;
        let round = Round { ts: kv.scheduler_time().await?, now: clock.monotonic(), grace };
        has_old_locks |= page.iter().any(|batch| batch.is_old(round));
        if grace.is_zero() {
            continue;
        }

        let check = |(batch, mut suspect)| async move {
            let result = resolve(kv, &batch, &mut suspect, round).await;
            (suspect, result)
        };

        let mut checks = suspects.due(page, round).into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            running
                .extend(checks.by_ref().take(concurrency.saturating_sub(running.len())).map(check));
            let waiting_since = clock.monotonic();
            let Some((mut suspect, result)) = running.next().await else { break };
            let count = result.unwrap_or_else(|error| {
                log_failure(warnings, clock.monotonic(), &error);
                suspect.on_failure(clock.monotonic());
                0
            });
            suspects.update(suspect);
            resolved += count;

            // Other stores serve lock resolution first, so a fast cleanup would be a second surge.
            if kv.storage().raft().busy_percent() >= BUSY_PERCENT {
                concurrency = 1;
                if running.is_empty() && kv.reads().admission().is_recovering() {
                    tokio::time::sleep(RECOVERY_PAUSE_FACTOR * (clock.monotonic() - waiting_since))
                        .await;
                }
            } else if count > 0 {
                concurrency = (concurrency + 1).min(CONCURRENCY_MAX);
            }
        }
    }

    if resolved > 0 {
        let store = kv.storage().ident().store_id.0;
        tracing::info!(store, locks = resolved, "resolved abandoned locks");
    }
    Ok(has_old_locks)
}

fn log_failure(warnings: &mut LogLimiter, now: Duration, failure: &Failure) {
    let Some(suppressed) = warnings.admit(now) else { return };
    let error = failure.redacted();
    tracing::warn!(error, suppressed, "failed to resolve abandoned locks; retrying");
}

/// Resolves a batch of expired locks, and returns their number. Returns 0 if the transaction may still
/// be running.
async fn resolve(
    kv: &KvService,
    batch: &Batch,
    suspect: &mut Suspect,
    round: Round,
) -> Result<usize, Failure> {
    kv.reads().admission().yield_to_clients().await;
    if !suspect.may_resolve(batch, round, |key| peek(kv, key, batch.lock.start_ts)).await? {
        return Ok(0);
    }

    let lock = &found_lock((batch.keys[0].clone(), batch.lock.clone()));
    let commit_ts = match kv.status_of(lock, TimeStamp::ZERO, round.ts).await? {
        Status::Committed(commit_ts) => commit_ts,
        Status::RolledBack(_) => TimeStamp::ZERO,
        status if is_pessimistic(lock) && status.allows_release(lock, round.ts) => TimeStamp::ZERO,
        _ => return Ok(0),
    };
    kv.resolve_keys(lock, &batch.keys, commit_ts).await?;
    Ok(batch.keys.len())
}

async fn peek(kv: &KvService, key: Bytes, start_ts: TimeStamp) -> Result<KeyStatus, Failure> {
    Ok(match kv.peek_status(&key, start_ts).await? {
        Status::Committed(_) | Status::RolledBack(_) => KeyStatus::Decided,
        Status::Live { lock, .. } | Status::NotPrimary(lock) => {
            KeyStatus::Locked { ttl: lock.lock_ttl, is_async: lock.use_async_commit }
        }
        Status::Missing | Status::Released => KeyStatus::Missing,
    })
}
