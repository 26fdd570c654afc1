//! Resolves abandoned locks in the regions that this store leads.
//!
//! The store follows the protocol of a client that encounters the lock, so timing never affects
//! safety. But an expired lock may belong to a slow client that can still commit. The store
//! therefore applies a known outcome promptly, and decides one only after `gc.lock-grace-period`.
//!
//! The resolved-ts scan cannot find these locks: it may be disabled, and skips pessimistic locks.

use std::{
    collections::{BTreeMap, HashMap},
    hash::BuildHasher as _,
    time::Duration,
};

use engine::{ColumnFamily, Snapshot};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use proto::kvrpcpb::LockInfo;
use rpc::{live_config::LiveConfig, net::listen, process::Process};
use runtime::LogLimiter;
use storage::Storage;
use txn::{Lock, flashback::Fence};
use types::{Bytes, KeyRange, RequestContext, TimeStamp, key};

use super::throttle::allow_blocking;
use crate::kv::{
    KvService,
    txn::{
        convert_txn::found_lock,
        peers::Failure,
        status::{Status, is_expired, is_pessimistic},
    },
};

/// The shortest pause between passes. A pass without locks costs one seek.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// The pause as a multiple of the time spent scanning. A large transaction costs 2% of a core.
const PAUSE_FACTOR: u32 = 50;

/// The most scan time that counts per page. A slower page has usually waited for a CPU, which must
/// not delay the cleanup after a surge.
const PAGE_TIME_MAX: Duration = Duration::from_millis(10);

/// The number of locks per page, and thus per Raft entry.
const PAGE_LOCKS: usize = 1024;

/// The most transactions that are resolved concurrently, and therefore share an fsync.
const CONCURRENCY_MAX: usize = 32;

/// The load of the Raft thread from which the store resolves one transaction at a time.
const BUSY_PERCENT: u64 = 30;

/// After overload, a busy store pauses for this many times as long as each transaction has taken.
const RECOVERY_PAUSE_FACTOR: u32 = 9;

/// The number of tracked transactions, which take about 5 MiB. Others wait for a later pass.
const SUSPECTS_MAX: usize = 50_000;

/// A transaction with an expired lock.
#[derive(Clone, Copy, Debug)]
struct Suspect {
    /// The monotonic start of the grace period. Unlike the TSO, that clock never jumps.
    idle_since: Duration,
    /// The highest TTL seen. A higher one proves a heartbeat.
    ttl: u64,
    /// Whether the current pass skips the transaction's remaining locks.
    is_deferred: bool,
}

/// Suspects by the hash of their [`BatchId`]. A collision only shifts a grace period.
type Suspects = HashMap<u64, Suspect>;

/// The start timestamp and primary of locks that share an outcome, and whether they are pessimistic.
type BatchId = (TimeStamp, Bytes, bool);

/// One lock with the highest TTL and `for_update_ts` of a batch, and the batch's sorted keys.
type Batch = (LockInfo, Vec<Bytes>);

/// Cleans up locks until the process drains.
pub(crate) async fn run(kv: KvService, live: LiveConfig, process: Process) {
    let passes = async {
        let mut suspects = Suspects::new();
        let mut scan_time = Duration::ZERO;
        let mut warnings = LogLimiter::new(1, Duration::from_secs(60));
        loop {
            tokio::time::sleep((scan_time * PAUSE_FACTOR).max(PAUSE_MIN)).await;
            scan_time = Duration::ZERO;

            // An outage holds clients up too, so a failure restarts all grace periods.
            let result = pass(&kv, &live, &suspects, &mut scan_time, &mut warnings).await;
            suspects = result.unwrap_or_else(|error| {
                log_failure(&mut warnings, kv.reads().clock().monotonic(), &error);
                Suspects::new()
            });
        }
    };
    tokio::select! {
        () = passes => {}
        () = listen::until_draining(process.phase()) => {}
    }
}

