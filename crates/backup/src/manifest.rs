//! The manifest, which lists the contents of a backup.
//!
//! A backup consists of **sections**. A section is a key range that was read as one unit. All
//! transactional sections are read at the backup timestamp. A raw section comes from a snapshot of
//! one region.
//!
//! A running backup writes a checkpoint file whenever it completes sections. A checkpoint is a
//! manifest that contains only the newly completed sections. To resume, a later run merges the
//! checkpoints and reads the remaining gaps.

use client::{
    Keyspace, KeyspaceState, keyspace,
    shell::policy::{Policies, PolicyKind},
};
use types::{
    ApiMode, Bytes, Cf, ClusterId, KeyMode, KeyRange, TimeStamp,
    codec::{self, DecodeError, Reader, Writer},
    timestamp::utc,
};

use crate::chunk::{Chunk, ChunkId};

/// The format of a manifest with policies. Other manifests have the format of their [`KeyForm`].
const POLICIES_FORMAT: u8 = 3;

/// The format of a manifest whose chunks have deadlines, which earlier releases would drop.
const DEADLINES_FORMAT: u8 = 4;

/// The key encoding of a backup. The discriminant is the format of a manifest without policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyForm {
    /// Keys have no keyspace prefix. A backup of a v2 cluster in this form holds only the keyspace
    /// `DEFAULT`.
    User = 1,
    /// Keys of a v2 cluster with their prefixes. The backup holds every keyspace and the SQL keys.
    Full = 2,
}

/// An independently ordered set of keys: the transactional keys, or one raw column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeySet {
    /// Transactional keys.
    Txn,
    /// The raw keys of one column family.
    Raw(Cf),
}

impl KeySet {
    /// The raw column families. A backup reads all three from the same region snapshot.
    pub const RAW: [KeySet; 3] =
        [KeySet::Raw(Cf::Default), KeySet::Raw(Cf::Lock), KeySet::Raw(Cf::Write)];

    /// Returns whether the keys are raw or transactional.
    pub fn key_mode(self) -> KeyMode {
        match self {
            KeySet::Txn => KeyMode::Txn,
            KeySet::Raw(_) => KeyMode::Raw,
        }
    }

    pub(crate) fn to_byte(self) -> u8 {
        match self {
            KeySet::Txn => 0,
            KeySet::Raw(cf) => 1 + cf.to_byte(),
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<KeySet> {
        match byte {
            0 => Some(KeySet::Txn),
            raw => Cf::from_byte(raw - 1).map(KeySet::Raw),
        }
    }
}

/// Identifies the source cluster and the timestamp of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The ID of the source cluster.
    pub cluster: ClusterId,
    /// The API mode of the source cluster.
    pub api: ApiMode,
    /// The backup timestamp. Transactional data is a snapshot at this timestamp. Raw data is read
    /// no earlier than this timestamp.
    pub backup_ts: TimeStamp,
    /// Whether keys have their keyspace prefix.
    pub keys: KeyForm,
}

impl Header {
    /// Creates the header for a new backup.
    pub fn new(cluster: ClusterId, api: ApiMode, backup_ts: TimeStamp) -> Header {
        let keys = if api == ApiMode::V2 { KeyForm::Full } else { KeyForm::User };
        Header { cluster, api, backup_ts, keys }
    }

    /// Returns true for a format 1 backup of a v2 cluster. Format 1 omits the SQL keys and every
    /// keyspace except `DEFAULT`.
    pub fn is_partial(&self) -> bool {
        self.api == ApiMode::V2 && self.keys == KeyForm::User
    }

    /// Returns true if both backups have the same source cluster, API mode and key encoding.
    pub(crate) fn is_compatible(&self, other: &Header) -> bool {
        (self.cluster, self.api, self.keys) == (other.cluster, other.api, other.keys)
    }

    /// Returns the ranges that the sections of a finished backup must cover.
    pub(crate) fn ranges(&self, key_mode: KeyMode) -> Vec<KeyRange> {
        match self.keys {
            KeyForm::User => vec![KeyRange::all()],
            KeyForm::Full => keyspace::data_ranges(key_mode),
        }
    }

