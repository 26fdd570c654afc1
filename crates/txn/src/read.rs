//! Reads at a timestamp: lock checking rules and point reads.
//!
//! Before calling into this module or [`cursor`](crate::cursor), the executor must do three things
//! in order: raise `max_ts` to the read timestamp, check [`Concurrency`](crate::Concurrency) for
//! in-memory locks, and take the snapshot. If a read fails with [`Error::NeedsTimestamp`], the
//! executor repeats all steps at a current timestamp.

use engine::Snapshot;
use types::{Bytes, Deadline, TimeStamp, marks::mutant};

use crate::{
    Hints,
    error::{ConflictReason, Error, KeyError, Result},
    flashback::Fence,
    layout::Key,
    lock::{Lock, LockKind},
    reader::Reader,
    write::Write,
};

/// The isolation level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Sees exactly the transactions that commit at or before the read timestamp.
    #[default]
    Snapshot,
    /// Sees only data that is already committed, and ignores locks.
    ReadCommitted,
    /// Like [`ReadCommitted`](Isolation::ReadCommitted), but the read fails with a write conflict
    /// if the key has a newer version or is locked for a put or delete.
    ReadCommittedCheckTs,
}

/// The parameters of an MVCC read.
#[derive(Clone, Copy, Debug, Default)]
pub struct Read<'a> {
    /// The read timestamp. Commits at or below it are visible. `TimeStamp::MAX` reads the latest
    /// version, unless that version has a deadline.
    pub version: TimeStamp,
    /// The isolation level.
    pub isolation: Isolation,
    /// The start timestamps of transactions that, according to the client, will not commit at or
    /// below `version`. The read ignores their locks.
    pub resolved: &'a [u64],
    /// The start timestamps of transactions that committed at or below `version`. The read treats
    /// their locks as committed data.
    pub committed: &'a [u64],
    /// Whether to ignore the versions that were ingested after `version`, whatever their commit
    /// timestamp. Such a read is repeatable beside [`Ingest`](crate::commands::Ingest).
    pub ignores_later_ingests: bool,
    /// Lets a scan skip runs of deleted keys.
    pub hints: Option<Hints<'a>>,
}

/// How a read treats a lock that does not block it.
#[derive(Debug)]
pub(crate) enum LockVerdict {
    /// The read ignores the lock.
    Ignore,
    /// The read treats the lock as committed and takes its value from the lock.
    ReadThrough,
}

/// The put that a point read has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The value.
    pub value: Bytes,
    /// The commit timestamp, or zero if the value comes from a lock.
    pub commit_ts: TimeStamp,
    /// The deadline, which is above the read timestamp.
    pub deadline: Option<Deadline>,
}

/// A key/value pair returned by a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvPair {
    /// The user key.
    pub key: Bytes,
    /// The value, which is empty in a key-only scan.
    pub value: Bytes,
    /// The commit timestamp, or zero if the value comes from a lock.
    pub commit_ts: TimeStamp,
    /// The deadline, which is above the read timestamp.
    pub deadline: Option<Deadline>,
}

/// One result of a batch get: a user key, with either its version or the error that blocked the read.
pub type FoundKey = (Bytes, Result<Version, KeyError>);

impl Version {
    /// Combines the version with its user key.
    pub fn into_pair(self, key: Bytes) -> KvPair {
        KvPair { key, value: self.value, commit_ts: self.commit_ts, deadline: self.deadline }
    }
}

