//! Chooses the default kind of key, finds keys of the other kind, and releases the key mode.
//!
//! The scheduler decides whether a release is safe (`scheduler/key_mode.rs`). The
//! client retries, and runs GC to remove the versions of deleted keys.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};
use types::{ApiMode, Bytes, Cf, Code, KeyMode, KeyRange};

use super::{Client, gc::LIFE_TIME_MIN, keyspace::Scope, wire};
use crate::{Direction, Error, Result, key_mode::DEFAULT_KEYSPACE};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest delay that a search for the other kind of key adds to a call.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Fetches the kind of key that the command line and the JSON API use unless a request names one.
    ///
    /// | API mode | Default |
    /// |---|---|
    /// | v1 | The pinned key mode, or transactional keys before the first write |
    /// | v1ttl | Raw keys |
    /// | v2 | The [default](crate::Keyspace::default_key_mode) of this client's keyspace |
    ///
    /// The course's standalone server defaults to raw keys before its first write.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable, or if the keyspace's config is invalid.
    /// Returns [`Code::Unsupported`] on [TiKV](Client::is_tikv), which records no key mode.
    pub async fn default_key_mode(&self) -> Result<KeyMode> {
        self.require_tinykv()?;
        self.wait_for_scope(self.inner.call.timeout).await?;
        let keyspace = match self.scope() {
            Scope::V1 if self.api_mode() == ApiMode::V1Ttl => return Ok(KeyMode::Raw),
            Scope::V1 => {
                let state = self.inner.scheduler.get_cluster_state().await?;
                let unpinned = if state.prefers_raw_keys { KeyMode::Raw } else { KeyMode::Txn };
                return Ok(wire::key_mode(state.key_mode).unwrap_or(unpinned));
            }
            Scope::Keyspace(id) => id,
            Scope::FullKeys => DEFAULT_KEYSPACE,
        };
        self.keyspace_by_id(keyspace).await?.default_key_mode()
    }

    /// Returns the first key in `range` that a request for keys of the kind `used` cannot see. Only
    /// API mode v2 has both kinds, so the call sends no request in the other modes.
    #[doc(hidden)]
    pub fn first_missed_key(
        &self,
        used: KeyMode,
        range: KeyRange,
    ) -> BoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(async move {
            if self.layout().keyspace().is_none() {
                return Ok(None);
            }
            self.first_key(used.other(), range).await
        })
    }

    /// Returns the other kind of key if `range` has such keys, but none of the kind `used`. Only API
    /// mode v2 needs this search. It serves hints, so a failure only gives `None`.
    #[doc(hidden)]
    pub fn missed_key_mode(
        &self,
        used: KeyMode,
        range: KeyRange,
    ) -> BoxFuture<'_, Option<KeyMode>> {
        Box::pin(async move {
            let search = async {
                Ok(self.first_missed_key(used, range.clone()).await?.is_some()
                    && self.first_key(used, range).await?.is_none())
            };

            match timeout(SEARCH_TIMEOUT.min(self.inner.call.timeout), search).await {
                Ok(Result::<bool>::Ok(is_missed)) => is_missed.then_some(used.other()),
                failure => {
                    tracing::debug!(?failure, "cannot search for the other kind of key");
                    None
                }
            }
        })
    }

    /// Returns the first key of the kind `mode` in `range`.
    #[doc(hidden)]
    pub async fn first_key(&self, mode: KeyMode, range: KeyRange) -> Result<Option<Bytes>> {
        let first = match mode {
            KeyMode::Raw => self.raw().scan_with(range, 1, Direction::Forward, true).await?,
            KeyMode::Txn => {
                let snapshot = self.txn().snapshot(self.timestamp().await?);
                snapshot.scan_with(range, 1, Direction::Forward, true).await?
            }
        };
        Ok(first.into_iter().next().map(|pair| pair.key))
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
            let has_keys = self.first_key(KeyMode::Txn, KeyRange::all()).await?.is_some();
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
