//! The reads that clients, transactions, snapshots and the raw API share.

use std::sync::Arc;

use client::{Direction, ScanOptions, Scanner, Snapshot, TimeToLive};
use pyo3::{
    exceptions::{PyKeyError, PyTypeError},
    prelude::*,
};
use tokio::time::Instant;
use types::{KeyMode, KeyRange};

use crate::{
    call::Call,
    cluster::{Cluster, Owned},
    connection::Connection,
    convert::{Data, Failure, Hinted, Keys, Range, Versioned, to_tuples},
    process::Local,
    scan::Scan,
};

/// The data that one read sees.
#[derive(Clone)]
pub(crate) enum Source {
    Raw(Arc<Cluster>),
    /// The transactional keys at a new timestamp.
    Latest(Arc<Cluster>),
    Snapshot(Owned<Snapshot>),
    Txn(Owned<client::Transaction>),
}

impl Source {
    pub(crate) fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(match self {
            Source::Raw(cluster) | Source::Latest(cluster) => cluster,
            Source::Snapshot(it) => &it.cluster,
            Source::Txn(it) => &it.cluster,
        })
    }

    /// Adds a warning to `value` if the range that was `empty` has keys of the other kind.
    pub(crate) async fn hint<T>(&self, value: T, empty: Option<KeyRange>) -> Hinted<T> {
        let mode = if matches!(self, Source::Raw(_)) { KeyMode::Raw } else { KeyMode::Txn };
        self.cluster().hint(value, mode, empty).await
    }

    pub(crate) async fn scanner(self, options: ScanOptions) -> Result<Owned<Scanner>, Failure> {
        let scanner = match &self {
            Source::Raw(it) => it.raw().await?.scanner(options),
            Source::Latest(it) => {
                let txns = it.txns().await?;
                txns.snapshot(txns.timestamp().await?).scanner(options)
            }
            Source::Snapshot(it) => it.read().await?.scanner(options),
            Source::Txn(it) => it.read().await?.scanner(options),
        };
        Ok(self.cluster().own_reader(scanner)?)
    }
}

/// Takes a snapshot for one read, which gets the rest of the client's timeout.
async fn latest(cluster: &Cluster) -> Result<Snapshot, Failure> {
    let deadline = Instant::now() + cluster.timeout();
    let txns = cluster.txns().await?.with_timeout(deadline - Instant::now());
    let ts = txns.timestamp().await?;
    Ok(txns.with_timeout(deadline - Instant::now()).snapshot(ts))
}

#[pyclass(frozen)]
pub(crate) struct Reader(Origin);

enum Origin {
    /// Unlike a source, a client survives a fork.
    Client(Connection, KeyMode),
    Source(Local<Source>),
}

impl Reader {
    pub(crate) fn of(source: Source) -> Reader {
        Reader(Origin::Source(Local::new(source)))
    }

    pub(crate) fn of_client(connection: Connection, mode: KeyMode) -> Reader {
        Reader(Origin::Client(connection, mode))
    }

    fn source(&self) -> PyResult<Source> {
        match &self.0 {
            Origin::Client(client, KeyMode::Raw) => client.cluster().map(Source::Raw),
            Origin::Client(client, KeyMode::Txn) => client.cluster().map(Source::Latest),
            Origin::Source(source) => source.get().cloned(),
        }
    }
}

#[pymethods]
impl Reader {
    fn get(&self, key: Data) -> PyResult<Call> {
        let source = self.source()?;
        let key = key.0;
        Ok(source.cluster().call(async move {
            let value = match &source {
                Source::Raw(it) => it.raw().await?.get(&key).await?,
                Source::Latest(it) => latest(it).await?.get(&key).await?,
                Source::Snapshot(it) => it.read().await?.get(&key).await?,
                Source::Txn(it) => it.read().await?.get(&key).await?,
            };
            let empty = value.is_none().then(|| KeyRange::point(&key));
            Ok(source.hint(value.map(Data), empty).await)
        }))
    }

    fn get_versioned(&self, key: Data) -> PyResult<Call> {
        let source = self.source()?;
        let key = key.0;
        Ok(source.cluster().call(async move {
            let pair = match &source {
                Source::Raw(_) => {
                    return Err(PyTypeError::new_err("raw keys have no versions").into());
                }
                Source::Latest(it) => latest(it).await?.get_versioned(&key).await?,
                Source::Snapshot(it) => it.read().await?.get_versioned(&key).await?,
                Source::Txn(it) => it.read().await?.get_versioned(&key).await?,
            };
            let empty = pair.is_none().then(|| KeyRange::point(&key));
            Ok(source.hint(pair.map(Versioned), empty).await)
        }))
    }

    fn ttl(&self, key: Data) -> PyResult<Call> {
        let source = self.source()?;
        Ok(source.cluster().call(async move {
            let ttl = match &source {
                Source::Raw(it) => it.raw().await?.ttl(&key.0).await?,
                Source::Latest(it) => latest(it).await?.ttl(&key.0).await?,
                Source::Snapshot(it) => it.read().await?.ttl(&key.0).await?,
                Source::Txn(it) => it.read().await?.ttl(&key.0).await?,
            };
            match ttl {
                TimeToLive::Seconds(seconds) => Ok(Some(seconds)),
                TimeToLive::Forever => Ok(None),
                TimeToLive::NotFound => Err(PyKeyError::new_err(key).into()),
            }
        }))
    }

    fn count(&self, range: Range) -> PyResult<Call> {
        let source = self.source()?;
        let range = range.0;
        Ok(source.cluster().call(async move {
            let count = match &source {
                Source::Raw(it) => it.raw().await?.count(range.clone()).await?,
                Source::Latest(it) => latest(it).await?.count(range.clone()).await?,
                Source::Snapshot(it) => it.read().await?.count(range.clone()).await?,
                Source::Txn(it) => it.read().await?.count(range.clone()).await?,
            };
            Ok(source.hint(count, (count == 0).then_some(range)).await)
        }))
    }

    fn batch_get(&self, keys: Keys) -> PyResult<Call> {
        let source = self.source()?;
        let first = keys.0.first().map(|key| KeyRange::point(key));
        Ok(source.cluster().call(async move {
            let pairs = match &source {
                Source::Raw(it) => it.raw().await?.batch_get(keys.0).await?,
                Source::Latest(it) => latest(it).await?.batch_get(keys.0).await?,
                Source::Snapshot(it) => it.read().await?.batch_get(keys.0).await?,
                Source::Txn(it) => it.read().await?.batch_get(keys.0).await?,
            };
            let empty = first.filter(|_| pairs.is_empty());
            Ok(source.hint(to_tuples(pairs), empty).await)
        }))
    }

    fn scan(
        &self,
        range: Range,
        limit: Option<usize>,
        reverse: bool,
        keys_only: bool,
    ) -> PyResult<Scan> {
        let mut options = ScanOptions::new(range.0);
        options.limit = limit.unwrap_or(usize::MAX);
        options.direction = if reverse { Direction::Reverse } else { Direction::Forward };
        options.keys_only = keys_only;
        Ok(Scan::new(self.source()?, options))
    }

    fn close(&self) {
        if let Ok(Source::Snapshot(snapshot)) = self.source() {
            snapshot.end();
        }
    }
}
