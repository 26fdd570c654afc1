//! The entries of a transaction's write buffer.

use std::{ops::Bound, time::Duration};

use types::{Bytes, Code, Deadline, KeyRange, TimeStamp};

use crate::{Direction, Error, Result, VersionedPair};

/// A write buffer. The map is persistent, so a scan takes its own version in constant time.
pub(crate) type Buffer = rpds::RedBlackTreeMapSync<Bytes, Entry>;

/// When a written key expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expiry {
    /// The key does not expire.
    #[default]
    Never,
    /// The key expires this long after a timestamp that the commit fetches. The transaction must
    /// commit before then.
    After(Duration),
    /// The key expires at this deadline, which does not limit the commit.
    At(Deadline),
}

/// A buffered operation on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Put(Value),
    Insert(Value),
    Delete,
    Lock,
    /// The key was inserted and then deleted, so only the existence check remains.
    CheckNotExists,
}

/// A buffered value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Value {
    pub(super) bytes: Bytes,
    pub(super) deadline: Option<Deadline>,
    /// Whether `deadline` is a TTL that counts from the start timestamp. The commit moves it.
    pub(super) is_relative: bool,
}

impl Expiry {
    /// Returns the expiry of an optional TTL.
    pub fn from_ttl(ttl: Option<Duration>) -> Expiry {
        ttl.map_or(Expiry::Never, Expiry::After)
    }

    /// Returns the deadline of a key whose TTL starts at `ts`.
    ///
    /// # Errors
    /// Returns [`Code::InvalidRequest`] if the TTL is zero or too long.
    pub fn deadline(self, ts: TimeStamp) -> Result<Option<Deadline>> {
        match self {
            Expiry::Never => Ok(None),
            Expiry::At(deadline) => Ok(Some(deadline)),
            Expiry::After(ttl) => Deadline::after(ts, ttl).map(Some).map_err(|error| {
                Error::refused(Code::InvalidRequest, format!("invalid TTL of {ttl:?}: {error}"))
            }),
        }
    }
}

impl Entry {
    pub(crate) fn is_deletion(&self) -> bool {
        matches!(self, Entry::Delete | Entry::CheckNotExists)
    }

    /// Returns the value that the entry writes, if any.
    pub(crate) fn value(&self) -> Option<&Value> {
        match self {
            Entry::Put(value) | Entry::Insert(value) => Some(value),
            Entry::Delete | Entry::Lock | Entry::CheckNotExists => None,
        }
    }
}

impl Value {
    pub(super) fn new(bytes: Bytes, expiry: Expiry, start_ts: TimeStamp) -> Result<Value> {
        let is_relative = matches!(expiry, Expiry::After(_));
        Ok(Value { bytes, deadline: expiry.deadline(start_ts)?, is_relative })
    }

    /// Returns the pair that the transaction's own reads see.
    pub(crate) fn to_pair(&self, key: &Bytes) -> VersionedPair {
        VersionedPair {
            key: key.clone(),
            value: self.bytes.clone(),
            version: TimeStamp::ZERO,
            deadline: self.deadline,
        }
    }
}

/// Returns the entries of `buffer` in `range`, in the order of a scan.
pub(crate) fn writes_in<'a>(
    buffer: &'a Buffer,
    range: &KeyRange,
    direction: Direction,
) -> impl Iterator<Item = (&'a Bytes, &'a Entry)> + use<'a> {
    let start = Bound::Included(range.start.clone());
    let end =
        if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(range.end.clone()) };
    let mut entries = (!range.is_empty()).then(|| buffer.range::<Bytes, _>((start, end)));

    std::iter::from_fn(move || match direction {
        Direction::Forward => entries.as_mut()?.next(),
        Direction::Reverse => entries.as_mut()?.next_back(),
    })
}
