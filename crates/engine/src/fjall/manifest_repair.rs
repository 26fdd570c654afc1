//! Repairs the checksum mismatch that arises when fjall writes the same manifest file twice.
//!
//! fjall writes the manifest `v<number>`, fsyncs it, and then records its number and checksum in
//! the file `current`. If the last fsync of that sequence fails, fjall considers the manifest
//! uncommitted even though `current` refers to it. Another thread then writes the next manifest
//! under the same number, overwriting the first version. If the process dies before updating
//! `current` again, `current` holds the checksum of the overwritten version.
//!
//! No data is lost in this case. Both versions were derived from the previous manifest. Until a new
//! manifest is committed, fjall keeps the previous manifest's SSTs and the journals of the data
//! being flushed. The repair therefore adopts the second version if that version is complete. If
//! none of the second version reached the disk, the file is empty, and the repair falls back to the
//! previous manifest. This fallback cannot discard a committed manifest. fjall fsyncs a manifest
//! before `current` refers to it, so the file can only be empty if it was being overwritten.
//!
//! If a single flipped bit explains the mismatch, it is treated as corruption and is not repaired.
//!
//! The format is that of lsm-tree 3.1, with little-endian integers. A manifest holds its sections,
//! then a table of contents (TOC), then a trailer:
//!
//! - The trailer is `"SFA!" 1 0 | XXH3 of the TOC u128 | TOC offset u64 | TOC length u64`.
//! - The TOC is `"TOC!" | sections u32`, then for each section
//!   `start u64 | length u64 | name length u16 | name`.
//! - The section `tables` is `levels u8`, for each level `runs u8`, for each run `tables u32`, and
//!   for each SST `number u64 | 0 | XXH3 u128 | sequence number u64`.

use std::{fs, io, path::Path};

use runtime::{Fs, real::RealFs};
use types::codec::{DecodeError, Reader};
use xxhash_rust::xxh3::xxh3_128;

use super::{rollback, startup};

const TRAILER_MAGIC: &[u8] = b"SFA!\x01\0";

/// The size of the trailer that follows the table of contents.
const TRAILER_BYTES: usize = TRAILER_MAGIC.len() + 16 + 8 + 8;

/// Tries to repair a manifest checksum mismatch, by making the keyspace's `current` file refer to a
/// complete manifest. `number` and `checksum` are the values stored in `current`. `contents` is the
/// data of manifest `number`, and does not match `checksum`.
///
/// Only one cause of a mismatch is repaired: fjall overwrote the manifest after a failed fsync and
/// did not update `current`. Returns true after a repair. For any other mismatch, returns false
/// without changing anything.
pub(super) fn repair_current(
    keyspace: &Path,
    number: u64,
    checksum: u128,
    contents: &[u8],
) -> io::Result<bool> {
    let path = |number: u64| keyspace.join(format!("v{number}"));

    // fjall can only have overwritten the newest manifest. If a manifest with a higher number
    // exists, the mismatch has another cause, such as a corrupt number in `current`.
    if path(number + 1).try_exists()? {
        return Ok(false);
    }

    // Fall back to the previous manifest if the contents of this one never reached the disk.
    let (number, manifest) = match number.checked_sub(1) {
        Some(before) if is_unwritten(contents) => match fs::read(path(before)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            manifest => (before, manifest?),
        },
        _ => (number, contents.to_owned()),
    };

    // The chosen manifest must be well formed, and all its SSTs must exist.
    let Ok(tables) = tables(&manifest) else { return Ok(false) };
    for table in tables {
        if !keyspace.join("tables").join(table.to_string()).try_exists()? {
            return Ok(false);
        }
    }
    if is_single_bit_flip(contents, checksum) {
        return Ok(false);
    }

    // The manifest's own fsync may have failed too, leaving its data only in the page cache.
    // Rewrite and fsync the manifest before `current` refers to it.
    startup::rewrite(&path(number), &manifest)?;
    let current = rollback::encode_current(number, &manifest);
    RealFs::new().replace(&keyspace.join("current"), &current)?;
    Ok(true)
}

