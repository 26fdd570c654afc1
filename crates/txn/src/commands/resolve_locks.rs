//! The ResolveLock command, which commits or rolls back the leftover locks of transactions whose
//! outcome is known.

use std::collections::BTreeMap;

use engine::Snapshot;
use types::{Bytes, TimeStamp};

use super::{Command, Outcome, actions, distinct};
use crate::{Concurrency, Lock, changes::Changes, error::Result, reader::Reader};

/// Commits or rolls back locks, given the outcomes of their transactions.
///
/// Every form of the ResolveLock request maps to this command. If the request lists keys, the
/// caller passes them in directly. If the request covers a whole region, the caller finds the keys
/// page by page with [`find_locks`](crate::find_locks) and runs one command per page. Keys that are
/// not locked by any of the transactions are skipped, so the command is idempotent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolveLocks {
    /// The user keys to resolve.
    pub keys: Vec<Bytes>,
    /// Maps each transaction's start timestamp to its commit timestamp, or to zero if it was rolled
    /// back.
    pub txns: BTreeMap<TimeStamp, TimeStamp>,
}

impl Command for ResolveLocks {
    /// The number of locks that were resolved.
    type Response = usize;

    fn keys(&self) -> Vec<Bytes> {
        self.keys.clone()
    }

    fn bytes(&self) -> usize {
        super::write_records_size(&self.keys)
    }

    /// Returns the highest commit timestamp in the request.
    fn latest_ts(&self) -> Option<TimeStamp> {
        super::highest_persisted_ts(self.txns.values().copied())
    }

    fn run(&self, snapshot: &dyn Snapshot, concurrency: &Concurrency) -> Result<Outcome<usize>> {
        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        let mut resolved = 0;

        for key in distinct(&self.keys) {
            let Some(record) = reader.load_lock(&key)? else { continue };
            let resolved_before = resolved;
            let mut remaining = Vec::new();
            for lock in record.into_holders() {
                match self.txns.get(&lock.start_ts) {
                    None => {
                        remaining.push(lock);
                        continue;
                    }
                    Some(&TimeStamp::ZERO) => {
                        // The record's pointer needs later commits to be above it. The request's
                        // start timestamps are unchecked, so `raises_max_ts` cannot return them.
                        concurrency.raise_max_ts(lock.start_ts);
                        let is_protected = actions::is_primary(&key, &lock);
                        actions::record_rollback(
                            &mut changes,
                            &mut reader,
                            &key,
                            &lock,
                            is_protected,
                        )?;
                    }
                    Some(&commit_ts) => {
                        actions::check_commit_ts(lock.start_ts, commit_ts)?;
                        actions::commit_holder(&mut changes, &mut reader, &key, lock, commit_ts)?;
                    }
                }
                resolved += 1;
            }

            // Rewrite the lock record once, with the holders that remain.
            if resolved_before < resolved {
                changes.replace_lock(&key, Lock::from_holders(remaining));
            }
        }

        Ok(Outcome::new(changes, resolved))
    }
}
