//! An MVCC cursor that iterates over a key range, forward or in reverse.
//!
//! The cursor merges two engine iterators, one over the `lock` column family and one over `write`.
//! It always visits the first key of either iterator next, so it also finds keys that have a lock
//! but no write record.
//!
//! Usually a key is unlocked and its newest write record is the visible one. The fast path
//! (`read_fast`) handles this case without allocating, by borrowing the value from the iterator.
//! All other cases take the slow path (`read_slow`). `visit.rs` reads many such keys at once.

mod skip;
mod visit;

use std::{cmp::Ordering, fmt, mem};

use engine::{ColumnFamily, Iter, Snapshot};
use types::{Bytes, Cf, Deadline, KeyRange, TimeStamp, codec::DecodeError};

use crate::{
    LastChange,
    error::{Error, Result},
    layout::{self, Key},
    lock::Lock,
    read::{KvPair, LockVerdict, Read, changes_value},
    reader::{current_record, decode_key, decode_lock, load_value, user_key, value_missing},
    write::{Write, WriteKind},
};

/// The number of steps an iterator takes before falling back to a seek. Most keys have few
/// versions, and a step is much cheaper than a seek.
const STEPS_BEFORE_SEEK: usize = 8;

/// Options for a [`Cursor`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CursorOptions {
    /// Iterates from the end of the range to its start.
    pub reverse: bool,
    /// Omits the values. Locks are still checked.
    pub key_only: bool,
}

/// Iterates over the key/value pairs in a range that are visible to a [`Read`].
pub struct Cursor<'a> {
    read: Read<'a>,
    snapshot: &'a dyn Snapshot,
    options: CursorOptions,
    /// The range to scan, as encoded keys.
    range: KeyRange,
    /// The lock iterator, or `None` if the caller checks locks itself.
    locks: Option<Box<dyn Iter>>,
    records: Box<dyn Iter>,
    /// An iterator over the long values in the `default` column family. It is created only when the
    /// cursor needs a second long value, because a point lookup is cheaper for the first.
    values: Option<Box<dyn Iter>>,
    has_loaded_long_value: bool,
    /// The versioned key of the most recently loaded long value.
    value_key: Vec<u8>,
    /// The most recently visited key, in encoded form.
    encoded: Vec<u8>,
    /// True if the `records` iterator is still on the newest put or delete of the most recently
    /// visited key.
    is_at_newest: bool,
    has_met_newer_data: bool,
    /// The number of missing keys in a row after which the cursor looks for a range to skip.
    run_keys_min: usize,
    /// The number of seeks past old versions after which a visit walks further (`visit.rs`).
    seeks_before_long_walk: usize,
    /// The earliest deadline of the pairs so far.
    earliest_deadline: Option<Deadline>,
    /// The user key of the current pair.
    key: Vec<u8>,
    value: Value,
    lifetime: Lifetime,
    copied: Vec<u8>,
    is_page_due: Option<&'a dyn Fn() -> bool>,
    resume_key: Option<Bytes>,
}

/// The timestamps between which a put is visible. See [`KvPair`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lifetime {
    commit_ts: TimeStamp,
    deadline: Option<Deadline>,
}

impl Lifetime {
    /// Returns the pair of the put that has this lifetime.
    pub(crate) fn pair(self, key: &[u8], value: Bytes) -> KvPair {
        let Lifetime { commit_ts, deadline } = self;
        KvPair { key: Bytes::copy_from_slice(key), value, commit_ts, deadline }
    }

    /// Lowers `earliest` to the deadline, if there is one.
    #[inline]
    fn bound(self, earliest: &mut Option<Deadline>) {
        if let Some(deadline) = self.deadline {
            *earliest = Some(earliest.map_or(deadline, |earliest| earliest.min(deadline)));
        }
    }
}

/// The location of the current pair's value.
#[derive(Debug)]
enum Value {
    /// The value is inline in the write record that the `records` iterator points to. The field is
    /// the value's length, and the value is at the end of the record.
    InRecord(usize),
    /// The value was copied to the `copied` buffer, because the `records` iterator has already
    /// moved past its write record.
    Copied,
    /// The value is the `default` column family entry that the `values` iterator points to.
    InDefaultCf,
    /// The value is stored in this variant. Used when the value was not read from an iterator: on
    /// the slow path, and for a long value that was fetched with a point lookup.
    Owned(Bytes),
}

