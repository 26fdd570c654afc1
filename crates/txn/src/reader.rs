//! Point reads: the lock of a key, its records, its values.

use engine::{Family, Iter, Snapshot};
use types::{Bytes, Cf, TimeStamp, codec::DecodeError};

use crate::{
    LastChange,
    error::{Error, Result},
    layout::{self, Key},
    lock::Lock,
    write::{Write, WriteKind},
};

/// What the records of a key say about a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnRecord {
    /// Nothing.
    None {
        /// The record of *another* transaction that was committed at the very timestamp at which this one started: a
        /// rollback of this one has to go into it.
        overlapped: Option<Write>,
    },
    /// Its own record: of its commit, or of its rollback.
    Own {
        /// Where it lies.
        commit_ts: TimeStamp,
        /// What it says.
        write: Write,
    },
    /// Another transaction's record says that this one was rolled back.
    OverlappedRollback,
}

impl TxnRecord {
    /// When the transaction was committed, if it was.
    pub fn commit_ts(&self) -> Option<TimeStamp> {
        match self {
            TxnRecord::Own { commit_ts, write } if write.kind != WriteKind::Rollback => {
                Some(*commit_ts)
            }
            _ => None,
        }
    }

    /// Whether the transaction was rolled back.
    pub fn is_rollback(&self) -> bool {
        match self {
            TxnRecord::OverlappedRollback => true,
            TxnRecord::Own { write, .. } => write.kind == WriteKind::Rollback,
            TxnRecord::None { .. } => false,
        }
    }
}

/// Reads keys of a snapshot, one after the other. Takes no notice of locks unless it is asked for them.
pub struct Reader<'a> {
    snapshot: &'a dyn Snapshot,
    /// Those of the key that was read last.
    records: Option<Records<'a>>,
}

/// The records of a key, from new to old. Most who ask want the newest, which engines have at hand; only who goes on needs a
/// cursor.
struct Records<'a> {
    snapshot: &'a dyn Snapshot,
    key: Key,
    cursor: Option<Box<dyn Iter>>,
}

impl Records<'_> {
    /// The newest one whose commit timestamp is at most `ts`.
    fn seek(&mut self, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        if self.cursor.is_none() {
            let Some((version, record)) = self.snapshot.newest(self.key.encoded())? else {
                return Ok(None);
            };
            let newest = layout::version_ts(version);
            if newest <= ts {
                let corrupt =
                    |source| Error::Corrupt { cf: Cf::Write, key: self.key.at(newest), source };
                return Ok(Some((newest, Write::decode(&record).map_err(corrupt)?)));
            }
        }
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            none => none.insert(self.snapshot.iter(Family::Write, &self.key.versions())?),
        };
        let found = cursor.seek(&self.key.at(ts))?;
        current_record(cursor.as_ref(), found)
    }

    /// The one behind that of `ts`, which was the last to be returned.
    fn after(&mut self, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        match &mut self.cursor {
            Some(cursor) => {
                let found = cursor.next()?;
                current_record(cursor.as_ref(), found)
            }
            None if ts == TimeStamp::ZERO => Ok(None),
            None => self.seek(TimeStamp(ts.0 - 1)),
        }
    }
}

