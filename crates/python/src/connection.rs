//! A client, with its calls outside transactions.

use std::{path::PathBuf, sync::Arc, time::Duration};

use client::{AmbiguousWrites, CertificateFiles, Options, Pair, Previous, Security};
use pyo3::{exceptions::PyValueError, prelude::*};
use tokio::time::{sleep, timeout};
use types::{KeyMode, KeyRange, TimeStamp, sync::Mutex};

use crate::{
    call::Call,
    cluster::{CLEANUP_TIMEOUT, Cluster, Settings, closed},
    convert::{Added, Data, Failure, Keys, Range, Seconds, rejected},
    process::{Local, Process},
    reader::{Reader, Source},
    txn::Transaction,
    watch::{self, Watch},
};

/// How far the caller's clock may be ahead of the TSO. A snapshot waits for such a time.
const CLOCK_OFFSET_MAX_MS: u64 = 1000;

#[pyclass(frozen)]
#[derive(Clone)]
pub(crate) struct Connection {
    settings: Arc<Settings>,
    /// `None` once the client is closed. Locked only with the GIL, so no fork finds it locked.
    cluster: Arc<Mutex<Option<Local<Arc<Cluster>>>>>,
}

impl Connection {
    /// Returns this process's connection. A forked child gets a new one.
    pub(crate) fn cluster(&self) -> PyResult<Arc<Cluster>> {
        let mut cluster = self.cluster.lock();
        let local = cluster.as_mut().ok_or_else(closed)?;
        if local.get().is_err() {
            *local = Local::new(Cluster::new(Python::attach(Process::current)?, &self.settings));
        }
        local.get().cloned()
    }

    fn read<T, F>(&self, operation: impl FnOnce(Arc<Cluster>) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let cluster = self.cluster()?;
        Ok(Arc::clone(&cluster).call(operation(cluster)))
    }

    /// Like [`Connection::read`], but the operation continues if the client closes.
    fn write<T, F>(&self, operation: impl FnOnce(Arc<Cluster>) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        Ok(Call::new(operation(self.cluster()?)))
    }
}

#[pymethods]
impl Connection {
    #[new]
    fn new(
        py: Python<'_>,
        endpoints: Vec<String>,
        tls: Option<[PathBuf; 3]>,
        keyspace: Option<String>,
        timeout: Seconds,
        resend_writes: bool,
    ) -> Result<Connection, Failure> {
        let security = match tls {
            None => Security::default(),
            Some([ca, cert, key]) => Security::open(CertificateFiles { ca, cert, key })
                .map_err(|error| client::Error::refused(error.code(), error.to_string()))?,
        };
        let mut options = Options { connections_per_store: 1, ..Options::default() };
        options.call.timeout = timeout.0;
        if resend_writes {
            options.call.ambiguous_writes = AmbiguousWrites::Retry;
        }

        let settings = Arc::new(Settings { endpoints, options, security, keyspace });
        let cluster = Local::new(Cluster::new(Process::current(py)?, &settings));
        Ok(Connection { settings, cluster: Arc::new(Mutex::new(Some(cluster))) })
    }

    fn connect(&self) -> PyResult<Call> {
        self.read(|cluster| async move { cluster.clients(false).await.map(drop) })
    }

    /// Closes the client now. The call returns whether all locks were released in time.
    fn close(&self) -> Call {
        let cluster = self.cluster.lock().take().and_then(|local| local.get().ok().cloned());
        let closing = cluster.map(|cluster| cluster.process.start(cluster.close()));
        Call::new(async move {
            let Some(closing) = closing else { return Ok(true) };
            Ok(timeout(CLEANUP_TIMEOUT, closing).await.is_ok())
        })
    }

    fn begin(&self, mode: String) -> PyResult<Call> {
        self.read(|cluster| async move {
            let txns = cluster.txns().await?;
            let txn = match mode.as_str() {
                "serializable" => txns.begin().await?,
                "optimistic" => txns.begin_optimistic().await?,
                "pessimistic" => txns.begin_pessimistic().await?,
                _ => {
                    let message = format!(
                        "mode must be serializable, optimistic or pessimistic, not {mode:?}"
                    );
                    return Err(PyValueError::new_err(message).into());
                }
            };
            Ok(Transaction {
                start_ts: txn.start_ts().0,
                txn: Local::new(cluster.own_transaction(txn)?),
            })
        })
    }

    fn snapshot(&self, ts: Option<u64>) -> PyResult<Call> {
        self.read(|cluster| async move {
            let txns = cluster.txns().await?;
            let mut now = txns.timestamp().await?;
            let ts = ts.map_or(now, TimeStamp);
            while ts > now {
                let ahead_ms = ts.physical_ms() - now.physical_ms();
                if ahead_ms > CLOCK_OFFSET_MAX_MS {
                    return Err(PyValueError::new_err("the timestamp is in the future").into());
                }
                sleep(Duration::from_millis(ahead_ms + 1)).await;
                now = txns.timestamp().await?;
            }
            Ok((Reader::of(Source::Snapshot(cluster.own_reader(txns.snapshot(ts))?)), ts.0))
        })
    }

