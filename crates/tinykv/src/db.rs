//! An embedded database that runs in the current process and opens no sockets.

use std::{path::Path, sync::Arc};

use server::{Config, Roles, Server, config::EngineKind};
use storage::{KvPair, RawScan, Storage};
use tokio::runtime::Runtime;
use types::{ApiMode, ApiVersion, Bytes, Code, ErrorClass, PeerId, Region, RequestContext, limits};

use crate::{Cf, Error, Result, cluster::stop_runtime};

/// The maximum number of retries after a transient region error. Retries are `RETRY_INTERVAL`
/// apart.
const ATTEMPTS_MAX: u32 = 5_000;
const RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_millis(1);

/// The length of the key prefix in API mode v2: one mode byte and a three-byte keyspace ID.
const KEYSPACE_PREFIX: usize = 4;

/// Configures and opens a [`Db`]. Created by [`Db::builder`].
#[derive(Clone, Debug)]
pub struct DbBuilder {
    config: Config,
}

impl DbBuilder {
    /// Sets the combined memory budget for caches and buffers, in bytes.
    pub fn memory_limit(mut self, bytes: u64) -> DbBuilder {
        self.config.memory.limit = server::config::ByteSize(bytes);
        self
    }

    /// Enables TTL support (API mode v1ttl). The mode cannot be changed once the database has been
    /// created.
    pub fn with_ttl(mut self) -> DbBuilder {
        self.config.storage.api = ApiMode::V1Ttl;
        self
    }

    /// Modifies the [`Config`] directly, for settings that have no builder method.
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> DbBuilder {
        change(&mut self.config);
        self
    }

    /// Opens the database in `dir`, creating the database if it does not exist.
    ///
    /// # Errors
    /// Returns an error if the directory is in use by another process, is corrupt, has a newer
    /// format or contains files that tinykv did not create.
    pub fn open(mut self, dir: impl AsRef<Path>) -> Result<Db> {
        self.config.node.data_dir = dir.as_ref().to_path_buf();
        let runtime = crate::runtime(1)?;
        let config = self.config;
        // Start the server on the new runtime and wait on a channel. `block_on` would panic if the
        // calling thread belongs to another runtime.
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        runtime.spawn(async move {
            let _ = sender.send(Server::start(config, Roles::ALL).await);
        });
        let server = receiver.recv().map_err(|_| {
            Error::new(Code::Bug, "database startup task exited without a result")
        })??;
        let storage = server.storage().expect("server should have the store role").clone();
        Ok(Db { storage, server: Some(server), runtime: Some(Arc::new(runtime)) })
    }
}

/// An embedded, ordered key-value database on disk.
///
/// Writes return once they are durable. Concurrent writes from several threads share an fsync. The
/// database directory has the same layout as a cluster's data directory, so `tinykv dev --data DIR`
/// can serve the same data later.
///
/// In API mode v2, keys must include the keyspace prefix, as they do in RPCs.
#[derive(Debug)]
pub struct Db {
    storage: Storage,
    server: Option<Server>,
    runtime: Option<Arc<Runtime>>,
}

impl Db {
    /// Returns a builder for opening a database with custom settings.
    pub fn builder() -> DbBuilder {
        let mut config = Config::default();
        config.storage.engine = EngineKind::Fjall;
        // Empty addresses disable the listeners.
        config.server.addr = String::new();
        config.server.status_addr = String::new();
        config.scheduler.addr = String::new();
        DbBuilder { config }
    }

    /// Opens the database in `dir` with default settings, creating the database if it does not
    /// exist.
    ///
    /// # Errors
    /// Returns the same errors as [`DbBuilder::open`].
    pub fn open(dir: impl AsRef<Path>) -> Result<Db> {
        Db::builder().open(dir)
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        let key = key.as_ref();
        self.run_for_key(key, |context| self.storage.view()?.raw_get(context, "", key))
    }

