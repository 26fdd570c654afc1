//! Integration tests for the Raft log. They compare the log's contents with a reference model,
//! including after crashes, and check that the log detects corruption.
#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod basics;
mod bulk;
mod crash_states;
mod encrypted;
mod faults;
mod golden;
mod model;
mod property;
mod rewrites;
mod space;
mod threads;

/// Runs a maintenance step until it reports that no work remains. Fails if the work never ends.
#[track_caller]
fn repeat_while(mut has_more: impl FnMut() -> bool) {
    assert!((0..1_000_000).any(|_| !has_more()), "log maintenance did not finish");
}
