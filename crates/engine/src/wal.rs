//! Validates and repairs RocksDB's WAL files before RocksDB opens them.
//!
//! **A WAL is truncated at its first hole.** After a power failure, any subset of the unsynced
//! pages may be on disk. RocksDB treats zeros in place of a record as preallocated space and skips
//! them. If it then finds another record, it silently loses the batches in between. Nothing after a
//! hole was acknowledged as durable, so this module truncates the WAL there, keeping one byte of
//! the torn record. RocksDB treats that byte as an incomplete record, and point-in-time recovery
//! then ignores everything after it, including later WALs.
//!
//! **Other corruption is an error** if valid records follow it in the same WAL, or if a later WAL
//! exists. Point-in-time recovery would drop those records even though they may have been
//! acknowledged as durable. A corrupt record at the end of the newest WAL may be a torn write, and
//! is truncated.
//!
//! **An interrupted database creation is restarted.** If RocksDB is killed before it creates its
//! first WAL, it would later reject the database as having lost its WAL.
//!
//! Unlike with fjall, the recovered data does not need to be synced again. RocksDB flushes it to
//! SSTs and writes a new manifest while opening the database.
//!
//! RocksDB's log format consists of 32 KiB blocks. Each block holds little-endian records of the
//! form `masked CRC32C u32 | length u16 | type u8 | payload`. The checksum covers the type and the
//! payload. If fewer than seven bytes remain in a block, they are padding.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{Error, Result};

const BLOCK: usize = 32 << 10;

/// The size of a record header.
const HEADER: usize = 7;

/// The size of a disk sector, the unit of atomic writes.
const SECTOR: usize = 512;

/// The file that names the current manifest. RocksDB treats a directory with this file as an
/// existing database.
const CURRENT: &str = "CURRENT";

/// The result of scanning a WAL file.
#[derive(Debug, PartialEq)]
enum Contents {
    /// All records are valid, except that the last one may be incomplete.
    Sound,
    /// Part of the record at this offset never reached the disk.
    Hole(u64),
    /// The record at this offset is corrupt, and valid records follow it.
    Damaged(u64),
    /// The record at this offset is corrupt, and no valid record follows it.
    DamagedEnd(u64),
}

/// Validates and repairs the database in `dir`, if there is one, so that RocksDB can open it
/// safely.
pub(crate) fn prepare(dir: &Path) -> Result<()> {
    let journals = files(dir, "log").map_err(failed(dir))?;
    if journals.is_empty() && files(dir, "sst").map_err(failed(dir))?.is_empty() {
        return match fs::remove_file(dir.join(CURRENT)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(dir)(error)),
            _ => Ok(()),
        };
    }
    let newest = journals.last().cloned();
    for path in journals {
        match look(&path).map_err(failed(&path))? {
            Contents::Sound => {}
            Contents::Hole(start) => cut(&path, start + 1).map_err(failed(&path))?,
            // Truncate the record now. The next startup may find a newer WAL, and would then treat
            // the record as corruption in the middle of the log.
            Contents::DamagedEnd(start) if Some(&path) == newest.as_ref() => {
                cut(&path, start + 1).map_err(failed(&path))?;
            }
            Contents::Damaged(start) | Contents::DamagedEnd(start) => {
                let detail = format!("at offset {start}: WAL record checksum mismatch");
                return Err(Error::Corrupt { path, detail });
            }
        }
    }
    Ok(())
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { operation: "WAL validation", path, source: Arc::new(source) }
}

