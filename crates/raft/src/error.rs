//! Raft error types. Each variant documents how the caller should react.

use types::ErrorClass;

/// An error from [`Node::new`](crate::Node::new) or [`Node::step`](crate::Node::step). A rejected
/// message may advance the term, but it does not change the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The settings are invalid and must be corrected.
    #[error("invalid raft config: {0}")]
    Config(&'static str),
    /// The stored state is not a valid Raft state. Stop the replica and inspect the disk.
    #[error("invalid raft state in storage: {0}")]
    State(&'static str),
    /// The message is invalid: a correct peer would never send it. Drop it and check the transport.
    #[error("malformed message: {0}")]
    Malformed(&'static str),
    /// The message is addressed to another node. Drop it.
    #[error("message for node {to} was delivered to node {id}")]
    Misrouted {
        /// The intended recipient.
        to: u64,
        /// The node that received the message.
        id: u64,
    },
    /// The sender is not a member of the group, for example because it was removed. Drop the
    /// message.
    #[error("message from node {from}, which is not a member of the group")]
    UnknownPeer {
        /// The ID of the sending node.
        from: u64,
    },
    /// The sender claims to lead a term that already has another leader, or its log conflicts with
    /// a locally committed entry. Some node has lost or altered durable state. Stop this replica
    /// and compare the logs.
    #[error("node {from} conflicts with the committed log at index {index}")]
    Divergence {
        /// The ID of the sending node.
        from: u64,
        /// The log index of the conflict.
        index: u64,
    },
    /// The leader has counted on entries that this node acknowledged and no longer has. Call
    /// [`Node::reset`](crate::Node::reset), or stop this replica.
    #[error(
        "node {from} conflicts with the committed log: entry {index} was acknowledged and lost"
    )]
    EntriesLost {
        /// The ID of the leader.
        from: u64,
        /// An index that this node has acknowledged.
        index: u64,
    },
    /// A required storage read failed. Stop the replica if the error is [`StorageError::Failed`].
    /// The other storage errors are retryable.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Error {
    /// Returns the error class, which tells the caller how to react.
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Config(_) | Error::Malformed(_) => ErrorClass::Invalid,
            Error::Misrouted { .. } | Error::UnknownPeer { .. } => ErrorClass::Reroute,
            Error::State(_) | Error::Divergence { .. } | Error::EntriesLost { .. } => {
                ErrorClass::Fatal
            }
            Error::Storage(error) => match error {
                StorageError::Compacted | StorageError::Unavailable => ErrorClass::BackOff,
                StorageError::Failed(_) => ErrorClass::Fatal,
            },
        }
    }
}

/// An error from reading [`Storage`](crate::Storage).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The requested entry has been compacted. A snapshot is needed instead.
    #[error("requested index has been compacted")]
    Compacted,
    /// The requested entry does not exist yet, or the snapshot is still being generated.
    #[error("requested entry or snapshot is not available yet")]
    Unavailable,
    /// The read failed. The core does not stop by itself: it only skips the operation that needed
    /// the data. The driver must stop the replica.
    #[error("raft storage read failed: {0}")]
    Failed(String),
}

/// The reason a proposal was rejected. Nothing was appended to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. Retry on the leader.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, or 0 if unknown.
        leader: u64,
    },
    /// Leadership is being transferred, or this leader is being removed. Wait, then retry on the
    /// new leader.
    #[error("leader transfer in progress")]
    TransferInProgress,
    /// The payload exceeds `max_entry_bytes`. Retrying will not help.
    #[error("entry of {bytes} bytes exceeds the limit of {max} bytes")]
    TooLarge {
        /// The payload size in bytes.
        bytes: usize,
        /// The maximum payload size in bytes.
        max: usize,
    },
    /// The proposal would exceed `max_uncommitted_bytes`. Retry after more entries have committed.
    #[error("too much uncommitted data: {uncommitted} bytes")]
    Busy {
        /// The number of bytes proposed but not yet committed.
        uncommitted: usize,
    },
    /// An earlier conf change, or the first entry of this leader's term, is not applied yet. Retry
    /// after that entry is applied.
    #[error("a previous conf change may still be pending")]
    ConfChangePending,
    /// The conf change is invalid for the current configuration.
    #[error("invalid conf change: {0}")]
    ConfChangeInvalid(&'static str),
}

impl ProposeError {
    /// Returns the error class, which tells the caller how to react.
    pub fn class(&self) -> ErrorClass {
        match self {
            ProposeError::NotLeader { .. } => ErrorClass::Reroute,
            ProposeError::TransferInProgress
            | ProposeError::Busy { .. }
            | ProposeError::ConfChangePending => ErrorClass::BackOff,
            ProposeError::TooLarge { .. } | ProposeError::ConfChangeInvalid(_) => {
                ErrorClass::Invalid
            }
        }
    }
}

/// The reason a read index request was rejected. Reads have no side effects, so it is safe to retry
/// on any node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This node does not know of a leader.
    #[error("no known leader")]
    NoLeader,
    /// The leader has not committed an entry in its term, so its commit index may be stale.
    #[error("leader has not committed an entry in its term yet")]
    NotReady,
    /// Too many reads are pending on this node.
    #[error("too many pending reads")]
    Busy,
}

/// The reason a leader transfer could not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This node does not know of a leader.
    #[error("no known leader")]
    NoLeader,
    /// The target is not a voter, so it cannot become leader.
    #[error("cannot transfer leadership to node {target}: not a voter")]
    NotVoter {
        /// The requested transferee.
        target: u64,
    },
}
