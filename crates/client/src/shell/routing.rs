//! Routes for those who send requests themselves, as the load generator does: what the client knows of the cluster, and
//! how it learns from what went wrong.

use proto::errorpb;
use tokio::time::{Instant, sleep};
use types::Bytes;

use super::{Client, wire};
use crate::{
    Error, KeyLayout, Result,
    backoff::{Backoff, Obstacle},
    region_cache::{Located, Location},
    request::{StoreError, Target},
};

impl Client {
    /// Where requests for `key`, a request key of `layout`, go. Asks the scheduler if that is not known.
    ///
    /// # Errors
    /// Nobody says it within the time of an operation.
    pub async fn locate(&self, layout: KeyLayout, key: &Bytes) -> Result<Location> {
        let inner = &*self.inner;
        let api_version = self.scope().api_version(layout, key);
        let (key, began) = (layout.region_key(key), Instant::now());
        let mut backoff = Backoff::new(self.next_seed());
        loop {
            let question = match inner.routes().locate(&key) {
                Located::At(mut location) => {
                    location.target.context.api_version = api_version;
                    location.target.context.cluster_id = inner.scheduler.cluster_id();
                    return Ok(location);
                }
                Located::Ask(question) => question,
            };
            let reply = inner.scheduler.route(question.clone()).await;
            let learnt = inner.routes().on_route(Some(&question), reply);
            // Answers that are news each time and never help end here as well.
            let is_late = inner.call.timeout <= began.elapsed();
            match learnt {
                Ok(()) if !is_late => {}
                Err(error) if !is_late && error.is_retryable() => {
                    sleep(backoff.next(Obstacle::Scheduler)).await;
                }
                Err(error) => return Err(error),
                Ok(()) => {
                    let (operation, cause) = ("a question for a route".to_owned(), None);
                    return Err(Error::Timeout { operation, after: began.elapsed(), cause });
                }
            }
        }
    }

    /// A store refused a request that went to `target`. Returns what to wait for before it is sent where
    /// [`Client::locate`] says then.
    ///
    /// # Errors
    /// Sending it again does not help, or may do it twice.
    pub fn refused(&self, target: &Target, error: errorpb::Error) -> Result<Obstacle> {
        match wire::region_error(error, &target.context) {
            StoreError::Region(error) => {
                match self.inner.routes().on_region_error(target, &error) {
                    Some((obstacle, _)) => Ok(obstacle),
                    None => Err(error.into()),
                }
            }
            StoreError::Refused { code, message } => Err(Error::Refused { code, message }),
            StoreError::NotNow(_) | StoreError::Nonsense(_) => Ok(Obstacle::NoLeader),
        }
    }

    /// A store did not answer a request that went to `target`.
    pub fn unanswered(&self, target: &Target) {
        self.inner.routes().on_store_failure(target.context.region_id, target.store);
    }
}
