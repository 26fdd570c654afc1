//! Reads fjall's journals, which are its WAL.
//!
//! The format is that of fjall 3, with little-endian integers. A file is preallocated, so zeros
//! follow its last batch. Each batch is a header, a sequence of items and a trailer. No release
//! has compressed an item, or written another kind of item.
//!
//! ```text
//! header:   1 | items u32 | sequence number u64
//! item:     2 | kind u8 | compression u8 | keyspace u64 | key length u16 | value length u32
//!             | stored length u32 | key | value
//! trailer:  3 | XXH3 of the items u64 | "FJL" 3
//! ```
//!
//! **A torn tail is dropped.** After a power failure, any subset of the unsynced pages may be on
//! disk. A missing page reads as zeros and is called a hole. A batch with a hole was never fsynced,
//! so neither it nor any later batch was acknowledged as durable. Any other bad batch only counts as
//! torn if no valid batch follows. A journal is fsynced before the next one starts.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use disk::{Error, Result};
use engine::offline::Entry;
use lsm_tree::ValueType;
use xxhash_rust::xxh3::Xxh3;

use crate::files::{self, corrupt};

// The first byte of each part of a batch.
const HEADER_TAG: u8 = 1;
const ITEM_TAG: u8 = 2;
const TRAILER_TAG: u8 = 3;

const END_MAGIC: [u8; 4] = *b"FJL\x03";

/// The unit of atomic writes. An unsynced page may have only some of its sectors on disk.
const SECTOR_BYTES: u64 = 512;

/// The result of reading one batch.
enum Batch {
    /// The entries of a batch with a valid checksum, each with its keyspace.
    Valid(Vec<(u64, Entry)>),
    /// A complete batch whose checksum or item count does not match.
    Mismatch,
    /// A batch whose end cannot be found.
    Incomplete,
    /// The end of the journal.
    None,
}

/// Returns the paths of the journals in `dir`, oldest first.
pub(super) fn paths(dir: &Path) -> Result<Vec<PathBuf>> {
    let number = |path: &PathBuf| files::name(path).strip_suffix(".jnl")?.parse::<u64>().ok();
    let mut paths = files::list(dir)?;
    paths.retain(|path| number(path).is_some());
    paths.sort_unstable_by_key(number);
    Ok(paths)
}

/// Passes each entry of the journals in `dir` to `apply` with its keyspace, oldest first.
pub(super) fn replay(dir: &Path, apply: &mut dyn FnMut(u64, Entry) -> Result<()>) -> Result<()> {
    // The error to report if a valid batch follows a bad one.
    let mut damage = None;

    for path in paths(dir)? {
        let failed = |error| Error::io("journal read", &path, error);
        let mut reader = BufReader::with_capacity(64 << 10, File::open(&path).map_err(failed)?);
        loop {
            let start = reader.stream_position().map_err(failed)?;
            let bad_batch = || corrupt(&path, format!("the batch at offset {start} is invalid"));
            match read_batch(&mut reader).map_err(failed)? {
                Batch::Valid(entries) => match damage {
                    Some(error) => return Err(error),
                    None => entries.into_iter().try_for_each(|(id, entry)| apply(id, entry))?,
                },
                Batch::Mismatch if damage.is_some() => {}
                Batch::Mismatch => {
                    damage = Some(bad_batch());
                    if has_hole(&mut reader, start).map_err(failed)? {
                        break;
                    }
                }
                Batch::Incomplete => {
                    damage.get_or_insert_with(bad_batch);
                    break;
                }
                Batch::None => break,
            }
        }
    }

    if let Some(error) = damage {
        tracing::warn!(%error, "discarded a torn write at the end of fjall's journal");
    }
    Ok(())
}

/// Returns true if a whole sector between `start` and the reader's position is all zeros.
fn has_hole(reader: &mut BufReader<File>, start: u64) -> io::Result<bool> {
    let mut sector = [0; SECTOR_BYTES as usize];
    for number in start.div_ceil(SECTOR_BYTES)..reader.stream_position()? / SECTOR_BYTES {
        reader.get_ref().read_exact_at(&mut sector, number * SECTOR_BYTES)?;
        if sector.iter().all(|byte| *byte == 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn read_batch(reader: &mut BufReader<File>) -> io::Result<Batch> {
    if matches!(reader.fill_buf()?, [] | [0, ..]) {
        return Ok(Batch::None);
    }
    match read_started_batch(reader) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Batch::Incomplete),
        batch => batch,
    }
}

fn read_started_batch(reader: &mut impl Read) -> io::Result<Batch> {
    if array(reader)? != [HEADER_TAG] {
        return Ok(Batch::Incomplete);
    }
    let count = u32::from_le_bytes(array(reader)?);
    let seqno = u64::from_le_bytes(array(reader)?);

    let mut entries = Vec::new();
    let mut hash = Xxh3::new();
    loop {
        match array(reader)? {
            [ITEM_TAG] => entries.push(read_item(reader, seqno, &mut hash)?),
            [TRAILER_TAG] => break,
            _ => return Ok(Batch::Incomplete),
        }
    }

    let checksum = u64::from_le_bytes(array(reader)?);
    if array(reader)? != END_MAGIC {
        return Ok(Batch::Incomplete);
    }
    let is_valid = entries.len() == count as usize && hash.digest() == checksum;
    let entries: Option<Vec<_>> = entries.into_iter().collect();
    Ok(entries.filter(|_| is_valid).map_or(Batch::Mismatch, Batch::Valid))
}

/// Reads an item after its tag, and adds it to `hash`. Returns `None` if no release can have
/// written it.
fn read_item(
    reader: &mut impl Read,
    seqno: u64,
    hash: &mut Xxh3,
) -> io::Result<Option<(u64, Entry)>> {
    let header: [u8; 20] = array(reader)?;
    let fields = &mut &header[..];
    let [kind, compression] = array(fields)?;
    let keyspace = u64::from_le_bytes(array(fields)?);
    let key_len = u16::from_le_bytes(array(fields)?);
    let _value_len = array::<4>(fields)?;
    let stored_len = u32::from_le_bytes(array(fields)?);

    let key = bytes(reader, key_len.into())?;
    let value = bytes(reader, stored_len.into())?;
    for part in [&[ITEM_TAG], &header[..], &key, &value] {
        hash.update(part);
    }

    let kind = match (kind, compression, key_len) {
        (0, 0, 1..) => ValueType::Value,
        (1, 0, 1..) => ValueType::Tombstone,
        _ => return Ok(None),
    };
    Ok(Some((keyspace, Entry::from_components(key, value, seqno, kind))))
}

fn array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Reads `len` bytes. The length may be corrupt, so the buffer only grows with the data.
fn bytes(reader: &mut impl Read, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(len.min(64 << 10) as usize);
    if (reader.take(len).read_to_end(&mut bytes)? as u64) < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}