    /// Returns the backup's name, which is its timestamp in UTC, such as `20260131-081500-123`.
    /// Names sort chronologically.
    pub fn name(&self) -> String {
        let ms = self.backup_ts.physical_ms();
        let date = utc(std::time::Duration::from_millis(ms));
        let digits = date.chars().filter_map(|c| match c {
            'T' => Some('-'),
            c => c.is_ascii_digit().then_some(c),
        });
        format!("{}-{:03}", digits.collect::<String>(), ms % 1000)
    }
}

/// A key range that was backed up as one unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// The transactional data or raw column family that the section belongs to.
    pub key_set: KeySet,
    /// The key range, in the backup's [`KeyForm`]. If no chunk contains a key of this range, the
    /// key did not exist when the range was read.
    pub range: KeyRange,
    /// A time in Unix milliseconds after which no change has affected the section. For raw data,
    /// some earlier releases wrote the time before the read. For transactional data, it is zero
    /// unless a range deletion may have removed keys from the snapshot.
    pub read_at_ms: u64,
    /// The section's chunks, in key order.
    pub chunks: Vec<Chunk>,
}

/// The list of sections, keyspaces and policies in a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The source cluster and backup timestamp.
    pub header: Header,
    /// The sections, sorted by key set and start key.
    pub sections: Vec<Section>,
    /// The cluster's keyspaces, sorted by ID. Empty unless the keys are in [`KeyForm::Full`].
    pub keyspaces: Vec<Keyspace>,
    /// The scheduler's resource groups, placement rules and label rules.
    pub policies: Policies,
}

impl Manifest {
    /// Creates a manifest with no sections.
    pub fn new(header: Header) -> Manifest {
        Manifest { header, sections: Vec::new(), keyspaces: Vec::new(), policies: Policies::new() }
    }

    /// Adds completed sections, keeping the list sorted.
    pub fn extend(&mut self, sections: impl IntoIterator<Item = Section>) {
        self.sections.extend(sections);
        self.sections
            .sort_unstable_by(|a, b| (a.key_set, &a.range.start).cmp(&(b.key_set, &b.range.start)));
    }

    /// Returns the key ranges of `key_set` that no section covers.
    pub fn gaps(&self, key_set: KeySet) -> Vec<KeyRange> {
        let sections = self.sections.iter().filter(|section| section.key_set == key_set);
        subtract(&self.header.ranges(key_set.key_mode()), sections.map(|section| &section.range))
    }

