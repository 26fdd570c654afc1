//! The [`Ready`] type, which lists the work that a node needs its driver to do. The work has four
//! ordered steps:
//!
//! 1. **Persist** `snapshot`, then `hard_state` and `entries`, either atomically or in that order.
//!    They must be readable from [`Storage`](crate::Storage) immediately, and durable before the
//!    driver calls [`Node::persisted`](crate::Node::persisted).
//! 2. **Send** `messages`, without waiting for the write.
//! 3. **Send** `messages_after_persist` once this Ready and all earlier ones are durable. These
//!    messages acknowledge a vote, an entry or a term that must survive a crash.
//! 4. **Apply** `committed` in order. These entries are already durable on this node. Serve each of
//!    `reads` once its index is applied.
//!
//! Readies are numbered from 1, and several may be in flight. The driver must process every Ready.
//! If it drops a Ready, the node's state is inconsistent and the node must be restarted.

use crate::entry::{Entry, HardState, Snapshot};
use crate::message::Message;

/// A batch of work for the driver, in four ordered steps: persist, send, send after persisting, and
/// apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// The sequence number to pass to [`Node::persisted`](crate::Node::persisted).
    pub number: u64,
    /// Step 1: the hard state to persist. Set if the term or vote has changed, if the Ready
    /// contains a snapshot, or if the commit index needs to be written.
    pub hard_state: Option<HardState>,
    /// Step 1: the entries to append. They replace all stored entries from `entries[0].index`
    /// onwards.
    pub entries: Vec<Entry>,
    /// Step 1: a snapshot that replaces the entire log and the state machine. Apply it before
    /// appending `entries`.
    pub snapshot: Option<Snapshot>,
    /// Step 1: whether the stored entries after `snapshot` must be kept. The driver then only
    /// compacts the log up to the snapshot. This is set only for a node that
    /// [needed a snapshot](crate::Node::needs_snapshot).
    pub keeps_entries: bool,
    /// Whether step 1 has any data to write and fsync. If false, this Ready is durable as soon as
    /// all earlier Readies are.
    pub must_sync: bool,
    /// Step 2: messages that may be sent before step 1 is durable.
    pub messages: Vec<Message>,
    /// Step 3: messages that may only be sent once step 1 is durable.
    pub messages_after_persist: Vec<Message>,
    /// Step 4: the committed entries to apply.
    pub committed: Vec<Entry>,
    /// Step 4: reads that may be served once their index is applied.
    pub reads: Vec<ReadState>,
    /// The contexts of the read index requests that failed. A request fails if leadership changes,
    /// if the leader rejects it, or if it times out. Failed requests can be retried.
    pub reads_rejected: Vec<u64>,
    /// The new role and leader, if either has changed.
    pub role: Option<RoleState>,
}

/// The result of a read index request. The read may be served once all entries up to `index` are
/// applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The context that was passed to [`Node::read_index`](crate::Node::read_index).
    pub context: u64,
    /// The index that must be applied before serving the read.
    pub index: u64,
    /// The term in which the read index was obtained. The read must not expose entries from a later
    /// term. The leader of the later term does not know about this read, and could afterwards serve
    /// older data (see [`Node::serves_followers`](crate::Node::serves_followers)).
    pub term: u64,
}

/// A node's current role and leader. This corresponds to `SoftState` in etcd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoleState {
    /// The current role.
    pub role: RoleKind,
    /// The leader of the current term, or 0 if unknown.
    pub leader: u64,
}

/// The role of a node (Raft paper, figure 4; thesis 9.6 for pre-candidates).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum RoleKind {
    /// Replicates the leader's log, or waits for a leader to be elected.
    #[default]
    Follower,
    /// Requests pre-votes to find out whether it could win an election.
    PreCandidate,
    /// Requests votes in an election.
    Candidate,
    /// Accepts proposals and replicates them to the followers.
    Leader,
}

/// The outcome of sending a snapshot, as reported by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStatus {
    /// The follower received the snapshot.
    Finished,
    /// The snapshot could not be delivered.
    Failed,
}
