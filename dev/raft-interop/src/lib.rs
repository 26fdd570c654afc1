//! Compares tinykv's Raft core with raft-rs 0.7. The binary benchmarks both implementations, and
//! the integration tests run groups that mix their nodes.
#![forbid(unsafe_code)]

pub mod bench;

// A dependency on `sim` would build most of the workspace for these two small files.
#[path = "../../sim/src/hash.rs"]
pub mod hash;
#[path = "../../sim/src/rng.rs"]
pub mod rng;
