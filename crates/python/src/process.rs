//! The runtime of this process, and protection against forks.
//!
//! A forked child has none of its parent's threads, but shares the parent's sockets. The child must
//! therefore neither use nor drop what it has inherited.

use std::{process, sync::Weak};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join_all, ready},
};
use pyo3::prelude::*;
use tokio::{
    runtime::{Builder, Runtime},
    sync::RwLock,
    time::timeout,
};
use types::sync::Mutex;

use crate::{
    call::Call,
    cluster::{CLEANUP_TIMEOUT, Cluster},
    convert::rejected,
};

/// The state that all clients of this process share. It is never dropped.
pub(crate) struct Process {
    pub(crate) runtime: Runtime,
    pub(crate) clusters: Mutex<Vec<Weak<Cluster>>>,
    /// Each dropped client holds a read lock until it has released its locks in the cluster.
    pub(crate) draining: RwLock<()>,
}

impl Process {
    pub(crate) fn current(_attached: Python<'_>) -> PyResult<&'static Process> {
        // The caller holds the GIL, so no thread forks while this mutex is locked.
        static CURRENT: Mutex<Option<(u32, &Process)>> = Mutex::new(None);

        let mut slot = CURRENT.lock();
        if let Some((pid, current)) = *slot
            && pid == process::id()
        {
            return Ok(current);
        }

        // The GIL limits a program to fewer requests than one thread can send.
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("tinykv").enable_all().build()?;
        let current = Process { runtime, clusters: Mutex::default(), draining: RwLock::default() };
        Ok(slot.insert((process::id(), Box::leak(Box::new(current)))).1)
    }

    /// Starts `work` now, ahead of the caller's later calls. It continues if the result is dropped.
    pub(crate) fn start<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let _runtime = self.runtime.enter();
        let mut work = work.boxed();
        match (&mut work).now_or_never() {
            Some(result) => ready(result).boxed(),
            None => {
                tokio::spawn(work).map(|result| result.expect("the task should not panic")).boxed()
            }
        }
    }
}

/// Waits until the ended transactions of all clients have released their locks, and returns whether
/// they did in time. With `rolls_back`, first ends the open ones. The clients stay usable.
#[pyfunction]
pub(crate) fn drain(py: Python<'_>, rolls_back: bool) -> PyResult<Call> {
    let process = Process::current(py)?;
    let clusters: Vec<_> = process.clusters.lock().iter().filter_map(Weak::upgrade).collect();
    let drained = async move {
        join_all(clusters.iter().map(|cluster| cluster.drain(rolls_back))).await;
        drop(process.draining.write().await);
    };
    Ok(Call::new(async move { Ok(timeout(CLEANUP_TIMEOUT, drained).await.is_ok()) }))
}

/// A value that only the process that has created it can use. Any other process leaks it.
pub(crate) struct Local<T> {
    pid: u32,
    value: Option<T>,
}

impl<T> Local<T> {
    pub(crate) fn new(value: T) -> Local<T> {
        Local { pid: process::id(), value: Some(value) }
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        self.value.as_ref().filter(|_| self.pid == process::id()).ok_or_else(|| {
            rejected(
                "cannot use a transaction, snapshot, scan or watch from before a fork",
                "start a new one in this process",
            )
        })
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.pid != process::id() {
            std::mem::forget(self.value.take());
        }
    }
}
