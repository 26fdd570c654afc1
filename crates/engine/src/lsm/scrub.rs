//! Reads all live data in small steps, to find damage before a client or a failover does.
//!
//! A pass visits the SSTs that existed at its start, in the order of their IDs. A file records the
//! position and the damaged SSTs. It is never fsynced, because losing it only restarts the pass.

use std::{collections::BTreeSet, io, path::Path, sync::Arc};

use runtime::Fs;
use types::{
    Bytes, KeyRange,
    codec::{self, DecodeError, Reader, Writer},
    key::successor,
};

use super::{Core, damage::TableKey, metadata, run::Slice, table::ScanOptions};
use crate::{ColumnFamily, Error, Result, Scrubbed, or_if_corrupt, pacer::Class};

const FILE: &str = "SCRUB";
const RECORD_VERSION: u8 = 1;

/// The progress of a pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Position {
    /// The highest SST ID of the pass, or 0 if the pass has not started.
    last_id: u64,
    table: TableKey,
    /// The first unverified key of `table`.
    key: Bytes,
}

impl Position {
    pub(super) const START: Position =
        Position { last_id: 0, table: (0, ColumnFamily::Default), key: Bytes::new() };
}

impl Core {
    /// Implements [`Engine::scrub`](crate::Engine::scrub).
    pub(super) fn scrub(&self, bytes_max: u64) -> Result<Scrubbed> {
        let mut position = self.scrub_position.lock();
        if position.last_id == 0 {
            position.last_id = self.files.next_number();
        }

        let discoveries = self.damage().discoveries();
        let bytes_max = bytes_max.max(1);
        let mut scrubbed = Scrubbed::default();
        while scrubbed.bytes < bytes_max {
            let Some(slice) = self.next_slice(&position) else {
                self.scrub_manifest()?;
                *position = Position::START;
                scrubbed.is_pass_complete = true;
                break;
            };
            scrubbed.bytes +=
                self.scrub_slice(&slice, &mut position, bytes_max - scrubbed.bytes)?;
        }

        if self.damage().discoveries() > discoveries {
            self.compactor.notify();
        }
        self.save_scrub(&position);
        Ok(scrubbed)
    }

    /// Returns the first slice of the pass that has unverified keys.
    fn next_slice(&self, position: &Position) -> Option<Slice> {
        let version = self.version();
        let pending = version.iter().flat_map(|runs| runs.slices()).filter(|slice| {
            slice.table.record.id <= position.last_id
                && (slice.table.key(), &slice.range.end) > (position.table, &position.key)
        });
        pending.min_by_key(|slice| (slice.table.key(), &slice.range.end)).cloned()
    }

    /// Verifies `slice` from `position` on, until about `bytes_max` bytes or the next damage.
    /// Returns the approximate number of bytes that it has read.
    fn scrub_slice(&self, slice: &Slice, position: &mut Position, bytes_max: u64) -> Result<u64> {
        let table = &slice.table;
        if position.table != table.key() {
            or_if_corrupt(table.verify_metadata(), ())?;
            position.table = table.key();
            position.key = Bytes::new();
        }

        let rest = slice.range.intersect(&KeyRange::new(position.key.clone(), ""));
        let readable = rest.subtract(self.damage().ranges_of(table.key()));
        let Some(range) = readable.first() else {
            position.key = rest.end;
            return Ok(0);
        };

        let density = table.file_bytes() as f64 / table.record.bytes.max(1) as f64;
        let mut bytes = 0.0;
        let mut scan = || {
            let options = ScanOptions { class: Class::Scrub, ..ScanOptions::UNCACHED };
            let mut entries = table.entries(range, options)?;
            while entries.advance()? && range.contains(entries.entry().key()) {
                bytes += entries.entry().bytes() as f64 * density;
                if bytes >= bytes_max as f64 {
                    return Ok(successor(entries.entry().key()));
                }
            }
            Ok(range.end.clone())
        };

        // After a failure, the next call stops short of the new damage.
        position.key = or_if_corrupt(scan(), range.start.clone())?;
        Ok((bytes as u64).max(1))
    }

    fn save_scrub(&self, position: &Position) {
        let path = self.dir.join(FILE);
        let record = encode(position, &self.damage().tables());
        let record = metadata::encrypt(&self.files.caches.keyring, &path, record);
        let file = self.files.caches.descriptors.with_spare(|fs| fs.open(&path));
        if let Err(error) = file.and_then(|file| file.write_all_at(&record, 0)) {
            tracing::debug!(path = %path.display(), %error, "cannot save scrub position");
        }
    }

