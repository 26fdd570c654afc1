//! An application-level API for one transaction. It records the transaction's reads, writes and
//! outcome for the checker.

use std::{cell::RefCell, num::NonZeroU64, rc::Rc, time::Duration};

use check::{append, history};
use client::{
    Direction, Error, Pair, Result, VersionedPair,
    txn::{
        Command, Commit, CommitMode, Counting, Expiry, HeartBeat, Lock, Locking, Lookup,
        Transaction,
        command::{Prewrite, Reply},
        lock::{self, LockIntent},
        read,
    },
};
use types::{Bytes, KeyRange, TimeStamp};

use super::{
    client::Client,
    deadlines::LatestRead,
    extension::Extension,
    feed::scratch::is_scratch,
    jobs::JobLog,
    port::{self, Sender},
};
use crate::counts::count;

/// A transaction as observed by its client.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    pub(super) start_ts: TimeStamp,
    /// The highest commit timestamp that was acknowledged to any client before this transaction
    /// requested its start timestamp.
    pub(super) last_acknowledged: TimeStamp,
    /// The snapshot reads at the start timestamp.
    pub(super) reads: Vec<(Bytes, Option<Bytes>)>,
    /// The scans at the start timestamp, each with the pairs that the stores returned.
    pub(super) scans: Vec<(Command, Vec<Pair>)>,
    pub(super) is_serializable: bool,
    /// The pessimistic locks that the transaction acquired.
    pub(super) locked: Vec<LockedKey>,
    pub(super) writes: Vec<(Bytes, Option<Bytes>)>,
    /// The flushed writes that the transaction read back, as (last flushed value, value read).
    pub(super) flushed_reads: Vec<(Bytes, Bytes)>,
    /// The pairs that the stores returned for reads and locks, with their versions and deadlines.
    pub(super) seen: Vec<VersionedPair>,
    /// The counts at the start timestamp.
    pub(super) counts: Vec<(KeyRange, u64)>,
    /// The expiry of each put.
    pub(super) expiries: Vec<(Bytes, Expiry)>,
    /// The inserted keys, and the one for which the commit failed.
    pub(super) inserts: Vec<Bytes>,
    pub(super) existing_key: Option<Bytes>,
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
    pub(super) is_shared: bool,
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
    /// The results of TiDB's long-running jobs.
    pub(super) jobs: JobLog,
    pub(super) latest_reads: Vec<LatestRead>,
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
    /// The flushes of a pipelined transaction, in order of generation.
    flushes: Vec<Prewrite>,
}

impl Session {
    pub(super) async fn begin(
        client: &Rc<Client>,
        recorder: &Rc<RefCell<Recorder>>,
        locking: Locking,
        mode: CommitMode,
    ) -> Session {
        let new = |start_ts| Transaction::new(start_ts, locking, mode, client.now());
        Session::open(client, recorder, new).await
    }

    pub(super) async fn begin_serializable(
        client: &Rc<Client>,
        recorder: &Rc<RefCell<Recorder>>,
        mode: CommitMode,
    ) -> Session {
        let new = |start_ts| Transaction::serializable(start_ts, mode, client.now());
        Session::open(client, recorder, new).await
    }

    async fn open(
        client: &Rc<Client>,
        recorder: &Rc<RefCell<Recorder>>,
        new: impl FnOnce(TimeStamp) -> Transaction,
    ) -> Session {
        let last_acknowledged = recorder.borrow().last_acknowledged;
        let start_ts = client.timestamp_with_retry().await;
        let core = new(start_ts);
        let is_serializable = core.is_serializable();
        let number = {
            let records = &mut recorder.borrow_mut().records;
            records.push(Record {
                start_ts,
                last_acknowledged,
                is_serializable,
                ..Record::default()
            });
            records.len() - 1
        };
        let client = Rc::clone(client);
        let recorder = Rc::clone(recorder);
        Session { client, core, recorder, number, heartbeat_guard: None, flushes: Vec::new() }
    }

    pub(super) fn start_ts(&self) -> TimeStamp {
        self.core.start_ts()
    }

    pub(super) fn make_serializable(&mut self) {
        self.core.make_serializable();
        self.update_record(|record| record.is_serializable = true);
    }

    pub(super) fn is_serializable(&self) -> bool {
        self.core.is_serializable()
    }

