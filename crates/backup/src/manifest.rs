//! What a backup consists of.
//!
//! A backup is **sections**, each a range of keys that was read together: of transactional data all as of the backup's
//! timestamp, of raw data a region as it was at one moment. While a backup is under way each section that is done is a file
//! of its own, in the form of a manifest with this section alone. Whoever goes on with it reads them and looks for the gaps.

use client::{Keyspace, KeyspaceState, keyspace};
use types::{
    ApiMode, Bytes, Cf, ClusterId, KeyMode, KeyRange, TimeStamp,
    codec::{self, DecodeError, Reader, Writer},
    timestamp::utc,
};

use crate::piece::{Piece, PieceId};

/// The form of a backup's keys. The discriminant is the version of the manifest's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyForm {
    /// Keys have no keyspace prefix. Of a v2 cluster, such a backup holds only the keyspace `DEFAULT`.
    User = 1,
    /// Keys of a v2 cluster with their prefixes. The backup holds every keyspace and the SQL keys.
    Full = 2,
}

/// Keys that are in one order, and that no others are between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Space {
    /// Transactional ones.
    Txn,
    /// Raw ones of a column family.
    Raw(Cf),
}

impl Space {
    /// The raw ones. They are read together.
    pub const RAW: [Space; 3] =
        [Space::Raw(Cf::Default), Space::Raw(Cf::Lock), Space::Raw(Cf::Write)];

    /// Whether the keys are raw or transactional.
    pub fn kind(self) -> KeyMode {
        match self {
            Space::Txn => KeyMode::Txn,
            Space::Raw(_) => KeyMode::Raw,
        }
    }

    fn to_byte(self) -> u8 {
        match self {
            Space::Txn => 0,
            Space::Raw(cf) => 1 + cf.to_byte(),
        }
    }

    fn from_byte(byte: u8) -> Option<Space> {
        match byte {
            0 => Some(Space::Txn),
            raw => Cf::from_byte(raw - 1).map(Space::Raw),
        }
    }
}

/// Whose data a backup has, and of when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its API mode.
    pub api: ApiMode,
    /// The moment of transactional data. Raw data were read at or after it.
    pub at: TimeStamp,
    /// Whether keys have their keyspace prefix.
    pub keys: KeyForm,
}

impl Head {
    /// The head of a new backup.
    pub fn new(cluster: ClusterId, api: ApiMode, at: TimeStamp) -> Head {
        let keys = if api == ApiMode::V2 { KeyForm::Full } else { KeyForm::User };
        Head { cluster, api, at, keys }
    }

    /// Whether the backup lacks the SQL keys and every keyspace except `DEFAULT`, as format 1 does in API mode v2.
    pub fn is_partial(&self) -> bool {
        self.api == ApiMode::V2 && self.keys == KeyForm::User
    }

    /// Whether both backups are of one cluster and have the same form of keys.
    pub(crate) fn is_compatible(&self, other: &Head) -> bool {
        (self.cluster, self.api, self.keys) == (other.cluster, other.api, other.keys)
    }

    /// The ranges that the sections of a finished backup cover.
    pub(crate) fn ranges(&self, kind: KeyMode) -> Vec<KeyRange> {
        match self.keys {
            KeyForm::User => vec![KeyRange::all()],
            KeyForm::Full => keyspace::data_ranges(kind),
        }
    }

    /// The name of the backup: the moment in UTC, `20260131-081500-123`. Names are in the order of time.
    pub fn name(&self) -> String {
        let ms = self.at.physical_ms();
        let date = utc(std::time::Duration::from_millis(ms));
        let digits = date.chars().filter_map(|c| match c {
            'T' => Some('-'),
            c => c.is_ascii_digit().then_some(c),
        });
        format!("{}-{:03}", digits.collect::<String>(), ms % 1000)
    }
}

/// A range of keys, read together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// Which keys.
    pub space: Space,
    /// The key range, in the backup's [`KeyForm`]. Keys that no piece has did not exist.
    pub range: KeyRange,
    /// Raw data: when they were like this, by the clock of the machine that read them, in milliseconds since 1970.
    pub read_at_ms: u64,
    /// The pairs, in order.
    pub pieces: Vec<Piece>,
}

/// What a backup consists of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// Whose data, and of when.
    pub head: Head,
    /// They, in order.
    pub sections: Vec<Section>,
    /// The cluster's keyspaces by id, if keys have their prefixes.
    pub keyspaces: Vec<Keyspace>,
}

impl Manifest {
    /// Nothing is read yet.
    pub fn new(head: Head) -> Manifest {
        Manifest { head, sections: Vec::new(), keyspaces: Vec::new() }
    }

    /// Adds sections that were read.
    pub fn extend(&mut self, sections: impl IntoIterator<Item = Section>) {
        self.sections.extend(sections);
        self.sections.sort_by(|a, b| (a.space, &a.range.start).cmp(&(b.space, &b.range.start)));
    }