    /// Reads the SSTs that were damaged before the restart, and marks them for a rewrite. This
    /// either finds the damage again, or shows that the fault was temporary. It usually reads
    /// little, because compactions have already moved the readable parts of these SSTs.
    pub(super) fn restore_damage(&self, fs: &Arc<dyn Fs>) -> Result<()> {
        let marked = self.damage().open_markers(fs, &self.dir);
        let marked = marked.map_err(|error| Error::io("list", &self.dir, error))?;

        let damaged: BTreeSet<TableKey> = marked.into_iter().chain(self.resume_scrub()).collect();
        let version = self.version();
        let slices = version.iter().flat_map(|runs| runs.slices());
        for slice in slices.filter(|slice| damaged.contains(&slice.table.key())) {
            self.damage().mark(slice.table.key());
            let mut position = Position::START;
            while position.key < slice.range.end {
                self.scrub_slice(slice, &mut position, u64::MAX)?;
            }
        }

        for table in damaged.into_iter().filter(|table| !self.damage().contains(*table)) {
            self.damage().remove_marker(table);
        }
        Ok(())
    }

    /// Restores the position, and returns the SSTs that were damaged at the last step.
    fn resume_scrub(&self) -> Vec<TableKey> {
        let path = self.dir.join(FILE);
        let Some(record) = self.files.fs().read(&path).transpose() else { return Vec::new() };
        let (position, damaged) = match record.and_then(|record| self.decode_file(&path, record)) {
            Ok(saved) => saved,
            Err(error) => {
                tracing::info!(path = %path.display(), %error, "cannot resume scrub, restarting it");
                self.files.caches.descriptors.remove_unused(&path);
                return Vec::new();
            }
        };

        *self.scrub_position.lock() = position;
        damaged
    }

    /// Rejects a file with a stale key, because later records would overwrite only its start.
    fn decode_file(&self, path: &Path, file: Vec<u8>) -> io::Result<(Position, Vec<TableKey>)> {
        let contents =
            metadata::decrypt(&self.files.caches.keyring, path, file).map_err(io::Error::other)?;
        if contents.has_stale_key {
            return Err(io::Error::other("the file does not have the newest encryption key"));
        }
        decode(&contents.bytes).map_err(io::Error::other)
    }
}

fn encode(position: &Position, damaged: &[TableKey]) -> Vec<u8> {
    let mut payload = Writer::new();
    payload.u64(position.last_id).bytes(&position.key);
    for (id, cf) in [&position.table].into_iter().chain(damaged) {
        payload.u64(*id).u8(*cf as u8);
    }

    let mut record = Vec::new();
    codec::put_record(&mut record, RECORD_VERSION, &payload.finish());
    record
}

/// Decodes a record. The end of a longer, earlier record may follow it.
fn decode(record: &[u8]) -> Result<(Position, Vec<TableKey>), DecodeError> {
    let (RECORD_VERSION, payload, _) = codec::get_record(record)? else {
        return Err(DecodeError::NewerKind("a scrub position"));
    };
    let mut fields = Reader::new(payload);
    let position = Position {
        last_id: fields.u64()?,
        key: fields.owned()?,
        table: decode_table(&mut fields)?,
    };

    let mut damaged = Vec::new();
    while fields.remaining() > 0 {
        damaged.push(decode_table(&mut fields)?);
    }
    Ok((position, damaged))
}

fn decode_table(fields: &mut Reader<'_>) -> Result<TableKey, DecodeError> {
    let id = fields.u64()?;
    let cf = ColumnFamily::ALL.get(usize::from(fields.u8()?));
    Ok((id, *cf.ok_or(DecodeError::Invalid("column family"))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_golden_bytes() {
        let position = Position { last_id: 9, table: (7, ColumnFamily::Write), key: "k".into() };
        let damaged = vec![(5, ColumnFamily::Lock)];
        let mut record = encode(&position, &damaged);
        let payload = b"\0\0\0\0\0\0\0\x09\0\0\0\x01k\0\0\0\0\0\0\0\x07\x02\0\0\0\0\0\0\0\x05\x01";
        assert_eq!(codec::get_record(&record).unwrap(), (1, &payload[..], record.len()));

        record.extend(b"stale");
        assert_eq!(decode(&record).unwrap(), (position, damaged));
    }
}