/// Identifies the iterators that are positioned on the next key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Lock,
    Records,
    Both,
}

impl<'a> Read<'a> {
    /// Returns a cursor over the pairs in the user key range `range` that exist at the read
    /// timestamp.
    ///
    /// # Errors
    /// Returns an error if the engine fails or a record is corrupt.
    pub fn cursor(
        &self,
        snapshot: &'a dyn Snapshot,
        range: &KeyRange,
        options: CursorOptions,
    ) -> Result<Cursor<'a>> {
        let locks =
            open_iter(snapshot, ColumnFamily::Lock, &layout::stored_range(range), options.reverse)?;
        Ok(Cursor { locks: Some(locks), ..self.cursor_ignoring_locks(snapshot, range, options)? })
    }

    /// Like [`cursor`](Read::cursor), but ignores locks.
    pub(crate) fn cursor_ignoring_locks(
        &self,
        snapshot: &'a dyn Snapshot,
        range: &KeyRange,
        options: CursorOptions,
    ) -> Result<Cursor<'a>> {
        let stored = layout::stored_range(range);
        let records = open_iter(snapshot, ColumnFamily::Write, &stored, options.reverse)?;
        Ok(Cursor {
            read: *self,
            snapshot,
            options,
            range: stored,
            locks: None,
            records,
            values: None,
            has_loaded_long_value: false,
            value_key: Vec::new(),
            encoded: Vec::new(),
            is_at_newest: false,
            has_met_newer_data: false,
            run_keys_min: skip::RUN_KEYS_MIN,
            seeks_before_long_walk: 1,
            earliest_deadline: None,
            key: Vec::new(),
            value: Value::InRecord(0),
            lifetime: Lifetime::default(),
            copied: Vec::new(),
            is_page_due: None,
            resume_key: None,
        })
    }
}

