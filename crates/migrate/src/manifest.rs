//! A manifest that can list legacy SSTs. docs/internals/formats.md describes both versions.
//!
//! Version 2 can mix legacy and current SSTs, so it also records the progress of a migration.
//! Release 0.5.0 can open the engine at any of those points.

use disk::{Error, Result};
use engine::{
    ColumnFamily,
    offline::{self, EngineDir, Properties, TableRecord},
};
use types::{
    KeyRange,
    codec::{self, DecodeError, Reader, Writer},
};

use crate::{files::corrupt, legacy::LegacySst};

pub(crate) const FILE: &str = "MANIFEST";

const VERSION_1: u8 = 1;
const VERSION_2: u8 = 2;

/// The tags of the items of a run in version 2. The engine handles all other tags.
const UNCHANGED_SLICES: u8 = 0;
const SLICE_OF_LEGACY_SST: u8 = 1;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Manifest {
    /// Indexed by `ColumnFamily as usize`.
    pub(crate) cfs: [CfManifest; ColumnFamily::ALL.len()],
    /// Whether the file has version 1.
    pub(crate) is_version_1: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CfManifest {
    /// The directory of the SSTs, relative to the engine's directory.
    pub(crate) table_dir: String,
    /// The runs, oldest first.
    pub(crate) runs: Vec<Vec<Slice>>,
}

/// An SST and its visible key range.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Slice {
    /// fjall gave the same ID to SSTs of different column families.
    pub(crate) table: TableRecord,
    pub(crate) range: KeyRange,
    pub(crate) legacy: Option<Legacy>,
}

/// The facts that only a legacy SST has.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Legacy {
    /// The XXH3 hash of the file.
    pub(crate) checksum: u128,
    /// The number to add to the sequence number of each entry.
    pub(crate) seqno_base: u64,
}

impl Manifest {
    /// Reads the manifest of `engine`, if it has one.
    pub(crate) fn read(engine: &EngineDir) -> Result<Option<Manifest>> {
        let Some(record) = engine.read_metadata(FILE)? else { return Ok(None) };
        let (_, number, _) = header(&record).map_err(unreadable(engine, FILE))?;
        let checkpoint = if number == 0 { Vec::new() } else { read_checkpoint(engine, number)? };
        let mut manifest = decode(&record, &checkpoint).map_err(unreadable(engine, FILE))?;

        if manifest.is_version_1 {
            for cf in &mut manifest.cfs {
                let table_dir = engine.path().join(&cf.table_dir);
                for Slice { table, legacy, .. } in cf.runs.iter_mut().flatten() {
                    let sst = LegacySst::open(&table_dir, table.id, legacy.unwrap_or_default())?;
                    table.properties = sst.properties()?.into();
                }
            }
        }
        Ok(Some(manifest))
    }

    /// Encodes the manifest in version 2, without a checkpoint.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut payload = Writer::new();
        payload.u64(0);
        for cf in &self.cfs {
            payload.bytes(cf.table_dir.as_bytes()).u64(cf.runs.len() as u64);
            for run in &cf.runs {
                payload.u64(run.len() as u64);
                for slice in run {
                    encode_slice(&mut payload, slice);
                }
            }
        }

        let mut record = Vec::new();
        codec::put_record(&mut record, VERSION_2, &payload.finish());
        record
    }

    /// Returns true if the current engine cannot use the manifest.
    pub(crate) fn is_outdated(&self) -> bool {
        self.is_version_1 || self.slices().any(|slice| slice.legacy.is_some())
    }

    /// Returns the size of the largest legacy SST, which bounds the extra space of a migration.
    pub(crate) fn rewrite_bytes(&self) -> u64 {
        let legacy = self.slices().filter(|slice| slice.legacy.is_some());
        legacy.map(|slice| slice.table.properties.file_bytes).max().unwrap_or(0)
    }

    pub(crate) fn slices(&self) -> impl Iterator<Item = &Slice> {
        self.cfs.iter().flat_map(|cf| &cf.runs).flatten()
    }
}

