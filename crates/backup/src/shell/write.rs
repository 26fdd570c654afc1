//! Writes pairs into a cluster. Every write is idempotent, so a write with an unknown outcome is
//! simply retried.

use std::{collections::BTreeSet, time::Duration};

use client::{AmbiguousWrites, Client, ExpiringPair, Pair, TxnClient, chunks};
use futures_util::{StreamExt as _, TryStreamExt as _, future::LocalBoxFuture, stream};
use runtime::{Clock as _, real::RealClock};
use types::{Bytes, Code, key::display};

use super::retry::with_retries;
use crate::{KeySet, Result};

/// The number of concurrent compare-and-swap requests in [`write_missing`]. Concurrent writes share
/// an fsync.
const CAS_CONCURRENCY: usize = 32;

/// The timeout of [`write_atomically`], which may commit half a million keys.
const LARGE_TXN_TIMEOUT: Duration = Duration::from_secs(600);

/// A key with its new value, or with `None` to delete it.
pub(super) type Mutation = (Bytes, Option<Bytes>);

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

/// Returns the time from which to compute the TTLs of `pairs`, or 0 if none of them expires.
pub(super) async fn time_for_ttls(client: &Client, pairs: &[ExpiringPair]) -> Result<u64> {
    let has_ttls = pairs.iter().any(|pair| pair.expire_at_ms.is_some());
    if has_ttls { cluster_time_ms(client).await } else { Ok(0) }
}

/// Writes `puts` and deletes the keys in `deletes`, in batches.
///
/// # Errors
/// Returns an error if a batch fails, in which case earlier batches remain written. Returns
/// `TtlNotEnabled` before any write if a transactional pair has an expiry time.
pub fn write(
    client: &Client,
    key_set: KeySet,
    puts: Vec<ExpiringPair>,
    deletes: Vec<Bytes>,
) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let now_ms = time_for_ttls(client, &puts).await?;
        write_at(client, key_set, puts, deletes, now_ms).await
    })
}

/// Like [`write()`], for expiry times on a clock that now reads `now_ms`.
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
            let txns = client.txn();
            for batch in batches(puts, deletes)? {
                with_retries(async || commit(&txns, &batch).await).await?;
            }
            txns.idle().await;
            return Ok(());
        };

        let raw = client.raw().with_cf(cf).with_ambiguous_writes(AmbiguousWrites::Retry);
        let with_ttl =
            |pair: &ExpiringPair| (Pair::new(pair.key.clone(), pair.value.clone()), ttl(pair));
        if !puts.is_empty() {
            with_retries(async || raw.batch_put_with_ttls(puts.iter().map(with_ttl)).await).await?;
        }
        if !deletes.is_empty() {
            with_retries(async || raw.batch_delete(deletes.iter().cloned()).await).await?;
        }
        Ok(())
    })
}

/// Commits `mutations` as one transaction. Their keys must be in one keyspace.
pub(super) async fn write_atomically(client: &Client, mutations: Vec<Mutation>) -> Result<()> {
    let txns = client.txn().with_timeout(LARGE_TXN_TIMEOUT);
    with_retries(async || commit(&txns, &mutations).await).await?;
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
    let mut written = 0;
    let KeySet::Raw(cf) = key_set else {
        let txns = client.txn();
        for batch in batches(puts, Vec::new())? {
            written += with_retries(async || commit_missing(&txns, &batch).await).await?;
        }
        txns.idle().await;
        return Ok(written);
    };

    let ttl = remaining_ttl(time_for_ttls(client, &puts).await?);
    let raw = &client.raw().with_cf(cf);
    let swaps = stream::iter(puts).map(async |pair| {
        let key = &pair.key;
        let value = Some(&pair.value);
        with_retries(async || {
            raw.compare_and_swap(key.clone(), None, value.cloned(), ttl(&pair)).await
        })
        .await
    });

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

/// Groups transactional changes into batches of neighbouring keys. A batch within one region
/// commits in one phase.
fn batches(
    puts: Vec<ExpiringPair>,
    deletes: Vec<Bytes>,
) -> Result<impl Iterator<Item = Vec<Mutation>>> {
    if let Some(pair) = puts.iter().find(|pair| pair.expire_at_ms.is_some()) {
        let message = format!(
            "{} has an expiry time, but transactional keys never expire",
            display(&pair.key)
        );
        return Err(client::Error::refused(Code::TtlNotEnabled, message).into());
    }
    let puts = puts.into_iter().map(|pair| (pair.key, Some(pair.value)));
    let mut changes: Vec<Mutation> =
        puts.chain(deletes.into_iter().map(|key| (key, None))).collect();
    changes.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(chunks(changes, |(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)))
}

/// Commits a batch in one transaction.
async fn commit(txns: &TxnClient, batch: &[Mutation]) -> client::Result<()> {
    let mut txn = txns.begin_optimistic().await?;
    for (key, value) in batch {
        match value {
            Some(value) => txn.put(key.clone(), value.clone()).await?,
            None => txn.delete(key.clone()).await?,
        }
    }
    txn.commit().await.map(drop)
}

/// Writes the keys of `batch` that do not exist yet, in one transaction. A concurrent write to one
/// of these keys causes a write conflict.
async fn commit_missing(txns: &TxnClient, batch: &[Mutation]) -> client::Result<u64> {
    let mut txn = txns.begin_optimistic().await?;
    let found = txn.batch_get(batch.iter().map(|(key, _)| key.clone())).await?;
    let mut existing: BTreeSet<Bytes> = BTreeSet::new();
    existing.extend(found.into_iter().map(|pair| pair.key));
    let mut written = 0;
    for (key, value) in batch {
        if let Some(value) = value.as_ref().filter(|_| !existing.contains(key)) {
            txn.put(key.clone(), value.clone()).await?;
            written += 1;
        }
    }
    txn.commit().await.map(|_| written)
}
