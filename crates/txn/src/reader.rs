//! Point lookups of a key's lock, write records and values.

use engine::{ColumnFamily, Iter, Snapshot};
use types::{Bytes, Cf, TimeStamp, codec::DecodeError, marks::mutant};

use crate::{
    LastChange,
    error::{Error, Result},
    layout::{self, Key},
    lock::Lock,
    read::{Read, Version},
    write::{Write, WriteKind},
};

/// The state of a transaction according to the write records of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnRecord {
    /// The key has no commit or rollback record of the transaction.
    None {
        /// The write record of *another* transaction whose commit timestamp equals this
        /// transaction's start timestamp. To roll this transaction back, set that record's
        /// overlapped rollback flag instead of overwriting the record.
        overlapped: Option<Write>,
    },
    /// The transaction has its own commit or rollback record.
    Own {
        /// The timestamp at which the record is stored.
        commit_ts: TimeStamp,
        /// The commit or rollback record.
        write: Write,
    },
    /// The transaction was rolled back, and the rollback is stored as a flag in another
    /// transaction's commit record.
    OverlappedRollback,
}

impl TxnRecord {
    /// Returns the commit timestamp if the transaction committed.
    pub fn commit_ts(&self) -> Option<TimeStamp> {
        match self {
            TxnRecord::Own { commit_ts, write } if write.kind != WriteKind::Rollback => {
                Some(*commit_ts)
            }
            _ => None,
        }
    }

    /// Returns true if the transaction was rolled back.
    pub fn is_rollback(&self) -> bool {
        match self {
            TxnRecord::OverlappedRollback => true,
            TxnRecord::Own { write, .. } => write.kind == WriteKind::Rollback,
            TxnRecord::None { .. } => false,
        }
    }
}

/// Reads MVCC records from a snapshot, one key at a time. The reader does not check locks, so
/// callers must load and check them explicitly.
pub struct Reader<'a> {
    snapshot: &'a dyn Snapshot,
    /// The write records of the most recently read key.
    records: Option<Records<'a>>,
}

/// Reads the write records of one key, newest first.
///
/// Most callers need only the newest record, which engines can return cheaply. An iterator is
/// created only when an older record is needed.
struct Records<'a> {
    snapshot: &'a dyn Snapshot,
    key: Key,
    /// The result of [`Snapshot::newest`], which a command may need several times.
    newest: Option<Option<(u64, Bytes)>>,
    cursor: Option<Box<dyn Iter>>,
}