    fn watch(
        &self,
        range: Range,
        since: Option<&str>,
        snapshot: bool,
        once: bool,
        raw: bool,
    ) -> PyResult<Call> {
        let mode = if raw { KeyMode::Raw } else { KeyMode::Txn };
        let options = watch::options(range, since, snapshot, once, mode)?;
        self.read(|cluster| async move {
            let watch = cluster.client().await?.watch(options.clone()).await?;
            let token = watch.token().to_string();
            let watch = Watch::new(&cluster, watch)?;
            Ok(cluster.hint((watch, token), mode, Some(options.range)).await)
        })
    }

    fn reader(&self, raw: bool) -> Reader {
        Reader::of_client(self.clone(), if raw { KeyMode::Raw } else { KeyMode::Txn })
    }

    fn create_keyspace(&self, name: String, exist_ok: bool) -> PyResult<Call> {
        self.write(|cluster| async move {
            if cluster.client().await?.new_keyspace(&name).await? || exist_ok {
                return Ok(());
            }
            let message = format!("keyspace {name} already exists");
            Err(rejected(message, "choose another name, or pass `exist_ok=True`").into())
        })
    }

    fn put(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        self.write(|cluster| async move {
            let txns = cluster.txns().await?;
            let commit_ts = match ttl {
                Some(ttl) => txns.put_with_ttl(key.0, value.0, ttl.0).await?,
                None => txns.put(key.0, value.0).await?,
            };
            Ok(commit_ts.0)
        })
    }

    fn insert(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        let ttl = ttl.map(|it| it.0);
        self.write(|cluster| async move {
            let txns = cluster.txns().await?;
            let commit_ts = txns.put_if_version(&key.0, None, Some(&value.0[..]), ttl).await?;
            Ok(commit_ts.ok_or(client::Error::KeyExists { key: key.0 })?.0)
        })
    }

    fn delete(&self, key: Data) -> PyResult<Call> {
        self.write(|cluster| async move {
            let commit_ts = cluster.txns().await?.delete(&key.0).await?;
            Ok(cluster.hint(commit_ts.0, KeyMode::Txn, Some(KeyRange::point(&key.0))).await)
        })
    }

    fn put_if_version(
        &self,
        key: Data,
        version: Option<u64>,
        value: Option<Data>,
        ttl: Option<Seconds>,
    ) -> PyResult<Call> {
        let version = version.map(TimeStamp);
        let value = value.map(|it| it.0);
        let ttl = ttl.map(|it| it.0);
        self.write(|cluster| async move {
            let txns = cluster.txns().await?;
            Ok(txns.put_if_version(key.0, version, value.as_deref(), ttl).await?.map(|ts| ts.0))
        })
    }

    fn set_ttl(&self, key: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        self.write(|cluster| async move {
            let commit_ts = cluster.txns().await?.set_ttl(&key.0, ttl.map(|it| it.0)).await?;
            let empty = commit_ts.is_none().then(|| KeyRange::point(&key.0));
            Ok(cluster.hint(commit_ts.map(|ts| ts.0), KeyMode::Txn, empty).await)
        })
    }

    fn add(&self, key: Data, amount: i64, ttl: Option<Seconds>) -> PyResult<Call> {
        self.write(|cluster| async move {
            let txns = cluster.txns().await?;
            Ok(Added(match ttl {
                Some(ttl) => txns.add_with_ttl(key.0, amount, ttl.0).await?,
                None => txns.add(key.0, amount).await?,
            }))
        })
    }

    fn raw_put(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        self.write(|cluster| async move {
            let raw = cluster.raw().await?;
            Ok(raw.put_with_ttl(key.0, value.0, ttl.map(|it| it.0)).await?)
        })
    }

    fn raw_batch_put(&self, pairs: Vec<(Data, Data)>, ttl: Option<Seconds>) -> PyResult<Call> {
        let pairs: Vec<_> =
            pairs.into_iter().map(|(key, value)| Pair::new(key.0, value.0)).collect();
        self.write(|cluster| async move {
            Ok(cluster.raw().await?.batch_put(pairs, ttl.map(|it| it.0)).await?)
        })
    }

    fn raw_delete(&self, key: Data) -> PyResult<Call> {
        self.write(|cluster| async move {
            cluster.raw().await?.delete(&key.0).await?;
            Ok(cluster.hint((), KeyMode::Raw, Some(KeyRange::point(&key.0))).await)
        })
    }

    fn raw_batch_delete(&self, keys: Keys) -> PyResult<Call> {
        let first = keys.0.first().map(|key| KeyRange::point(key));
        self.write(|cluster| async move {
            cluster.raw().await?.batch_delete(keys.0).await?;
            Ok(cluster.hint((), KeyMode::Raw, first).await)
        })
    }

    fn raw_delete_range(&self, range: Range) -> PyResult<Call> {
        self.write(|cluster| async move {
            cluster.raw().await?.delete_range(range.0.clone()).await?;
            Ok(cluster.hint((), KeyMode::Raw, Some(range.0)).await)
        })
    }

    fn raw_compare_and_swap(
        &self,
        key: Data,
        expected: Option<Data>,
        value: Option<Data>,
        ttl: Option<Seconds>,
    ) -> PyResult<Call> {
        let [expected, value] = [expected, value].map(|data| data.map(|it| it.0));
        self.write(|cluster| async move {
            let raw = cluster.raw().await?;
            let (has_swapped, Previous(previous)) =
                raw.compare_and_swap(key.0, expected, value, ttl.map(|it| it.0)).await?;
            Ok((has_swapped, previous.map(Data)))
        })
    }
}
