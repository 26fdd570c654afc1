//! Transactions, and the reads that they share with snapshots and the raw API.

use std::sync::Arc;

use client::{Direction, Pair, Snapshot};
use pyo3::prelude::*;
use tokio::sync::{RwLock, RwLockMappedWriteGuard, RwLockReadGuard, RwLockWriteGuard};
use types::{KeyRange, sync::Mutex};

use crate::{
    call::Call,
    connection::Cluster,
    convert::{Data, Failure, Keys, Range, rejected, to_tuples},
    process::Local,
    scan::Scan,
};

/// A transaction until it ends. Reads run concurrently, and other calls one at a time.
#[derive(Clone)]
pub(crate) struct Shared(Arc<RwLock<Option<client::Transaction>>>);

impl Shared {
    async fn read(&self) -> PyResult<RwLockReadGuard<'_, client::Transaction>> {
        RwLockReadGuard::try_map(self.0.read().await, Option::as_ref).map_err(|_| ended())
    }

    async fn write(&self) -> PyResult<RwLockMappedWriteGuard<'_, client::Transaction>> {
        RwLockWriteGuard::try_map(self.0.write().await, Option::as_mut).map_err(|_| ended())
    }
}

fn ended() -> PyErr {
    rejected(
        "the transaction or snapshot has ended",
        "use it and its scans inside its `with` block",
    )
}

#[pyclass(frozen)]
pub(crate) struct Transaction {
    shared: Local<Shared>,
    #[pyo3(get)]
    start_ts: u64,
}

impl Transaction {
    pub(crate) fn new(txn: client::Transaction) -> Transaction {
        let start_ts = txn.start_ts().0;
        Transaction { shared: Local::new(Shared(Arc::new(RwLock::new(Some(txn))))), start_ts }
    }
}

#[pymethods]
impl Transaction {
    fn reader(&self) -> PyResult<Reader> {
        Ok(Reader::new(Source::Txn(self.shared.get()?.clone())))
    }

    fn put(&self, key: Data, value: Data) -> PyResult<Call> {
        let txn = self.shared.get()?.clone();
        Ok(Call::new(async move { Ok(txn.write().await?.put(key.0, value.0).await?) }))
    }

    fn insert(&self, key: Data, value: Data) -> PyResult<Call> {
        let txn = self.shared.get()?.clone();
        Ok(Call::new(async move { Ok(txn.write().await?.insert(key.0, value.0).await?) }))
    }

    fn delete(&self, key: Data) -> PyResult<Call> {
        let txn = self.shared.get()?.clone();
        Ok(Call::new(async move { Ok(txn.write().await?.delete(key.0).await?) }))
    }

    fn lock(&self, keys: Keys) -> PyResult<Call> {
        let txn = self.shared.get()?.clone();
        Ok(Call::new(async move { Ok(txn.write().await?.lock_keys(keys.0).await?) }))
    }

    fn get_for_update(&self, key: Data) -> PyResult<Call> {
        let txn = self.shared.get()?.clone();
        Ok(Call::new(async move { Ok(txn.write().await?.get_for_update(key.0).await?.map(Data)) }))
    }

    fn commit(&self) -> PyResult<Call> {
        let txn = self.shared.get()?.clone();
        Ok(Call::new(async move {
            let txn = txn.0.write().await.take().ok_or_else(ended)?;
            Ok(txn.commit().await?.map(|ts| ts.0))
        }))
    }

    fn rollback(&self) -> PyResult<Call> {
        let txn = self.shared.get()?.clone();
        Ok(Call::new(async move {
            *txn.0.write().await = None;
            Ok(())
        }))
    }
}

/// The data that a [`Reader`] sees.
#[derive(Clone)]
pub(crate) enum Source {
    Raw(Arc<Cluster>),
    Snapshot(Snapshot),
    Txn(Shared),
}

impl Source {
    pub(crate) async fn scan(
        &self,
        range: KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Result<Vec<Pair>, Failure> {
        Ok(match self {
            Source::Raw(it) => {
                it.client().await?.raw().scan_with(range, limit, direction, keys_only).await?
            }
            Source::Snapshot(it) => it.scan_with(range, limit, direction, keys_only).await?,
            Source::Txn(it) => {
                it.read().await?.scan_with(range, limit, direction, keys_only).await?
            }
        })
    }
}

#[pyclass(frozen)]
pub(crate) struct Reader(Local<Mutex<Option<Source>>>);

impl Reader {
    pub(crate) fn new(source: Source) -> Reader {
        Reader(Local::new(Mutex::new(Some(source))))
    }

    fn source(&self) -> PyResult<Source> {
        self.0.get()?.lock().clone().ok_or_else(ended)
    }
}

#[pymethods]
impl Reader {
    fn get(&self, key: Data) -> PyResult<Call> {
        let source = self.source()?;
        Ok(Call::new(async move {
            let value = match source {
                Source::Raw(it) => it.client().await?.raw().get(key.0).await?,
                Source::Snapshot(it) => it.get(key.0).await?,
                Source::Txn(it) => it.read().await?.get(key.0).await?,
            };
            Ok(value.map(Data))
        }))
    }

    fn batch_get(&self, keys: Keys) -> PyResult<Call> {
        let source = self.source()?;
        Ok(Call::new(async move {
            Ok(to_tuples(match source {
                Source::Raw(it) => it.client().await?.raw().batch_get(keys.0).await?,
                Source::Snapshot(it) => it.batch_get(keys.0).await?,
                Source::Txn(it) => it.read().await?.batch_get(keys.0).await?,
            }))
        }))
    }

    fn scan(
        &self,
        range: Range,
        limit: Option<usize>,
        reverse: bool,
        keys_only: bool,
    ) -> PyResult<Scan> {
        let direction = if reverse { Direction::Reverse } else { Direction::Forward };
        Ok(Scan::new(self.source()?, range.0, limit.unwrap_or(usize::MAX), direction, keys_only))
    }

    fn close(&self) {
        if let Ok(source) = self.0.get() {
            source.lock().take();
        }
    }
}
