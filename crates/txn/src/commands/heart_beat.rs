//! The TxnHeartBeat command, which keeps a long-running transaction alive.

use engine::Snapshot;
use types::{Bytes, TimeStamp};

use super::{Command, Outcome};
use crate::{
    Concurrency,
    changes::Changes,
    error::{KeyError, Result},
    layout::Key,
    reader::Reader,
};

/// Extends the TTL of a transaction's primary lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnHeartBeat {
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The requested TTL, in milliseconds after `start_ts`. The TTL is never shortened.
    pub advise_ttl: u64,
    /// The lowest timestamp at which the transaction may commit from now on. It applies only to a
    /// pipelined transaction, and never lowers the lock's bound.
    pub min_commit_ts: TimeStamp,
}

impl Command for TxnHeartBeat {
    /// The lock's TTL after the heartbeat.
    type Response = u64;

    fn keys(&self) -> Vec<Bytes> {
        vec![self.primary.clone()]
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        super::highest_persisted_ts([self.min_commit_ts]).filter(|ts| *ts != TimeStamp::ZERO)
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<u64>> {
        let key = Key::new(self.primary.clone());
        let lock = Reader::new(snapshot).load_lock_for(&key, self.start_ts)?;
        let Some(mut lock) = lock.filter(|lock| lock.start_ts == self.start_ts) else {
            let primary = self.primary.clone();
            return Err(KeyError::TxnNotFound { start_ts: self.start_ts, primary }.into());
        };

        let before = (lock.ttl, lock.min_commit_ts);
        lock.ttl = lock.ttl.max(self.advise_ttl);
        if lock.is_pipelined() {
            lock.min_commit_ts = lock.min_commit_ts.max(self.min_commit_ts);
        }

        let mut changes = Changes::new();
        if before != (lock.ttl, lock.min_commit_ts) {
            changes.put_lock(&key, &lock);
        }
        Ok(Outcome::new(changes, lock.ttl))
    }
}
