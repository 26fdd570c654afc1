//! Resumes the deadlines of a standby when it is promoted.
//!
//! A lagging standby must not expire a key by its own clock, because the key's renewal may not have
//! arrived. The follower therefore writes suspended deadlines, and deletes a key when the log says
//! that it has expired. A promotion writes each such key again with its real deadline.
//!
//! Only the keys record the progress, so a rerun resumes the work.

use client::{Client, ScanOptions, TxnClient, keyspace::data_ranges};
use futures_util::{TryStreamExt as _, stream};
use types::{ApiMode, Bytes, Deadline, KeyMode, KeyRange};

use crate::{
    Result,
    chunk::expiring,
    pages::{INITIAL_LIMIT, limit_for},
    shell::{feeds::modes_in_use, retry::with_retries, scan::next_page},
};

/// The number of pages that are rewritten concurrently, and therefore share an fsync.
const WRITERS: usize = 16;

/// Resumes all suspended deadlines, and returns their number. `client` must use full keys.
pub(super) async fn resume(client: &Client) -> Result<usize> {
    let state = with_retries(async || client.cluster_state().await).await?;
    let ranges = match state.api_mode {
        _ if !modes_in_use(state).contains(&KeyMode::Txn) => Vec::new(),
        ApiMode::V2 => data_ranges(KeyMode::Txn),
        ApiMode::V1 | ApiMode::V1Ttl => vec![KeyRange::all()],
    };

    let txns = &client.txn();
    let snapshot = txns.snapshot(with_retries(async || client.timestamp().await).await?);
    let mut resumed = 0;
    for range in ranges {
        let mut options = ScanOptions::new(range);
        options.keys_only = true;
        let pages = stream::try_unfold(snapshot.scanner(options), async |mut scanner| {
            Result::<_>::Ok(next_page(&mut scanner).await?.map(|page| (page, scanner)))
        });
        let rewrites = pages.try_for_each_concurrent(WRITERS, |mut page| {
            page.retain(|pair| pair.deadline.is_some_and(Deadline::is_suspended));
            resumed += page.len();
            resume_keys(txns, page.into_iter().map(|pair| pair.key).collect())
        });
        Box::pin(rewrites).await?;
    }
    txns.idle().await;
    Ok(resumed)
}

/// Resumes the deadlines of `keys`, in batches that adapt to the size of the values.
async fn resume_keys(txns: &TxnClient, keys: Vec<Bytes>) -> Result<()> {
    let mut remaining = &keys[..];
    let mut limit = INITIAL_LIMIT;
    while !remaining.is_empty() {
        let (batch, rest) = remaining.split_at(limit.min(remaining.len()));
        let found = with_retries(async || {
            // The transaction reads the keys itself, so that it cannot undo a concurrent write.
            let mut txn = txns.begin_optimistic().await?;
            let found = txn.batch_get_versioned(batch).await?;
            for pair in &found {
                if let Some(deadline) = pair.deadline.filter(|it| it.is_suspended()) {
                    txn.put_until(&pair.key, &pair.value, Some(deadline.resume())).await?;
                }
            }
            txn.commit().await.map(|_| found)
        });
        limit = limit_for(&Vec::from_iter(found.await?.into_iter().map(expiring)));
        remaining = rest;
    }
    Ok(())
}
