//! A specialised protobuf encoder for requests, and the gRPC codec that sends them.
//!
//! A generated request struct takes 430 bytes (600 in a batch). Each struct is built, moved through
//! a dozen layers and traversed twice during encoding. That work would take a third of the load
//! generator's CPU time. This module instead writes a request directly to bytes. The context is the
//! same for all requests to a region, so the context is encoded in advance. Responses are decoded
//! by the generated code.
//!
//! Unlike the default codec, this codec starts with small buffers, which use the allocator's fast
//! path. All targets send their requests through this module, although the etcd target uses
//! generated messages.
//!
//! The tinykv client would not benefit from this encoder. The encoder relies on borrowed keys and
//! values that outlive the request, and on a route that is known in advance. The client must own
//! each request in order to split it or retry it elsewhere. The client also picks a new route for
//! each attempt, in code that is independent of protobuf. It would therefore still have to encode
//! the context every time.
//!
//! The tests check that the output is byte-for-byte identical to the generated encoder's output.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use proto::{Caller, Wire, kvrpcpb};
use tonic::{
    Status,
    client::Grpc,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    transport::Channel,
};

use crate::{error::OpError, generator::sql};

// Protobuf field numbers, from proto/tikv/{tikvpb,kvrpcpb,coprocessor}.proto.
const BATCH_REQUESTS: u32 = 1;
const BATCH_REQUEST_IDS: u32 = 2;
const COMMAND_GET: u32 = 1;
const COMMAND_RAW_GET: u32 = 13;
const COMMAND_RAW_PUT: u32 = 15;
const COMMAND_RAW_SCAN: u32 = 19;
const COMMAND_COPROCESSOR: u32 = 22;
const CONTEXT: u32 = 1;
const KEY: u32 = 2;
const VALUE: u32 = 3;
const VERSION: u32 = 3;
const SCAN_LIMIT: u32 = 3;
const SCAN_END_KEY: u32 = 7;
const QUERY_TYPE: u32 = 2;
const QUERY_PLAN: u32 = 3;
const QUERY_RANGE: u32 = 4;
const QUERY_VERSION: u32 = 7;
const RANGE_START: u32 = 1;
const RANGE_END: u32 = 2;

/// Returns the protobuf tag for a field number and wire type.
const fn tag(field: u32, kind: u32) -> u64 {
    (field << 3 | kind) as u64
}

const VARINT: u32 = 0;
const LENGTH: u32 = 2;

/// A request to a store, without its context.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request<'a> {
    /// Reads a raw key.
    RawGet { key: &'a [u8] },
    /// Writes a raw key.
    RawPut { key: &'a [u8], value: &'a [u8] },
    /// Scans up to `limit` raw pairs in `start..end`.
    RawScan { start: &'a [u8], end: &'a [u8], limit: u32 },
    /// Reads a transactional key at timestamp `version`.
    Get { key: &'a [u8], version: u64 },
    /// Runs a coprocessor plan over the single key `key` at timestamp `version`.
    Query { plan: &'a [u8], key: &'a [u8], version: u64 },
}

/// A value that can be sent as one gRPC message.
pub(super) trait Outgoing: Send + Sync + 'static {
    /// Appends the encoded message to `out`.
    fn write(&self, out: &mut EncodeBuf<'_>);
}

impl<M: Message + 'static> Outgoing for M {
    fn write(&self, out: &mut EncodeBuf<'_>) {
        self.encode(out).expect("encode buffer should grow as needed");
    }
}

/// Encodes a unary request as a gRPC frame. `context` must come from [`context_field`].
pub(super) fn frame(context: &[u8], request: Request<'_>) -> Bytes {
    let mut frame = proto::prefixed(context.len() + fields_len(request));
    frame.put_slice(context);
    put_fields(request, &mut frame);
    frame.into()
}

/// An incrementally encoded `BatchCommandsRequest`.
#[derive(Debug, Default)]
pub(super) struct BatchMessage {
    requests: Vec<u8>,
    ids: Vec<u64>,
}

