//! A walk over a range, pair by pair, in both directions.
//!
//! Two cursors of the engine go over the range: one over the locks, one over the commit records. The next key is the nearer
//! of both, so that a key that has only a lock is found too.
//!
//! Mostly no lock is near, and the newest record of a key is the one that is seen. Such a pair is lent from where it lies,
//! and nothing is allocated for it (`glance`). Everything else takes a closer look (`look`).

use std::{cmp::Ordering, fmt, mem};

use engine::{Family, Iter, Snapshot};
use types::{Bytes, Cf, KeyRange, TimeStamp, codec::DecodeError};

use crate::{
    LastChange,
    error::{Error, Result},
    layout::{self, Key},
    lock::Lock,
    read::{KvPair, LockVerdict, Read},
    reader::{current_record, decode_lock, load_value, user_key, value_missing},
    write::{Write, WriteKind},
};

/// How many steps a cursor goes before it seeks: most keys have few versions, and a step is far cheaper.
const STEPS_BEFORE_SEEK: usize = 8;

/// How a cursor goes over its range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CursorOptions {
    /// From the end of the range to its start.
    pub reverse: bool,
    /// Leave the values out. Locks are minded nevertheless.
    pub key_only: bool,
}

/// The pairs of a range, as a read sees them.
pub struct Cursor<'a> {
    read: Read<'a>,
    snapshot: &'a dyn Snapshot,
    options: CursorOptions,
    /// The range, as it is stored.
    range: KeyRange,
    /// `None`: they are minded elsewhere.
    locks: Option<Box<dyn Iter>>,
    records: Box<dyn Iter>,
    /// A cursor over the long values, from the second one on.
    values: Option<Box<dyn Iter>>,
    has_long: bool,
    /// Where the last one lies.
    stored: Vec<u8>,
    /// The key that was looked at last, as it is stored.
    encoded: Vec<u8>,
    /// Whether the cursor over the records is still at that key, on its newest one.
    is_at_newest: bool,
    /// The current pair.
    key: Vec<u8>,
    value: Value,
    copied: Vec<u8>,
}

/// Where the value of the current pair is.
#[derive(Debug)]
enum Value {
    /// The last so many bytes of the record under the cursor.
    InRecord(usize),
    /// In `copied`: the cursor has moved on.
    Copied,
    /// Under the cursor over the long values.
    Beside,
    /// One that took a closer look, or a long one alone.
    Shared(Bytes),
}

/// Which of the two cursors are at the next key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Lock,
    Records,
    Both,
}

impl<'a> Read<'a> {
    /// Goes over the pairs of the user's keys in `range` that exist at the version.
    ///
    /// # Errors
    /// The engine failed, or has damaged records.
    pub fn cursor(
        &self,
        snapshot: &'a dyn Snapshot,
        range: &KeyRange,
        options: CursorOptions,
    ) -> Result<Cursor<'a>> {
        let locks = first(snapshot, Family::Lock, &layout::stored_range(range), options.reverse)?;
        Ok(Cursor { locks: Some(locks), ..self.cursor_past_locks(snapshot, range, options)? })
    }

    /// The same as if there were no locks.
    pub(crate) fn cursor_past_locks(
        &self,
        snapshot: &'a dyn Snapshot,
        range: &KeyRange,
        options: CursorOptions,
    ) -> Result<Cursor<'a>> {
        let stored = layout::stored_range(range);
        let records = first(snapshot, Family::Write, &stored, options.reverse)?;
        Ok(Cursor {
            read: *self,
            snapshot,
            options,
            range: stored,
            locks: None,
            records,
            values: None,
            has_long: false,
            stored: Vec::new(),
            encoded: Vec::new(),
            is_at_newest: false,
            key: Vec::new(),
            value: Value::InRecord(0),
            copied: Vec::new(),
        })
    }
}

