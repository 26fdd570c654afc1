//! Commands, which are validated writes with keys and values in their stored encoding.
//!
//! Each command is stored in a Raft log entry. A command's effect must depend only on the command
//! and the preceding state, never on the clock or configuration of the store that applies it. For
//! example, a compare-and-swap carries the proposer's time, so that all replicas agree on whether a
//! value has expired.

use types::{Bytes, Cf, KeyRange, Modify, Region, safe_points::SafePoints};

/// A write that is ready to be proposed. It is applied atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// A single unconditional modification.
    Change(Modify),
    /// Several unconditional modifications, applied in order.
    Changes(Vec<Modify>),
    /// Deletes MVCC versions that are not visible to any read at or above a GC safe point. Once
    /// this command is applied, the store rejects reads below the safe point.
    Gc {
        /// The GC safe points of the cluster and of all keyspaces that have their own.
        safe_points: SafePoints,
        /// The deletions, applied in order.
        changes: Vec<Modify>,
    },
    /// A modification that is conditional on the current value.
    CompareAndSwap(CompareAndSwap),
    /// Deletes each of the given keys if it is still expired at apply time.
    RemoveExpired {
        /// The proposer's wall clock time, in Unix milliseconds.
        now_ms: u64,
        /// The candidate keys, in stored encoding.
        keys: Vec<(Cf, Bytes)>,
    },
    /// Marks the log index at which replicas are compared (`consistency.rs`). Changes no data.
    Check {
        /// The random ID of the consistency check.
        id: u64,
    },
    /// Tells feeds that the leader has destroyed this range of stored keys. Changes no data.
    Destroyed(KeyRange),
}

/// Replaces or deletes a value if it equals the expected value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompareAndSwap {
    pub(crate) cf: Cf,
    /// The key, in stored encoding.
    pub(crate) key: Bytes,
    /// The expected user value, or `None` if the key must not exist.
    pub(crate) expected: Option<Bytes>,
    /// The new value in stored encoding, or `None` to delete the key.
    pub(crate) new: Option<Bytes>,
    /// The proposer's wall clock time. A value that has expired by this time counts as absent.
    pub(crate) now_ms: u64,
}

impl From<CompareAndSwap> for Command {
    fn from(swap: CompareAndSwap) -> Command {
        Command::CompareAndSwap(swap)
    }
}

/// The result of a command or read index request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommandResult {
    /// The command was applied.
    Done,
    /// The compare-and-swap was evaluated.
    Swapped(Swapped),
    /// The number of expired keys that were deleted.
    Removed(u64),
    /// The regions that resulted from an admin command, such as a split.
    Changed(Vec<Region>),
    /// A read index request was granted, so the read may take its snapshot.
    Readable {
        /// The term in which the read was granted. The read must not see data from a later term.
        term: u64,
    },
}

/// The result of a compare-and-swap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Swapped {
    /// Whether the value matched the expected value and was replaced.
    pub succeeded: bool,
    /// The previous value, or `None` if the key did not exist.
    pub previous: Option<Bytes>,
}

impl Command {
    /// Returns the unconditional changes of a client's write.
    pub(crate) fn changes(&self) -> &[Modify] {
        match self {
            Command::Change(change) => std::slice::from_ref(change),
            Command::Changes(changes) => changes,
            _ => &[],
        }
    }

    /// Returns the total size of the keys and values, which is checked against the Raft entry size
    /// limit.
    pub(crate) fn size(&self) -> usize {
        let len = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        match self {
            Command::Change(change) => change.size(),
            Command::Changes(changes) | Command::Gc { changes, .. } => {
                changes.iter().map(Modify::size).sum()
            }
            Command::CompareAndSwap(cas) => cas.key.len() + len(&cas.expected) + len(&cas.new),
            Command::RemoveExpired { keys, .. } => keys.iter().map(|(_, key)| key.len()).sum(),
            Command::Check { .. } => 0,
            Command::Destroyed(range) => range.start.len() + range.end.len(),
        }
    }

    /// Returns the smallest and largest stored key that the command touches. A range deletion
    /// contributes only its start key, because the whole range was already checked against the
    /// region.
    pub(crate) fn key_bounds(&self) -> Option<(Bytes, Bytes)> {
        match self {
            Command::Change(change) => bounds([key_of(change)].into_iter()),
            Command::Changes(changes) | Command::Gc { changes, .. } => {
                bounds(changes.iter().map(key_of))
            }
            Command::CompareAndSwap(cas) => Some((cas.key.clone(), cas.key.clone())),
            Command::RemoveExpired { keys, .. } => bounds(keys.iter().map(|(_, key)| key)),
            Command::Check { .. } | Command::Destroyed(_) => None,
        }
    }

    /// Returns whether the command only deletes data. Such commands are allowed on an almost full
    /// disk.
    pub(crate) fn only_deletes(&self) -> bool {
        let is_deletion = |change: &Modify| !matches!(change, Modify::Put { .. });
        match self {
            Command::Change(change) => is_deletion(change),
            Command::Changes(changes) | Command::Gc { changes, .. } => {
                changes.iter().all(is_deletion)
            }
            Command::CompareAndSwap(cas) => cas.new.is_none(),
            Command::RemoveExpired { .. } | Command::Check { .. } | Command::Destroyed(_) => true,
        }
    }
}

/// Returns the key of a change, or the start of its range.
pub(crate) fn key_of(change: &Modify) -> &Bytes {
    match change {
        Modify::Put { key, .. } | Modify::Delete { key, .. } => key,
        Modify::DeleteRange { range, .. } => &range.start,
    }
}

fn bounds<'a>(keys: impl Iterator<Item = &'a Bytes> + Clone) -> Option<(Bytes, Bytes)> {
    keys.clone().min().cloned().zip(keys.max().cloned())
}