impl Records<'_> {
    /// Returns the newest record whose commit timestamp is at most `ts`.
    fn seek(&mut self, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        if self.cursor.is_none() {
            if self.newest.is_none() {
                self.newest = Some(self.snapshot.newest(self.key.encoded())?);
            }
            let Some(Some((version, record))) = &self.newest else { return Ok(None) };
            let newest = layout::version_ts(*version);
            if newest <= ts {
                let corrupt =
                    |source| Error::Corrupt { cf: Cf::Write, key: self.key.at(newest), source };
                return Ok(Some((newest, Write::decode(record).map_err(corrupt)?)));
            }
        }

        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            none => none.insert(self.snapshot.iter(ColumnFamily::Write, &self.key.versions())?),
        };
        let found = cursor.seek(&self.key.at(ts))?;
        current_record(cursor.as_ref(), found)
    }

    /// Returns the next older record. `ts` must be the commit timestamp of the most recently
    /// returned record.
    fn next_older(&mut self, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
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
    /// Creates a reader for `snapshot`.
    pub fn new(snapshot: &'a dyn Snapshot) -> Reader<'a> {
        Reader { snapshot, records: None }
    }

    /// Returns the lock that transaction `start_ts` holds on `key`, or else another transaction's
    /// lock on `key`, if any.
    pub fn load_lock_for(&self, key: &Key, start_ts: TimeStamp) -> Result<Option<Lock>> {
        Ok(self.load_lock(key)?.map(|lock| lock.seen_by(start_ts)))
    }

    /// Returns the lock on `key`, if any. For a shared lock, returns the lock of the oldest holder.
    pub fn load_lock(&self, key: &Key) -> Result<Option<Lock>> {
        match self.snapshot.get(ColumnFamily::Lock, key.encoded())? {
            None => Ok(None),
            Some(bytes) => Lock::decode_in_place(&bytes).map(Some).map_err(|source| {
                Error::Corrupt { cf: Cf::Lock, key: key.encoded().clone(), source }
            }),
        }
    }

    /// Returns the newest write record of `key`, of any kind, whose commit timestamp is at most
    /// `ts`.
    pub fn seek_write(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        self.records(key).seek(ts)
    }

    /// Returns the newest write record of `key` above `ts`, ignoring rollback records.
    pub fn newer_than(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        let records = self.records(key);
        let mut found = records.seek(TimeStamp::MAX)?;
        while let Some((commit_ts, write)) = found
            && commit_ts > ts
        {
            if write.kind != WriteKind::Rollback {
                return Ok(Some((commit_ts, write)));
            }
            found = records.next_older(commit_ts)?;
        }
        Ok(None)
    }

    /// Returns the version of `key` that a read at `ts` sees: the newest put or delete that
    /// committed at or before `ts`. A put may have expired.
    pub fn change_at(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        self.change_for(key, &Read::at(ts))
    }

    /// Returns the put or delete of `key` that `read` sees. A put may have expired.
    pub(crate) fn change_for(
        &mut self,
        key: &Key,
        read: &Read<'_>,
    ) -> Result<Option<(TimeStamp, Write)>> {
        let records = self.records(key);
        let mut found = records.seek(read.version)?;
        while let Some((commit_ts, write)) = found {
            if read.sees(&write) {
                return Ok(Some((commit_ts, write)));
            }
            found = match write.last_change {
                LastChange::None => return Ok(None),
                LastChange::At(ts) if ts < commit_ts => records.seek(ts)?,
                LastChange::At(_) | LastChange::Unknown => records.next_older(commit_ts)?,
            };
        }
        Ok(None)
    }

    /// Returns the value of `key` at `ts`. The caller must already have checked the key's lock.
    pub fn get(&mut self, key: &Key, ts: TimeStamp) -> Result<Option<Bytes>> {
        Ok(self.find_for(key, &Read::at(ts))?.map(|version| version.value))
    }

    /// Returns the version of `key` that `read` sees, without checking locks.
    pub(crate) fn find_for(&mut self, key: &Key, read: &Read<'_>) -> Result<Option<Version>> {
        let Some((commit_ts, write)) = self.live_put(key, read)? else { return Ok(None) };
        let deadline = write.deadline;
        if let Some(value) = write.short_value {
            return Ok(Some(Version { value, commit_ts, deadline }));
        }

        let version = layout::version(commit_ts);
        let value_version = layout::version(write.start_ts);
        let value = self.snapshot.value_of(key.encoded(), version, value_version)?;
        let value = value.ok_or_else(|| value_missing(key.user(), write.start_ts))?;
        Ok(Some(Version { value, commit_ts, deadline }))
    }

    /// Returns the put of `key` that `read` sees, unless the key is deleted or has expired.
    pub(crate) fn live_put(
        &mut self,
        key: &Key,
        read: &Read<'_>,
    ) -> Result<Option<(TimeStamp, Write)>> {
        let put = self.change_for(key, read)?.filter(|(_, write)| write.kind == WriteKind::Put);
        let Some((commit_ts, write)) = put else { return Ok(None) };

        // The row cache holds records rather than results, so an expiry need not invalidate it.
        let is_live = read.is_live(write.deadline)?
            || (mutant!("txn_cache_outlives_deadline") && commit_ts == self.newest_ts());
        Ok(is_live.then_some((commit_ts, write)))
    }

    /// Returns the latest put or delete of `key` as a [`LastChange`], for storing in a newer
    /// record.
    pub fn last_change(&mut self, key: &Key) -> Result<LastChange> {
        Ok(match self.change_at(key, TimeStamp::MAX)? {
            Some((commit_ts, _)) => LastChange::At(commit_ts),
            None => LastChange::None,
        })
    }

    /// Looks up the commit or rollback record of transaction `start_ts` on `key`.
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
            // A transaction's record is never below its start timestamp.
            if commit_ts < start_ts {
                break;
            }
            found = records.next_older(commit_ts)?;
        }

        Ok(TxnRecord::None { overlapped: None })
    }

    /// Returns the version that `read` sees if it treats `lock` as committed. The lock must be a put
    /// or a delete.
    pub(crate) fn version_of_lock(
        &self,
        key: &Key,
        lock: Lock,
        read: &Read<'_>,
    ) -> Result<Option<Version>> {
        if lock.write_kind() != Some(WriteKind::Put) || !read.is_live(lock.deadline)? {
            return Ok(None);
        }
        let value = load_value(self.snapshot, key, lock.short_value, lock.start_ts)?;
        Ok(Some(Version { value, commit_ts: TimeStamp::ZERO, deadline: lock.deadline }))
    }

    /// Returns the commit timestamp of the newest write record of the most recently read key, or
    /// zero if there is none.
    pub(crate) fn newest_ts(&self) -> TimeStamp {
        match &self.records {
            Some(Records { newest: Some(Some((version, _))), .. }) => layout::version_ts(*version),
            _ => TimeStamp::ZERO,
        }
    }

    fn records(&mut self, key: &Key) -> &mut Records<'a> {
        let records = match self.records.take() {
            Some(records) if records.key == *key => records,
            _ => Records { snapshot: self.snapshot, key: key.clone(), newest: None, cursor: None },
        };
        self.records.insert(records)
    }
}

