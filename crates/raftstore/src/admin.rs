//! Commands that change a region rather than its data. Each command has one file with three steps:
//!
//! 1. **Propose** runs on the leader's `Peer`. It validates the request and appends an entry.
//! 2. **Apply** runs in every replica's `Applier`. It changes the engine and returns an `Effect`.
//! 3. **Post-apply** runs in every replica's `Store`. It updates the peers and the region map from
//!    the effect.
//!
//! To add a command, encode it in `command.rs` and dispatch its steps from `Store::dispatch`,
//! `Applier::apply_normal` and `Store::post_apply`. The force leader command bypasses Raft, so it
//! has a local check instead of a propose step.

pub(crate) mod compact_log;
mod conf_change;
pub(crate) mod force_leader;
pub(crate) mod merge;
pub(crate) mod split;

/// The most recent admin commands that a peer has proposed.
#[derive(Debug, Default)]
pub(crate) struct ProposedAdmin {
    /// The log index of the last proposed split. The leader holds no lease until it has applied
    /// that entry.
    pub(crate) split_index: u64,
    /// The log index of the last proposed seal of a merge.
    seal_index: u64,
    /// The index of the last conf change that removes or demotes this peer.
    pub(crate) step_down_index: u64,
    /// The index up to which the log is, or will be, compacted.
    compact_index: u64,
}
