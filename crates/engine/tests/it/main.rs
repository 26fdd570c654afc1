//! Integration tests for the engines, built as a single binary.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod contract;
mod disk;
mod memory;
