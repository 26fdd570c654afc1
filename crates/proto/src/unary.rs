//! HTTP bodies for unary calls, which carry a single gRPC message in each direction.

use std::{
    future::poll_fn,
    io::Read as _,
    pin::{Pin, pin},
    task::{Context, Poll},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::{GzDecoder, ZlibDecoder};
use http::HeaderMap;
use http_body::{Body, Frame};
use tonic::Status;

use crate::wire::{PREFIX_BYTES, Rest};

/// The default maximum message size, the same as tonic's.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// When the receive buffer is full, it grows to this multiple of the bytes received so far. A
/// smaller factor would copy the data too often. The announced length is not allocated up front,
/// because a client could then consume memory by sending only a length prefix.
const GROWTH_FACTOR: usize = 8;

/// An outgoing body with one message. A response body also has trailers after the message.
///
/// A request sets END_STREAM on the frame that carries its message. Sending END_STREAM in a
/// separate packet would wake the server a second time.
pub(crate) struct OneMessage {
    pub(crate) message: Option<Bytes>,
    /// The remaining chunks of the message.
    pub(crate) rest: Rest,
    pub(crate) trailers: Option<HeaderMap>,
}

impl Body for OneMessage {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let message = self.message.take().or_else(|| self.rest.as_mut()?.next());
        if message.is_none() {
            self.rest = None;
        }
        let frame = message.map(Frame::data);
        Poll::Ready(frame.or_else(|| self.trailers.take().map(Frame::trailers)).map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.message.is_none() && self.rest.is_none() && self.trailers.is_none()
    }
}

/// The compression of a response. tinykv never asks for one, but TiKV 8.5.2 and many earlier releases
/// apply `server.grpc-compression-type` regardless of what the client accepts.
#[derive(Clone, Copy)]
pub(crate) enum Compression {
    Gzip,
    /// The zlib format, which gRPC calls `deflate`.
    Zlib,
}

impl Compression {
    /// Returns the compression that `headers` announce, if it is supported.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Compression> {
        match headers.get("grpc-encoding")?.as_bytes() {
            b"gzip" => Some(Compression::Gzip),
            b"deflate" => Some(Compression::Zlib),
            _ => None,
        }
    }

    /// Decompresses `data`. Stops as soon as the result exceeds `limit` or the size of a gRPC frame.
    fn decompress(self, data: &[u8], limit: usize) -> Result<Bytes, Status> {
        let limit = limit.min(u32::MAX as usize);
        let read_max = limit as u64 + 1;
        let mut message = Vec::new();
        let result = match self {
            Compression::Gzip => GzDecoder::new(data).take(read_max).read_to_end(&mut message),
            Compression::Zlib => ZlibDecoder::new(data).take(read_max).read_to_end(&mut message),
        };
        match result {
            Ok(length) if length <= limit => Ok(message.into()),
            Ok(_) => {
                Err(Status::out_of_range(format!("decompressed message exceeds {limit} bytes")))
            }
            Err(error) => Err(Status::internal(format!("cannot decompress message: {error}"))),
        }
    }
}

