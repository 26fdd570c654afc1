//! The serializable workload. Each transaction reads all lists and appends to one of them. The checker
//! forbids every dependency cycle, and trusts no timestamp.
//!
//! The workload runs in rounds that start with empty lists, so its history stays small.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use check::{Verdict, append::History};
use client::{Kind, TxnClient};
use tokio::{sync::watch, task::JoinSet};
use types::sync::Mutex;

use crate::{
    load::Profile,
    monitor::{Monitor, Violation},
};

const LISTS: u64 = 3;
const TASKS: usize = 3;
const TXNS_PER_TASK: usize = 25;

/// What a client knows about its commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The transaction has committed.
    Committed,
    /// The transaction has not committed, and never will.
    Aborted,
    /// The transaction may have committed.
    Undetermined,
}

/// The history of one round.
#[derive(Debug, Default)]
pub struct Lists {
    history: Mutex<History>,
    clock: AtomicU64,
}

impl Lists {
    /// Returns the keys of all lists.
    pub fn keys() -> impl Iterator<Item = String> {
        (0..LISTS).map(key)
    }

    /// Returns a unique time, which also identifies a transaction that begins now.
    pub fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Returns the pair that the transaction `begin` writes after it has read `values`.
    pub fn append(begin: u64, values: &[Bytes]) -> (String, Vec<u8>) {
        let list = begin % LISTS;
        (key(list), [&values[list as usize][..], &begin.to_be_bytes()].concat())
    }

    /// Records a transaction that has read `values` and has tried to commit.
    pub fn record(&self, begin: u64, values: &[Bytes], outcome: Outcome) {
        let mut history = self.history.lock();
        let txn = history.begin(begin);
        for (list, value) in (0..).zip(values) {
            let elements = value.as_chunks().0.iter().map(|bytes| u64::from_be_bytes(*bytes));
            history.read(txn, list, elements.collect());
        }

        history.append(txn, begin % LISTS, begin);
        match outcome {
            Outcome::Committed => history.committed(txn, self.tick()),
            Outcome::Aborted => history.aborted(txn),
            Outcome::Undetermined => {}
        }
    }

    /// Checks that the history is strictly serializable.
    pub fn check(&self) -> Verdict {
        self.history.lock().check_serializable()
    }

    /// Runs and records one transaction.
    ///
    /// # Errors
    /// Returns an error if the transaction fails before its commit.
    pub async fn run_txn(&self, txns: &TxnClient) -> client::Result<Outcome> {
        let begin = self.tick();
        let mut txn = txns.begin_serializable().await?;
        let mut values = Vec::new();
        for key in Lists::keys() {
            values.push(txn.get(key).await?.unwrap_or_default());
        }

        let (key, value) = Lists::append(begin, &values);
        txn.put(key, value).await?;
        let outcome = match txn.commit().await {
            Ok(_) => Outcome::Committed,
            Err(error) if error.kind() == Kind::Undetermined => Outcome::Undetermined,
            Err(_) => Outcome::Aborted,
        };
        self.record(begin, &values, outcome);
        Ok(outcome)
    }
}

fn key(list: u64) -> String {
    format!("chaos/lists/{list}")
}

/// Runs rounds until `stopped` is true, and reports their violations. Returns the number of commits.
pub(crate) async fn run(
    txns: TxnClient,
    monitor: Monitor,
    profile: Profile,
    mut rng: fastrand::Rng,
    mut stopped: watch::Receiver<bool>,
) -> u64 {
    let mut commits = 0;
    while !*stopped.borrow() {
        if empty_lists(&txns).await.is_err() {
            profile.pause(&mut rng, &mut stopped, true).await;
            continue;
        }

        let lists = Arc::new(Lists::default());
        let mut tasks = JoinSet::new();
        for _ in 0..TASKS {
            let lists = Arc::clone(&lists);
            tasks.spawn(run_task(lists, txns.clone(), profile, rng.fork(), stopped.clone()));
        }
        commits += tasks.join_all().await.into_iter().sum::<u64>();

        if let Err(violation) = lists.check() {
            monitor.report(Violation::Other(format!("serializable transactions: {violation}")));
        }
    }
    commits
}

/// Deletes all lists. An undetermined transaction of an earlier round cannot commit after this one,
/// because both write the same key.
async fn empty_lists(txns: &TxnClient) -> client::Result<()> {
    let mut txn = txns.begin().await?;
    for key in Lists::keys() {
        txn.delete(key).await?;
    }
    txn.commit().await.map(drop)
}

async fn run_task(
    lists: Arc<Lists>,
    txns: TxnClient,
    profile: Profile,
    mut rng: fastrand::Rng,
    mut stopped: watch::Receiver<bool>,
) -> u64 {
    let mut commits = 0;
    for _ in 0..TXNS_PER_TASK {
        if *stopped.borrow() {
            break;
        }
        let outcome = lists.run_txn(&txns).await;
        commits += u64::from(matches!(outcome, Ok(Outcome::Committed)));
        profile.pause(&mut rng, &mut stopped, outcome.is_err()).await;
    }
    commits
}
