//! Which keys were written between two versions: for backups, which have the rest already.
//!
//! Only keys are listed. Their values are for reads at the later version, which mind locks.

use engine::{Family, Iter, Snapshot};
use types::{Bytes, Cf, KeyRange, TimeStamp};

use crate::{
    cursor::{cut, is_at, pass_versions, replace, view},
    error::Result,
    layout,
    lock::LockKind,
    reader::{decode_key, decode_lock},
    write::WriteKind,
};

/// What is known of a range at a version, given a version before it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// Keys (of the user) that were set or removed in between, and those with a lock that may still do so. In order.
    pub keys: Vec<Bytes>,
    /// How many other keys exist. They are as they were.
    pub others: u64,
    /// Where to go on; `None`: that was all.
    pub next: Option<Bytes>,
}

/// Goes over the user's keys in `range`, until `limit` of them are listed, which is not zero. No garbage collection may have
/// passed `since`: it removes deletions.
///
/// # Errors
/// The engine failed, or has damaged records.
pub fn written(
    snapshot: &dyn Snapshot,
    range: &KeyRange,
    since: TimeStamp,
    until: TimeStamp,
    limit: usize,
) -> Result<Written> {
    let mut found = Written::default();
    let stored = layout::stored_range(range);
    let mut locks = snapshot.scan(Family::Lock, &stored)?;
    let mut records = snapshot.scan(Family::Write, &stored)?;
    if range.is_empty() {
        return Ok(found);
    }
    locks.seek_to_first()?;
    records.seek_to_first()?;
    let mut key = Vec::new();
    while locks.valid() || records.valid() {
        let is_lock_next =
            locks.valid() && (!records.valid() || locks.key() <= cut(records.key())?.0);
        match is_lock_next {
            true => replace(&mut key, locks.key()),
            false => replace(&mut key, cut(records.key())?.0),
        }
        let mut is_written = false;
        if is_lock_next {
            let lock = decode_lock(&key, locks.value())?;
            is_written =
                matches!(lock.kind, LockKind::Put | LockKind::Delete) && lock.start_ts <= until;
            locks.next()?;
        }
        let mut exists = false;
        if let Some((commit_ts, kind)) = change(&mut *records, &key, until)? {
            is_written |= since < commit_ts;
            exists = kind == WriteKind::Put;
        }
        pass_versions(&mut *records, &key)?;
        if !is_written {
            found.others += u64::from(exists);
            continue;
        }
        let key = decode_key(Cf::Write, &key)?;
        snapshot.keep(key.len())?;
        let next: Bytes = [&key[..], &[0]].concat().into();
        found.keys.push(key);
        if found.keys.len() == limit {
            found.next = Some(next).filter(|next| range.contains(next));
            break;
        }
    }
    Ok(found)
}

/// The newest put or deletion of a key up to `until`. The cursor is at the newest record of the key, if it has one.
fn change(
    records: &mut dyn Iter,
    key: &[u8],
    until: TimeStamp,
) -> Result<Option<(TimeStamp, WriteKind)>> {
    while is_at(records, key) {
        let (_, commit_ts) = cut(records.key())?;
        let write = view(records)?;
        if commit_ts <= until && write.is_change() {
            return Ok(Some((commit_ts, write.kind)));
        }
        records.next()?;
    }
    Ok(None)
}
