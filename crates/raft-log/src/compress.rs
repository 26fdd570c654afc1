//! Compresses the payloads of large entries with LZ4.
//!
//! The entry of a write with many keys repeats their prefixes and timestamps, and each lock repeats
//! the primary key. Only the segments hold compressed payloads, so the cache and all callers see the
//! real size of an entry. Encryption and the entry's checksum apply to the compressed payload.

use types::codec::Reader;

use crate::{LogEntry, pending::BATCH_BYTES_MAX};

/// The bit in the kind of a stored entry that marks a compressed payload.
pub(crate) const COMPRESSED: u8 = 0x40;

/// The size of the original length, which precedes the LZ4 block.
const HEADER_BYTES: usize = size_of::<u32>();

/// Returns `entry` in compressed form, unless that saves less than a sixteenth.
pub(crate) fn compress(entry: &LogEntry) -> Option<LogEntry> {
    let len = entry.data.len();
    let mut data = vec![0; HEADER_BYTES + lz4_flex::block::get_maximum_output_size(len)];
    let (header, block) = data.split_at_mut(HEADER_BYTES);
    header.copy_from_slice(&u32::try_from(len).ok()?.to_be_bytes());
    let block_len = lz4_flex::block::compress_into(&entry.data, block)
        .expect("the buffer should fit the largest block");
    data.truncate(HEADER_BYTES + block_len);

    let kind = entry.kind | COMPRESSED;
    (data.len() < len - len / 16).then(|| LogEntry { kind, data: data.into(), ..*entry })
}

/// Restores `entry` if it is compressed. Returns false if its payload is invalid.
pub(crate) fn decompress(entry: &mut LogEntry) -> bool {
    if entry.kind & COMPRESSED == 0 {
        return true;
    }

    let len = Reader::new(&entry.data).u32().ok();
    let Some(len) = len.filter(|len| u64::from(*len) <= BATCH_BYTES_MAX) else { return false };
    match lz4_flex::block::decompress(&entry.data[HEADER_BYTES..], len as usize) {
        Ok(data) if data.len() == len as usize => {
            entry.kind &= !COMPRESSED;
            entry.data = data.into();
            true
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(kind: u8, data: &[u8]) -> LogEntry {
        LogEntry { term: 2, index: 3, kind, data: data.to_vec().into() }
    }

    #[test]
    fn golden_payload_is_restored_and_its_truncations_are_rejected() {
        let golden = b"\0\0\0\x19\x1fa\x01\0\0\x50bcdef";
        let mut stored = entry(0x41, golden);
        assert!(decompress(&mut stored));
        assert_eq!(stored, entry(1, b"aaaaaaaaaaaaaaaaaaaabcdef"));

        for len in 0..golden.len() {
            assert!(!decompress(&mut entry(0x41, &golden[..len])), "truncated to {len} bytes");
        }
    }

    #[test]
    fn only_a_payload_that_shrinks_is_compressed() {
        let original = entry(1, &b"key".repeat(100));
        let mut stored = compress(&original).unwrap();
        assert!(stored.data.len() < 40 && decompress(&mut stored));
        assert_eq!(stored, original);

        assert_eq!(compress(&entry(1, &Vec::from_iter(0..=255))), None);
        assert_eq!(compress(&entry(1, b"")), None);
    }
}