/// Returns `short_value` if it is set, and otherwise loads the value from the `default` column
/// family.
pub(crate) fn load_value(
    snapshot: &dyn Snapshot,
    key: &Key,
    short_value: Option<Bytes>,
    start_ts: TimeStamp,
) -> Result<Bytes> {
    if let Some(value) = short_value {
        return Ok(value);
    }
    let value = snapshot.get(ColumnFamily::Default, &key.at(start_ts))?;
    value.ok_or_else(|| value_missing(key.user(), start_ts))
}

/// Builds the `ValueMissing` error for the user key `key` and the transaction `start_ts` that wrote
/// the value.
pub(crate) fn value_missing(key: &Bytes, start_ts: TimeStamp) -> Error {
    Error::ValueMissing { key: key.clone(), start_ts }
}

/// Decodes the write record at the iterator's position. Returns `None` if `found` is false, meaning
/// that the iterator is exhausted.
pub(crate) fn current_record(iter: &dyn Iter, found: bool) -> Result<Option<(TimeStamp, Write)>> {
    if !found {
        return Ok(None);
    }

    let corrupt =
        |source| Error::Corrupt { cf: Cf::Write, key: Bytes::copy_from_slice(iter.key()), source };
    let (_, commit_ts) = layout::split_version(iter.key())
        .ok_or_else(|| corrupt(DecodeError::Invalid("timestamp suffix of key")))?;
    let write = Write::decode(iter.value()).map_err(corrupt)?;
    Ok(Some((commit_ts, write)))
}

/// Decodes a lock. The engine key `stored` is used only for error reporting.
pub(crate) fn decode_lock(stored: &[u8], bytes: &[u8]) -> Result<Lock> {
    Lock::decode(bytes).map_err(|source| Error::Corrupt {
        cf: Cf::Lock,
        key: Bytes::copy_from_slice(stored),
        source,
    })
}

/// Decodes the memcomparable key `encoded` into a [`Key`].
pub(crate) fn user_key(cf: Cf, encoded: &[u8]) -> Result<Key> {
    decode_key(cf, encoded).map(Key::new)
}

/// Like [`user_key`], but returns plain bytes, which avoids encoding the key again.
pub(crate) fn decode_key(cf: Cf, encoded: &[u8]) -> Result<Bytes> {
    let user = types::key::decode_exact(encoded).ok_or_else(|| Error::Corrupt {
        cf,
        key: Bytes::copy_from_slice(encoded),
        source: DecodeError::Invalid("memcomparable key"),
    })?;
    Ok(user.into())
}