    /// What of a space no section has.
    pub fn gaps(&self, space: Space) -> Vec<KeyRange> {
        let sections = self.sections.iter().filter(|section| section.space == space);
        subtract(&self.head.ranges(space.kind()), sections.map(|section| &section.range))
    }

    /// What is wrong with it as a finished backup, if something is.
    pub fn flaw(&self) -> Option<&'static str> {
        if !self.is_in_order() {
            return Some("some of the keys are in two of its sections");
        }
        let mut spaces: Vec<Space> = self.sections.iter().map(|section| section.space).collect();
        if self.head.keys == KeyForm::Full {
            spaces = [&[Space::Txn][..], &Space::RAW].concat();
        }
        spaces.dedup();
        let has_gaps = spaces.iter().any(|&space| !self.gaps(space).is_empty());
        has_gaps.then_some("some of the keys are in none of its sections")
    }

    fn is_in_order(&self) -> bool {
        self.sections.windows(2).all(|pair| {
            let [before, after] = pair else { return false };
            let end = &before.range.end;
            before.space < after.space
                || (before.space == after.space && !end.is_empty() && *end <= after.range.start)
        })
    }

    /// Its pieces, those of equal contents several times.
    pub fn pieces(&self) -> impl Iterator<Item = &Piece> {
        self.sections.iter().flat_map(|section| &section.pieces)
    }

    /// The file.
    pub fn encode(&self) -> Vec<u8> {
        let Head { cluster, api, at, keys } = self.head;
        let mut out = Writer::new();
        out.u64(cluster.0).u8(api.to_byte()).u64(at.0).u64(self.sections.len() as u64);
        for Section { space, range, read_at_ms, pieces } in &self.sections {
            out.u8(space.to_byte()).bytes(&range.start).bytes(&range.end).u64(*read_at_ms);
            out.u64(pieces.len() as u64);
            for Piece { id, start, pairs, bytes } in pieces {
                for byte in id.0 {
                    out.u8(byte);
                }
                out.bytes(start).u64(*pairs).u64(*bytes);
            }
        }
        if keys == KeyForm::Full {
            out.u64(self.keyspaces.len() as u64);
            self.keyspaces.iter().for_each(|keyspace| put_keyspace(&mut out, keyspace));
        }
        let mut file = Vec::new();
        codec::put_record(&mut file, keys as u8, &out.finish());
        file
    }

    /// Reads a file.
    ///
    /// # Errors
    /// It is damaged, or of a later release.
    pub fn decode(file: &[u8]) -> Result<Manifest, DecodeError> {
        let (version, payload, read) = codec::get_record(file)?;
        let keys = match version {
            ..=1 => KeyForm::User,
            2 => KeyForm::Full,
            _ => return Err(DecodeError::Newer { found: version.into(), known: 2 }),
        };
        if read != file.len() {
            return Err(DecodeError::Invalid("end of a manifest"));
        }
        let mut reader = Reader::new(payload);
        let head = Head {
            cluster: ClusterId(reader.u64()?),
            api: ApiMode::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("API mode"))?,
            at: TimeStamp(reader.u64()?),
            keys,
        };
        let mut manifest = Manifest::new(head);
        for _ in 0..reader.u64()? {
            manifest.sections.push(section(&mut reader)?);
        }
        if keys == KeyForm::Full {
            for _ in 0..reader.u64()? {
                manifest.keyspaces.push(get_keyspace(&mut reader)?);
            }
        }
        reader.finish()?;
        match manifest.is_in_order() {
            true => Ok(manifest),
            false => Err(DecodeError::Invalid("order of sections")),
        }
    }
}

/// The parts of `ranges` that `covered` leaves out. Both are sorted and free of overlaps.
pub(crate) fn subtract<'a>(
    ranges: &[KeyRange],
    covered: impl IntoIterator<Item = &'a KeyRange>,
) -> Vec<KeyRange> {
    let (mut gaps, mut reached) = (Vec::new(), Some(Bytes::new()));
    for range in covered {
        if let Some(start) = reached.filter(|reached| *reached < range.start) {
            gaps.push(KeyRange { start, end: range.start.clone() });
        }
        reached = Some(range.end.clone()).filter(|end| !end.is_empty());
    }
    gaps.extend(reached.map(|start| KeyRange { start, end: Bytes::new() }));
    let parts = ranges.iter().flat_map(|range| gaps.iter().map(|gap| gap.intersect(range)));
    parts.filter(|part| !part.is_empty()).collect()
}

/// Cuts ranges at those of `bounds`, which are in order, that lie inside of them.
pub(crate) fn cut_at(ranges: Vec<KeyRange>, bounds: &[Bytes]) -> Vec<KeyRange> {
    let mut cut = Vec::new();
    for KeyRange { mut start, end } in ranges {
        let inside = bounds.partition_point(|bound| *bound <= start);
        let is_inside = |bound: &&Bytes| end.is_empty() || **bound < end;
        for bound in bounds[inside..].iter().take_while(is_inside) {
            cut.push(KeyRange { start, end: bound.clone() });
            start = bound.clone();
        }
        cut.push(KeyRange { start, end });
    }
    cut
}