fn read_checkpoint(engine: &EngineDir, number: u64) -> Result<Vec<Slice>> {
    let name = format!("{FILE}-{number}");
    let Some(record) = engine.read_metadata(&name)? else {
        return Err(corrupt(&engine.path().join(name), "the file is missing"));
    };
    let checkpoint = decode(&record, &[]).map_err(unreadable(engine, &name))?;
    Ok(checkpoint.cfs.into_iter().flat_map(|cf| cf.runs).flatten().collect())
}

fn unreadable(engine: &EngineDir, name: &str) -> impl Fn(DecodeError) -> Error + use<> {
    let path = engine.path().join(name);
    move |error| Error::unreadable(&path, error.to_string(), &error)
}

/// Returns a manifest's version, the number of its checkpoint or 0, and its remaining fields.
fn header(record: &[u8]) -> Result<(u8, u64, Reader<'_>), DecodeError> {
    let (version, payload, _) = codec::get_record(record)?;
    let mut fields = Reader::new(payload);
    match version {
        VERSION_1 => Ok((version, 0, fields)),
        VERSION_2 => Ok((version, fields.u64()?, fields)),
        _ => Err(DecodeError::NewerKind("a manifest")),
    }
}

/// Decodes a manifest. The SSTs of version 1 have default properties.
fn decode(record: &[u8], checkpoint: &[Slice]) -> Result<Manifest, DecodeError> {
    let (version, _, mut fields) = header(record)?;
    let mut manifest = Manifest { is_version_1: version == VERSION_1, ..Manifest::default() };
    for cf in &mut manifest.cfs {
        cf.table_dir = fields.text()?;
        for _ in 0..fields.u64()? {
            let len = fields.u64()? as usize;
            let mut run = Vec::new();
            while run.len() < len {
                match version {
                    VERSION_1 => run.push(decode_version_1_slice(&mut fields)?),
                    _ => decode_item(&mut fields, checkpoint, &mut run)?,
                }
            }
            cf.runs.push(run);
        }
    }
    fields.finish().map(|()| manifest)
}

fn decode_version_1_slice(fields: &mut Reader<'_>) -> Result<Slice, DecodeError> {
    let id = fields.u64()?;
    let checksum = u128::from(fields.u64()?) << 64 | u128::from(fields.u64()?);
    Ok(Slice {
        table: TableRecord { id, bytes: fields.u64()?, ..TableRecord::default() },
        range: KeyRange::new(fields.owned()?, fields.owned()?),
        legacy: Some(Legacy { checksum, seqno_base: 0 }),
    })
}

/// Appends the slices of the next item of version 2 to `run`.
fn decode_item(
    fields: &mut Reader<'_>,
    checkpoint: &[Slice],
    run: &mut Vec<Slice>,
) -> Result<(), DecodeError> {
    match fields.u8()? {
        UNCHANGED_SLICES => {
            let position = fields.u64()? as usize;
            let end = position.saturating_add(fields.u64()? as usize);
            let slices = checkpoint.get(position..end);
            run.extend_from_slice(slices.ok_or(DecodeError::Invalid("checkpoint position"))?);
        }
        SLICE_OF_LEGACY_SST => {
            let Slice { table, range, legacy } = decode_version_1_slice(fields)?;
            let legacy = Legacy { seqno_base: fields.u64()?, ..legacy.unwrap_or_default() };
            let properties = Properties {
                range: KeyRange::new(fields.owned()?, fields.owned()?),
                file_bytes: fields.u64()?,
                data_blocks: fields.u64()?,
                values: fields.u64()?,
                tombstones: fields.u64()?,
                largest_entry: fields.u64()?,
                sequence_max: fields.u64()?,
                ..Properties::default()
            };
            let table = TableRecord { properties: properties.into(), ..table };
            run.push(Slice { table, range, legacy: Some(legacy) });
        }
        tag => {
            let (table, range) = offline::decode_slice(fields, tag)?;
            run.push(Slice { table, range, legacy: None });
        }
    }
    Ok(())
}