impl BatchMessage {
    /// Creates an empty message with capacity for the given number of requests.
    pub(super) fn with_capacity(requests: usize) -> BatchMessage {
        /// The approximate size of a get with its context. The buffer grows as needed for puts.
        const TYPICAL_BYTES: usize = 128;
        let bytes = requests * TYPICAL_BYTES;
        let ids = requests;
        BatchMessage { requests: Vec::with_capacity(bytes), ids: Vec::with_capacity(ids) }
    }

    /// Appends a request. `context` must come from [`context_field`].
    pub(super) fn push(&mut self, id: u64, context: &[u8], request: Request<'_>) {
        let command = match request {
            Request::RawGet { .. } => COMMAND_RAW_GET,
            Request::RawPut { .. } => COMMAND_RAW_PUT,
            Request::RawScan { .. } => COMMAND_RAW_SCAN,
            Request::Get { .. } => COMMAND_GET,
            Request::Query { .. } => COMMAND_COPROCESSOR,
        };
        let command = tag(command, LENGTH);
        let length = (context.len() + fields_len(request)) as u64;
        let out = &mut self.requests;
        put_varint(tag(BATCH_REQUESTS, LENGTH), out);
        put_varint((varint_len(command) + varint_len(length)) as u64 + length, out);
        put_varint(command, out);
        put_varint(length, out);
        out.put_slice(context);
        put_fields(request, out);
        self.ids.push(id);
    }

    /// Returns the IDs of the requests in the message.
    pub(super) fn ids(&self) -> &[u64] {
        &self.ids
    }

    fn put(&self, out: &mut impl BufMut) {
        out.put_slice(&self.requests);
        let ids: usize = self.ids.iter().map(|id| varint_len(*id)).sum();
        put_varint(tag(BATCH_REQUEST_IDS, LENGTH), out);
        put_varint(ids as u64, out);
        for id in &self.ids {
            put_varint(*id, out);
        }
    }
}

impl Outgoing for BatchMessage {
    fn write(&self, out: &mut EncodeBuf<'_>) {
        self.put(out);
    }
}

/// Returns the encoded length of a request's fields, excluding the context.
fn fields_len(request: Request<'_>) -> usize {
    let number_len = |field, value| varint_len(tag(field, VARINT)) + varint_len(value);
    match request {
        Request::RawGet { key } => bytes_len(KEY, key),
        Request::RawPut { key, value } => bytes_len(KEY, key) + bytes_len(VALUE, value),
        Request::RawScan { start, end, limit } => {
            let limit = number_len(SCAN_LIMIT, u64::from(limit));
            bytes_len(KEY, start) + limit + bytes_len(SCAN_END_KEY, end)
        }
        Request::Get { key, version } => bytes_len(KEY, key) + number_len(VERSION, version),
        Request::Query { plan, key, version } => {
            let range = point_range_len(key);
            let range = varint_len(tag(QUERY_RANGE, LENGTH)) + varint_len(range as u64) + range;
            number_len(QUERY_TYPE, sql::REQ_TYPE_DAG as u64)
                + bytes_len(QUERY_PLAN, plan)
                + range
                + number_len(QUERY_VERSION, version)
        }
    }
}

