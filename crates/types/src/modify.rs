//! The individual modifications that make up a write.

use crate::{Bytes, Cf, KeyRange};

/// A single modification. A write is a list of modifications that are applied atomically and in
/// order.
///
/// Keys and values are in stored form (docs/internals/formats.md).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Modify {
    /// Sets `key` to `value`, replacing any existing value. An empty value is valid and does not
    /// delete the key.
    Put {
        /// The column family to write to.
        cf: Cf,
        /// The stored key.
        key: Bytes,
        /// The stored value.
        value: Bytes,
    },
    /// Deletes `key` if it exists.
    Delete {
        /// The column family to delete from.
        cf: Cf,
        /// The stored key.
        key: Bytes,
    },
    /// Deletes all keys in `range`.
    DeleteRange {
        /// The column family to delete from.
        cf: Cf,
        /// The range of stored keys. An empty end is unbounded.
        range: KeyRange,
    },
}

impl Modify {
    /// Returns the total size of the keys and values, which is used for limits and batching.
    pub fn size(&self) -> usize {
        match self {
            Modify::Put { key, value, .. } => key.len() + value.len(),
            Modify::Delete { key, .. } => key.len(),
            Modify::DeleteRange { range, .. } => range.start.len() + range.end.len(),
        }
    }
}
