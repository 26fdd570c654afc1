//! The sync mark, which tells a corrupt end of a log from a torn write.
//!
//! A log writes a mark behind its last record once the fsync has returned, and before it
//! acknowledges that record. The next record overwrites the mark. An invalid record in front of a
//! mark was therefore durable, and must not be discarded.
//!
//! A mark has no fsync of its own. It survives a crash of the process at once, and a power cut once
//! the kernel has written it back. Earlier releases discard it as a torn write.

/// The size of a mark.
pub const BYTES: usize = 8;

/// The start of each mark. Read as the length of a record, it exceeds the size of any log.
pub const MAGIC: [u8; 4] = *b"\xffTLS";

/// Returns the mark for `offset` in the log file with the number `file`. A reused file cannot have
/// that mark from its previous contents.
pub fn encode(file: u64, offset: u64) -> [u8; BYTES] {
    let place = [file.to_be_bytes(), offset.to_be_bytes()];
    let mut mark = [0; BYTES];
    mark[..4].copy_from_slice(&MAGIC);
    mark[4..].copy_from_slice(&runtime::crc32c_append(0, place.as_flattened()).to_be_bytes());
    mark
}

/// Returns true if `bytes`, which were read at `offset` in that file, start with its mark.
pub fn is_at(bytes: &[u8], file: u64, offset: u64) -> bool {
    bytes.starts_with(&MAGIC) && bytes.starts_with(&encode(file, offset))
}
