//! The simulator's integration tests, built as one binary.

mod cli;
mod course_guide;
mod guarantees;
mod rules;
mod seeds;
