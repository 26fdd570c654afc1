//! Splits and scatters the ranges that a restore is about to fill.
//!
//! Without this, all writes would go to the few stores that hold the empty range, and the scheduler
//! would have to move most of the data afterwards. The restore does not depend on the outcome, so
//! every wait has a time limit.

use std::time::Duration;

use client::Client;
use tokio::time::{sleep, timeout};
use types::{ApiMode, Bytes, KeyMode, KeyRange, RegionId, key};

use super::scan::{Scanner, Source};
use crate::{Result, Target, chunker::TARGET_BYTES, target::Step};

/// The number of regions per store that a small restore aims for.
const REGIONS_PER_STORE: u64 = 4;

/// The default of `coprocessor.region-split-size`.
const DEFAULT_SPLIT_BYTES: u64 = 96 << 20;

/// The time limit for splitting, and separately for scattering. Both normally take seconds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How often regions that cannot be scattered yet are retried. A region with a down replica never
/// becomes ready.
const SCATTER_ATTEMPTS: usize = 5;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The scatter group of all restores.
const GROUP: &str = "tinykv-restore";

/// Gives the empty target ranges of `tasks` regions of their own, spread over the stores.
pub(super) async fn spread(
    client: &Client,
    api_mode: ApiMode,
    tasks: &[(Step, &Target)],
) -> Result<()> {
    let stores = client.stores().await?.len() as u64;
    if stores < 2 {
        return Ok(());
    }

    let mut chunks = Vec::new();
    for (step, target) in tasks {
        let Some(chunk) = &step.chunk else { continue };
        let range = target.range(&step.range);
        let is_encoded = api_mode == ApiMode::V2 || step.key_set.key_mode() == KeyMode::Txn;
        let start = if is_encoded && !range.start.is_empty() {
            key::encode(&range.start)
        } else {
            range.start.clone()
        };
        chunks.push(((start, step.key_set, range), chunk.bytes));
    }
    chunks.sort_by(|((a, ..), _), ((b, ..), _)| a.cmp(b));

    let split_bytes = client.region_split_bytes().await?.unwrap_or(DEFAULT_SPLIT_BYTES);
    let now = client.timestamp().await?;
    let mut starts = Vec::new();
    for (start, key_set, range) in region_starts(chunks, stores, split_bytes) {
        // Leave ranges with data alone, because scattering them would copy that data.
        let page = Scanner::new(Source::new(client, key_set, now), range).next().await?;
        if page.is_none_or(|page| page.pairs.is_empty()) {
            starts.push(start);
        }
    }
    starts.dedup();

    if !starts.is_empty() {
        timeout(TIMEOUT, split(client, &starts)).await.unwrap_or(Ok(()))?;
        timeout(TIMEOUT, scatter(client, &starts)).await.unwrap_or(Ok(()))?;
    }
    Ok(())
}

/// Returns the chunks at which a region should start, given all chunks in key order with their
/// sizes. Returns none if one region is enough.
fn region_starts<T>(chunks: Vec<(T, u64)>, stores: u64, split_bytes: u64) -> Vec<T> {
    let total = chunks.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
    let region_bytes = if split_bytes > DEFAULT_SPLIT_BYTES {
        // The operator wants few regions. A store splits only at 1.5 times this size.
        split_bytes
    } else {
        // Leave room for MVCC overhead.
        (total / (stores * REGIONS_PER_STORE)).min(split_bytes / 3 * 2).max(TARGET_BYTES)
    };

    let mut starts = Vec::new();
    let mut filled = region_bytes;
    for (chunk, bytes) in chunks {
        // Start a new region if most of the chunk would not fit.
        if region_bytes <= filled.saturating_add(bytes / 2) {
            starts.push(chunk);
            filled = 0;
        }
        filled = filled.saturating_add(bytes);
    }
    if starts.len() < 2 { Vec::new() } else { starts }
}

async fn split(client: &Client, starts: &[Bytes]) -> Result<()> {
    while client.split_regions(starts).await? < 100 {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Scatters the regions that begin at `starts`, and waits until they have moved.
async fn scatter(client: &Client, starts: &[Bytes]) -> Result<()> {
    let mut regions: Vec<RegionId> = Vec::new();
    for start in starts {
        let found = client.regions(KeyRange::new(start.clone(), Bytes::new()), 1).await?;
        let found = found.into_iter().filter(|info| info.region.range.start == start);
        regions.extend(found.map(|info| info.region.id));
    }
    let mut remaining = regions.clone();
    for _ in 0..SCATTER_ATTEMPTS {
        remaining = client.scatter_regions(&remaining, GROUP).await?;
    }
    for region in regions {
        while client.is_scattering(region).await? {
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_cover_all_stores_and_stay_below_the_split_size() {
        let starts = |chunks, stores| {
            region_starts(
                (0..chunks).map(|n| (n, TARGET_BYTES)).collect(),
                stores,
                DEFAULT_SPLIT_BYTES,
            )
        };
        assert_eq!(starts(1, 5), [0_usize; 0]);
        assert_eq!(starts(3, 5), [0, 1, 2]);
        assert_eq!(starts(100, 5), (0..100).step_by(5).collect::<Vec<_>>());
        assert_eq!(starts(4096, 5), (0..4096).step_by(16).collect::<Vec<_>>());
    }

    #[test]
    fn larger_split_size_keeps_the_regions_few() {
        let starts =
            |chunks| region_starts((0..chunks).map(|n| (n, TARGET_BYTES)).collect(), 3, 1 << 30);
        assert_eq!(starts(250), [0; 0]);
        assert_eq!(starts(600), [0, 256, 512]);
    }
}
