//! Write batches, the engine's unit of atomicity.

use types::{Bytes, KeyRange};

use crate::{ColumnFamily, Error, KEY_BYTES_MAX, Result, arena::Arena};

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

/// One write of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets a key to a value. An empty value is distinct from a missing key.
    Put(ColumnFamily, Bytes, Bytes),
    /// Deletes a key, if it exists.
    Delete(ColumnFamily, Bytes),
    /// Deletes all keys in a non-empty range.
    DeleteRange(ColumnFamily, KeyRange),
}

impl Op {
    /// Returns the column family that the operation writes to.
    pub fn cf(&self) -> ColumnFamily {
        let (Op::Put(cf, ..) | Op::Delete(cf, _) | Op::DeleteRange(cf, _)) = self;
        *cf
    }
}

/// A list of writes that are applied atomically. If a key is written more than once, the last write
/// wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    ops: Vec<Op>,
    bytes: usize,
    arena: Arena,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Makes room for `count` more operations.
    pub fn reserve(&mut self, count: usize) {
        self.ops.reserve(count);
    }

    /// Like [`WriteBatch::put`], but copies a small key and value into a buffer of the batch.
    pub fn put_copy(&mut self, cf: ColumnFamily, key: &[u8], value: &[u8]) {
        let key = self.arena.copy(key);
        let value = self.arena.copy(value);
        self.put(cf, key, value);
    }

    /// Sets `key` to `value`.
    pub fn put(
        &mut self,
        cf: impl Into<ColumnFamily>,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) {
        let key = key.into();
        let value = value.into();
        self.bytes += key.len() + value.len();
        self.ops.push(Op::Put(cf.into(), key, value));
    }

    /// Deletes `key`.
    pub fn delete(&mut self, cf: impl Into<ColumnFamily>, key: impl Into<Bytes>) {
        let key = key.into();
        self.bytes += key.len();
        self.ops.push(Op::Delete(cf.into(), key));
    }

    /// Deletes all keys in `range`.
    pub(crate) fn delete_range(&mut self, cf: ColumnFamily, range: KeyRange) {
        if !range.is_empty() {
            self.bytes += range.start.len() + range.end.len();
            self.ops.push(Op::DeleteRange(cf, range));
        }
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
        let mut lengths = self.ops.iter().filter_map(|op| match op {
            Op::Put(_, key, _) | Op::Delete(_, key) => Some(key.len()),
            Op::DeleteRange(..) => None,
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
