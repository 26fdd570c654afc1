//! The store's decisions about region snapshots. [`crate::snapshot`] has their format and I/O.
//!
//! - `sends.rs` decides when a leader generates and sends a snapshot.
//! - `installs.rs` handles the incoming snapshots that the store cannot use.

pub(super) mod installs;
pub(super) mod sends;
