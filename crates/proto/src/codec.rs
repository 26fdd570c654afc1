//! The tonic codec for streaming calls.

use std::marker::PhantomData;

use bytes::Buf;
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::{Streamed, Wire};

/// A message to send on a stream. The type is erased, so that tonic's encoding machinery is compiled
/// once and not for each method.
pub(crate) struct Outgoing(Box<dyn Streamed>);

impl Outgoing {
    pub(crate) fn new(message: impl Streamed) -> Outgoing {
        Outgoing(Box::new(message))
    }
}

/// A codec that encodes any outgoing message, and decodes incoming messages of type `U`.
pub(crate) struct SizedCodec<U>(PhantomData<U>);

impl<U> Default for SizedCodec<U> {
    fn default() -> SizedCodec<U> {
        SizedCodec(PhantomData)
    }
}

impl<U: Wire> Codec for SizedCodec<U> {
    type Encode = Outgoing;
    type Decode = U;
    type Encoder = OutgoingEncoder;
    type Decoder = SizedCodec<U>;

    fn encoder(&mut self) -> OutgoingEncoder {
        OutgoingEncoder
    }

    fn decoder(&mut self) -> SizedCodec<U> {
        SizedCodec::default()
    }
}

/// The encoder of all streams.
pub(crate) struct OutgoingEncoder;

impl Encoder for OutgoingEncoder {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, item: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.0.write(buffer);
        Ok(())
    }
}

impl<U: Wire> Decoder for SizedCodec<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // This splits the message off the buffer without copying it.
        U::parse_request(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}