    /// Sets `key` to `value`.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        self.put_with_ttl(key, value, 0)
    }

    /// Sets `key` to `value` with a TTL of `ttl_s` seconds. A TTL of 0 means that the key never
    /// expires.
    pub fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl_s: u64,
    ) -> Result<()> {
        let (key, value) = (key.into(), value.into());
        self.run_for_key(&key, |context| {
            self.storage.raw_put(context, "", key.clone(), value.clone(), ttl_s).wait()
        })
    }

    /// Deprecated alias for [`Self::put_with_ttl`].
    #[deprecated(note = "renamed to `put_with_ttl`")]
    pub fn put_for(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl_s: u64,
    ) -> Result<()> {
        self.put_with_ttl(key, value, ttl_s)
    }

    /// Deletes `key`. Does nothing if the key does not exist.
    pub fn delete(&self, key: impl Into<Bytes>) -> Result<()> {
        let key = key.into();
        self.run_for_key(&key, |context| self.storage.raw_delete(context, "", key.clone()).wait())
    }

    /// Atomically sets `key` to `new` if its current value equals `expected`.
    ///
    /// An `expected` of `None` requires that the key does not exist. A `new` of `None` deletes the
    /// key. Returns whether the swap succeeded, and the previous value.
    pub fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<(bool, Option<Bytes>)> {
        let key = key.into();
        let swapped = self.run_for_key(&key, |context| {
            let (key, expected, new) = (key.clone(), expected.clone(), new.clone());
            self.storage.raw_compare_and_swap(context, "", key, expected, new, 0).wait()
        })?;
        Ok((swapped.succeeded, swapped.previous))
    }

    /// Returns up to `limit` key-value pairs in the range `[start, end)`, in key order. An empty
    /// `end` means no upper bound.
    ///
    /// The whole result is held in memory. To fetch the next page, scan again from just after the
    /// last key returned.
    pub fn scan(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let (mut start, end): (Bytes, Bytes) = (start.into(), end.into());
        let mut results = Vec::new();
        loop {
            let remaining = limit - results.len();
            let scan = RawScan {
                start: start.clone(),
                end: end.clone(),
                limit: remaining,
                ..RawScan::default()
            };
            let (pairs, region) = self
                .run_in_region(&start, |context| self.storage.view()?.raw_scan(context, &scan))?;
            results.extend(pairs.into_iter().map(|KvPair { key, value }| (key, value)));
            match self.user_bound(&start, &region.range.end) {
                Some(next) if results.len() < limit && (end.is_empty() || next < end) => {
                    start = next
                }
                _ => return Ok(results),
            }
        }
    }

    /// Deletes all keys in the range `[start, end)`. An empty `end` means no upper bound.
    pub fn delete_range(&self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<()> {
        let (mut start, end): (Bytes, Bytes) = (start.into(), end.into());
        loop {
            let mut next = None;
            self.run_in_region(&start, |context| {
                let region = self.storage.region_at(&self.encode_key(&start));
                let bound = region.and_then(|region| self.user_bound(&start, &region.range.end));
                next = bound.filter(|bound| end.is_empty() || *bound < end);
                let delete_end = next.clone().unwrap_or_else(|| end.clone());
                let cf = Cf::Default.name();
                self.storage.raw_delete_range(context, cf, start.clone(), delete_end).wait()
            })?;
            match next {
                Some(next) => start = next,
                None => return Ok(()),
            }
        }
    }

    /// Flushes all data to disk and closes the database. Dropping a `Db` also closes it, but
    /// ignores any error.
    pub fn close(mut self) -> Result<()> {
        self.stop()
    }

    /// Runs `operation` against the region that contains `key`.
    fn run_for_key<T>(
        &self,
        key: &[u8],
        operation: impl FnMut(&RequestContext) -> storage::Result<T>,
    ) -> Result<T> {
        self.run_in_region(key, operation).map(|(output, _)| output)
    }

    /// Runs `operation` against the region that contains `key`, retrying on transient region
    /// errors. Returns the output and the region.
    fn run_in_region<T>(
        &self,
        key: &[u8],
        mut operation: impl FnMut(&RequestContext) -> storage::Result<T>,
    ) -> Result<(T, Arc<Region>)> {
        let encoded_key = self.encode_key(key);
        let ident = self.storage.ident();
        let api_version = match ident.api {
            ApiMode::V1 => ApiVersion::V1,
            ApiMode::V1Ttl => ApiVersion::V1Ttl,
            ApiMode::V2 => ApiVersion::V2,
        };
        let mut attempts = 0;
        loop {
            let region = self.storage.region_at(&encoded_key).unwrap_or_default();
            let context = RequestContext {
                cluster_id: ident.cluster_id,
                region_id: region.id,
                epoch: Some(region.epoch),
                peer_id: region
                    .peer_on(ident.store_id)
                    .map_or_else(PeerId::default, |peer| peer.id),
                store_id: ident.store_id,
                api_version,
                replica_read: false,
                stale_read: false,
                allowed_on_almost_full: false,
            };
            match operation(&context) {
                Ok(output) => return Ok((output, region)),
                Err(error) if attempts < ATTEMPTS_MAX && is_transient(&error) => {
                    attempts += 1;
                    std::thread::park_timeout(RETRY_INTERVAL);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn encode_key(&self, key: &[u8]) -> Bytes {
        match self.storage.ident().api {
            ApiMode::V1 | ApiMode::V1Ttl => Bytes::copy_from_slice(key),
            ApiMode::V2 => types::key::encode(key),
        }
    }

    /// Converts `bound`, the end key of the region that contains `start`, to a user key. Returns
    /// `None` if a range operation should not continue into the next region.
    fn user_bound(&self, start: &[u8], bound: &Bytes) -> Option<Bytes> {
        if bound.is_empty() {
            return None;
        }
        match self.storage.ident().api {
            ApiMode::V1 | ApiMode::V1Ttl => Some(bound.clone()),
            // A range operation never leaves the keyspace of its start key.
            ApiMode::V2 => types::key::decode_exact(bound)
                .filter(|bound| bound.get(..KEYSPACE_PREFIX) == start.get(..KEYSPACE_PREFIX))
                .map(Bytes::from),
        }
    }

    fn stop(&mut self) -> Result<()> {
        let (Some(server), Some(runtime)) = (self.server.take(), self.runtime.take()) else {
            return Ok(());
        };
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        runtime.spawn(async move {
            server.shutdown(limits::DRAIN_TIMEOUT).await;
            let _ = sender.send(());
        });
        let stopped = receiver.recv();
        stop_runtime(runtime);
        stopped
            .map_err(|_| Error::new(Code::Bug, "database shutdown task exited before completing"))
    }
}

/// Returns whether the error is worth retrying, e.g. because the region is splitting or has no
/// leader yet.
fn is_transient(error: &storage::Error) -> bool {
    matches!(error.class(), ErrorClass::Reroute | ErrorClass::BackOff)
}

impl Drop for Db {
    fn drop(&mut self) {
        // Ignore the error. If a failure affected a write, the caller of that write has already
        // received the error.
        let _ = self.stop();
    }
}
