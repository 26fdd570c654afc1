//! Point lookups of a key's lock, write records and values.

use engine::{ColumnFamily, Iter, Snapshot};
use types::{Bytes, Cf, TimeStamp, codec::DecodeError, marks::mutant};

use crate::{
    LastChange,
    cursor::view,
    error::{Error, Result},
    layout::{self, Key},
    lock::Lock,
    read::{Read, Version},
    write::{Write, WriteKind},
};

/// A search for a transaction's record checks this many of the newest records before it seeks.
const NEWEST_RECORDS: usize = 8;

/// Fewer keys have too few cache misses to pay for a prefetch, which locks each row twice.
const PREFETCH_KEYS_MIN: usize = 4;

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
    /// Interprets the newest `record` at or below `start_ts`, for a transaction without a later record.
    fn at_start(start_ts: TimeStamp, record: Option<(TimeStamp, Write)>) -> TxnRecord {
        match record.filter(|(commit_ts, _)| *commit_ts == start_ts) {
            Some((commit_ts, write)) if write.start_ts == start_ts => {
                TxnRecord::Own { commit_ts, write }
            }
            Some((_, write)) if write.has_overlapped_rollback => TxnRecord::OverlappedRollback,
            other => TxnRecord::None { overlapped: other.map(|(_, write)| write) },
        }
    }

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

        let target = self.key.at(ts);
        let cursor = self.cursor()?;
        let found = cursor.seek(&target)?;
        current_record(cursor, found)
    }

    /// Like [`seek`](Records::seek), but cheaper if there is a record at exactly `ts`.
    fn follow(&mut self, ts: TimeStamp) -> Result<Option<(TimeStamp, Write)>> {
        if self.cursor.is_none()
            && let key = self.key.at(ts)
            && let Some(record) = self.snapshot.get_existing(ColumnFamily::Write, &key)?
        {
            let corrupt = |source| Error::Corrupt { cf: Cf::Write, key, source };
            return Ok(Some((ts, Write::decode(&record).map_err(corrupt)?)));
        }
        self.seek(ts)
    }

    /// Returns the oldest record of transaction `start_ts` whose commit timestamp is at least `ts`.
    fn find_upwards(&mut self, start_ts: TimeStamp, ts: TimeStamp) -> Result<Option<TxnRecord>> {
        let target = self.key.at(ts);
        let cursor = self.cursor()?;
        let mut found = cursor.seek_for_prev(&target)?;
        while found && view(cursor)?.start_ts != start_ts {
            found = cursor.prev()?;
        }
        let own = current_record(cursor, found)?;
        Ok(own.map(|(commit_ts, write)| TxnRecord::Own { commit_ts, write }))
    }

    fn cursor(&mut self) -> Result<&mut dyn Iter> {
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            none => none.insert(self.snapshot.iter(ColumnFamily::Write, &self.key.versions())?),
        };
        Ok(&mut **cursor)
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

    /// Prepares the CPU cache for reads of the newest write records of `keys`.
    pub(crate) fn prefetch(&self, keys: &[Key]) {
        if keys.len() >= PREFETCH_KEYS_MIN {
            let encoded: Vec<_> = keys.iter().map(|key| key.encoded()[..].into()).collect();
            self.snapshot.prefetch(ColumnFamily::Write, &encoded);
        }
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
                LastChange::At(ts) if ts < commit_ts => records.follow(ts)?,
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
        self.last_change_at(key, TimeStamp::MAX)
    }

    /// Like [`last_change`](Reader::last_change), for a record at `ts`. Copies a pointer without
    /// reading its target.
    pub(crate) fn last_change_at(&mut self, key: &Key, ts: TimeStamp) -> Result<LastChange> {
        let records = self.records(key);
        let mut found = records.seek(ts)?;
        while let Some((commit_ts, write)) = found {
            match write.last_change {
                _ if write.is_change() => return Ok(LastChange::At(commit_ts)),
                LastChange::None => break,
                LastChange::At(ts) if ts < commit_ts => return Ok(write.last_change),
                LastChange::At(_) | LastChange::Unknown => found = records.next_older(commit_ts)?,
            }
        }
        Ok(LastChange::None)
    }

    /// Looks up the commit or rollback record of transaction `start_ts` on `key`. If there is none,
    /// the cost grows with the number of records since the transaction started.
    pub fn txn_record(&mut self, key: &Key, start_ts: TimeStamp) -> Result<TxnRecord> {
        self.txn_record_above(key, start_ts, start_ts)
    }

    /// Like [`txn_record`](Reader::txn_record), for a transaction that cannot have committed below
    /// `floor`.
    pub(crate) fn txn_record_above(
        &mut self,
        key: &Key,
        start_ts: TimeStamp,
        floor: TimeStamp,
    ) -> Result<TxnRecord> {
        let records = self.records(key);
        let mut found = records.seek(TimeStamp::MAX)?;
        for _ in 0..NEWEST_RECORDS {
            match found {
                Some((commit_ts, write)) if commit_ts > start_ts => {
                    if write.start_ts == start_ts {
                        return Ok(TxnRecord::Own { commit_ts, write });
                    }
                    found = records.next_older(commit_ts)?;
                }
                // A transaction's record is never below its start timestamp.
                record => return Ok(TxnRecord::at_start(start_ts, record)),
            }
        }

        // The key is hot or the transaction is old. Its record is usually near its start.
        let at_start = TxnRecord::at_start(start_ts, records.seek(start_ts)?);
        if !matches!(at_start, TxnRecord::None { .. }) {
            return Ok(at_start);
        }
        Ok(records.find_upwards(start_ts, floor.max(start_ts))?.unwrap_or(at_start))
    }

    /// Returns true if transaction `start_ts` was rolled back on `key`.
    pub fn is_rolled_back(&mut self, key: &Key, start_ts: TimeStamp) -> Result<bool> {
        Ok(TxnRecord::at_start(start_ts, self.seek_write(key, start_ts)?).is_rollback())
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
