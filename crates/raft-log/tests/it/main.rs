//! Integration tests for the Raft log. They compare its contents with a model, including after
//! crashes, and check that it detects corruption.
#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod basics;
mod crash_states;
mod faults;
mod golden;
mod model;
mod property;
mod rewrites;
mod threads;
