//! Incremental encoding of a `tipb::SelectResponse`.
//!
//! In the default encoding, a chunk of the response is a sequence of rows, and a row is a sequence
//! of datums. The [chunk encoding](chunk) is built from the same datums, one row at a time.

mod chunk;

use prost::Message;
use proto::tipb::{Chunk, EncodeType, IntermediateOutput, SelectResponse};
use types::Bytes;

use crate::Result;
use crate::batch::Batch;
use crate::codec::datum::Datum;
use crate::context::Context;
use crate::rows::Schema;
use crate::value::FieldType;

use chunk::ColumnEncoder;

/// Maximum number of rows per chunk. Clients accept chunks of any size.
const CHUNK_ROWS: usize = 1024;
/// A chunk is full once it reaches this many bytes, even if it has fewer than [`CHUNK_ROWS`] rows.
const CHUNK_BYTES: usize = 64 << 10;
/// Like [`CHUNK_BYTES`], for the chunk encoding. TiDB copies a chunk unless it has close to
/// [`CHUNK_ROWS`] rows, so this limit admits that many rows of 1 KiB.
const COLUMNS_BYTES: usize = 1 << 20;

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
    /// The rows of the current chunk as datums. With the chunk encoding, only the last row.
    rows: Vec<u8>,
    /// The columns of the current chunk, if the response has the chunk encoding.
    columns: Option<Vec<ColumnEncoder>>,
    /// The number of rows in the current chunk, and their size in bytes.
    row_count: usize,
    chunk_bytes: usize,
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
    /// Creates a builder for the default encoding.
    pub(crate) fn new(offsets: Vec<usize>, destination: Destination) -> ResponseBuilder {
        ResponseBuilder {
            offsets,
            destination,
            total_rows: 0,
            full: Vec::new(),
            rows: Vec::new(),
            columns: None,
            row_count: 0,
            chunk_bytes: 0,
            ends: Vec::new(),
        }
    }

    /// Switches to the chunk encoding if `type_of` knows the type with which the client reads each
    /// output column.
    pub(crate) fn try_chunk_encoding<'t>(
        &mut self,
        type_of: impl Fn(usize) -> Option<&'t FieldType>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        cx.grow(self.offsets.len() * size_of::<ColumnEncoder>())?;
        let column = |&offset: &usize| type_of(offset).cloned().map(ColumnEncoder::new);
        self.columns = self.offsets.iter().map(column).collect();
        if self.columns.is_some() {
            cx.keep_time_types();
        }
        Ok(())
    }

    /// Returns the encoding of the rows.
    pub(crate) fn encoding(&self) -> EncodeType {
        if self.columns.is_some() { EncodeType::TypeChunk } else { EncodeType::TypeDefault }
    }

    /// Appends the selected rows of a batch.
    pub(crate) fn add(&mut self, batch: &Batch, cx: &mut Context<'_>) -> Result<()> {
        self.total_rows += batch.len() as u64;
        if self.offsets.is_empty() {
            return Ok(());
        }

        for position in batch.positions().iter() {
            let row = batch.row(position);
            let ends = &mut self.ends;
            // A row's stored size is usually close to its output size, so reserving that much lets
            // a point query allocate only once.
            self.rows.reserve(row.len());
            batch.schema().write(row, &self.offsets, ends, &mut self.rows, cx)?;
            self.row_count += 1;

            // The chunk encoding is columnar, so it moves each row into the columns.
            let bytes_max = if let Some(columns) = &mut self.columns {
                self.chunk_bytes += transpose(&self.rows, columns, (batch.schema(), row), cx)?;
                self.rows.clear();
                COLUMNS_BYTES
            } else {
                self.chunk_bytes = self.rows.len();
                CHUNK_BYTES
            };

            if self.row_count == CHUNK_ROWS || self.chunk_bytes >= bytes_max {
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
        self.full.len() + self.chunk_bytes
    }

    /// Returns the encoded response with all rows, and with the other fields of `details`.
    pub(crate) fn finish(mut self, details: SelectResponse) -> Vec<u8> {
        let mut rest = SelectResponse { chunks: self.take_chunk(), ..details };
        if self.destination == Destination::Intermediate {
            let full = SelectResponse::decode(Bytes::from(std::mem::take(&mut self.full)));
            let mut chunks = full.expect("encoded chunks must decode").chunks;
            chunks.append(&mut rest.chunks);
            let encode_type = Some(self.encoding().into());
            rest.intermediate_outputs = vec![IntermediateOutput { encode_type, chunks }];
        }
        self.full.reserve_exact(rest.encoded_len());
        rest.encode(&mut self.full).expect("encoding into a Vec cannot fail");
        self.full
    }

    /// Returns the memory usage in bytes. The spare capacity of a large response is not counted,
    /// because its pages have never been touched.
    pub(crate) fn memory(&self) -> usize {
        let columns = self.columns.iter().flatten().map(ColumnEncoder::memory);
        self.full.len() + self.rows.capacity() + columns.sum::<usize>()
    }

    /// Takes the buffered rows as one chunk. Returns an empty list if there are no buffered rows.
    fn take_chunk(&mut self) -> Vec<Chunk> {
        if self.row_count == 0 {
            return Vec::new();
        }
        self.row_count = 0;
        self.chunk_bytes = 0;
        let mut data = std::mem::take(&mut self.rows);
        if let Some(columns) = &mut self.columns {
            data.reserve_exact(columns.iter().map(ColumnEncoder::encoded_len_max).sum());
            for column in columns.iter_mut() {
                column.drain_into(&mut data);
            }
        }
        vec![Chunk { rows_data: Some(Bytes::from(data)) }]
    }
}

/// Appends each of the `datums` of an output row to its column, and returns the number of bytes
/// added. An error names the key of the batch's `row`.
fn transpose(
    mut datums: &[u8],
    columns: &mut [ColumnEncoder],
    (schema, row): (&Schema, &[u8]),
    cx: &mut Context<'_>,
) -> Result<usize> {
    let mut total_bytes = 0;
    for column in columns {
        let pushed = Datum::read(&mut datums).and_then(|datum| column.push(&datum, cx.time_zone()));
        let bytes = pushed.map_err(|error| schema.corrupt_row(row, error))?;
        cx.grow(bytes)?;
        total_bytes += bytes;
    }
    Ok(total_bytes)
}
