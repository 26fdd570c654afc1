//! Makes sure of fjall's journals before fjall reads them.
//!
//! **What is read is written again.** After a failed sync the machine has the pages in its memory and takes them for written. A
//! process that starts then reads them, and no sync of its own writes them: the next power cut would take what others have
//! relied on meanwhile. So a start writes what it finds once more, in its place, which also a full disk has room for, and syncs
//! that. It costs as much as copying the two newest journals, of about 64 MiB each at most.
//!
//! **A torn end is cut off.** A power cut may leave the pages that were not synced in any combination. fjall drops a batch
//! that ends early, or that has a hole where it expects a record. But it refuses to open when the hole lies inside of a large
//! value and the end of the batch is there: the checksum is wrong, and it can't know why. Nobody was told that such a batch
//! is durable, nor those behind it. So the journal ends before a batch that has a hole, and before one that is damaged
//! otherwise if no sound batch follows. If one does, that is no torn end, and fjall refuses.
//!
//! The layout is that of fjall 3. A batch is `1 | items u32 | number u64`, then per item
//! `2 | kind u8 | compression u8 | keyspace u64 | key length u16 | value length u32 | stored length u32 | key |
//! value` (or `4 | keyspace u64` for a cleared keyspace), then `3 | XXH3 of the items u64 | "FJL" 3`; integers are
//! little-endian. The file is longer than its batches, with zeros behind.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufReader, Read, Seek},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use xxhash_rust::xxh3::Xxh3;

use crate::{Error, Result};

const END_MAGIC: [u8; 4] = *b"FJL\x03";

/// Journals of which a failed sync may have left something in memory alone. A thread of fjall begins a new one when a sync of
/// the one before has succeeded, also if another thread was told of a failure right before.
const UNCERTAIN: usize = 2;

/// What a disk writes as a whole: of a page that was not synced, some of these may be there.
const SECTOR: usize = 512;

/// Bytes that are written again at once.
const PIECE: u64 = 1 << 20;

/// What is found where a batch may begin.
#[derive(Debug, PartialEq)]
enum Found {
    /// A batch whose checksum is right.
    Batch,
    /// A batch from begin to end whose content is not what was written.
    Damaged,
    /// No batch, or one that does not end. fjall takes it for the end of the journal.
    Nothing,
}

/// How far a journal can be read.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Contents {
    /// Where its sound batches end.
    end: u64,
    /// Whether what follows is a torn batch that fjall would stumble over.
    is_torn: bool,
}

/// Writes again, durably, what the newest journals in `dir` have, and cuts a torn end off the last one.
pub(super) fn make_durable(dir: &Path) -> Result<()> {
    let journals = journals(dir).map_err(failed("listing of the journals", dir))?;
    for (age, (_, path)) in journals.iter().rev().take(UNCERTAIN).enumerate() {
        let make_durable = || {
            let contents = read(path)?;
            let file = OpenOptions::new().read(true).write(true).open(path)?;
            write_again(&file, contents.end)?;
            // An older one is whole, or fjall says what is wrong with it.
            let len =
                if age == 0 && contents.is_torn { contents.end } else { file.metadata()?.len() };
            // The length may be forgotten as well, unless it changes.
            file.set_len(len + 1)?;
            file.set_len(len)?;
            file.sync_all()
        };
        make_durable().map_err(failed("sync of the journal", path))?;
    }
    Ok(())
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { operation, path, source: Arc::new(source) }
}

/// The journals in a folder and their numbers, oldest first.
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
    journals.sort();
    Ok(journals)
}

/// Whether a journal has a batch: the first byte of one is not zero.
pub(super) fn is_used(journal: &File) -> io::Result<bool> {
    let mut first = [0];
    Ok(journal.read_at(&mut first, 0)? == 1 && first != [0])
}

/// Writes the first `end` bytes of a file once more, as they are. Nobody else changes them meanwhile.
fn write_again(file: &File, end: u64) -> io::Result<()> {
    let mut piece = Vec::new();
    let mut at = 0;
    while at < end {
        piece.resize((end - at).min(PIECE) as usize, 0);
        file.read_exact_at(&mut piece, at)?;
        file.write_all_at(&piece, at)?;
        at += piece.len() as u64;
    }
    Ok(())
}

/// Writes again what a journal has, for a handle that was opened too late to be told of an earlier failure. Nobody writes to it
/// meanwhile.
pub(super) fn write_contents_again(path: &Path, file: &File) -> io::Result<()> {
    write_again(file, read(path)?.end)
}

/// Reads a journal up to its end.
fn read(journal: &Path) -> io::Result<Contents> {
    let file = File::open(journal)?;
    let mut reader = BufReader::with_capacity(64 << 10, file.try_clone()?);
    loop {
        let end = reader.stream_position()?;
        match next_batch(&mut reader)? {
            Found::Batch => {}
            Found::Nothing => return Ok(Contents { end, is_torn: false }),
            Found::Damaged => {
                let is_torn = has_hole(&file, end, reader.stream_position()?)? || {
                    // Others behind it may have been torn as well.
                    loop {
                        match next_batch(&mut reader)? {
                            Found::Batch => break false,
                            Found::Damaged => {}
                            Found::Nothing => break true,
                        }
                    }
                };
                return Ok(Contents { end, is_torn });
            }
        }
    }
}

/// Whether a sector between two places has nothing but zeros, as one has that never got to the disk.
fn has_hole(file: &File, start: u64, end: u64) -> io::Result<bool> {
    let mut at = start.next_multiple_of(SECTOR as u64);
    let mut sector = [0; SECTOR];
    while at + SECTOR as u64 <= end {
        file.read_exact_at(&mut sector, at)?;
        if sector == [0; SECTOR] {
            return Ok(true);
        }
        at += SECTOR as u64;
    }
    Ok(false)
}

