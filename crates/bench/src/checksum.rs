//! The value checksum. It covers both key and payload, so it also detects a value returned for the
//! wrong key.

/// The size of the checksum in bytes, which is also the minimum value size.
pub(crate) const CHECKSUM_BYTES: usize = 4;

pub(crate) fn checksum(key: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), payload)
}