impl<'a> Reader<'a> {
    /// A reader of `snapshot`.
    pub fn new(snapshot: &'a dyn Snapshot) -> Reader<'a> {
        Reader { snapshot, records: None }
    }

    /// The lock of `key`.
    pub fn load_lock(&self, key: &Key) -> Result<Option<Lock>> {
        match self.snapshot.get(Family::Lock, key.encoded())? {
            None => Ok(None),
            Some(bytes) => decode_lock(key.encoded(), &bytes).map(Some),
        }
    }

    /// The newest record of `key` whose commit timestamp is at most `ts`, of whatever kind.
    pub fn seek_write(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        self.records(key).seek(ts)
    }

    /// The newest record of `key` above `ts` that is no rollback: something that a reader at `ts` does not see.
    pub fn newer_than(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        let records = self.records(key);
        let mut found = records.seek(TimeStamp::MAX)?;
        while let Some((commit_ts, write)) = found
            && ts < commit_ts
        {
            if write.kind != WriteKind::Rollback {
                return Ok(Some((commit_ts, write)));
            }
            found = records.after(commit_ts)?;
        }
        Ok(None)
    }

    /// The record that a reader at `ts` sees: the newest put or deletion that was committed at or before `ts`.
    pub fn change_at(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        let records = self.records(key);
        let mut found = records.seek(ts)?;
        while let Some((commit_ts, write)) = found {
            if write.is_change() {
                return Ok(Some((commit_ts, write)));
            }
            found = match write.last_change {
                LastChange::None => return Ok(None),
                LastChange::At(ts) if ts < commit_ts => records.seek(ts)?,
                LastChange::At(_) | LastChange::Unknown => records.after(commit_ts)?,
            };
        }
        Ok(None)
    }

    /// The value of `key` for a reader at `ts`, who has seen to its lock.
    pub fn get(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<Bytes>> {
        Ok(self.find(key, ts)?.map(|(_, value)| value))
    }

    /// The same, with the timestamp at which it was committed.
    pub fn find(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<(TimeStamp, Bytes)>> {
        let put = self.change_at(key, ts)?.filter(|(_, write)| write.kind == WriteKind::Put);
        let Some((commit_ts, write)) = put else { return Ok(None) };
        if let Some(value) = write.short_value {
            return Ok(Some((commit_ts, value)));
        }
        let (version, value_version) =
            (layout::version(commit_ts), layout::version(write.start_ts));
        let value = self.snapshot.value_of(key.encoded(), version, value_version)?;
        let value = value.ok_or_else(|| value_missing(key.user(), write.start_ts))?;
        Ok(Some((commit_ts, value)))
    }

    /// Whether `key` exists for a reader at `ts`.
    pub fn exists(&mut self, key: &Key, ts: TimeStamp) -> Result<bool> {
        Ok(self.change_at(key, ts)?.is_some_and(|(_, write)| write.kind == WriteKind::Put))
    }

    /// The newest change of `key`, as a record above it remembers it.
    pub fn last_change(&mut self, key: &Key) -> Result<LastChange> {
        Ok(match self.change_at(key, TimeStamp::MAX)? {
            Some((commit_ts, _)) => LastChange::At(commit_ts),
            None => LastChange::None,
        })
    }

    /// What the records of `key` say about the transaction `start_ts`.
    pub fn txn_record(&mut self, key: &Key, start_ts: TimeStamp) -> Result<TxnRecord> {
        let records = self.records(key);
        let mut found = records.seek(TimeStamp::MAX)?;
        while let Some((commit_ts, write)) = found {
            if write.start_ts == start_ts {
                return Ok(TxnRecord::Own { commit_ts, write });
            }
            if commit_ts == start_ts {
                return Ok(if write.has_overlapped_rollback {
                    TxnRecord::OverlappedRollback
                } else {
                    TxnRecord::None { overlapped: Some(write) }
                });
            }
            if commit_ts < start_ts {
                break;
            }
            found = records.after(commit_ts)?;
        }
        Ok(TxnRecord::None { overlapped: None })
    }

    /// The value that a lock is going to set; `None` if it is going to remove the key.
    ///
    /// The lock is a put or a deletion.
    pub fn value_of_lock(&self, key: &Key, lock: Lock) -> Result<Option<Bytes>> {
        match lock.write_kind() {
            Some(WriteKind::Put) => {
                load_value(self.snapshot, key, lock.short_value, lock.start_ts).map(Some)
            }
            _ => Ok(None),
        }
    }

    fn records(&mut self, key: &Key) -> &mut Records<'a> {
        let records = match self.records.take() {
            Some(records) if records.key == *key => records,
            _ => Records { snapshot: self.snapshot, key: key.clone(), cursor: None },
        };
        self.records.insert(records)
    }
}

/// A value: the short one that came with the record, or the one that lies beside it.
pub(crate) fn load_value(
    snapshot: &dyn Snapshot,
    key: &Key,
    short_value: Option<Bytes>,
    start_ts: TimeStamp,
) -> Result<Bytes> {
    if let Some(value) = short_value {
        return Ok(value);
    }
    let value = snapshot.get(Family::Default, &key.at(start_ts))?;
    value.ok_or_else(|| value_missing(key.user(), start_ts))
}

/// The error that a record has no value, which its transaction wrote under the user's key.
pub(crate) fn value_missing(key: &Bytes, start_ts: TimeStamp) -> Error {
    Error::ValueMissing { key: key.clone(), start_ts }
}

/// The record under a cursor over the column family `write`; none if `found` is not.
pub(crate) fn current_record(iter: &dyn Iter, found: bool) -> Result<Option<(TimeStamp, Write)>> {
    if !found {
        return Ok(None);
    }
    let corrupt =
        |source| Error::Corrupt { cf: Cf::Write, key: Bytes::copy_from_slice(iter.key()), source };
    let (_, commit_ts) = layout::split_version(iter.key())
        .ok_or_else(|| corrupt(DecodeError::Invalid("timestamp behind the key")))?;
    let write = Write::decode(iter.value()).map_err(corrupt)?;
    Ok(Some((commit_ts, write)))
}

/// Reads a lock that lies under `stored`.
pub(crate) fn decode_lock(stored: &[u8], bytes: &[u8]) -> Result<Lock> {
    Lock::decode(bytes).map_err(|source| Error::Corrupt {
        cf: Cf::Lock,
        key: Bytes::copy_from_slice(stored),
        source,
    })
}

/// The key of the user that lies under the memcomparable form `encoded`.
pub(crate) fn user_key(cf: Cf, encoded: &[u8]) -> Result<Key> {
    decode_key(cf, encoded).map(Key::new)
}

/// The same as bare bytes, which saves encoding it again.
pub(crate) fn decode_key(cf: Cf, encoded: &[u8]) -> Result<Bytes> {
    let user = types::key::decode_exact(encoded).ok_or_else(|| Error::Corrupt {
        cf,
        key: Bytes::copy_from_slice(encoded),
        source: DecodeError::Invalid("memcomparable key"),
    })?;
    Ok(user.into())
}
