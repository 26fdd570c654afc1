//! The Raft consensus algorithm. A group of nodes replicates a log. The log survives as long as a
//! majority of the nodes keep their disks.
//!
//! This crate contains only the algorithm. A [`Node`] is a pure state machine. The code that embeds
//! it, called the **driver**, feeds it ticks, messages and proposals, and reports what has been
//! persisted and applied. The node returns a [`Ready`] that lists what to persist, send and apply.
//! A node has no clock, random source or threads, and it never blocks. Its only I/O is reading its
//! own log and state through [`Storage`]. Runs are therefore deterministic, and the tests rely on
//! that.
//!
//! # Protocol
//!
//! Time is divided into **terms**, each with at most one **leader**. A follower that does not hear
//! from a leader for a randomized election timeout first runs a pre-vote. If the pre-vote succeeds,
//! the node increments its term and requests votes. A candidate with a majority of the votes
//! becomes leader. A node votes at most once per term, and only for a candidate whose log is at
//! least as up to date as its own. Every leader therefore has all committed entries (see
//! `election.rs`).
//!
//! The leader appends proposals to its log and replicates them to the followers. Each append
//! carries the index and term of the preceding entry. A follower rejects the append if its log
//! lacks that entry, and the leader then backtracks one term at a time. An entry of the leader's
//! term is **committed** once a majority has persisted it. Committing an entry also commits all
//! earlier entries, so a new leader appends an empty entry to commit the entries of earlier terms
//! promptly (see `replication.rs`).
//!
//! Reads do not go through the log. The leader confirms its leadership with a heartbeat round, or
//! relies on a lease backed by the followers' promise to grant no votes until an election timeout
//! has elapsed (see `read.rs`). To transfer leadership, the leader tells an up-to-date follower to
//! campaign immediately (see `transfer.rs`). A conf change affects one member, or several through
//! joint consensus. Learners receive the log but do not vote (see `membership.rs`). A follower that
//! needs compacted entries receives a snapshot (see `snapshot.rs`). A node that has lost its log
//! stays out of all quorums until a leader has repaired it (see `reset.rs`).
//!
//! Storage writes are asynchronous. Several Readies may be in flight, and a leader sends appends
//! before its own write is durable. A node never counts towards a quorum, votes or acknowledges on
//! the basis of state that it has not persisted (see `ready.rs`, `output.rs` and `log.rs`).
//!
//! # Driver loop
//!
//! ```
//! # use raft::{Config, ConfChange, EntryKind, MemStorage, Node, Rng};
//! # struct Fixed;
//! # impl Rng for Fixed { fn range(&mut self, low: u32, _: u32) -> u32 { low } }
//! # let mut state = Vec::new();
//! # let mut sent = Vec::new();
//! let mut node = Node::new(Config::new(1), MemStorage::new([1]), Fixed)?;
//! for _ in 0..10 {
//!     node.tick(); // Also call step, propose and read_index as inputs arrive.
//!     while node.has_ready() {
//!         let ready = node.ready();
//!         // 1. Write to storage. The data must be readable immediately.
//!         let disk = node.storage_mut();
//!         if let Some(snapshot) = ready.snapshot { disk.apply_snapshot(snapshot)? }
//!         if let Some(hard_state) = ready.hard_state { disk.set_hard_state(hard_state) }
//!         disk.append(&ready.entries);
//!         // 2. Send these messages without waiting for the fsync.
//!         sent.extend(ready.messages);
//!         // 3. After the fsync, possibly many Readies later, send the remaining messages.
//!         node.persisted(ready.number);
//!         sent.extend(ready.messages_after_persist);
//!         // 4. Apply the committed entries.
//!         for entry in ready.committed {
//!             match entry.kind {
//!                 EntryKind::ConfChange => {
//!                     node.apply_conf_change(&ConfChange::decode(&entry.data)?);
//!                 }
//!                 EntryKind::Normal => state.push(entry.data),
//!             }
//!             node.applied(entry.index);
//!         }
//!     }
//! }
//! # assert_eq!(node.role().leader, 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The driver has these further obligations:
//!
//! - It stores the applied index and the configuration at that index atomically, and passes both to
//!   the node on restart.
//! - It bootstraps a group from a snapshot at an index above 0, so that members added later also
//!   start from a snapshot. The log does not record the initial configuration, and a node without a
//!   configuration accepts no entries.
//! - It keeps a removed leader running until that leader has stepped down. Stopping the leader
//!   earlier makes the group unavailable for up to an election timeout.
//! - After a pause, it delivers all overdue ticks before any other input. Lease reads are only safe
//!   if the tick count is accurate.
//!
//! # Differences from the Raft thesis
//!
//! - A conf change takes effect when it is applied, not when it is appended. `membership.rs`
//!   explains the rules that make this safe.
//! - Vote responses, append responses and a candidate's own vote are held back until their Ready is
//!   persisted, whereas the thesis writes synchronously before responding. The leader's appends are
//!   not held back (thesis 10.2.1).
//! - Vote requests are held back too, because they describe a log that a crash could truncate.
//! - A restarted node grants no votes until an election timeout has elapsed. Before the restart, it
//!   may have promised not to vote, and a leader's lease may still depend on that promise.
//! - A follower that learns of a newer term from a candidate does not reset its election timer
//!   unless it grants the vote.
//! - Vote requests carry the candidate's commit index, and a node that rejects a vote reports how
//!   much of the candidate's log is committed. A node may have to apply a conf change before it can
//!   win an election. Without a leader, it has no other way to learn that the change is committed.
//! - A node neither applies a conf change nor reports it as committed until the node has persisted
//!   a commit index that covers the change. This is the only case in which the commit index needs
//!   an fsync. A removed node is destroyed, so a remaining node that lost the commit index in a
//!   crash would wait forever for the removed node's vote.
//! - A removed leader keeps leading until a majority of the remaining voters know that the removal
//!   is committed. If the removal is a simple (non-joint) change, the leader also delays applying
//!   it until then.
//! - A leader steps down if its disk is much slower than its followers' disks, and election timeouts
//!   back off if votes are slow (`slow_disk.rs`).
//!
//! # Not implemented
//!
//! - Proposal forwarding. The forwarding node would not learn the outcome, so the driver redirects
//!   clients to the leader instead.
//! - Compression, witnesses, flexible quorums and follower-to-follower replication.
//! - Hibernation of idle groups, which is left to a driver that runs many groups.
//! - Message encoding and checksums, which are left to the transport.
#![forbid(unsafe_code)]

