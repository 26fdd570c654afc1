//! The store's part in reads. Each peer queues its own ReadIndex requests (`peer/read_queue.rs`).
//!
//! - `checks.rs` delays follower reads at the leader, and validates a read's engine snapshot.
//! - `resolved.rs` advances the timestamps up to which any replica can serve stale reads.

pub(super) mod checks;
pub(super) mod resolved;
