//! Validates and repairs fjall's journals (its WAL files) before fjall opens them.
//!
//! **Recovered data is rewritten.** After a failed fsync, the kernel keeps the pages in the page
//! cache but marks them clean. A restarted process can read these pages, but its fsyncs do not
//! write them to disk. The process would report the data as durable, and the next power failure
//! would lose it. Startup therefore rewrites the journal contents and fsyncs them. The rewrite is
//! in place, so it also works on a full disk. It costs as much as copying the two newest journals,
//! each at most about 64 MiB.
//!
//! **A torn tail is truncated.** After a power failure, any subset of the unsynced pages may be on
//! disk. A missing page reads as zeros and is called a hole. fjall drops a batch that ends early or
//! has a hole in place of a record. But if the hole is inside a large value and the end of the
//! batch is present, fjall sees a checksum mismatch and fails to open. A batch with a hole was
//! never fsynced, so neither it nor any later batch was acknowledged as durable. The journal is
//! therefore truncated before such a batch. It is also truncated before a corrupt batch if no valid
//! batch follows. If a valid batch does follow, the corruption is not a torn write, and fjall
//! reports the error.
//!
//! The format is that of fjall 3, with little-endian integers. The file is preallocated, so zeros
//! follow the last batch. Each batch is a header, a sequence of items and a trailer. An item either
//! writes a key or clears a keyspace.
//!
//! ```text
//! header:   1 | items u32 | number u64
//! write:    2 | kind u8 | compression u8 | keyspace u64 | key length u16 | value length u32
//!             | stored length u32 | key | value
//! clear:    4 | keyspace u64
//! trailer:  3 | XXH3 of the items u64 | "FJL" 3
//! ```

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufReader, Read, Seek},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use xxhash_rust::xxh3::Xxh3;

use crate::{Error, Result};

// The first byte of each part of a batch.
const HEADER_TAG: u8 = 1;
const WRITE_TAG: u8 = 2;
const TRAILER_TAG: u8 = 3;
const CLEAR_TAG: u8 = 4;

const END_MAGIC: [u8; 4] = *b"FJL\x03";

/// The number of newest journals (WAL files) that startup rewrites, in case a failed fsync left
/// their data only in the page cache. The failure can affect the second-newest journal too, because
/// one fjall thread can start a new journal just after another thread has failed to fsync the old
/// journal.
const JOURNALS_TO_REWRITE: usize = 2;

/// The size of a disk sector, the unit of atomic writes. An unsynced page may have only some of its
/// sectors on disk.
const SECTOR_BYTES: usize = 512;

/// The number of bytes to read and write at a time when rewriting a journal file.
const CHUNK_BYTES: u64 = 1 << 20;

/// The result of reading one batch from a journal.
#[derive(Debug, PartialEq)]
enum BatchState {
    /// A batch with a valid checksum.
    Valid,
    /// A complete batch whose checksum or item count does not match.
    Corrupt,
    /// No batch, or an incomplete one. fjall treats this as the end of the journal.
    End,
}

/// The result of scanning a journal.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Contents {
    /// The offset at which the valid batches end.
    end: u64,
    /// True if the valid batches are followed by a partially written (torn) batch. The torn batch
    /// must be truncated, or fjall would report it as corruption.
    is_torn: bool,
}

/// Makes the newest journals (WAL files) in `dir` durable by rewriting and fsyncing them. If the
/// last journal ends with a torn write, truncates the torn part.
pub(super) fn make_durable(dir: &Path) -> Result<()> {
    let journals = journals(dir).map_err(io_error("WAL listing", dir))?;
    for (age, (_, path)) in journals.iter().rev().take(JOURNALS_TO_REWRITE).enumerate() {
        let make_durable = || {
            let contents = read(path)?;
            let file = OpenOptions::new().read(true).write(true).open(path)?;
            rewrite(&file, contents.end)?;

            // Only the newest journal (`age == 0`) can end with a torn write. A bad batch in an
            // older journal is real corruption, so leave it for fjall to report.
            let len =
                if age == 0 && contents.is_torn { contents.end } else { file.metadata()?.len() };

            // After a failed fsync, the file length may not be durable either. Change the length
            // and restore it. This marks the inode dirty, so the fsync below writes the length to
            // disk.
            file.set_len(len + 1)?;
            file.set_len(len)?;
            file.sync_all()
        };
        make_durable().map_err(io_error("WAL fsync", path))?;
    }
    Ok(())
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { operation, path, source: Arc::new(source) }
}