/// Appends a request's fields, excluding the context.
fn put_fields(request: Request<'_>, out: &mut impl BufMut) {
    match request {
        Request::RawGet { key } => put_bytes(KEY, key, out),
        Request::RawPut { key, value } => {
            put_bytes(KEY, key, out);
            put_bytes(VALUE, value, out);
        }
        Request::RawScan { start, end, limit } => {
            put_bytes(KEY, start, out);
            put_varint(tag(SCAN_LIMIT, VARINT), out);
            put_varint(u64::from(limit), out);
            put_bytes(SCAN_END_KEY, end, out);
        }
        Request::Get { key, version } => {
            put_bytes(KEY, key, out);
            put_varint(tag(VERSION, VARINT), out);
            put_varint(version, out);
        }
        Request::Query { plan, key, version } => {
            put_varint(tag(QUERY_TYPE, VARINT), out);
            put_varint(sql::REQ_TYPE_DAG as u64, out);
            put_bytes(QUERY_PLAN, plan, out);

            put_varint(tag(QUERY_RANGE, LENGTH), out);
            put_varint(point_range_len(key) as u64, out);
            put_bytes(RANGE_START, key, out);
            // The exclusive end key is the key's immediate successor: the key followed by a zero
            // byte.
            put_varint(tag(RANGE_END, LENGTH), out);
            put_varint(key.len() as u64 + 1, out);
            out.put_slice(key);
            out.put_u8(0);

            put_varint(tag(QUERY_VERSION, VARINT), out);
            put_varint(version, out);
        }
    }
}

/// Returns the encoded length of a key range that contains only `key`.
fn point_range_len(key: &[u8]) -> usize {
    let end = key.len() + 1;
    bytes_len(RANGE_START, key) + varint_len(tag(RANGE_END, LENGTH)) + varint_len(end as u64) + end
}

/// Encodes `context` as the context field of a request.
pub(super) fn context_field(context: &kvrpcpb::Context) -> Bytes {
    let mut field = Vec::new();
    put_bytes(CONTEXT, &context.encode_to_vec(), &mut field);
    field.into()
}

fn put_varint(mut value: u64, out: &mut impl BufMut) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

fn varint_len(value: u64) -> usize {
    // Each byte holds seven bits, and zero takes one byte.
    ((63 - (value | 1).leading_zeros()) / 7 + 1) as usize
}

fn put_bytes(field: u32, bytes: &[u8], out: &mut impl BufMut) {
    put_varint(tag(field, LENGTH), out);
    put_varint(bytes.len() as u64, out);
    out.put_slice(bytes);
}

fn bytes_len(field: u32, bytes: &[u8]) -> usize {
    varint_len(tag(field, LENGTH)) + varint_len(bytes.len() as u64) + bytes.len()
}

/// The client that all targets use for unary calls. It sends pre-encoded frames.
pub(super) type UnaryClient = Caller<Channel>;

/// Makes a unary call. `path` is `/package.Service/Method`, and `frame` must come from [`frame`] or
/// [`proto::frame`].
pub(super) async fn unary<D: Wire>(
    client: &mut UnaryClient,
    path: &'static str,
    frame: Bytes,
) -> Result<D, OpError> {
    let response = client.call(path, frame).await?;
    Ok(D::parse(response)?)
}

/// Waits until the connection is ready to open a stream.
pub(super) async fn ready(client: &mut Grpc<Channel>) -> Result<(), Status> {
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))
}

/// A codec that encodes messages of type `E` and decodes generated messages of type `D`.
#[derive(Debug)]
pub(super) struct WireCodec<E, D>(PhantomData<fn(E) -> D>);

impl<E, D> Default for WireCodec<E, D> {
    fn default() -> WireCodec<E, D> {
        WireCodec(PhantomData)
    }
}

/// Returns the buffer settings. Buffers start small, because most messages are small, and grow on
/// demand.
fn buffer_settings() -> BufferSettings {
    const BUFFER_BYTES: usize = 512;
    const YIELD_BYTES: usize = 32 << 10;
    BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
}

impl<E: Outgoing, D: Wire> Codec for WireCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = WireCodec<E, D>;
    type Decoder = WireCodec<E, D>;

    fn encoder(&mut self) -> WireCodec<E, D> {
        WireCodec::default()
    }

    fn decoder(&mut self) -> WireCodec<E, D> {
        WireCodec::default()
    }
}

impl<E: Outgoing, D> Encoder for WireCodec<E, D> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, item: E, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.write(out);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

