//! Validates and repairs RocksDB's WAL files before RocksDB opens them.
//!
//! **A WAL is truncated at its first hole.** After a power failure, any subset of the unsynced
//! pages may be on disk. A missing page reads as zeros and is called a hole. RocksDB treats zeros
//! in place of a record as preallocated space and skips them. If RocksDB then finds another record,
//! it silently loses the batches in between. Nothing after a hole was acknowledged as durable, so
//! this module truncates the WAL at the hole, keeping one byte of the torn record. RocksDB treats
//! that byte as an incomplete record, and point-in-time recovery then ignores all later data,
//! including later WALs.
//!
//! **Other corruption is an error** if valid records follow the corrupt record in the same WAL, or
//! if a later WAL exists. Point-in-time recovery would drop the later records even though they may
//! have been acknowledged as durable. A corrupt record at the end of the newest WAL may be a torn
//! write, and is truncated.
//!
//! RocksDB's log format consists of 32 KiB blocks. Each block holds little-endian records of the
//! form `masked CRC32C u32 | length u16 | type u8 | payload`. The checksum covers the type and the
//! payload. If fewer than seven bytes remain in a block, they are padding.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read},
    path::Path,
};

use disk::{Error, Result};

use super::numbered_files;

const BLOCK_BYTES: usize = 32 << 10;

/// The size of a record header.
const HEADER_BYTES: usize = 7;

/// The size of a disk sector, the unit of atomic writes.
const SECTOR_BYTES: usize = 512;

/// The result of scanning a WAL file.
#[derive(Debug, PartialEq)]
enum WalState {
    /// All records are valid, except that the last one may be incomplete.
    Valid,
    /// Part of the record at this offset never reached the disk.
    Hole(u64),
    /// The record at this offset is corrupt, and valid records follow it.
    Corrupt(u64),
    /// The record at this offset is corrupt, and no valid record follows it.
    CorruptTail(u64),
}

/// Validates and repairs the WAL files in `dir`, so that RocksDB can replay them safely.
pub(super) fn repair(dir: &Path) -> Result<()> {
    let wals = numbered_files(dir, "log").map_err(io_error(dir))?;
    let newest = wals.last().cloned();
    for path in wals {
        match scan(&path).map_err(io_error(&path))? {
            WalState::Valid => {}
            WalState::Hole(start) => truncate(&path, start + 1).map_err(io_error(&path))?,
            WalState::CorruptTail(start) if Some(&path) == newest.as_ref() => {
                truncate(&path, start + 1).map_err(io_error(&path))?;
            }
            WalState::Corrupt(start) | WalState::CorruptTail(start) => {
                let detail = format!("at offset {start}: WAL record checksum mismatch");
                return Err(Error::Corrupt { path, detail });
            }
        }
    }
    Ok(())
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::io("WAL validation", path, source)
}

fn truncate(path: &Path, len: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(len)?;
    file.sync_all()
}

fn scan(wal: &Path) -> io::Result<WalState> {
    let mut file = File::open(wal)?;
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut start = 0;
    let mut corrupt = None;
    loop {
        block.clear();
        (&mut file).take(BLOCK_BYTES as u64).read_to_end(&mut block)?;

        let mut at = 0;
        while let Some((record, end)) = read(&block, at) {
            match (record, corrupt) {
                (Record::Valid, Some(corrupt)) => return Ok(WalState::Corrupt(corrupt)),
                (Record::Hole, None) => return Ok(WalState::Hole(start + at as u64)),
                (Record::Corrupt, None) => corrupt = Some(start + at as u64),
                _ => {}
            }
            at = end;
        }

        if block.len() < BLOCK_BYTES {
            return Ok(corrupt.map_or(WalState::Valid, WalState::CorruptTail));
        }
        start += BLOCK_BYTES as u64;
    }
}

/// The result of validating a physical WAL record. RocksDB splits a batch into one physical record
/// per 32 KiB block that the batch occupies.
#[derive(Debug, PartialEq)]
enum Record {
    Valid,
    Hole,
    Corrupt,
}

/// Checks the record at offset `at` of a block, and returns its state and the offset of the next
/// record. Returns `None` at the end of the block, or if the WAL ends with an incomplete record.
fn read(block: &[u8], at: usize) -> Option<(Record, usize)> {
    let header = block.get(at..at + HEADER_BYTES)?;
    let masked = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
    let end = at + HEADER_BYTES + length;
    match block.get(at + HEADER_BYTES - 1..end) {
        Some(checked) if crc32c::crc32c(checked) == unmasked(masked) => Some((Record::Valid, end)),
        Some(_) if has_hole(block, at, end) => Some((Record::Hole, end)),
        Some(_) => Some((Record::Corrupt, end)),
        None if block.len() < BLOCK_BYTES => None,
        // The record would overrun the block, so its length field is corrupt or partly unwritten.
        None if has_hole(block, at, at + HEADER_BYTES) => Some((Record::Hole, BLOCK_BYTES)),
        None => Some((Record::Corrupt, BLOCK_BYTES)),
    }
}

/// Returns true if part of the record at `block[at..end]` appears never to have reached the disk.
/// This is assumed if any sector that the record overlaps is all zeros, not counting the bytes
/// before `at`. User data that fills a whole sector with zeros looks the same, so it also counts as
/// a hole.
fn has_hole(block: &[u8], at: usize, end: usize) -> bool {
    let mut from = at;
    while from < end {
        let to = (from + 1).next_multiple_of(SECTOR_BYTES).min(block.len());
        if block[from..to].iter().all(|byte| *byte == 0) {
            return true;
        }
        from = to;
    }
    false
}

