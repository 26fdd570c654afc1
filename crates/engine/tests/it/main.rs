//! The tests of the engines, as one program.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod contract;
#[cfg(any(feature = "fjall", feature = "rocksdb"))]
mod disk;
mod memory;
