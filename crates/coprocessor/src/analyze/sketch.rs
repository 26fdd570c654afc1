//! Sketches that summarise many values in bounded memory. The client merges the sketches of
//! different regions.

use proto::tipb;
use rustc_hash::FxHashSet;

use super::{murmur, request::Dimensions};
use crate::{Error, Result, codec::datum, context::Context};

/// A Flajolet-Martin (FM) sketch, which estimates the number of distinct values. The sketch keeps a
/// hash only if `hash & mask` is zero. Whenever the set of hashes grows too large, the mask is
/// widened by one bit.
#[derive(Clone, Debug)]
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

    /// Adds an encoded datum.
    pub(super) fn insert(&mut self, value: &[u8]) {
        let hash = self.hash(value);
        self.insert_hash(hash);
    }

    /// Returns the hash of an encoded datum. The datum is wrapped in a byte string datum before
    /// hashing, so that the hashes match TinySQL's.
    #[inline]
    pub(super) fn hash(&mut self, value: &[u8]) -> u64 {
        if let Some(header) = datum::short_bytes_header(value)
            && let Some((hash, _)) = murmur::hash_short(header, value)
        {
            return hash;
        }
        self.buffer.clear();
        datum::write_bytes(&mut self.buffer, value);
        murmur::hash(&self.buffer).0
    }

    pub(super) fn insert_hash(&mut self, hash: u64) {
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
    /// Allocates a sketch within the budget. Returns `None` if the request asks for no sketch.
    pub(super) fn allocate(size: Dimensions, cx: &mut Context<'_>) -> Result<Option<CountSketch>> {
        if size.is_empty() {
            return Ok(None);
        }
        let counters = size.depth.saturating_mul(size.width);
        let bytes = counters.saturating_mul(size_of::<u32>());
        if bytes >= isize::MAX as usize {
            return Err(Error::Invalid("count-min sketch size exceeds the address space".into()));
        }
        // Check the budget before allocating, since a small request can specify a huge sketch.
        cx.grow(bytes)?;
        Ok(Some(CountSketch { width: size.width, counters: vec![0; counters] }))
    }

    pub(super) fn insert(&mut self, value: &[u8]) {
        self.update(value, |counter| counter.saturating_add(1));
    }

    pub(super) fn depth(&self) -> usize {
        self.counters.len() / self.width
    }

    pub(super) fn memory(&self) -> usize {
        self.counters.capacity() * size_of::<u32>()
    }

    /// Returns the sketch. The values in `top_n` are listed with their exact counts, and removed
    /// from the counters.
    pub(super) fn finish(mut self, top_n: Vec<(Vec<u8>, u64)>) -> tipb::CmSketch {
        let extract = |(value, count): (Vec<u8>, u64)| {
            let counted = u32::try_from(count).unwrap_or(u32::MAX);
            self.update(&value, |counter| counter.saturating_sub(counted));
            tipb::CmSketchTopN { data: Some(value.into()), count: Some(count) }
        };
        let top_n = top_n.into_iter().map(extract).collect();
        let rows = self.counters.chunks_exact(self.width);
        let rows = rows.map(|row| tipb::CmSketchRow { counters: row.to_vec() }).collect();
        tipb::CmSketch { rows, top_n, default_value: Some(0) }
    }

    /// Applies `change` to the counter of `value` in each row.
    fn update(&mut self, value: &[u8], change: impl Fn(u32) -> u32) {
        let (mut slot, step) = murmur::hash(value);
        for row in self.counters.chunks_exact_mut(self.width) {
            let counter = &mut row[(slot % self.width as u64) as usize];
            *counter = change(*counter);
            slot = slot.wrapping_add(step);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_of_any_length_is_hashed_as_a_byte_string_datum() {
        let bytes = Vec::from_iter((0..=u8::MAX).rev());
        for len in 0..bytes.len() {
            let mut wrapped = Vec::new();
            datum::write_bytes(&mut wrapped, &bytes[..len]);
            assert_eq!(DistinctSketch::new(1).hash(&bytes[..len]), murmur::hash(&wrapped).0);
        }
    }
}
