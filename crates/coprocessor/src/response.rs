//! Incremental encoding of a `tipb::SelectResponse`.

use prost::Message;
use proto::tipb::{Chunk, EncodeType, IntermediateOutput, SelectResponse};
use types::Bytes;

use crate::Result;
use crate::batch::Batch;
use crate::context::Context;

/// Maximum number of rows per chunk. Clients accept chunks of any size.
const CHUNK_ROWS: usize = 1024;
/// A chunk is full once it reaches this many bytes, even if it has fewer than [`CHUNK_ROWS`] rows.
const CHUNK_BYTES: usize = 64 << 10;

/// Builds an encoded response from batches of rows.
///
/// Concatenated protobuf messages decode as one message with the fields of all of them. Each full
/// chunk can therefore be encoded immediately as its own message. This avoids holding two copies of
/// the response, which can be as large as a region.
#[derive(Debug)]
pub(crate) struct ResponseBuilder {
    /// The offsets of the output columns, in output order.
    offsets: Vec<usize>,
    destination: Destination,
    /// The number of rows added so far.
    total_rows: u64,
    /// Concatenated encoded messages, each holding one full chunk.
    full: Vec<u8>,
    /// The encoded rows of the current chunk.
    rows: Vec<u8>,
    row_count: usize,
    /// Scratch buffer for the end offsets of a row's datums.
    ends: Vec<usize>,
}

/// The part of a response that receives the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// The result of the plan.
    Result,
    /// The only intermediate output.
    Intermediate,
}

impl ResponseBuilder {
    pub(crate) fn new(offsets: Vec<usize>, destination: Destination) -> ResponseBuilder {
        let (full, rows, ends) = (Vec::new(), Vec::new(), Vec::new());
        ResponseBuilder { offsets, destination, total_rows: 0, full, rows, row_count: 0, ends }
    }

    /// Appends the selected rows of a batch.
    pub(crate) fn add(&mut self, batch: &Batch, cx: &mut Context<'_>) -> Result<()> {
        self.total_rows += batch.len() as u64;
        if self.offsets.is_empty() {
            return Ok(());
        }
        for position in batch.positions().iter() {
            let (row, ends) = (batch.row(position), &mut self.ends);
            // A row's stored size is usually close to its output size, so reserving that much lets
            // a point query allocate only once.
            self.rows.reserve(row.len());
            batch.schema().write(row, &self.offsets, ends, &mut self.rows, cx)?;
            self.row_count += 1;
            if self.row_count == CHUNK_ROWS || CHUNK_BYTES <= self.rows.len() {
                let chunk = SelectResponse { chunks: self.take_chunk(), ..Default::default() };
                chunk.encode(&mut self.full).expect("encoding into a Vec cannot fail");
                self.rows.reserve(CHUNK_BYTES);
            }
        }
        Ok(())
    }

    /// Returns the number of rows added so far.
    pub(crate) fn rows(&self) -> u64 {
        self.total_rows
    }

    /// Returns the size in bytes of the rows added so far.
    pub(crate) fn bytes(&self) -> usize {
        self.full.len() + self.rows.len()
    }

    /// Returns the encoded response with all rows, and with the other fields of `details`.
    pub(crate) fn finish(mut self, details: SelectResponse) -> Vec<u8> {
        let mut rest = SelectResponse { chunks: self.take_chunk(), ..details };
        if self.destination == Destination::Intermediate {
            let full = SelectResponse::decode(Bytes::from(std::mem::take(&mut self.full)));
            let mut chunks = full.expect("encoded chunks must decode").chunks;
            chunks.append(&mut rest.chunks);
            let encode_type = Some(EncodeType::TypeDefault.into());
            rest.intermediate_outputs = vec![IntermediateOutput { encode_type, chunks }];
        }
        self.full.reserve_exact(rest.encoded_len());
        rest.encode(&mut self.full).expect("encoding into a Vec cannot fail");
        self.full
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.full.capacity() + self.rows.capacity()
    }

    /// Takes the buffered rows as one chunk. Returns an empty list if there are no buffered rows.
    fn take_chunk(&mut self) -> Vec<Chunk> {
        if self.row_count == 0 {
            return Vec::new();
        }
        self.row_count = 0;
        vec![Chunk { rows_data: Some(Bytes::from(std::mem::take(&mut self.rows))) }]
    }
}
