//! Integration tests for the `proto` crate, built as a single binary.

mod wire;