impl<'a> Cursor<'a> {
    /// Lets the cursor end early inside a run of missing keys, once `is_page_due` returns true. The
    /// caller must then read no further, and continue at [`resume_key`](Cursor::resume_key).
    #[must_use]
    pub fn paged(self, is_page_due: Option<&'a dyn Fn() -> bool>) -> Cursor<'a> {
        Cursor { is_page_due, ..self }
    }

    /// Returns the first unread user key in scan order, if the cursor has ended early.
    pub fn resume_key(&self) -> Option<&Bytes> {
        self.resume_key.as_ref()
    }

    /// Returns the next user key and its value, or `None` at the end of the range. The slices are
    /// valid until the next call.
    ///
    /// # Errors
    /// Returns [`Error::Key`] if a lock or a write conflict blocks a key, in which case the next
    /// call continues after that key. Any other error ends the scan.
    #[allow(clippy::should_implement_trait, reason = "Iterator cannot yield borrowed items")]
    pub fn next(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        if self.advance()? { Ok(Some((&self.key, self.value()))) } else { Ok(None) }
    }

    /// Returns true if a key visited so far has a write record above the read timestamp, is locked
    /// for a put or a delete, or will expire. Otherwise, a later read of the same snapshot yields the
    /// same pairs at any isolation level, unless one of the two reads ignores later ingests.
    pub fn has_met_newer_data(&self) -> bool {
        self.has_met_newer_data || self.earliest_deadline.is_some()
    }

    /// Returns the earliest deadline of the pairs so far.
    pub(crate) fn earliest_deadline(&self) -> Option<Deadline> {
        self.earliest_deadline
    }

    /// Returns the most recently visited user key.
    pub(crate) fn visited_key(&self) -> Result<Bytes> {
        decode_key(Cf::Write, &self.encoded)
    }

    /// Moves past the current pair, and returns the first unread user key in scan order.
    pub(crate) fn first_unread_key(&mut self) -> Result<Option<Bytes>> {
        self.leave_pair()?;
        self.next_user_key()
    }

    /// Advances to the next pair, and returns false at the end of the range. Fails like
    /// [`next`](Cursor::next).
    pub(crate) fn advance(&mut self) -> Result<bool> {
        let mut missing_keys = 0;
        loop {
            self.leave_pair()?;
            if missing_keys >= self.run_keys_min {
                missing_keys = 0;
                self.skip_deleted()?;
                if self.is_page_due.is_some_and(|is_due| is_due()) {
                    self.resume_key = self.next_user_key()?;
                    return Ok(false);
                }
            }

            let Some(next) = self.find_next()? else { return Ok(false) };
            let exists = match (next, self.options.reverse) {
                (Next::Records, false) => self.read_fast()?,
                (Next::Records, true) => self.read_fast_reverse()?,
                (Next::Lock | Next::Both, _) => None,
            };
            let exists = match exists {
                Some(exists) => exists,
                None => self.read_slow(next)?,
            };
            if exists {
                self.lifetime.bound(&mut self.earliest_deadline);
                return Ok(true);
            }
            missing_keys += 1;
        }
    }

    /// Returns the current pair as owned data.
    pub(crate) fn pair(&self) -> KvPair {
        let value = match (&self.value, &self.values) {
            (Value::Owned(value), _) => value.clone(),
            (Value::InDefaultCf, Some(values)) => values.value_bytes(),
            _ => Bytes::copy_from_slice(self.value()),
        };
        self.lifetime.pair(&self.key, value)
    }

    /// The forward fast path stays on its record, because the value is borrowed from it.
    #[inline]
    fn leave_pair(&mut self) -> Result<()> {
        if mem::take(&mut self.is_at_newest) {
            self.records.next()?;
            self.skip_versions()?;
        }
        Ok(())
    }

    fn value(&self) -> &[u8] {
        match &self.value {
            Value::InRecord(0) => &[],
            Value::InRecord(len) => {
                let record = self.records.value();
                &record[record.len() - len..]
            }
            Value::Copied => &self.copied,
            Value::InDefaultCf => self.values.as_ref().map_or(&[], |values| values.value()),
            Value::Owned(value) => value,
        }
    }

    fn next_user_key(&self) -> Result<Option<Bytes>> {
        let key = match (self.find_next()?, &self.locks) {
            (None, _) => return Ok(None),
            (Some(Next::Lock), Some(locks)) => user_key(Cf::Lock, locks.key())?,
            (Some(_), _) => user_key(Cf::Write, split_write_key(self.records.key())?.0)?,
        };
        Ok(Some(key.user().clone()))
    }

    /// Determines which iterators are on the next key in scan order.
    fn find_next(&self) -> Result<Option<Next>> {
        let Some(locks) = self.locks.as_ref().filter(|locks| locks.valid()) else {
            return Ok(self.records.valid().then_some(Next::Records));
        };
        if !self.records.valid() {
            return Ok(Some(Next::Lock));
        }

        let order = locks.key().cmp(split_write_key(self.records.key())?.0);
        let order = if self.options.reverse { order.reverse() } else { order };
        Ok(Some(match order {
            Ordering::Less => Next::Lock,
            Ordering::Equal => Next::Both,
            Ordering::Greater => Next::Records,
        }))
    }

    /// Reads an unlocked key on the forward fast path, using only its newest put or delete. Returns
    /// whether the key exists and, if so, makes it the current pair. Returns `None` if the slow
    /// path is needed.
    fn read_fast(&mut self) -> Result<Option<bool>> {
        let (encoded, commit_ts) = split_write_key(self.records.key())?;
        if commit_ts > self.read.version {
            return Ok(None);
        }
        let write = view(&*self.records)?;
        if !write.is_change() {
            replace(&mut self.encoded, encoded);
            let change = pass_non_changes(&mut *self.records, &self.encoded)?;
            return if change.is_some() { self.read_fast() } else { Ok(Some(false)) };
        }
        if !self.read.sees(&write) {
            return Ok(None);
        }

        replace(&mut self.encoded, encoded);
        self.is_at_newest = true;
        if write.kind == WriteKind::Delete || !self.read.is_live(write.deadline)? {
            return Ok(Some(false));
        }

        self.lifetime = Lifetime { commit_ts, deadline: write.deadline };
        let start_ts = write.start_ts;
        let short = write.short_value.map(<[u8]>::len);
        self.decode_key()?;
        self.value = match short {
            _ if self.options.key_only => Value::InRecord(0),
            Some(len) => Value::InRecord(len),
            None => self.load_long_value(start_ts)?,
        };
        Ok(Some(true))
    }

    /// Reads an unlocked key on the reverse fast path, and moves the iterator past the key. A
    /// reverse scan visits a key's records oldest first, so the last visible put or delete
    /// determines the value. Returns whether the key exists, or `None` if the slow path is needed.
    fn read_fast_reverse(&mut self) -> Result<Option<bool>> {
        if self.read.checks_for_newer() || self.read.ignores_later_ingests {
            return Ok(None);
        }
        replace(&mut self.encoded, split_write_key(self.records.key())?.0);

        // The latest visible change, if it is a put: its start timestamp and whether its value is
        // inline.
        let mut put: Option<(TimeStamp, bool)> = None;
        for _ in 0..STEPS_BEFORE_SEEK {
            let (_, commit_ts) = split_write_key(self.records.key())?;
            if commit_ts <= self.read.version {
                let write = view(&*self.records)?;
                match write.kind {
                    WriteKind::Put => {
                        replace(&mut self.copied, write.short_value.unwrap_or_default());
                        put = Some((write.start_ts, write.short_value.is_some()));
                        self.lifetime = Lifetime { commit_ts, deadline: write.deadline };
                    }
                    WriteKind::Delete => put = None,
                    WriteKind::Lock | WriteKind::Rollback => {}
                }
            } else {
                self.has_met_newer_data = true;
            }
            self.records.prev()?;
            if self.is_at_version() {
                continue;
            }

            // The iterator has left the key, so `put` is final.
            let Some((start_ts, is_inline)) = put else { return Ok(Some(false)) };
            if !self.read.is_live(self.lifetime.deadline)? {
                return Ok(Some(false));
            }
            self.decode_key()?;
            self.value = if self.options.key_only {
                Value::InRecord(0)
            } else if is_inline {
                Value::Copied
            } else {
                self.load_long_value(start_ts)?
            };
            return Ok(Some(true));
        }

        // The key has many versions, so a seek is cheaper.
        Ok(None)
    }

    /// Reads the next key on the slow path, and moves the iterators past that key. Returns whether
    /// the key exists and, if so, makes it the current pair.
    fn read_slow(&mut self, next: Next) -> Result<bool> {
        let has_lock = next != Next::Records;
        let has_records = next != Next::Lock;
        let (key, lock) = match &mut self.locks {
            Some(locks) if has_lock => {
                let key = user_key(Cf::Lock, locks.key())?;
                let lock = take_lock(&mut **locks, &key, self.options.reverse)?;
                (key, Some(lock))
            }
            _ => (user_key(Cf::Write, split_write_key(self.records.key())?.0)?, None),
        };

        // Move past the key before returning any error, so that the scan can continue.
        replace(&mut self.encoded, key.encoded());
        let value = self.value_of(&key, lock, has_records);
        if has_records && self.options.reverse {
            // All versions of the key sort after the unversioned key, so this seek lands on the
            // previous key.
            self.records.seek_for_prev(&self.encoded)?;
        } else if has_records {
            self.skip_versions()?;
        }

        let Some(value) = value? else { return Ok(false) };
        replace(&mut self.key, key.user());
        self.value = Value::Owned(value);
        Ok(true)
    }

    /// Returns the visible value of `key`, and sets its `lifetime`. Returns an error if a lock or a
    /// conflict blocks the read.
    fn value_of(
        &mut self,
        key: &Key,
        lock: Option<Lock>,
        has_records: bool,
    ) -> Result<Option<Bytes>> {
        if lock.as_ref().is_some_and(changes_value) {
            self.has_met_newer_data = true;
        }

        let (short, start_ts, commit_ts, deadline) = if let Some(lock) = lock
            && matches!(self.read.check_lock(key, &lock)?, LockVerdict::ReadThrough)
        {
            match lock.write_kind() {
                Some(WriteKind::Put) => {
                    (lock.short_value, lock.start_ts, TimeStamp::ZERO, lock.deadline)
                }
                _ => return Ok(None),
            }
        } else if has_records
            && let Some((commit_ts, write)) = self.visible_change(key)?
            && write.kind == WriteKind::Put
        {
            (write.short_value, write.start_ts, commit_ts, write.deadline)
        } else {
            return Ok(None);
        };

        self.lifetime = Lifetime { commit_ts, deadline };
        if !self.read.is_live(deadline)? {
            Ok(None)
        } else if self.options.key_only {
            Ok(Some(Bytes::new()))
        } else {
            load_value(self.snapshot, key, short, start_ts).map(Some)
        }
    }

    /// Returns the put or delete of `key` that is visible to the read. The `records` iterator must
    /// be on a version of `key`.
    fn visible_change(&mut self, key: &Key) -> Result<Option<(TimeStamp, Write)>> {
        if self.read.checks_for_newer() {
            let mut found = self.records.seek(&key.at(TimeStamp::MAX))?;
            while let Some((commit_ts, write)) = self.record_of(key, found)?
                && commit_ts > self.read.version
            {
                self.has_met_newer_data = true;
                if write.kind != WriteKind::Rollback {
                    return Err(self.read.conflict(key, write.start_ts, commit_ts).into());
                }
                found = self.records.next()?;
            }
        }

        self.find_version(key)?;
        while pass_non_changes(&mut *self.records, key.encoded())?.is_some()
            && let Some((commit_ts, write)) = current_record(&*self.records, true)?
        {
            if self.read.sees(&write) {
                return Ok(Some((commit_ts, write)));
            }
            self.records.next()?;
        }
        Ok(None)
    }

    /// Moves the `records` iterator to the newest version of `key` at or below the read timestamp.
    fn find_version(&mut self, key: &Key) -> Result<()> {
        // Try the newest record first, where a forward scan already is.
        if !self.has_met_newer_data {
            if self.options.reverse && !self.records.seek(&key.at(TimeStamp::MAX))? {
                return Ok(());
            }
            if split_write_key(self.records.key())?.1 <= self.read.version {
                return Ok(());
            }
            self.has_met_newer_data = true;
        }

        let target = key.at(self.read.version);
        if !self.options.reverse {
            for _ in 0..STEPS_BEFORE_SEEK {
                if !self.records.valid() || self.records.key() >= &target[..] {
                    return Ok(());
                }
                self.records.next()?;
            }
        }
        self.records.seek(&target)?;
        Ok(())
    }

    /// Returns the write record that the `records` iterator points to, if the record belongs to
    /// `key`.
    fn record_of(&self, key: &Key, found: bool) -> Result<Option<(TimeStamp, Write)>> {
        if !found || !self.records.key().starts_with(key.encoded()) {
            return Ok(None);
        }
        current_record(self.records.as_ref(), found)
    }

    /// Moves the `records` iterator forward past all versions of the most recently visited key.
    fn skip_versions(&mut self) -> Result<()> {
        skip_versions(&mut *self.records, &self.encoded)
    }

    /// Returns true if the `records` iterator is on a version of the most recently visited key. A
    /// prefix match is enough, because no encoded key is a prefix of another.
    fn is_at_version(&self) -> bool {
        is_at(&*self.records, &self.encoded)
    }

    /// Decodes `self.encoded` into the user key `self.key`.
    fn decode_key(&mut self) -> Result<()> {
        match types::key::decode_into(&self.encoded, &mut self.key) {
            Some(read) if read == self.encoded.len() => Ok(()),
            _ => Err(corrupt(&self.encoded, DecodeError::Invalid("memcomparable key"))),
        }
    }

    /// Loads the long value that transaction `start_ts` wrote to the current key. The cursor
    /// fetches its first long value with a point lookup. It reads later values with an iterator,
    /// because values are sorted by key and the next value is usually one step away.
    fn load_long_value(&mut self, start_ts: TimeStamp) -> Result<Value> {
        replace(&mut self.value_key, &self.encoded);
        self.value_key.extend_from_slice(&layout::version(start_ts).to_be_bytes());

        let found = if self.has_loaded_long_value {
            let values = match &mut self.values {
                Some(values) => values,
                none => none.insert(self.snapshot.iter(ColumnFamily::Default, &self.range)?),
            };
            step_or_seek(&mut **values, &self.value_key, self.options.reverse)?
                .then_some(Value::InDefaultCf)
        } else {
            self.has_loaded_long_value = true;
            self.snapshot.get(ColumnFamily::Default, &self.value_key)?.map(Value::Owned)
        };
        found.ok_or_else(|| value_missing(&Bytes::copy_from_slice(&self.key), start_ts))
    }
}

impl fmt::Debug for Cursor<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cursor").field("read", &self.read).finish_non_exhaustive()
    }
}