/// Visits every lock once, and returns the suspects for the next pass.
async fn pass(
    kv: &KvService,
    live: &LiveConfig,
    previous: &Suspects,
    scan_time: &mut Duration,
    warnings: &mut LogLimiter,
) -> Result<Suspects, Failure> {
    let clock = kv.reads().clock();
    let mut suspects = Suspects::with_hasher(previous.hasher().clone());
    let mut cursor = kv.storage().has_transactions().then(Bytes::new);
    let mut resolved = 0;
    let mut concurrency: usize = 1;

    while cursor.is_some() {
        kv.reads().admission().yield_to_clients().await;
        let grace = live.current().gc.lock_grace_period;
        if grace.is_zero() {
            break;
        }

        let started_at = clock.monotonic();
        let page = allow_blocking(|| next_page(kv.storage(), &mut cursor))?;
        *scan_time += clock.monotonic().saturating_sub(started_at).min(PAGE_TIME_MAX);
        if page.is_empty() {
            continue;
        }

        let now = kv.scheduler_time().await?;
        let mut checks = Vec::new();
        for (id, (lock, keys)) in page {
            // Tests and the course's clients count timestamps from 1, so their TTLs mean nothing.
            let is_from_tso = lock.lock_version > now.0 / 2;
            if !is_from_tso || !is_expired(&lock, now) || suspects.len() >= SUSPECTS_MAX {
                continue;
            }

            // A new suspect waits for the next pass, because its client may be about to finish.
            let id = suspects.hasher().hash_one(id);
            let mut suspect = *suspects.entry(id).or_insert(match previous.get(&id) {
                Some(suspect) => Suspect { is_deferred: false, ..*suspect },
                None => Suspect { idle_since: started_at, ttl: lock.lock_ttl, is_deferred: true },
            });
            if !suspect.is_deferred {
                checks.push(async move {
                    let result = suspect.resolve(kv, &lock, &keys, now, grace).await;
                    (id, suspect, result)
                });
            }
        }

        let mut checks = checks.into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            running.extend(checks.by_ref().take(concurrency.saturating_sub(running.len())));
            let waiting_since = clock.monotonic();
            let Some((id, mut suspect, result)) = running.next().await else { break };
            let count = result.unwrap_or_else(|error| {
                log_failure(warnings, clock.monotonic(), &error);
                suspect.idle_since = clock.monotonic();
                0
            });
            suspects.insert(id, Suspect { is_deferred: count == 0, ..suspect });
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
    Ok(suspects)
}

fn log_failure(warnings: &mut LogLimiter, now: Duration, failure: &Failure) {
    let Some(suppressed) = warnings.admit(now) else { return };

    // A key error contains user data.
    let error = match failure {
        Failure::Storage(error) => error.to_string(),
        Failure::Key(_) => "the transaction's leader returned a key error".to_owned(),
    };
    tracing::warn!(error, suppressed, "failed to resolve abandoned locks; retrying");
}

impl Suspect {
    /// Resolves a batch of expired locks, and returns their number. Returns 0 if the transaction
    /// may still be running.
    async fn resolve(
        &mut self,
        kv: &KvService,
        lock: &LockInfo,
        keys: &[Bytes],
        now: TimeStamp,
        grace: Duration,
    ) -> Result<usize, Failure> {
        kv.reads().admission().yield_to_clients().await;
        let mut status = kv.peek_status(&lock.primary_lock, TimeStamp(lock.lock_version)).await?;
        if !matches!(status, Status::Committed(_) | Status::RolledBack(_)) {
            if self.observe(&status, now, kv.reads().clock().monotonic()) < grace {
                return Ok(0);
            }
            status = kv.status_of(lock, TimeStamp::ZERO, now).await?;
        }

        let commit_ts = match status {
            Status::Committed(commit_ts) => commit_ts,
            Status::RolledBack(_) => TimeStamp::ZERO,
            _ if is_pessimistic(lock) && status.allows_release(lock, now) => TimeStamp::ZERO,
            _ => return Ok(0),
        };
        kv.resolve_keys(lock, keys, commit_ts).await?;
        Ok(keys.len())
    }

    /// Records the primary's status, and returns for how long the transaction has been idle.
    fn observe(&mut self, status: &Status, now: TimeStamp, monotonic: Duration) -> Duration {
        if let Status::Live { lock, .. } = status
            && (lock.lock_ttl > self.ttl || !is_expired(lock, now))
        {
            self.ttl = lock.lock_ttl;
            self.idle_since = monotonic;
        }
        monotonic.saturating_sub(self.idle_since)
    }
}

/// Reads a page of locks from the stored key `cursor` on. The cursor is `None` after the last page.
fn next_page(
    storage: &Storage,
    cursor: &mut Option<Bytes>,
) -> storage::Result<BTreeMap<BatchId, Batch>> {
    let views = storage.raft().views();
    let region_from = |start: Bytes| views.first_in(&KeyRange { start, end: Bytes::new() });
    let after = |range: &KeyRange| (!range.end.is_empty()).then(|| range.end.clone());

    // Seek from lock to lock, so that regions without locks cost nothing.
    let mut locks = Vec::new();
    let scan = |snapshot: &dyn Snapshot| {
        let mut records = snapshot.iter(ColumnFamily::Lock, &KeyRange::all())?;
        while let Some(start) = cursor.clone().filter(|_| locks.len() < PAGE_LOCKS) {
            let first = records.seek(&start)?.then(|| records.key_bytes());
            let Some(view) = first.and_then(region_from) else {
                *cursor = None;
                break;
            };

            if view.is_leader()
                && let Some(first) = key::decode_exact(records.key())
            {
                let mut range = storage::user_range(&view.region);
                range.start = range.start.max(first.into());
                let is_txn = |lock: &Lock| Fence::from_lock(lock).is_none();
                let limit = PAGE_LOCKS - locks.len();
                let (found, next) = txn::find_locks(snapshot, &range, is_txn, limit)?;
                locks.extend(found);
                if let Some(next) = next {
                    *cursor = Some(key::encode(&next));
                    break;
                }
            }
            *cursor = after(&view.region.range);
        }
        Ok(())
    };
    match storage.txn_inspect_local(&RequestContext::default(), scan) {
        Err(error) if error.is_corruption() => {
            tracing::debug!(code = %error.code(), "lock cleanup skips a corrupt region");
            *cursor =
                cursor.take().and_then(region_from).and_then(|view| after(&view.region.range));
        }
        result => result?,
    }

    let mut page: BTreeMap<BatchId, Batch> = BTreeMap::new();
    for (key, lock) in locks {
        let id = (lock.start_ts, lock.primary.clone(), lock.is_pessimistic());
        let lock = found_lock((key, lock));
        let (highest, keys) = page.entry(id).or_insert_with(|| (lock.clone(), Vec::new()));
        highest.lock_ttl = highest.lock_ttl.max(lock.lock_ttl);
        highest.lock_for_update_ts = highest.lock_for_update_ts.max(lock.lock_for_update_ts);
        keys.push(lock.key);
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_period_restarts_with_each_sign_of_life() {
        let mut suspect = Suspect { idle_since: Duration::ZERO, ttl: 10, is_deferred: false };
        let mut idle_s = |lock_ttl, tso_ms, monotonic_s| {
            let lock = Box::new(LockInfo { lock_ttl, ..LockInfo::default() });
            let status = Status::Live { lock, action: Default::default() };
            let now = TimeStamp::compose(tso_ms, 0);
            suspect.observe(&status, now, Duration::from_secs(monotonic_s)).as_secs()
        };
        assert_eq!(idle_s(10, 5, 1), 0, "the primary has not expired");
        assert_eq!(idle_s(10, 3_600_000, 3), 2, "a jump of the TSO does not count");
        assert_eq!(idle_s(20, 3_600_000, 4), 0, "a heartbeat counts after the jump");
        assert_eq!(idle_s(20, 3_600_000, 9), 5);
    }
}
