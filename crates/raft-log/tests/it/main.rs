//! Integration tests for the Raft log. They compare the log's contents with a reference model,
//! including after crashes, and check that the log detects corruption.
#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod basics;
mod crash_states;
mod faults;
mod golden;
mod model;
mod property;
mod rewrites;
mod space;
mod threads;
