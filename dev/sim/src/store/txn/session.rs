//! An application-level API for one transaction, which records its reads, writes and outcome for
//! the checker.

use std::{cell::RefCell, rc::Rc};

use check::{append, history};
use client::{
    Error, Pair, Result,
    txn::{Commit, CommitMode, HeartBeat, Lock, Locking, Lookup, Transaction, lock::Wish},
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
    pub(super) known: TimeStamp,
    /// The snapshot reads at the start timestamp.
    pub(super) reads: Vec<(Bytes, Option<Bytes>)>,
    /// The pessimistic locks that the transaction acquired.
    pub(super) locked: Vec<LockedKey>,
    pub(super) writes: Vec<(Bytes, Option<Bytes>)>,
    pub(super) end: End,
}

/// A pessimistic lock held by a transaction.
#[derive(Clone, Debug)]
pub(super) struct LockedKey {
    pub(super) key: Bytes,
    /// The lock's `for_update_ts`. No other transaction wrote the key after it.
    pub(super) as_of: TimeStamp,
    /// The value that was returned with the lock, if one was requested.
    pub(super) value: Option<Option<Bytes>>,
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum End {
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
pub(super) struct Book {
    pub(super) records: Vec<Record>,
    /// The highest commit timestamp that was acknowledged to any client.
    pub(super) latest: TimeStamp,
    /// The history of the list-append workload.
    pub(super) lists: append::History,
    /// The history of each register.
    pub(super) registers: Vec<history::History>,
    last_moment: u64,
}

impl Book {
    pub(super) fn new(registers: usize) -> Book {
        Book { registers: vec![history::History::default(); registers], ..Book::default() }
    }

    /// Returns a unique, increasing number, used as a logical time or as a unique value.
    pub(super) fn moment(&mut self) -> u64 {
        self.last_moment += 1;
        self.last_moment
    }
}

/// An open transaction.
pub(super) struct Session {
    client: Rc<Client>,
    core: Transaction,
    book: Rc<RefCell<Book>>,
    number: usize,
    /// Dropping this stops the transaction's lock heartbeats.
    lives: Option<Sender<()>>,
}

impl Session {
    pub(super) async fn begin(
        client: &Rc<Client>,
        book: &Rc<RefCell<Book>>,
        locking: Locking,
        mode: CommitMode,
    ) -> Session {
        let known = book.borrow().latest;
        let start_ts = client.some_timestamp().await;
        let core = Transaction::new(start_ts, locking, mode, client.now());
        let number = {
            let records = &mut book.borrow_mut().records;
            records.push(Record { start_ts, known, ..Record::default() });
            records.len() - 1
        };
        let (client, book) = (Rc::clone(client), Rc::clone(book));
        Session { client, core, book, number, lives: None }
    }

    pub(super) fn start_ts(&self) -> TimeStamp {
        self.core.start_ts()
    }

    pub(super) fn locking(&self) -> Locking {
        self.core.locking()
    }

    fn note(&self, note: impl FnOnce(&mut Record)) {
        note(&mut self.book.borrow_mut().records[self.number]);
    }

    /// Reads a key.
    pub(super) async fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        let command = match self.core.get(key) {
            Lookup::Known(value) => return Ok(value),
            Lookup::Ask(command) => command,
        };
        let value = self.client.read(command).await?.pop().map(|pair| pair.value);
        self.note(|record| record.reads.push((key.clone(), value.clone())));
        Ok(value)
    }

    /// Reads several keys in one batch.
    pub(super) async fn get_all(&mut self, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
        let (mut found, ask) = self.core.batch_get(keys);
        if let Some(command) = ask {
            let pairs = self.client.read(command).await?;
            let value = |key: &Bytes| {
                pairs.iter().find(|pair| pair.key == *key).map(|pair| pair.value.clone())
            };
            let known = |key: &Bytes| found.iter().any(|pair: &Pair| pair.key == *key);
            let reads = keys.iter().filter(|key| !known(key)).map(|key| (key.clone(), value(key)));
            self.note(|record| record.reads.extend(reads));
            found.extend(pairs);
        }
        let value =
            |key: &Bytes| found.iter().find(|pair| pair.key == *key).map(|pair| pair.value.clone());
        Ok(keys.iter().map(value).collect())
    }

    /// Reads a key and ensures that no other transaction changes it before the commit. A
    /// pessimistic transaction gets the latest value, and an optimistic one gets the value at its
    /// start timestamp.
    pub(super) async fn get_for_update(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        if self.core.locking() == Locking::Optimistic {
            let value = self.get(key).await?;
            self.core.touch([key.clone()]);
            return Ok(value);
        }
        if self.core.locked_value(key).is_none() {
            self.lock(key, Wish::Values).await?;
        }
        Ok(self.core.locked_value(key).flatten())
    }

    pub(super) async fn put(&mut self, key: &Bytes, value: Bytes) -> Result<()> {
        if self.core.locking() == Locking::Pessimistic {
            self.lock(key, Wish::Nothing).await?;
        }
        self.core.put(key.clone(), value.clone());
        self.note(|record| {
            record.writes.retain(|(written, _)| written != key);
            record.writes.push((key.clone(), Some(value)));
        });
        Ok(())
    }

    async fn lock(&mut self, key: &Bytes, wish: Wish) -> Result<()> {
        let Some(mut plan) = self.core.lock_plan([key.clone()], wish) else { return Ok(()) };
        plan.ttl = self.client.ttl();
        let (timeout, seed) = (self.client.timeout(), self.client.seed());
        let finished = self.client.drive(Lock::new(plan.clone(), timeout, seed)).await;
        self.client.leave(finished.then);
        let locked = finished.result?;
        if self.lives.is_none() {
            let (lives, ended) = port::answer();
            self.lives = Some(lives);
            let (primary, start_ts) = (plan.primary.clone(), plan.start_ts);
            let beat = HeartBeat::new(primary, start_ts, plan.began, plan.ttl);
            let client = Rc::clone(&self.client);
            self.client.spawn(async move {
                let _ = port::either(ended, client.drive(beat)).await;
            });
        }
        let as_of = locked.for_update_ts;
        self.core.on_locked(plan, locked);
        let value = (wish == Wish::Values).then(|| self.core.locked_value(key).flatten());
        let key = key.clone();
        self.note(|record| record.locked.push(LockedKey { key, as_of, value }));
        Ok(())
    }

    /// Commits the transaction and returns its commit timestamp, or `None` if it had nothing to
    /// write.
    pub(super) async fn commit(mut self) -> Result<Option<TimeStamp>> {
        let mut plan = self.core.commit_plan();
        plan.ttl = self.client.ttl();
        let (timeout, seed) = (self.client.timeout(), self.client.seed());
        let finished = self.client.drive(Commit::new(plan, timeout, seed)).await;
        self.lives = None;
        self.client.leave(finished.then);
        let end = match &finished.result {
            Ok(commit_ts) => End::Committed(commit_ts.unwrap_or_default()),
            Err(Error::Undetermined { .. }) => End::Unknown,
            Err(_) => End::Aborted,
        };
        self.note(|record| record.end = end);
        if let Ok(Some(commit_ts)) = finished.result {
            let mut book = self.book.borrow_mut();
            book.latest = book.latest.max(commit_ts);
        }
        finished.result
    }

    /// Rolls the transaction back.
    pub(super) fn rollback(mut self) {
        self.lives = None;
        self.note(|record| record.end = End::Aborted);
        self.client.leave(self.core.rollback());
    }
}
