//! The commands of a [flashback](crate::flashback).

use engine::Snapshot;
use types::{Bytes, TimeStamp, key, marks::mutant};

use super::{Command, Ingest, Outcome, highest_persisted_ts};
use crate::{
    Concurrency, Key, KeyError, Lock, Reader, SHORT_VALUE_MAX, Write, WriteKind,
    changes::Changes,
    error::Result,
    flashback::{Fence, Flashback},
    last_change,
};

/// Writes a fence, unless its flashback has already finished there. Fails with
/// [`KeyError::Locked`] if a transaction has prewritten the fence's first key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaiseFence(pub Fence);

/// Commits the values that some keys had at the flashback's version. The keys must be fenced, and
/// must have no other locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevertKeys {
    /// The flashback that holds the fence.
    pub flashback: Flashback,
    /// The distinct user keys to revert.
    pub keys: Vec<Bytes>,
    /// The commit timestamp of the new versions.
    pub commit_ts: TimeStamp,
    /// The approximate size limit of the changes. The command reverts at least one key.
    pub bytes_max: usize,
}

/// Removes a fence after all its keys were reverted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiftFence {
    /// The fence to remove.
    pub fence: Fence,
    /// The flashback's commit timestamp.
    pub commit_ts: TimeStamp,
}

impl Command for RaiseFence {
    type Response = ();

    fn keys(&self) -> Vec<Bytes> {
        vec![self.0.range.start.clone()]
    }

    /// The versions to return to must still exist. Once the fence stands, it keeps GC out.
    fn start_ts_to_check(&self) -> Option<TimeStamp> {
        Some(self.0.flashback.version)
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        highest_persisted_ts([self.0.flashback.start_ts])
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<()>> {
        let RaiseFence(fence) = self;
        let key = Key::new(fence.range.start.clone());
        let mut reader = Reader::new(snapshot);

        // No client would lift the fence of a delayed request.
        let has_finished = reader.txn_record(&key, fence.flashback.start_ts)?.commit_ts().is_some();
        if has_finished && !mutant!("txn_late_prepare_raises_fence") {
            return Ok(Outcome::new(Changes::new(), ()));
        }

        // The fence replaces pessimistic locks, which the flashback would release anyway. After a
        // separate release, the next waiter would always take the key before the fence.
        let mut holders = reader.load_lock(&key)?.into_iter().flat_map(Lock::into_holders);
        if let Some(lock) = holders.find(|lock| !lock.is_pessimistic()) {
            return Err(KeyError::locked(lock.info(&key)).into());
        }
        Ok(Outcome { changes: vec![fence.to_put()], response: () })
    }
}

impl Command for RevertKeys {
    /// The keys that did not fit, which the caller must submit again.
    type Response = Vec<Bytes>;

    fn keys(&self) -> Vec<Bytes> {
        self.keys.clone()
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        highest_persisted_ts([self.commit_ts])
    }

    fn adds_data(&self) -> bool {
        true
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<Vec<Bytes>>> {
        let start_ts = self.flashback.start_ts;
        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        let mut bytes = 0;
        for (index, key) in self.keys.iter().enumerate() {
            let key = Key::new(key.clone());
            let Some(mut write) = commit_record(&mut reader, &key, start_ts, self.commit_ts)?
            else {
                continue;
            };

            // A restored value keeps its deadline, so that a flashback never revives a lease.
            let old = reader.find_for(&key, &self.flashback.read())?;
            write.deadline = old.as_ref().and_then(|old| old.deadline);
            let value = old.map(|old| old.value);
            bytes += Ingest::pair_bytes(key.user().len(), value.as_ref().map_or(0, Bytes::len));
            if bytes > self.bytes_max && !changes.is_empty() {
                return Ok(Outcome::new(changes, self.keys[index..].to_vec()));
            }

            write.kind = if value.is_some() { WriteKind::Put } else { WriteKind::Delete };
            match value {
                Some(long) if long.len() > SHORT_VALUE_MAX => {
                    changes.put_value(&key, start_ts, long)
                }
                short => write.short_value = short,
            }
            changes.put_write(&key, self.commit_ts, &write);
            last_change::point_to_change(&mut changes, &mut reader, &key, self.commit_ts)?;
        }
        Ok(Outcome::new(changes, Vec::new()))
    }
}

impl Command for LiftFence {
    type Response = ();

    fn keys(&self) -> Vec<Bytes> {
        vec![self.fence.range.start.clone()]
    }

    /// Every later transaction must commit after the flashback.
    fn raises_max_ts(&self) -> Option<TimeStamp> {
        highest_persisted_ts([self.commit_ts])
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<()>> {
        let key = Key::new(self.fence.range.start.clone());
        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        let current = reader.load_lock(&key)?.and_then(|lock| Fence::from_lock(&lock));
        if current.as_ref() != Some(&self.fence) {
            return Ok(Outcome::new(changes, ()));
        }

        // The commit record tells a delayed `RaiseFence` that the flashback has finished.
        let start_ts = self.fence.flashback.start_ts;
        if let Some(write) = commit_record(&mut reader, &key, start_ts, self.commit_ts)? {
            changes.put_write(&key, self.commit_ts, &write);
        }
        changes.delete_lock(&key);
        Ok(Outcome::new(changes, ()))
    }
}

/// Returns a commit record of the flashback `start_ts` that leaves `key` unchanged, or `None` if the
/// flashback has already committed the key.
fn commit_record(
    reader: &mut Reader<'_>,
    key: &Key,
    start_ts: TimeStamp,
    commit_ts: TimeStamp,
) -> Result<Option<Write>> {
    if reader.txn_record(key, start_ts)?.commit_ts().is_some() {
        return Ok(None);
    }

    if let Some((newer_ts, _)) = reader.newer_than(key, TimeStamp(commit_ts.0.saturating_sub(1)))? {
        let key = key::display(key.user());
        return Err(KeyError::InvalidRequest(format!(
            "cannot commit the flashback at {commit_ts}: key {key} was written at {newer_ts}; fetch \
             the commit timestamp after all regions are prepared"
        ))
        .into());
    }

    let has_overlapped_rollback = reader.is_rolled_back(key, commit_ts)?;
    Ok(Some(Write { has_overlapped_rollback, ..Write::new(WriteKind::Lock, start_ts) }))
}
