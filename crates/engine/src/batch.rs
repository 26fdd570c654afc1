//! Write batches, the engine's unit of atomicity.

use types::Bytes;

use crate::{ColumnFamily, Error, KEY_BYTES_MAX, Result};

/// Keys and values smaller than this many bytes are copied before an engine keeps them in memory.
/// They arrive as slices of large network buffers, and keeping even a small slice would prevent its
/// whole buffer from being freed.
const SHARE_BYTES_MIN: usize = 4 << 10;

/// Returns the contents of `bytes` in a form that is suitable for keeping in memory. A small slice
/// is copied, so that it does not keep a much larger buffer alive. A large slice is shared without
/// copying.
pub(crate) fn owned(bytes: &Bytes) -> Bytes {
    if bytes.len() < SHARE_BYTES_MIN { Bytes::copy_from_slice(bytes) } else { bytes.clone() }
}

/// A write to a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets a key to a value. An empty value is distinct from a missing key.
    Put(ColumnFamily, Bytes, Bytes),
    /// Deletes a key, if it exists.
    Delete(ColumnFamily, Bytes),
}

/// A list of writes that are applied atomically. If a key is written more than once, the last write
/// wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    ops: Vec<Op>,
    bytes: usize,
    /// True if all keys and values have already been passed through [`owned`], so an engine can
    /// keep them in memory without copying them again.
    are_owned: bool,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Creates an empty batch whose keys and values an engine can keep in memory without copying.
    /// The caller must only add keys and values that were returned by [`owned`].
    pub(crate) fn new_owned() -> WriteBatch {
        WriteBatch { are_owned: true, ..WriteBatch::default() }
    }

    /// Returns the function that an engine applies to each key and value of this batch before
    /// keeping it in memory. The function normally calls [`owned`]. If the batch was created with
    /// [`new_owned`](WriteBatch::new_owned), the function returns its argument unchanged.
    pub(crate) fn to_owned_fn(&self) -> fn(Bytes) -> Bytes {
        if self.are_owned { |bytes| bytes } else { |bytes| owned(&bytes) }
    }

    /// Sets `key` to `value`.
    pub fn put(
        &mut self,
        cf: impl Into<ColumnFamily>,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) {
        let (key, value) = (key.into(), value.into());
        self.bytes += key.len() + value.len();
        self.ops.push(Op::Put(cf.into(), key, value));
    }

    /// Deletes `key`.
    pub fn delete(&mut self, cf: impl Into<ColumnFamily>, key: impl Into<Bytes>) {
        let key = key.into();
        self.bytes += key.len();
        self.ops.push(Op::Delete(cf.into(), key));
    }

    /// Returns the operations in order.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Consumes the batch and returns its operations in order.
    pub fn into_ops(self) -> Vec<Op> {
        self.ops
    }

    /// Rejects empty and oversized keys. Callers normally validate keys much earlier. This check
    /// ensures that an invalid key can never make an engine panic or lose a write.
    pub(crate) fn check(&self) -> Result<()> {
        let mut lengths = self.ops.iter().map(|op| match op {
            Op::Put(_, key, _) | Op::Delete(_, key) => key.len(),
        });
        match lengths.find(|len| !(1..=KEY_BYTES_MAX).contains(len)) {
            None => Ok(()),
            Some(len) => Err(Error::KeyLength { len }),
        }
    }

    /// Returns the total size of the keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns true if the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}
