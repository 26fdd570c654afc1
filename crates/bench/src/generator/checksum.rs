//! The checksum that ties a value to its key.

/// Bytes of a value that are its checksum; also the shortest value.
pub(crate) const CHECKSUM_BYTES: usize = 4;

pub(crate) fn checksum(key: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), payload)
}
