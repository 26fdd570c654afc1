//! Integration tests for the runtime crate, built as a single binary.
#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod fs_contract;