/// Reads `body` to the end. Returns the gRPC message with its length prefix stripped (`None` if the
/// body has no data), and the trailers, if any.
///
/// # Errors
/// Returns an error if the connection fails, or if the message is truncated, longer than `limit`
/// bytes, or compressed with anything other than `compression`.
pub(crate) async fn receive<B>(
    body: B,
    limit: usize,
    compression: Option<Compression>,
) -> Result<(Option<Bytes>, Option<HeaderMap>), Status>
where
    B: Body<Data = Bytes>,
    B::Error: Into<tonic::codegen::StdError>,
{
    let mut body = pin!(body);
    let mut message = Message { compression, ..Message::new(limit) };
    let mut trailers = None;
    while let Some(frame) = poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
        match frame.map_err(|error| Status::from_error(error.into()))?.into_data() {
            Ok(data) => message.add(data)?,
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    Ok((message.finish()?, trailers))
}

/// Reassembles a message from the chunks of a body.
struct Message {
    limit: usize,
    /// The length from the message prefix, or `None` until the prefix is complete.
    length: Option<usize>,
    /// The announced compression. Cleared if the prefix shows that this message does not use it.
    compression: Option<Compression>,
    bytes: BytesMut,
}

impl Message {
    fn new(limit: usize) -> Message {
        Message { limit, length: None, compression: None, bytes: BytesMut::new() }
    }

    fn add(&mut self, mut data: Bytes) -> Result<(), Status> {
        let length = match self.length {
            Some(length) => length,
            None => {
                // The prefix almost always arrives in the same chunk as the message.
                let missing = PREFIX_BYTES - self.bytes.len();
                if data.len() < missing {
                    self.bytes.put(data);
                    return Ok(());
                }

                self.bytes.put(data.split_to(missing));
                let compressed = self.bytes.get_u8();
                let length = self.bytes.get_u32() as usize;
                self.check_prefix(compressed, length)?;
                self.compression = self.compression.filter(|_| compressed == 1);

                // Copy into a separate buffer, because a slice would pin the connection's entire
                // read buffer. Allocate only for the data received so far, so that a length prefix
                // alone cannot consume memory.
                self.bytes = BytesMut::with_capacity(length.min(data.len()));
                *self.length.insert(length)
            }
        };

        // Discard any data after the first message.
        data.truncate(length - self.bytes.len());
        let old_len = self.bytes.len();
        let new_len = self.bytes.len() + data.len();
        if new_len > self.bytes.capacity() {
            self.bytes.reserve(new_len.saturating_mul(GROWTH_FACTOR).min(length) - old_len);
        }
        self.bytes.put(data);
        Ok(())
    }

    /// Validates a gRPC message prefix. The error texts are copied from tonic.
    fn check_prefix(&self, compressed: u8, length: usize) -> Result<(), Status> {
        match compressed {
            0 => {}
            1 if self.compression.is_some() => {}
            1 => {
                return Err(Status::internal(
                    "protocol error: received message with compressed-flag but no grpc-encoding \
                     was specified",
                ));
            }
            flag => {
                return Err(Status::internal(format!(
                    "protocol error: received message with invalid compression flag: {flag} \
                     (valid flags are 0 and 1)"
                )));
            }
        }

        if length <= self.limit {
            Ok(())
        } else {
            Err(Status::out_of_range(format!(
                "Error, decoded message length too large: found {length} bytes, the limit is: {} \
                 bytes",
                self.limit
            )))
        }
    }

    fn finish(self) -> Result<Option<Bytes>, Status> {
        match self.length {
            None if self.bytes.is_empty() => Ok(None),
            Some(length) if self.bytes.len() == length => match self.compression {
                Some(compression) => compression.decompress(&self.bytes, self.limit).map(Some),
                None => Ok(Some(self.bytes.freeze())),
            },
            // The error text is copied from tonic.
            _ => Err(Status::internal("Unexpected EOF decoding stream.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(chunks: &[&'static [u8]], limit: usize) -> Result<Option<Bytes>, Status> {
        let mut message = Message::new(limit);
        for chunk in chunks {
            message.add(Bytes::from_static(chunk))?;
        }
        message.finish()
    }

    #[test]
    fn reassembles_message_split_at_any_offset() {
        let frame = b"\0\0\0\0\x03abc";
        for split in 0..=frame.len() {
            let (first, second) = frame.split_at(split);
            assert_eq!(read(&[first, second], 3).unwrap().unwrap(), "abc", "split at {split}");
        }
        assert_eq!(read(&[b"\0\0\0\0\0"], 3).unwrap().unwrap(), "");
        assert_eq!(read(&[b"\0\0\0\0\x01a", b"\0\0\0\0\x01b"], 3).unwrap().unwrap(), "a");
        assert_eq!(read(&[], 3).unwrap(), None);
    }

    #[test]
    fn buffer_grows_in_few_proportional_steps() {
        const LENGTH: usize = 16 << 20;
        let mut message = Message::new(LENGTH);
        message.add([&[0][..], &(LENGTH as u32).to_be_bytes()].concat().into()).unwrap();
        let chunk = Bytes::from(vec![0; 16 << 10]);
        let mut steps = 0;
        for received in (1..).map(|chunks| chunks * chunk.len()).take(LENGTH / chunk.len()) {
            let before = message.bytes.capacity();
            message.add(chunk.clone()).unwrap();
            steps += usize::from(before != message.bytes.capacity());
            assert!(2 * GROWTH_FACTOR * received >= message.bytes.capacity());
        }
        assert!(steps <= 5, "buffer grew {steps} times");
        assert_eq!(message.finish().unwrap().unwrap().len(), LENGTH);
    }

    #[test]
    fn compressed_message_must_be_complete_and_within_the_limit() {
        let read = |flag, data: &[u8], limit| {
            let mut message =
                Message { compression: Some(Compression::Zlib), ..Message::new(limit) };
            message.add([&[flag, 0, 0, 0, data.len() as u8], data].concat().into()).unwrap();
            message.finish().map(Option::unwrap).map_err(|status| status.code())
        };
        let zeros = b"\x78\x9c\x63\x60\xa0\x3d\x00\x00\x00\x64\x00\x01";
        assert_eq!(read(1, zeros, 100).unwrap(), vec![0; 100]);
        assert_eq!(read(1, zeros, 99), Err(tonic::Code::OutOfRange));
        assert_eq!(read(1, &zeros[..6], usize::MAX), Err(tonic::Code::Internal));
        assert_eq!(read(0, b"plain", 100).unwrap(), "plain");
    }

    #[test]
    fn rejects_malformed_and_oversized_frames() {
        let code = |chunks: &[&'static [u8]]| read(chunks, 3).unwrap_err().code();
        assert_eq!(code(&[b"\0\0\0\0\x04abcd"]), tonic::Code::OutOfRange);
        assert_eq!(code(&[b"\0\xff\xff\xff\xff"]), tonic::Code::OutOfRange);
        assert_eq!(code(&[b"\x01\0\0\0\x03abc"]), tonic::Code::Internal);
        assert_eq!(code(&[b"\x07\0\0\0\x03abc"]), tonic::Code::Internal);
        assert_eq!(code(&[b"\0\0\0\0\x03ab"]), tonic::Code::Internal);
        assert_eq!(code(&[b"\0\0"]), tonic::Code::Internal);
    }
}
