//! Encodes and decodes manifests. docs/internals/formats.md describes the format.

use std::sync::Arc;

use encryption::KeyId;
use rustc_hash::FxHashMap;
use types::{
    Bytes, KeyRange,
    codec::{self, DecodeError, Reader, Writer},
};

use super::{Manifest, SliceRecord};
use crate::lsm::table::{Properties, TableRecord};

const VERSION: u8 = 2;

/// The tags of the items of a run.
const UNCHANGED_SLICES: u8 = 0;
const SLICE_OF_SST: u8 = 2;
const SLICE_OF_ENCRYPTED_SST: u8 = 3;

/// A complete earlier manifest, whose slices a later manifest can refer to by position.
#[derive(Default)]
pub(super) struct Checkpoint {
    /// The number in the file name, or 0 if there is no checkpoint.
    pub(super) number: u64,
    slices: Vec<SliceRecord>,
    /// The position of each slice, by SST ID and start key.
    positions: FxHashMap<(u64, Bytes), usize>,
}

impl Checkpoint {
    pub(super) fn new(number: u64, manifest: &Manifest) -> Checkpoint {
        let slices: Vec<_> = manifest.0.iter().flat_map(|cf| &cf.runs).flatten().cloned().collect();
        let keys = slices.iter().map(|(table, range)| (table.id, range.start.clone()));
        let positions = keys.zip(0..).collect();
        Checkpoint { number, slices, positions }
    }

    /// Returns the position and the length of the longest prefix of `run` in the checkpoint.
    fn find(&self, run: &[SliceRecord]) -> Option<(usize, usize)> {
        let (table, range) = run.first()?;
        let position = *self.positions.get(&(table.id, range.start.clone()))?;
        let count = self.slices[position..].iter().zip(run).take_while(|(a, b)| a == b).count();
        (count > 0).then_some((position, count))
    }
}

pub(super) fn encode(manifest: &Manifest, checkpoint: &Checkpoint) -> Vec<u8> {
    let mut payload = Writer::new();
    payload.u64(checkpoint.number);
    for cf in &manifest.0 {
        payload.bytes(cf.table_dir.as_bytes()).u64(cf.runs.len() as u64);
        for run in &cf.runs {
            encode_run(&mut payload, run, checkpoint);
        }
    }

    let mut record = Vec::new();
    codec::put_record(&mut record, VERSION, &payload.finish());
    record
}

fn encode_run(payload: &mut Writer, mut run: &[SliceRecord], checkpoint: &Checkpoint) {
    payload.u64(run.len() as u64);
    while let Some(slice) = run.first() {
        if let Some((position, count)) = checkpoint.find(run) {
            payload.u8(UNCHANGED_SLICES).u64(position as u64).u64(count as u64);
            run = &run[count..];
        } else {
            encode_slice(payload, slice);
            run = &run[1..];
        }
    }
}

/// Encodes a slice with its tag.
pub fn encode_slice(payload: &mut Writer, (table, range): &SliceRecord) {
    let properties = &table.properties;
    let is_encrypted = properties.key_id != KeyId::PLAINTEXT;
    payload.u8(if is_encrypted { SLICE_OF_ENCRYPTED_SST } else { SLICE_OF_SST });

    // The three zeros are unused fields.
    payload.u64(table.id).u64(0).u64(0).u64(table.bytes);
    payload.bytes(&range.start).bytes(&range.end).u64(0);

    payload.bytes(&properties.range.start).bytes(&properties.range.end);
    payload.u64(properties.file_bytes).u64(properties.data_blocks);
    payload.u64(properties.values).u64(properties.tombstones);
    payload.u64(properties.largest_entry).u64(properties.sequence_max);
    if is_encrypted {
        payload.u32(properties.key_id.0).u64(properties.file_id);
    }
}

/// Returns the number of a manifest's checkpoint, and its remaining fields.
pub(super) fn header(record: &[u8]) -> Result<(u64, Reader<'_>), DecodeError> {
    let (version, payload, _) = codec::get_record(record)?;
    let mut fields = Reader::new(payload);
    match version {
        VERSION => Ok((fields.u64()?, fields)),
        ..VERSION => Err(DecodeError::Invalid("manifest version")),
        _ => Err(DecodeError::NewerKind("a manifest")),
    }
}

pub(super) fn decode(record: &[u8], checkpoint: &Checkpoint) -> Result<Manifest, DecodeError> {
    let (_, mut fields) = header(record)?;
    let mut manifest = Manifest::default();
    for cf in &mut manifest.0 {
        cf.table_dir = fields.text()?;
        for _ in 0..fields.u64()? {
            cf.runs.push(decode_run(&mut fields, checkpoint)?);
        }
    }
    fields.finish().map(|()| manifest)
}