/// Returns the numbers and paths of the journals in `dir`, oldest first.
pub(super) fn journals(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut journals = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let number = path
            .file_name()
            .and_then(|name| name.to_str()?.strip_suffix(".jnl")?.parse::<u64>().ok());
        journals.extend(number.map(|number| (number, path)));
    }
    journals.sort_unstable();
    Ok(journals)
}

/// Returns true if the journal file holds at least one batch. Checking the first byte is enough,
/// because a batch starts with a non-zero byte and unused space is all zeros.
pub(super) fn has_batches(journal: &File) -> io::Result<bool> {
    let mut first = [0];
    Ok(journal.read_at(&mut first, 0)? == 1 && first != [0])
}

/// Rewrites the first `end` bytes of a file with the same contents. This marks the pages dirty, so
/// that the next fsync writes them to disk. The file must not be modified concurrently.
fn rewrite(file: &File, end: u64) -> io::Result<()> {
    let mut chunk = Vec::new();
    let mut at = 0;
    while at < end {
        chunk.resize((end - at).min(CHUNK_BYTES) as usize, 0);
        file.read_exact_at(&mut chunk, at)?;
        file.write_all_at(&chunk, at)?;
        at += chunk.len() as u64;
    }
    Ok(())
}

/// Scans a journal to find the end of its valid batches and to detect a torn tail.
fn read(journal: &Path) -> io::Result<Contents> {
    let file = File::open(journal)?;
    let mut reader = BufReader::with_capacity(64 << 10, file.try_clone()?);
    loop {
        let end = reader.stream_position()?;
        match next_batch(&mut reader)? {
            BatchState::Valid => {}
            BatchState::End => return Ok(Contents { end, is_torn: false }),
            BatchState::Corrupt => {
                // A corrupt batch without an unwritten sector is only treated as a torn write if no
                // valid batch follows.
                let is_torn = has_hole(&file, end, reader.stream_position()?)?
                    || !has_valid_batch(&mut reader)?;
                return Ok(Contents { end, is_torn });
            }
        }
    }
}

/// Returns true if any full sector between `start` and `end` is all zeros. An all-zero sector most
/// likely never reached the disk.
fn has_hole(file: &File, start: u64, end: u64) -> io::Result<bool> {
    let mut at = start.next_multiple_of(SECTOR_BYTES as u64);
    let mut sector = [0; SECTOR_BYTES];
    while at + SECTOR_BYTES as u64 <= end {
        file.read_exact_at(&mut sector, at)?;
        if sector == [0; SECTOR_BYTES] {
            return Ok(true);
        }
        at += SECTOR_BYTES as u64;
    }
    Ok(false)
}

/// Returns whether the rest of the journal has a valid batch. Skips corrupt batches, because they
/// may be torn too.
fn has_valid_batch(reader: &mut BufReader<File>) -> io::Result<bool> {
    loop {
        match next_batch(reader)? {
            BatchState::Valid => return Ok(true),
            BatchState::Corrupt => {}
            BatchState::End => return Ok(false),
        }
    }
}

fn next_batch(reader: &mut BufReader<File>) -> io::Result<BatchState> {
    match read_batch(reader) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(BatchState::End),
        result => result,
    }
}

fn read_batch(reader: &mut BufReader<File>) -> io::Result<BatchState> {
    let start: [u8; 13] = array(reader)?;
    if start[0] != HEADER_TAG {
        reader.seek_relative(-13)?;
        return Ok(BatchState::End);
    }

    let expected_items = u32::from_le_bytes([start[1], start[2], start[3], start[4]]);
    let mut items = 0;
    let mut hash = Xxh3::new();
    loop {
        match array(reader)? {
            [WRITE_TAG] => {
                let header: [u8; 20] = array(reader)?;
                let key_len = u16::from_le_bytes([header[10], header[11]]);
                let value_len =
                    u32::from_le_bytes([header[16], header[17], header[18], header[19]]);
                hash.update(&[WRITE_TAG]);
                hash.update(&header);
                hash_bytes(reader, u64::from(key_len) + u64::from(value_len), &mut hash)?;
                items += 1;
            }
            [CLEAR_TAG] => {
                hash.update(&[CLEAR_TAG]);
                hash.update(&array::<8>(reader)?);
                items += 1;
            }
            [TRAILER_TAG] => {
                let checksum = u64::from_le_bytes(array(reader)?);
                if array(reader)? != END_MAGIC {
                    return Ok(BatchState::End);
                }
                let is_valid = items == expected_items && hash.digest() == checksum;
                return Ok(if is_valid { BatchState::Valid } else { BatchState::Corrupt });
            }
            _ => return Ok(BatchState::End),
        }
    }
}

