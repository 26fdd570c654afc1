//! An application-level API for one transaction. It records the transaction's reads, writes and
//! outcome for the checker.

use std::{cell::RefCell, rc::Rc};

use check::{append, history};
use client::{
    Error, Pair, Result,
    txn::{Commit, CommitMode, HeartBeat, Lock, Locking, Lookup, Transaction, lock::LockIntent},
};
use types::{Bytes, TimeStamp};

use super::{
    client::Client,
    port::{self, Sender},
};

/// A transaction as observed by its client.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    pub(super) start_ts: TimeStamp,
    /// The highest commit timestamp that was acknowledged to any client before this transaction
    /// requested its start timestamp.
    pub(super) last_acknowledged: TimeStamp,
    /// The snapshot reads at the start timestamp.
    pub(super) reads: Vec<(Bytes, Option<Bytes>)>,
    /// The pessimistic locks that the transaction acquired.
    pub(super) locked: Vec<LockedKey>,
    pub(super) writes: Vec<(Bytes, Option<Bytes>)>,
    pub(super) outcome: TxnOutcome,
}

/// A pessimistic lock held by a transaction.
#[derive(Clone, Debug)]
pub(super) struct LockedKey {
    pub(super) key: Bytes,
    /// The lock's `for_update_ts`. No other transaction may commit a write to the key between this
    /// timestamp and the release of the lock.
    pub(super) for_update_ts: TimeStamp,
    /// The value that was returned with the lock. The outer `None` means that no value was
    /// requested.
    pub(super) value: Option<Option<Bytes>>,
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TxnOutcome {
    /// The outcome is unknown, because the client crashed or the commit was undetermined.
    #[default]
    Unknown,
    /// The transaction definitely committed.
    Committed(TimeStamp),
    /// The transaction definitely did not commit.
    Aborted,
}

/// Records all transactions of a run.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub(super) records: Vec<Record>,
    /// The highest commit timestamp that was acknowledged to any client.
    pub(super) last_acknowledged: TimeStamp,
    /// The history of the list-append workload.
    pub(super) lists: append::History,
    /// The history of each register.
    pub(super) registers: Vec<history::History>,
    logical_clock: u64,
}

impl Recorder {
    pub(super) fn new(registers: usize) -> Recorder {
        Recorder { registers: vec![history::History::default(); registers], ..Recorder::default() }
    }

    /// Returns a unique, increasing number, used as a logical time or as a unique value.
    pub(super) fn next_time(&mut self) -> u64 {
        self.logical_clock += 1;
        self.logical_clock
    }
}

/// An open transaction.
pub(super) struct Session {
    client: Rc<Client>,
    core: Transaction,
    recorder: Rc<RefCell<Recorder>>,
    number: usize,
    /// Dropping this sender stops the transaction's lock heartbeats.
    heartbeat_guard: Option<Sender<()>>,
}

impl Session {
    pub(super) async fn begin(
        client: &Rc<Client>,
        recorder: &Rc<RefCell<Recorder>>,
        locking: Locking,
        mode: CommitMode,
    ) -> Session {
        let last_acknowledged = recorder.borrow().last_acknowledged;
        let start_ts = client.timestamp_with_retry().await;
        let core = Transaction::new(start_ts, locking, mode, client.now());
        let number = {
            let records = &mut recorder.borrow_mut().records;
            records.push(Record { start_ts, last_acknowledged, ..Record::default() });
            records.len() - 1
        };
        let (client, recorder) = (Rc::clone(client), Rc::clone(recorder));
        Session { client, core, recorder, number, heartbeat_guard: None }
    }

    pub(super) fn start_ts(&self) -> TimeStamp {
        self.core.start_ts()
    }

    pub(super) fn locking(&self) -> Locking {
        self.core.locking()
    }

    fn update_record(&self, note: impl FnOnce(&mut Record)) {
        note(&mut self.recorder.borrow_mut().records[self.number]);
    }

