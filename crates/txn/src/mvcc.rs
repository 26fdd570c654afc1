//! Raw access to all MVCC records of a key, for debugging and for deleting keys entirely.
//!
//! These functions return records as they are stored, without checking locks or applying a read
//! timestamp.

use std::collections::BTreeSet;

use engine::{ColumnFamily, Iter, Snapshot, past_versions};
use types::{Bytes, Cf, KeyRange, TimeStamp, codec::DecodeError, key::successor};

use crate::{
    error::{Error, Result},
    layout::{Key, split_version, stored_range},
    lock::Lock,
    reader::{Reader, current_record, decode_key, decode_lock, user_key},
    write::Write,
};

/// The number of steps an iterator takes through a key's versions before it seeks to the next key.
const STEPS_BEFORE_SEEK: usize = 8;

/// All MVCC records of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRecords {
    /// The key's lock, if any.
    pub lock: Option<Lock>,
    /// The key's write records with their commit timestamps, newest first.
    pub writes: Vec<(TimeStamp, Write)>,
    /// The key's values in the `default` column family with their start timestamps, newest first.
    pub values: Vec<(TimeStamp, Bytes)>,
}

/// Returns all MVCC records of the user key `key`.
pub fn records_of(snapshot: &dyn Snapshot, key: &Bytes) -> Result<KeyRecords> {
    let key = Key::new(key.clone());
    let lock = Reader::new(snapshot).load_lock(&key)?;

    let mut writes = Vec::new();
    let mut iter = snapshot.iter(ColumnFamily::Write, &key.versions())?;
    let mut found = iter.seek_to_first()?;
    while let Some(record) = current_record(iter.as_ref(), found)? {
        writes.push(record);
        found = iter.next()?;
    }

    let mut values = Vec::new();
    let mut iter = snapshot.iter(ColumnFamily::Default, &key.versions())?;
    let mut found = iter.seek_to_first()?;
    while found {
        let (_, start_ts) = split_versioned_key(Cf::Default, iter.key())?;
        values.push((start_ts, iter.value_bytes()));
        found = iter.next()?;
    }

    Ok(KeyRecords { lock, writes, values })
}

/// Searches `range` for a user key that has a lock or a write record of transaction `start_ts`.
/// Returns the matching key, if any, and the key at which to resume.
///
/// The resume key is set only if the search stopped without a match after scanning `scan_limit`
/// locks or write records.
pub fn find_txn(
    snapshot: &dyn Snapshot,
    range: &KeyRange,
    start_ts: TimeStamp,
    scan_limit: usize,
) -> Result<(Option<Bytes>, Option<Bytes>)> {
    if range.is_empty() {
        return Ok((None, None));
    }

    let stored = stored_range(range);
    let mut scanned = 0;
    let mut stopped_at = None;
    let mut locks = snapshot.iter(ColumnFamily::Lock, &stored)?;
    let mut found = locks.seek_to_first()?;
    while found {
        let key = user_key(Cf::Lock, locks.key())?;
        if scanned >= scan_limit {
            stopped_at = Some(key.user().clone());
            break;
        }
        if decode_lock(locks.key(), locks.value())?.seen_by(start_ts).start_ts == start_ts {
            return Ok((Some(key.user().clone()), None));
        }
        scanned += 1;
        found = locks.next()?;
    }

    // Scan write records only up to the key where the lock scan stopped, so that one resume key
    // works for both column families.
    let mut records = snapshot.iter(ColumnFamily::Write, &stored)?;
    let mut found = records.seek_to_first()?;
    let mut last: Option<Bytes> = None;
    scanned = 0;
    while found {
        let encoded = split_versioned_key(Cf::Write, records.key())?.0;
        if last.as_ref().is_none_or(|last| last != encoded) {
            let key = user_key(Cf::Write, encoded)?;
            if stopped_at.as_ref().is_some_and(|stop| key.user() >= stop) {
                break;
            }
            if scanned >= scan_limit {
                return Ok((None, Some(key.user().clone())));
            }
            last = Some(Bytes::copy_from_slice(encoded));
        }

        if let Some((_, write)) = current_record(records.as_ref(), found)?
            && write.start_ts == start_ts
        {
            return Ok((Some(decode_key(Cf::Write, encoded)?), None));
        }
        scanned += 1;
        found = records.next()?;
    }

    Ok((None, stopped_at))
}

/// Returns, in order, the first `limit` user keys in `range` that have a record in any column
/// family.
pub fn find_keys(snapshot: &dyn Snapshot, range: &KeyRange, limit: usize) -> Result<Vec<Bytes>> {
    let mut keys = BTreeSet::<Bytes>::new();
    let mut range = range.clone();
    if range.is_empty() {
        return Ok(Vec::new());
    }

    // Scan the `lock` column family last, after the other scans have narrowed the range. It may
    // contain many tombstones, which an iterator must skip one by one.
    for cf in [Cf::Write, Cf::Default, Cf::Lock] {
        if let Some(last) = keys.iter().nth(limit.saturating_sub(1)) {
            // Keys after `last` belong to the next page.
            range.end = successor(last);
        }

        // The first `limit` keys overall must be among the first `limit` keys of each column
        // family.
        let mut iter = snapshot.iter(ColumnFamily::from(cf), &stored_range(&range))?;
        let mut found = iter.seek_to_first()?;
        for _ in 0..limit {
            if !found {
                break;
            }
            let encoded = match cf {
                Cf::Lock => Bytes::copy_from_slice(iter.key()),
                Cf::Default | Cf::Write => {
                    Bytes::copy_from_slice(split_versioned_key(cf, iter.key())?.0)
                }
            };
            keys.insert(decode_key(cf, &encoded)?);
            found = skip_key(iter.as_mut(), &encoded)?;
        }
    }

    Ok(keys.into_iter().take(limit).collect())
}

/// Moves the iterator past all entries of the encoded key.
fn skip_key(iter: &mut dyn Iter, encoded: &[u8]) -> Result<bool> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if !iter.next()? || !iter.key().starts_with(encoded) {
            return Ok(iter.valid());
        }
    }
    Ok(iter.seek(&past_versions(encoded))?)
}

/// Splits a versioned key into the encoded key and the timestamp.
fn split_versioned_key(cf: Cf, stored: &[u8]) -> Result<(&[u8], TimeStamp)> {
    split_version(stored).ok_or_else(|| Error::Corrupt {
        cf,
        key: Bytes::copy_from_slice(stored),
        source: DecodeError::Invalid("timestamp suffix of key"),
    })
}
