//! The simulator's integration tests, built as one binary.

mod cli;
mod course_guide;
mod guarantees;
mod rules;
mod seeds;

// A simulation would spend a tenth of its time in the system's `malloc`.
use allocator as _;