impl<'a> Read<'a> {
    /// Creates a snapshot-isolation read at `version`.
    pub fn at(version: TimeStamp) -> Read<'a> {
        Read { version, ..Read::default() }
    }

    /// Converts this read into a stale read, which skips lock checks. The caller must know that no
    /// transaction can still commit at or below the read timestamp.
    pub fn into_stale_read(self) -> Read<'a> {
        match self.isolation {
            Isolation::Snapshot => Read { isolation: Isolation::ReadCommitted, ..self },
            Isolation::ReadCommitted | Isolation::ReadCommittedCheckTs => self,
        }
    }

    /// Returns the read that replaces this one after [`Error::NeedsTimestamp`]. `now` must have been
    /// fetched from the TSO since the request arrived.
    ///
    /// A status check at `TimeStamp::MAX` does not push a transaction, so the `resolved` ones can
    /// still commit below `now`. Such a commit could renew a key that the read has found expired.
    #[must_use]
    pub fn repeated_at(self, now: TimeStamp) -> Read<'a> {
        Read { version: now, resolved: &[], ..self }
    }

    /// Decides how this read treats `lock` on `key`. Returns [`KeyError::Locked`] or a write
    /// conflict if the lock blocks the read.
    pub(crate) fn check_lock(&self, key: &Key, lock: &Lock) -> Result<LockVerdict, KeyError> {
        if self.isolation == Isolation::ReadCommitted
            || mutant!("txn_read_ignores_locks")
            || !changes_value(lock)
            || self.resolved.contains(&lock.start_ts.0)
        {
            return Ok(LockVerdict::Ignore);
        }
        if self.isolation == Isolation::ReadCommittedCheckTs {
            return Err(self.conflict(key, lock.start_ts, TimeStamp::ZERO));
        }

        // The transaction can only commit above the read timestamp.
        if lock.start_ts > self.version || lock.min_commit_ts > self.version {
            return Ok(LockVerdict::Ignore);
        }

        // A read of the latest version may ignore a primary lock, because the transaction has not
        // committed yet and can be ordered after the read. Async commit is an exception: such a
        // transaction can be committed while its primary lock still exists.
        let reads_latest = self.version == TimeStamp::MAX;
        if reads_latest && lock.primary == key.user() && !lock.use_async_commit {
            return Ok(LockVerdict::Ignore);
        }

        if self.committed.contains(&lock.start_ts.0) {
            return Ok(LockVerdict::ReadThrough);
        }
        Err(KeyError::locked(lock.info(key)))
    }

    /// Returns true if `write` is a put or a delete that this read can see. The record must have
    /// committed at or below the read timestamp.
    pub(crate) fn sees<V>(&self, write: &Write<V>) -> bool {
        let is_ignored = self.ignores_later_ingests
            && write.ingest_ts().is_some_and(|ts| ts > self.version)
            && !mutant!("txn_backup_reads_later_ingests");
        write.is_change() && !is_ignored
    }

    /// Returns whether a visible put with this `deadline` exists for the read.
    #[inline]
    pub(crate) fn is_live(&self, deadline: Option<Deadline>) -> Result<bool> {
        match deadline {
            None => Ok(true),
            Some(_) if self.version == TimeStamp::MAX => Err(Error::NeedsTimestamp),
            Some(deadline) => Ok(!deadline.has_passed(self.version)),
        }
    }

    /// Returns true if a version newer than the read timestamp causes a write conflict.
    pub(crate) fn checks_for_newer(&self) -> bool {
        self.isolation == Isolation::ReadCommittedCheckTs && self.version != TimeStamp::MAX
    }

    /// Builds the write conflict error for an `RcCheckTs` read.
    pub(crate) fn conflict(
        &self,
        key: &Key,
        start_ts: TimeStamp,
        commit_ts: TimeStamp,
    ) -> KeyError {
        KeyError::WriteConflict {
            start_ts: self.version,
            conflict_start_ts: start_ts,
            conflict_commit_ts: commit_ts,
            key: key.user().clone(),
            primary: Bytes::new(),
            reason: ConflictReason::RcCheckTs,
        }
    }

    /// Returns the value of the user key `key`, or `None` if the key does not exist.
    pub fn get(&self, snapshot: &dyn Snapshot, key: &Bytes) -> Result<Option<Bytes>> {
        Ok(self.find(snapshot, key)?.map(|version| version.value))
    }

    /// Like [`get`](Read::get), but also returns the commit timestamp and the deadline. The
    /// timestamp is zero if the value comes from the lock of a transaction listed in `committed`.
    pub fn find(&self, snapshot: &dyn Snapshot, key: &Bytes) -> Result<Option<Version>> {
        self.find_with(&mut Reader::new(snapshot), &Key::new(key.clone()))
    }

    /// Like [`get`](Read::get), but also returns whether the key has newer data, as
    /// [`Cursor::has_met_newer_data`](crate::Cursor::has_met_newer_data) defines it.
    pub fn get_and_detect_newer(
        &self,
        snapshot: &dyn Snapshot,
        key: &Bytes,
    ) -> Result<(Option<Bytes>, bool)> {
        let key = Key::new(key.clone());
        let mut reader = Reader::new(snapshot);
        let lock = reader.load_lock(&key)?;
        let is_changing = lock.as_ref().is_some_and(changes_value);

        let found = self.find_under_lock(&mut reader, &key, lock)?;
        let will_expire = found.as_ref().is_some_and(|version| version.deadline.is_some());
        let has_newer = is_changing || will_expire || reader.newest_ts() > self.version;
        Ok((found.map(|version| version.value), has_newer))
    }

    /// Calls [`find`](Read::find) for each of the user keys `keys`, in order, and omits keys that
    /// do not exist. A lock or a conflict is reported for the affected key only, and the other keys
    /// are still read.
    pub fn batch_get(&self, snapshot: &dyn Snapshot, keys: &[Bytes]) -> Result<Vec<FoundKey>> {
        let mut reader = Reader::new(snapshot);
        let mut found = Vec::new();
        for key in engine::prefetching(keys, |key| self.find(snapshot, key)) {
            let (bytes, result) = match self.find_with(&mut reader, &Key::new(key.clone())) {
                Ok(None) => continue,
                Ok(Some(version)) => (version.value.len(), Ok(version)),
                Err(Error::Key(error)) => (error.size(), Err(error)),
                Err(error) => return Err(error),
            };
            snapshot.add_response_bytes(key.len() + bytes)?;
            found.push((key.clone(), result));
        }
        Ok(found)
    }

    fn find_with(&self, reader: &mut Reader<'_>, key: &Key) -> Result<Option<Version>> {
        let ignores_locks = self.isolation == Isolation::ReadCommitted;
        let lock = if ignores_locks { None } else { reader.load_lock(key)? };
        self.find_under_lock(reader, key, lock)
    }

    fn find_under_lock(
        &self,
        reader: &mut Reader<'_>,
        key: &Key,
        lock: Option<Lock>,
    ) -> Result<Option<Version>> {
        if let Some(lock) = lock
            && matches!(self.check_lock(key, &lock)?, LockVerdict::ReadThrough)
        {
            return reader.version_of_lock(key, lock, self);
        }

        if self.checks_for_newer()
            && let Some((commit_ts, write)) = reader.newer_than(key, self.version)?
        {
            return Err(self.conflict(key, write.start_ts, commit_ts).into());
        }

        reader.find_for(key, self)
    }
}

/// Returns true if committing `lock` changes the key's value. All reads ignore the other locks.
pub(crate) fn changes_value(lock: &Lock) -> bool {
    !matches!(lock.kind, LockKind::Lock | LockKind::Pessimistic) && Fence::from_lock(lock).is_none()
}
