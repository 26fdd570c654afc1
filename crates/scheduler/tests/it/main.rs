//! The scheduler's integration tests, built as one binary. They comprise the tests from PingCAP's
//! TinyKV course, golden scripts, and randomized request tests.
#![expect(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod arbitrary;
mod clocks;
mod etcd;
mod golden;
mod maintenance;
mod model;
mod placement;
mod project3c;
mod restored;
