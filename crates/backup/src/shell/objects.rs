//! Backup storage in an object store. Each file is an object whose key is the prefix followed by
//! the file name.
//!
//! Objects are written atomically. Only the process that holds the lease on the object `LOCK` may
//! write. A writer starts a write only within [`WRITE_WINDOW`] of its last renewal, and waits at
//! most [`WRITE_TIMEOUT`] for each write. The writer's last write therefore ends before another
//! process can take over the lock. A reader pins a file by holding a separate lease under
//! `readers/`.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture};
use object_store::{
    Error as StoreError, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutPayload, path::Path,
};
use runtime::{Rng, fs::FileLock};
use tokio::sync::Mutex;
use types::Bytes;

use super::{
    Pin, Storage,
    lease::{LEASE, LastRenewal, Lease, REQUEST_TIMEOUT, WatchOutcome, retrying, watch},
    repository::WriteLock,
};
use crate::{Error, Result};

/// The time after a lease renewal during which new writes may start.
const WRITE_WINDOW: Duration = Duration::from_secs(60);

/// The timeout for one write attempt.
const WRITE_TIMEOUT: Duration = LEASE.saturating_sub(WRITE_WINDOW);

const READERS: &str = "readers";

/// Backup storage under one prefix of an object store.
#[derive(Debug)]
pub struct ObjectStorage {
    name: String,
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    lock: WriteLock,
    /// The lock's lease, which keeps its token so that this handle recognizes it after an outage.
    /// The holder of the lock also holds the mutex, to exclude other users of this handle.
    lease: Arc<Mutex<Option<Lease>>>,
    /// The time of the last renewal of the lock.
    renewed: LastRenewal,
}

impl ObjectStorage {
    /// Creates a storage for the objects under `prefix` in `store`. `name` identifies the storage
    /// in messages.
    pub fn new(name: String, store: Arc<dyn ObjectStore>, prefix: Path) -> ObjectStorage {
        ObjectStorage {
            name,
            store,
            prefix,
            lock: WriteLock::BACKUP,
            lease: Arc::default(),
            renewed: Arc::default(),
        }
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    fn storage_error(&self, name: &str, reason: impl ToString) -> Error {
        let reason = server_message(&reason.to_string()).to_owned();
        Error::Storage { name: format!("{}/{name}", self.name), reason }
    }

    /// Runs an idempotent write. Each attempt first checks that this process still holds the lock.
    async fn write<T, F>(&self, name: &str, limit: Duration, request: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let written = retrying(limit, || async {
            let renewed = *self.renewed.lock();
            if renewed.is_none_or(|since| since.elapsed() >= WRITE_WINDOW) {
                return Ok(false);
            }
            request().await.map(|_| true)
        });
        match written.await {
            Ok(true) => Ok(()),
            Ok(false) => {
                Err(self.storage_error(name, "this process has lost the repository's lock"))
            }
            Err(error) => Err(self.storage_error(name, error)),
        }
    }

    /// Lists the leases that pin the file `name`.
    async fn pins(&self, name: &str) -> Result<Vec<String>> {
        let leases =
            self.list(READERS).await?.into_iter().map(|lease| format!("{READERS}/{lease}"));
        let prefix = pin_prefix(name);
        Ok(leases.filter(|lease| lease.starts_with(&prefix)).collect())
    }
}

/// Shortens an error to the `Message` element of the server's XML response, if it has one.
pub(super) fn server_message(error: &str) -> &str {
    let message = error.split_once("<Message>").and_then(|(_, rest)| rest.split_once("</Message>"));
    message.map_or(error, |(message, _)| message)
}

/// Returns the names of the objects directly in `dir`. Subdirectories belong to a nested repository,
/// and some servers list their objects despite a delimiter.
fn children(dir: &Path, objects: &[ObjectMeta]) -> Vec<String> {
    let child = |object: &ObjectMeta| {
        let mut parts = object.location.prefix_match(dir)?;
        let name = parts.next()?;
        parts.next().is_none().then(|| name.as_ref().to_owned())
    };
    objects.iter().filter_map(child).collect()
}

/// Returns the name prefix of the leases that pin the file `name`.
fn pin_prefix(name: &str) -> String {
    format!("{READERS}/{}.", name.replace('/', "."))
}

impl Storage for ObjectStorage {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<()>> {
        async move {
            let path = self.path(name);
            let payload = PutPayload::from(bytes);
            self.write(name, WRITE_TIMEOUT, || self.store.put(&path, payload.clone())).await
        }
        .boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>>> {
        async move {
            let read = async { self.store.get(&self.path(name)).await?.bytes().await };
            match read.await {
                Ok(bytes) => Ok(Some(bytes)),
                Err(StoreError::NotFound { .. }) => Ok(None),
                Err(error) => Err(self.storage_error(name, error)),
            }
        }
        .boxed()
    }

