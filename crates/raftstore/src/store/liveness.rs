//! Tracks which stores are up, so that idle regions need no Raft heartbeats.
//!
//! - `statuses.rs` and `echoes.rs` record the status and round trip of each store.
//! - `hibernate.rs` stops ticking idle regions, and wakes them when a store fails or returns.
//! - `leases.rs` renews the leases of hibernated leaders with the pings.
//! - `promises.rs` keeps leases safe while stores have different election timeouts.
//!
//! Only the last two affect safety. A wrong guess that a store is up or down costs only time.

pub(super) mod echoes;
pub(super) mod hibernate;
mod leases;
pub(super) mod promises;
pub(super) mod statuses;
