//! Flashback returns a key range to its state at an earlier version. It writes the old values again
//! as new versions, so the history in between stays readable.
//!
//! A flashback is one transaction that locks ranges instead of keys. The client fetches a start
//! timestamp, and *prepares* every region:
//!
//! 1. [`RaiseFence`] writes a [`Fence`]. The store now rejects new writes in the range, and reads at
//!    or above the start timestamp.
//! 2. The store resolves the locks of all other transactions in the range.
//!
//! The client then fetches a commit timestamp, and *finishes* every region:
//!
//! 3. [`RevertKeys`] writes the old value of each key that [`Flashback::changed_keys`] finds.
//! 4. [`LiftFence`] removes the fence.
//!
//! Every step can be repeated. A fence is stored as a lock on the first key of its range. It is
//! therefore replicated like any other lock, and holds back the region's resolved timestamp.
//!
//! [`RaiseFence`]: crate::commands::RaiseFence
//! [`RevertKeys`]: crate::commands::RevertKeys
//! [`LiftFence`]: crate::commands::LiftFence

use engine::{ColumnFamily, Iter, Snapshot};
use types::{Bytes, Cf, KeyRange, Modify, TimeStamp, key};

use crate::{
    Lock, LockKind, Read,
    cursor::{open_iter, pass_non_changes, replace, skip_versions, split_write_key, view},
    error::Result,
    layout::stored_range,
    reader::decode_key,
};

/// The inline value of a fence's lock. No prewrite gives a delete lock a value, so a client cannot
/// forge a fence.
const FENCE_TAG: &[u8] = b"flashback";

/// The identity and the goal of a flashback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flashback {
    /// The start timestamp, which identifies the flashback.
    pub start_ts: TimeStamp,
    /// The timestamp of the state to return to.
    pub version: TimeStamp,
}

/// A flashback's lock on a key range. The range is always within one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The flashback that holds the lock.
    pub flashback: Flashback,
    /// The locked user keys.
    pub range: KeyRange,
}

impl Flashback {
    /// Scans up to `limit` user keys of `range`, and returns those that this flashback has yet to
    /// revert at `commit_ts`. Also returns the key at which to resume, if any.
    pub fn changed_keys(
        &self,
        snapshot: &dyn Snapshot,
        range: &KeyRange,
        commit_ts: TimeStamp,
        limit: usize,
    ) -> Result<(Vec<Bytes>, Option<Bytes>)> {
        let mut records = open_iter(snapshot, ColumnFamily::Write, &stored_range(range), false)?;
        let mut changed = Vec::new();
        let mut encoded = Vec::new();
        let mut scanned = 0;
        while records.valid() {
            replace(&mut encoded, split_write_key(records.key())?.0);
            if scanned == limit {
                return Ok((changed, Some(decode_key(Cf::Write, &encoded)?)));
            }

            if self.has_changed(&mut *records, &encoded, commit_ts)? {
                changed.push(decode_key(Cf::Write, &encoded)?);
            }
            skip_versions(&mut *records, &encoded)?;
            scanned += 1;
        }
        Ok((changed, None))
    }

    /// Returns the read that sees the state to return to.
    pub(crate) fn read(&self) -> Read<'static> {
        Read { ignores_later_ingests: true, ..Read::at(self.version) }
    }

    /// Returns true if the key's last change up to `commit_ts` must be undone. The iterator must be
    /// on the key's newest record.
    fn has_changed(
        &self,
        records: &mut dyn Iter,
        encoded: &[u8],
        commit_ts: TimeStamp,
    ) -> Result<bool> {
        while let Some(ts) = pass_non_changes(records, encoded)? {
            let write = view(records)?;
            if ts <= commit_ts {
                let is_old = ts <= self.version && self.read().sees(&write);
                return Ok(!is_old && write.start_ts != self.start_ts);
            }
            records.next()?;
        }
        Ok(false)
    }
}

impl Fence {
    /// Decodes a record of the `lock` column family. Returns `None` if it is not a fence.
    pub fn decode(record: &[u8]) -> Option<Fence> {
        // The inline value ends the record, so ordinary locks need no decoding.
        if !record.ends_with(FENCE_TAG) {
            return None;
        }
        Fence::from_lock(&Lock::decode(record).ok()?)
    }

    /// Returns the fence that `lock` represents, or `None` for the lock of a transaction.
    pub fn from_lock(lock: &Lock) -> Option<Fence> {
        if lock.kind != LockKind::Delete || lock.short_value.as_deref() != Some(FENCE_TAG) {
            return None;
        }

        let flashback = Flashback { start_ts: lock.start_ts, version: lock.for_update_ts };
        let range = KeyRange::new(lock.primary.clone(), lock.secondaries.first()?.clone());
        Some(Fence { flashback, range })
    }

    /// Returns the encoded key under which the fence is stored.
    pub fn stored_key(&self) -> Bytes {
        key::encode(&self.range.start)
    }

    /// Returns the change that stores the fence.
    pub fn to_put(&self) -> Modify {
        let lock = Lock {
            short_value: Some(Bytes::from_static(FENCE_TAG)),
            for_update_ts: self.flashback.version,
            secondaries: vec![self.range.end.clone()],
            ..Lock::new(LockKind::Delete, self.range.start.clone(), self.flashback.start_ts, 0)
        };
        Modify::Put { cf: Cf::Lock, key: self.stored_key(), value: lock.encode() }
    }
}
