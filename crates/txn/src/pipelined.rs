//! Pipelined transactions, which are too large for the client to buffer.
//!
//! The client *flushes* its writes while the transaction runs. A flush is an optimistic 2PC
//! [`Prewrite`](crate::commands::Prewrite) with a *generation*, which increases with every flush.
//! Unlike an ordinary prewrite, a flush replaces the transaction's earlier write to a key. The lock
//! records the generation, so that a delayed or repeated flush cannot undo a later one.
//!
//! The client reads its flushed writes back with [`read_flushed`]. It commits the primary, and then
//! resolves the other locks region by region, because it no longer knows their keys.

use std::collections::BTreeMap;

use engine::Snapshot;
use types::{Bytes, TimeStamp, sync::Mutex};

use crate::{Key, KvPair, LockKind, Read, Reader, Result};

/// The maximum number of transactions in [`CommitBounds`]. A cluster runs only a few pipelined
/// transactions at a time, so most entries of a full table were left by clients that crashed.
const BOUNDS_MAX: usize = 1024;

/// Returns the writes that transaction `start_ts` has flushed to the user keys `keys`, in order.
/// A deleted key has an empty value. Keys that the transaction has not written are omitted.
pub fn read_flushed(
    snapshot: &dyn Snapshot,
    start_ts: TimeStamp,
    keys: &[Bytes],
) -> Result<Vec<KvPair>> {
    let reader = Reader::new(snapshot);
    let mut pairs = Vec::new();
    for user_key in keys {
        let key = Key::new(user_key.clone());
        let Some(lock) = reader.load_lock(&key)? else { continue };
        if lock.start_ts == start_ts && matches!(lock.kind, LockKind::Put | LockKind::Delete) {
            let version = reader.version_of_lock(&key, lock, &Read::at(start_ts))?;
            let (value, deadline) = version.map(|it| (it.value, it.deadline)).unwrap_or_default();
            snapshot.add_response_bytes(user_key.len() + value.len())?;
            pairs.push(KvPair {
                key: user_key.clone(),
                value,
                commit_ts: TimeStamp::ZERO,
                deadline,
            });
        }
    }
    Ok(pairs)
}

/// Lower bounds on the commit timestamps of pipelined transactions, as announced by their clients.
///
/// Heartbeats raise `min_commit_ts` only in the primary lock. The other locks would hold the
/// resolved timestamp at `start_ts` for the whole transaction, so the client also announces each
/// raise to every store. A lost bound only delays the resolved timestamp.
#[derive(Debug, Default)]
pub struct CommitBounds(Mutex<BTreeMap<TimeStamp, TimeStamp>>);

impl CommitBounds {
    /// Records that transaction `start_ts` cannot commit below `min_commit_ts`. The primary lock
    /// must already enforce that bound. A full table drops its lowest bound.
    pub fn raise(&self, start_ts: TimeStamp, min_commit_ts: TimeStamp) {
        let mut bounds = self.0.lock();
        let bound = bounds.entry(start_ts).or_default();
        *bound = min_commit_ts.max(*bound);

        if bounds.len() > BOUNDS_MAX
            && let Some((&stalest, _)) = bounds.iter().min_by_key(|(_, bound)| **bound)
        {
            bounds.remove(&stalest);
        }
    }

    /// Forgets a transaction whose locks have all been resolved.
    pub fn remove(&self, start_ts: TimeStamp) {
        self.0.lock().remove(&start_ts);
    }

    /// Returns a copy of the bounds, by start timestamp.
    pub(crate) fn to_map(&self) -> BTreeMap<TimeStamp, TimeStamp> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_only_rise_and_a_full_table_drops_the_lowest() {
        let bounds = CommitBounds::default();
        bounds.raise(TimeStamp(1), TimeStamp(9_000));
        bounds.raise(TimeStamp(1), TimeStamp(5));
        for start_ts in 2..=BOUNDS_MAX as u64 + 1 {
            bounds.raise(TimeStamp(start_ts), TimeStamp(start_ts + 1));
        }
        let kept = bounds.to_map();
        assert_eq!((kept.len(), kept[&TimeStamp(1)]), (BOUNDS_MAX, TimeStamp(9_000)));
        assert!(!kept.contains_key(&TimeStamp(2)));
    }
}
