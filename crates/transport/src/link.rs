//! Links carry message batches over TCP or TLS, without HTTP/2.
//!
//! The Raft thread can write a small batch to a link itself, which saves a thread wakeup. A bulk
//! batch is sent in chunks, so that other batches can overtake it.
//!
//! ```text
//! sender:   PREFACE | hello frame | frame | frame | ...
//! receiver: PREFACE | ACCEPTS_COMPACT | one zero byte for each ping
//! frame:    length u32 | bulk length u32 | CRC32C of both lengths and the payload u32 | payload
//! ```
//!
//! A frame with a bulk length is the next chunk of a batch of that length. Any other frame is a
//! whole batch, or a ping if it is empty.

mod receive;
mod send;

use std::io;

use rpc::net::links::FIRST_BYTE;

use crate::wire::WireError;

pub(crate) use receive::Receiver;
pub(crate) use send::{Sender, open};

/// The start of a link. It is as long as the preface of HTTP/2 and ends with an empty line, so that
/// an HTTP server rejects it without waiting for more.
const PREFACE: &[u8; 24] = b"\xf7tinykv raft link v1\r\n\r\n";
const _: () = assert!(PREFACE[0] == FIRST_BYTE);

/// A sender of release 0.5 uses compact messages only after this byte. This version always uses them,
/// and takes the byte for the response to a ping.
pub(crate) const ACCEPTS_COMPACT: u8 = 1;

const HEADER_BYTES: usize = 12;

/// The reason that an incoming link ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
}

/// The header of a frame.
#[derive(Clone, Copy, Debug)]
struct Header {
    len: u32,
    bulk_len: u32,
    crc32c: u32,
}

impl Header {
    fn decode(bytes: [[u8; 4]; 3]) -> Header {
        let [len, bulk_len, crc32c] = bytes.map(u32::from_be_bytes);
        Header { len, bulk_len, crc32c }
    }

    fn check(self, payload: &[u8]) -> Result<(), WireError> {
        let computed = checksum(self.len, self.bulk_len, payload);
        if computed != self.crc32c {
            return Err(WireError::Checksum { sent: self.crc32c, computed });
        }
        Ok(())
    }
}

/// Appends a frame to `out`. `put_payload` appends its payload.
pub(crate) fn put_frame(out: &mut Vec<u8>, bulk_len: u32, put_payload: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.resize(start + HEADER_BYTES, 0);
    put_payload(out);

    let (header, payload) = out[start..].split_at_mut(HEADER_BYTES);
    let len = payload.len() as u32;
    let fields = [len, bulk_len, checksum(len, bulk_len, payload)];
    header.copy_from_slice(fields.map(u32::to_be_bytes).as_flattened());
}

fn checksum(len: u32, bulk_len: u32, payload: &[u8]) -> u32 {
    let lengths = [len, bulk_len].map(u32::to_be_bytes);
    crc32c::crc32c_append(crc32c::crc32c(lengths.as_flattened()), payload)
}
