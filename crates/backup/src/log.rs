//! The files of a continuous backup. docs/internals/backup-format.md specifies them.
//!
//! A **log** is one unbroken run of the change feed. It consists of numbered **segments**, and of a
//! **head** that names the last segment. The head is replaced after each segment, and commits it.
//! Each file holds the hash of the segment before it, so the loss of any segment is detected.
//!
//! The state at a timestamp is a base backup plus the records at or below that timestamp, applied
//! in log order, up to the first segment whose checkpoint has reached the timestamp. Records may
//! repeat, and may be older than the base.

use client::ExpiringPair;
use sha2::{Digest as _, Sha256};
use types::{
    ApiMode, Bytes, ClusterId, KeyRange, TimeStamp,
    codec::{self, DecodeError, Reader, Writer},
};

use crate::{Header, KeySet, Manifest, chunk::EXPANSION_MAX};

/// The format of a log's files, except for the segments that need [`DEADLINES_VERSION`].
const VERSION: u8 = 1;

/// The format of a segment with a transactional key that expires. It has the same layout, but
/// earlier releases would drop the deadline.
const DEADLINES_VERSION: u8 = 2;

/// The number of resets that a head lists. Their keys take at most 1.6 MiB.
const RESETS_MAX: usize = 100;

/// The approximate memory use of a record, without its key and value.
const RECORD_OVERHEAD: usize = 160;

/// Identifies a segment of a log. The default is the position before the first segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The segment's number, starting at 1.
    pub number: u64,
    /// The SHA-256 hash of the segment's file.
    pub hash: [u8; 32],
}

/// The committed state of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Head {
    /// The source cluster, and the timestamp at which the log starts. It also names the log.
    pub header: Header,
    /// The last segment. A segment with a higher number is not part of the log yet.
    pub last: Position,
    /// The log has every change up to this timestamp.
    pub checkpoint: TimeStamp,
    /// The time at which the last segment was closed.
    pub written_ts: TimeStamp,
    /// The latest resets of transactional ranges, oldest first.
    pub resets: Vec<(TimeStamp, KeyRange)>,
    /// The saved change feeds. Empty if the log cannot be continued.
    pub(crate) feeds: Bytes,
}

/// The changes that were received between two points in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    /// The header of the segment's log.
    pub(crate) header: Header,
    pub(crate) number: u64,
    pub(crate) previous_hash: [u8; 32],
    /// The `written_ts` of the previous segment, or the start of the log.
    pub(crate) opened_ts: TimeStamp,
    /// A timestamp above those of all records.
    pub(crate) written_ts: TimeStamp,
    /// This segment and the earlier ones have every change up to this timestamp.
    pub(crate) checkpoint: TimeStamp,
    /// The keyspaces and policies just after `written_ts`, if they may have changed. The sections
    /// mark the range deletions since the previous checkpoint.
    pub(crate) metadata: Option<Manifest>,
    pub(crate) records: Vec<Record>,
}

/// A change, and the timestamp from which a restore includes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) key_set: KeySet,
    pub(crate) ts: TimeStamp,
    pub(crate) change: Change,
}

/// A change to keys, which have the same form as in a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Put(ExpiringPair),
    Delete(Bytes),
    /// Deletes all keys in the range. The range's new contents follow as puts.
    Reset(KeyRange),
}

impl Position {
    /// Returns the position of the segment `number`, which is encoded as `file`.
    pub(crate) fn of(number: u64, file: &[u8]) -> Position {
        Position { number, hash: Sha256::digest(file).into() }
    }
}

impl Head {
    /// Creates the head of a log without segments.
    pub(crate) fn new(header: Header) -> Head {
        Head {
            header,
            last: Position::default(),
            checkpoint: header.backup_ts,
            written_ts: header.backup_ts,
            resets: Vec::new(),
            feeds: Bytes::new(),
        }
    }

    /// Returns true if `backup` is of the log's cluster, and was started after the log.
    pub(crate) fn precedes(&self, backup: &Header) -> bool {
        self.header.is_compatible(backup) && self.header.backup_ts <= backup.backup_ts
    }