impl Cursor<'_> {
    /// The next pair, which is there until the next call: the user's key and its value. `None` at the end.
    ///
    /// # Errors
    /// [`Error::Key`] if a lock or a conflict is in the way: the next call goes on behind that key. All others are final.
    #[allow(clippy::should_implement_trait, reason = "an iterator can't lend")]
    pub fn next(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        if self.advance()? { Ok(Some((&self.key, self.value()))) } else { Ok(None) }
    }

    /// Moves to the next pair; `false` at the end. Errors are those of [`next`](Cursor::next).
    pub(crate) fn advance(&mut self) -> Result<bool> {
        loop {
            if mem::take(&mut self.is_at_newest) {
                self.records.next()?;
                self.pass_versions()?;
            }
            let Some(next) = self.find_next()? else { return Ok(false) };
            let exists = match (next, self.options.reverse) {
                (Next::Records, false) => self.glance()?,
                (Next::Records, true) => self.glance_back()?,
                (Next::Lock | Next::Both, _) => None,
            };
            let exists = match exists {
                Some(exists) => exists,
                None => self.look(next)?,
            };
            if exists {
                return Ok(true);
            }
        }
    }

    /// The current pair, to keep.
    pub(crate) fn pair(&self) -> KvPair {
        let value = match (&self.value, &self.values) {
            (Value::Shared(value), _) => value.clone(),
            (Value::Beside, Some(values)) => values.value_bytes(),
            _ => Bytes::copy_from_slice(self.value()),
        };
        KvPair { key: Bytes::copy_from_slice(&self.key), value }
    }

    fn value(&self) -> &[u8] {
        match &self.value {
            Value::InRecord(0) => &[],
            Value::InRecord(len) => {
                let record = self.records.value();
                &record[record.len() - len..]
            }
            Value::Copied => &self.copied,
            Value::Beside => self.values.as_ref().map_or(&[], |values| values.value()),
            Value::Shared(value) => value,
        }
    }

    /// Which cursors are at the nearer key.
    fn find_next(&self) -> Result<Option<Next>> {
        let Some(locks) = self.locks.as_ref().filter(|locks| locks.valid()) else {
            return Ok(self.records.valid().then_some(Next::Records));
        };
        if !self.records.valid() {
            return Ok(Some(Next::Lock));
        }
        let order = locks.key().cmp(cut(self.records.key())?.0);
        Ok(Some(match if self.options.reverse { order.reverse() } else { order } {
            Ordering::Less => Next::Lock,
            Ordering::Equal => Next::Both,
            Ordering::Greater => Next::Records,
        }))
    }

    /// Whether the key under the cursor exists, if its newest record says so, and where its value is. `None`: who knows.
    fn glance(&mut self) -> Result<Option<bool>> {
        let (encoded, commit_ts) = cut(self.records.key())?;
        if self.read.version < commit_ts {
            return Ok(None);
        }
        let write = view(&*self.records)?;
        if !write.is_change() {
            return Ok(None);
        }
        replace(&mut self.encoded, encoded);
        self.is_at_newest = true;
        if write.kind == WriteKind::Delete {
            return Ok(Some(false));
        }
        let (start_ts, short) = (write.start_ts, write.short_value.map(<[u8]>::len));
        self.decode_key()?;
        self.value = match short {
            _ if self.options.key_only => Value::InRecord(0),
            Some(len) => Value::InRecord(len),
            None => self.load(start_ts)?,
        };
        Ok(Some(true))
    }

    /// The same from the other side: the oldest record of the key comes first, and the last one that is seen counts. The
    /// cursor leaves the key.
    fn glance_back(&mut self) -> Result<Option<bool>> {
        if self.read.checks_for_newer() {
            return Ok(None);
        }
        replace(&mut self.encoded, cut(self.records.key())?.0);
        // Of a put: the transaction, if the value is a long one.
        let mut put: Option<Option<TimeStamp>> = None;
        for _ in 0..STEPS_BEFORE_SEEK {
            if cut(self.records.key())?.1 <= self.read.version {
                let write = view(&*self.records)?;
                match write.kind {
                    WriteKind::Put => {
                        replace(&mut self.copied, write.short_value.unwrap_or_default());
                        put = Some(write.short_value.is_none().then_some(write.start_ts));
                    }
                    WriteKind::Delete => put = None,
                    WriteKind::Lock | WriteKind::Rollback => {}
                }
            }
            self.records.prev()?;
            if self.is_at_version() {
                continue;
            }
            let Some(long) = put else { return Ok(Some(false)) };
            self.decode_key()?;
            self.value = match long {
                _ if self.options.key_only => Value::InRecord(0),
                None => Value::Copied,
                Some(start_ts) => self.load(start_ts)?,
            };
            return Ok(Some(true));
        }
        Ok(None)
    }

    /// Finds out everything about the next key, and leaves it: whether it exists, and its value.
    fn look(&mut self, next: Next) -> Result<bool> {
        let (has_lock, has_records) = (next != Next::Records, next != Next::Lock);
        let (key, lock) = match self.locks.as_mut().filter(|_| has_lock) {
            Some(locks) => {
                let key = user_key(Cf::Lock, locks.key())?;
                let lock = take_lock(&mut **locks, &key, self.options.reverse)?;
                (key, Some(lock))
            }
            None => (user_key(Cf::Write, cut(self.records.key())?.0)?, None),
        };
        replace(&mut self.encoded, key.encoded());
        let value = self.value_of(&key, lock, has_records);
        match (has_records, self.options.reverse) {
            (false, _) => {}
            (true, false) => self.pass_versions()?,
            // Every record of the key is behind the bare key, and no record has it.
            (true, true) => drop(self.records.seek_for_prev(&self.encoded)?),
        }
        let Some(value) = value? else { return Ok(false) };
        replace(&mut self.key, key.user());
        self.value = Value::Shared(value);
        Ok(true)
    }

    /// The value of `key`, or why it can't be read.
    fn value_of(
        &mut self,
        key: &Key,
        lock: Option<Lock>,
        has_records: bool,
    ) -> Result<Option<Bytes>> {
        let (short, start_ts) = if let Some(lock) = lock
            && matches!(self.read.judge(key, &lock)?, LockVerdict::ReadThrough)
        {
            match lock.write_kind() {
                Some(WriteKind::Put) => (lock.short_value, lock.start_ts),
                _ => return Ok(None),
            }
        } else if has_records
            && let Some(write) = self.change(key)?
            && write.kind == WriteKind::Put
        {
            (write.short_value, write.start_ts)
        } else {
            return Ok(None);
        };
        if self.options.key_only {
            Ok(Some(Bytes::new()))
        } else {
            load_value(self.snapshot, key, short, start_ts).map(Some)
        }
    }

    /// The change of `key` that the read sees. The cursor is at a record of `key`.
    fn change(&mut self, key: &Key) -> Result<Option<Write>> {
        if self.read.checks_for_newer() {
            let mut found = self.records.seek(&key.at(TimeStamp::MAX))?;
            while let Some((commit_ts, write)) = self.record_of(key, found)?
                && self.read.version < commit_ts
            {
                if write.kind != WriteKind::Rollback {
                    return Err(self.read.conflict(key, write.start_ts, commit_ts).into());
                }
                found = self.records.next()?;
            }
        }
        let mut found = self.find_version(key)?;
        while let Some((commit_ts, write)) = self.record_of(key, found)? {
            if write.is_change() {
                return Ok(Some(write));
            }
            found = match write.last_change {
                LastChange::None => return Ok(None),
                LastChange::At(ts) if ts < commit_ts => self.records.seek(&key.at(ts))?,
                LastChange::At(_) | LastChange::Unknown => self.records.next()?,
            };
        }
        Ok(None)
    }

    /// Moves the cursor to the newest record of `key` at or below the version.
    fn find_version(&mut self, key: &Key) -> Result<bool> {
        let wanted = key.at(self.read.version);
        if !self.options.reverse {
            for _ in 0..STEPS_BEFORE_SEEK {
                if !self.records.valid() || self.records.key() >= &wanted[..] {
                    return Ok(self.records.valid());
                }
                self.records.next()?;
            }
        }
        Ok(self.records.seek(&wanted)?)
    }

    /// The record under the cursor, if it is one of `key`.
    fn record_of(&self, key: &Key, found: bool) -> Result<Option<(TimeStamp, Write)>> {
        if !found || !self.records.key().starts_with(key.encoded()) {
            return Ok(None);
        }
        current_record(self.records.as_ref(), found)
    }

    /// Moves the cursor forward past the records of the key that was looked at last.
    fn pass_versions(&mut self) -> Result<()> {
        pass_versions(&mut *self.records, &self.encoded)
    }

    /// Whether the cursor is at a record of the key that was looked at last. (No stored key begins with another one.)
    fn is_at_version(&self) -> bool {
        is_at(&*self.records, &self.encoded)
    }

    /// Reads the user's key out of the stored one.
    fn decode_key(&mut self) -> Result<()> {
        match types::key::decode_into(&self.encoded, &mut self.key) {
            Some(read) if read == self.encoded.len() => Ok(()),
            _ => Err(corrupt(&self.encoded, DecodeError::Invalid("memcomparable key"))),
        }
    }

    /// The long value that a transaction has given to the current key. They lie in the order of their keys: from the second one
    /// on the next is mostly a step away.
    fn load(&mut self, start_ts: TimeStamp) -> Result<Value> {
        replace(&mut self.stored, &self.encoded);
        self.stored.extend_from_slice(&layout::version(start_ts).to_be_bytes());
        let found = match (&mut self.values, mem::replace(&mut self.has_long, true)) {
            (None, false) => self.snapshot.get(Family::Default, &self.stored)?.map(Value::Shared),
            (values, _) => {
                let values = match values {
                    Some(values) => values,
                    none => none.insert(self.snapshot.iter(Family::Default, &self.range)?),
                };
                find(&mut **values, &self.stored, self.options.reverse)?.then_some(Value::Beside)
            }
        };
        found.ok_or_else(|| value_missing(&Bytes::copy_from_slice(&self.key), start_ts))
    }
}