/// Recovers the plain CRC32C from a stored checksum. RocksDB masks a CRC before storing it, by
/// rotating the bits and adding a constant.
fn unmasked(crc: u32) -> u32 {
    crc.wrapping_sub(0xa282_ead8).rotate_left(15)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Encodes a WAL in RocksDB's format with batches of the given sizes. Returns the WAL and the
    /// offset of each batch.
    fn wal(batches: &[usize]) -> (Vec<u8>, Vec<usize>) {
        let mut out = Vec::new();
        let mut starts = Vec::new();
        for (number, &bytes) in (1..).zip(batches) {
            let mut remaining = bytes;
            let mut is_first = true;
            while is_first || remaining > 0 {
                let available = BLOCK_BYTES - out.len() % BLOCK_BYTES;
                if available < HEADER_BYTES {
                    out.resize(out.len() + available, 0);
                    continue;
                }
                if is_first {
                    starts.push(out.len());
                }

                let part = remaining.min(available - HEADER_BYTES);
                remaining -= part;
                let kind = match (is_first, remaining == 0) {
                    (true, true) => 1,
                    (true, false) => 2,
                    (false, false) => 3,
                    (false, true) => 4,
                };
                is_first = false;

                let mut checked = vec![kind];
                checked.resize(1 + part, number);
                let crc = crc32c::crc32c(&checked).rotate_right(15).wrapping_add(0xa282_ead8);
                out.extend_from_slice(&crc.to_le_bytes());
                out.extend_from_slice(&(part as u16).to_le_bytes());
                out.extend_from_slice(&checked);
            }
        }
        (out, starts)
    }

    fn scan_bytes(bytes: &[u8]) -> WalState {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000004.log");
        fs::write(&path, bytes).unwrap();
        scan(&path).unwrap()
    }

    const BATCHES: [usize; 5] = [100, 50_000, 32_000, 3, 100_000];

    #[test]
    fn wal_truncated_at_any_offset_is_valid() {
        let (bytes, _) = wal(&BATCHES);
        for end in (0..bytes.len()).step_by(97).chain([bytes.len()]) {
            assert_eq!(scan_bytes(&bytes[..end]), WalState::Valid, "{end}");
        }
    }

    #[test]
    fn zeroed_page_is_detected_as_hole() {
        let (bytes, starts) = wal(&BATCHES);
        for page in 0..bytes.len() / 4096 {
            let mut holed = bytes.clone();
            holed[page * 4096..][..4096].fill(0);
            let WalState::Hole(start) = scan_bytes(&holed) else { panic!("page {page}") };
            assert!(start as usize <= page * 4096 + 4095, "page {page}: {start}");
            // The hole must not be reported earlier than the batch that overlaps the zeroed page,
            // or intact batches would be truncated.
            let torn = starts.iter().rfind(|batch_start| **batch_start <= page * 4096).unwrap();
            assert!(*torn <= start as usize, "page {page}: {start}");
        }
    }

    #[test]
    fn stale_page_is_detected_as_hole() {
        let (bytes, starts) = wal(&BATCHES);
        // Simulate a page that was last written to disk before this batch was appended. The page
        // holds zeros from the start of the batch onward, but the following pages are up to date.
        for start in &starts[1..4] {
            let mut holed = bytes.clone();
            holed[*start..start.next_multiple_of(4096)].fill(0);
            assert_eq!(scan_bytes(&holed), WalState::Hole(*start as u64));
        }
    }

    #[test]
    fn truncation_keeps_first_byte_of_torn_record() {
        let (mut bytes, starts) = wal(&BATCHES);
        let end = starts[3];
        bytes[end..].fill(0);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000004.log");
        fs::write(&path, &bytes).unwrap();
        fs::write(dir.path().join("LOG"), "text").unwrap();
        repair(dir.path()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), end as u64 + 1);
        repair(dir.path()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), end as u64 + 1);
    }

    #[test]
    fn corruption_is_rejected_except_at_tail() {
        let (bytes, starts) = wal(&BATCHES);
        // The final batch spans several blocks. Its last physical record starts at the beginning of
        // the last block.
        let last = bytes.len() / BLOCK_BYTES * BLOCK_BYTES;
        let corrupt_at = |batch: usize| WalState::Corrupt(starts[batch] as u64);
        for (at, expected) in [
            (starts[0] + 50, corrupt_at(0)),
            (starts[1] + 100, corrupt_at(1)),
            // Corrupt a length field, then a type field.
            (starts[1] + 5, corrupt_at(1)),
            (starts[3] + 6, corrupt_at(3)),
            (bytes.len() - 10, WalState::CorruptTail(last as u64)),
        ] {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 1;
            assert_eq!(scan_bytes(&corrupt), expected, "{at}");
        }

        let dir = tempfile::tempdir().unwrap();
        let older = dir.path().join("999999.log");
        let newer = dir.path().join("1000000.log");
        let mut corrupt = bytes.clone();
        corrupt[bytes.len() - 10] ^= 1;
        fs::write(&older, &corrupt).unwrap();
        repair(dir.path()).unwrap();
        assert_eq!(fs::metadata(&older).unwrap().len(), last as u64 + 1);
        fs::write(&newer, &bytes).unwrap();
        repair(dir.path()).unwrap();
        fs::write(&older, &corrupt).unwrap();
        assert!(matches!(repair(dir.path()), Err(Error::Corrupt { path, .. }) if path == older));
    }
}