    fn list<'a>(&'a self, dir: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        async move {
            let path = self.path(dir);
            // The client library resumes an interrupted download, but not an interrupted listing,
            // so retry once.
            let list = || self.store.list_with_delimiter(Some(&path));
            let listed = list().or_else(|_| list()).await;
            let objects = listed.map_err(|error| self.storage_error(dir, error))?.objects;
            Ok(children(&path, &objects))
        }
        .boxed()
    }

    fn list_after<'a>(&'a self, dir: &'a str, after: &str) -> BoxFuture<'a, Result<Vec<String>>> {
        let path = self.path(dir);
        let listed = self.store.list_with_offset(Some(&path), &self.path(after)).try_collect();
        let list_all = move |error: StoreError| {
            tracing::debug!(%error, "cannot list from an offset; listing all objects");
            self.list(dir)
        };
        listed.map_ok(move |objects: Vec<_>| children(&path, &objects)).or_else(list_all).boxed()
    }

    fn remove<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        async move {
            let path = self.path(name);
            let removed = || async {
                match self.store.delete(&path).await {
                    Err(StoreError::NotFound { .. }) => Ok(()),
                    removed => removed,
                }
            };
            self.write(name, REQUEST_TIMEOUT, removed).await
        }
        .boxed()
    }

    fn pin<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Pin>> {
        async move {
            let name = format!("{}{:016x}", pin_prefix(name), Rng::from_entropy().u64());
            let store = Arc::clone(&self.store);
            let path = self.path(&name);
            let lease = Lease::new(Arc::clone(&store), path.clone());
            let owned = lease.acquire().await.map_err(|error| self.storage_error(&name, error))?;
            let owned = owned.ok_or_else(|| Error::InUse(self.name.clone()))?;
            let renewal_guard = lease.keep_alive(owned, LastRenewal::default());
            Ok(Pin::new(async move {
                drop(renewal_guard);
                // If the delete fails, a later prune removes the abandoned lease.
                let _ = store.delete(&path).await;
            }))
        }
        .boxed()
    }

    fn remove_unless_pinned<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool>> {
        async move {
            for pin in self.pins(name).await? {
                let outcome = watch(&*self.store, &self.path(&pin)).await;
                match outcome.map_err(|error| self.storage_error(&pin, error))? {
                    WatchOutcome::Renewed => return Ok(false),
                    WatchOutcome::Released => {}
                    WatchOutcome::Abandoned(_) => self.remove(&pin).await?,
                }
            }

            let Some(contents) = self.get(name).await? else { return Ok(true) };
            self.remove(name).await?;

            // A reader creates its pin first, and then checks that the file exists. If a reader saw
            // the file before the removal, the listing below shows that reader's pin, and the file
            // is written back.
            if self.pins(name).await?.is_empty() {
                return Ok(true);
            }
            self.put(name, contents.into()).await.map(|()| false)
        }
        .boxed()
    }

    fn for_log(&self) -> Arc<dyn Storage> {
        let storage = ObjectStorage::new(self.name(), Arc::clone(&self.store), self.prefix.clone());
        Arc::new(ObjectStorage { lock: WriteLock::LOG, ..storage })
    }