fn encode_slice(payload: &mut Writer, Slice { table, range, legacy }: &Slice) {
    let Some(Legacy { checksum, seqno_base }) = *legacy else {
        return offline::encode_slice(payload, &(table.clone(), range.clone()));
    };

    let properties = &table.properties;
    payload.u8(SLICE_OF_LEGACY_SST).u64(table.id).u64((checksum >> 64) as u64).u64(checksum as u64);
    payload.u64(table.bytes).bytes(&range.start).bytes(&range.end).u64(seqno_base);
    payload.bytes(&properties.range.start).bytes(&properties.range.end);
    payload.u64(properties.file_bytes).u64(properties.data_blocks);
    payload.u64(properties.values).u64(properties.tombstones);
    payload.u64(properties.largest_entry).u64(properties.sequence_max);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(numbers: &[u64]) -> Vec<u8> {
        numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    fn text(byte: u8) -> Vec<u8> {
        vec![0, 0, 0, 1, byte]
    }

    /// Returns a record in which only the first column family has fields.
    fn record(version: u8, parts: &[Vec<u8>]) -> Vec<u8> {
        let mut record = Vec::new();
        codec::put_record(&mut record, version, &[parts.concat(), vec![0; 3 * 12]].concat());
        record
    }

    fn slice(seqno_base: u64, properties: Properties) -> Slice {
        Slice {
            table: TableRecord { id: 7, bytes: 3, properties: properties.into() },
            range: KeyRange::new("a", "b"),
            legacy: Some(Legacy { checksum: 1 << 64 | 2, seqno_base }),
        }
    }

    #[test]
    fn version_1_matches_golden_bytes() {
        let golden = record(
            1,
            &[
                text(b't'),             // SST directory
                numbers(&[2, 0, 1]),    // runs, slices of the bottom run, slices of the upper run
                numbers(&[7, 1, 2, 3]), // SST ID, checksum, size
                text(b'a'),             // start key
                text(b'b'),             // end key
            ],
        );
        let manifest = decode(&golden, &[]).unwrap();
        assert!(manifest.is_version_1);
        assert_eq!(manifest.cfs[0].runs, [vec![], vec![slice(0, Properties::default())]]);
    }

    #[test]
    fn legacy_slice_of_version_2_matches_golden_bytes() {
        let golden = record(
            2,
            &[
                [numbers(&[0]), text(b't'), numbers(&[1, 1])].concat(),
                [vec![1], numbers(&[7, 1, 2, 3]), text(b'a'), text(b'b'), numbers(&[9])].concat(),
                [text(b'a'), text(b'z'), numbers(&[11, 12, 13, 14, 0, 16])].concat(),
            ],
        );
        let properties = Properties {
            range: KeyRange::new("a", "z"),
            file_bytes: 11,
            data_blocks: 12,
            values: 13,
            tombstones: 14,
            sequence_max: 16,
            ..Properties::default()
        };

        let manifest = decode(&golden, &[]).unwrap();
        assert_eq!(manifest.cfs[0].runs, [[slice(9, properties)]]);
        assert_eq!(manifest.encode(), golden);
    }

    #[test]
    fn unchanged_slices_come_from_the_checkpoint() {
        let checkpoint = [1, 2, 3].map(|seqno_base| slice(seqno_base, Properties::default()));
        let parts = [numbers(&[5]), text(b't'), numbers(&[1, 2]), vec![0], numbers(&[1, 2])];
        let golden = record(2, &parts);
        assert_eq!(decode(&golden, &checkpoint).unwrap().cfs[0].runs, [&checkpoint[1..]]);
        assert!(decode(&golden, &checkpoint[..2]).is_err());
    }
}