/// Returns the numbered files in `dir` that have the given extension, sorted by number.
fn files(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let number = path.file_stem().and_then(|name| name.to_str()?.parse::<u64>().ok());
        if let Some(number) = number
            && path.extension().is_some_and(|found| found == extension)
        {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

fn cut(path: &Path, len: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(len)?;
    file.sync_all()
}

fn look(journal: &Path) -> io::Result<Contents> {
    let mut file = File::open(journal)?;
    let mut block = Vec::with_capacity(BLOCK);
    let (mut start, mut damaged) = (0, None);
    loop {
        block.clear();
        (&mut file).take(BLOCK as u64).read_to_end(&mut block)?;
        let mut at = 0;
        while let Some((record, end)) = read(&block, at) {
            match (record, damaged) {
                (Record::Sound, Some(damaged)) => return Ok(Contents::Damaged(damaged)),
                (Record::Hole, None) => return Ok(Contents::Hole(start + at as u64)),
                (Record::Damaged, None) => damaged = Some(start + at as u64),
                _ => {}
            }
            at = end;
        }
        if block.len() < BLOCK {
            return Ok(damaged.map_or(Contents::Sound, Contents::DamagedEnd));
        }
        start += BLOCK as u64;
    }
}

/// The state of a physical record, which is the fragment of a batch stored in one block.
#[derive(Debug, PartialEq)]
enum Record {
    Sound,
    Hole,
    Damaged,
}

/// Checks the record at offset `at` of a block, and returns its state and the offset of the next
/// record. Returns `None` at the end of the block, or if the WAL ends with an incomplete record.
fn read(block: &[u8], at: usize) -> Option<(Record, usize)> {
    let header = block.get(at..at + HEADER)?;
    let masked = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
    let end = at + HEADER + length;
    match block.get(at + HEADER - 1..end) {
        Some(checked) if crc32c::crc32c(checked) == unmasked(masked) => Some((Record::Sound, end)),
        Some(_) if has_hole(block, at, end) => Some((Record::Hole, end)),
        Some(_) => Some((Record::Damaged, end)),
        None if block.len() < BLOCK => None,
        // The record would overrun the block, so its length field is corrupt or partly unwritten.
        None if has_hole(block, at, at + HEADER) => Some((Record::Hole, BLOCK)),
        None => Some((Record::Damaged, BLOCK)),
    }
}

/// Returns true if any sector that the record overlaps is all zeros, ignoring bytes before the
/// record. Such a sector was not written to disk after the record was appended. A sector of user
/// data that is all zeros also counts as a hole.
fn has_hole(block: &[u8], at: usize, end: usize) -> bool {
    let mut from = at;
    while from < end {
        let to = (from + 1).next_multiple_of(SECTOR).min(block.len());
        if block[from..to].iter().all(|byte| *byte == 0) {
            return true;
        }
        from = to;
    }
    false
}

/// Reverses RocksDB's CRC masking. RocksDB masks stored checksums because computing the CRC of data
/// with embedded CRCs is problematic.
fn unmasked(crc: u32) -> u32 {
    crc.wrapping_sub(0xa282_ead8).rotate_left(15)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a WAL in RocksDB's format with batches of the given sizes. Returns the WAL and the
    /// offset of each batch.
    fn journal(batches: &[usize]) -> (Vec<u8>, Vec<usize>) {
        let (mut out, mut starts) = (Vec::new(), Vec::new());
        for (number, &bytes) in (1..).zip(batches) {
            let (mut left, mut is_first) = (bytes, true);
            while is_first || 0 < left {
                let room = BLOCK - out.len() % BLOCK;
                if room < HEADER {
                    out.resize(out.len() + room, 0);
                    continue;
                }
                if is_first {
                    starts.push(out.len());
                }
                let part = left.min(room - HEADER);
                left -= part;
                let kind = match (is_first, left == 0) {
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

    fn look_at(bytes: &[u8]) -> Contents {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000004.log");
        fs::write(&path, bytes).unwrap();
        look(&path).unwrap()
    }

    const BATCHES: [usize; 5] = [100, 50_000, 32_000, 3, 100_000];

    #[test]
    fn a_journal_is_sound_wherever_it_ends() {
        let (bytes, _) = journal(&BATCHES);
        for end in (0..bytes.len()).step_by(97).chain([bytes.len()]) {
            assert_eq!(look_at(&bytes[..end]), Contents::Sound, "{end}");
        }
    }

    #[test]
    fn a_journal_ends_where_a_page_is_missing() {
        let (bytes, starts) = journal(&BATCHES);
        for page in 0..bytes.len() / 4096 {
            let mut holed = bytes.clone();
            holed[page * 4096..][..4096].fill(0);
            let Contents::Hole(start) = look_at(&holed) else { panic!("page {page}") };
            assert!(start as usize <= page * 4096 + 4095, "page {page}: {start}");
            // Complete batches before the zeroed page must be kept.
            let torn = starts.iter().rfind(|begin| **begin <= page * 4096).unwrap();
            assert!(*torn <= start as usize, "page {page}: {start}");
        }
    }

    #[test]
    fn a_journal_ends_where_the_disk_has_an_older_page() {
        let (bytes, starts) = journal(&BATCHES);
        // Simulate a page that was last written back before this batch was appended, while later
        // pages are up to date.
        for start in &starts[1..4] {
            let mut holed = bytes.clone();
            holed[*start..start.next_multiple_of(4096)].fill(0);
            assert_eq!(look_at(&holed), Contents::Hole(*start as u64));
        }
    }

    #[test]
    fn a_cut_leaves_the_beginning_of_a_record() {
        let (mut bytes, starts) = journal(&BATCHES);
        let end = starts[3];
        bytes[end..].fill(0);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000004.log");
        fs::write(&path, &bytes).unwrap();
        fs::write(dir.path().join("LOG"), "text").unwrap();
        prepare(dir.path()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), end as u64 + 1);
        prepare(dir.path()).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), end as u64 + 1);
    }

    #[test]
    fn other_damage_is_refused_unless_it_is_at_the_very_end() {
        let (bytes, starts) = journal(&BATCHES);
        // The offset of the last record of the final batch, which spans several blocks.
        let last = bytes.len() / BLOCK * BLOCK;
        let is_refused = |batch: usize| Contents::Damaged(starts[batch] as u64);
        for (at, expected) in [
            (starts[0] + 50, is_refused(0)),
            (starts[1] + 100, is_refused(1)),
            // Corrupt a length field, then a type field.
            (starts[1] + 5, is_refused(1)),
            (starts[3] + 6, is_refused(3)),
            (bytes.len() - 10, Contents::DamagedEnd(last as u64)),
        ] {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(look_at(&damaged), expected, "{at}");
        }

        let dir = tempfile::tempdir().unwrap();
        let (older, newer) = (dir.path().join("999999.log"), dir.path().join("1000000.log"));
        let mut damaged = bytes.clone();
        damaged[bytes.len() - 10] ^= 1;
        fs::write(&older, &damaged).unwrap();
        prepare(dir.path()).unwrap();
        assert_eq!(fs::metadata(&older).unwrap().len(), last as u64 + 1);
        fs::write(&newer, &bytes).unwrap();
        prepare(dir.path()).unwrap();
        fs::write(&older, &damaged).unwrap();
        assert!(matches!(prepare(dir.path()), Err(Error::Corrupt { path, .. }) if path == older));
    }

    #[test]
    fn a_creation_without_a_journal_is_begun_again() {
        let dir = tempfile::tempdir().unwrap();
        let current = dir.path().join(CURRENT);
        prepare(&dir.path().join("missing")).unwrap();
        for (file, is_begun_again) in
            [("MANIFEST-000001", true), ("000007.sst", false), ("000004.log", false)]
        {
            fs::write(&current, "").unwrap();
            fs::write(dir.path().join(file), "").unwrap();
            prepare(dir.path()).unwrap();
            assert_eq!(current.exists(), !is_begun_again, "{file}");
        }
    }
}
