//! Message encoding and gRPC framing. The encoding code for all request and response types is
//! compiled once, in this crate, instead of in every dependent crate.

use std::{collections::VecDeque, mem::take};

use bytes::Bytes;
use prost::Message as _;
use tonic::{Status, codec::EncodeBuf};

use crate::{
    count,
    kvrpcpb::{KvPair, LockInfo},
    mvccpb::{Event, KeyValue},
};

/// A request or response message of a gRPC method.
pub trait Wire: Send + Sync + Sized + 'static {
    /// Encodes the message as a gRPC frame: the length prefix followed by the message.
    fn frame(&self) -> Bytes;

    /// Encodes a response frame as a first chunk and, for large responses, an iterator over the
    /// remaining chunks. A large bytes field is sent without copying. A large repeated field is
    /// encoded lazily as it is sent.
    fn into_chunks(self) -> (Bytes, Rest) {
        (self.frame(), None)
    }

    /// Decodes a message without its length prefix. Keys and values are slices of `message`.
    ///
    /// # Errors
    /// Returns INTERNAL if the bytes are not a valid message of this type.
    fn parse(message: Bytes) -> Result<Self, Status>;

    /// Like [`parse`](Wire::parse), but for untrusted input.
    ///
    /// # Errors
    /// Also returns OUT_OF_RANGE if the message has too many fields to decode in bounded memory.
    fn parse_request(message: Bytes) -> Result<Self, Status> {
        count::check(&message)?;
        Self::parse(message)
    }
}

/// The remaining chunks of a frame after the first chunk, or `None` if there are no more.
pub type Rest = Option<Box<dyn Iterator<Item = Bytes> + Send>>;

/// A message that can be sent on a stream.
pub trait Streamed: Send + Sync + 'static {
    /// Appends the encoded message without a length prefix.
    fn write(&self, buffer: &mut EncodeBuf<'_>);
}

/// The size of the gRPC message prefix: a compression flag and a 4-byte length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Fields smaller than this are copied, which is cheaper than sending a separate chunk.
pub(crate) const CHUNK_BYTES_MIN: usize = 64 << 10;

/// Implements [`Wire`] for a message. Pass `field = number` for a bytes field that can be large, or
/// `field: number` for a repeated field that can be large.
macro_rules! message {
    ($message:ty $(, $field:ident $(= $number:literal)? $(: $repeated:literal)?)?) => {
        impl crate::Wire for $message {
            $(crate::wire::into_chunks!($field $(= $number)? $(: $repeated)?);)?

            fn frame(&self) -> bytes::Bytes {
                crate::wire::frame(self)
            }

            fn parse(message: bytes::Bytes) -> Result<Self, tonic::Status> {
                prost::Message::decode(message).map_err(crate::wire::malformed)
            }
        }
    };
}

/// Implements [`Wire::into_chunks`] for a message with a large field.
macro_rules! into_chunks {
    ($field:ident = $number:literal) => {
        fn into_chunks(mut self) -> (bytes::Bytes, crate::wire::Rest) {
            if self.$field.len() < crate::wire::CHUNK_BYTES_MIN {
                return (self.frame(), None);
            }
            let large = std::mem::take(&mut self.$field);
            let before = crate::wire::frame_before(&self, $number, large.len());
            (before, Some(Box::new(std::iter::once(large))))
        }
    };
    ($field:ident: $number:literal) => {
        fn into_chunks(mut self) -> (bytes::Bytes, crate::wire::Rest) {
            let length = prost::Message::encoded_len(&self);
            if length < crate::wire::chunk_bytes(&self.$field) {
                return (self.frame(), None);
            }
            let items = std::mem::take(&mut self.$field);
            (crate::wire::frame_part(&self, length), Some(crate::wire::parts($number, items)))
        }
    };
}

macro_rules! streamed {
    ($message:ty) => {
        impl crate::Streamed for $message {
            fn write(&self, buffer: &mut tonic::codec::EncodeBuf<'_>) {
                // Reserve the full length up front, because each reallocation would copy the
                // buffer.
                buffer.reserve(prost::Message::encoded_len(self));
                prost::Message::encode_raw(self, buffer);
            }
        }
    };
}

pub(crate) use {into_chunks, message, streamed};

