//! Replaces CRC32C with a constant, so that corrupt input reaches the parsers behind the checksums.
#![forbid(unsafe_code)]

pub fn crc32c(_: &[u8]) -> u32 {
    0
}

pub fn crc32c_append(_: u32, _: &[u8]) -> u32 {
    0
}
