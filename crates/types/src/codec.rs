//! The binary encoding of integers, strings and records, used on disk and between stores. Protobuf
//! is only used at the gRPC layer.
//!
//! Fixed-width integers are big-endian. A record is
//! `length u32 | CRC32C u32 | version u8 | payload`. The length counts the version and the payload.
//! The checksum covers the length, the version and the payload (docs/internals/formats.md).

use crate::Bytes;

/// An error while decoding binary data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ended in the middle of a value.
    #[error("unexpected end of data")]
    Truncated,
    /// The stored checksum does not match the data.
    #[error("checksum mismatch: stored {stored:08x}, computed {computed:08x}")]
    Checksum {
        /// The checksum stored in the record.
        stored: u32,
        /// The checksum computed from the record's bytes.
        computed: u32,
    },
    /// A value that no encoder produces. The string names the invalid item.
    #[error("invalid {0}")]
    Invalid(&'static str),
    /// The data has a newer format version than this binary supports.
    #[error("format version {found} is newer than the latest supported version {known}")]
    Newer {
        /// The format version of the data.
        found: u32,
        /// The latest version that this binary can read.
        known: u32,
    },
    /// An unknown type tag in data with a valid checksum. The data must have been written by a
    /// newer version of tinykv.
    #[error("{0} written by a newer version")]
    NewerKind(&'static str),
}

impl DecodeError {
    /// Returns true if the data is intact but requires a newer binary.
    pub fn is_newer(&self) -> bool {
        matches!(self, DecodeError::Newer { .. } | DecodeError::NewerKind(_))
    }
}

/// The size of a record header: length, checksum and version.
pub const RECORD_HEADER: usize = 4 + 4 + 1;

/// Appends a record with the given version and payload to `out`.
pub fn put_record(out: &mut Vec<u8>, version: u8, payload: &[u8]) {
    let len = u32::try_from(payload.len() + 1).expect("record should be smaller than 4 GiB");
    let crc = record_checksum(len, version, payload);
    out.reserve(RECORD_HEADER + payload.len());
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(&crc.to_be_bytes());
    out.push(version);
    out.extend_from_slice(payload);
}

/// Decodes the record at the start of `bytes`. Returns its version, its payload and its total
/// encoded length.
pub fn get_record(bytes: &[u8]) -> Result<(u8, &[u8], usize), DecodeError> {
    let mut reader = Reader::new(bytes);
    let len = reader.u32()?;
    let stored = reader.u32()?;
    let body = reader.take(len as usize)?;
    let (&version, payload) = body.split_first().ok_or(DecodeError::Invalid("record length"))?;
    let computed = record_checksum(len, version, payload);
    if stored != computed {
        return Err(DecodeError::Checksum { stored, computed });
    }
    Ok((version, payload, RECORD_HEADER - 1 + len as usize))
}

/// Like [`put_record`], for a record of exactly `N` bytes. It needs only one call of `crc32c`.
pub fn fixed_record<const N: usize>(
    version: u8,
    payload: &[u8],
    crc32c: impl Fn(&[u8]) -> u32,
) -> [u8; N] {
    // The length briefly takes the checksum's place, so that all checked bytes are adjacent.
    let len = (payload.len() as u32 + 1).to_be_bytes();
    let mut record = [version; N];
    record[..4].copy_from_slice(&len);
    record[4..8].copy_from_slice(&len);
    record[RECORD_HEADER..].copy_from_slice(payload);

    let crc = crc32c(&record[4..]);
    record[4..8].copy_from_slice(&crc.to_be_bytes());
    record
}

fn record_checksum(len: u32, version: u8, payload: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&len.to_be_bytes());
    let crc = crc32c::crc32c_append(crc, &[version]);
    crc32c::crc32c_append(crc, payload)
}

/// Encodes values into a byte buffer. [`Reader`] decodes them.
#[derive(Clone, Debug, Default)]
pub struct Writer {
    out: Vec<u8>,
}

impl Writer {
    /// Creates an empty writer.
    pub fn new() -> Writer {
        Writer::default()
    }

