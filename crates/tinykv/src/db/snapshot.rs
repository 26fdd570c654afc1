//! Read-only views of a database at one point in time.
//!
//! A snapshot is an engine snapshot, which covers all regions. Splits, merges, compactions and the
//! removal of expired keys therefore cannot change it.

use std::{collections::HashMap, fmt, sync::Arc};

use client::TimeToLive;
use storage::View;
use types::{
    Bytes, KeyRange,
    sync::{Mutex, RwLock},
};

use super::{
    Iter, bounds,
    store::{Store, closed_error},
    ttl,
};
use crate::Result;

/// A read-only view of a [`Db`](super::Db) at one point in time. Keys with a TTL do not expire in
/// it.
///
/// Taking and cloning a snapshot is cheap. The database keeps the memory and disk space of the data
/// that a snapshot sees, so drop snapshots that are no longer needed.
#[derive(Clone)]
pub struct Snapshot(Arc<Registered>);

/// A view that the database can revoke.
type Revocable = RwLock<Option<View>>;

struct Registered {
    store: Arc<Store>,
    view: Arc<Revocable>,
}

/// The views of a database's open snapshots, by address.
#[derive(Default)]
pub(super) struct OpenSnapshots {
    views: Mutex<HashMap<usize, Arc<Revocable>>>,
}

impl Snapshot {
    pub(super) fn new(store: &Arc<Store>, view: View) -> Snapshot {
        let view = Arc::new(RwLock::new(Some(view)));
        store.snapshots.views.lock().insert(Arc::as_ptr(&view).addr(), Arc::clone(&view));
        Snapshot(Arc::new(Registered { store: Arc::clone(store), view }))
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        let key = key.as_ref();
        self.read(|view| view.local_get(key))
    }

    /// Returns the time that `key` had left when the snapshot was taken.
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<TimeToLive> {
        self.read(|view| view.local_key_ttl(key.as_ref())).map(ttl::remaining)
    }

    /// Returns the number of keys in `range`. The time is proportional to that number.
    ///
    /// # Errors
    /// Returns the same errors as [`Snapshot::range`].
    pub fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        let range = bounds::checked(self.0.store.api(), range.into())?;
        self.read(|view| view.local_count(&range))
    }

    /// Returns an iterator over all key-value pairs.
    pub fn iter(&self) -> Result<Iter> {
        self.range(..)
    }

    /// Returns an iterator over the key-value pairs in `range`.
    ///
    /// # Errors
    /// Returns an error if the range starts after its end, or if a bound is too long.
    pub fn range(&self, range: impl Into<KeyRange>) -> Result<Iter> {
        Iter::new(self.clone(), bounds::checked(self.0.store.api(), range.into())?)
    }

    /// Returns an iterator over the pairs whose keys start with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Iter> {
        self.range(KeyRange::prefix(prefix))
    }

    /// Calls `read` with the view, unless the database is closed.
    pub(super) fn read<T>(&self, read: impl FnOnce(&View) -> storage::Result<T>) -> Result<T> {
        let view = self.0.view.read();
        Ok(read(view.as_ref().ok_or_else(closed_error)?)?)
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").finish_non_exhaustive()
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        // Release the view first, so that a concurrent close cannot return while it exists.
        revoke(&self.view);
        self.store.snapshots.views.lock().remove(&Arc::as_ptr(&self.view).addr());
    }
}

impl OpenSnapshots {
    /// Waits for the reads in flight, and releases all engine snapshots.
    pub(super) fn revoke_all(&self) {
        for view in self.views.lock().values() {
            revoke(view);
        }
    }
}

fn revoke(view: &Revocable) {
    *view.write() = None;
}
