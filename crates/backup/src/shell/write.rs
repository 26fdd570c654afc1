//! Writes pairs into a cluster. Every write is idempotent, so a write with an unknown outcome is
//! simply retried.
//!
//! A transactional key keeps its deadline exactly. If the deadline passes before the commit, the put
//! acts as a deletion. A standby's follower writes suspended deadlines (`standby/deadlines.rs`).

use std::time::Duration;

use client::{AmbiguousWrites, BulkChange, BulkWrite, Client, Existing, ExpiringPair, Pair};
use futures_util::{StreamExt as _, TryStreamExt as _, future::LocalBoxFuture, stream};
use runtime::{Clock as _, real::RealClock};
use types::{Bytes, Deadline};

use super::retry::{RetryBudget, with_retries};
use crate::{KeySet, Result, chunk::deadline};

/// The number of concurrent compare-and-swap requests in [`write_missing`]. Concurrent writes share
/// an fsync.
const CAS_CONCURRENCY: usize = 32;

/// The timeout of [`write_atomically`], which may commit half a million keys.
const LARGE_TXN_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the put with which `client` stores the transactional `pair`.
pub(super) fn put_of(client: &Client, pair: ExpiringPair) -> Result<BulkChange> {
    let mut deadline = deadline(&pair)?;
    if client.is_standby_follower() {
        deadline = deadline.map(Deadline::suspend);
    }
    Ok(BulkChange { key: pair.key, value: Some(pair.value), deadline })
}

/// Returns the time by which the cluster expires keys, in Unix milliseconds. A wrong local clock
/// would drop live keys, and give the others a wrong TTL.
pub(super) async fn cluster_time_ms(client: &Client) -> Result<u64> {
    // The local clock is more accurate than a timestamp, which skips ahead after a failover.
    const TOLERANCE_MS: u64 = 4000;
    let ts_ms = with_retries(async || client.timestamp().await).await?.physical_ms();
    let local_ms = RealClock::new().wall_ms();
    if ts_ms.abs_diff(local_ms) <= TOLERANCE_MS {
        return Ok(local_ms);
    }

    // The timestamps of a rebuilt scheduler are minutes ahead of the clocks.
    let ahead_ms = with_retries(async || client.timestamp_offset_ms().await).await?;
    Ok(ts_ms.saturating_sub(ahead_ms.unwrap_or(0).max(0).cast_unsigned()))
}

/// Returns the time from which to compute the TTLs of raw `pairs`, or 0 if none of them expires.
pub(super) async fn time_for_ttls(client: &Client, pairs: &[ExpiringPair]) -> Result<u64> {
    let has_ttls = pairs.iter().any(|pair| pair.expire_at_ms.is_some());
    if has_ttls { cluster_time_ms(client).await } else { Ok(0) }
}

/// Writes `puts` and deletes the keys in `deletes`, in batches. All keys must be distinct.
///
/// # Errors
/// Returns an error if a batch fails, in which case earlier batches remain written.
pub fn write(
    client: &Client,
    key_set: KeySet,
    puts: Vec<ExpiringPair>,
    deletes: Vec<Bytes>,
) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let now_ms = if key_set == KeySet::Txn { 0 } else { time_for_ttls(client, &puts).await? };
        write_at(client, key_set, puts, deletes, now_ms).await
    })
}

/// Like [`write()`], for raw expiry times on a clock that now reads `now_ms`.
pub(super) fn write_at(
    client: &Client,
    key_set: KeySet,
    puts: Vec<ExpiringPair>,
    deletes: Vec<Bytes>,
    now_ms: u64,
) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let ttl = remaining_ttl(now_ms);
        let KeySet::Raw(cf) = key_set else {
            return write_txn(client, puts, deletes, Existing::Overwrite).await.map(drop);
        };

        let raw = client.raw().with_cf(cf).with_ambiguous_writes(AmbiguousWrites::Retry);
        let with_ttl = |pair: &ExpiringPair| {
            (Pair { key: pair.key.clone(), value: pair.value.clone() }, ttl(pair))
        };
        if !puts.is_empty() {
            with_retries(async || raw.batch_put_with_ttls(puts.iter().map(with_ttl)).await).await?;
        }
        if !deletes.is_empty() {
            with_retries(async || raw.batch_delete(&deletes).await).await?;
        }
        Ok(())
    })
}

/// Commits `changes` as one transaction. Their keys must be in one keyspace.
pub(super) async fn write_atomically(client: &Client, changes: Vec<BulkChange>) -> Result<()> {
    let txns = client.txn().with_timeout(LARGE_TXN_TIMEOUT);
    let commit = async || {
        let mut txn = txns.begin_optimistic().await?;
        for BulkChange { key, value, deadline } in &changes {
            match value {
                Some(value) => txn.put_until(key, value, *deadline).await?,
                None => txn.delete(key).await?,
            }
        }
        txn.commit().await
    };
    with_retries(commit).await?;
    txns.idle().await;
    Ok(())
}

/// Writes only the keys that do not exist, and returns the number of keys written. A value from a
/// concurrent writer is never overwritten.
pub(super) async fn write_missing(
    client: &Client,
    key_set: KeySet,
    puts: Vec<ExpiringPair>,
) -> Result<u64> {
    let KeySet::Raw(cf) = key_set else {
        return write_txn(client, puts, Vec::new(), Existing::Keep).await;
    };

    let ttl = remaining_ttl(time_for_ttls(client, &puts).await?);
    let raw = &client.raw().with_cf(cf);
    let swaps = stream::iter(puts).map(async |pair| {
        let key = &pair.key;
        let value = Some(&pair.value);
        with_retries(async || raw.compare_and_swap(key, None, value.cloned(), ttl(&pair)).await)
            .await
    });

    let mut written = 0;
    let mut swaps = swaps.buffer_unordered(CAS_CONCURRENCY);
    while let Some((is_swapped, _)) = swaps.try_next().await? {
        written += u64::from(is_swapped);
    }
    Ok(written)
}

/// Returns a function for the remaining TTL of a pair, on a clock that now reads `now_ms`. It rounds
/// up to whole seconds, because stores do not support a finer unit. The minimum is one second,
/// because a TTL of 0 means no expiry.
fn remaining_ttl(now_ms: u64) -> impl Fn(&ExpiringPair) -> Option<Duration> {
    let clock = RealClock::new();
    move |pair| {
        let now_ms = now_ms + clock.monotonic().as_millis() as u64;
        let remaining_ms = pair.expire_at_ms?.saturating_sub(now_ms);
        Some(Duration::from_secs(remaining_ms.div_ceil(1000).max(1)))
    }
}

/// Writes transactional keys in bulk, and returns the number of changes written.
async fn write_txn(
    client: &Client,
    puts: Vec<ExpiringPair>,
    deletes: Vec<Bytes>,
    existing: Existing,
) -> Result<u64> {
    let puts = puts.into_iter().map(|pair| put_of(client, pair));
    let mut changes = puts.collect::<Result<Vec<_>>>()?;
    changes.extend(deletes.into_iter().map(BulkChange::delete));

    let txns = client.txn();
    let mut bulk = BulkWrite::new(changes, existing);
    let mut budget = RetryBudget::new();
    loop {
        let remaining = bulk.remaining();
        let Err(error) = bulk.run(&txns).await else { return Ok(bulk.written()) };
        if bulk.remaining() < remaining {
            budget.reset();
        }
        budget.wait(error).await?;
    }
}
