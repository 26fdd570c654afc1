//! A watch's request to the scheduler. It runs in a task, so it also completes or fails for a consumer
//! that cancels every call after a short time.

use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::POLL_INTERVAL;
use crate::{Client, Error, Result};

/// At most one request in flight. Dropping the query cancels it.
#[derive(Debug, Default)]
pub(super) struct Query<T>(JoinSet<Result<T>>);

impl<T: Send + 'static> Query<T> {
    /// Waits for the request of a cancelled call, or else starts `request`. Reports a transient error
    /// only after the client's timeout, so that the consumer does not notice a scheduler failover.
    pub(super) async fn run<F>(
        &mut self,
        client: &Client,
        request: impl Fn(Client) -> F + Send + 'static,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send,
    {
        if self.0.is_empty() {
            let client = client.clone();
            self.0.spawn(async move {
                let started = Instant::now();
                loop {
                    let result = request(client.clone()).await;
                    let has_time = started.elapsed() < client.inner.call.timeout;
                    if !(has_time && result.as_ref().is_err_and(Error::is_retryable)) {
                        return result;
                    }
                    sleep(POLL_INTERVAL).await;
                }
            });
        }

        match self.0.join_next().await.expect("a request should be in flight") {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(Error::not_now("the runtime is shutting down".to_owned())),
        }
    }
}