    /// Returns a description of the problem if the sections overlap or leave gaps, or `None` if the
    /// manifest describes a complete backup.
    pub fn defect(&self) -> Option<&'static str> {
        if !self.is_in_order() {
            return Some("the manifest has overlapping sections");
        }
        let mut key_sets: Vec<KeySet> =
            self.sections.iter().map(|section| section.key_set).collect();
        if self.header.keys == KeyForm::Full {
            key_sets = [&[KeySet::Txn][..], &KeySet::RAW].concat();
        }
        key_sets.dedup();
        let has_gaps = key_sets.iter().any(|&key_set| !self.gaps(key_set).is_empty());
        has_gaps.then_some("the manifest's sections do not cover all key ranges")
    }

    /// Marks the sections that overlap `deletions`. The sections were read before `read_ts`.
    pub(crate) fn mark_deletions(
        &mut self,
        deletions: &[(KeyRange, TimeStamp)],
        read_ts: TimeStamp,
    ) {
        for section in self.sections.iter_mut().filter(|it| it.key_set == KeySet::Txn) {
            let overlapping = deletions.iter().filter(|(range, _)| range.overlaps(&section.range));
            let end_ts = overlapping.map(|(_, end_ts)| read_ts.min(*end_ts)).max();
            section.read_at_ms = end_ts.map_or(0, |ts| ts.physical_ms() + 1);
        }
    }

    /// Returns the marked ranges in which a range deletion may have run after `ts`.
    pub(crate) fn deleted_after(&self, ts: TimeStamp) -> impl Iterator<Item = &KeyRange> {
        let sections = self.sections.iter().filter(|it| it.key_set == KeySet::Txn);
        sections.filter(move |it| it.read_at_ms > ts.physical_ms()).map(|it| &it.range)
    }

    fn is_in_order(&self) -> bool {
        self.sections.windows(2).all(|pair| {
            let [before, after] = pair else { return false };
            let end = &before.range.end;
            before.key_set < after.key_set
                || (before.key_set == after.key_set && !end.is_empty() && *end <= after.range.start)
        })
    }

    /// Iterates over the chunks of all sections. Chunks with identical contents are not
    /// deduplicated.
    pub fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.sections.iter().flat_map(|section| &section.chunks)
    }

    /// Returns whether the backup has a transactional key that expires.
    pub(crate) fn has_deadlines(&self) -> bool {
        self.chunks().any(|chunk| chunk.has_deadlines)
    }

    /// Encodes the manifest as a checksummed file, in the oldest format that can hold it.
    pub fn encode(&self) -> Vec<u8> {
        let Header { cluster, api, backup_ts, keys } = self.header;
        let format = if self.has_deadlines() {
            DEADLINES_FORMAT
        } else if self.policies.is_empty() {
            keys as u8
        } else {
            POLICIES_FORMAT
        };

        let mut out = Writer::new();
        out.u64(cluster.0).u8(api.to_byte()).u64(backup_ts.0).u64(self.sections.len() as u64);
        for Section { key_set, range, read_at_ms, chunks } in &self.sections {
            out.u8(key_set.to_byte()).bytes(&range.start).bytes(&range.end).u64(*read_at_ms);
            out.u64(chunks.len() as u64);
            for Chunk { id, start, pairs, bytes, has_deadlines } in chunks {
                for byte in id.0 {
                    out.u8(byte);
                }
                out.bytes(start).u64(*pairs).u64(*bytes);
                if format >= DEADLINES_FORMAT {
                    out.u8(u8::from(*has_deadlines));
                }
            }
        }
        if keys == KeyForm::Full {
            out.u64(self.keyspaces.len() as u64);
            for keyspace in &self.keyspaces {
                put_keyspace(&mut out, keyspace);
            }
        }

        if format >= POLICIES_FORMAT {
            out.u64(self.policies.len() as u64);
            for ((kind, id), definition) in &self.policies {
                out.u8(*kind as u8).bytes(id.as_bytes()).bytes(definition);
            }
        }

        let mut file = Vec::new();
        codec::put_record(&mut file, format, &out.finish());
        file
    }

    /// Decodes a manifest file.
    ///
    /// # Errors
    /// Returns an error if the file is corrupt or was written by a newer version.
    pub fn decode(file: &[u8]) -> Result<Manifest, DecodeError> {
        let (version, payload, record_len) = codec::get_record(file)?;
        if version > DEADLINES_FORMAT {
            return Err(DecodeError::Newer {
                found: version.into(),
                known: DEADLINES_FORMAT.into(),
            });
        }
        if record_len != file.len() {
            return Err(DecodeError::Invalid("manifest: trailing bytes"));
        }

        let mut reader = Reader::new(payload);
        let cluster = ClusterId(reader.u64()?);
        let api = ApiMode::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("API mode"))?;
        let header = Header::new(cluster, api, TimeStamp(reader.u64()?));
        let keys = match version {
            ..=1 => KeyForm::User,
            2 => KeyForm::Full,
            _ => header.keys,
        };

        let mut manifest = Manifest::new(Header { keys, ..header });
        for _ in 0..reader.u64()? {
            manifest.sections.push(get_section(&mut reader, version)?);
        }
        if keys == KeyForm::Full {
            for _ in 0..reader.u64()? {
                manifest.keyspaces.push(get_keyspace(&mut reader)?);
            }
        }
        if version >= POLICIES_FORMAT {
            for _ in 0..reader.u64()? {
                let kind =
                    PolicyKind::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("policy"))?;
                manifest.policies.insert((kind, reader.text()?), reader.owned()?);
            }
        }

        reader.finish()?;
        if manifest.is_in_order() {
            Ok(manifest)
        } else {
            Err(DecodeError::Invalid("manifest: sections overlap or are out of order"))
        }
    }
}

/// Returns the parts of `ranges` that are not in `covered`. Both inputs must be sorted and
/// non-overlapping.
pub(crate) fn subtract<'a>(
    ranges: &[KeyRange],
    covered: impl IntoIterator<Item = &'a KeyRange>,
) -> Vec<KeyRange> {
    let mut gaps = Vec::new();
    let mut gap_start = Some(Bytes::new());
    for range in covered {
        if let Some(start) = gap_start.filter(|gap_start| *gap_start < range.start) {
            gaps.push(KeyRange { start, end: range.start.clone() });
        }
        gap_start = Some(range.end.clone()).filter(|end| !end.is_empty());
    }
    gaps.extend(gap_start.map(|start| KeyRange { start, end: Bytes::new() }));
    let parts = ranges.iter().flat_map(|range| gaps.iter().map(|gap| gap.intersect(range)));
    parts.filter(|part| !part.is_empty()).collect()
}