/// Returns an iterator positioned on the first entry of the encoded range `stored`, or on the last
/// entry if `reverse` is set.
pub(crate) fn open_iter(
    snapshot: &dyn Snapshot,
    cf: ColumnFamily,
    stored: &KeyRange,
    reverse: bool,
) -> Result<Box<dyn Iter>> {
    let mut iter = snapshot.iter(cf, stored)?;
    if stored.is_empty() {
        return Ok(iter);
    }

    if reverse {
        iter.seek_to_last()?;
    } else {
        iter.seek_to_first()?;
    }
    Ok(iter)
}

/// Decodes the lock of `key` at the iterator's position, then advances the iterator.
fn take_lock(locks: &mut dyn Iter, key: &Key, reverse: bool) -> Result<Lock> {
    let lock = decode_lock(key.encoded(), locks.value())?;
    if reverse {
        locks.prev()?;
    } else {
        locks.next()?;
    }
    Ok(lock)
}

/// Returns true if the iterator is on a version of the encoded key `key`.
pub(crate) fn is_at(records: &dyn Iter, key: &[u8]) -> bool {
    records.valid() && records.key().starts_with(key)
}

/// Moves the iterator forward past all versions of the encoded key `key`.
pub(crate) fn skip_versions(records: &mut dyn Iter, key: &[u8]) -> Result<()> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if !is_at(records, key) {
            return Ok(());
        }
        records.next()?;
    }
    records.seek(&engine::past_versions(key))?;
    Ok(())
}