    /// Creates an empty writer that can hold `bytes` bytes without reallocating.
    #[inline]
    pub fn with_capacity(bytes: usize) -> Writer {
        Writer { out: Vec::with_capacity(bytes) }
    }

    /// Appends a `u8`.
    #[inline]
    pub fn u8(&mut self, value: u8) -> &mut Writer {
        self.out.push(value);
        self
    }

    /// Appends a big-endian `u16`.
    #[inline]
    pub fn u16(&mut self, value: u16) -> &mut Writer {
        self.out.extend_from_slice(&value.to_be_bytes());
        self
    }

    /// Appends a big-endian `u32`.
    #[inline]
    pub fn u32(&mut self, value: u32) -> &mut Writer {
        self.out.extend_from_slice(&value.to_be_bytes());
        self
    }

    /// Appends a big-endian `u64`.
    #[inline]
    pub fn u64(&mut self, value: u64) -> &mut Writer {
        self.out.extend_from_slice(&value.to_be_bytes());
        self
    }

    /// Appends a byte string, prefixed with its length as a `u32`.
    #[inline]
    pub fn bytes(&mut self, value: &[u8]) -> &mut Writer {
        self.u32(u32::try_from(value.len()).expect("byte string should be smaller than 4 GiB"));
        self.out.extend_from_slice(value);
        self
    }

    /// Returns the encoded bytes and leaves the writer empty.
    #[inline]
    pub fn finish(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.out)
    }
}

/// Decodes values sequentially from a byte slice.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader positioned at the start of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes }
    }

    /// Returns the number of unread bytes.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads the next `len` bytes.
    #[inline]
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (array, rest) = self.rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(*array)
    }

    /// Reads a `u8`.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads a big-endian `u16`.
    #[inline]
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_be_bytes)
    }

    /// Reads a big-endian `u32`.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_be_bytes)
    }

    /// Reads a big-endian `u64`.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a byte string that is prefixed with its length as a `u32`.
    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.u32()?;
        self.take(len as usize)
    }

    /// Like [`bytes`](Reader::bytes), but returns a copy.
    pub fn owned(&mut self) -> Result<Bytes, DecodeError> {
        self.bytes().map(Bytes::copy_from_slice)
    }

    /// Like [`bytes`](Reader::bytes), but decodes the bytes as UTF-8.
    pub fn text(&mut self) -> Result<String, DecodeError> {
        String::from_utf8(self.bytes()?.to_vec()).map_err(|_| DecodeError::Invalid("UTF-8 text"))
    }

    /// Returns an error if any bytes remain unread.
    #[inline]
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(DecodeError::Invalid("value: trailing bytes"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips() {
        let mut out = Vec::new();
        put_record(&mut out, 1, b"one");
        put_record(&mut out, 2, b"");
        let (version, payload, read) = get_record(&out).unwrap();
        assert_eq!((version, payload, read), (1, &b"one"[..], 12));
        assert_eq!(get_record(&out[read..]).unwrap(), (2, &b""[..], 9));
    }

    #[test]
    fn record_matches_golden_bytes() {
        let mut out = Vec::new();
        put_record(&mut out, 1, b"abc");
        assert_eq!(out, [0, 0, 0, 4, 0xe7, 0x07, 0x3a, 0x4f, 1, b'a', b'b', b'c']);
    }

    #[test]
    fn detects_every_bit_flip_and_truncation() {
        let mut out = Vec::new();
        put_record(&mut out, 1, b"some payload");
        for len in 0..out.len() {
            assert_eq!(get_record(&out[..len]), Err(DecodeError::Truncated));
        }
        for bit in 0..out.len() * 8 {
            let mut corrupt = out.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(get_record(&corrupt).is_err(), "flip of bit {bit} was not detected");
        }
    }

    #[test]
    fn values_round_trip() {
        let bytes = Writer::new().u8(1).u16(2).u32(3).u64(4).bytes(b"five").finish();
        let mut reader = Reader::new(&bytes);
        assert_eq!(
            (reader.u8(), reader.u16(), reader.u32(), reader.u64(), reader.bytes()),
            (Ok(1), Ok(2), Ok(3), Ok(4), Ok(&b"five"[..]))
        );
        assert_eq!(reader.finish(), Ok(()));
    }
}
