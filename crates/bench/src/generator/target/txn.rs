//! A tinykv or TiKV cluster as a transactional target. The tinykv client implements the transaction
//! protocol.
//!
//! Each operation is a transaction or a read from a new snapshot. A transaction that hits a
//! conflict is retried with exponential backoff until it commits. Its latency includes all
//! attempts, and [`Target::conflicts`] counts the retries. Any other error fails the operation,
//! because the client has already done its own retries.
//!
//! The dataset holds request keys, which include the keyspace prefix. The client expects user keys,
//! which omit the prefix, so this module converts between the two.

use std::{cell::Cell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use client::{
    KeyLayout, Kind, Pair, Snapshot, Transaction, TxnClient,
    backoff::{Backoff, BackoffReason},
    txn::Locking,
};
use tokio::task::JoinHandle;
use types::{KeyRange, TimeStamp, key};

use super::{Connection, LocalFuture, Servers, Target, cluster::ClusterHandle};
use crate::{
    error::{Error, OpError},
    generator::{
        args::LoadArgs,
        bank::{self, Audit, Bank, Table, Transfer},
        keys::Dataset,
        load, loops,
        record::Recording,
        window::{Plan, WindowState},
        workload::{Op, Txn, Workload},
    },
};

/// The number of rows per scan when auditing the bank.
const AUDIT_PAGE_ROWS: usize = 10_000;

/// A cluster used as a target for transactions.
pub(crate) struct TxnTarget {
    dataset: Rc<Dataset>,
    servers: Servers,
    connections: Vec<TxnConnection>,
    batch: Option<usize>,
    is_bank: bool,
}

impl TxnTarget {
    /// Opens a transactional target for `workload` on `cluster`.
    pub(crate) async fn open(
        cluster: &ClusterHandle,
        workload: Workload,
        load: &LoadArgs,
    ) -> Result<TxnTarget, Error> {
        let dataset = Rc::new(cluster.dataset(workload, load));
        if let Some(regions) = load.txns.across_regions {
            cluster.split(&dataset, regions).await?;
        }
        let servers = cluster.servers(load).await?;

        let client = cluster.client();
        let txns = client.txn().with_commit_mode(load.txns.mode());
        let run = txns.timestamp().await?;
        let connection = TxnConnection {
            txns,
            locking: load.txns.locking(),
            is_serializable: load.txns.serializable,
            layout: client.txn_layout(),
            dataset: dataset.clone(),
            counts: Rc::default(),
            bank: Bank {
                accounts: load.keys,
                branches: load.txns.branches,
                row_bytes: load.value_size,
            },
            run,
        };

        // One connection is enough, because the client has its own connection pool.
        let connections = vec![connection];
        let is_bank = workload == Workload::Tpcb;
        Ok(TxnTarget { dataset, servers, connections, batch: load.batch, is_bank })
    }

    /// Sets the locking mode for transactions.
    pub(crate) fn with_locking(mut self, locking: Locking) -> TxnTarget {
        for connection in &mut self.connections {
            connection.locking = locking;
        }
        self
    }

    /// Waits for background commits to finish, then returns a snapshot of all committed data.
    pub(crate) async fn snapshot(&self) -> Result<Snapshot, Error> {
        let txns = &self.connection().txns;
        txns.idle().await;
        Ok(txns.snapshot(txns.timestamp().await?))
    }

    fn connection(&self) -> &TxnConnection {
        &self.connections[0]
    }

    /// Resets the counter used by [`Op::Increment`] to zero.
    pub(crate) async fn reset_counter(&self) -> Result<(), Error> {
        let connection = self.connection();
        let mut txn = connection.txns.begin().await?;
        let key = connection.counter();
        txn.put(key.clone(), bank::row(&key, 0, 0)).await?;
        txn.commit().await?;
        Ok(())
    }

    /// Checks that the counter used by [`Op::Increment`] matches the number of increments
    /// acknowledged since the counter was reset.
    pub(crate) async fn audit_counter(&self, recording: &Recording) -> Result<Audit, Error> {
        let snapshot = self.snapshot().await?;
        let key = self.connection().counter();
        let row = snapshot.get(key.clone()).await?.unwrap_or_default();
        let found = bank::balance_of(&key, &row).map_err(|error| Error::Load(error.to_string()))?;
        Ok(Audit {
            sums: BTreeMap::from([("number", found)]),
            found: u64::try_from(found).unwrap_or(0),
            acknowledged: recording.puts,
            unknown: recording.errors.total(),
        })
    }

    async fn load_bank(&self) -> Result<(), Error> {
        let connection = self.connection();
        let marker_key = connection.bank.loaded_marker_key();
        let snapshot = self.snapshot().await?;
        if snapshot.get(marker_key.clone()).await?.is_some() {
            return Ok(());
        }
        let bank = connection.bank;
        let layout = connection.layout;
        let rows = bank.rows().map(|(key, row)| (layout.request_key(key), row));
        load::write(&self.connections, rows, bank.row_count(), bank.row_bytes).await?;
        let mut txn = connection.txns.begin().await?;
        txn.put(marker_key, "yes").await?;
        txn.commit().await?;
        Ok(())
    }

    async fn audit_bank(&self, recording: &Recording) -> Result<Audit, Error> {
        let connection = self.connection();
        let snapshot = self.snapshot().await?;
        let transfers = connection.history();

        let mut sums = BTreeMap::new();
        let mut found = 0;
        for table in Table::ALL {
            let prefix = connection.bank.prefix(table).into_bytes();
            let mut range = KeyRange::new(prefix.clone(), key::prefix_end(&prefix));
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
}

impl Target for TxnTarget {
    fn name(&self) -> &'static str {
        "tinykv"
    }

    fn dataset(&self) -> Rc<Dataset> {
        self.dataset.clone()
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn batch(&self) -> Option<usize> {
        self.batch
    }

    fn load(&self, seed: u64) -> LocalFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if self.is_bank {
                self.load_bank().await?;
            } else {
                load::ensure_loaded(&self.connections, &self.dataset, seed).await?;
            }
            self.connection().txns.idle().await;
            Ok(())
        })
    }

    fn spawn(&self, plan: &Plan, shared: &Rc<WindowState>) -> Vec<JoinHandle<()>> {
        loops::spawn_unary(&self.connections, plan, shared)
    }

    fn conflicts(&self) -> Option<u64> {
        Some(self.connection().counts.conflicts.get())
    }

    fn finish_run<'a>(
        &'a self,
        last: &'a Recording,
    ) -> LocalFuture<'a, Result<Option<Audit>, Error>> {
        Box::pin(async move {
            if self.is_bank {
                self.audit_bank(last).await.map(Some)
            } else {
                self.connection().txns.idle().await;
                Ok(None)
            }
        })
    }
}

