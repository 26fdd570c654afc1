//! The runtime of this process, and protection against forks.
//!
//! A forked child has none of its parent's threads, but shares the parent's sockets. The child must
//! therefore neither use nor drop what it has inherited.

use std::process;

use pyo3::prelude::*;
use tokio::runtime::{Builder, Runtime};
use types::sync::Mutex;

use crate::convert::rejected;

/// Returns the runtime that serves this process's connections. It is never shut down.
pub(crate) fn runtime(_attached: Python<'_>) -> PyResult<&'static Runtime> {
    // The caller holds the GIL, so no thread forks while this mutex is locked.
    static RUNTIME: Mutex<Option<(u32, &Runtime)>> = Mutex::new(None);

    let mut slot = RUNTIME.lock();
    if let Some((pid, runtime)) = *slot
        && pid == process::id()
    {
        return Ok(runtime);
    }

    // The GIL limits a program to fewer requests than one thread can send.
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).thread_name("tinykv").enable_all();
    let runtime = &*Box::leak(Box::new(builder.build()?));
    *slot = Some((process::id(), runtime));
    Ok(runtime)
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
                "cannot use a client from before a fork",
                "create a new client in this process",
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
