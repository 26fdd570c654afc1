//! A random sample of rows.
//!
//! TiDB samples up to 110,000 rows by default, so the sample dominates the memory of a request. The
//! rows are therefore kept in their protobuf encoding, in chunks that are freed as the response is built.

use std::{cmp::Reverse, collections::BinaryHeap};

use fastrand::Rng;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, int64},
};
use proto::tipb;

/// The field numbers of `AnalyzeColumnsResp.row_collector`, `RowSampleCollector.samples`,
/// `RowSample.row` and `RowSample.weight`.
const ROW_COLLECTOR: u32 = 3;
const SAMPLES: u32 = 1;
const ROW: u32 = 1;
const WEIGHT: u32 = 2;
/// The maximum size of the key and length of one of these fields.
const HEADER_MAX: usize = 11;

/// The size of a chunk of samples. One growing buffer would either be copied many times, or leave much
/// of the request's memory budget unused.
const CHUNK_BYTES: usize = 64 << 10;

/// A sample in which every offered row has the same probability of being chosen.
pub(super) struct RowSample {
    method: Method,
    rng: Rng,
    encoded: Samples,
    /// One `tipb::RowSample`.
    row: Vec<u8>,
}

/// The `samples` fields of a `tipb::RowSampleCollector`.
#[derive(Default)]
struct Samples {
    chunks: Vec<Vec<u8>>,
    /// The total capacity of the chunks.
    capacity: usize,
}

enum Method {
    /// Chooses each row independently, with the given probability.
    Bernoulli(f64),
    /// Gives each row a random weight, and keeps the heaviest rows. TiDB merges the reservoirs of
    /// several regions by the same rule.
    Reservoir { capacity: usize, rows: BinaryHeap<(Reverse<i64>, Box<[u8]>)>, bytes: usize },
}

impl RowSample {
    /// Creates a sample of `size` rows. If `size` is zero, samples the fraction `rate` instead.
    pub(super) fn new(size: usize, rate: f64, rng: Rng) -> RowSample {
        let method = match size {
            0 => Method::Bernoulli(rate),
            capacity => Method::Reservoir { capacity, rows: BinaryHeap::new(), bytes: 0 },
        };
        RowSample { method, rng, encoded: Samples::default(), row: Vec::new() }
    }

    /// Offers a row, given as its encoded datums.
    pub(super) fn offer<'r>(&mut self, datums: impl Iterator<Item = &'r [u8]>) {
        match &mut self.method {
            Method::Bernoulli(rate) => {
                if self.rng.f64() < *rate {
                    encode_row(datums, &mut self.row);
                    self.encoded.push(&self.row);
                }
            }
            Method::Reservoir { capacity, rows, bytes } => {
                // The reservoir keeps the rows with the highest random weights.
                let weight = self.rng.i64(0..);
                if rows.len() == *capacity {
                    if rows.peek().is_some_and(|(Reverse(lightest), _)| weight <= *lightest) {
                        return;
                    }
                    *bytes -= rows.pop().map_or(0, |(_, evicted)| evicted.len());
                }

                encode_row(datums, &mut self.row);
                int64::encode(WEIGHT, &weight, &mut self.row);
                *bytes += self.row.len();
                rows.push((Reverse(weight), self.row[..].into()));
            }
        }
    }

    pub(super) fn memory(&self) -> usize {
        let reservoir = match &self.method {
            Method::Bernoulli(_) => 0,
            // The rows count twice, because `into_response` copies them.
            Method::Reservoir { rows, bytes, .. } => {
                2 * bytes + rows.capacity() * size_of::<(i64, Box<[u8]>)>()
            }
        };
        reservoir + self.encoded.capacity + self.row.capacity()
    }

    /// Returns an encoded `tipb::AnalyzeColumnsResp` that holds `collector` and the sampled rows.
    pub(super) fn into_response(mut self, collector: &tipb::RowSampleCollector) -> Vec<u8> {
        if let Method::Reservoir { rows, .. } = self.method {
            for (_, row) in rows {
                self.encoded.push(&row);
            }
        }
        let mut chunks = self.encoded.chunks;
        chunks.push(collector.encode_to_vec());

        let len = chunks.iter().map(Vec::len).sum();
        let mut response = Vec::with_capacity(HEADER_MAX + len);
        encode_header(ROW_COLLECTOR, len, &mut response);
        for chunk in chunks {
            response.extend_from_slice(&chunk);
        }
        response
    }
}

impl Samples {
    /// Appends an encoded `tipb::RowSample`.
    fn push(&mut self, row: &[u8]) {
        let len = HEADER_MAX + row.len();
        if self.chunks.last().is_none_or(|chunk| chunk.capacity() - chunk.len() < len) {
            // Chunks double in size up to the limit, and hold a whole number of such rows.
            let capacity = self.capacity.clamp(1, CHUNK_BYTES).next_multiple_of(len);
            self.chunks.push(Vec::with_capacity(capacity));
            self.capacity += capacity;
        }

        let chunk = self.chunks.last_mut().expect("a chunk should have been added");
        encode_header(SAMPLES, row.len(), chunk);
        chunk.extend_from_slice(row);
    }
}

/// Replaces the contents of `row` with a `tipb::RowSample` that has no weight.
fn encode_row<'r>(datums: impl Iterator<Item = &'r [u8]>, row: &mut Vec<u8>) {
    row.clear();
    for datum in datums {
        encode_header(ROW, datum.len(), row);
        row.extend_from_slice(datum);
    }
}

fn encode_header(tag: u32, len: usize, out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}
