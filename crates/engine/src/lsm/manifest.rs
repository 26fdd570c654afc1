//! The manifest, which lists the slices of all column families.
//!
//! The manifest is one file that each commit replaces atomically. A flush is therefore atomic
//! across column families. docs/internals/formats.md describes the encoding.
//!
//! Until the upgrade of an older directory is finalized, the engine writes fjall's manifests
//! instead (`fjall.rs`).

use std::{fs, path::Path};

use runtime::{Fs, real::RealFs};
use types::{
    KeyRange,
    codec::{self, DecodeError, Reader, Writer},
};

use super::table::TableRecord;
use crate::{ColumnFamily, Error, PerCf, Result};

const FILE: &str = "MANIFEST";

/// The parent of the SST directories of an engine that was not migrated from fjall.
const TABLES_DIR: &str = "tables";

const RECORD_VERSION: u8 = 1;

/// The contents of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest(pub(crate) PerCf<CfManifest>);

/// The SSTs of one column family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CfManifest {
    /// The directory of the SSTs, relative to the engine's directory.
    pub(crate) table_dir: String,
    /// The runs, oldest first. Each slice is an SST and its visible key range. A slice that covers
    /// its whole SST has the range [`KeyRange::all`].
    pub(crate) runs: Vec<Vec<(TableRecord, KeyRange)>>,
}

impl Manifest {
    /// Reads the manifest in `dir`. Returns `None` if there is none.
    pub(super) fn read(dir: &Path) -> Result<Option<Manifest>> {
        let fs = RealFs::new();
        let path = dir.join(FILE);
        // The last process may have renamed the manifest without making the rename durable. The
        // engine is about to delete the SSTs that only the previous manifest lists.
        let bytes = fs.sync_dir(dir).and_then(|()| fs.read(&path));
        let bytes = bytes.map_err(|error| Error::io("manifest read", &path, error))?;
        let manifest = bytes.map(|bytes| Manifest::decode(&bytes)).transpose();
        manifest.map_err(|error| Error::unreadable(path, error.to_string(), &error))
    }

    /// Returns true if [`create`](Manifest::create) has run in `dir`, at least in part.
    pub(super) fn was_created(dir: &Path) -> bool {
        dir.join(TABLES_DIR).exists()
    }

    /// Creates the directories and the manifest of an empty engine in `dir`.
    pub(super) fn create(dir: &Path) -> Result<Manifest> {
        let manifest = Manifest(ColumnFamily::ALL.map(|cf| CfManifest {
            table_dir: format!("{TABLES_DIR}/{}", cf.name()),
            runs: Vec::new(),
        }));

        let failed = |error| Error::io("engine creation", dir, error);
        for cf in &manifest.0 {
            let table_dir = dir.join(&cf.table_dir);
            fs::create_dir_all(&table_dir).map_err(failed)?;
            if fs::read_dir(&table_dir).map_err(failed)?.next().is_some() {
                let detail = "the file is missing, but the engine has SSTs".to_owned();
                return Err(Error::Corrupt { path: dir.join(FILE), detail });
            }
        }

        for parent in [&dir.join(TABLES_DIR), dir] {
            RealFs::new().sync_dir(parent).map_err(failed)?;
        }
        manifest.write(dir)?;
        Ok(manifest)
    }

    /// Atomically and durably replaces the manifest in `dir`.
    pub(super) fn write(&self, dir: &Path) -> Result<()> {
        let path = dir.join(FILE);
        let replaced = RealFs::new().replace(&path, &self.encode());
        replaced.map_err(|error| Error::io("manifest write", &path, error))
    }

    fn encode(&self) -> Vec<u8> {
        let mut payload = Writer::new();
        for cf in &self.0 {
            payload.bytes(cf.table_dir.as_bytes()).u64(cf.runs.len() as u64);
            for run in &cf.runs {
                payload.u64(run.len() as u64);
                for (table, range) in run {
                    payload.u64(table.id).u64((table.checksum >> 64) as u64);
                    payload.u64(table.checksum as u64).u64(table.bytes);
                    payload.bytes(&range.start).bytes(&range.end);
                }
            }
        }
        let mut record = Vec::new();
        codec::put_record(&mut record, RECORD_VERSION, &payload.finish());
        record
    }

    fn decode(record: &[u8]) -> Result<Manifest, DecodeError> {
        let (RECORD_VERSION, payload, _) = codec::get_record(record)? else {
            return Err(DecodeError::NewerKind("a manifest"));
        };
        let mut fields = Reader::new(payload);
        let mut manifest = Manifest::default();
        for cf in &mut manifest.0 {
            cf.table_dir = fields.text()?;
            for _ in 0..fields.u64()? {
                let run = (0..fields.u64()?).map(|_| decode_slice(&mut fields));
                cf.runs.push(run.collect::<Result<_, _>>()?);
            }
        }
        fields.finish().map(|()| manifest)
    }
}

fn decode_slice(fields: &mut Reader<'_>) -> Result<(TableRecord, KeyRange), DecodeError> {
    let id = fields.u64()?;
    let checksum = u128::from(fields.u64()?) << 64 | u128::from(fields.u64()?);
    let table = TableRecord { id, checksum, seqno_base: 0, bytes: fields.u64()? };
    Ok((table, KeyRange::new(fields.owned()?, fields.owned()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Manifest {
        let table = TableRecord { id: 7, checksum: 1 << 64 | 2, seqno_base: 0, bytes: 3 };
        let runs = vec![vec![], vec![(table, KeyRange::new("a", "b"))]];
        let mut manifest = Manifest::default();
        manifest.0[0] = CfManifest { table_dir: "t".to_owned(), runs };
        manifest
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let number = |number: u64| number.to_be_bytes().to_vec();
        let text = |byte: u8| vec![0, 0, 0, 1, byte];
        let default_cf = [
            text(b't'), // SST directory
            number(2),  // runs
            number(0),  // slices of the bottom run
            number(1),  // slices of the upper run
            number(7),  // SST ID
            number(1),  // checksum, high half
            number(2),  // checksum, low half
            number(3),  // size
            text(b'a'), // start key
            text(b'b'), // end key
        ];
        let payload = [default_cf.concat(), vec![0; 3 * 12]].concat();

        let encoded = sample().encode();
        assert_eq!(codec::get_record(&encoded).unwrap(), (1, &payload[..], encoded.len()));
        assert_eq!(Manifest::decode(&encoded).unwrap(), sample());
    }

    #[test]
    fn every_bit_flip_and_truncation_is_rejected() {
        let intact = sample().encode();
        for bit in 0..intact.len() * 8 {
            let mut corrupted = intact.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::decode(&corrupted).is_err_and(|error| !error.is_newer()), "{bit}");
            assert!(Manifest::decode(&intact[..bit / 8]).is_err(), "{bit}");
        }
    }
}
