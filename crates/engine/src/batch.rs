//! Write batches, the engine's unit of atomicity.

use types::Bytes;

use crate::{ColumnFamily, Error, KEY_BYTES_MAX, Result};

/// Keys and values smaller than this many bytes are copied before an engine keeps them in memory.
/// Keys and values arrive as slices of network buffers, and retaining a small slice would pin its
/// whole buffer.
const SHARE_BYTES_MIN: usize = 4 << 10;

/// Returns a version of `bytes` that can be retained without pinning a much larger buffer. Small
/// slices are copied and large slices are shared.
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
    /// True if all keys and values can be retained in memory without copying.
    are_owned: bool,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Creates an empty batch whose keys and values need no copying. The caller must only add keys
    /// and values that were returned by [`owned`].
    pub(crate) fn new_owned() -> WriteBatch {
        WriteBatch { are_owned: true, ..WriteBatch::default() }
    }

    /// Returns the function to apply to each key and value before retaining it in memory. The
    /// function calls [`owned`], unless the batch was created with
    /// [`new_owned`](WriteBatch::new_owned).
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