impl fmt::Debug for Cursor<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cursor").field("read", &self.read).finish_non_exhaustive()
    }
}

/// A cursor at the first record of a range, as it is stored; from its end: at the last one.
pub(crate) fn first(
    snapshot: &dyn Snapshot,
    family: Family,
    stored: &KeyRange,
    reverse: bool,
) -> Result<Box<dyn Iter>> {
    let mut iter = snapshot.iter(family, stored)?;
    if !stored.is_empty() {
        if !reverse {
            iter.seek_to_first()?
        } else {
            iter.seek_to_last()?
        };
    }
    Ok(iter)
}

/// The lock of `key` under a cursor, which moves on.
fn take_lock(locks: &mut dyn Iter, key: &Key, reverse: bool) -> Result<Lock> {
    let lock = decode_lock(key.encoded(), locks.value())?;
    if !reverse {
        locks.next()?
    } else {
        locks.prev()?
    };
    Ok(lock)
}

/// Whether a cursor is at a record of `key`, as it is stored.
pub(crate) fn is_at(records: &dyn Iter, key: &[u8]) -> bool {
    records.valid() && records.key().starts_with(key)
}

/// Moves a cursor forward past the records of `key`, as it is stored.
pub(crate) fn pass_versions(records: &mut dyn Iter, key: &[u8]) -> Result<()> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if !is_at(records, key) {
            return Ok(());
        }
        records.next()?;
    }
    records.seek(&engine::past_versions(key))?;
    Ok(())
}

