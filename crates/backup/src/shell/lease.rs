//! Leases in an object store, used for the writer's lock and for readers' pins.
//!
//! A lease is an object that its owner rewrites every [`RENEW_INTERVAL`]. The protocol never
//! compares clocks across machines. Another process watches the object for [`LEASE`], and treats
//! the owner as dead if the object has not changed.
//!
//! A conditional write that fails may still have been applied. If the response is lost, the retry
//! conflicts with the first attempt. After any failure, the owner therefore reads the object and
//! checks for its own token.

use std::{sync::Arc, time::Duration};

use object_store::{
    Error as StoreError, ObjectStore, ObjectStoreExt as _, PutMode, Result, UpdateVersion,
    path::Path,
};
use runtime::Rng;
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};
use types::sync::Mutex;

/// How long a lease stays valid without a renewal.
pub(super) const LEASE: Duration = Duration::from_secs(120);

/// How often the owner renews a lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(15);

/// The timeout for a request without a large body. The timeout is short, so that the owner has time
/// for another renewal after one renewal times out.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of attempts per request.
const ATTEMPTS: usize = 3;

/// The time at which the last successful renewal was sent, or `None` if the lease is not held.
pub(super) type LastRenewal = Arc<Mutex<Option<Instant>>>;

/// This process's handle to a lease object.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    store: Arc<dyn ObjectStore>,
    path: Path,
    /// A random token that identifies this owner. The lease object begins with this token for as
    /// long as this owner holds the lease.
    token: String,
    /// The time at which this handle was created. The lease object records each renewal time as
    /// milliseconds since this instant.
    epoch: Instant,
}

/// A version of the lease object that this owner wrote.
pub(super) struct OwnedVersion {
    version: UpdateVersion,
    sent_at: Instant,
}

/// The outcome of watching another process's lease.
pub(super) enum WatchOutcome {
    Released,
    Renewed,
    Abandoned(UpdateVersion),
}

/// A guard that keeps renewing a lease until it is dropped.
pub(super) struct RenewalGuard(AbortHandle);

impl Drop for RenewalGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Debug, thiserror::Error)]
#[error("no response within {} s", .0.as_secs())]
struct TimedOut(Duration);

impl Lease {
    pub(super) fn new(store: Arc<dyn ObjectStore>, path: Path) -> Lease {
        let token = format!("process {} {:016x} ", std::process::id(), Rng::from_entropy().u64());
        Lease { store, path, token, epoch: Instant::now() }
    }

    /// Acquires the lease. Takes the lease over if the current owner has not renewed it for
    /// [`LEASE`]. Returns `None` if a live owner holds the lease. A lease that this owner failed to
    /// release needs no wait.
    pub(super) async fn acquire(&self) -> Result<Option<OwnedVersion>> {
        let mut mode = PutMode::Create;
        let mut failures = 0;
        loop {
            let error = match self.write(mode.clone()).await {
                Ok(owned) => return Ok(Some(owned)),
                Err(error) => error,
            };
            if !is_conflict(&error) && !matches!(error, StoreError::Generic { .. }) {
                return Err(error);
            }

            // The write may have succeeded although it returned an error.
            match self.read_if_owned().await {
                Ok(Some(owned)) if owned.sent_at.elapsed() < RENEW_INTERVAL => {
                    return Ok(Some(owned));
                }
                // Another process may be about to take over, so only a renewal proves ownership.
                Ok(Some(stale)) if failures < ATTEMPTS => {
                    failures += 1;
                    mode = PutMode::Update(stale.version);
                    continue;
                }
                Ok(None) if failures < ATTEMPTS => failures += 1,
                Ok(None) if is_conflict(&error) => return Ok(None),
                Ok(_) | Err(_) => return Err(error),
            }

            if is_conflict(&error) {
                mode = match watch(&*self.store, &self.path).await? {
                    WatchOutcome::Released => PutMode::Create,
                    WatchOutcome::Renewed => return Ok(None),
                    WatchOutcome::Abandoned(version) => PutMode::Update(version),
                };
            }
        }
    }

