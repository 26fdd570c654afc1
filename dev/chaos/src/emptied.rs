//! The scenario in which many regions are emptied under load, and must merge into a handful.
//!
//! Filler keys lie between the raw workload's keys, so the workload uses the regions that merge.
//! Each region holds too many filler keys to be merged. Only the deletion makes it small, so the
//! elapsed time includes the stores' new measurements.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{
    connect::{POLL_INTERVAL, wait_for, wait_for_replication},
    direct::{RAW, region_key},
    load::{self, KEYS},
    probe::PROBE_KEY,
    stage::Stage,
};

/// The cluster settings. The key limit is above the number of workload keys, and below
/// [`KEYS_PER_REGION`]. The rate of merges and measurements keeps its default.
pub(crate) const SETTINGS: [&str; 3] =
    ["storage.api=v2", "schedule.max-merge-region-keys=100", "schedule.split-merge-interval=1s"];

/// The number of filler keys in each region.
const KEYS_PER_REGION: u32 = 200;

/// The number of regions that may remain. The scheduler does not merge hot spots.
const REMAINING_MAX: usize = 5;

/// The number of split keys in one request.
const SPLIT_BATCH: usize = 50;

/// How long the merges may stall. This allows for the minute of rest after a failed merge.
const STALL_TIMEOUT: Duration = Duration::from_secs(150);

/// Returns the filler keys of region `index` out of `regions`, in key order.
fn filler_keys(index: u32, regions: u32) -> Vec<Bytes> {
    let prefix = load::key(index * KEYS / regions);
    let suffixes = (0..KEYS_PER_REGION).map(|number| format!("/{index:06}/{number:03}"));
    suffixes.map(|suffix| [&prefix[..], suffix.as_bytes()].concat().into()).collect()
}

impl Stage {
    /// Writes the filler keys, and splits the raw key space into `regions` regions.
    pub(crate) async fn fill_regions(&self, regions: u32) -> anyhow::Result<()> {
        let mut boundaries = Vec::new();
        for index in 0..regions {
            let keys = filler_keys(index, regions);
            boundaries.push(region_key(RAW, &keys[0]));
            let written = self.client.put_all(keys, Bytes::from_static(b"filler")).await;
            written.map_err(|failure| anyhow!("cannot write the filler keys: {failure}"))?;
        }
        for keys in boundaries[1..].chunks(SPLIT_BATCH) {
            wait_for(async || Ok(self.client.split(keys).await?.then_some(())))
                .await
                .context("cannot split the regions")?;
        }
        wait_for_replication(&self.client, &self.regions).await
    }

    /// Deletes the filler keys, and waits until only a handful of their regions remain.
    pub(crate) async fn empty_regions(&self, regions: u32) -> anyhow::Result<String> {
        let first = region_key(RAW, &load::key(0));
        let last = region_key(RAW, &PROBE_KEY);
        let count = || self.regions.neighbours(&first, &last).len() + 1;
        let before = count();
        ensure!(before >= regions as usize, "only {before} of {regions} full regions exist");

        for index in 0..regions {
            let deleted = self.client.delete_all(filler_keys(index, regions)).await;
            deleted.map_err(|failure| anyhow!("cannot delete the filler keys: {failure}"))?;
        }

        let mut fewest = before;
        let mut progress_at = Instant::now();
        while fewest > REMAINING_MAX {
            sleep(POLL_INTERVAL).await;
            if count() < fewest {
                fewest = count();
                progress_at = Instant::now();
            }
            ensure!(
                progress_at.elapsed() < STALL_TIMEOUT,
                "{fewest} regions remain, and none has merged for {STALL_TIMEOUT:?}"
            );
        }
        Ok(format!("{before} regions merged into {fewest}"))
    }
}