/// Cuts the stored key of a record.
pub(crate) fn cut(stored: &[u8]) -> Result<(&[u8], TimeStamp)> {
    layout::split_version(stored)
        .ok_or_else(|| corrupt(stored, DecodeError::Invalid("timestamp behind the key")))
}

/// The record under a cursor, where it lies.
pub(crate) fn view(records: &dyn Iter) -> Result<Write<&[u8]>> {
    Write::view(records.value()).map_err(|source| corrupt(records.key(), source))
}

fn corrupt(stored: &[u8], source: DecodeError) -> Error {
    Error::Corrupt { cf: Cf::Write, key: Bytes::copy_from_slice(stored), source }
}

/// Fills a buffer anew.
pub(crate) fn replace(buffer: &mut Vec<u8>, bytes: &[u8]) {
    buffer.clear();
    buffer.extend_from_slice(bytes);
}

/// Moves a cursor to `key`, which mostly is near in its direction. Whether it is there.
fn find(iter: &mut dyn Iter, key: &[u8], reverse: bool) -> Result<bool> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if !iter.valid() {
            break;
        }
        let order = iter.key().cmp(key);
        match if reverse { order.reverse() } else { order } {
            Ordering::Less if reverse => iter.prev()?,
            Ordering::Less => iter.next()?,
            Ordering::Equal => return Ok(true),
            Ordering::Greater => break,
        };
    }
    let is_there = if reverse { iter.seek_for_prev(key)? } else { iter.seek(key)? };
    Ok(is_there && iter.key() == key)
}