/// Splits each range at the `bounds` that fall inside it. `bounds` must be sorted.
pub(crate) fn split_at(ranges: Vec<KeyRange>, bounds: &[Bytes]) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    for KeyRange { mut start, end } in ranges {
        let first_inside = bounds.partition_point(|bound| *bound <= start);
        let is_inside = |bound: &&Bytes| end.is_empty() || **bound < end;
        for bound in bounds[first_inside..].iter().take_while(is_inside) {
            parts.push(KeyRange { start, end: bound.clone() });
            start = bound.clone();
        }
        parts.push(KeyRange { start, end });
    }
    parts
}

fn get_section(reader: &mut Reader<'_>, format: u8) -> Result<Section, DecodeError> {
    let key_set = KeySet::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("key type"))?;
    let range = KeyRange { start: reader.owned()?, end: reader.owned()? };
    let read_at_ms = reader.u64()?;
    let mut chunks = Vec::new();
    for _ in 0..reader.u64()? {
        let id = reader.take(32)?.try_into().map_err(|_| DecodeError::Truncated)?;
        chunks.push(Chunk {
            id: ChunkId(id),
            start: reader.owned()?,
            pairs: reader.u64()?,
            bytes: reader.u64()?,
            has_deadlines: format >= DEADLINES_FORMAT && reader.u8()? != 0,
        });
    }
    let mut bounds = chunks.iter().map(|chunk| &chunk.start);
    let is_in_order = bounds.clone().is_sorted() && bounds.all(|start| range.contains(start));
    if is_in_order && !range.is_empty() {
        Ok(Section { key_set, range, read_at_ms, chunks })
    } else {
        Err(DecodeError::Invalid("section: empty key range or misplaced chunk"))
    }
}

fn put_keyspace(out: &mut Writer, keyspace: &Keyspace) {
    out.u32(keyspace.id).bytes(keyspace.name.as_bytes()).u8(keyspace.state.to_byte());
    out.u64(keyspace.config.len() as u64);
    for (name, value) in &keyspace.config {
        out.bytes(name.as_bytes()).bytes(value.as_bytes());
    }
}