impl<E, D: Wire> Decoder for WireCodec<E, D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        D::parse(buf.copy_to_bytes(buf.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

#[cfg(test)]
mod tests {
    use proto::{
        coprocessor, metapb,
        tikvpb::{
            BatchCommandsRequest,
            batch_commands_request::{self, request::Cmd},
        },
    };

    use super::*;

    fn context() -> kvrpcpb::Context {
        kvrpcpb::Context {
            region_id: 300,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 200 }),
            peer: Some(metapb::Peer { id: 7, store_id: 1, ..Default::default() }),
            api_version: kvrpcpb::ApiVersion::V2.into(),
            ..Default::default()
        }
    }

    #[test]
    fn encoding_matches_generated_encoder() {
        let key = Bytes::from_static(b"key of forty bytes, or nearly so, indeed");
        let value = Bytes::from(vec![7; 256]);
        let end = Bytes::from_static(b"z");
        let requests = [
            Request::RawGet { key: &key },
            Request::RawPut { key: &key, value: &value },
            Request::RawScan { start: &key, end: &end, limit: 300 },
            Request::Get { key: &key, version: 440_000_000_000_000_001 },
            Request::Query { plan: &value, key: &key, version: 440_000_000_000_000_001 },
        ];
        let ids = [0, 127, 5 << 32 | 128, 4, 5];

        let field = context_field(&context());
        let mut message = BatchMessage::with_capacity(1);
        for (id, request) in ids.into_iter().zip(requests) {
            message.push(id, &field, request);
        }
        assert_eq!(message.ids(), ids);
        let mut encoded = Vec::new();
        message.put(&mut encoded);

        let context = Some(context());
        let get = kvrpcpb::RawGetRequest {
            context: context.clone(),
            key: key.clone(),
            cf: String::new(),
        };
        let put = kvrpcpb::RawPutRequest {
            context: context.clone(),
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        let scan = kvrpcpb::RawScanRequest {
            context: context.clone(),
            start_key: key.clone(),
            end_key: end.clone(),
            limit: 300,
            ..Default::default()
        };
        let read = kvrpcpb::GetRequest {
            context: context.clone(),
            key: key.clone(),
            version: 440_000_000_000_000_001,
            ..Default::default()
        };
        let range = coprocessor::KeyRange { start: key.clone(), end: types::key::successor(&key) };
        let query = coprocessor::Request {
            context,
            tp: 103,
            data: value.clone(),
            ranges: vec![range],
            start_ts: 440_000_000_000_000_001,
            ..Default::default()
        };
        let single = |request| frame(&field, request).split_off(5);
        assert_eq!(single(requests[0]), get.encode_to_vec());
        assert_eq!(single(requests[1]), put.encode_to_vec());
        assert_eq!(single(requests[2]), scan.encode_to_vec());
        assert_eq!(single(requests[3]), read.encode_to_vec());
        assert_eq!(single(requests[4]), query.encode_to_vec());

        let commands = [
            Cmd::RawGet(get),
            Cmd::RawPut(put),
            Cmd::RawScan(scan),
            Cmd::Get(read),
            Cmd::Coprocessor(query),
        ];
        let request = |cmd| batch_commands_request::Request { cmd: Some(cmd) };
        let expected = BatchCommandsRequest {
            requests: commands.into_iter().map(request).collect(),
            request_ids: ids.to_vec(),
            client_send_time_ns: 0,
        };
        assert_eq!(BatchCommandsRequest::decode(&encoded[..]).unwrap(), expected);
        assert_eq!(encoded, expected.encode_to_vec());
    }

    #[test]
    fn varint_len_matches_encoded_length() {
        for bits in 0..64 {
            for value in [1_u64 << bits, (1_u64 << bits) - 1] {
                let mut out = Vec::new();
                put_varint(value, &mut out);
                assert_eq!(varint_len(value), out.len(), "{value}");
            }
        }
        assert_eq!(varint_len(u64::MAX), 10);
    }
}
