//! Messages as bytes. The encoding of every message that a method takes or returns is compiled here, once, instead of in
//! every crate that sends or receives it.

use bytes::Bytes;
use tonic::{Status, codec::EncodeBuf};

use crate::{
    count,
    kvrpcpb::{KvPair, LockInfo},
};

/// A message that a method takes or returns.
pub trait Wire: Send + Sync + Sized + 'static {
    /// The message as the frame of a unary call: the length prefix of gRPC, then the message.
    fn frame(&self) -> Bytes;

    /// The frame of an answer: its beginning, and what follows it. A field that may be as large as a region is sent from where it
    /// lies, and of many pairs those are written out that are about to leave. Mostly nothing follows.
    fn into_pieces(self) -> (Bytes, Rest) {
        (self.frame(), None)
    }

    /// Reads a message without its prefix. Keys and values are slices of `message`.
    ///
    /// # Errors
    /// INTERNAL: these bytes are no such message.
    fn parse(message: Bytes) -> Result<Self, Status>;

    /// [`parse`](Wire::parse) for a message of somebody who need not mean well.
    ///
    /// # Errors
    /// Also OUT_OF_RANGE: it would take much more memory than it has bytes.
    fn parse_request(message: Bytes) -> Result<Self, Status> {
        count::check(&message)?;
        Self::parse(message)
    }
}

/// The pieces of a frame after the first one.
pub type Rest = Option<Box<dyn Iterator<Item = Bytes> + Send>>;

/// A message of a stream.
pub trait Streamed: Wire {
    /// Appends the message without a prefix.
    fn write(&self, buffer: &mut EncodeBuf<'_>);
}

/// The prefix of a message: whether it is compressed, and its length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// A field of fewer bytes is copied: that costs less than a second piece.
pub(crate) const PIECE_BYTES_MIN: usize = 64 << 10;

/// Implements [`Wire`]; for a message with a field that may be large: `field = number`; for one with a repeated field that may be:
/// `field: number`.
macro_rules! message {
    ($message:ty $(, $field:ident $(= $number:literal)? $(: $repeated:literal)?)?) => {
        impl crate::Wire for $message {
            $(crate::wire::into_pieces!($field $(= $number)? $(: $repeated)?);)?

            fn frame(&self) -> bytes::Bytes {
                crate::wire::frame(self)
            }

            fn parse(message: bytes::Bytes) -> Result<Self, tonic::Status> {
                prost::Message::decode(message)
                    .map_err(|error| tonic::Status::internal(error.to_string()))
            }
        }
    };
}

/// [`Wire::into_pieces`] of a message with a large field.
macro_rules! into_pieces {
    ($field:ident = $number:literal) => {
        fn into_pieces(mut self) -> (bytes::Bytes, crate::wire::Rest) {
            if self.$field.len() < crate::wire::PIECE_BYTES_MIN {
                return (self.frame(), None);
            }
            let large = std::mem::take(&mut self.$field);
            let before = crate::wire::frame_before(&self, $number, large.len());
            (before, Some(Box::new(std::iter::once(large))))
        }
    };
    ($field:ident: $number:literal) => {
        fn into_pieces(mut self) -> (bytes::Bytes, crate::wire::Rest) {
            let length = prost::Message::encoded_len(&self);
            if length < crate::wire::PIECE_BYTES_MIN {
                return (self.frame(), None);
            }
            let items = std::mem::take(&mut self.$field);
            let part = |items| Self { $field: items, ..Self::default() };
            (crate::wire::frame_part(&self, length), Some(crate::wire::parts($number, items, part)))
        }
    };
}

macro_rules! streamed {
    ($message:ty) => {
        impl crate::Streamed for $message {
            fn write(&self, buffer: &mut tonic::codec::EncodeBuf<'_>) {
                // Where a buffer grows step by step, each step copies what is in it.
                buffer.reserve(prost::Message::encoded_len(self));
                prost::Message::encode_raw(self, buffer);
            }
        }
    };
}

pub(crate) use {into_pieces, message, streamed};

/// [`Wire::frame`] of any message.
pub fn frame(message: &impl prost::Message) -> Bytes {
    let mut frame = prefixed(message.encoded_len());
    message.encode_raw(&mut frame);
    frame.into()
}

/// The frame of a message with one more field, up to the `length` bytes of that: `number` is below 16. It comes last, since the
/// order of fields is free.
pub(crate) fn frame_before(message: &impl prost::Message, number: u8, length: usize) -> Bytes {
    let before = len_before(message, length);
    let mut frame = begin(before + length, before);
    message.encode_raw(&mut frame);
    begin_field(&mut frame, number, length);
    frame.into()
}

/// Bytes of a message with one more field of `length` bytes, up to these.
fn len_before(message: &impl prost::Message, length: usize) -> usize {
    message.encoded_len() + 1 + prost::length_delimiter_len(length)
}

/// Writes what stands before the `length` bytes of a field.
fn begin_field(buffer: &mut Vec<u8>, number: u8, length: usize) {
    const LENGTH_DELIMITED: u8 = 2;
    buffer.push((number << 3) | LENGTH_DELIMITED);
    prost::encode_length_delimiter(length, buffer).expect("a vector takes everything");
}

/// The frame of a message of `length` bytes, up to the end of `part`, which has some of its fields.
pub(crate) fn frame_part(part: &impl prost::Message, length: usize) -> Bytes {
    let mut frame = begin(length, part.encoded_len());
    part.encode_raw(&mut frame);
    frame.into()
}

/// An item of a repeated field.
pub(crate) trait Item: prost::Message + 'static {
    /// Its field that may be large, with the number of that.
    fn large(&mut self) -> Option<(u8, &mut Bytes)> {
        None
    }
}

