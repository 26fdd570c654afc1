//! Lists and ends the transactions with locks in the regions that this store leads.

use std::{collections::BTreeMap, time::Duration};

use proto::{
    internal::{
        EndTransactionRequest, EndTransactionResponse, LockHolder, LockWait, StoreTransactions,
    },
    kvrpcpb::Action,
};
use storage::{Error, Storage};
use store_control::lock_cleanup::next_page;
use txn::{Lock, LockKind};
use types::{Bytes, KeyRange, TimeStamp, key};

use super::{LONG_READ_STEPS, Visible, inspect};
use crate::{
    kv::{
        KvService,
        profile::truncate,
        reads::ReadBudget,
        txn::{
            convert_txn::found_lock,
            peers::Failure,
            status::{Status, is_pessimistic},
        },
    },
    workers::throttle::allow_blocking,
};

/// The limits of one lock scan. An open transactions page repeats the scan every two seconds.
const SCANNED_LOCKS_MAX: u64 = 20_000;
const PAGE_LOCKS: usize = 256;
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of transactions and of lock waits in a response.
const HOLDERS_MAX: usize = 100;
const WAITS_MAX: usize = 200;

/// The number of keys that a response lists after a transaction's first key.
const NEXT_KEYS_MAX: u64 = 4;

/// Lists the oldest holders, and the transactions that wait for a lock.
pub(super) async fn list(kv: &KvService, visible: Visible) -> Result<StoreTransactions, Error> {
    // In a raw cluster, the lock column family may hold user data.
    if !kv.storage().has_transactions() {
        return Ok(StoreTransactions { is_complete: true, ..StoreTransactions::default() });
    }

    let storage = kv.storage().clone();
    let filter = visible.clone();
    let scan = move |budget: &ReadBudget<'_>| scan_locks(&storage, &filter, budget);
    let (mut found, _) = kv.reads().run(LONG_READ_STEPS, Some(SCAN_TIMEOUT), scan).await?;

    let owners = &kv.profile().owners;
    for holder in &mut found.holders {
        holder.client = owners.describe(TimeStamp(holder.start_ts));
        if !visible.has_key(&holder.primary) {
            holder.primary.clear();
        }
    }

    // Only pessimistic lock requests queue in the store. Other waiters back off in their clients.
    let mut waits = BTreeMap::new();
    for (edge, _) in kv.storage().timed_lock_waits(|key| visible.has_key(key), WAITS_MAX) {
        let wait = LockWait {
            waiter_ts: edge.start_ts.0,
            holder_ts: edge.wait_for_ts.0,
            key: truncate(&edge.key),
            client: owners.describe(edge.start_ts),
        };
        waits.insert((wait.holder_ts, wait.waiter_ts), wait);
    }
    for wait in kv.profile().recent_waits(kv.latency().now()) {
        let is_held = found.holders.iter().any(|holder| holder.start_ts == wait.holder_ts);
        if is_held && visible.has_key(&wait.key) {
            waits.insert((wait.holder_ts, wait.waiter_ts), wait);
        }
    }

    found.waits = waits.into_values().take(WAITS_MAX).collect();
    Ok(found)
}