/// Returns the status for a message that cannot be decoded.
#[cold]
pub(crate) fn malformed(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// Encodes any protobuf message as a gRPC frame, like [`Wire::frame`].
pub fn frame(message: &impl prost::Message) -> Bytes {
    let mut frame = prefixed(message.encoded_len());
    message.encode_raw(&mut frame);
    frame.into()
}

/// Encodes the start of a frame that holds `message` plus one extra field with `length` bytes of
/// content. The result ends with the extra field's tag and length, and the caller sends the content
/// separately. Protobuf allows any field order, so the extra field can go last. The field `number`
/// must be below 16.
pub(crate) fn frame_before(message: &impl prost::Message, number: u8, length: usize) -> Bytes {
    let before = len_before(message, length);
    let mut frame = prefixed_with_capacity(before + length, before);
    message.encode_raw(&mut frame);
    write_field_header(&mut frame, number, length);
    frame.into()
}

/// Returns the encoded length of `message` plus the header (tag and length) of an extra field with
/// `length` bytes of content.
fn len_before(message: &impl prost::Message, length: usize) -> usize {
    message.encoded_len() + 1 + prost::length_delimiter_len(length)
}

/// Writes the tag and length of a length-delimited field.
fn write_field_header(buffer: &mut Vec<u8>, number: u8, length: usize) {
    const LENGTH_DELIMITED: u8 = 2;
    buffer.push((number << 3) | LENGTH_DELIMITED);
    prost::encode_length_delimiter(length, buffer).expect("writing to a Vec cannot fail");
}

/// Encodes the start of a frame for a message of `length` bytes: the prefix, followed by the fields
/// in `part`.
pub(crate) fn frame_part(part: &impl prost::Message, length: usize) -> Bytes {
    let mut frame = prefixed_with_capacity(length, part.encoded_len());
    part.encode_raw(&mut frame);
    frame.into()
}

/// An element of a repeated field, or a part of one.
pub(crate) trait Item: prost::Message + Sized + 'static {
    /// The size of a chunk. Values of at least this size are not copied.
    const CHUNK_BYTES: usize = CHUNK_BYTES_MIN;

    /// Appends the element's fields in any order.
    fn write(self, chunks: &mut Chunks) {
        self.encode_raw(&mut chunks.open);
    }
}

impl Item for LockInfo {}

impl Item for KvPair {
    fn write(mut self, chunks: &mut Chunks) {
        let value = take(&mut self.value);
        self.encode_raw(&mut chunks.open);
        chunks.value(3, value);
    }
}

impl Item for KeyValue {
    fn write(mut self, chunks: &mut Chunks) {
        let value = take(&mut self.value);
        self.encode_raw(&mut chunks.open);
        chunks.value(5, value);
    }
}

impl Item for Event {
    // Thousands of slow watchers may hold a few chunks each.
    const CHUNK_BYTES: usize = 8 << 10;

    fn write(mut self, chunks: &mut Chunks) {
        let pairs = [(2, self.kv.take()), (3, self.prev_kv.take())];
        self.encode_raw(&mut chunks.open);
        for (number, pair) in pairs {
            if let Some(pair) = pair {
                chunks.item(number, pair);
            }
        }
    }
}

/// The encoded bytes of a message that have not been yielded yet.
pub(crate) struct Chunks {
    chunk_bytes: usize,
    full: VecDeque<Bytes>,
    open: Vec<u8>,
}

impl Chunks {
    fn item(&mut self, number: u8, item: impl Item) {
        write_field_header(&mut self.open, number, item.encoded_len());
        item.write(self);
    }

    fn value(&mut self, number: u8, value: Bytes) {
        // The length of the enclosing message does not count an empty field.
        if value.is_empty() {
            return;
        }
        write_field_header(&mut self.open, number, value.len());
        if value.len() < self.chunk_bytes {
            self.open.extend_from_slice(&value);
        } else {
            self.full.extend([take(&mut self.open).into(), value]);
        }
    }
}

/// Returns the chunk size for a repeated field.
pub(crate) fn chunk_bytes<T: Item>(_: &[T]) -> usize {
    T::CHUNK_BYTES
}

/// Lazily encodes the elements of the repeated field `number`, a few per chunk. Large values are
/// yielded as separate chunks without copying.
pub(crate) fn parts<T: Item>(number: u8, items: Vec<T>) -> Box<dyn Iterator<Item = Bytes> + Send> {
    let mut items = items.into_iter();
    let mut chunks =
        Chunks { chunk_bytes: T::CHUNK_BYTES, full: VecDeque::new(), open: Vec::new() };

    Box::new(std::iter::from_fn(move || {
        while chunks.full.is_empty()
            && chunks.open.len() < T::CHUNK_BYTES
            && let Some(item) = items.next()
        {
            // Allocate once, unless the chunk is only the header of a large value.
            if chunks.open.is_empty() && item.encoded_len() < T::CHUNK_BYTES {
                chunks.open.reserve(T::CHUNK_BYTES + item.encoded_len());
            }
            chunks.item(number, item);
        }
        let chunk = chunks.full.pop_front().unwrap_or_else(|| take(&mut chunks.open).into());
        (!chunk.is_empty()).then_some(chunk)
    }))
}

