//! Key-value requests, their outcomes, and the checks that need no state.

use std::{
    ops::{Bound, RangeBounds, RangeInclusive},
    sync::Arc,
};

use types::Bytes;

use super::{
    KeyValue, LeaseId, Rejection, Revision, SafePointKey,
    limits::{BRANCH_OPS_MAX, KEY_BYTES_MAX, REQUEST_BYTES_MAX, TXN_OPS_MAX},
};

/// One key or a range of keys, in etcd's notation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    /// The first key.
    pub start: Bytes,
    /// The exclusive end. An empty end selects only `start`, and a zero byte means no end.
    pub end: Bytes,
}

/// Runs `success` if all comparisons hold, and `failure` otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The comparisons. Those of a nested transaction also see the state before the request.
    pub compares: Vec<Compare>,
    /// The operations to run if all comparisons hold.
    pub success: Vec<Op>,
    /// The operations to run otherwise.
    pub failure: Vec<Op>,
}

/// A condition that every selected key must meet. If no key exists, the numeric fields count as 0
/// and a comparison of the value fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The keys to compare.
    pub keys: Keys,
    /// The required relation of the stored field to the operand.
    pub relation: Relation,
    /// The field and the operand.
    pub field: Field,
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The field equals the operand.
    Equal,
    /// The field differs from the operand.
    NotEqual,
    /// The field is less than the operand.
    Less,
    /// The field is greater than the operand.
    Greater,
}

/// A field of [`KeyValue`], with the operand to compare it to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Field {
    /// [`KeyValue::version`].
    Version(i64),
    /// [`KeyValue::create_revision`].
    Create(Revision),
    /// [`KeyValue::mod_revision`].
    Mod(Revision),
    /// [`KeyValue::value`].
    Value(Bytes),
    /// [`KeyValue::lease`].
    Lease(LeaseId),
}

/// An operation in a transaction. It sees the writes of the operations before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads keys.
    Range(Range),
    /// Writes a key.
    Put(Put),
    /// Deletes keys.
    Delete(Delete),
    /// Runs a nested transaction.
    Txn(Txn),
}

/// A read. The keys are filtered, then sorted, and then limited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    /// The keys to read.
    pub keys: Keys,
    /// The revision to read at, or `None` for the current state.
    pub revision: Option<Revision>,
    /// Only keys with a creation revision in this range are returned.
    pub created: RangeInclusive<Revision>,
    /// Only keys with a modification revision in this range are returned.
    pub modified: RangeInclusive<Revision>,
    /// The order of the keys. Ties stay in ascending key order.
    pub sort: Sort,
    /// The maximum number of keys to return.
    pub limit: usize,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to return only the count.
    pub count_only: bool,
}

/// The order of a read's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sort {
    /// The smallest comes first.
    Ascending(SortTarget),
    /// The largest comes first.
    Descending(SortTarget),
}

/// The field of [`KeyValue`] to sort by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortTarget {
    /// [`KeyValue::key`].
    Key,
    /// [`KeyValue::version`].
    Version,
    /// [`KeyValue::create_revision`].
    Create,
    /// [`KeyValue::mod_revision`].
    Mod,
    /// [`KeyValue::value`].
    Value,
}

/// A write of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// The value, or `None` to keep the current value.
    pub value: Option<Bytes>,
    /// The lease, or `None` to keep the current lease.
    pub lease: Option<LeaseId>,
    /// Whether to return the previous pair.
    pub prev_kv: bool,
}

/// A deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delete {
    /// The keys to delete.
    pub keys: Keys,
    /// Whether to return the deleted pairs.
    pub prev_kv: bool,
}

/// The result of an [`Op`]. `revision` is the current revision right after the operation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of etcd's responses")]
pub enum Outcome {
    /// `count` ignores the filters and the limit. `more` is set if the limit dropped keys.
    Range { revision: Revision, kvs: Vec<Arc<KeyValue>>, count: usize, more: bool },
    /// `prev_kv` is set if it was requested and the key existed.
    Put { revision: Revision, prev_kv: Option<Arc<KeyValue>> },
    /// `prev_kvs` is empty unless it was requested.
    Delete { revision: Revision, deleted: usize, prev_kvs: Vec<Arc<KeyValue>> },
    /// `outcomes` has one element for each operation of the branch that ran.
    Txn { succeeded: bool, outcomes: Vec<Outcome> },
}

impl Keys {
    /// Selects one key.
    pub fn one(key: impl Into<Bytes>) -> Keys {
        Keys { start: key.into(), end: Bytes::new() }
    }

    /// Selects the keys that start with `prefix`.
    pub fn with_prefix(prefix: &[u8]) -> Keys {
        let end = Bytes::from(types::key::prefix_end(prefix));
        let end = if end.is_empty() { Bytes::from_static(&[0]) } else { end };
        Keys { start: Bytes::copy_from_slice(prefix), end }
    }

    /// Returns whether `key` is selected.
    pub fn contains(&self, key: &[u8]) -> bool {
        RangeBounds::<[u8]>::contains(&self.bounds(), key)
    }

    /// Returns bounds whose end is never before their start, as `BTreeMap::range` requires.
    pub(super) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let start = &self.start[..];
        let end = match &self.end[..] {
            [] => Bound::Included(start),
            [0] => Bound::Unbounded,
            end => Bound::Excluded(end.max(start)),
        };
        (Bound::Included(start), end)
    }

    fn bytes(&self) -> usize {
        self.start.len() + self.end.len()
    }
}

