//! A pointer to a key's latest put or delete, which lets readers skip long runs of lock and
//! rollback records.
//!
//! Invariant: a key has no put or delete between a record and the target of its pointer.
//!
//! A lock record keeps that invariant, because its transaction held the lock. A rollback record needs
//! no lock, and is stored at a start timestamp, so a change can still arrive below it:
//!
//! | Writer | Why no pointer skips its change |
//! |---|---|
//! | A later prewrite | Its commit timestamp comes from the TSO afterwards, or exceeds `max_ts`, which the rollback raises. |
//! | A prewritten put or delete | The rollback gets no pointer. |
//! | A flashback | The executor removes the pointers inside a fence ([`without_pointer`]). |
//! | An ingest | It repairs the pointers. |
//!
//! A rollback also marks a lock that can commit below it ([`Lock::rollback_ts`]). The commit of a marked
//! lock calls [`point_to_change`], so a client that has fetched its commit timestamp too early still
//! loses no write, and the key's newest record gets the pointer that it lacks.
//!
//! [`Lock::rollback_ts`]: crate::Lock::rollback_ts

use types::{
    Bytes, TimeStamp,
    codec::{self, DecodeError, Writer},
};

use crate::{Changes, Key, Reader, Write, WriteKind, error::Result};

/// A pointer to the latest put or delete of a key. It is stored in locks and write records that do
/// not change the key's value. GC may have removed the target. A later change compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum LastChange {
    /// The latest change was not looked up.
    #[default]
    Unknown,
    /// The key had no put or delete.
    None,
    /// The latest put or delete has this commit timestamp.
    At(TimeStamp),
}

impl LastChange {
    /// Encodes a tag byte, followed by the timestamp for [`LastChange::At`].
    pub(crate) fn write(self, out: &mut Writer) {
        match self {
            LastChange::Unknown => out.u8(0),
            LastChange::None => out.u8(1),
            LastChange::At(ts) => out.u8(2).u64(ts.0),
        };
    }

    /// Returns the number of bytes that [`write`](LastChange::write) produces.
    pub(crate) fn encoded_len(self) -> usize {
        match self {
            LastChange::Unknown | LastChange::None => 1,
            LastChange::At(_) => 9,
        }
    }

    /// Decodes a value that was encoded by [`write`](LastChange::write).
    #[inline(always)]
    pub(crate) fn read(from: &mut codec::Reader<'_>) -> Result<LastChange, DecodeError> {
        match from.u8()? {
            0 => Ok(LastChange::Unknown),
            1 => Ok(LastChange::None),
            2 => Ok(LastChange::At(TimeStamp(from.u64()?))),
            _ => Err(DecodeError::Invalid("last_change tag")),
        }
    }
}

/// Updates the pointers of `key` for a new put or delete at `commit_ts`. No other transaction may be
/// able to commit below the key's newest record.
pub(crate) fn point_to_change(
    changes: &mut Changes,
    reader: &mut Reader<'_>,
    key: &Key,
    commit_ts: TimeStamp,
) -> Result<()> {
    let last_change = LastChange::At(commit_ts);
    let mut at_most = TimeStamp::MAX;
    while let Some((ts, write)) = reader.seek_write(key, at_most)?
        && ts > commit_ts
    {
        if write.last_change != LastChange::Unknown && write.last_change < last_change {
            changes.put_write(key, ts, &Write { last_change, ..write });
        }
        at_most = TimeStamp(ts.0 - 1);
    }
    point_newest(changes, reader, key, commit_ts, last_change)
}

/// Gives the newest record of `key` a pointer, if it is a rollback above `ts` without one. `pending` is
/// the change that the reader does not see yet, if any.
///
/// The other records stay as they are, because their number has no bound. They slow down only the reads
/// of older snapshots.
pub(crate) fn point_newest(
    changes: &mut Changes,
    reader: &mut Reader<'_>,
    key: &Key,
    ts: TimeStamp,
    pending: LastChange,
) -> Result<()> {
    if let Some((newest_ts, write)) = reader.seek_write(key, TimeStamp::MAX)?
        && newest_ts > ts
        && write.kind == WriteKind::Rollback
        && write.last_change == LastChange::Unknown
    {
        let last_change = reader.last_change(key)?.max(pending);
        changes.put_write(key, newest_ts, &Write { last_change, ..write });
    }
    Ok(())
}

/// Returns the encoded write `record` without its pointer, or `None` if it is not a rollback record.
pub fn without_pointer(record: &[u8]) -> Option<Bytes> {
    let write = Write::decode(record).ok().filter(|write| write.kind == WriteKind::Rollback)?;
    Some(Write { last_change: LastChange::Unknown, ..write }.encode())
}
