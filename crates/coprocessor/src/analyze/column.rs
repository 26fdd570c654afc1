//! Statistics for a column whose values arrive unsorted.

use fastrand::Rng;
use proto::tipb;
use types::Bytes;

use super::sketch::{CountSketch, DistinctSketch};

/// The maximum size of a sampled value. TinySQL and TiDB discard longer samples, because a
/// histogram bound cannot exceed this size.
const SAMPLED_BYTES_MAX: usize = 32_767;

/// Collects the counts, sketches and sample of one column.
#[derive(Debug)]
pub(super) struct Column {
    nulls: i64,
    values: i64,
    /// The total size of all non-NULL values in bytes, excluding their datum flags.
    bytes: i64,
    distinct: DistinctSketch,
    counts: Option<CountSketch>,
    sample: Sample,
}

impl Column {
    pub(super) fn new(sampled: usize, hashes: usize, counts: Option<CountSketch>) -> Column {
        let distinct = DistinctSketch::new(hashes);
        let sample = Sample::new(sampled);
        Column { nulls: 0, values: 0, bytes: 0, distinct, counts, sample }
    }

    /// Adds one cell, given as an encoded datum.
    pub(super) fn insert(&mut self, value: &[u8], rng: &mut Rng) {
        // NULL is encoded as a bare flag, and is the only one-byte datum.
        if value.len() <= 1 {
            self.nulls += 1;
            return;
        }
        self.values += 1;
        self.bytes += value.len() as i64 - 1;
        self.distinct.insert(value);
        if let Some(counts) = &mut self.counts {
            counts.insert(value);
        }
        self.sample.offer(value, rng);
    }

    pub(super) fn memory(&self) -> usize {
        let counts = self.counts.as_ref().map_or(0, CountSketch::memory);
        size_of::<Column>() + self.distinct.memory() + counts + self.sample.memory()
    }

    pub(super) fn finish(self) -> tipb::SampleCollector {
        tipb::SampleCollector {
            samples: self.sample.finish(),
            null_count: Some(self.nulls),
            count: Some(self.values),
            fm_sketch: Some(self.distinct.finish()),
            cm_sketch: self.counts.map(|counts| counts.finish(Vec::new())),
            total_size: Some(self.bytes),
        }
    }
}

/// A reservoir sample, in which every offered value has the same probability of being chosen.
#[derive(Debug)]
struct Sample {
    capacity: usize,
    offered: u64,
    /// The sampled values with their sequence numbers. A value larger than [`SAMPLED_BYTES_MAX`] is
    /// stored as an empty placeholder.
    chosen: Vec<(u64, Vec<u8>)>,
    bytes: usize,
}

impl Sample {
    fn new(capacity: usize) -> Sample {
        Sample { capacity, offered: 0, chosen: Vec::new(), bytes: 0 }
    }

    fn offer(&mut self, value: &[u8], rng: &mut Rng) {
        self.offered += 1;
        let value = if value.len() <= SAMPLED_BYTES_MAX { value } else { &[] };
        if self.chosen.len() < self.capacity {
            self.bytes += value.len();
            self.chosen.push((self.offered, value.to_vec()));
            return;
        }
        let slot = usize::try_from(rng.u64(..self.offered)).unwrap_or(usize::MAX);
        if let Some((number, chosen)) = self.chosen.get_mut(slot) {
            self.bytes = self.bytes - chosen.len() + value.len();
            *number = self.offered;
            *chosen = value.to_vec();
        }
    }

    fn memory(&self) -> usize {
        self.bytes + self.chosen.capacity() * size_of::<(u64, Vec<u8>)>()
    }

    /// Returns the sampled values in scan order. TinySQL relies on this order to compute column
    /// correlation.
    fn finish(mut self) -> Vec<Bytes> {
        self.chosen.sort_unstable_by_key(|(number, _)| *number);
        let values = self.chosen.into_iter().map(|(_, value)| Bytes::from(value));
        values.filter(|value| !value.is_empty()).collect()
    }
}
