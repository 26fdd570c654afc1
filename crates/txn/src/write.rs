//! Write records. A write record stores a transaction's operation on a key. The operation is
//! visible to reads at or above the record's commit timestamp.

use types::{
    Bytes, Deadline, TimeStamp,
    codec::{DecodeError, Reader, Writer},
    timestamp::LOGICAL_BITS,
};

use crate::LastChange;

/// The format version written by [`Write::encode`].
const VERSION: u8 = 1;

/// The maximum length of a value that is stored inline in the lock and the write record. Longer
/// values go into the `default` column family.
pub const SHORT_VALUE_MAX: usize = u8::MAX as usize;

/// The distance from a version's ingest timestamp to its [`Write::ingested_by`]: 10 seconds. It is
/// part of the on-disk format.
pub const INGEST_MARGIN: u64 = 10_000 << LOGICAL_BITS;

const HAS_SHORT_VALUE: u8 = 1;
const HAS_OVERLAPPED_ROLLBACK: u8 = 2;
const IS_PROTECTED: u8 = 4;
const IS_INGESTED: u8 = 8;
const HAS_DEADLINE: u8 = 16;
const FLAGS: u8 =
    HAS_SHORT_VALUE | HAS_OVERLAPPED_ROLLBACK | IS_PROTECTED | IS_INGESTED | HAS_DEADLINE;

/// The operation that a write record represents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// The transaction wrote a value.
    Put,
    /// The transaction deleted the key.
    Delete,
    /// The transaction locked the key without changing it.
    Lock,
    /// The transaction was rolled back. The record is stored at the start timestamp, and makes a
    /// late prewrite fail.
    Rollback,
}

/// A record in the `write` column family. The commit timestamp is part of the record's key.
///
/// `V` is the type of the short value, which is a borrowed slice for records from [`Write::view`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write<V = Bytes> {
    /// The operation that the transaction performed.
    pub kind: WriteKind,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The value of a put, if it is short. A long value is stored in the `default` column family at
    /// `start_ts`.
    pub short_value: Option<V>,
    /// True if another transaction, which *started* at this record's commit timestamp, was rolled
    /// back. Its rollback record would have the same key as this commit record, so the rollback is
    /// stored as this flag instead.
    pub has_overlapped_rollback: bool,
    /// True for a protected rollback, which is a rollback record that determines the outcome of its
    /// whole transaction. TiKV may collapse unprotected rollback records, but here only GC removes
    /// rollback records of either kind.
    pub is_protected: bool,
    /// The key's latest put or delete before this record. Set only for lock and rollback records.
    pub last_change: LastChange,
    /// For an ingested version, its [ingest timestamp](Write::ingest_ts) plus [`INGEST_MARGIN`].
    /// Release 0.1.0 could apply a version that much later than its ingest timestamp, so an
    /// incremental backup reads the key again if its base is not newer than this value.
    pub ingested_by: Option<TimeStamp>,
    /// The timestamp from which a put reads like a delete. It may precede the commit timestamp.
    pub deadline: Option<Deadline>,
}

impl Write {
    /// Creates a record of the given kind without a value.
    pub fn new(kind: WriteKind, start_ts: TimeStamp) -> Write {
        Write {
            kind,
            start_ts,
            short_value: None,
            has_overlapped_rollback: false,
            is_protected: false,
            last_change: LastChange::Unknown,
            ingested_by: None,
            deadline: None,
        }
    }

    /// Creates a rollback record for transaction `start_ts`.
    pub fn rollback(start_ts: TimeStamp, is_protected: bool) -> Write {
        Write { is_protected, ..Write::new(WriteKind::Rollback, start_ts) }
    }

    /// Encodes the record in its on-disk format (docs/internals/formats.md).
    pub fn encode(&self) -> Bytes {
        let mut flags = 0;
        if self.short_value.is_some() {
            flags |= HAS_SHORT_VALUE;
        }
        if self.has_overlapped_rollback {
            flags |= HAS_OVERLAPPED_ROLLBACK;
        }
        if self.is_protected {
            flags |= IS_PROTECTED;
        }
        if self.ingested_by.is_some() {
            flags |= IS_INGESTED;
        }
        if self.deadline.is_some() {
            flags |= HAS_DEADLINE;
        }

        let kind = match self.kind {
            WriteKind::Put => 1,
            WriteKind::Delete => 2,
            WriteKind::Lock => 3,
            WriteKind::Rollback => 4,
        };

        // Compute the exact size, to allocate only once.
        let short = self.short_value.as_ref().map_or(0, |value| 1 + value.len());
        let times = self.ingested_by.map_or(0, |_| 8) + self.deadline.map_or(0, |_| 8);
        let mut out = Writer::with_capacity(11 + self.last_change.encoded_len() + times + short);

        out.u8(VERSION).u8(kind).u8(flags).u64(self.start_ts.0);
        self.last_change.write(&mut out);
        if let Some(ts) = self.ingested_by {
            out.u64(ts.0);
        }
        if let Some(deadline) = self.deadline {
            out.u64(deadline.ts().0);
        }
        let mut out = out.finish();
        if let Some(value) = &self.short_value {
            put_short(&mut out, value);
        }
        out.into()
    }

