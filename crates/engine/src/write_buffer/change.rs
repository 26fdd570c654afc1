//! The net change to a key within one layer of the write buffer.
//!
//! Most locks are deleted while they are still buffered, and these locks should never reach the
//! backing engine. If their deletes were written to the backing engine, it would receive millions
//! of tombstones for keys that it never stored, and every lock scan would have to skip those
//! tombstones. A lock is therefore marked [`Change::New`] if its key does not exist in the snapshot
//! beneath the layer. Deleting a `New` lock removes its entry from the layer instead of recording a
//! tombstone.

use types::Bytes;

use crate::{
    ColumnFamily,
    arena::Arena,
    tree::{Tree, Value},
};

/// A buffered put or delete of one key. The change overrides the key's value in the underlying
/// snapshot. A put has the number of its batch, for `gaps.rs`.
#[derive(Clone, Debug)]
pub(super) enum Change {
    /// The key was written, and is known not to exist in the underlying snapshot. Deleting the key
    /// later therefore needs no tombstone.
    New(Bytes, u64),
    /// The key was written, and may also exist in the underlying snapshot.
    Put(Bytes, u64),
    /// The key was written through to the backing engine. A drain skips it, because the backing
    /// engine may have a newer value by then.
    Durable(Bytes),
    /// The key was deleted.
    Removed,
}

impl Change {
    fn is_new(&self) -> bool {
        matches!(self, Change::New(..))
    }

    /// Returns the key's new value, or `None` if it was deleted.
    pub(super) fn value(&self) -> Option<&Bytes> {
        match self {
            Change::New(value, _) | Change::Put(value, _) | Change::Durable(value) => Some(value),
            Change::Removed => None,
        }
    }
}

impl Value for Change {
    fn len(&self) -> usize {
        self.value().map_or(0, Bytes::len)
    }

    fn batch(&self) -> u64 {
        match self {
            Change::New(_, batch) | Change::Put(_, batch) => *batch,
            Change::Durable(_) | Change::Removed => 0,
        }
    }
}

/// The lock column family. The write buffer treats it specially, because most locks are deleted
/// before they would be written to the backing engine.
pub(super) const LOCK_CF: ColumnFamily = ColumnFamily::Lock;

/// Buffers a write to the lock column family in `changes`. Sets `key` to `value` in batch number
/// `batch`, or deletes the key if `value` is `None`.
///
/// `in_base` must be true if the key may exist in the snapshot beneath `changes`. If the key is
/// known not to exist there, a delete removes the buffered entry instead of recording a tombstone.
pub(super) fn write_lock(
    changes: &mut Tree<Change>,
    key: &Bytes,
    value: Option<Bytes>,
    batch: u64,
    in_base: bool,
    arena: &mut Arena,
) {
    if value.is_none() && changes.remove_if(key, Change::is_new) {
        return;
    }

    let change = |old: Option<&Change>| match value {
        Some(value) if old.map_or(!in_base, Change::is_new) => Change::New(value, batch),
        Some(value) => Change::Put(value, batch),
        None => Change::Removed,
    };
    changes.insert_with(key, || arena.owned(key), change);
}
