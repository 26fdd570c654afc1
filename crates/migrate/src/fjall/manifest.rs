//! Reads the manifest of a fjall keyspace, which lists its SSTs.
//!
//! The format is that of lsm-tree 3.1, with little-endian integers. The file `current` holds
//! `number u64 | XXH3 of the manifest u128 | 0`, and the manifest is the file `v<number>`. A manifest
//! holds its sections, then a table of contents (TOC), then a trailer:
//!
//! - The trailer is `"SFA!" 1 0 | XXH3 of the TOC u128 | TOC offset u64 | TOC length u64`.
//! - The TOC is `"TOC!" | sections u32`, then for each section
//!   `start u64 | length u64 | name length u16 | name`.
//! - The section `tables` is `levels u8`, for each level `runs u8`, for each run `tables u32`, and
//!   for each SST `number u64 | 0 | XXH3 u128 | sequence number u64`.
//!
//! # A manifest that was written twice
//!
//! If the fsync of `current` fails, fjall considers the manifest uncommitted even though `current`
//! refers to it. Another thread then writes the next manifest under the same number. If the process
//! dies before updating `current` again, `current` holds the checksum of the overwritten version.
//!
//! No data is lost in this case. Both versions were derived from the previous manifest. Until a new
//! manifest is committed, fjall keeps the previous manifest's SSTs and the journals of the data
//! being flushed. The second version therefore applies if it is complete. If none of it reached the
//! disk, the previous manifest applies. That cannot discard a committed manifest: fjall fsyncs a
//! manifest before `current` refers to it, so the file can only be empty if it was being overwritten.

use std::path::Path;

use disk::Result;
use types::codec::{DecodeError, Reader};
use xxhash_rust::xxh3::xxh3_128;

use super::TABLES_DIR;
use crate::{
    files::{self, corrupt},
    manifest::Legacy,
};

const CURRENT_FILE: &str = "current";

const TRAILER_MAGIC: &[u8] = b"SFA!\x01\0";
const TRAILER_BYTES: usize = TRAILER_MAGIC.len() + 16 + 8 + 8;

/// The runs of a keyspace, newest first. Each lists the IDs of its SSTs in key order.
type Runs = Vec<Vec<(u64, Legacy)>>;

/// Returns the runs of `keyspace`, or `None` if it has no `current` file.
pub(super) fn read(keyspace: &Path) -> Result<Option<Runs>> {
    let current = keyspace.join(CURRENT_FILE);
    let Some(bytes) = files::read(&current)? else { return Ok(None) };
    let fields = bytes
        .split_first_chunk::<8>()
        .and_then(|(number, rest)| Some((number, rest.split_first_chunk()?)));
    let Some((number, (checksum, [0]))) = fields else {
        return Err(corrupt(&current, "missing checksum or unknown checksum type"));
    };
    let number = u64::from_le_bytes(*number);
    let checksum = u128::from_le_bytes(*checksum);

    let path = keyspace.join(format!("v{number}"));
    let Some(manifest) = files::read(&path)? else {
        return Err(corrupt(&current, "the referenced manifest does not exist"));
    };
    if xxh3_128(&manifest) == checksum {
        return decode(&manifest).map(Some).map_err(|error| corrupt(&path, error.to_string()));
    }
    match read_overwritten(keyspace, number, checksum, &manifest)? {
        Some(runs) => Ok(Some(runs)),
        None => Err(corrupt(&path, "manifest checksum mismatch")),
    }
}

/// Returns true for a manifest, for `current`, and for the temporary files that replace `current`.
pub(super) fn is_manifest_file(path: &Path) -> bool {
    let name = files::name(path);
    name.strip_prefix('v').is_some_and(|number| number.parse::<u64>().is_ok())
        || matches!(name.strip_prefix(CURRENT_FILE), Some("" | ".tmp" | ".link"))
}

/// Returns the runs if manifest `number` does not match `checksum` because it was written twice.
/// Returns `None` for any other mismatch.
fn read_overwritten(
    keyspace: &Path,
    number: u64,
    checksum: u128,
    contents: &[u8],
) -> Result<Option<Runs>> {
    let path = |number: u64| keyspace.join(format!("v{number}"));

    // fjall can only have overwritten the newest manifest.
    if files::exists(&path(number.saturating_add(1)))? {
        return Ok(None);
    }

    let manifest = match number.checked_sub(1) {
        Some(previous) if is_unwritten(contents) => files::read(&path(previous))?,
        _ => Some(contents.to_owned()),
    };
    let Some(Ok(runs)) = manifest.as_deref().map(decode) else { return Ok(None) };
    for (id, _) in runs.iter().flatten() {
        if !files::exists(&keyspace.join(TABLES_DIR).join(id.to_string()))? {
            return Ok(None);
        }
    }
    Ok((!is_single_bit_flip(contents, checksum)).then_some(runs))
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

fn decode(manifest: &[u8]) -> Result<Runs, DecodeError> {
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
    let mut runs = Vec::new();
    for _level in 0..section.u8()? {
        for _run in 0..section.u8()? {
            let count = section.u32()?.swap_bytes();
            runs.push((0..count).map(|_| decode_table(&mut section)).collect::<Result<_, _>>()?);
        }
    }
    section.finish().map(|()| runs)
}

fn decode_table(fields: &mut Reader<'_>) -> Result<(u64, Legacy), DecodeError> {
    let id = fields.u64()?.swap_bytes();
    let _checksum_type = fields.u8()?;
    let checksum = (u128::from(fields.u64()?) << 64 | u128::from(fields.u64()?)).swap_bytes();
    Ok((id, Legacy { checksum, seqno_base: fields.u64()?.swap_bytes() }))
}