mod appended;
mod conf_change;
mod config;
mod election;
mod entry;
mod error;
mod invariants;
mod log;
mod membership;
mod message;
#[cfg(feature = "mutants")]
mod mutants;
mod node;
mod output;
mod progress;
mod quorum;
mod read;
mod ready;
mod replication;
mod reset;
mod role;
mod slow_disk;
mod snapshot;
mod storage;
#[cfg(feature = "testing")]
pub mod testing;
mod transfer;

pub use config::{Config, ReadMode};
pub use entry::{Entry, EntryKind, HardState, NUMBER_MAX, Snapshot, SnapshotMeta};
pub use error::{Error, ProposeError, ReadError, StorageError, TransferError};
pub use membership::{ConfChange, ConfChangeKind, ConfChangeSingle, ConfState, Transition};
pub use message::{Message, MessageBody, RejectHint};
#[cfg(feature = "mutants")]
pub use mutants::MUTANTS;
pub use node::{Node, PeerStatus, ProgressKind, Rng, Status};
pub use read::Lease;
pub use ready::{ReadState, Ready, RoleKind, RoleState, SnapshotStatus};
pub use storage::{MemStorage, Storage};

/// Whether a [`Node`] keeps extra state to check its invariants.
pub const CHECKS_INVARIANTS: bool = cfg!(debug_assertions);