    /// Reads a key.
    pub(super) async fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        let command = match self.core.get(key) {
            Lookup::Known(value) => return Ok(value),
            Lookup::Ask(command) => command,
        };
        let value = self.client.read(command).await?.pop().map(|pair| pair.value);
        self.update_record(|record| record.reads.push((key.clone(), value.clone())));
        Ok(value)
    }

    /// Reads several keys in one batch.
    pub(super) async fn get_all(&mut self, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
        let (mut found, request) = self.core.batch_get(keys);
        if let Some(command) = request {
            let pairs = self.client.read(command).await?;
            let value = |key: &Bytes| {
                pairs.iter().find(|pair| pair.key == *key).map(|pair| pair.value.clone())
            };
            let known = |key: &Bytes| found.iter().any(|pair: &Pair| pair.key == *key);
            let reads = keys.iter().filter(|key| !known(key)).map(|key| (key.clone(), value(key)));
            self.update_record(|record| record.reads.extend(reads));
            found.extend(pairs);
        }
        let value =
            |key: &Bytes| found.iter().find(|pair| pair.key == *key).map(|pair| pair.value.clone());
        Ok(keys.iter().map(value).collect())
    }

    /// Reads a key and ensures that no other transaction changes the key before the commit. A
    /// pessimistic transaction reads the latest value. An optimistic transaction reads the value at
    /// its start timestamp.
    pub(super) async fn get_for_update(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        if self.core.locking() == Locking::Optimistic {
            let value = self.get(key).await?;
            self.core.lock_at_commit([key.clone()]);
            return Ok(value);
        }
        if self.core.locked_value(key).is_none() {
            self.lock(key, LockIntent::Values).await?;
        }
        Ok(self.core.locked_value(key).flatten())
    }

    pub(super) async fn put(&mut self, key: &Bytes, value: Bytes) -> Result<()> {
        if self.core.locking() == Locking::Pessimistic {
            self.lock(key, LockIntent::Nothing).await?;
        }
        self.core.put(key.clone(), value.clone());
        self.update_record(|record| {
            record.writes.retain(|(written, _)| written != key);
            record.writes.push((key.clone(), Some(value)));
        });
        Ok(())
    }

    async fn lock(&mut self, key: &Bytes, lock_mode: LockIntent) -> Result<()> {
        let Some(mut plan) = self.core.lock_plan([key.clone()], lock_mode) else { return Ok(()) };
        plan.ttl = self.client.ttl();
        let (timeout, seed) = (self.client.timeout(), self.client.seed());
        let finished = self.client.drive(Lock::new(plan.clone(), timeout, seed)).await;
        self.client.run_in_background(finished.then);
        let locked = finished.result?;
        if self.heartbeat_guard.is_none() {
            let (heartbeat_guard, stopped) = port::oneshot();
            self.heartbeat_guard = Some(heartbeat_guard);
            let (primary, start_ts) = (plan.primary.clone(), plan.start_ts);
            let heartbeat = HeartBeat::new(primary, start_ts, plan.began, plan.ttl);
            let client = Rc::clone(&self.client);
            self.client.spawn(async move {
                let _ = port::either(stopped, client.drive(heartbeat)).await;
            });
        }
        let for_update_ts = locked.for_update_ts;
        self.core.on_locked(plan, locked);
        let value =
            (lock_mode == LockIntent::Values).then(|| self.core.locked_value(key).flatten());
        let key = key.clone();
        self.update_record(|record| record.locked.push(LockedKey { key, for_update_ts, value }));
        Ok(())
    }

    /// Commits the transaction and returns its commit timestamp, or `None` if the transaction had
    /// nothing to write.
    pub(super) async fn commit(mut self) -> Result<Option<TimeStamp>> {
        let mut plan = self.core.commit_plan();
        plan.ttl = self.client.ttl();
        let (timeout, seed) = (self.client.timeout(), self.client.seed());
        let finished = self.client.drive(Commit::new(plan, timeout, seed)).await;
        self.heartbeat_guard = None;
        self.client.run_in_background(finished.then);
        let outcome = match &finished.result {
            Ok(commit_ts) => TxnOutcome::Committed(commit_ts.unwrap_or_default()),
            Err(Error::Undetermined { .. }) => TxnOutcome::Unknown,
            Err(_) => TxnOutcome::Aborted,
        };
        self.update_record(|record| record.outcome = outcome);
        if let Ok(Some(commit_ts)) = finished.result {
            let mut recorder = self.recorder.borrow_mut();
            recorder.last_acknowledged = recorder.last_acknowledged.max(commit_ts);
        }
        finished.result
    }

    /// Rolls the transaction back.
    pub(super) fn rollback(mut self) {
        self.heartbeat_guard = None;
        self.update_record(|record| record.outcome = TxnOutcome::Aborted);
        self.client.run_in_background(self.core.rollback());
    }
}
