//! Finds abandoned locks in the regions that a store leads, and decides when to resolve them.
//!
//! The driver follows the protocol of a client that encounters the lock, so timing never affects
//! safety. But an expired lock may belong to a slow client that can still commit. The store
//! therefore applies a known outcome promptly, and decides one only after `gc.lock-grace-period`.
//!
//! The resolved-ts scan cannot find these locks: it may be disabled, and skips pessimistic locks.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

use engine::{ColumnFamily, Snapshot};
use storage::Storage;
use txn::{Lock, flashback::Fence};
use types::{Bytes, KeyRange, RequestContext, TimeStamp, key};

/// The number of locks per page, and thus per Raft entry.
const PAGE_LOCKS: usize = 1024;

/// The number of tracked transactions, which take about 5 MiB. Others wait for a later pass.
const SUSPECTS_MAX: usize = 50_000;

/// The bounds of the pause between two checks of a transaction. It grows with the idle time.
const RECHECK_MIN: Duration = Duration::from_secs(1);
const RECHECK_MAX: Duration = Duration::from_secs(60);

/// The age from which `tinykv status` mentions a transaction that holds locks.
const OLD_MS: u64 = 60_000;

/// The locks of one page that share an outcome.
#[derive(Debug)]
pub struct Batch {
    /// One of the locks, with the highest TTL and `for_update_ts`, and the primary's secondaries.
    pub lock: Lock,
    /// The sorted user keys.
    pub keys: Vec<Bytes>,
}

/// The times that apply to the checks of one page.
#[derive(Clone, Copy, Debug)]
pub struct Round {
    /// A fresh timestamp, which determines whether a lock has expired.
    pub ts: TimeStamp,
    /// The monotonic time, which measures grace periods. Unlike the TSO, it never jumps.
    pub now: Duration,
    /// The setting `gc.lock-grace-period`.
    pub grace: Duration,
}

/// What a key records about a transaction.
#[derive(Clone, Copy, Debug)]
pub enum KeyStatus {
    /// A commit or a rollback.
    Decided,
    /// A lock.
    Locked {
        /// The lock's TTL in milliseconds.
        ttl: u64,
        /// Whether the lock is a prewrite for an async commit.
        is_async: bool,
    },
    /// Nothing.
    Missing,
}

/// The transactions that have had an expired lock in this pass over all locks, or in the last one.
#[derive(Debug, Default)]
pub struct Suspects {
    current: BTreeMap<u64, Suspect>,
    previous: BTreeMap<u64, Suspect>,
}

/// A transaction with an expired lock.
#[derive(Clone, Copy, Debug)]
pub struct Suspect {
    /// A hash of [`batch_id`]. A collision only shifts a grace period.
    id: u64,
    /// The start of the grace period.
    idle_since: Duration,
    /// The last time at which the transaction was found to be undecided.
    checked_at: Duration,
    /// The highest TTL seen. A higher one proves a heartbeat.
    ttl: u64,
}

impl Batch {
    /// Returns whether the transaction began over a minute ago.
    pub fn is_old(&self, round: Round) -> bool {
        self.is_from_tso(round) && is_expired(self.lock.start_ts, OLD_MS, round)
    }

    /// Tests and the course's clients count timestamps from 1, so their ages and TTLs mean nothing.
    fn is_from_tso(&self, round: Round) -> bool {
        self.lock.start_ts.0 > round.ts.0 / 2
    }
}

impl Suspects {
    /// Returns the batches to check now. The driver passes each suspect to [`Suspects::update`]
    /// afterwards.
    pub fn due(&mut self, page: Vec<Batch>, round: Round) -> Vec<(Batch, Suspect)> {
        let mut due = Vec::new();
        for batch in page {
            let Lock { start_ts, ttl, .. } = batch.lock;
            let is_full = self.current.len() >= SUSPECTS_MAX;
            if !batch.is_from_tso(round) || !is_expired(start_ts, ttl, round) || is_full {
                continue;
            }

            // A new suspect also waits, because its client may be about to finish.
            let id = BuildHasherDefault::<DefaultHasher>::new().hash_one(batch_id(&batch.lock));
            let new = Suspect { id, idle_since: round.now, checked_at: round.now, ttl };
            let known = self.previous.remove(&id);
            let suspect = *self.current.entry(id).or_insert(known.unwrap_or(new));

            let idle = suspect.checked_at.saturating_sub(suspect.idle_since);
            let pause = (idle / 2).min(round.grace).clamp(RECHECK_MIN, RECHECK_MAX);
            if round.now >= suspect.checked_at + pause {
                due.push((batch, suspect));
            }
        }
        due
    }

    /// Stores the result of a check.
    pub fn update(&mut self, suspect: Suspect) {
        self.current.insert(suspect.id, suspect);
    }

