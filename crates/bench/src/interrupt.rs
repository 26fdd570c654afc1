//! Handles SIGINT (Ctrl-C) and SIGTERM, which stop a benchmark early.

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

/// Runs `work` to completion.
///
/// # Errors
/// Returns the error of `work`, or `Interrupted` if a signal arrives first.
pub async fn unless_signalled<T, E: From<Error>>(
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    tokio::select! {
        // A measurement inside `work` sees the same signal, and would return a partial result.
        biased;
        () = signalled() => Err(Error::Interrupted.into()),
        result = work => result,
    }
}