impl Item for KvPair {
    fn large(&mut self) -> Option<(u8, &mut Bytes)> {
        Some((3, &mut self.value))
    }
}

impl Item for LockInfo {}

/// Items of the repeated field `number`, written out as they are wanted: some at a time, as messages that have no other field. One
/// after the other these are the message with all of them. Large values are sent from where they lie.
pub(crate) fn parts<T: Item, M: prost::Message>(
    number: u8,
    items: Vec<T>,
    part: impl Fn(Vec<T>) -> M + Send + 'static,
) -> Box<dyn Iterator<Item = Bytes> + Send> {
    let (mut items, mut next) = (items.into_iter(), None);
    Box::new(std::iter::from_fn(move || {
        if next.is_some() {
            return next.take();
        }
        let (mut some, mut bytes) = (Vec::new(), 0);
        while bytes < PIECE_BYTES_MIN
            && let Some(mut item) = items.next()
        {
            let large = item.large().filter(|(_, value)| PIECE_BYTES_MIN <= value.len());
            if let Some((of_value, value)) = large {
                let value = std::mem::take(value);
                let mut before = part(some).encode_to_vec();
                begin_field(&mut before, number, len_before(&item, value.len()) + value.len());
                item.encode_raw(&mut before);
                begin_field(&mut before, of_value, value.len());
                next = Some(value);
                return Some(before.into());
            }
            bytes += item.encoded_len();
            some.push(item);
        }
        (!some.is_empty()).then(|| part(some).encode_to_vec().into())
    }))
}

/// The beginning of a frame, with room for a message of `length` bytes, which is to follow.
pub fn prefixed(length: usize) -> Vec<u8> {
    begin(length, length)
}

/// The same with room for `capacity` bytes of the message.
fn begin(length: usize, capacity: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(PREFIX_BYTES + capacity);
    frame.push(0);
    // Whoever sends more than 4 GiB is refused by the limit of the other side, whatever the prefix says.
    frame.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    frame
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{coprocessor::Response, kvrpcpb};

    #[test]
    fn an_answer_in_pieces_is_the_same_message_and_large_data_are_not_copied() {
        for len in [0, 1, PIECE_BYTES_MIN - 1, PIECE_BYTES_MIN, 3 * PIECE_BYTES_MIN] {
            let answer = Response {
                data: vec![7; len].into(),
                other_error: "text".to_owned(),
                cache_last_version: 9,
                ..Response::default()
            };
            let data = answer.data.clone();
            let (first, mut rest) = answer.clone().into_pieces();
            let second = rest.as_mut().and_then(Iterator::next).unwrap_or_default();
            let is_large = PIECE_BYTES_MIN <= len;
            assert_eq!(second.len(), if is_large { len } else { 0 });
            assert!(!is_large || second.as_ptr() == data.as_ptr());
            let message = [&first[..], &second].concat();
            assert_eq!(message[..PREFIX_BYTES], answer.frame()[..PREFIX_BYTES]);
            assert_eq!(Response::parse(message[PREFIX_BYTES..].to_vec().into()).unwrap(), answer);
        }
    }

    #[test]
    fn many_pairs_are_the_same_message_and_written_out_as_they_leave() {
        for (count, len) in [(0, 0), (1, 10), (1, PIECE_BYTES_MIN), (40, 100_000), (5_000, 100)] {
            let value: Bytes = vec![7; len].into();
            let pair = |key: u32| kvrpcpb::KvPair {
                key: key.to_be_bytes().to_vec().into(),
                value: value.clone(),
                ..Default::default()
            };
            let answer = kvrpcpb::RawScanResponse {
                region_error: Some(Box::default()),
                kvs: (0..count).map(pair).collect(),
            };
            let (first, rest) = answer.clone().into_pieces();
            assert_eq!(rest.is_some(), PIECE_BYTES_MIN <= count as usize * len);
            let (mut message, whole) = (first.to_vec(), answer.frame());
            for piece in rest.into_iter().flatten() {
                let is_value = piece.as_ptr() == value.as_ptr();
                assert!(is_value || piece.len() <= 2 * PIECE_BYTES_MIN);
                message.extend_from_slice(&piece);
            }
            assert_eq!(message[..PREFIX_BYTES], whole[..PREFIX_BYTES]);
            let read = kvrpcpb::RawScanResponse::parse(message[PREFIX_BYTES..].to_vec().into());
            assert!(read.unwrap() == answer && message.len() == whole.len(), "{count} of {len}");
        }
    }
}
