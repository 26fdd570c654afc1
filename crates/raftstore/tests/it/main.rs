//! Raftstore integration tests. They cover the deterministic test cluster, stores with real
//! threads, and projects 2B, 2C and 3B of the TinyKV course.
#![allow(clippy::unwrap_used, reason = "tests report failure by panicking")]

mod atomic_writes;
mod common;
mod course;
mod drain;
mod force_leader;
mod hibernate;
mod ids;
mod large_writes;
mod leases;
mod locks;
mod log_gc;
mod lost_log;
mod merge;
mod project2b;
mod project2c;
mod project3b;
mod reports;
mod resolved;
mod shell;
mod sick;
mod snapshots;
mod store;
