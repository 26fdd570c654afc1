//! The simulator's integration tests, built as one binary.

mod cli;
mod guarantees;
mod rules;
mod seeds;
