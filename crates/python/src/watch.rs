//! Watches, which another thread or task can close.

use std::{future::pending, sync::Arc};

use client::{WatchEvent, WatchOptions, WatchStart};
use pyo3::{
    exceptions::{PyTimeoutError, PyValueError},
    prelude::*,
};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};
use types::KeyMode;

use crate::{
    call::Call,
    convert::{Data, Failure, Range, Seconds, rejected},
    process::Local,
};

pub(crate) fn options(
    range: Range,
    since: Option<&str>,
    snapshot: bool,
    once: bool,
    raw: bool,
) -> Result<WatchOptions, Failure> {
    let mut options = WatchOptions::range(range.0);
    options.once = once;
    options.key_mode = Some(if raw { KeyMode::Raw } else { KeyMode::Txn });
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

/// The channel holds `None` once the watch is closed.
#[pyclass(frozen)]
pub(crate) struct Watch(Local<watch::Sender<Option<Arc<Mutex<client::Watch>>>>>);

impl Watch {
    pub(crate) fn new(watch: client::Watch) -> Watch {
        Watch(Local::new(watch::Sender::new(Some(Arc::new(Mutex::new(watch))))))
    }
}

#[pymethods]
impl Watch {
    /// Returns the next event, or `None` at the end.
    fn next(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        let mut state = self.0.get()?.subscribe();
        Ok(Call::new(async move {
            let Some(watch) = state.borrow().clone() else { return Ok(None) };
            let expiry = async {
                match timeout {
                    Some(timeout) => sleep(timeout.0).await,
                    None => pending().await,
                }
            };

            tokio::select! {
                biased;
                _ = state.changed() => Ok(None),
                event = async { watch.lock().await.next().await } => Ok(event?.map(Event)),
                () = expiry => Err(PyTimeoutError::new_err("the watch has no event yet").into()),
            }
        }))
    }

    fn close(&self) {
        if let Ok(state) = self.0.get() {
            state.send_replace(None);
        }
    }
}

struct Event(WatchEvent);

impl<'py> IntoPyObject<'py> for Event {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let types = py.import("tinykv._types")?;
        match self.0 {
            WatchEvent::Put { key, value, commit_ts, expire_at_ms, .. } => {
                let fields = (Data(key), Data(value), commit_ts.map(|ts| ts.0), expire_at_ms);
                types.call_method1("Put", fields)
            }
            WatchEvent::Delete { key, commit_ts, .. } => {
                types.call_method1("Delete", (Data(key), commit_ts.map(|ts| ts.0)))
            }
            WatchEvent::Reset(range) => {
                let end = Some(range.end).filter(|end| !end.is_empty());
                types.call_method1("Reset", (Data(range.start), end.map(Data)))
            }
            WatchEvent::Checkpoint(token) => {
                types.call_method1("Checkpoint", (token.to_string(), token.timestamp().0))
            }
            _ => Err(rejected("the watch has an unknown event", "report a bug")),
        }
    }
}