fn decode_run(
    fields: &mut Reader<'_>,
    checkpoint: &Checkpoint,
) -> Result<Vec<SliceRecord>, DecodeError> {
    let len = fields.u64()? as usize;
    let mut run = Vec::new();
    while run.len() < len {
        match fields.u8()? {
            UNCHANGED_SLICES => {
                let position = fields.u64()? as usize;
                let end = position.saturating_add(fields.u64()? as usize);
                let slices = checkpoint.slices.get(position..end);
                run.extend_from_slice(slices.ok_or(DecodeError::Invalid("checkpoint position"))?);
            }
            tag => run.push(decode_slice(fields, tag)?),
        }
    }
    Ok(run)
}

/// Decodes a slice whose `tag` has been read.
pub fn decode_slice(fields: &mut Reader<'_>, tag: u8) -> Result<SliceRecord, DecodeError> {
    let is_encrypted = match tag {
        SLICE_OF_SST => false,
        SLICE_OF_ENCRYPTED_SST => true,
        ..SLICE_OF_SST => return Err(DecodeError::Invalid("SST format")),
        _ => return Err(DecodeError::NewerKind("an SST")),
    };

    let id = fields.u64()?;
    let _unused = fields.take(16)?;
    let bytes = fields.u64()?;
    let range = KeyRange::new(fields.owned()?, fields.owned()?);
    let _unused = fields.u64()?;

    let properties = Arc::new(Properties {
        range: KeyRange::new(fields.owned()?, fields.owned()?),
        file_bytes: fields.u64()?,
        data_blocks: fields.u64()?,
        values: fields.u64()?,
        tombstones: fields.u64()?,
        largest_entry: fields.u64()?,
        sequence_max: fields.u64()?,
        key_id: if is_encrypted { KeyId(fields.u32()?) } else { KeyId::PLAINTEXT },
        file_id: if is_encrypted { fields.u64()? } else { 0 },
    });
    Ok((TableRecord { id, bytes, properties }, range))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::manifest::CfManifest;

    fn number(number: u64) -> Vec<u8> {
        number.to_be_bytes().to_vec()
    }

    fn text(byte: u8) -> Vec<u8> {
        vec![0, 0, 0, 1, byte]
    }

    fn decode_complete(record: &[u8]) -> Result<Manifest, DecodeError> {
        decode(record, &Checkpoint::default())
    }

    fn sample() -> Manifest {
        let table = TableRecord { id: 7, bytes: 3, ..TableRecord::default() };
        let runs = vec![vec![], vec![(table, KeyRange::new("a", "b"))]];
        let mut manifest = Manifest::default();
        manifest.0[0] = CfManifest { table_dir: "t".to_owned(), runs };
        manifest
    }

    #[test]
    fn encoding_refers_to_checkpoint_and_matches_golden_bytes() {
        let properties = Arc::new(Properties {
            range: KeyRange::new("a", "z"),
            file_bytes: 11,
            data_blocks: 12,
            values: 13,
            tombstones: 14,
            largest_entry: 15,
            sequence_max: 16,
            ..Properties::default()
        });
        let slice = |id| {
            let properties = properties.clone();
            (TableRecord { id, bytes: 10, properties }, KeyRange::all())
        };
        let mut manifest = sample();
        manifest.0[0].runs = vec![(0..1_000).map(slice).collect()];
        let checkpoint = Checkpoint::new(5, &manifest);
        manifest.0[0].runs[0][400].1 = KeyRange::new("b", "c");

        let numbers = |numbers: &[u64]| numbers.iter().copied().flat_map(number).collect();
        let payload = [
            [number(5), text(b't'), numbers(&[1, 1_000])].concat(),
            [vec![0], numbers(&[0, 400])].concat(),
            [vec![2], numbers(&[400, 0, 0, 10]), text(b'b'), text(b'c')].concat(),
            [number(0), text(b'a'), text(b'z'), numbers(&[11, 12, 13, 14, 15, 16])].concat(),
            [vec![0], numbers(&[401, 599])].concat(),
            vec![0; 3 * 12],
        ];
        let encoded = encode(&manifest, &checkpoint);
        assert_eq!(codec::get_record(&encoded).unwrap(), (2, &payload.concat()[..], encoded.len()));
        assert_eq!(decode(&encoded, &checkpoint).unwrap(), manifest);
        assert!(decode_complete(&encoded).is_err());
    }

    #[test]
    fn every_bit_flip_and_truncation_is_rejected() {
        let intact = sample().encode();
        for bit in 0..intact.len() * 8 {
            let mut corrupted = intact.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_complete(&corrupted).is_err_and(|error| !error.is_newer()), "{bit}");
            assert!(decode_complete(&intact[..bit / 8]).is_err(), "{bit}");
        }
    }
}