fn next_batch(reader: &mut BufReader<File>) -> io::Result<Found> {
    match read_batch(reader) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Found::Nothing),
        result => result,
    }
}

fn read_batch(reader: &mut BufReader<File>) -> io::Result<Found> {
    let start: [u8; 13] = array(reader)?;
    if start[0] != 1 {
        reader.seek_relative(-13)?;
        return Ok(Found::Nothing);
    }
    let announced = u32::from_le_bytes([start[1], start[2], start[3], start[4]]);
    let (mut items, mut hash) = (0, Xxh3::new());
    loop {
        match array(reader)? {
            [2] => {
                let header: [u8; 20] = array(reader)?;
                let key = u16::from_le_bytes([header[10], header[11]]);
                let value = u32::from_le_bytes([header[16], header[17], header[18], header[19]]);
                hash.update(&[2]);
                hash.update(&header);
                skip(reader, u64::from(key) + u64::from(value), &mut hash)?;
                items += 1;
            }
            [4] => {
                hash.update(&[4]);
                hash.update(&array::<8>(reader)?);
                items += 1;
            }
            [3] => {
                let checksum = u64::from_le_bytes(array(reader)?);
                if array(reader)? != END_MAGIC {
                    return Ok(Found::Nothing);
                }
                let is_sound = items == announced && hash.digest() == checksum;
                return Ok(if is_sound { Found::Batch } else { Found::Damaged });
            }
            _ => return Ok(Found::Nothing),
        }
    }
}

fn array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Hashes the next `len` bytes without keeping them: a damaged length may be any.
fn skip(reader: &mut impl Read, len: u64, hash: &mut Xxh3) -> io::Result<()> {
    let mut chunk = [0; 4096];
    let mut left = len;
    while 0 < left {
        let part = usize::try_from(left).unwrap_or(usize::MAX).min(chunk.len());
        reader.read_exact(&mut chunk[..part])?;
        hash.update(&chunk[..part]);
        left -= part as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use types::Bytes;

    use super::*;
    use crate::{
        Engine, Family, Options, WriteBatch, contract::disk::content_end, fjall::FjallEngine,
    };

    fn batch(number: u8, large: usize) -> WriteBatch {
        let mut batch = WriteBatch::new();
        batch.put(Family::Default, vec![number], vec![number; large]);
        batch.put(Family::Lock, vec![number], vec![number; 10]);
        batch.delete(Family::Write, vec![number]);
        batch
    }

    fn open(dir: &Path) -> Result<FjallEngine> {
        FjallEngine::open(dir, &Options::default())
    }

    /// Three batches; where each ends.
    fn written(dir: &Path) -> Vec<u64> {
        let engine = open(dir).unwrap();
        let ends = (0..3).map(|number| {
            engine.write(batch(number, 40_000)).unwrap();
            let bytes = fs::read(dir.join("0.jnl")).unwrap();
            content_end(&bytes) as u64
        });
        ends.collect()
    }

    fn hole(dir: &Path, at: u64) {
        let mut bytes = fs::read(dir.join("0.jnl")).unwrap();
        bytes[at as usize..][..4096].fill(0);
        bytes.truncate(content_end(&bytes) + 1000);
        fs::write(dir.join("0.jnl"), bytes).unwrap();
    }

    fn values(dir: &Path) -> Vec<Option<Bytes>> {
        let snapshot = open(dir).unwrap().snapshot().unwrap();
        (0..4_u8).map(|number| snapshot.get(Family::Default, &[number]).unwrap()).collect()
    }

    #[test]
    fn a_sound_journal_keeps_its_length() {
        let dir = tempfile::tempdir().unwrap();
        make_durable(dir.path()).unwrap();
        let ends = written(dir.path());
        let journal = dir.path().join("0.jnl");
        let before = fs::metadata(&journal).unwrap().len();
        make_durable(dir.path()).unwrap();
        assert_eq!(fs::metadata(&journal).unwrap().len(), before);
        assert_eq!(read(&journal).unwrap(), Contents { end: ends[2], is_torn: false });
        let mut reader = BufReader::new(File::open(&journal).unwrap());
        for end in ends {
            assert_eq!(next_batch(&mut reader).unwrap(), Found::Batch);
            assert_eq!(reader.stream_position().unwrap(), end);
        }
        assert_eq!(next_batch(&mut reader).unwrap(), Found::Nothing);
    }

    #[test]
    fn a_hole_in_the_last_batch_costs_that_batch() {
        let dir = tempfile::tempdir().unwrap();
        let ends = written(dir.path());
        hole(dir.path(), ends[1] + 10_000);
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
    fn holes_cost_the_first_batch_that_has_one_and_all_behind_it() {
        for holes in [vec![0, 1], vec![0]] {
            let dir = tempfile::tempdir().unwrap();
            let ends = written(dir.path());
            holes.iter().for_each(|&before| hole(dir.path(), ends[before] + 10_000));
            assert_eq!(values(dir.path()).iter().filter(|value| value.is_some()).count(), 1);
        }
    }

    #[test]
    fn other_damage_before_a_sound_batch_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let ends = written(dir.path());
        let journal = OpenOptions::new().write(true).open(dir.path().join("0.jnl")).unwrap();
        journal.write_all_at(&[0xff], ends[0] + 10_000).unwrap();
        let contents = read(&dir.path().join("0.jnl")).unwrap();
        assert_eq!(contents, Contents { end: ends[0], is_torn: false });
        assert!(matches!(open(dir.path()), Err(Error::Corrupt { .. })));
    }
}
