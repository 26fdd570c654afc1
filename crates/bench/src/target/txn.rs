//! A tinykv or TiKV cluster as a transactional target. The tinykv client implements the transaction
//! protocol.
//!
//! Each operation is a transaction or a read from a new snapshot. A transaction that hits a
//! conflict is retried with exponential backoff until it commits. Its latency includes all
//! attempts, and [`Target::conflicts`] counts the retries. Any other error fails the operation,
//! because the client has already done its own retries.

use std::{cell::Cell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use client::{
    Kind, Pair, Snapshot, Transaction, TxnClient,
    backoff::{Backoff, BackoffReason},
    txn::Locking,
};
use futures_util::future::LocalBoxFuture;
use types::{KeyRange, TimeStamp, key};

use super::{Servers, Target, cluster::ClusterHandle};
use crate::{
    args::LoadArgs,
    bank::{self, Audit, Bank, Table, Transfer},
    error::{Error, OpError},
    keys::Dataset,
    load::{self, Loadable},
    record::Recording,
    workload::{Op, Txn, Workload},
};

/// The number of rows per scan when auditing the bank.
const AUDIT_PAGE_ROWS: usize = 10_000;

/// A cluster that executes each operation as a transaction.
pub(crate) struct TxnTarget {
    txns: TxnClient,
    locking: Locking,
    is_serializable: bool,
    dataset: Rc<Dataset>,
    servers: Servers,
    /// Whether the workload uses `bank` instead of `dataset`.
    is_bank: bool,
    bank: Bank,
    /// The timestamp at which the target was opened, used as a unique run ID.
    run: TimeStamp,
    /// The number of transaction retries due to conflicts.
    conflicts: Cell<u64>,
    /// The number of transfer attempts so far, used to give each attempt a unique history key.
    transfers: Cell<u64>,
}

impl TxnTarget {
    /// Opens a transactional target for `workload` on `cluster`.
    pub(crate) async fn open(
        cluster: &ClusterHandle,
        workload: Workload,
        load: &LoadArgs,
    ) -> Result<TxnTarget, Error> {
        let dataset = match workload.table_part() {
            Some(part) => Dataset::of_table(part, load.keys, load.value_size),
            None => Dataset::new(load.keys, load.value_size),
        };
        if let Some(regions) = load.txns.across_regions {
            cluster.split(&dataset, regions).await?;
        }

        let txns = cluster.client().txn().with_commit_mode(load.txns.mode());
        Ok(TxnTarget {
            run: txns.timestamp().await?,
            txns,
            locking: load.txns.locking(),
            is_serializable: load.txns.serializable,
            dataset: Rc::new(dataset),
            servers: cluster.stores_and_schedulers(load).await?,
            is_bank: workload == Workload::Tpcb,
            bank: Bank {
                accounts: load.keys,
                branches: load.txns.branches,
                row_bytes: load.value_size,
            },
            conflicts: Cell::new(0),
            transfers: Cell::new(0),
        })
    }

    /// Waits for background commits to finish, then returns a snapshot of all committed data.
    pub(crate) async fn snapshot(&self) -> client::Result<Snapshot> {
        self.txns.idle().await;
        Ok(self.txns.snapshot(self.txns.timestamp().await?))
    }

    /// Writes the workload's initial keys unless they are already loaded.
    pub(crate) async fn load(&self, seed: u64) -> Result<(), Error> {
        if self.is_bank {
            self.load_bank().await?;
        } else {
            load::ensure_loaded(self, &self.dataset, seed).await?;
        }
        self.txns.idle().await;
        Ok(())
    }

    async fn load_bank(&self) -> Result<(), Error> {
        let bank = self.bank;
        if self.snapshot().await?.get(bank.loaded_marker_key()).await?.is_some() {
            return Ok(());
        }
        load::write(self, bank.rows(), bank.row_count(), bank.row_bytes).await?;

        let mut txn = self.txns.begin().await?;
        txn.put(bank.loaded_marker_key(), "yes").await?;
        txn.commit().await?;
        Ok(())
    }

    async fn audit_bank(&self, recording: &Recording) -> Result<Audit, Error> {
        let snapshot = self.snapshot().await?;
        let transfers = self.history();

        let mut sums = BTreeMap::new();
        let mut found = 0;
        for table in Table::ALL {
            let prefix = self.bank.prefix(table).into_bytes();
            let mut range = KeyRange::prefix(prefix);
            let mut sum = 0;
            loop {
                let rows = snapshot.scan(range.clone(), AUDIT_PAGE_ROWS).await?;
                for Pair { key, value } in &rows {
                    sum += bank::balance_of(key, value)
                        .map_err(|error| Error::Load(format!("{}: {error}", key::display(key))))?;
                    found += u64::from(key.starts_with(transfers.as_bytes()));
                }

                // After a full page, continue from the key that follows the last row.
                match rows.last() {
                    Some(last) if rows.len() == AUDIT_PAGE_ROWS => {
                        range.start = key::successor(&last.key);
                    }
                    _ => break,
                }
            }
            sums.insert(table.name(), sum);
        }

        let acknowledged = recording.puts;
        let unknown = recording.errors.total();
        Ok(Audit { sums, found, acknowledged, unknown })
    }

    /// Repeats `attempt` until it ends without a conflict.
    async fn retry(&self, attempt: impl AsyncFn() -> Result<(), Failure>) -> Result<(), OpError> {
        let mut backoff = None;
        loop {
            match attempt().await {
                Ok(()) => return Ok(()),
                Err(Failure::Op(error)) => return Err(error),
                Err(Failure::Client(error)) if error.kind() == Kind::Conflict => {
                    let seed = increment(&self.conflicts);
                    let backoff = backoff.get_or_insert_with(|| Backoff::new(seed));
                    let wait = backoff.next(BackoffReason::Conflict);
                    if !wait.is_zero() {
                        tokio::time::sleep(wait).await;
                    }
                }
                Err(Failure::Client(error)) => return Err(error.into()),
            }
        }
    }

    /// Returns the key prefix of this run's rows in the history table.
    fn history(&self) -> String {
        format!("{}{:020}:", self.bank.prefix(Table::History), self.run.0)
    }

    async fn begin(&self) -> client::Result<Transaction> {
        match self.locking {
            Locking::Optimistic if self.is_serializable => self.txns.begin_serializable().await,
            Locking::Optimistic => self.txns.begin_optimistic().await,
            Locking::Pessimistic => self.txns.begin_pessimistic().await,
        }
    }

    /// Attempts an operation once.
    async fn run_once(&self, op: &Op) -> Result<(), Failure> {
        match op {
            Op::Get { key } => {
                let value = self.txns.begin_optimistic().await?.get(key.clone()).await?;
                Ok(self.dataset.verify_get(key, value.as_deref())?)
            }
            Op::Scan { start, limit } => {
                let range = self.dataset.range_from(start.clone());
                let txn = self.txns.begin_optimistic().await?;
                Ok(self.dataset.verify_scan(&txn.scan(range, *limit as usize).await?)?)
            }
            Op::Put { key, value } => {
                let mut txn = self.begin().await?;
                txn.put(key.clone(), value.clone()).await?;
                txn.commit().await?;
                Ok(())
            }
            Op::Modify { key, value } => {
                let mut txn = self.begin().await?;
                let before = txn.get_for_update(key.clone()).await?;
                self.dataset.verify_get(key, before.as_deref())?;
                txn.put(key.clone(), value.clone()).await?;
                txn.commit().await?;
                Ok(())
            }
            Op::Txn(txn) => self.read_and_write(txn).await,
            Op::Transfer(transfer) => self.transfer(*transfer).await,
        }
    }

    async fn read_and_write(&self, Txn { reads, writes }: &Txn) -> Result<(), Failure> {
        // A read-only transaction needs no locks.
        let mut txn = if writes.is_empty() {
            self.txns.begin_optimistic().await?
        } else {
            self.begin().await?
        };

        match &reads[..] {
            [] => {}
            [key] => self.dataset.verify_get(key, txn.get(key.clone()).await?.as_deref())?,
            keys => {
                let found = txn.batch_get(keys.iter().cloned()).await?;
                let mut found = found.into_iter().peekable();
                for key in keys {
                    let pair = found.next_if(|pair| pair.key == key);
                    self.dataset.verify_get(key, pair.map(|pair| pair.value).as_deref())?;
                }
            }
        }

        if self.locking == Locking::Pessimistic && writes.len() > 1 {
            // Lock all keys in one batch. Otherwise each put would lock its key separately.
            txn.lock_keys(writes.iter().map(|(key, _)| key.clone())).await?;
        }
        for (key, value) in writes {
            txn.put(key.clone(), value.clone()).await?;
        }
        txn.commit().await?;
        Ok(())
    }

    async fn transfer(&self, transfer: Transfer) -> Result<(), Failure> {
        let Transfer { account, teller, branch, amount } = transfer;
        let rows = [
            self.bank.key(Table::Accounts, account),
            self.bank.key(Table::Branches, branch),
            self.bank.key(Table::Tellers, teller),
        ];
        let number = increment(&self.transfers);
        let history = Bytes::from(format!("{}{number:012}", self.history()));

        // In pessimistic mode, lock the history key in the same batch as the rows.
        let mut txn = self.begin().await?;
        let locked = (self.locking == Locking::Pessimistic).then_some(&history);
        let found = txn.batch_get_for_update(rows.iter().chain(locked).cloned()).await?;
        if found.len() < rows.len() {
            return Err(OpError::Missing.into());
        }

        for Pair { key, value } in found {
            let sum = bank::balance_of(&key, &value)? + amount;
            txn.put(key.clone(), bank::row(&key, sum, value.len())).await?;
        }
        txn.put(history.clone(), bank::row(&history, amount, 0)).await?;
        txn.commit().await?;
        Ok(())
    }
}

impl Target for TxnTarget {
    fn dataset(&self) -> &Rc<Dataset> {
        &self.dataset
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn call(&self, op: Op) -> LocalBoxFuture<'_, Result<(), OpError>> {
        Box::pin(async move { self.retry(async || self.run_once(&op).await).await })
    }

    fn conflicts(&self) -> Option<u64> {
        Some(self.conflicts.get())
    }

    fn finish_run<'a>(
        &'a self,
        last: &'a Recording,
    ) -> LocalBoxFuture<'a, Result<Option<Audit>, Error>> {
        Box::pin(async move {
            if self.is_bank {
                self.audit_bank(last).await.map(Some)
            } else {
                self.txns.idle().await;
                Ok(None)
            }
        })
    }
}

impl Loadable for TxnTarget {
    async fn get(&self, key: Bytes) -> Result<Option<Bytes>, OpError> {
        Ok(self.txns.begin_optimistic().await?.get(key).await?)
    }

    async fn put_many(&self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), OpError> {
        self.retry(async || {
            // No other transaction writes these keys, so pessimistic locks are unnecessary.
            let mut txn = self.txns.begin_optimistic().await?;
            for (key, value) in &pairs {
                txn.put(key.clone(), value.clone()).await?;
            }
            txn.commit().await?;
            Ok(())
        })
        .await
    }
}

/// The reason why an attempt failed.
enum Failure {
    Client(client::Error),
    Op(OpError),
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Failure {
        Failure::Client(error)
    }
}

impl From<OpError> for Failure {
    fn from(error: OpError) -> Failure {
        Failure::Op(error)
    }
}

/// Increments `counter`, and returns its previous value.
fn increment(counter: &Cell<u64>) -> u64 {
    counter.replace(counter.get() + 1)
}
