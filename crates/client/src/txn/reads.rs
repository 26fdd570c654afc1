//! Everything that a transaction remembers of its reads.
//!
//! | record | purpose |
//! |---|---|
//! | the earliest deadline | every commit stays below it |
//! | the keys (`read_keys.rs`) | a pessimistic lock compares them with the snapshot |
//! | the results (`read_set.rs`) | a serializable commit repeats the reads |

use types::{Bytes, Deadline, sync::Mutex};

use super::{command::Command, read_keys::ReadKeys, read_set::ReadSet};
use crate::VersionedPair;

/// How much of a read's result the application sees. Only a change of that part is a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Detail {
    /// The keys and their values.
    Values,
    /// Also the versions and the deadlines.
    Versions,
}

/// A deadline that a commit must precede.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitBound {
    /// The deadline.
    pub deadline: Deadline,
    /// The key that expires, or the start of the counted range that contains it.
    pub key: Bytes,
}

impl CommitBound {
    /// Lowers `bound` to the deadline of `key`, if that is earlier.
    pub(super) fn lower(bound: &mut Option<CommitBound>, key: &Bytes, deadline: Option<Deadline>) {
        if let Some(deadline) = deadline
            && bound.as_ref().is_none_or(|bound| deadline < bound.deadline)
        {
            *bound = Some(CommitBound { deadline, key: key.clone() });
        }
    }
}

/// The records of a transaction's reads. The transaction's scans share them.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    pub(super) bound: Mutex<Option<CommitBound>>,
    pub(super) keys: Mutex<ReadKeys>,
    /// `None` unless the transaction is serializable.
    pub(super) results: Mutex<Option<ReadSet>>,
}

impl Reads {
    /// Records that the application has seen the result of a get, a batch get or a scan.
    pub(crate) fn record(&self, command: &Command, pairs: &[VersionedPair], detail: Detail) {
        let mut bound = self.bound.lock();
        for pair in pairs {
            CommitBound::lower(&mut bound, &pair.key, pair.deadline);
        }
        drop(bound);

        self.keys.lock().record(command, pairs, detail);
        if let Some(results) = &mut *self.results.lock() {
            results.record(command, pairs, detail);
        }
    }
}
