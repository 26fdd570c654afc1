//! Lock scans. They serve ScanLock requests, and find the keys for region-wide requests that list
//! no keys, such as ResolveLock.

use engine::{ColumnFamily, Snapshot};
use types::{Bytes, Cf, KeyRange};

use crate::{
    error::Result,
    layout::stored_range,
    lock::Lock,
    reader::{decode_key, decode_lock},
};

/// A page of locks with their user keys, and the key at which to resume. The resume key is `None`
/// on the last page.
pub type LocksPage = (Vec<(Bytes, Lock)>, Option<Bytes>);

/// Returns up to `limit` locks in the user key range `range` that match `filter`. `limit` must not
/// be zero. Each holder of a shared lock is a separate result. A page can exceed `limit` to include
/// all matching holders of its last key.
///
/// Scans at most `limit * SCAN_LIMIT_FACTOR` locks, so that a page takes bounded time even if few
/// locks match. A page also ends once its records total `PAGE_BYTES_MAX`.
pub fn find_locks(
    snapshot: &dyn Snapshot,
    range: &KeyRange,
    filter: impl Fn(&Lock) -> bool,
    limit: usize,
) -> Result<LocksPage> {
    find_locks_dyn(snapshot, range, &filter, limit)
}

/// The body of [`find_locks`], which is compiled once for all filters.
fn find_locks_dyn(
    snapshot: &dyn Snapshot,
    range: &KeyRange,
    filter: &dyn Fn(&Lock) -> bool,
    limit: usize,
) -> Result<LocksPage> {
    let mut locks = snapshot.iter(ColumnFamily::Lock, &stored_range(range))?;
    let mut found = Vec::new();
    let mut scanned = 0;
    let mut bytes = 0;

    let mut valid = !range.is_empty() && locks.seek_to_first()?;
    while valid {
        let is_full = found.len() >= limit || bytes >= PAGE_BYTES_MAX;
        if is_full || scanned >= limit.saturating_mul(SCAN_LIMIT_FACTOR) {
            return Ok((found, Some(decode_key(Cf::Lock, locks.key())?)));
        }

        let found_before = found.len();
        for lock in decode_lock(locks.key(), locks.value())?.into_holders() {
            if filter(&lock) {
                found.push((decode_key(Cf::Lock, locks.key())?, lock));
            }
            scanned += 1;
        }
        if found_before < found.len() {
            bytes += locks.key().len() + locks.value().len();
        }
        valid = locks.next()?;
    }
    Ok((found, None))
}

/// A page scans at most this multiple of its `limit` locks.
const SCAN_LIMIT_FACTOR: usize = 64;

/// The size of the lock records at which a page ends. Resolving a lock writes at most about twice
/// its size, so the Raft entry for one page stays far below `limits::ENTRY_BYTES_MAX`.
const PAGE_BYTES_MAX: usize = 1 << 20;
