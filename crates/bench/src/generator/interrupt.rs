//! Handles SIGINT (Ctrl-C) and SIGTERM, which stop a benchmark early.
//!
//! Child processes run in their own process groups, so Ctrl-C only reaches the benchmark process.
//! The benchmark can therefore report partial results before it stops the children.

use std::future::Future;

use tokio::signal::unix::{SignalKind, signal};

use crate::error::Error;

/// Waits for the next SIGINT or SIGTERM. After the first call, these signals no longer terminate
/// the process.
pub(crate) async fn signalled() {
    let mut terminate = signal(SignalKind::terminate()).ok();
    let terminated = async {
        match &mut terminate {
            Some(terminate) => {
                terminate.recv().await;
            }
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = terminated => {}
    }
}

/// Runs `work` to completion, or returns `Interrupted` if a signal arrives first.
pub(crate) async fn unless_signalled<T>(
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        result = work => result,
        () = signalled() => Err(Error::Interrupted),
    }
}