/// Moves the iterator forward to the next put or delete of the encoded key `key`, unless it is on one.
/// Returns that record's commit timestamp, or `None` if the iterator has left the key.
pub(crate) fn pass_non_changes(records: &mut dyn Iter, key: &[u8]) -> Result<Option<TimeStamp>> {
    while is_at(records, key) {
        let (_, commit_ts) = split_write_key(records.key())?;
        let write = view(records)?;
        match write.last_change {
            _ if write.is_change() => return Ok(Some(commit_ts)),
            LastChange::None => skip_versions(records, key)?,
            LastChange::At(ts) if ts < commit_ts => {
                // The target is often the next record, and a step is much cheaper than a seek.
                records.next()?;
                if is_at(records, key) && split_write_key(records.key())?.1 > ts {
                    records.seek(&engine::versioned(key, layout::version(ts)))?;
                }
            }
            LastChange::At(_) | LastChange::Unknown => drop(records.next()?),
        }
    }
    Ok(None)
}

/// Splits the key of a write record into the encoded user key and the commit timestamp.
pub(crate) fn split_write_key(stored: &[u8]) -> Result<(&[u8], TimeStamp)> {
    layout::split_version(stored)
        .ok_or_else(|| corrupt(stored, DecodeError::Invalid("timestamp suffix of key")))
}

