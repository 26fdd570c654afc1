//! The scheduler's integration tests, built as one binary: the TinyKV course tests, golden scripts,
//! and randomized request and crash tests.
#![expect(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod arbitrary;
mod crash;
mod golden;
mod group;
mod model;
mod mutants;
mod placement;
mod project3c;
mod restored;
