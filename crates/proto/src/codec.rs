//! The tonic codec for streaming calls.

use std::marker::PhantomData;

use bytes::Buf;
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::{Streamed, Wire};

/// A codec that encodes outgoing messages of type `T` and decodes incoming messages of type `U`.
#[derive(Clone, Debug)]
pub struct SizedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SizedCodec<T, U> {
    fn default() -> SizedCodec<T, U> {
        SizedCodec(PhantomData)
    }
}

impl<T: Streamed, U: Wire> Codec for SizedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = SizedCodec<T, U>;
    type Decoder = SizedCodec<T, U>;

    fn encoder(&mut self) -> SizedCodec<T, U> {
        SizedCodec::default()
    }

    fn decoder(&mut self) -> SizedCodec<T, U> {
        SizedCodec::default()
    }
}

impl<T: Streamed, U> Encoder for SizedCodec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.write(buffer);
        Ok(())
    }
}

impl<T, U: Wire> Decoder for SizedCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // This splits the message off the buffer without copying it.
        U::parse_request(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}