    /// Decodes a record from its on-disk format.
    pub fn decode(bytes: &[u8]) -> Result<Write, DecodeError> {
        let view = Write::view(bytes)?;
        Ok(Write {
            short_value: view.short_value.map(Bytes::copy_from_slice),
            kind: view.kind,
            start_ts: view.start_ts,
            has_overlapped_rollback: view.has_overlapped_rollback,
            is_protected: view.is_protected,
            last_change: view.last_change,
            ingested_by: view.ingested_by,
            deadline: view.deadline,
        })
    }
}

impl<V> Write<V> {
    /// Returns true if the record is a put or a delete.
    pub fn is_change(&self) -> bool {
        matches!(self.kind, WriteKind::Put | WriteKind::Delete)
    }

    /// Returns true if the record is a put that has not expired at `ts`.
    pub fn is_live_at(&self, ts: TimeStamp) -> bool {
        self.kind == WriteKind::Put && !self.deadline.is_some_and(|it| it.has_passed(ts))
    }

    /// Returns the timestamp at which an ingested version appeared. It is later than the version's
    /// commit timestamp.
    pub fn ingest_ts(&self) -> Option<TimeStamp> {
        self.ingested_by.map(|ts| TimeStamp(ts.0.saturating_sub(INGEST_MARGIN)))
    }

    /// Returns true if this is a rollback record, or a commit record that carries an overlapped
    /// rollback.
    pub fn has_rollback(&self) -> bool {
        self.kind == WriteKind::Rollback || self.has_overlapped_rollback
    }
}

impl<'a> Write<&'a [u8]> {
    /// Decodes a record without copying its short value.
    #[inline(always)]
    pub fn view(bytes: &'a [u8]) -> Result<Write<&'a [u8]>, DecodeError> {
        let mut from = Reader::new(bytes);
        read_version(&mut from, VERSION)?;
        let kind = match from.u8()? {
            1 => WriteKind::Put,
            2 => WriteKind::Delete,
            3 => WriteKind::Lock,
            4 => WriteKind::Rollback,
            _ => return Err(DecodeError::Invalid("write kind")),
        };
        let flags = from.u8()?;
        if flags & !FLAGS != 0 {
            return Err(DecodeError::Invalid("write flags"));
        }

        let start_ts = TimeStamp(from.u64()?);
        let last_change = LastChange::read(&mut from)?;
        let ingested_by =
            if flags & IS_INGESTED == 0 { None } else { Some(TimeStamp(from.u64()?)) };
        let deadline =
            if flags & HAS_DEADLINE == 0 { None } else { Some(read_deadline(&mut from)?) };
        let short_value =
            if flags & HAS_SHORT_VALUE == 0 { None } else { Some(read_short(&mut from)?) };
        from.finish()?;

        Ok(Write {
            kind,
            start_ts,
            short_value,
            has_overlapped_rollback: flags & HAS_OVERLAPPED_ROLLBACK != 0,
            is_protected: flags & IS_PROTECTED != 0,
            last_change,
            ingested_by,
            deadline,
        })
    }
}

/// Appends a length-prefixed value of at most [`SHORT_VALUE_MAX`] bytes.
pub(crate) fn put_short(out: &mut Vec<u8>, value: &[u8]) {
    out.push(u8::try_from(value.len()).expect("a short value should be at most 255 bytes long"));
    out.extend_from_slice(value);
}

/// Reads a value that was written by [`put_short`].
#[inline]
pub(crate) fn read_short<'a>(from: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let len = from.u8()?;
    from.take(usize::from(len))
}

