//! The integration tests of the scheduler group, built as one binary: golden scripts for
//! replication, and randomized crash tests of the log.
#![expect(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod crash;
mod group;
