//! The connection to a cluster, and its raw API.

use std::{path::PathBuf, sync::Arc, time::Duration};

use client::{CertificateFiles, Client, Options, Pair, Security, TimeToLive, TxnClient};
use pyo3::{
    exceptions::{PyKeyError, PyValueError},
    prelude::*,
};
use tokio::{sync::OnceCell, time::timeout};
use types::{TimeStamp, sync::Mutex};

use crate::{
    call::Call,
    convert::{Data, Failure, Keys, Range, Seconds, rejected},
    process::Local,
    txn::{Reader, Source, Transaction},
    watch::{self, Watch},
};

/// How long closing waits for locks to be released. A cancelled lock wait lasts up to a second.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects at the first call, so that creating it never blocks. Holds `None` once it is closed.
#[pyclass(frozen)]
pub(crate) struct Connection(Local<Mutex<Option<Arc<Cluster>>>>);

pub(crate) struct Cluster {
    endpoints: Vec<String>,
    options: Options,
    security: Security,
    keyspace: Option<String>,
    clients: OnceCell<(Client, TxnClient)>,
}

impl Cluster {
    pub(crate) async fn client(&self) -> client::Result<&Client> {
        Ok(&self.clients.get_or_try_init(|| self.connect()).await?.0)
    }

    async fn txns(&self) -> client::Result<&TxnClient> {
        Ok(&self.clients.get_or_try_init(|| self.connect()).await?.1)
    }

    async fn connect(&self) -> client::Result<(Client, TxnClient)> {
        let Cluster { endpoints, options, security, .. } = self;
        let mut client =
            Client::with_security(endpoints, options.clone(), security.clone()).await?;
        if let Some(name) = &self.keyspace {
            client = client.with_keyspace(name).await?;
        }
        let txns = client.txn();
        Ok((client, txns))
    }
}

impl Connection {
    fn cluster(&self) -> PyResult<Arc<Cluster>> {
        let cluster = self.0.get()?.lock().clone();
        cluster.ok_or_else(|| rejected("the client is closed", "create a new client"))
    }

    fn call<T, F>(&self, operation: impl FnOnce(Arc<Cluster>) -> F) -> PyResult<Call>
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
        endpoints: Vec<String>,
        tls: Option<[PathBuf; 3]>,
        keyspace: Option<String>,
        timeout: Seconds,
    ) -> Result<Connection, Failure> {
        let security = match tls {
            None => Security::default(),
            Some([ca, cert, key]) => Security::open(CertificateFiles { ca, cert, key })
                .map_err(|error| client::Error::refused(error.code(), error.to_string()))?,
        };
        let mut options = Options { connections_per_store: 1, ..Options::default() };
        options.call.timeout = timeout.0;

        let cluster = Cluster { endpoints, options, security, keyspace, clients: OnceCell::new() };
        Ok(Connection(Local::new(Mutex::new(Some(Arc::new(cluster))))))
    }

    fn connect(&self) -> PyResult<Call> {
        self.call(|cluster| async move { Ok(cluster.client().await.map(drop)?) })
    }

    /// Returns whether all locks of finished transactions were released in time.
    fn close(&self) -> Call {
        let cluster = self.0.get().ok().and_then(|cluster| cluster.lock().take());
        Call::new(async move {
            let Some((_, txns)) = cluster.as_ref().and_then(|it| it.clients.get()) else {
                return Ok(true);
            };
            Ok(timeout(CLEANUP_TIMEOUT, txns.idle()).await.is_ok())
        })
    }

    fn begin(&self, mode: String) -> PyResult<Call> {
        self.call(|cluster| async move {
            let txns = cluster.txns().await?;
            Ok(Transaction::new(match mode.as_str() {
                "serializable" => txns.begin_serializable().await?,
                "optimistic" => txns.begin().await?,
                "pessimistic" => txns.begin_pessimistic().await?,
                _ => {
                    let message = format!(
                        "mode must be serializable, optimistic or pessimistic, not {mode:?}"
                    );
                    return Err(PyValueError::new_err(message).into());
                }
            }))
        })
    }

    fn snapshot(&self, ts: Option<u64>) -> PyResult<Call> {
        self.call(|cluster| async move {
            let txns = cluster.txns().await?;
            let now = txns.timestamp().await?.0;
            let ts = ts.unwrap_or(now);
            if ts > now {
                return Err(PyValueError::new_err("the timestamp is in the future").into());
            }
            Ok((Reader::new(Source::Snapshot(txns.snapshot(TimeStamp(ts)))), ts))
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
        let options = watch::options(range, since, snapshot, once, raw)?;
        self.call(|cluster| async move {
            let watch = cluster.client().await?.watch(options).await?;
            let token = watch.token().to_string();
            Ok((Watch::new(watch), token))
        })
    }

    fn reader(&self) -> PyResult<Reader> {
        Ok(Reader::new(Source::Raw(self.cluster()?)))
    }

    fn put(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        self.call(|cluster| async move {
            let raw = cluster.client().await?.raw();
            Ok(raw.put_with_ttl(key.0, value.0, ttl.map(|it| it.0)).await?)
        })
    }

    fn batch_put(&self, pairs: Vec<(Data, Data)>, ttl: Option<Seconds>) -> PyResult<Call> {
        let pairs: Vec<_> =
            pairs.into_iter().map(|(key, value)| Pair::new(key.0, value.0)).collect();
        self.call(|cluster| async move {
            Ok(cluster.client().await?.raw().batch_put(pairs, ttl.map(|it| it.0)).await?)
        })
    }

    fn delete(&self, key: Data) -> PyResult<Call> {
        self.call(|cluster| async move { Ok(cluster.client().await?.raw().delete(key.0).await?) })
    }

    fn batch_delete(&self, keys: Keys) -> PyResult<Call> {
        self.call(
            |cluster| async move { Ok(cluster.client().await?.raw().batch_delete(keys.0).await?) },
        )
    }

    fn delete_range(&self, range: Range) -> PyResult<Call> {
        self.call(|cluster| async move {
            Ok(cluster.client().await?.raw().delete_range(range.0).await?)
        })
    }

    fn compare_and_swap(
        &self,
        key: Data,
        expected: Option<Data>,
        value: Option<Data>,
        ttl: Option<Seconds>,
    ) -> PyResult<Call> {
        let [expected, value] = [expected, value].map(|data| data.map(|it| it.0));
        self.call(|cluster| async move {
            let raw = cluster.client().await?.raw();
            let (has_swapped, previous) =
                raw.compare_and_swap(key.0, expected, value, ttl.map(|it| it.0)).await?;
            Ok((has_swapped, previous.map(Data)))
        })
    }

    fn ttl(&self, key: Data) -> PyResult<Call> {
        self.call(|cluster| async move {
            match cluster.client().await?.raw().ttl(key.0.clone()).await? {
                TimeToLive::Seconds(seconds) => Ok(Some(seconds)),
                TimeToLive::Forever => Ok(None),
                TimeToLive::NotFound => Err(PyKeyError::new_err(key).into()),
            }
        })
    }
}