/// Decodes the write record at the iterator's position without copying its value.
pub(crate) fn view(records: &dyn Iter) -> Result<Write<&[u8]>> {
    Write::view(records.value()).map_err(|source| corrupt(records.key(), source))
}

fn corrupt(stored: &[u8], source: DecodeError) -> Error {
    Error::Corrupt { cf: Cf::Write, key: Bytes::copy_from_slice(stored), source }
}

/// Replaces the contents of `buffer` with `bytes`, reusing the allocation.
#[inline]
pub(crate) fn replace(buffer: &mut Vec<u8>, bytes: &[u8]) {
    buffer.clear();
    buffer.extend_from_slice(bytes);
}

/// Moves the iterator to `key`, and returns true if the key exists. Tries a few steps before
/// seeking, because the key is usually just ahead.
fn step_or_seek(iter: &mut dyn Iter, key: &[u8], reverse: bool) -> Result<bool> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if !iter.valid() {
            break;
        }
        let order = iter.key().cmp(key);
        let order = if reverse { order.reverse() } else { order };
        match order {
            Ordering::Less if reverse => iter.prev()?,
            Ordering::Less => iter.next()?,
            Ordering::Equal => return Ok(true),
            Ordering::Greater => break,
        };
    }

    let valid = if reverse { iter.seek_for_prev(key)? } else { iter.seek(key)? };
    Ok(valid && iter.key() == key)
}
