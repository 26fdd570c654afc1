//! Tracks the durable log position and the requests that wait for it. With several members,
//! "durable" means committed.
//!
//! Every request checks the durable position, so the check is a single atomic load. Only requests
//! whose position is not yet durable take the lock and wait. Each fsync wakes exactly the requests
//! whose records it made durable.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use scheduler::{Error, LogPosition, Result};
use tokio::sync::{oneshot, watch};
use types::sync::Mutex;

/// The durable log position and its waiters.
#[derive(Debug)]
pub(super) struct Progress {
    durable: AtomicU64,
    /// The waiting requests, keyed by log position. Their number is bounded by the server's request
    /// admission limit.
    waiting: Mutex<BTreeMap<LogPosition, Vec<oneshot::Sender<Result<()>>>>>,
    stopped: watch::Sender<Option<Error>>,
}

/// A request's wait for its log position to become durable.
#[derive(Debug)]
pub(super) enum Wait {
    /// The position is already durable.
    Ready,
    /// The receiver resolves when the position is durable or the wait fails.
    Pending(oneshot::Receiver<Result<()>>),
}

impl Progress {
    pub(super) fn new(durable: LogPosition) -> Progress {
        Progress {
            durable: AtomicU64::new(durable.0),
            waiting: Mutex::default(),
            stopped: watch::Sender::new(None),
        }
    }

    /// Returns a `Wait` that completes once the log is durable up to `position`.
    pub(super) fn wait_for(&self, position: LogPosition) -> Wait {
        if self.is_durable(position) {
            return Wait::Ready;
        }

        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        // Check again under the lock that `advance` and `stop` take, to avoid a lost wakeup.
        if self.is_durable(position) {
            return Wait::Ready;
        }
        match self.check() {
            Ok(()) => waiting.entry(position).or_default().push(sender),
            // The receiver is still held here, so the send cannot fail.
            Err(error) => drop(sender.send(Err(error))),
        }
        Wait::Pending(receiver)
    }

    /// Marks the log as durable up to `position` and wakes the requests that were waiting for it.
    pub(super) fn advance(&self, position: LogPosition) {
        if self.is_durable(position) {
            return;
        }

        let mut waiting = self.waiting.lock();
        self.durable.fetch_max(position.0, Ordering::Release);
        let still_waiting = waiting.split_off(&LogPosition(position.0 + 1));
        let reached = std::mem::replace(&mut *waiting, still_waiting);
        drop(waiting);

        for sender in reached.into_values().flatten() {
            // The send fails only if the request was cancelled.
            let _ = sender.send(Ok(()));
        }
    }

    /// Fails all currently waiting requests with `cause`.
    pub(super) fn fail(&self, cause: &Error) {
        let waiters = std::mem::take(&mut *self.waiting.lock());
        for sender in waiters.into_values().flatten() {
            let _ = sender.send(Err(cause.clone()));
        }
    }

    /// Fails all current and future waiters, since nothing more will become durable. Only the first
    /// cause is kept.
    pub(super) fn stop(&self, cause: &Error) {
        let mut waiting = self.waiting.lock();
        self.stopped.send_if_modified(|stopped| {
            let is_first = stopped.is_none();
            stopped.get_or_insert_with(|| cause.clone());
            is_first
        });

        let waiters = std::mem::take(&mut *waiting);
        drop(waiting);
        for sender in waiters.into_values().flatten() {
            let _ = sender.send(Err(cause.clone()));
        }
    }

    /// If the scheduler has stopped, returns the reason as an error.
    pub(super) fn check(&self) -> Result<()> {
        match &*self.stopped.borrow() {
            Some(cause) => Err(cause.clone()),
            None => Ok(()),
        }
    }

    /// Waits until the scheduler has stopped and returns the cause.
    pub(super) async fn stopped(&self) -> Error {
        let mut stopped = self.stopped.subscribe();
        let cause = stopped.wait_for(Option::is_some).await;
        cause.ok().and_then(|cause| cause.clone()).unwrap_or(Error::ShutDown)
    }

    fn is_durable(&self, position: LogPosition) -> bool {
        position.0 <= self.durable.load(Ordering::Acquire)
    }
}

impl Wait {
    pub(super) async fn wait(self) -> Result<()> {
        match self {
            Wait::Ready => Ok(()),
            Wait::Pending(receiver) => receiver.await.unwrap_or(Err(Error::ShutDown)),
        }
    }

    pub(super) fn wait_blocking(self) -> Result<()> {
        match self {
            Wait::Ready => Ok(()),
            Wait::Pending(receiver) => receiver.blocking_recv().unwrap_or(Err(Error::ShutDown)),
        }
    }
}
