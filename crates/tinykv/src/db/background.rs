//! The Tokio runtime of a database's background tasks.
//!
//! The caller may be a task of another runtime, where Tokio forbids `block_on` and dropping a
//! runtime. This module does both by waiting for another thread.

use std::sync::mpsc;

use tokio::runtime::Runtime;
use types::Code;

use crate::{Error, Result};

/// A runtime that any thread can use and drop. Dropping it waits until all of its tasks have been
/// dropped, because a task can hold the lock on the data directory.
pub(super) struct Background(Option<Runtime>);

impl Background {
    pub(super) fn start() -> Result<Background> {
        Ok(Background(Some(crate::runtime(1)?)))
    }

    /// Runs `task` until it finishes or the runtime is dropped.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.as_ref().expect("runtime should exist until it is dropped").spawn(task);
    }

    /// Runs `task` and waits for its output.
    pub(super) fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.spawn(async move {
            let _ = sender.send(task.await);
        });
        let message = "the database's startup or shutdown panicked";
        receiver.recv().map_err(|_| Error::new(Code::Bug, message))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let Some(runtime) = self.0.take() else { return };
        let (sender, receiver) = mpsc::sync_channel::<Runtime>(1);
        match runtime::task::spawn("tinykv-close", move || drop(receiver.recv())) {
            Ok(thread) => {
                let _ = sender.send(runtime);
                // The panic hook has already reported a panic of the thread.
                let _ = thread.join();
            }
            Err(error) => {
                tracing::warn!(%error, "cannot wait for the database's background tasks to stop");
                runtime.shutdown_background();
            }
        }
    }
}
