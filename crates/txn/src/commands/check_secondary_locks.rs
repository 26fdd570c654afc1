//! The CheckSecondaryLocks command, which inspects the secondaries of an async-commit transaction
//! to determine whether the transaction committed.

use engine::Snapshot;
use types::{Bytes, TimeStamp, limits, marks::mutant};

use super::{Command, Outcome, actions, distinct};
use crate::{
    Concurrency,
    changes::Changes,
    error::{KeyError, LockInfo, Result},
    layout::Key,
    lock::Lock,
    reader::{Reader, TxnRecord},
};

/// Fetches a transaction's locks on the given keys. If a key was never prewritten, the command
/// rolls that key back so that a late prewrite fails.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckSecondaryLocks {
    /// The secondary user keys to check.
    pub keys: Vec<Bytes>,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
}

/// The response to [`CheckSecondaryLocks`]. If every key is still locked, the response contains all
/// the locks. Otherwise it contains no locks, and `commit_ts` gives the transaction's outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecondaryLocks {
    /// One lock per key, or empty if any key is not locked.
    pub locks: Vec<LockInfo>,
    /// The commit timestamp, or zero if no commit record was found. If it is zero and `locks` is
    /// empty, the transaction is rolled back.
    pub commit_ts: TimeStamp,
}

impl Command for CheckSecondaryLocks {
    type Response = SecondaryLocks;

    fn keys(&self) -> Vec<Bytes> {
        self.keys.clone()
    }

    /// The command may write a rollback record at `start_ts`. Raising `max_ts` keeps other
    /// transactions from later choosing `start_ts` as their commit timestamp.
    fn raises_max_ts(&self) -> Option<TimeStamp> {
        super::highest_ts(&[self.start_ts])
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<SecondaryLocks>> {
        let mut reader = Reader::new(snapshot);
        let mut locks: Vec<LockInfo> = Vec::new();
        let mut bytes = 0;

        for key in distinct(&self.keys) {
            let mut info = match reader.load_lock_for(&key, self.start_ts)? {
                Some(lock) if lock.start_ts == self.start_ts && !lock.is_pessimistic() => {
                    lock.info(&key)
                }
                // The first key without a prewritten lock determines the outcome.
                lock => return self.decide_outcome(&mut reader, &key, lock),
            };

            // The locks of a transaction normally have the same primary key, so share
            // one buffer for it to save memory.
            if let Some(first) = locks.first()
                && first.primary == info.primary
            {
                info.primary = first.primary.clone();
            }

            bytes += info.size();
            locks.push(info);
            if bytes > limits::MESSAGE_BYTES_MAX {
                let message = "the locks on these keys exceed the response size limit: check \
                               fewer keys per request";
                return Err(KeyError::InvalidRequest(message.to_owned()).into());
            }
        }

        Ok(Outcome::new(Changes::new(), SecondaryLocks { locks, commit_ts: TimeStamp::ZERO }))
    }
}

impl CheckSecondaryLocks {
    /// Determines the transaction's outcome from a key on which it has no prewritten lock. Unless
    /// the transaction has ended there, rolls the key back so that a late prewrite fails.
    fn decide_outcome(
        &self,
        reader: &mut Reader<'_>,
        key: &Key,
        lock: Option<Lock>,
    ) -> Result<Outcome<SecondaryLocks>> {
        let mut changes = Changes::new();
        if let Some(lock) = &lock
            && lock.start_ts == self.start_ts
        {
            // The transaction holds only a pessimistic lock.
            actions::rollback_lock(&mut changes, reader, key, lock, true)?;
            return Ok(Outcome::new(changes, SecondaryLocks::default()));
        }

        let record = reader.txn_record(key, self.start_ts)?;
        let commit_ts = record.commit_ts().unwrap_or_default();
        if let TxnRecord::None { overlapped } = record
            && !mutant!("txn_missing_secondary_is_not_rolled_back")
        {
            let start_ts = self.start_ts;
            actions::rollback_missing(&mut changes, reader, key, start_ts, lock, overlapped, true)?;
        }
        Ok(Outcome::new(changes, SecondaryLocks { locks: Vec::new(), commit_ts }))
    }
}