/// Returns a buffer with the gRPC prefix for a message of `length` bytes, and enough capacity to
/// append the message.
pub(crate) fn prefixed(length: usize) -> Vec<u8> {
    prefixed_with_capacity(length, length)
}

/// Like [`prefixed`], but reserves only `capacity` bytes for the message.
fn prefixed_with_capacity(length: usize, capacity: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(PREFIX_BYTES + capacity);
    frame.push(0);
    // Saturating is safe, because the receiver's size limit rejects a message of 4 GiB anyway.
    frame.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    frame
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{coprocessor::Response, etcdserverpb::WatchResponse, kvrpcpb};

    #[test]
    fn chunked_response_round_trips_without_copying() {
        for len in [0, 1, CHUNK_BYTES_MIN - 1, CHUNK_BYTES_MIN, 3 * CHUNK_BYTES_MIN] {
            let response = Response {
                data: vec![7; len].into(),
                other_error: "text".to_owned(),
                cache_last_version: 9,
                ..Response::default()
            };
            let data = response.data.clone();
            let (first, mut rest) = response.clone().into_chunks();
            let second = rest.as_mut().and_then(Iterator::next).unwrap_or_default();
            let is_large = len >= CHUNK_BYTES_MIN;
            assert_eq!(second.len(), if is_large { len } else { 0 });
            assert!(!is_large || second.as_ptr() == data.as_ptr());
            let message = [&first[..], &second].concat();
            assert_eq!(message[..PREFIX_BYTES], response.frame()[..PREFIX_BYTES]);
            assert_eq!(Response::parse(message[PREFIX_BYTES..].to_vec().into()).unwrap(), response);
        }
    }

    #[test]
    fn watch_response_shares_its_large_values() {
        for len in [0, 100, 30_000] {
            let value: Bytes = vec![7; len].into();
            let kv = Some(KeyValue { value: value.clone(), lease: 9, ..Default::default() });
            let events = vec![Event { r#type: 1, kv: kv.clone(), prev_kv: kv }; 1000];
            let response = WatchResponse { watch_id: 3, events, ..Default::default() };

            let (first, rest) = response.clone().into_chunks();
            let mut message = first[PREFIX_BYTES..].to_vec();
            for chunk in rest.unwrap() {
                assert!(chunk.as_ptr() == value.as_ptr() || chunk.len() < 2 * Event::CHUNK_BYTES);
                message.extend_from_slice(&chunk);
            }
            assert_eq!(message.len(), response.encoded_len());
            assert!(WatchResponse::parse(message.into()).unwrap() == response);
        }
    }

    #[test]
    fn repeated_field_is_encoded_lazily_and_round_trips() {
        for (count, len) in [(0, 0), (1, 10), (1, CHUNK_BYTES_MIN), (40, 100_000), (5_000, 100)] {
            let value: Bytes = vec![7; len].into();
            let pair = |key: u32| kvrpcpb::KvPair {
                key: key.to_be_bytes().to_vec().into(),
                value: value.clone(),
                ..Default::default()
            };
            let response = kvrpcpb::RawScanResponse {
                region_error: Some(Box::default()),
                kvs: (0..count).map(pair).collect(),
            };

            let (first, rest) = response.clone().into_chunks();
            assert_eq!(rest.is_some(), count as usize * len >= CHUNK_BYTES_MIN);
            let mut message = first.to_vec();
            let full_frame = response.frame();
            for chunk in rest.into_iter().flatten() {
                let is_value = chunk.as_ptr() == value.as_ptr();
                assert!(is_value || chunk.len() <= 2 * CHUNK_BYTES_MIN);
                message.extend_from_slice(&chunk);
            }

            assert_eq!(message[..PREFIX_BYTES], full_frame[..PREFIX_BYTES]);
            let read = kvrpcpb::RawScanResponse::parse(message[PREFIX_BYTES..].to_vec().into());
            assert!(
                read.unwrap() == response && message.len() == full_frame.len(),
                "{count} values of {len} bytes"
            );
        }
    }
}
