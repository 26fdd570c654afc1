//! The net change to a key within one layer of the write buffer.
//!
//! Most locks are deleted before their layer is drained, and these locks should never reach the
//! backing engine. If their deletes were drained, the backing engine would receive millions of
//! tombstones for keys that it never stored, and every lock scan would have to skip those
//! tombstones. A lock that does not exist in the layer's base is therefore marked [`Change::New`].
//! Deleting a `New` lock removes its entry from the layer instead of recording a tombstone.

use types::Bytes;

use crate::{
    ColumnFamily,
    tree::{Tree, Value},
};

/// The change to a key relative to the layer's base snapshot.
#[derive(Clone, Debug)]
pub(super) enum Change {
    /// The key was written and is known not to exist in the base.
    New(Bytes),
    /// The key was written and may exist in the base.
    Put(Bytes),
    /// The key was deleted.
    Removed,
}

impl Change {
    /// Returns the key's new value, or `None` if it was deleted.
    pub(super) fn value(&self) -> Option<&Bytes> {
        match self {
            Change::New(value) | Change::Put(value) => Some(value),
            Change::Removed => None,
        }
    }
}

impl Value for Change {
    fn len(&self) -> usize {
        self.value().map_or(0, Bytes::len)
    }
}

/// The lock column family. Most of its keys are deleted before their layer is drained.
pub(super) const LOCK_CF: ColumnFamily = ColumnFamily::Lock;

/// Sets `key` in [`LOCK_CF`] to `value`, or deletes the key if `value` is `None`. `in_base` must be
/// true if the key may exist in the layer's base.
pub(super) fn write_lock(
    changes: &mut Tree<Change>,
    key: &Bytes,
    value: Option<Bytes>,
    in_base: bool,
) {
    let is_new = match changes.get(key) {
        Some(change) => matches!(change, Change::New(_)),
        None => !in_base,
    };
    match value {
        Some(value) if is_new => changes.insert(key, Change::New(value)),
        Some(value) => changes.insert(key, Change::Put(value)),
        None if is_new => changes.remove(key),
        None => changes.insert(key, Change::Removed),
    }
}