    /// Creates the next segment, without records.
    pub(crate) fn next_segment(&self, checkpoint: TimeStamp, written_ts: TimeStamp) -> Segment {
        Segment {
            header: self.header,
            number: self.last.number + 1,
            previous_hash: self.last.hash,
            opened_ts: self.written_ts,
            written_ts,
            checkpoint: checkpoint.max(self.checkpoint),
            metadata: None,
            records: Vec::new(),
        }
    }

    /// Makes `segment` the last segment.
    pub(crate) fn advance(&mut self, segment: &Segment, position: Position) {
        self.last = position;
        self.checkpoint = segment.checkpoint;
        self.written_ts = segment.written_ts;

        for record in &segment.records {
            if let Some(range) = record.txn_reset() {
                self.resets.push((record.ts, range.clone()));
            }
        }
        self.resets.drain(..self.resets.len().saturating_sub(RESETS_MAX));
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = start_file(&self.header);
        out.u64(self.last.number).bytes(&self.last.hash);
        out.u64(self.written_ts.0).u64(self.checkpoint.0).u64(self.resets.len() as u64);
        for (ts, range) in &self.resets {
            out.u64(ts.0).bytes(&range.start).bytes(&range.end);
        }
        finish_file(out.bytes(&self.feeds))
    }

    pub(crate) fn decode(file: &[u8]) -> Result<Head, DecodeError> {
        let (header, mut reader) = open_file(file)?;
        let last = Position { number: reader.u64()?, hash: get_hash(&mut reader)? };
        let written_ts = TimeStamp(reader.u64()?);
        let checkpoint = TimeStamp(reader.u64()?);

        let mut resets = Vec::new();
        for _ in 0..reader.u64()? {
            resets
                .push((TimeStamp(reader.u64()?), KeyRange::new(reader.owned()?, reader.owned()?)));
        }

        let feeds = reader.owned()?;
        reader.finish()?;
        Ok(Head { header, last, checkpoint, written_ts, resets, feeds })
    }
}

impl Segment {
    /// Returns whether the segment puts a transactional key that expires.
    pub(crate) fn has_deadlines(&self) -> bool {
        self.records.iter().any(|record| record.key_set == KeySet::Txn && record.expires())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = start_file(&self.header);
        out.u64(self.number).bytes(&self.previous_hash);
        out.u64(self.opened_ts.0).u64(self.written_ts.0).u64(self.checkpoint.0);
        out.bytes(&self.metadata.as_ref().map(Manifest::encode).unwrap_or_default());
        out.bytes(&encode_records(&self.records));
        finish_as(if self.has_deadlines() { DEADLINES_VERSION } else { VERSION }, &mut out)
    }

    pub(crate) fn decode(file: &[u8]) -> Result<Segment, DecodeError> {
        let (header, mut reader) = open_up_to(DEADLINES_VERSION, file)?;
        let segment = Segment {
            header,
            number: reader.u64()?,
            previous_hash: get_hash(&mut reader)?,
            opened_ts: TimeStamp(reader.u64()?),
            written_ts: TimeStamp(reader.u64()?),
            checkpoint: TimeStamp(reader.u64()?),
            metadata: match reader.bytes()? {
                [] => None,
                manifest => Some(Manifest::decode(manifest)?),
            },
            records: decode_records(reader.bytes()?)?,
        };
        reader.finish()?;
        Ok(segment)
    }
}

impl Record {
    /// Returns the record's key, or the start of its range.
    pub(crate) fn key(&self) -> &Bytes {
        match &self.change {
            Change::Put(pair) => &pair.key,
            Change::Delete(key) => key,
            Change::Reset(range) => &range.start,
        }
    }

    /// Returns whether the record is a put with an expiry time.
    pub(crate) fn expires(&self) -> bool {
        matches!(&self.change, Change::Put(pair) if pair.expire_at_ms.is_some())
    }

    /// Returns the range of a reset of transactional keys.
    pub(crate) fn txn_reset(&self) -> Option<&KeyRange> {
        match &self.change {
            Change::Reset(range) if self.key_set == KeySet::Txn => Some(range),
            _ => None,
        }
    }

    /// Returns the record's approximate memory use.
    pub(crate) fn bytes(&self) -> usize {
        let rest = match &self.change {
            Change::Put(pair) => pair.value.len(),
            Change::Delete(_) => 0,
            Change::Reset(range) => range.end.len(),
        };
        RECORD_OVERHEAD + self.key().len() + rest
    }

