//! Decides when and where to split a region because of its load.
//!
//! A region is *hot* while it exceeds a threshold. The store samples the requests to a hot region.
//! After ten hot seconds in a row, the median of the earlier samples becomes the split key. The
//! samples of the last two seconds then test that key: moving either side to another store must save
//! this store a quarter of its work. A single hot key and ascending keys fail the test. So do scans and
//! transactions that span the key, because both sides would serve them.
//!
//! Splitting terminates, because a region is hot only if it also has a sixteenth of the load of its
//! store. A steady load therefore yields a few dozen regions per store at most, however low the
//! thresholds are.

use std::{collections::BTreeMap, mem, sync::Arc};

use types::{Bytes, PeerRole, Region, RegionId, key};

use super::{Query, Reading, Sample, Traffic};
use crate::split_check::KeyEncoding;

/// The time for which a region must stay hot before it is split.
const HOT_S: u64 = 10;

/// The last part of that time, whose samples test the split key.
const TEST_S: u64 = 2;

/// The target number of samples per second. With 64 test samples, an even load fails the test less
/// than once in 10,000 times.
pub(crate) const SAMPLES_PER_S: u64 = 32;

/// The minimum number of test samples. Fewer samples cannot show a quarter of the load.
const TEST_SAMPLES_MIN: usize = 4;

/// A hot region has at least `1 / SHARE_DIVISOR` of the load of all regions that its store leads.
/// The scheduler can already balance smaller regions by moving them whole.
const SHARE_DIVISOR: u64 = 16;

/// The work of a write on its leader, relative to a read or to the same write on a follower.
const LEADER_WRITE_COST: u64 = 4;

/// A split that would reduce the load of this store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LoadSplit {
    /// The hot region.
    pub region: Arc<Region>,
    /// The split key.
    pub key: Bytes,
    /// Whether the split helps only if a store without a replica can take one side.
    pub needs_spare_store: bool,
}

/// The load above which a region is split. A threshold of 0 is disabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadLimits {
    /// The number of requests per second.
    pub requests_per_s: u64,
    /// The number of bytes read or written per second.
    pub bytes_per_s: u64,
}

/// The load-based split decisions of a store.
#[derive(Debug)]
pub(crate) struct LoadSplitter {
    pub(crate) limits: LoadLimits,
    hot: BTreeMap<RegionId, Hot>,
}

/// The state of a region that has been hot in every reading since some point.
#[derive(Debug, Default)]
struct Hot {
    /// The leader's term and the region's epoch version. A change of either restarts the wait.
    incarnation: (u64, u64),
    hot_s: u64,
    /// One in this many requests is sampled.
    stride: u64,
    samples: Vec<Sample>,
    test_samples: Vec<Sample>,
}

/// The measure of load that exceeds its threshold.
#[derive(Clone, Copy, Debug)]
enum Measure {
    Requests,
    Bytes,
}

impl LoadSplitter {
    pub(crate) fn new(limits: LoadLimits) -> LoadSplitter {
        LoadSplitter { limits, hot: BTreeMap::new() }
    }

    /// Takes the readings of all led regions that had traffic in the last `elapsed_s` seconds.
    pub(crate) fn advance(
        &mut self,
        elapsed_s: u64,
        readings: Vec<Reading>,
        encoding: KeyEncoding,
    ) -> Vec<LoadSplit> {
        let mut store = Traffic::default();
        for reading in &readings {
            store += reading.traffic;
        }

        // A region that is not hot in this reading loses its history.
        let mut previous = mem::take(&mut self.hot);
        let mut splits = Vec::new();
        for Reading { region, term, traffic, samples } in readings {
            let Some(measure) = self.exceeded(&traffic, &store, elapsed_s) else { continue };
            let incarnation = (term, region.epoch.version);
            let hot = previous.remove(&region.id).filter(|hot| hot.incarnation == incarnation);
            let mut hot = hot.unwrap_or(Hot { incarnation, ..Hot::default() });

            hot.hot_s += elapsed_s;
            hot.stride = (traffic.requests() / elapsed_s / SAMPLES_PER_S).max(1);
            let is_test = hot.hot_s > HOT_S - TEST_S;
            let samples = samples.into_iter().filter_map(|sample| boundaries(sample, encoding));
            if is_test {
                hot.test_samples.extend(samples);
            } else {
                hot.samples.extend(samples);
            }

            // Decide, and start a new wait whether or not a split key was found.
            if hot.hot_s >= HOT_S {
                splits.extend(hot.split(&region, measure));
                hot = Hot { incarnation, stride: hot.stride, ..Hot::default() };
            }
            self.hot.insert(region.id, hot);
        }
        splits
    }

