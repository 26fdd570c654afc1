//! The Cleanup command, which looks up a transaction's status at its primary key. It rolls the
//! transaction back if the primary lock's TTL has expired.

use engine::Snapshot;
use types::{Bytes, TimeStamp};

use super::{Command, Outcome, actions, check_txn_status::TtlRule};
use crate::{
    Concurrency,
    changes::Changes,
    error::{KeyError, Result},
    layout::Key,
    reader::{Reader, TxnRecord},
};

/// The predecessor of [`CheckTxnStatus`](super::CheckTxnStatus). Some older clients still use it.
///
/// As in TiKV, the command inspects only the primary. It therefore rolls back an expired
/// async-commit transaction that has secondaries, even though that transaction may already be
/// committed. The older clients have no other way to resolve such a transaction's locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cleanup {
    /// The transaction's primary key.
    pub key: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The client's current time. Zero forces the lock to expire regardless of its TTL.
    pub current_ts: TimeStamp,
}

impl Command for Cleanup {
    /// The commit timestamp, or `None` if the transaction is rolled back.
    type Response = Option<TimeStamp>;

    fn keys(&self) -> Vec<Bytes> {
        vec![self.key.clone()]
    }

    /// The rollback record is stored at `start_ts`. Raising `max_ts` keeps other transactions from
    /// later choosing `start_ts` as their commit timestamp.
    fn raises_max_ts(&self) -> Option<TimeStamp> {
        super::highest_ts(&[self.start_ts])
    }

    /// A `current_ts` from the future would expire a live lock.
    fn latest_ts(&self) -> Option<TimeStamp> {
        super::highest_ts(&[self.start_ts, self.current_ts])
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<Option<TimeStamp>>> {
        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        let key = Key::new(self.key.clone());

        let other_lock = match reader.load_lock_for(&key, self.start_ts)? {
            Some(lock) if lock.start_ts == self.start_ts => {
                let is_expired = self.current_ts == TimeStamp::ZERO
                    || TtlRule::Tikv.is_expired(&lock, self.current_ts);
                if !is_expired {
                    return Err(KeyError::locked(lock.info(&key)).into());
                }

                if lock.use_async_commit
                    && actions::is_primary(&key, &lock)
                    && lock.secondaries.is_empty()
                {
                    // This async-commit transaction has a single key, which is prewritten. The
                    // transaction is therefore committed, and its client may already have reported
                    // success.
                    let commit_ts = lock.min_commit_ts;
                    actions::commit_lock(&mut changes, &mut reader, &key, lock, commit_ts)?;
                    return Ok(Outcome::new(changes, Some(commit_ts)));
                }

                actions::rollback_lock(&mut changes, &mut reader, &key, &lock, true)?;
                return Ok(Outcome::new(changes, None));
            }
            other_lock => other_lock,
        };

        // Without a lock, the transaction has either ended or not prewritten the key yet.
        let record = reader.txn_record(&key, self.start_ts)?;
        let commit_ts = record.commit_ts();
        if let TxnRecord::None { overlapped } = record {
            actions::rollback_missing(
                &mut changes,
                &mut reader,
                &key,
                self.start_ts,
                other_lock,
                overlapped,
                true,
            )?;
        }
        Ok(Outcome::new(changes, commit_ts))
    }
}