/// Counters shared by all clones of a connection.
#[derive(Debug, Default)]
struct Counts {
    /// The number of transaction retries due to conflicts.
    conflicts: Cell<u64>,
    /// The number of transfer attempts so far, used to give each attempt a unique history key.
    transfers: Cell<u64>,
}

impl Counts {
    /// Increments `cell` and returns its previous value.
    fn next(cell: &Cell<u64>) -> u64 {
        cell.replace(cell.get() + 1)
    }
}

/// A transactional connection. Each clone runs one transaction at a time.
#[derive(Clone)]
pub(crate) struct TxnConnection {
    txns: TxnClient,
    locking: Locking,
    is_serializable: bool,
    layout: KeyLayout,
    dataset: Rc<Dataset>,
    counts: Rc<Counts>,
    bank: Bank,
    /// The timestamp at which the target was opened, used as a unique run ID.
    run: TimeStamp,
}

impl TxnConnection {
    /// Converts a dataset key to the user key that the client expects.
    fn user_key(&self, key: &Bytes) -> Bytes {
        self.layout.user_key(key).unwrap_or_default()
    }

    /// Returns the key of the counter used by [`Op::Increment`].
    fn counter(&self) -> Bytes {
        format!("tinykv-bench-counter:{}", self.run).into()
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
                let value = self.txns.begin_optimistic().await?.get(self.user_key(key)).await?;
                Ok(self.verify(key, value.as_ref())?)
            }
            Op::Scan { start, limit } => {
                let range = KeyRange {
                    start: self.user_key(start),
                    end: self.user_key(self.dataset.end()),
                };
                let pairs =
                    self.txns.begin_optimistic().await?.scan(range, *limit as usize).await?;
                if pairs.is_empty() {
                    return Err(OpError::Missing.into());
                }
                for Pair { key, value } in pairs {
                    self.dataset.verify(&self.layout.request_key(key), &value)?;
                }
                Ok(())
            }
            Op::Put { key, value } => {
                let mut txn = self.begin().await?;
                txn.put(self.user_key(key), value.clone()).await?;
                txn.commit().await?;
                Ok(())
            }
            Op::Modify { key, value } => {
                let mut txn = self.begin().await?;
                let user_key = self.user_key(key);
                let before = txn.get_for_update(user_key.clone()).await?;
                self.verify(key, before.as_ref())?;
                txn.put(user_key, value.clone()).await?;
                txn.commit().await?;
                Ok(())
            }
            Op::Txn(txn) => self.read_and_write(txn).await,
            Op::Transfer(transfer) => self.transfer(*transfer).await,
            Op::Increment => self.add(&[self.counter()], 1, None).await,
        }
    }

    fn verify(&self, key: &Bytes, value: Option<&Bytes>) -> Result<(), OpError> {
        match value {
            Some(value) => self.dataset.verify(key, value),
            None => self.dataset.verify_absent(key),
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
            [key] => self.verify(key, txn.get(self.user_key(key)).await?.as_ref())?,
            keys => {
                let found = txn.batch_get(keys.iter().map(|key| self.user_key(key))).await?;
                let mut found = found.into_iter().peekable();
                for key in keys {
                    let user_key = self.user_key(key);
                    let pair = found.next_if(|pair| pair.key == user_key);
                    self.verify(key, pair.map(|pair| pair.value).as_ref())?;
                }
            }
        }

        if self.locking == Locking::Pessimistic && writes.len() > 1 {
            // Lock all keys in one batch. Otherwise each put would lock its key separately.
            txn.lock_keys(writes.iter().map(|(key, _)| self.user_key(key))).await?;
        }
        for (key, value) in writes {
            txn.put(self.user_key(key), value.clone()).await?;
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
        let number = Counts::next(&self.counts.transfers);
        let history = format!("{}{number:012}", self.history());
        self.add(&rows, amount, Some(history.into())).await
    }

    /// Adds `amount` to each of `rows` in one transaction. If `history` is given, also records the
    /// amount under that key.
    async fn add(
        &self,
        rows: &[Bytes],
        amount: i64,
        history: Option<Bytes>,
    ) -> Result<(), Failure> {
        let mut txn = self.begin().await?;
        // In pessimistic mode, lock the history key in the same batch as the rows.
        let locked = history.iter().filter(|_| self.locking == Locking::Pessimistic);
        let found = txn.batch_get_for_update(rows.iter().chain(locked).cloned()).await?;
        if found.len() < rows.len() {
            return Err(OpError::Missing.into());
        }
        for Pair { key, value } in found {
            let sum = bank::balance_of(&key, &value)? + amount;
            txn.put(key.clone(), bank::row(&key, sum, value.len())).await?;
        }
        if let Some(key) = history {
            txn.put(key.clone(), bank::row(&key, amount, 0)).await?;
        }
        txn.commit().await?;
        Ok(())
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

impl Connection for TxnConnection {
    async fn call(&mut self, op: Op) -> Result<(), OpError> {
        let mut backoff = None;
        loop {
            match self.run_once(&op).await {
                Ok(()) => return Ok(()),
                Err(Failure::Op(error)) => return Err(error),
                Err(Failure::Client(error)) if error.kind() == Kind::Conflict => {
                    let seed = Counts::next(&self.counts.conflicts);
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

    async fn put_many(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), OpError> {
        // No other transaction writes these keys, so pessimistic locks are unnecessary.
        let mut connection = TxnConnection { locking: Locking::Optimistic, ..self.clone() };
        connection.call(Op::Txn(Box::new(Txn { reads: Vec::new(), writes: pairs }))).await
    }
}
