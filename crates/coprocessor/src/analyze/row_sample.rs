//! A random sample of rows.
//!
//! TiDB samples up to 110,000 rows by default, so the sample dominates the memory of a request. The
//! rows are therefore kept in their protobuf encoding, in the buffer that becomes the response.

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

/// A sample in which every offered row has the same probability of being chosen.
pub(super) struct RowSample {
    method: Method,
    rng: Rng,
    /// The `samples` fields of a `tipb::RowSampleCollector`.
    encoded: Vec<u8>,
    /// One `tipb::RowSample`.
    row: Vec<u8>,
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
        RowSample { method, rng, encoded: Vec::new(), row: Vec::new() }
    }

    /// Offers a row, given as its encoded datums.
    pub(super) fn offer<'r>(&mut self, datums: impl Iterator<Item = &'r [u8]>) {
        match &mut self.method {
            Method::Bernoulli(rate) => {
                if self.rng.f64() < *rate {
                    encode_row(datums, &mut self.row);
                    append_sample(&self.row, &mut self.encoded);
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
        reservoir + self.encoded.capacity() + self.row.capacity()
    }

    /// Returns an encoded `tipb::AnalyzeColumnsResp` that holds `collector` and the sampled rows.
    pub(super) fn into_response(self, collector: &tipb::RowSampleCollector) -> Vec<u8> {
        let mut response = self.encoded;
        if let Method::Reservoir { rows, .. } = self.method {
            for (_, row) in rows {
                append_sample(&row, &mut response);
            }
        }
        let totals = collector.encode_to_vec();
        response.reserve_exact(HEADER_MAX + totals.len());
        response.extend_from_slice(&totals);
        let mut header = Vec::new();
        encode_header(ROW_COLLECTOR, response.len(), &mut header);
        response.splice(..0, header);
        response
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

/// Appends an encoded `tipb::RowSample` to an encoded `tipb::RowSampleCollector`.
fn append_sample(row: &[u8], collector: &mut Vec<u8>) {
    // Grow by an eighth. Doubling could leave half of the request's memory budget unused.
    if collector.capacity() - collector.len() < HEADER_MAX + row.len() {
        collector.reserve_exact(HEADER_MAX + row.len() + collector.len() / 8);
    }
    encode_header(SAMPLES, row.len(), collector);
    collector.extend_from_slice(row);
}

fn encode_header(tag: u32, len: usize, out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}
