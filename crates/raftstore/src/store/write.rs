//! Schedules writes across regions, and applies flow control.
//!
//! All regions share one Raft log and one applier, so no peer can limit its writes alone.
//!
//! - `large_writes.rs` keeps large writes from delaying small ones.
//! - `atomic_writes.rs` proposes a write to several regions in one log batch.
//! - `rates.rs` finds the rate at which the engines of all replicas can follow this store's leaders.
//! - `apply_queue.rs` limits the committed entries that wait in memory.
//! - `backlog.rs` detects that this store cannot keep up with its log.
//! - `full_followers.rs` suspends replication to stores that are full or backlogged.
//!
//! `Store::check_capacity` combines the last three to admit or reject a write.

pub(super) mod apply_queue;
pub(super) mod atomic_writes;
pub(super) mod backlog;
pub(super) mod full_followers;
pub(super) mod large_writes;
pub(super) mod rates;