    fn encode(&self, out: &mut Writer) {
        out.u8(self.key_set.to_byte()).u64(self.ts.0).bytes(self.key());
        match &self.change {
            Change::Put(pair) => out.u8(0).bytes(&pair.value).u64(pair.expire_at_ms.unwrap_or(0)),
            Change::Delete(_) => out.u8(1),
            Change::Reset(range) => out.u8(2).bytes(&range.end),
        };
    }

    /// Copies keys and values, so that one retained record does not keep a whole segment in memory.
    fn decode(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
        let key_set = KeySet::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("key type"))?;
        let ts = TimeStamp(reader.u64()?);
        let key = reader.owned()?;
        let change = match reader.u8()? {
            0 => {
                let value = reader.owned()?;
                let expire_at_ms = Some(reader.u64()?).filter(|&at| at != 0);
                Change::Put(ExpiringPair { key, value, expire_at_ms })
            }
            1 => Change::Delete(key),
            2 => Change::Reset(KeyRange::new(key, reader.owned()?)),
            _ => return Err(DecodeError::NewerKind("change")),
        };
        Ok(Record { key_set, ts, change })
    }
}

/// Encodes and compresses records.
pub(crate) fn encode_records(records: &[Record]) -> Vec<u8> {
    let mut contents = Writer::new();
    for record in records {
        record.encode(&mut contents);
    }
    let contents = contents.finish();
    Writer::new().u64(contents.len() as u64).bytes(&lz4_flex::block::compress(&contents)).finish()
}

/// Reverses [`encode_records`].
pub(crate) fn decode_records(bytes: &[u8]) -> Result<Vec<Record>, DecodeError> {
    let mut reader = Reader::new(bytes);
    let len = reader.u64()?;
    let compressed = reader.bytes()?;
    reader.finish()?;

    // Check the claimed size first, because decompression allocates that much memory.
    let bad_length = DecodeError::Invalid("segment length");
    if len > compressed.len() as u64 * EXPANSION_MAX {
        return Err(bad_length);
    }
    let contents = lz4_flex::block::decompress(compressed, len as usize).ok();
    let contents = contents.filter(|contents| contents.len() as u64 == len).ok_or(bad_length)?;

    let mut reader = Reader::new(&contents);
    let mut records = Vec::new();
    while reader.remaining() > 0 {
        records.push(Record::decode(&mut reader)?);
    }
    Ok(records)
}

pub(crate) fn start_file(header: &Header) -> Writer {
    let mut out = Writer::new();
    out.u64(header.cluster.0).u8(header.api.to_byte()).u64(header.backup_ts.0);
    out
}

pub(crate) fn finish_file(payload: &mut Writer) -> Vec<u8> {
    finish_as(VERSION, payload)
}

fn finish_as(version: u8, payload: &mut Writer) -> Vec<u8> {
    let mut file = Vec::new();
    codec::put_record(&mut file, version, &payload.finish());
    file
}

/// Validates a file of a log. Returns the log's header, and a reader for the other fields.
pub(crate) fn open_file(file: &[u8]) -> Result<(Header, Reader<'_>), DecodeError> {
    open_up_to(VERSION, file)
}

fn open_up_to(version_max: u8, file: &[u8]) -> Result<(Header, Reader<'_>), DecodeError> {
    let (version, payload, record_len) = codec::get_record(file)?;
    if version > version_max {
        return Err(DecodeError::Newer { found: version.into(), known: version_max.into() });
    }
    if record_len != file.len() {
        return Err(DecodeError::Invalid("log: trailing bytes"));
    }

    let mut reader = Reader::new(payload);
    let cluster = ClusterId(reader.u64()?);
    let api = ApiMode::from_byte(reader.u8()?).ok_or(DecodeError::NewerKind("API mode"))?;
    Ok((Header::new(cluster, api, TimeStamp(reader.u64()?)), reader))
}

pub(crate) fn get_hash(reader: &mut Reader<'_>) -> Result<[u8; 32], DecodeError> {
    reader.bytes()?.try_into().map_err(|_| DecodeError::Invalid("segment hash"))
}
