//! Tracks which stores are up, so that idle regions need no Raft heartbeats.
//!
//! - `links.rs` records the last contact, status and round trip of each store.
//! - `pings.rs` has the timers of the pings between stores.
//! - `hibernate.rs` stops ticking idle regions, and wakes them when a store fails or returns.
//! - `leases.rs` renews the leases of hibernated leaders with the pings.
//! - `promises.rs` keeps leases safe while stores have different election timeouts.
//!
//! Only the last two affect safety. A wrong guess that a store is up or down costs only time.

pub(super) mod hibernate;
mod leases;
pub(super) mod links;
mod pings;
pub(super) mod promises;