/// Reads a deadline, which is stored as its timestamp.
#[inline]
pub(crate) fn read_deadline(from: &mut Reader<'_>) -> Result<Deadline, DecodeError> {
    let ts = from.u64()?;
    let deadline = Deadline::from_wire(ts).filter(|deadline| deadline.ts().0 == ts);
    deadline.ok_or(DecodeError::Invalid("deadline"))
}

/// Reads a record's format version. Rejects zero and versions newer than `known`.
#[inline]
pub(crate) fn read_version(from: &mut Reader<'_>, known: u8) -> Result<(), DecodeError> {
    match from.u8()? {
        0 => Err(DecodeError::Invalid("version")),
        found if found > known => {
            Err(DecodeError::Newer { found: u32::from(found), known: u32::from(known) })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_records() -> Vec<Write> {
        vec![
            Write::new(WriteKind::Put, TimeStamp(1)),
            Write {
                short_value: Some("v".into()),
                has_overlapped_rollback: true,
                ..Write::new(WriteKind::Put, TimeStamp(u64::MAX))
            },
            Write { short_value: Some(Bytes::new()), ..Write::new(WriteKind::Put, TimeStamp(3)) },
            Write {
                short_value: Some(vec![7; SHORT_VALUE_MAX].into()),
                ..Write::new(WriteKind::Put, TimeStamp(3))
            },
            Write::new(WriteKind::Delete, TimeStamp(4)),
            Write { last_change: LastChange::None, ..Write::new(WriteKind::Lock, TimeStamp(5)) },
            Write {
                last_change: LastChange::At(TimeStamp(4)),
                ..Write::new(WriteKind::Lock, TimeStamp(5))
            },
            Write {
                short_value: Some("v".into()),
                ingested_by: Some(TimeStamp(9)),
                ..Write::new(WriteKind::Put, TimeStamp(3))
            },
            Write {
                short_value: Some("v".into()),
                deadline: Deadline::at_unix_ms(9).ok().map(Deadline::suspend),
                ..Write::new(WriteKind::Put, TimeStamp(3))
            },
            Write::rollback(TimeStamp(6), false),
            Write::rollback(TimeStamp(6), true),
        ]
    }

    #[test]
    fn encoding_round_trips() {
        for write in sample_records() {
            assert_eq!(Write::decode(&write.encode()), Ok(write));
        }
    }

    #[test]
    fn decode_rejects_truncated_input_and_trailing_bytes() {
        for write in sample_records() {
            let bytes = write.encode();
            for len in 0..bytes.len() {
                assert!(
                    Write::decode(&bytes[..len]).is_err(),
                    "{write:?} truncated to {len} bytes should not decode"
                );
            }
            assert!(Write::decode(&[&bytes[..], &[0]].concat()).is_err());
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let write = Write {
            short_value: Some("v".into()),
            has_overlapped_rollback: true,
            ..Write::new(WriteKind::Put, TimeStamp(0x0102))
        };
        assert_eq!(&write.encode()[..], [1, 1, 3, 0, 0, 0, 0, 0, 0, 1, 2, 0, 1, b'v']);

        let expiring = Write { deadline: Deadline::at_unix_ms(1).ok(), ..write };
        assert_eq!(
            &expiring.encode()[..],
            [1, 1, 19, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 4, 0, 0, 1, b'v']
        );

        let rollback = Write::rollback(TimeStamp(9), true);
        assert_eq!(&rollback.encode()[..], [1, 4, 4, 0, 0, 0, 0, 0, 0, 0, 9, 0]);

        let ingested = Write {
            ingested_by: Some(TimeStamp(7)),
            ..Write::new(WriteKind::Delete, TimeStamp(5))
        };
        assert_eq!(
            &ingested.encode()[..],
            [1, 2, 8, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0, 7]
        );

        let lock = Write {
            last_change: LastChange::At(TimeStamp(3)),
            ..Write::new(WriteKind::Lock, TimeStamp(5))
        };
        assert_eq!(
            &lock.encode()[..],
            [1, 3, 0, 0, 0, 0, 0, 0, 0, 0, 5, 2, 0, 0, 0, 0, 0, 0, 0, 3]
        );
    }

    #[test]
    fn decode_rejects_newer_version_and_unknown_flags() {
        let mut bytes = Write::new(WriteKind::Put, TimeStamp(1)).encode().to_vec();
        bytes[0] = 2;
        assert_eq!(Write::decode(&bytes), Err(DecodeError::Newer { found: 2, known: 1 }));
        bytes[0] = 1;
        bytes[2] = 32;
        assert!(Write::decode(&bytes).is_err());
    }
}
