//! The Commit command, which replaces a transaction's locks with write records.

use engine::Snapshot;
use types::{Bytes, TimeStamp, marks::mutant};

use super::{Command, Outcome, actions, distinct};
use crate::{
    Concurrency,
    changes::Changes,
    error::{KeyError, Result},
    reader::{Reader, TxnRecord},
};

/// Commits a transaction on the given keys. The client commits the primary first and then the
/// secondaries. Committing the primary commits the transaction as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// The user keys to commit.
    pub keys: Vec<Bytes>,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The timestamp at which the transaction's writes become visible.
    pub commit_ts: TimeStamp,
    /// Treats a key as committed if it has neither a lock nor a write record of the transaction.
    /// The TinyKV course protocol requires this behaviour. The flag must be false for TiKV clients,
    /// because it would hide a lost prewrite.
    pub missing_is_success: bool,
}

impl Command for Commit {
    /// The actual commit timestamp. It can differ from the requested timestamp if the transaction
    /// was already committed.
    type Response = TimeStamp;

    fn keys(&self) -> Vec<Bytes> {
        self.keys.clone()
    }

    fn bytes(&self) -> usize {
        super::write_records_size(&self.keys)
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        super::highest_persisted_ts([self.commit_ts])
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<TimeStamp>> {
        let start_ts = self.start_ts;
        let commit_ts = self.commit_ts;
        if !self.keys.is_empty() {
            actions::check_commit_ts(start_ts, commit_ts)?;
        }

        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        let mut committed_at = commit_ts;
        for key in distinct(&self.keys) {
            let other_lock = match reader.load_lock_for(&key, start_ts)? {
                Some(lock) if lock.start_ts == start_ts => {
                    actions::commit_lock(&mut changes, &mut reader, &key, lock, commit_ts)?;
                    continue;
                }
                other_lock => other_lock,
            };

            // Without the lock, the commit succeeds only if the key is already committed.
            let record = reader.txn_record(&key, start_ts)?;
            committed_at = record.commit_ts().unwrap_or(committed_at);
            let is_missing = other_lock.is_none() && matches!(record, TxnRecord::None { .. });
            let is_committed = mutant!("txn_commits_without_its_lock")
                || record.commit_ts().is_some()
                || (is_missing && self.missing_is_success);
            if !is_committed {
                return Err(KeyError::TxnLockNotFound { start_ts, key: key.user().clone() }.into());
            }
        }

        Ok(Outcome::new(changes, committed_at))
    }
}