    pub(super) fn locking(&self) -> Locking {
        self.core.locking()
    }

    fn update_record(&self, note: impl FnOnce(&mut Record)) {
        note(&mut self.recorder.borrow_mut().records[self.number]);
    }

    async fn read(&self, command: Command) -> Result<Vec<VersionedPair>> {
        let pairs = self.client.read(command.clone()).await?;
        self.core.on_read(&command, &pairs);
        self.record_seen(&pairs);
        Ok(pairs)
    }

    fn record_seen(&self, pairs: &[VersionedPair]) {
        let pairs = pairs.iter().filter(|pair| !is_scratch(&pair.key));
        self.update_record(|record| record.seen.extend(pairs.cloned()));
    }

    /// Counts the keys of a range in which the transaction has written nothing.
    pub(super) async fn count(&mut self, range: &KeyRange) -> Result<()> {
        let (command, written) = self.core.count(range);
        assert!(written.is_none(), "the checker expects no buffered writes in {range:?}");
        let counting = Counting::new(command, self.client.timeout(), self.client.seed());
        let counted = self.core.on_counted(range, self.client.drive(counting).await?, &[]);
        self.update_record(|record| record.counts.push((range.clone(), counted)));
        Ok(())
    }

    /// Scans a range.
    pub(super) async fn scan(
        &mut self,
        range: &KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Result<Vec<Pair>> {
        let command = self.core.scan(range, limit, direction, keys_only);
        let pairs = self.read(command.clone()).await?;
        self.update_record(|record| record.scans.push((command, plain(pairs.clone()))));
        Ok(plain(self.core.merge_scan(pairs, range, limit, direction, keys_only)))
    }

    /// Reads a key.
    pub(super) async fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        let command = match self.core.get(key) {
            Lookup::Known(pair) => return Ok(pair.map(|pair| pair.value)),
            Lookup::Ask(command) => command,
        };
        let value = self.read(command).await?.pop().map(|pair| pair.value);
        self.update_record(|record| record.reads.push((key.clone(), value.clone())));
        Ok(value)
    }

    /// Reads several keys in one batch.
    pub(super) async fn get_all(&mut self, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
        let (mut found, request) = self.core.batch_get(keys);
        if let Some(command) = request {
            let pairs = self.read(command).await?;
            let value = |key: &Bytes| {
                pairs.iter().find(|pair| pair.key == *key).map(|pair| pair.value.clone())
            };
            let known = |key: &Bytes| found.iter().any(|pair: &VersionedPair| pair.key == *key);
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
            self.lock(key, LockIntent::Values, Extension::None).await?;
        }
        Ok(self.core.locked_value(key).flatten())
    }

    /// Reads the latest value of a key under a shared lock. The transaction must be pessimistic.
    pub(super) async fn get_for_share(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        self.lock(key, LockIntent::Values, Extension::Shared).await?;
        Ok(self.core.locked_value(key).flatten())
    }

    pub(super) async fn put(&mut self, key: &Bytes, value: Bytes) -> Result<()> {
        self.write(key, Some(value)).await
    }

    /// Sets the value of a key. `None` deletes the key.
    pub(super) async fn write(&mut self, key: &Bytes, value: Option<Bytes>) -> Result<()> {
        match value {
            Some(value) => self.put_expiring(key, value, Expiry::Never).await,
            None => {
                self.lock_for_write(key).await?;
                self.core.delete(key.clone());
                self.record_write(key, None);
                Ok(())
            }
        }
    }