    /// Returns `n` if one in `n` requests to the region should be sampled, or 0 for no sampling.
    pub(crate) fn stride(&self, region_id: RegionId) -> u64 {
        self.hot.get(&region_id).map_or(0, |hot| hot.stride)
    }

    fn exceeded(&self, region: &Traffic, store: &Traffic, elapsed_s: u64) -> Option<Measure> {
        let exceeds = |limit: u64, total: fn(&Traffic) -> u64| {
            limit != 0
                && total(region) > limit.saturating_mul(elapsed_s)
                && total(region) >= total(store) / SHARE_DIVISOR
        };
        if exceeds(self.limits.requests_per_s, Traffic::requests) {
            Some(Measure::Requests)
        } else if exceeds(self.limits.bytes_per_s, Traffic::bytes) {
            Some(Measure::Bytes)
        } else {
            None
        }
    }
}

impl Hot {
    fn split(&mut self, region: &Arc<Region>, measure: Measure) -> Option<LoadSplit> {
        self.samples.sort_unstable_by(|one, other| one.first.cmp(&other.first));
        let total = measure.sum(&self.samples);
        let mut below = 0;
        let median = self.samples.iter().find(|sample| {
            below += measure.work(sample);
            2 * below > total
        })?;

        // The median key belongs to the right side. If that key is hot itself, the split may be
        // more even just after it.
        let next = self.samples.iter().find(|sample| median.first < sample.first);
        let candidates = [median].into_iter().chain(next).map(|sample| &sample.first);
        let key =
            candidates.rev().min_by_key(|key| measure.work_after(&self.samples, key, false))?;

        let tests = &self.test_samples;
        let helps = |follows| 4 * measure.work_after(tests, key, follows) <= 3 * measure.sum(tests);
        let is_inside = region.range.start < key && region.range.contains(key);
        if tests.len() < TEST_SAMPLES_MIN || !is_inside || !helps(false) {
            return None;
        }

        let voters = region.peers.iter().filter(|peer| peer.role == PeerRole::Voter).count();

        // The scheduler spreads reads by transferring leaders, but writes only by moving replicas.
        let reads = tests.iter().filter(|sample| sample.query.is_read()).count();
        let needs_spare_store = voters < 2 || 4 * reads < tests.len() || !helps(true);
        Some(LoadSplit { region: Arc::clone(region), key: key.clone(), needs_spare_store })
    }
}

impl Measure {
    fn of(self, sample: &Sample) -> u64 {
        match self {
            Measure::Requests => 1,
            Measure::Bytes => sample.bytes.max(1),
        }
    }

    /// Returns the leader's work for a request.
    fn work(self, sample: &Sample) -> u64 {
        self.of(sample) * if sample.query.is_read() { 1 } else { LEADER_WRITE_COST }
    }

    fn sum(self, samples: &[Sample]) -> u64 {
        samples.iter().map(|sample| self.work(sample)).sum()
    }

    /// Returns the work of the busier leader after a split at `key`. If each leader `follows` the
    /// other side, it still applies that side's writes.
    fn work_after(self, samples: &[Sample], key: &Bytes, follows: bool) -> u64 {
        let mut left = 0;
        let mut right = 0;
        for sample in samples {
            let is_left = sample.first < key;
            let is_right = sample.last >= key;

            // A transaction that is cut loses its one-phase commit.
            let entries =
                if is_left && is_right && sample.query == Query::Prewrite { 2 } else { 1 };
            let leading = entries * self.work(sample);
            let following =
                if follows && !sample.query.is_read() { entries * self.of(sample) } else { 0 };
            if is_left {
                left += leading;
                right += following;
            }
            if is_right {
                right += leading;
                left += following;
            }
        }
        left.max(right)
    }
}

/// Converts a sample's keys to valid split keys. Returns `None` if the encoding has no such keys,
/// as for a raw read in a transactional cluster.
fn boundaries(sample: Sample, encoding: KeyEncoding) -> Option<Sample> {
    let boundary = |stored: &Bytes| match encoding {
        KeyEncoding::Raw => Some(stored.clone()),
        KeyEncoding::Encoded => Some(stored.slice(..key::encoded_prefix_len(stored)?)),
    };
    Some(Sample { first: boundary(&sample.first)?, last: boundary(&sample.last)?, ..sample })
}

#[cfg(test)]
mod tests;