fn get_keyspace(reader: &mut Reader<'_>) -> Result<Keyspace, DecodeError> {
    let mut decoded = Keyspace::new(reader.u32()?, reader.text()?);
    if decoded.id > keyspace::ID_MAX {
        return Err(DecodeError::Invalid("keyspace id"));
    }
    decoded.state =
        KeyspaceState::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("keyspace state"))?;
    for _ in 0..reader.u64()? {
        decoded.config.insert(reader.text()?, reader.text()?);
    }
    Ok(decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: Header = Header {
        cluster: ClusterId(7),
        api: ApiMode::V1,
        backup_ts: TimeStamp(1_769_847_300_123 << 18),
        keys: KeyForm::User,
    };

    fn section(key_set: KeySet, start: &'static str, end: &'static str) -> Section {
        Section { key_set, range: KeyRange::new(start, end), read_at_ms: 0, chunks: Vec::new() }
    }

    #[test]
    fn backup_name_is_utc_timestamp() {
        assert_eq!(HEADER.name(), "20260131-081500-123");
    }

    #[test]
    fn gaps_are_ranges_without_sections() {
        let mut manifest = Manifest::new(HEADER);
        assert_eq!(manifest.gaps(KeySet::Txn), [KeyRange::all()]);
        manifest.extend([section(KeySet::Txn, "d", "f"), section(KeySet::Txn, "b", "c")]);
        manifest.extend([section(KeySet::Raw(Cf::Default), "", "")]);
        let gaps = [KeyRange::new("", "b"), KeyRange::new("c", "d"), KeyRange::new("f", "")];
        assert_eq!(manifest.gaps(KeySet::Txn), gaps);
        assert_eq!(manifest.gaps(KeySet::Raw(Cf::Default)), []);
        manifest.extend(gaps.map(|range| Section { range, ..section(KeySet::Txn, "", "") }));
        assert_eq!(manifest.gaps(KeySet::Txn), []);
        assert_eq!(manifest.defect(), None);
        manifest.sections.remove(1);
        assert!(manifest.defect().is_some());
    }

    #[test]
    fn v2_backup_must_cover_every_data_range() {
        let mut manifest =
            Manifest::new(Header::new(HEADER.cluster, ApiMode::V2, HEADER.backup_ts));
        manifest.extend([section(KeySet::Txn, "m", "n"), section(KeySet::Txn, "x", "x5")]);
        let gaps = [KeyRange::new("t", "u"), KeyRange::new("x5", "y")];
        assert_eq!(manifest.gaps(KeySet::Txn), gaps);
        manifest.extend(gaps.map(|range| Section { range, ..section(KeySet::Txn, "", "") }));
        assert!(manifest.defect().is_some(), "the raw keys are missing");
        manifest.extend(KeySet::RAW.map(|key_set| section(key_set, "r", "s")));
        assert_eq!(manifest.defect(), None);
    }

    #[test]
    fn ranges_split_at_interior_bounds() {
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end);
        let bounds = ["b", "d", "f"].map(Bytes::from);
        let split = |ranges: &[KeyRange]| split_at(ranges.to_vec(), &bounds);
        let all = [range("", "b"), range("b", "d"), range("d", "f"), range("f", "")];
        assert_eq!(split(&[range("", "")]), all);
        assert_eq!(
            split(&[range("b", "d"), range("e", "")]),
            [all[1].clone(), range("e", "f"), all[3].clone()]
        );
    }

    #[test]
    fn decode_rejects_overlapping_sections() {
        let mut manifest = Manifest::new(HEADER);
        manifest.extend([section(KeySet::Txn, "", "b"), section(KeySet::Txn, "b", "")]);
        assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest.clone()));
        manifest.extend([section(KeySet::Txn, "c", "d")]);
        assert!(Manifest::decode(&manifest.encode()).is_err());
    }

    #[test]
    fn policies_extend_the_older_formats() {
        for (api, older_format) in [(ApiMode::V1, 1), (ApiMode::V2, 2)] {
            let mut manifest = Manifest::new(Header::new(HEADER.cluster, api, HEADER.backup_ts));
            let older = manifest.encode();
            let (format, older, _) = codec::get_record(&older).unwrap();
            assert_eq!(format, older_format);

            manifest.policies.insert((PolicyKind::LabelRule, "a".to_owned()), "{}".into());
            let file = manifest.encode();
            let (format, payload, _) = codec::get_record(&file).unwrap();
            assert_eq!(format, 3);
            assert_eq!(payload, [older, b"\0\0\0\0\0\0\0\x01\x02\0\0\0\x01a\0\0\0\x02{}"].concat());
            assert_eq!(Manifest::decode(&file), Ok(manifest));
        }
    }

    fn with_one_chunk(has_deadlines: bool) -> Manifest {
        let id = ChunkId::of(b"a");
        let chunks = vec![Chunk { id, start: "a".into(), pairs: 1, bytes: 1, has_deadlines }];
        let sections = vec![Section { chunks, ..section(KeySet::Txn, "", "") }];
        Manifest { sections, ..Manifest::new(HEADER) }
    }

    #[test]
    fn only_deadlines_need_format_4() {
        let older = with_one_chunk(false).encode();
        let (format, older, _) = codec::get_record(&older).unwrap();
        assert_eq!(format, 1);

        let file = with_one_chunk(true).encode();
        let (format, payload, _) = codec::get_record(&file).unwrap();
        assert_eq!(format, 4);
        assert_eq!(payload, [older, &[1], &0u64.to_be_bytes()].concat());
        assert_eq!(Manifest::decode(&file), Ok(with_one_chunk(true)));
    }

    #[test]
    fn decode_detects_bit_flips_and_truncation() {
        let file = with_one_chunk(false).encode();
        for bit in 0..file.len() * 8 {
            let mut corrupt = file.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::decode(&corrupt).is_err(), "bit {bit}");
        }
        assert!((0..file.len()).all(|len| Manifest::decode(&file[..len]).is_err()));
    }
}
