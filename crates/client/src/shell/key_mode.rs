//! Finds keys of the other kind, and releases the key mode.
//!
//! The scheduler decides whether a release is safe (`scheduler/key_mode.rs`). The
//! client retries, and runs GC to remove the versions of deleted keys.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};
use types::{Cf, Code, KeyMode, KeyRange};

use super::{Client, gc::LIFE_TIME_MIN};
use crate::{Direction, Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest delay that a search for the other kind of key adds to a call.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Returns the other kind of key if `range` has such keys, but none of the kind `used`. Only API
    /// mode v2 needs this search. It serves hints, so a failure only gives `None`.
    #[doc(hidden)]
    pub fn missed_key_mode(
        &self,
        used: KeyMode,
        range: KeyRange,
    ) -> BoxFuture<'_, Option<KeyMode>> {
        Box::pin(async move {
            self.layout().keyspace()?;
            let other = if used == KeyMode::Raw { KeyMode::Txn } else { KeyMode::Raw };
            let search = async {
                Ok(self.has_keys(other, range.clone()).await?
                    && !self.has_keys(used, range).await?)
            };

            match timeout(SEARCH_TIMEOUT.min(self.inner.call.timeout), search).await {
                Ok(Result::<bool>::Ok(is_missed)) => is_missed.then_some(other),
                failure => {
                    tracing::debug!(?failure, "cannot search for the other kind of key");
                    None
                }
            }
        })
    }

    async fn has_keys(&self, mode: KeyMode, range: KeyRange) -> Result<bool> {
        let first = match mode {
            KeyMode::Raw => self.raw().scan_with(range, 1, Direction::Forward, true).await?,
            KeyMode::Txn => {
                self.txn().begin().await?.scan_with(range, 1, Direction::Forward, true).await?
            }
        };
        Ok(!first.is_empty())
    }

    /// Releases the key mode of an API v1 cluster that holds no keys, so that the next write pins
    /// it again. Requires the `admin` role if authorization is enabled.
    ///
    /// The call merges regions with raw boundaries. In a transactional cluster, it advances the GC
    /// safe point to the present, so deleted keys can no longer be read at older timestamps. It
    /// never deletes a key, and may be cancelled at any time.
    ///
    /// # Errors
    /// Returns [`Code::KeyModeConflict`] if the cluster holds a key. Returns [`Code::Timeout`] with
    /// the reason if a writer, a GC barrier or an unreachable store persists for `timeout`.
    pub async fn release_key_mode(&self, timeout: Duration) -> Result<()> {
        let started = Instant::now();
        let mut reason = "the stores have not responded yet".to_owned();
        loop {
            match self.poll_release(&mut reason).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if error.is_retryable() => reason = error.to_string(),
                Err(error) => return Err(error),
            }
            if started.elapsed() >= timeout {
                let message = format!("the key mode was not released in {timeout:?}: {reason}");
                return Err(Error::refused(Code::Timeout, message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the key mode is released. Updates `reason` if an attempt has failed.
    async fn poll_release(&self, reason: &mut String) -> Result<bool> {
        let response = self.inner.scheduler.release_key_mode(Default::default()).await?;
        if !response.failure.is_empty() {
            *reason = response.failure;
        }

        if response.has_data {
            self.check_no_keys().await?;
            let round = self.collect_garbage(LIFE_TIME_MIN).await?;
            if round.is_some_and(|round| round.safe_point < round.target) {
                reason
                    .push_str(", and a backup, a transaction or another GC barrier holds GC back");
            }
        }
        Ok(response.released)
    }

    async fn check_no_keys(&self) -> Result<()> {
        let reject = |keys: &str| {
            let message = format!("cannot release the key mode: the cluster holds {keys}");
            Err(Error::refused(Code::KeyModeConflict, message))
        };

        if self.cluster_state().await?.key_mode == Some(KeyMode::Txn) {
            let has_keys = self.has_keys(KeyMode::Txn, KeyRange::all()).await?;
            return if has_keys { reject("transactional keys") } else { Ok(()) };
        }
        for cf in Cf::ALL {
            let raw = self.raw().with_cf(cf);
            if !raw.scan_with(KeyRange::all(), 1, Direction::Forward, true).await?.is_empty() {
                return reject(&format!("raw keys in column family {}", cf.name()));
            }
        }
        Ok(())
    }
}