    /// Forgets the transactions whose locks are gone.
    pub fn end_pass(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

impl Suspect {
    /// Returns true if the transaction's outcome is known, or its grace period has ended. `peek` must
    /// read the status of a key without changing it.
    ///
    /// # Errors
    /// Returns the errors of `peek`.
    pub async fn may_resolve<E, F: Future<Output = Result<KeyStatus, E>>>(
        &mut self,
        Batch { lock, keys }: &Batch,
        round: Round,
        peek: impl Fn(Bytes) -> F,
    ) -> Result<bool, E> {
        let is_known = match peek(lock.primary.clone()).await? {
            KeyStatus::Decided => true,
            KeyStatus::Locked { ttl, .. }
                if ttl > self.ttl || !is_expired(lock.start_ts, ttl, round) =>
            {
                self.ttl = ttl;
                self.idle_since = round.now;
                false
            }
            KeyStatus::Locked { is_async: true, .. } if keys.contains(&lock.primary) => {
                is_async_commit_decided(&lock.secondaries, peek).await?
            }
            KeyStatus::Locked { .. } | KeyStatus::Missing => false,
        };

        let may_resolve = is_known || round.now.saturating_sub(self.idle_since) >= round.grace;
        if !may_resolve {
            self.checked_at = round.now;
        }
        Ok(may_resolve)
    }

    /// Restarts the grace period, because the cause of a failed request may hold the client up too.
    pub fn on_failure(&mut self, now: Duration) {
        self.idle_since = now;
        self.checked_at = now;
    }
}

/// An async commit has committed once all its keys are prewritten. Only its primary lock lists them.
async fn is_async_commit_decided<E, F: Future<Output = Result<KeyStatus, E>>>(
    secondaries: &[Bytes],
    peek: impl Fn(Bytes) -> F,
) -> Result<bool, E> {
    for key in secondaries {
        match peek(key.clone()).await? {
            KeyStatus::Decided => break,
            KeyStatus::Locked { is_async: true, .. } => {}
            KeyStatus::Locked { .. } | KeyStatus::Missing => return Ok(false),
        }
    }
    Ok(true)
}

fn is_expired(start_ts: TimeStamp, ttl: u64, round: Round) -> bool {
    start_ts.physical_ms().saturating_add(ttl) < round.ts.physical_ms()
}

fn batch_id(lock: &Lock) -> (TimeStamp, Bytes, bool) {
    (lock.start_ts, lock.primary.clone(), lock.is_pessimistic())
}

/// Reads a page of locks from the stored key `cursor` on. The cursor is `None` after the last page.
///
/// # Errors
/// Returns an error if the engine fails.
pub fn next_page(storage: &Storage, cursor: &mut Option<Bytes>) -> storage::Result<Vec<Batch>> {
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

    let mut page = BTreeMap::new();
    for (key, lock) in locks {
        let new = || Batch { lock: lock.clone(), keys: Vec::new() };
        let batch = page.entry(batch_id(&lock)).or_insert_with(new);
        batch.lock.ttl = batch.lock.ttl.max(lock.ttl);
        batch.lock.for_update_ts = batch.lock.for_update_ts.max(lock.for_update_ts);
        if key == lock.primary {
            batch.lock.secondaries = lock.secondaries;
        }
        batch.keys.push(key);
    }
    Ok(page.into_values().collect())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use txn::LockKind;

    use super::{KeyStatus::*, *};

    const START_MS: u64 = 1 << 40;
    const EXPIRED: KeyStatus = Locked { ttl: 10, is_async: false };
    const ASYNC: KeyStatus = Locked { ttl: 10, is_async: true };

    /// Makes a pass per second, with a TSO that has jumped by an hour. `status` gives the primary and
    /// the secondary. Returns the second of the resolution, and the number of checks until then.
    fn resolution(grace_s: u64, status: impl Fn(u64) -> [KeyStatus; 2]) -> (u64, usize) {
        let mut lock = Lock::new(LockKind::Put, "a", TimeStamp::compose(START_MS, 0), 10);
        lock.secondaries = vec!["b".into()];
        let ts = TimeStamp::compose(START_MS + 3_600_000, 0);

        let mut suspects = Suspects::default();
        let mut checks = 0;
        for second in 0..10_000 {
            let round =
                Round { ts, now: Duration::from_secs(second), grace: Duration::from_secs(grace_s) };
            let page = vec![Batch { lock: lock.clone(), keys: vec!["a".into()] }];
            for (batch, mut suspect) in suspects.due(page, round) {
                checks += 1;
                let peek = async |key| Ok::<_, ()>(status(second)[usize::from(key == "b")]);
                if suspect.may_resolve(&batch, round, peek).now_or_never() == Some(Ok(true)) {
                    return (second, checks);
                }
                suspects.update(suspect);
            }
            suspects.end_pass();
        }
        panic!("the lock stays");
    }

    #[test]
    fn only_a_known_outcome_skips_the_grace_period() {
        for known in [[Decided, EXPIRED], [ASYNC, ASYNC], [ASYNC, Decided]] {
            assert_eq!(resolution(900, |_| known), (1, 1), "{known:?}");
        }
        for open in [[EXPIRED, EXPIRED], [Missing, ASYNC], [ASYNC, Missing], [ASYNC, EXPIRED]] {
            let (second, checks) = resolution(900, |_| open);
            assert!((900..960).contains(&second) && checks < 30, "{open:?}: {second}, {checks}");
        }
    }

    #[test]
    fn grace_period_restarts_with_each_heartbeat() {
        let status = |second: u64| [Locked { ttl: 10 + second.min(50), is_async: false }; 2];
        assert_eq!(resolution(5, status).0, 55);
    }
}
