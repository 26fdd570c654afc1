//! Evaluates the health of a cluster.
#![forbid(unsafe_code)]

pub mod format;