fn section(reader: &mut Reader<'_>) -> Result<Section, DecodeError> {
    let space = Space::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("kind of keys"))?;
    let range = KeyRange { start: reader.owned()?, end: reader.owned()? };
    let read_at_ms = reader.u64()?;
    let mut pieces = Vec::new();
    for _ in 0..reader.u64()? {
        let id = reader.take(32)?.try_into().map_err(|_| DecodeError::Truncated)?;
        let start = reader.owned()?;
        pieces.push(Piece { id: PieceId(id), start, pairs: reader.u64()?, bytes: reader.u64()? });
    }
    let mut bounds = pieces.iter().map(|piece| &piece.start);
    let is_in_order = bounds.clone().is_sorted() && bounds.all(|start| range.contains(start));
    match is_in_order && !range.is_empty() {
        true => Ok(Section { space, range, read_at_ms, pieces }),
        false => Err(DecodeError::Invalid("section")),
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
    let mut found = Keyspace::new(reader.u32()?, reader.text()?);
    if keyspace::ID_MAX < found.id {
        return Err(DecodeError::Invalid("keyspace id"));
    }
    found.state =
        KeyspaceState::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("keyspace state"))?;
    for _ in 0..reader.u64()? {
        found.config.insert(reader.text()?, reader.text()?);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: Head = Head {
        cluster: ClusterId(7),
        api: ApiMode::V1,
        at: TimeStamp(1_769_847_300_123 << 18),
        keys: KeyForm::User,
    };

    fn section(space: Space, start: &'static str, end: &'static str) -> Section {
        Section { space, range: KeyRange::new(start, end), read_at_ms: 0, pieces: Vec::new() }
    }

    #[test]
    fn a_backup_is_named_after_its_moment() {
        assert_eq!(HEAD.name(), "20260131-081500-123");
    }

    #[test]
    fn what_no_section_has_is_still_to_be_read() {
        let mut manifest = Manifest::new(HEAD);
        assert_eq!(manifest.gaps(Space::Txn), [KeyRange::all()]);
        manifest.extend([section(Space::Txn, "d", "f"), section(Space::Txn, "b", "c")]);
        manifest.extend([section(Space::Raw(Cf::Default), "", "")]);
        let gaps = [KeyRange::new("", "b"), KeyRange::new("c", "d"), KeyRange::new("f", "")];
        assert_eq!(manifest.gaps(Space::Txn), gaps);
        assert_eq!(manifest.gaps(Space::Raw(Cf::Default)), []);
        manifest.extend(gaps.map(|range| Section { range, ..section(Space::Txn, "", "") }));
        assert_eq!(manifest.gaps(Space::Txn), []);
        assert_eq!(manifest.flaw(), None);
        manifest.sections.remove(1);
        assert!(manifest.flaw().is_some());
    }

    #[test]
    fn a_v2_backup_must_cover_every_data_range() {
        let mut manifest = Manifest::new(Head::new(HEAD.cluster, ApiMode::V2, HEAD.at));
        manifest.extend([section(Space::Txn, "m", "n"), section(Space::Txn, "x", "x5")]);
        let gaps = [KeyRange::new("t", "u"), KeyRange::new("x5", "y")];
        assert_eq!(manifest.gaps(Space::Txn), gaps);
        manifest.extend(gaps.map(|range| Section { range, ..section(Space::Txn, "", "") }));
        assert!(manifest.flaw().is_some(), "the raw keys are missing");
        manifest.extend(Space::RAW.map(|space| section(space, "r", "s")));
        assert_eq!(manifest.flaw(), None);
    }

    #[test]
    fn ranges_are_cut_at_the_bounds_inside_of_them() {
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end);
        let bounds = ["b", "d", "f"].map(Bytes::from);
        let cut = |ranges: &[KeyRange]| cut_at(ranges.to_vec(), &bounds);
        let all = [range("", "b"), range("b", "d"), range("d", "f"), range("f", "")];
        assert_eq!(cut(&[range("", "")]), all);
        assert_eq!(
            cut(&[range("b", "d"), range("e", "")]),
            [all[1].clone(), range("e", "f"), all[3].clone()]
        );
    }

    #[test]
    fn sections_that_overlap_are_refused() {
        let mut manifest = Manifest::new(HEAD);
        manifest.extend([section(Space::Txn, "", "b"), section(Space::Txn, "b", "")]);
        assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest.clone()));
        manifest.extend([section(Space::Txn, "c", "d")]);
        assert!(Manifest::decode(&manifest.encode()).is_err());
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let mut manifest = Manifest::new(HEAD);
        let piece = Piece { id: PieceId::of(b"a"), start: "a".into(), pairs: 1, bytes: 1 };
        manifest.extend([Section { pieces: vec![piece], ..section(Space::Txn, "", "") }]);
        let file = manifest.encode();
        for bit in 0..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::decode(&damaged).is_err(), "bit {bit}");
        }
        assert!((0..file.len()).all(|len| Manifest::decode(&file[..len]).is_err()));
    }
}
