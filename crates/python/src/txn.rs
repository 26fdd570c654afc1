//! The writes and the end of a transaction.

use std::sync::Arc;

use pyo3::prelude::*;
use tokio::time::timeout;

use crate::{
    call::Call,
    cluster::{CLEANUP_TIMEOUT, Owned, ended},
    convert::{Data, Failure, Keys, Range, Seconds},
    process::Local,
    reader::{Reader, Source},
};

#[pyclass(frozen)]
pub(crate) struct Transaction {
    pub(crate) txn: Local<Owned<client::Transaction>>,
    #[pyo3(get)]
    pub(crate) start_ts: u64,
}

impl Transaction {
    fn call<T, F>(&self, operation: impl FnOnce(Owned<client::Transaction>) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let txn = self.txn.get()?;
        Ok(Arc::clone(&txn.cluster).call(operation(txn.clone())))
    }
}

#[pymethods]
impl Transaction {
    fn reader(&self) -> PyResult<Reader> {
        Ok(Reader::of(Source::Txn(self.txn.get()?.clone())))
    }

    fn make_serializable(&self) -> PyResult<Call> {
        self.call(|txn| async move {
            txn.write().await?.make_serializable();
            Ok(())
        })
    }

    fn put(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        self.call(|txn| async move {
            let mut txn = txn.write().await?;
            Ok(match ttl {
                Some(ttl) => txn.put_with_ttl(key.0, value.0, ttl.0).await,
                None => txn.put(key.0, value.0).await,
            }?)
        })
    }

    fn insert(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        self.call(|txn| async move {
            let mut txn = txn.write().await?;
            Ok(match ttl {
                Some(ttl) => txn.insert_with_ttl(key.0, value.0, ttl.0).await,
                None => txn.insert(key.0, value.0).await,
            }?)
        })
    }

    fn set_ttl(&self, key: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        let ttl = ttl.map(|it| it.0);
        self.call(|txn| async move { Ok(txn.write().await?.set_ttl(key.0, ttl).await?) })
    }

    fn add(&self, key: Data, amount: i64, ttl: Option<Seconds>) -> PyResult<Call> {
        self.call(|txn| async move {
            let mut txn = txn.write().await?;
            Ok(match ttl {
                Some(ttl) => txn.add_with_ttl(key.0, amount, ttl.0).await,
                None => txn.add(key.0, amount).await,
            }?)
        })
    }

    fn delete(&self, key: Data) -> PyResult<Call> {
        self.call(|txn| async move { Ok(txn.write().await?.delete(key.0).await?) })
    }

    fn delete_range(&self, range: Range) -> PyResult<Call> {
        self.call(|txn| async move { Ok(txn.write().await?.delete_range(range.0).await?) })
    }

    fn lock(&self, keys: Keys) -> PyResult<Call> {
        self.call(|txn| async move { Ok(txn.write().await?.lock_keys(keys.0).await?) })
    }

    fn get_for_update(&self, key: Data) -> PyResult<Call> {
        self.call(
            |txn| async move { Ok(txn.write().await?.get_for_update(key.0).await?.map(Data)) },
        )
    }

    fn commit(&self) -> PyResult<Call> {
        let txn = self.txn.get()?.clone();
        Ok(Call::new(async move {
            // Closing the client waits for the slot, and so for the commit.
            let mut slot = txn.slot.write().await;
            txn.cluster.check_open()?;
            Ok(slot.take().ok_or_else(ended)?.commit().await?.map(|ts| ts.0))
        }))
    }

    /// Starts the rollback now. The call waits briefly for the release of the locks.
    fn rollback(&self) -> PyResult<Call> {
        let txn = self.txn.get()?.clone();
        let time_limit = CLEANUP_TIMEOUT.min(txn.cluster.timeout());
        let released = txn.cluster.process.start(async move {
            let Owned { slot, cluster: _keeps_client_registered } = txn;
            let mut slot = slot.write().await;
            if let Some(open) = slot.take() {
                open.rollback_and_wait().await;
            }
        });
        Ok(Call::new(async move { Ok(timeout(time_limit, released).await.is_ok()) }))
    }
}
