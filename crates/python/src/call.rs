//! Runs a future for a Python thread or for an asyncio task.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    os::{fd::AsRawFd as _, unix::net::UnixStream},
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use pyo3::{IntoPyObjectExt as _, prelude::*};
use tokio::time::timeout;
use types::sync::Mutex;

use crate::{
    convert::Failure,
    process::{Local, Process},
};

/// How often a blocked call lets Python handle signals such as Ctrl-C.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// Converts a result once the thread holds the GIL again.
type Reply = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// An operation that has not finished. Dropping it cancels it.
#[pyclass(frozen)]
pub(crate) struct Call(Local<Mutex<Option<BoxFuture<'static, Reply>>>>);

impl Call {
    pub(crate) fn new<T>(future: impl Future<Output = Result<T, Failure>> + Send + 'static) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let reply = future.map(|result| -> Reply { Box::new(|py| result?.into_py_any(py)) });
        Call(Local::new(Mutex::new(Some(reply.boxed()))))
    }

    fn take(&self) -> PyResult<BoxFuture<'static, Reply>> {
        Ok(self.0.get()?.lock().take().expect("a call should run only once"))
    }
}

#[pymethods]
impl Call {
    /// Blocks without the GIL. An exception from a signal handler cancels the call.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let runtime = &Process::current(py)?.runtime;
        let mut future = self.take()?;
        loop {
            let slice = async { timeout(SIGNAL_INTERVAL, &mut future).await };
            match py.detach(|| runtime.block_on(slice)) {
                Ok(reply) => return reply(py),
                Err(_) => py.check_signals()?,
            }
        }
    }

    /// Returns the result in a tuple. Otherwise `wakeups` reports `token` when it is time to poll
    /// again.
    fn poll(
        &self,
        py: Python<'_>,
        wakeups: &Wakeups,
        token: u64,
    ) -> PyResult<Option<(Py<PyAny>,)>> {
        let _runtime = Process::current(py)?.runtime.enter();
        let waker = Waker::from(Arc::new(Wakeup { queue: Arc::clone(wakeups.0.get()?), token }));

        let mut future = self.take()?;
        match future.poll_unpin(&mut Context::from_waker(&waker)) {
            Poll::Ready(reply) => Ok(Some((reply(py)?,))),
            Poll::Pending => {
                *self.0.get()?.lock() = Some(future);
                Ok(None)
            }
        }
    }

    /// Cancels the call now, because a traceback can keep this object alive.
    fn cancel(&self) {
        if let Ok(future) = self.0.get() {
            future.lock().take();
        }
    }
}

/// The calls of one event loop that can make progress.
#[pyclass(frozen)]
pub(crate) struct Wakeups(Local<Arc<Queue>>);

/// The socket holds one byte while there are tokens.
struct Queue {
    tokens: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Wakeups> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        Ok(Wakeups(Local::new(Arc::new(Queue { tokens: Mutex::default(), reader, writer }))))
    }

    fn fileno(&self) -> PyResult<i32> {
        Ok(self.0.get()?.reader.as_raw_fd())
    }

    fn take(&self) -> PyResult<Vec<u64>> {
        let queue = self.0.get()?;
        match (&queue.reader).read_exact(&mut [0]) {
            Ok(()) => Ok(std::mem::take(&mut queue.tokens.lock())),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }
}

struct Wakeup {
    queue: Arc<Queue>,
    token: u64,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        let mut tokens = self.queue.tokens.lock();
        tokens.push(self.token);
        let is_first = tokens.len() == 1;
        drop(tokens);

        if is_first {
            (&self.queue.writer).write_all(&[0]).expect("an empty socket should accept a byte");
        }
    }
}
