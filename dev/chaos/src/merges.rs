//! Merges and splits regions under the workloads, and counts the merges that complete.
//!
//! The scheduler merges small regions by itself. It leaves a region alone for a minute after a
//! failed merge, and faults make many merges fail. `reshape` therefore also requests merges and
//! splits, as an administrator would. A request may be rejected or lost, so only the scheduler's
//! region lists count as evidence of a merge.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context;
use bytes::Bytes;
use client::{KeyLayout, shell::http};
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep;
use types::{Region, RegionId};

use crate::{
    connect::wait_for,
    dial::Tinykv,
    direct::{RAW, Regions, TXN, region_key},
    load,
    probe::PROBE_KEY,
    stage::Stage,
    txn_history,
};

/// The range of the delay between two requests for one workload's regions, in milliseconds.
const REQUEST_DELAY_MS: std::ops::Range<u64> = 100..900;

/// The range in which [`reshape`] keeps the number of region boundaries among a workload's keys.
const BOUNDARIES: std::ops::Range<usize> = 2..6;

/// The timeout for a merge request. The scheduler responds before the merge starts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of completed merges in each workload's key space. Both numbers are lower bounds,
/// because a region may appear and disappear between two region lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MergeCounts {
    /// The number of merges of regions with raw keys.
    pub raw_merges: u64,
    /// The number of merges of regions with transactional keys.
    pub txn_merges: u64,
}

impl MergeCounts {
    /// Returns the number of merges in both key spaces.
    pub fn total(self) -> u64 {
        self.raw_merges + self.txn_merges
    }
}

/// Detects merges in successive region lists.
///
/// A region keeps its start key for life. It has therefore been merged if another region with a
/// higher version contains that key. A missing ID proves nothing, because a list can have gaps.
#[derive(Debug, Default)]
pub struct MergeCounter {
    /// Every region that was ever listed. The value is `None` once the region has been merged.
    seen: BTreeMap<RegionId, Option<Region>>,
    counts: MergeCounts,
}

impl MergeCounter {
    /// Counts the merges that `regions` reveals. The list must be in key order.
    pub fn observe(&mut self, regions: &[Region]) {
        let txn_start = region_key(TXN, &Bytes::new());
        for entry in self.seen.values_mut() {
            let Some(old) = entry else { continue };
            let start = &old.range.start;
            let earlier = &regions[..regions.partition_point(|new| new.range.start <= *start)];
            let is_merged = earlier.last().is_some_and(|new| {
                new.id != old.id
                    && old.epoch.version < new.epoch.version
                    && new.range.contains(start)
            });
            if is_merged {
                if *start < txn_start {
                    self.counts.raw_merges += 1;
                } else {
                    self.counts.txn_merges += 1;
                }
                *entry = None;
            }
        }

        for region in regions {
            self.seen.entry(region.id).or_insert_with(|| Some(region.clone()));
        }
    }

    /// Returns the number of merges so far.
    pub fn counts(&self) -> MergeCounts {
        self.counts
    }
}

/// Returns the keys of the raw workload and of the transactional workload, as sorted region keys.
pub(crate) fn workload_keys() -> [Vec<Bytes>; 2] {
    let raw = (0..load::KEYS).map(load::key).chain([PROBE_KEY]);
    let txn = (0..txn_history::KEYS).map(txn_history::key);
    [region_keys(RAW, raw), region_keys(TXN, txn)]
}

fn region_keys(layout: KeyLayout, keys: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
    keys.map(|key| region_key(layout, &key)).collect()
}

/// Requests random merges and splits among the sorted region keys `keys`, until the task is
/// aborted. `endpoints` lists the schedulers, separated by commas.
pub(crate) async fn reshape(
    client: Tinykv,
    endpoints: String,
    regions: Regions,
    keys: Vec<Bytes>,
    mut rng: fastrand::Rng,
) {
    let endpoints: Vec<&str> = endpoints.split(',').collect();
    loop {
        sleep(Duration::from_millis(rng.u64(REQUEST_DELAY_MS))).await;
        let pairs = regions.neighbours(&keys[0], &keys[keys.len() - 1]);
        // Errors are ignored. Faults and other operators cause them.
        if pairs.len() <= rng.usize(BOUNDARIES) {
            let _ = client.split(&[keys[rng.usize(1..keys.len())].clone()]).await;
            continue;
        }

        let mut pair = pairs[rng.usize(0..pairs.len())];
        rng.shuffle(&mut pair);
        let [source, target] = pair.map(|id| id.0);
        let body = json!({
            "name": "merge-region", "source_region_id": source, "target_region_id": target,
        });
        let endpoint = endpoints[rng.usize(0..endpoints.len())];
        let _ =
            http::post(endpoint, "/pd/api/v1/operators", &body.to_string(), REQUEST_TIMEOUT).await;
    }
}

impl Stage {
    /// Waits until regions of both workloads have merged.
    pub(crate) async fn wait_for_merges(&self) -> anyhow::Result<()> {
        let merged = wait_for(async || {
            let counts = self.regions.merges();
            Ok((counts.raw_merges > 0 && counts.txn_merges > 0).then_some(()))
        });
        merged.await.with_context(|| format!("too few merges: {:?}", self.regions.merges()))
    }
}

#[cfg(test)]
mod tests {
    use types::{KeyRange, RegionEpoch};

    use super::*;

    /// Builds a region list from IDs, versions and key ranges.
    fn list(layout: KeyLayout, regions: &[(u64, u64, &'static str, &'static str)]) -> Vec<Region> {
        let key = |key: &'static str| region_key(layout, &key.into());
        let region = |&(id, version, start, end)| Region {
            id: RegionId(id),
            range: KeyRange { start: key(start), end: key(end) },
            epoch: RegionEpoch { conf_ver: 1, version },
            peers: Vec::new(),
        };
        regions.iter().map(region).collect()
    }

    #[test]
    fn splits_gaps_and_stale_lists_are_not_merges() {
        let mut counter = MergeCounter::default();
        let parent = list(RAW, &[(1, 1, "a", "z")]);
        counter.observe(&parent);
        counter.observe(&list(RAW, &[(1, 2, "a", "m"), (2, 2, "m", "z")]));
        counter.observe(&list(RAW, &[(1, 3, "a", "f")]));
        counter.observe(&list(RAW, &[(2, 3, "m", "t")]));
        counter.observe(&parent);
        assert_eq!(counter.counts(), MergeCounts::default());
    }

    #[test]
    fn each_merge_counts_once_in_its_key_space() {
        let mut counter = MergeCounter::default();
        let before = list(RAW, &[(1, 2, "a", "m"), (2, 2, "m", "z")]);
        let after = list(RAW, &[(1, 3, "a", "z")]);
        for regions in [&before, &after, &before, &after] {
            counter.observe(regions);
        }
        assert_eq!(counter.counts(), MergeCounts { raw_merges: 1, txn_merges: 0 });
        // These regions merge and split again at the same key between two lists.
        counter.observe(&list(TXN, &[(3, 2, "a", "m"), (4, 2, "m", "z")]));
        counter.observe(&list(TXN, &[(3, 4, "a", "m"), (5, 4, "m", "z")]));
        assert_eq!(counter.counts(), MergeCounts { raw_merges: 1, txn_merges: 1 });
    }
}
