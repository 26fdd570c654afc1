//! Decides when and where to split a region because of its load.
//!
//! A region is *hot* while it exceeds a threshold. The store samples the requests to a hot region.
//! After ten hot seconds in a row, the median of the earlier samples becomes the split key. The
//! samples of the last two seconds then test that key: each side must get a quarter of the load. A
//! single hot key, ascending keys and scans that span the key all fail the test.
//!
//! Splitting terminates, because a region is hot only if it also has a sixteenth of the load of its
//! store. A steady load therefore yields a few dozen regions per store at most, however low the
//! thresholds are.

use std::{collections::BTreeMap, mem, sync::Arc};

use types::{Bytes, Region, RegionId, key};

use super::{Reading, Sample, Traffic};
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
    /// Returns the regions to split, each with its split key.
    pub(crate) fn advance(
        &mut self,
        elapsed_s: u64,
        readings: Vec<Reading>,
        encoding: KeyEncoding,
    ) -> Vec<(Arc<Region>, Bytes)> {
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
                if let Some(key) = hot.split_key(&region, measure) {
                    splits.push((region.clone(), key));
                }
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
    fn split_key(&mut self, region: &Region, measure: Measure) -> Option<Bytes> {
        self.samples.sort_unstable_by(|one, other| one.first.cmp(&other.first));
        let total = measure.sum(self.samples.iter());
        let mut below = 0;
        let median = self.samples.iter().find(|sample| {
            below += measure.of(sample);
            2 * below > total
        })?;

        // The median key belongs to the right side. If that key is hot itself, the split may be
        // more even just after it.
        let next = self.samples.iter().find(|sample| median.first < sample.first);
        let candidates = [median].into_iter().chain(next).map(|sample| &sample.first);
        let key = candidates.max_by_key(|key| measure.lighter_side(&self.samples, key))?;

        let tests = &self.test_samples;
        let is_even = tests.len() >= TEST_SAMPLES_MIN
            && 4 * measure.lighter_side(tests, key) >= measure.sum(tests.iter());
        let is_inside = region.range.start < key && region.range.contains(key);
        (is_even && is_inside).then(|| key.clone())
    }
}

impl Measure {
    fn of(self, sample: &Sample) -> u64 {
        match self {
            Measure::Requests => 1,
            Measure::Bytes => sample.bytes.max(1),
        }
    }

    fn sum<'a>(self, samples: impl Iterator<Item = &'a Sample>) -> u64 {
        samples.map(|sample| self.of(sample)).sum()
    }

    /// Returns the load of the side that gets less after a split at `key`. A request that spans the
    /// key counts for neither side.
    fn lighter_side(self, samples: &[Sample], key: &Bytes) -> u64 {
        let left = self.sum(samples.iter().filter(|sample| sample.last < key));
        left.min(self.sum(samples.iter().filter(|sample| *key <= sample.first)))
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