impl Range {
    /// Returns a read of all current pairs in `keys`, in key order.
    pub fn new(keys: Keys) -> Range {
        Range {
            keys,
            revision: None,
            created: Revision::MIN..=Revision::MAX,
            modified: Revision::MIN..=Revision::MAX,
            sort: Sort::Ascending(SortTarget::Key),
            limit: usize::MAX,
            keys_only: false,
            count_only: false,
        }
    }
}

impl From<Op> for Txn {
    fn from(op: Op) -> Txn {
        Txn { success: vec![op], ..Txn::default() }
    }
}

impl Txn {
    /// Returns the operations of both branches and of all nested transactions.
    pub fn ops(&self) -> Vec<&Op> {
        self.success.iter().chain(&self.failure).flat_map(Op::flatten).collect()
    }

    /// Returns the keys that any comparison or read selects, in either branch.
    pub fn reads(&self) -> Vec<&Keys> {
        let ranges = self.ops().into_iter().filter_map(|op| match op {
            Op::Range(range) => Some(&range.keys),
            _ => None,
        });
        self.all_compares().map(|compare| &compare.keys).chain(ranges).collect()
    }

    /// Returns the keys that any put or deletion selects, in either branch.
    pub fn writes(&self) -> Vec<Keys> {
        self.ops().into_iter().filter_map(Op::written).collect()
    }

    fn all_compares(&self) -> impl Iterator<Item = &Compare> {
        let nested = self.ops().into_iter().flat_map(|op| match op {
            Op::Txn(txn) => &txn.compares[..],
            _ => &[],
        });
        self.compares.iter().chain(nested)
    }

    /// Checks both branches against the limits and for conflicting writes.
    ///
    /// # Errors
    /// Returns the first problem that it finds.
    pub fn validate(&self) -> Result<(), Rejection> {
        self.check_branch_sizes(BRANCH_OPS_MAX)?;

        let ops = self.ops();
        let reads = self.reads();
        let writes = self.writes();
        if ops.len() + self.all_compares().count() > TXN_OPS_MAX {
            return Err(Rejection::TooManyNestedOps);
        }

        // Check each key, and add up the sizes of all keys and values.
        let mut bytes = 0;
        for keys in reads.into_iter().chain(&writes) {
            if keys.start.is_empty() {
                return Err(Rejection::EmptyKey);
            }
            bytes += keys.bytes();
        }
        for compare in self.all_compares() {
            if let Field::Value(value) = &compare.field {
                bytes += value.len();
            }
        }
        for op in ops {
            if let Op::Put(Put { key, value, .. }) = op {
                if key.len() > KEY_BYTES_MAX {
                    return Err(Rejection::KeyTooLarge { bytes: key.len() });
                }
                bytes += value.as_ref().map_or(0, Bytes::len);
            }
        }
        if bytes > REQUEST_BYTES_MAX {
            return Err(Rejection::RequestTooLarge);
        }

        if writes.iter().any(|keys| SafePointKey::selected_by(keys).is_some()) {
            return Err(Rejection::SafePointView);
        }
        self.check_duplicates()
    }

    fn check_branch_sizes(&self, allowance: usize) -> Result<(), Rejection> {
        let used = self.compares.len().max(self.success.len()).max(self.failure.len());
        let rest = allowance.checked_sub(used).ok_or(Rejection::TooManyOps)?;
        for op in self.success.iter().chain(&self.failure) {
            if let Op::Txn(nested) = op {
                nested.check_branch_sizes(rest)?;
            }
        }
        Ok(())
    }

    /// Ensures that no execution changes a key twice, so that a key has one event per revision.
    fn check_duplicates(&self) -> Result<(), Rejection> {
        for branch in [&self.success, &self.failure] {
            let mut earlier: Vec<&Op> = Vec::new();
            for op in branch {
                if let Op::Txn(nested) = op {
                    nested.check_duplicates()?;
                }
                // The branches of one nested transaction exclude each other, so they are compared
                // only with the earlier operations.
                let ops = op.flatten();
                if ops.iter().any(|op| earlier.iter().any(|other| op.conflicts_with(other))) {
                    return Err(Rejection::DuplicateKey);
                }
                earlier.extend(ops);
            }
        }
        Ok(())
    }
}

impl Op {
    /// Returns this operation and all operations nested in it.
    fn flatten(&self) -> Vec<&Op> {
        let mut ops = vec![self];
        if let Op::Txn(nested) = self {
            ops.extend(nested.ops());
        }
        ops
    }

    fn written(&self) -> Option<Keys> {
        match self {
            Op::Put(put) => Some(Keys::one(put.key.clone())),
            Op::Delete(delete) => Some(delete.keys.clone()),
            Op::Range(_) | Op::Txn(_) => None,
        }
    }

    fn conflicts_with(&self, other: &Op) -> bool {
        match (self, other) {
            (Op::Put(put), Op::Put(other)) => put.key == other.key,
            (Op::Put(put), Op::Delete(delete)) | (Op::Delete(delete), Op::Put(put)) => {
                delete.keys.contains(&put.key)
            }
            _ => false,
        }
    }
}
