//! The BatchRollback command. A client uses it to abort its own transaction.

use engine::Snapshot;
use types::{Bytes, TimeStamp};

use super::{Command, Outcome, actions, distinct};
use crate::{
    Concurrency,
    changes::Changes,
    error::{KeyError, Result},
    layout::Key,
    reader::{Reader, TxnRecord},
};

/// Rolls back a transaction on the given keys, including keys that it has not prewritten yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BatchRollback {
    /// The user keys to roll back.
    pub keys: Vec<Bytes>,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
}

impl Command for BatchRollback {
    type Response = ();

    fn keys(&self) -> Vec<Bytes> {
        self.keys.clone()
    }

    fn bytes(&self) -> usize {
        super::write_records_size(&self.keys)
    }

    /// The rollback record is stored at `start_ts`. Raising `max_ts` keeps other transactions from
    /// later choosing `start_ts` as their commit timestamp.
    fn raises_max_ts(&self) -> Option<TimeStamp> {
        super::highest_ts(&[self.start_ts])
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<()>> {
        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        for key in distinct(&self.keys) {
            rollback(&mut changes, &mut reader, &key, self.start_ts)?;
        }
        Ok(Outcome::new(changes, ()))
    }
}

/// Rolls back transaction `start_ts` on `key`. Rolling back the primary key aborts the whole
/// transaction.
pub(super) fn rollback(
    changes: &mut Changes,
    reader: &mut Reader<'_>,
    key: &Key,
    start_ts: TimeStamp,
) -> Result<()> {
    let other_lock = match reader.load_lock_for(key, start_ts)? {
        Some(lock) if lock.start_ts == start_ts => {
            let is_protected = actions::is_primary(key, &lock);
            return actions::rollback_lock(changes, reader, key, &lock, is_protected);
        }
        other_lock => other_lock,
    };

    // Without a lock, the transaction has either ended or not prewritten the key yet.
    let record = reader.txn_record(key, start_ts)?;
    if let Some(commit_ts) = record.commit_ts() {
        return Err(KeyError::Committed { start_ts, commit_ts, key: key.user().clone() }.into());
    }
    if let TxnRecord::None { overlapped } = record {
        actions::rollback_missing(changes, reader, key, start_ts, other_lock, overlapped, false)?;
    }
    Ok(())
}