    /// Probes the server with two conditional writes, and returns the name of a precondition header
    /// that the server ignores, if any. The caller must hold the lease, so that a correct server
    /// rejects both writes.
    pub(super) async fn ignored_condition(&self) -> Result<Option<&'static str>> {
        let stale = UpdateVersion { e_tag: Some(format!("\"{:032}\"", 0)), version: None };
        for (header, mode) in
            [("If-None-Match", PutMode::Create), ("If-Match", PutMode::Update(stale))]
        {
            match retrying(REQUEST_TIMEOUT, || self.put(mode.clone())).await {
                Ok(_) => return Ok(Some(header)),
                Err(error) if is_conflict(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Renews the lease in the background until another process takes it over. Publishes the time
    /// of each renewal in `renewed`.
    pub(super) fn keep_alive(self, mut owned: OwnedVersion, renewed: LastRenewal) -> RenewalGuard {
        let publish = move |sent_at| *renewed.lock() = sent_at;
        publish(Some(owned.sent_at));
        let task = tokio::spawn(async move {
            loop {
                sleep(RENEW_INTERVAL).await;
                owned = match self.write(PutMode::Update(owned.version.clone())).await {
                    Ok(next) => next,
                    // The write may have succeeded although it returned an error.
                    Err(_) => match self.read_if_owned().await {
                        Ok(Some(current)) => current,
                        Ok(None) => return publish(None),
                        // The owner is unknown, so publish no renewal and retry.
                        Err(_) => continue,
                    },
                };
                publish(Some(owned.sent_at));
            }
        });
        RenewalGuard(task.abort_handle())
    }

    /// Makes a single attempt to write the lease object, with the timeout [`REQUEST_TIMEOUT`].
    async fn write(&self, mode: PutMode) -> Result<OwnedVersion> {
        timeout(REQUEST_TIMEOUT, self.put(mode))
            .await
            .unwrap_or_else(|_| Err(timed_out(REQUEST_TIMEOUT)))
    }

    /// Writes the token and the current time to the lease object. The new time changes the object's
    /// ETag, so watchers can see that the owner is alive.
    async fn put(&self, mode: PutMode) -> Result<OwnedVersion> {
        let sent_at = Instant::now();
        let text = format!("{}{}\n", self.token, (sent_at - self.epoch).as_millis());
        let version = self.store.put_opts(&self.path, text.into(), mode.into()).await?.into();
        Ok(OwnedVersion { version, sent_at })
    }

    /// Reads the lease object. Returns `None` if it is missing or has another owner.
    async fn read_if_owned(&self) -> Result<Option<OwnedVersion>> {
        let read = retrying(REQUEST_TIMEOUT, || async {
            let found = self.store.get(&self.path).await?;
            let meta = found.meta.clone();
            Ok((UpdateVersion { e_tag: meta.e_tag, version: meta.version }, found.bytes().await?))
        });
        let (version, bytes) = match read.await {
            Err(StoreError::NotFound { .. }) => return Ok(None),
            read => read?,
        };
        let text = String::from_utf8_lossy(&bytes);
        let millis = text.strip_prefix(&self.token).and_then(|time| time.trim().parse().ok());
        Ok(millis.map(|millis| OwnedVersion {
            version,
            sent_at: self.epoch + Duration::from_millis(millis),
        }))
    }
}

/// Polls another process's lease until the lease is released, is renewed, or has been unchanged for
/// [`LEASE`].
pub(super) async fn watch(store: &dyn ObjectStore, path: &Path) -> Result<WatchOutcome> {
    let mut first = None;
    loop {
        let meta = match retrying(REQUEST_TIMEOUT, || store.head(path)).await {
            Err(StoreError::NotFound { .. }) => return Ok(WatchOutcome::Released),
            meta => meta?,
        };

        let (e_tag, since) = first.get_or_insert_with(|| (meta.e_tag.clone(), Instant::now()));
        if *e_tag != meta.e_tag {
            return Ok(WatchOutcome::Renewed);
        }
        if since.elapsed() >= LEASE {
            return Ok(WatchOutcome::Abandoned(UpdateVersion {
                e_tag: meta.e_tag,
                version: meta.version,
            }));
        }

        sleep(RENEW_INTERVAL / 3).await;
    }
}

/// Sends an idempotent request. Retries if the request exceeds `limit` or fails without a definite
/// response from the server.
pub(super) async fn retrying<T, F>(limit: Duration, request: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let attempt =
        || async { timeout(limit, request()).await.unwrap_or_else(|_| Err(timed_out(limit))) };
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(StoreError::Generic { .. }) => {}
            result => return result,
        }
    }
    attempt().await
}

fn timed_out(limit: Duration) -> StoreError {
    StoreError::Generic { store: "S3", source: Box::new(TimedOut(limit)) }
}

fn is_conflict(error: &StoreError) -> bool {
    matches!(error, StoreError::AlreadyExists { .. } | StoreError::Precondition { .. })
}
