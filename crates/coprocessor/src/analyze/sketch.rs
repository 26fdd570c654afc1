//! Sketches that summarise many values in bounded memory. The client merges the sketches of
//! different regions.

use proto::tipb;
use rustc_hash::FxHashSet;

use super::murmur;
use crate::codec::datum;

/// A Flajolet-Martin (FM) sketch, which estimates the number of distinct values. The sketch keeps a
/// hash only if `hash & mask` is zero. Whenever the set of hashes grows too large, the mask is
/// widened by one bit.
#[derive(Debug)]
pub(super) struct DistinctSketch {
    max_size: usize,
    mask: u64,
    hashes: FxHashSet<u64>,
    buffer: Vec<u8>,
}

impl DistinctSketch {
    /// Creates a sketch that keeps at most about `max_size` hashes.
    pub(super) fn new(max_size: usize) -> DistinctSketch {
        DistinctSketch { max_size, mask: 0, hashes: FxHashSet::default(), buffer: Vec::new() }
    }

    /// Adds an encoded datum. The datum is wrapped in a byte string datum before hashing, so that
    /// the hashes match TinySQL's.
    pub(super) fn insert(&mut self, value: &[u8]) {
        self.buffer.clear();
        datum::write_bytes(&mut self.buffer, value);
        let (hash, _) = murmur::hash(&self.buffer);
        if hash & self.mask != 0 {
            return;
        }
        self.hashes.insert(hash);
        if self.max_size < self.hashes.len() {
            self.mask = self.mask << 1 | 1;
            self.hashes.retain(|hash| hash & self.mask == 0);
        }
    }

    pub(super) fn memory(&self) -> usize {
        self.hashes.capacity() * size_of::<u64>() + self.buffer.capacity()
    }

    pub(super) fn finish(self) -> tipb::FmSketch {
        let mut hashset: Vec<u64> = self.hashes.into_iter().collect();
        hashset.sort_unstable();
        tipb::FmSketch { mask: Some(self.mask), hashset }
    }
}

/// A count-min sketch, which estimates the frequency of a value. In each row of the sketch, a value
/// hashes to one counter. Different values may share a counter.
#[derive(Debug)]
pub(super) struct CountSketch {
    width: usize,
    counters: Vec<u32>,
}

impl CountSketch {
    /// Creates a sketch with `depth` rows of `width` counters. Both dimensions must be non-zero.
    pub(super) fn new(depth: usize, width: usize) -> CountSketch {
        CountSketch { width, counters: vec![0; depth * width] }
    }

    pub(super) fn insert(&mut self, value: &[u8]) {
        let (mut slot, step) = murmur::hash(value);
        for row in self.counters.chunks_exact_mut(self.width) {
            let counter = &mut row[(slot % self.width as u64) as usize];
            *counter = counter.saturating_add(1);
            slot = slot.wrapping_add(step);
        }
    }

    pub(super) fn memory(&self) -> usize {
        self.counters.capacity() * size_of::<u32>()
    }

    pub(super) fn finish(self) -> tipb::CmSketch {
        let rows = self.counters.chunks_exact(self.width);
        let rows = rows.map(|row| tipb::CmSketchRow { counters: row.to_vec() }).collect();
        tipb::CmSketch { rows, top_n: Vec::new(), default_value: Some(0) }
    }
}