/// Resolves a transaction's locks in one page. Its primary key decides the outcome as usual, so a
/// committed transaction stays committed.
pub(super) async fn end(
    kv: &KvService,
    request: EndTransactionRequest,
) -> Result<EndTransactionResponse, Failure> {
    let mut response = EndTransactionResponse::default();
    if !kv.storage().has_transactions() {
        return Ok(response);
    }

    response.cursor = Some(request.cursor);
    let page = allow_blocking(|| next_page(kv.storage(), &mut response.cursor))?;
    for batch in page.into_iter().filter(|batch| batch.lock.start_ts.0 == request.start_ts) {
        let lock = found_lock((batch.keys[0].clone(), batch.lock));
        let commit_ts = match kv.force_status(&lock).await? {
            Status::Committed(commit_ts) => commit_ts,
            Status::RolledBack(action) => {
                // A pessimistic lock can name a primary that its transaction has given up.
                response.is_rolled_back |=
                    action == Action::TtlExpireRollback || !is_pessimistic(&lock);
                TimeStamp::ZERO
            }
            Status::NotPrimary(_) if is_pessimistic(&lock) => TimeStamp::ZERO,
            _ => return Err(Failure::busy("its primary key has no outcome")),
        };

        kv.resolve_keys(&lock, &batch.keys, commit_ts).await?;
        response.locks += batch.keys.len() as u64;
        response.commit_ts = response.commit_ts.max(commit_ts.0);
    }

    if response.locks > 0 {
        tracing::info!(
            store = kv.storage().ident().store_id.0,
            start_ts = request.start_ts,
            commit_ts = response.commit_ts,
            locks = response.locks,
            "an administrator has resolved a transaction's locks"
        );
    }
    Ok(response)
}

/// Finds the oldest transactions with locks in the regions that this store leads. The locks of
/// other regions are skipped, because their leaders report them.
fn scan_locks(
    storage: &Storage,
    visible: &Visible,
    budget: &ReadBudget<'_>,
) -> Result<StoreTransactions, Error> {
    let views = storage.raft().views();
    let mut holders = BTreeMap::new();
    let mut scanned_locks = 0;
    let mut next = Some(Bytes::new());

    while let Some(start) = next.take_if(|_| scanned_locks < SCANNED_LOCKS_MAX) {
        budget.check(0)?;
        let range = KeyRange { start, end: Bytes::new() };
        let locks;
        (locks, next) =
            inspect(storage, |snapshot| txn::find_locks(snapshot, &range, |_| true, PAGE_LOCKS))?;
        scanned_locks += locks.len() as u64;

        // Count only the locks of regions that this store leads, so that replicas are not counted
        // twice.
        for (key, lock) in &locks {
            if visible.has_key(key)
                && views.at(&key::encode(key)).is_some_and(|view| view.is_leader())
            {
                add_lock(&mut holders, key, lock);
            }
        }
    }

    let holders = holders.into_values().collect();
    Ok(StoreTransactions { holders, waits: Vec::new(), scanned_locks, is_complete: next.is_none() })
}

/// Adds a lock to its transaction, and keeps only the oldest transactions.
fn add_lock(holders: &mut BTreeMap<u64, LockHolder>, key: &[u8], lock: &Lock) {
    let holder = holders.entry(lock.start_ts.0).or_insert_with(|| LockHolder {
        start_ts: lock.start_ts.0,
        primary: truncate(&lock.primary),
        first_key: truncate(key),
        ..LockHolder::default()
    });
    if (1..=NEXT_KEYS_MAX).contains(&holder.locks) {
        holder.next_keys.push(truncate(key));
    }
    holder.locks += 1;
    holder.ttl_ms = holder.ttl_ms.max(lock.ttl);
    holder.has_prewrite |= lock.kind != LockKind::Pessimistic;
    if holders.len() > HOLDERS_MAX {
        holders.pop_last();
    }
}

#[cfg(test)]
mod tests {
    use types::TimeStamp;

    use super::*;

    #[test]
    fn only_the_oldest_transactions_are_kept() {
        let mut holders = BTreeMap::new();
        for (key, kind, ttl) in [(b"a", LockKind::Pessimistic, 9), (b"b", LockKind::Put, 3)] {
            for start_ts in (1..=3 * HOLDERS_MAX as u64).rev() {
                let lock = Lock::new(kind, vec![0; 4096], TimeStamp(start_ts), ttl);
                add_lock(&mut holders, key, &lock);
            }
        }
        assert!(holders.keys().copied().eq(1..=HOLDERS_MAX as u64));
        let LockHolder { ttl_ms, primary, first_key, locks, has_prewrite, .. } = &holders[&1];
        assert_eq!((*ttl_ms, *locks, *has_prewrite), (9, 2, true));
        assert_eq!((primary.len(), &first_key[..]), (256, &b"a"[..]));
    }
}