fn array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Feeds the next `len` bytes of `reader` into `hash`, one small chunk at a time. `len` comes from
/// the file and may be corrupt, so it is not safe to allocate a buffer of that size.
fn hash_bytes(reader: &mut impl Read, len: u64, hash: &mut Xxh3) -> io::Result<()> {
    let mut chunk = [0; 4096];
    let mut remaining = len;
    while remaining > 0 {
        let part = usize::try_from(remaining).unwrap_or(usize::MAX).min(chunk.len());
        reader.read_exact(&mut chunk[..part])?;
        hash.update(&chunk[..part]);
        remaining -= part as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use types::Bytes;

    use super::*;
    use crate::{ColumnFamily, Engine, WriteBatch, contract::disk::content_end, fjall::OldRelease};

    fn batch(number: u8, large: usize) -> WriteBatch {
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Default, vec![number], vec![number; large]);
        batch.put(ColumnFamily::Lock, vec![number], vec![number; 10]);
        batch.delete(ColumnFamily::Write, vec![number]);
        batch
    }

    fn open(dir: &Path) -> Result<OldRelease> {
        OldRelease::open(dir)
    }

    /// Writes three batches and returns the journal offset at which each ends.
    fn write_three_batches(dir: &Path) -> Vec<u64> {
        let engine = open(dir).unwrap();
        let ends = (0..3).map(|number| {
            engine.write(batch(number, 40_000)).unwrap();
            let bytes = fs::read(dir.join("0.jnl")).unwrap();
            content_end(&bytes) as u64
        });
        ends.collect()
    }

    fn zero_page(dir: &Path, at: u64) {
        let mut bytes = fs::read(dir.join("0.jnl")).unwrap();
        bytes[at as usize..][..4096].fill(0);
        bytes.truncate(content_end(&bytes) + 1000);
        fs::write(dir.join("0.jnl"), bytes).unwrap();
    }

    fn values(dir: &Path) -> Vec<Option<Bytes>> {
        let snapshot = open(dir).unwrap().snapshot().unwrap();
        (0..4_u8).map(|number| snapshot.get(ColumnFamily::Default, &[number]).unwrap()).collect()
    }

    #[test]
    fn valid_journal_is_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        make_durable(dir.path()).unwrap();
        let ends = write_three_batches(dir.path());
        let journal = dir.path().join("0.jnl");
        let before = fs::metadata(&journal).unwrap().len();
        make_durable(dir.path()).unwrap();
        assert_eq!(fs::metadata(&journal).unwrap().len(), before);
        assert_eq!(read(&journal).unwrap(), Contents { end: ends[2], is_torn: false });
        let mut reader = BufReader::new(File::open(&journal).unwrap());
        for end in ends {
            assert_eq!(next_batch(&mut reader).unwrap(), BatchState::Valid);
            assert_eq!(reader.stream_position().unwrap(), end);
        }
        assert_eq!(next_batch(&mut reader).unwrap(), BatchState::End);
    }

    #[test]
    fn hole_in_last_batch_drops_only_that_batch() {
        let dir = tempfile::tempdir().unwrap();
        let ends = write_three_batches(dir.path());
        zero_page(dir.path(), ends[1] + 10_000);
        let contents = read(&dir.path().join("0.jnl")).unwrap();
        assert_eq!(contents, Contents { end: ends[1], is_torn: true });
        assert_eq!(values(dir.path()).iter().filter(|value| value.is_some()).count(), 2);
        open(dir.path()).unwrap().write(batch(3, 5)).unwrap();
        assert_eq!(
            values(dir.path()).iter().map(Option::is_some).collect::<Vec<_>>(),
            [true, true, false, true]
        );
    }

    #[test]
    fn hole_drops_its_batch_and_all_later_ones() {
        for holes in [vec![0, 1], vec![0]] {
            let dir = tempfile::tempdir().unwrap();
            let ends = write_three_batches(dir.path());
            for &before in &holes {
                zero_page(dir.path(), ends[before] + 10_000);
            }
            assert_eq!(values(dir.path()).iter().filter(|value| value.is_some()).count(), 1);
        }
    }

    #[test]
    fn corruption_before_valid_batch_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let ends = write_three_batches(dir.path());
        let journal = OpenOptions::new().write(true).open(dir.path().join("0.jnl")).unwrap();
        journal.write_all_at(&[0xff], ends[0] + 10_000).unwrap();
        let contents = read(&dir.path().join("0.jnl")).unwrap();
        assert_eq!(contents, Contents { end: ends[0], is_torn: false });
        assert!(matches!(open(dir.path()), Err(Error::Corrupt { .. })));
    }
}
