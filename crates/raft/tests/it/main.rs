//! Integration tests for the Raft core, built as one binary: the tests ported from the TinyKV
//! course, the golden scripts, and randomized input tests.
#![expect(clippy::unwrap_used, reason = "tests report failures by panicking")]

mod arbitrary;
mod course;
mod golden;
mod project2a;
mod project2c;
mod project3a;
mod slow_disks;
mod snapshot;
