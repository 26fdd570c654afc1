//! Release benchmarks, built on [`crate::generator`].
//!
//! Each benchmark is a subcommand. [`gates`] runs the benchmarks on temporary clusters and compares
//! the results with the performance targets for a release.

pub(crate) mod aggregates;
pub(crate) mod cluster;
pub(crate) mod compaction;
pub(crate) mod contention;
mod delay;
pub(crate) mod disturbance;
pub(crate) mod gates;
pub(crate) mod idle;
pub(crate) mod neighbors;
pub(crate) mod pd;
pub(crate) mod regions;
pub(crate) mod replica;
pub(crate) mod timestamps;
