//! Starts local clusters of tinykv processes. `tinykv bench gates`, the integration tests, the chaos
//! harness and xtask all use this crate.
//!
//! It links no other workspace crate, so it can start any release, and xtask builds quickly.
#![forbid(unsafe_code)]

pub mod address;
pub mod cluster;
pub mod process;