    pub(super) async fn put_expiring(
        &mut self,
        key: &Bytes,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<()> {
        self.lock_for_write(key).await?;
        self.core.put_expiring(key.clone(), value.clone(), expiry)?;
        self.record_write(key, Some((value, expiry)));
        Ok(())
    }

    /// Inserts a key. The transaction must be optimistic.
    pub(super) fn insert(&mut self, key: &Bytes, value: Bytes, expiry: Expiry) -> Result<()> {
        self.core.insert_expiring(key.clone(), value.clone(), expiry)?;
        self.record_write(key, Some((value, expiry)));
        self.update_record(|record| record.inserts.push(key.clone()));
        Ok(())
    }

    /// Adds to a counter that the transaction has not written yet. The record gets the sum and the
    /// expiry that the lock's value calls for, and not those that the client has buffered.
    pub(super) async fn add(
        &mut self,
        key: &Bytes,
        delta: i64,
        ttl: Option<Duration>,
    ) -> Result<()> {
        if let Some(plan) = self.core.add_plan(key) {
            self.run_lock(key, plan, Extension::None).await?;
        }
        let old = self.core.locked_pair(key).expect("the lock should have read the counter");
        self.core.add(key.clone(), delta, ttl)?;

        let (before, expiry) = match old {
            None => (0, ttl.map_or(Expiry::Never, Expiry::After)),
            Some(old) => {
                let number = String::from_utf8_lossy(&old.value).parse::<i64>();
                (
                    number.expect("a counter should be a number"),
                    old.deadline.map_or(Expiry::Never, Expiry::At),
                )
            }
        };
        count("txn_adds");
        self.record_write(key, Some(((before + delta).to_string().into(), expiry)));
        Ok(())
    }

    async fn lock_for_write(&mut self, key: &Bytes) -> Result<()> {
        match self.core.locking() {
            Locking::Optimistic => Ok(()),
            Locking::Pessimistic => self.lock(key, LockIntent::Nothing, Extension::None).await,
        }
    }

    fn record_write(&self, key: &Bytes, put: Option<(Bytes, Expiry)>) {
        let (value, expiry) = put.unzip();
        self.update_record(|record| {
            record.writes.retain(|(written, _)| written != key);
            record.writes.push((key.clone(), value));
            record.expiries.retain(|(written, _)| written != key);
            record.expiries.extend(expiry.map(|expiry| (key.clone(), expiry)));
        });
    }

    /// Runs `heartbeat` until the guard is dropped.
    fn start_heartbeat(&mut self, heartbeat: HeartBeat) {
        let (heartbeat_guard, stopped) = port::oneshot();
        self.heartbeat_guard = Some(heartbeat_guard);
        let client = Rc::clone(&self.client);
        self.client.spawn(async move {
            let _ = port::either(stopped, client.drive(heartbeat)).await;
        });
    }

    async fn lock(
        &mut self,
        key: &Bytes,
        lock_mode: LockIntent,
        extension: Extension,
    ) -> Result<()> {
        let Some(plan) = self.core.lock_plan([key.clone()], lock_mode) else { return Ok(()) };
        self.run_lock(key, plan, extension).await
    }

    async fn run_lock(
        &mut self,
        key: &Bytes,
        mut plan: lock::Plan,
        extension: Extension,
    ) -> Result<()> {
        let lock_mode = plan.wish;
        plan.ttl = self.client.ttl();
        let timeout = self.client.timeout();
        let seed = self.client.seed();
        let finished =
            self.client.drive_as(Lock::new(plan.clone(), timeout, seed), extension).await;
        self.client.run_in_background(finished.then, Extension::None);
        let locked = finished.result?;

        // The first lock starts the heartbeat.
        if self.heartbeat_guard.is_none() {
            let primary = plan.primary.clone();
            self.start_heartbeat(HeartBeat::new(primary, plan.start_ts, plan.began, plan.ttl));
        }

        let for_update_ts = locked.for_update_ts;
        if lock_mode == LockIntent::Values {
            self.record_seen(&locked.pairs);
        }
        self.core.on_locked(plan, locked);
        let value =
            (lock_mode == LockIntent::Values).then(|| self.core.locked_value(key).flatten());
        let key = key.clone();
        let is_shared = extension == Extension::Shared;
        self.update_record(|record| {
            record.locked.push(LockedKey { key, for_update_ts, value, is_shared })
        });
        Ok(())
    }

    /// Flushes all writes so far, which makes this optimistic 2PC transaction a pipelined one. The
    /// transaction must not write any other keys afterwards. Returns false if the flush failed.
    pub(super) async fn flush(&mut self) -> bool {
        let plan = self.core.commit_plan();
        self.flushes.push(Prewrite {
            size: plan.mutations.len() as u64,
            mutations: plan.mutations,
            primary: plan.primary.unwrap_or_default(),
            start_ts: plan.start_ts,
            for_update_ts: TimeStamp::ZERO,
            ttl_ms: self.client.ttl().as_millis() as u64,
            min_commit_ts: TimeStamp::ZERO,
            max_commit_ts: TimeStamp::ZERO,
            mode: CommitMode::TwoPhase,
            secondaries: Vec::new(),
            is_retry: false,
        });
        self.send_flush(self.flushes.len() - 1).await
    }

    /// Sends the flush with this index, which may have been sent before. Returns true on success.
    pub(super) async fn send_flush(&self, index: usize) -> bool {
        let command = Command::Prewrite(self.flushes[index].clone());
        let response = self.client.run_once(command, flush_extension(index)).await;
        response.is_ok_and(|response| response.errors.is_empty())
    }

    /// Sends a heartbeat that raises `min_commit_ts`, and then reads the last flush back.
    pub(super) async fn read_flushed(&self) -> Result<()> {
        let Some(flush) = self.flushes.last() else { return Ok(()) };
        let primary = flush.primary.clone();
        let start_ts = flush.start_ts;
        let ttl_ms = flush.ttl_ms;
        let now = self.client.timestamp().await?;
        let heartbeat = Command::HeartBeat { primary, start_ts, ttl_ms };
        let response = self.client.run_once(heartbeat, Extension::MinCommitTs(now)).await?;
        let min_commit_ts = if response.errors.is_empty() { now } else { TimeStamp::ZERO };

        let command = Command::BatchGet { keys: keys_of(flush), at: read::at(start_ts) };
        let response =
            self.client.run_once(command, Extension::ReadFlushed { min_commit_ts }).await?;

        // Keys are missing if another client has rolled the transaction back.
        let Reply::Pairs(pairs) = response.reply else { return Ok(()) };
        let reads = pairs.into_iter().map(|pair| {
            let flushed = flush.mutations.iter().find(|mutation| mutation.key == pair.key);
            (flushed.map(|mutation| mutation.value.clone()).unwrap_or_default(), pair.value)
        });
        self.update_record(|record| record.flushed_reads.extend(reads));
        Ok(())
    }

    /// Commits the transaction and returns its commit timestamp, or `None` if the transaction had
    /// nothing to write.
    pub(super) async fn commit(mut self) -> Result<Option<TimeStamp>> {
        let mut plan = self.core.commit_plan();
        plan.ttl = self.client.ttl();
        let timeout = self.client.timeout();
        let seed = self.client.seed();
        let (prewrite_as, clean_up_as) = match self.flushes.len() {
            0 => (Extension::None, Extension::None),
            flushes => (flush_extension(flushes), Extension::WholeRegions),
        };

        let commit = Commit::new(plan, timeout, seed).validating(self.core.read_set());
        if let Some(heartbeat) = commit.heart_beat() {
            self.start_heartbeat(heartbeat);
        }
        let finished = self.client.drive_as(commit, prewrite_as).await;
        self.heartbeat_guard = None;
        self.client.run_in_background(finished.then, clean_up_as);

        let outcome = match &finished.result {
            Ok(commit_ts) => TxnOutcome::Committed(commit_ts.unwrap_or_default()),
            Err(Error::Undetermined { .. }) => TxnOutcome::Unknown,
            Err(Error::WriteConflict { conflict_commit_ts: TimeStamp::ZERO, .. }) => {
                count("txn_validation_failures");
                TxnOutcome::Aborted
            }
            Err(Error::DeadlinePassed { .. }) => {
                count("txn_deadline_failures");
                TxnOutcome::Aborted
            }
            Err(Error::KeyExists { key }) => {
                self.update_record(|record| record.existing_key = Some(key.clone()));
                TxnOutcome::Aborted
            }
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
        self.client.run_in_background(self.core.rollback(), Extension::None);
        let flushed = self.flushes.last();
        let rollback = flushed
            .map(|flush| Command::Rollback { keys: keys_of(flush), start_ts: flush.start_ts });
        self.client.run_in_background(rollback, Extension::WholeRegions);
    }
}

/// Returns the extension for the flush with this index. Generations start at 1.
fn flush_extension(index: usize) -> Extension {
    Extension::Flush(NonZeroU64::MIN.saturating_add(index as u64))
}

fn plain(pairs: Vec<VersionedPair>) -> Vec<Pair> {
    pairs.into_iter().map(Pair::from).collect()
}

fn keys_of(flush: &Prewrite) -> Vec<Bytes> {
    flush.mutations.iter().map(|mutation| mutation.key.clone()).collect()
}