    fn lock(&self) -> BoxFuture<'_, Result<FileLock>> {
        async move {
            let path = self.path(self.lock.name);
            let Ok(mut held) = Arc::clone(&self.lease).try_lock_owned() else {
                return Err(Error::InUse(self.name.clone()));
            };
            let new_lease = || Lease::new(Arc::clone(&self.store), path.clone());
            let lease = held.get_or_insert_with(new_lease).clone();

            let owned =
                lease.acquire().await.map_err(|error| self.storage_error(self.lock.name, error))?;
            let owned = owned.ok_or_else(|| Error::InUse(self.name.clone()))?;
            let error = match lease.ignored_condition().await {
                Ok(None) => {
                    let renewal_guard = lease.keep_alive(owned, Arc::clone(&self.renewed));
                    return Ok(FileLock::new((renewal_guard, held)));
                }
                Ok(Some(header)) => Error::Unconditional { name: self.name.clone(), header },
                Err(error) => self.storage_error(self.lock.name, error),
            };
            // If the delete fails, the next writer takes over the lock when the lease expires.
            let _ = self.store.delete(&path).await;
            Err(error)
        }
        .boxed()
    }

    fn unlock(&self, lock: FileLock) -> BoxFuture<'_, ()> {
        drop(lock);
        // The delete must not remove a lease that another user of this handle has taken back.
        let held = self.lease.try_lock();
        async move {
            let Ok(_held) = held else { return };
            // If the delete fails, the next writer takes over the lock when the lease expires.
            let _ = self.remove(self.lock.name).await;
            *self.renewed.lock() = None;
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns two handles to the same storage, to simulate two processes.
    fn two_handles() -> [ObjectStorage; 2] {
        let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
        [(); 2].map(|()| {
            ObjectStorage::new("s3://b/p".to_owned(), Arc::clone(&store), Path::from("some/prefix"))
        })
    }

    #[tokio::test(start_paused = true)]
    async fn files_are_objects_under_prefix() {
        let [a, _] = two_handles();
        let lock = a.lock().await.unwrap();
        a.put("pieces/1", b"one".to_vec()).await.unwrap();
        a.put("pieces/2", Vec::new()).await.unwrap();
        a.put("backups/1", Vec::new()).await.unwrap();
        assert_eq!(a.list("pieces").await.unwrap(), ["1", "2"]);
        assert_eq!(a.get("pieces/1").await.unwrap(), Some("one".into()));

        a.remove("pieces/1").await.unwrap();
        a.remove("pieces/1").await.unwrap();
        assert_eq!(a.get("pieces/1").await.unwrap(), None);
        let all = a.store.list(None).map_ok(|object| object.location.to_string());
        let all: Vec<String> = all.try_collect().await.unwrap();
        assert_eq!(all, ["some/prefix/LOCK", "some/prefix/backups/1", "some/prefix/pieces/2"]);

        a.unlock(lock).await;
        assert!(
            a.put("pieces/3", Vec::new()).await.is_err(),
            "a write without the lock should fail"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn pin_protects_file_until_released_or_abandoned() {
        let [writer, reader] = two_handles();
        let _lock = writer.lock().await.unwrap();
        for name in ["backups/1", "backups/2", "backups/11"] {
            writer.put(name, b"manifest".to_vec()).await.unwrap();
        }
        let first = reader.pin("backups/1").await;
        let second = reader.pin("backups/2").await;
        sleep(10 * LEASE).await;
        assert_eq!(writer.remove_unless_pinned("backups/1").await, Ok(false));
        assert_eq!(writer.remove_unless_pinned("backups/11").await, Ok(true));
        first.unwrap().release().await;
        assert_eq!(writer.remove_unless_pinned("backups/1").await, Ok(true));
        drop(second);
        assert_eq!(writer.remove_unless_pinned("backups/2").await, Ok(true));
        assert_eq!(writer.list("backups").await.unwrap(), [""; 0]);
        assert_eq!(writer.list(READERS).await.unwrap(), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn renewed_lock_excludes_other_writers() {
        let [a, b] = two_handles();
        let lock = a.lock().await.unwrap();
        sleep(10 * LEASE).await;
        assert_eq!(b.lock().await.unwrap_err(), Error::InUse("s3://b/p".to_owned()));
        a.put("backups/1", Vec::new()).await.unwrap();
        a.unlock(lock).await;
        let lock = b.lock().await.unwrap();
        b.put("backups/2", Vec::new()).await.unwrap();
        assert!(a.put("backups/3", Vec::new()).await.is_err());
        b.unlock(lock).await;
    }

    #[tokio::test(start_paused = true)]
    async fn writer_takes_back_its_unreleased_lock_without_waiting() {
        let [a, b] = two_handles();
        drop(a.lock().await.unwrap());
        for outage in [Duration::ZERO, WRITE_WINDOW, 10 * LEASE] {
            sleep(outage).await;
            let started = Instant::now();
            let _lock = a.lock().await.unwrap();
            a.put("backups/1", Vec::new()).await.unwrap();
            assert_eq!(started.elapsed(), Duration::ZERO);
            assert!(matches!(a.lock().await, Err(Error::InUse(_))));
        }

        let _lock = b.lock().await.unwrap();
        assert!(matches!(a.lock().await, Err(Error::InUse(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn stale_writer_stops_before_lock_takeover() {
        let [a, b] = two_handles();
        drop(a.lock().await.unwrap());
        a.put("backups/1", Vec::new()).await.unwrap();

        let started = Instant::now();
        let next = async {
            let lock = b.lock().await.unwrap();
            (lock, started.elapsed())
        };
        let last = async {
            let mut last = Duration::ZERO;
            while a.put("backups/1", Vec::new()).await.is_ok() {
                last = started.elapsed();
                sleep(Duration::from_secs(1)).await;
            }
            last
        };

        let ((_lock, takeover), last) = tokio::join!(next, last);
        assert!(
            last + WRITE_TIMEOUT < takeover,
            "the last write started at {last:?}, too close to the takeover at {takeover:?}"
        );
        b.put("backups/2", Vec::new()).await.unwrap();
    }
}