/// Returns true if the manifest's data never reached the disk. After a power failure, such a file
/// is either empty or has zeros in place of its trailer.
fn is_unwritten(manifest: &[u8]) -> bool {
    manifest.iter().rev().take(TRAILER_BYTES).all(|byte| *byte == 0)
}

/// Returns true if flipping a single bit, in either `manifest` or `checksum`, would make the
/// checksum match. Trying every bit takes about a second for a manifest that lists a thousand SSTs.
fn is_single_bit_flip(manifest: &[u8], checksum: u128) -> bool {
    let mut manifest = manifest.to_owned();
    (xxh3_128(&manifest) ^ checksum).is_power_of_two()
        || (0..manifest.len() * 8).any(|bit| {
            let byte = bit / 8;
            let mask = 1 << (bit % 8);
            manifest[byte] ^= mask;
            let fits = xxh3_128(&manifest) == checksum;
            manifest[byte] ^= mask;
            fits
        })
}

/// Returns the numbers of the SSTs that a manifest lists, or an error if the manifest is incomplete
/// or malformed.
fn tables(manifest: &[u8]) -> Result<Vec<u64>, DecodeError> {
    const MALFORMED: DecodeError = DecodeError::Invalid("manifest");
    let part = |start: u64, len: u64| {
        let start = usize::try_from(start).ok()?;
        let len = usize::try_from(len).ok()?;
        manifest.get(start..start.checked_add(len)?)
    };

    // The trailer locates the table of contents.
    let mut trailer = Reader::new(manifest.last_chunk::<TRAILER_BYTES>().ok_or(MALFORMED)?);
    let magic = trailer.take(TRAILER_MAGIC.len())?;
    let checksum = trailer.take(16)?;
    let toc = part(trailer.u64()?.swap_bytes(), trailer.u64()?.swap_bytes()).ok_or(MALFORMED)?;
    if magic != TRAILER_MAGIC || checksum != xxh3_128(toc).to_le_bytes() {
        return Err(MALFORMED);
    }

    // The table of contents locates the section that lists the SSTs.
    let mut toc = Reader::new(toc);
    let mut section = None;
    toc.take(4)?;
    for _ in 0..toc.u32()?.swap_bytes() {
        let found = part(toc.u64()?.swap_bytes(), toc.u64()?.swap_bytes());
        let name_len = toc.u16()?.swap_bytes();
        if toc.take(name_len.into())? == b"tables" {
            section = found;
        }
    }

    let mut section = Reader::new(section.ok_or(MALFORMED)?);
    let mut tables = Vec::new();
    for _level in 0..section.u8()? {
        for _run in 0..section.u8()? {
            for _table in 0..section.u32()?.swap_bytes() {
                tables.push(section.u64()?.swap_bytes());
                section.take(1 + 16 + 8)?;
            }
        }
    }
    section.finish()?;
    Ok(tables)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::{
        Engine, Error, Result,
        contract::disk::{copy_dir, count_numbered, write_numbered},
        fjall::OldRelease,
    };

    fn open(dir: &Path) -> Result<OldRelease> {
        OldRelease::open(dir)
    }

    /// Returns the directory, current manifest number and manifest contents of the given keyspace.
    fn manifest(dir: &Path, keyspace: u32) -> (PathBuf, u64, Vec<u8>) {
        let keyspace = dir.join("keyspaces").join(keyspace.to_string());
        let current = fs::read(keyspace.join("current")).unwrap();
        let number = u64::from_le_bytes(current[..8].try_into().unwrap());
        let manifest = fs::read(keyspace.join(format!("v{number}"))).unwrap();
        (keyspace, number, manifest)
    }

    /// Creates a database with two numbered batches, each flushed to its own SST. Returns the first
    /// column family's manifest as of the first flush.
    fn flushed_twice(dir: &Path) -> Vec<u8> {
        let engine = open(dir).unwrap();
        write_numbered(&engine, 0).unwrap();
        engine.flush().unwrap();
        let before = manifest(dir, 1).2;
        write_numbered(&engine, 1).unwrap();
        engine.flush().unwrap();
        before
    }

    #[test]
    fn manifest_parser_returns_all_ssts() {
        let dir = tempfile::tempdir().unwrap();
        let before = flushed_twice(dir.path());
        let (keyspace, _, newest) = manifest(dir.path(), 1);
        let [before, mut newest] = [before, newest].map(|manifest| tables(&manifest).unwrap());
        assert_eq!((before.len(), newest.len()), (1, 2));
        newest.sort();
        let mut files: Vec<u64> = fs::read_dir(keyspace.join("tables"))
            .unwrap()
            .map(|file| file.unwrap().file_name().to_str().unwrap().parse().unwrap())
            .collect();
        files.sort();
        assert_eq!(newest, files);
    }

    #[test]
    fn twice_written_manifest_is_repaired_without_loss() {
        let dir = tempfile::tempdir().unwrap();
        let intact = dir.path().join("intact");
        let before = flushed_twice(&intact);
        let len = manifest(&intact, 1).2.len();

        // Overwrite the newest manifest with different contents. `current` still holds the checksum
        // of the original contents, which list both SSTs.
        for (case, second) in
            [("previous", before.clone()), ("empty", Vec::new()), ("zeros", vec![0; len])]
        {
            let dir = dir.path().join(case);
            copy_dir(&intact, &dir).unwrap();
            let (keyspace, number, _) = manifest(&dir, 1);
            fs::write(keyspace.join(format!("v{}", number - 1)), &before).unwrap();
            fs::write(keyspace.join(format!("v{number}")), second).unwrap();

            for round in 0..2 {
                let engine = open(&dir).unwrap_or_else(|error| panic!("{case}: {error}"));
                assert_eq!(count_numbered(&engine).unwrap(), 2 + round, "{case}");
                write_numbered(&engine, 2 + round).unwrap();
            }
        }
    }

    /// A function that corrupts a keyspace. Its arguments are the keyspace directory, the newest
    /// manifest number and the contents of the previous manifest.
    type Corruption = fn(&Path, u64, &[u8]);

    #[test]
    fn unrepairable_manifest_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let intact = dir.path().join("intact");
        let before = flushed_twice(&intact);

        let cases: [(&str, Corruption); 4] = [
            ("previous manifest is missing", |keyspace, number, _| {
                // fjall may already have deleted this file.
                let _ = fs::remove_file(keyspace.join(format!("v{}", number - 1)));
                fs::write(keyspace.join(format!("v{number}")), "").unwrap();
            }),
            ("previous manifest lists a missing SST", |keyspace, number, before| {
                fs::write(keyspace.join(format!("v{}", number - 1)), before).unwrap();
                fs::write(keyspace.join(format!("v{number}")), "").unwrap();
                let table = tables(before).unwrap()[0];
                fs::remove_file(keyspace.join("tables").join(table.to_string())).unwrap();
            }),
            ("a newer manifest exists", |keyspace, number, before| {
                fs::write(keyspace.join(format!("v{number}")), before).unwrap();
                fs::write(keyspace.join(format!("v{}", number + 1)), before).unwrap();
            }),
            ("manifest holds garbage", |keyspace, number, before| {
                fs::write(keyspace.join(format!("v{}", number - 1)), before).unwrap();
                fs::write(keyspace.join(format!("v{number}")), [7; 300]).unwrap();
            }),
        ];

        for (case, corrupt) in cases {
            let dir = dir.path().join(case);
            copy_dir(&intact, &dir).unwrap();
            let (keyspace, number, _) = manifest(&dir, 1);
            corrupt(&keyspace, number, &before);
            for _ in 0..2 {
                assert!(matches!(open(&dir), Err(Error::Corrupt { .. })), "{case}");
            }
        }
    }
}
