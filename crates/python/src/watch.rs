//! Watches, which another thread or task can close.

use std::{future::pending, sync::Arc};

use client::{WatchEvent, WatchOptions, WatchStart};
use pyo3::{
    exceptions::{PyTimeoutError, PyValueError},
    prelude::*,
    sync::PyOnceLock,
    types::PyType,
};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};
use types::KeyMode;

use crate::{
    call::Call,
    cluster::{Cluster, Owned},
    convert::{Data, Failure, Range, Wait, rejected},
    process::Local,
};

pub(crate) fn options(
    range: Range,
    since: Option<&str>,
    snapshot: bool,
    once: bool,
    mode: KeyMode,
) -> Result<WatchOptions, Failure> {
    let mut options = WatchOptions::range(range.0);
    options.once = once;
    options.key_mode = Some(mode);
    options.start = match (since, snapshot) {
        (None, false) => WatchStart::Now,
        (None, true) => WatchStart::Snapshot,
        (Some(token), false) => WatchStart::After(token.parse()?),
        (Some(_), true) => {
            return Err(PyValueError::new_err("pass either since or snapshot").into());
        }
    };
    Ok(options)
}

#[pyclass(frozen)]
pub(crate) struct Watch(Local<Shared>);

#[derive(Clone)]
struct Shared {
    /// The mutex only makes the watch `Sync`.
    watch: Owned<Mutex<client::Watch>>,
    is_closed: watch::Sender<bool>,
}

impl Watch {
    pub(crate) fn new(cluster: &Arc<Cluster>, watch: client::Watch) -> PyResult<Watch> {
        let watch = cluster.own_reader(Mutex::new(watch))?;
        Ok(Watch(Local::new(Shared { watch, is_closed: watch::Sender::new(false) })))
    }
}

#[pymethods]
impl Watch {
    /// Returns the next event, or `None` at the end.
    fn next(&self, timeout: Option<Wait>) -> PyResult<Call> {
        let Shared { watch, is_closed } = self.0.get()?.clone();
        Ok(Call::new(async move {
            let mut closing = is_closed.subscribe();
            let event = async {
                let Ok(mut open) = watch.write().await else { return Ok(None) };
                open.get_mut().next().await
            };
            let expiry = async {
                match timeout {
                    Some(timeout) => sleep(timeout.0).await,
                    None => pending().await,
                }
            };

            tokio::select! {
                biased;
                _ = closing.wait_for(|is_closed| *is_closed) => Ok(None),
                () = watch.cluster.closed() => Ok(None),
                event = event => Ok(event?.map(Event)),
                () = expiry => Err(PyTimeoutError::new_err("the watch has no event yet").into()),
            }
        }))
    }

    /// Returns the next event if it has already arrived. This costs far less than a [`Call`].
    fn try_next(&self) -> PyResult<Option<Event>> {
        let Shared { watch, is_closed } = self.0.get()?;
        if *is_closed.borrow() || watch.cluster.check_open().is_err() {
            return Ok(None);
        }
        let Ok(mut slot) = watch.slot.try_write() else { return Ok(None) };
        Ok(slot.as_mut().and_then(|open| open.get_mut().try_next()).map(Event))
    }

    fn close(&self) {
        if let Ok(shared) = self.0.get() {
            shared.is_closed.send_replace(true);
            shared.watch.end();
        }
    }
}

struct Event(WatchEvent);

impl<'py> IntoPyObject<'py> for Event {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        static PUT: PyOnceLock<Py<PyType>> = PyOnceLock::new();
        static DELETE: PyOnceLock<Py<PyType>> = PyOnceLock::new();
        const TYPES: &str = "tinykv._types";

        match self.0 {
            WatchEvent::Put { key, value, commit_ts, expire_at_ms, .. } => {
                let fields = (Data(key), Data(value), commit_ts.map(|ts| ts.0), expire_at_ms);
                PUT.import(py, TYPES, "Put")?.call1(fields)
            }
            WatchEvent::Delete { key, commit_ts, .. } => {
                DELETE.import(py, TYPES, "Delete")?.call1((Data(key), commit_ts.map(|ts| ts.0)))
            }
            WatchEvent::Reset(range) => {
                let end = Some(range.end).filter(|end| !end.is_empty());
                py.import(TYPES)?.call_method1("Reset", (Data(range.start), end.map(Data)))
            }
            WatchEvent::Checkpoint(token) => py
                .import(TYPES)?
                .call_method1("Checkpoint", (token.to_string(), token.timestamp().0)),
            _ => Err(rejected("the watch has an unknown event", "report a bug")),
        }
    }
}
