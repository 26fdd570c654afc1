//! Release measurements: experiments built on [`crate::generator`].
//!
//! Each experiment is a subcommand. [`gates`] runs them on clusters that it starts, and compares the results with the
//! release targets.

pub(crate) mod aggregates;
pub(crate) mod cluster;
pub(crate) mod compaction;
pub(crate) mod contention;
pub(crate) mod disturbance;
pub(crate) mod gates;
pub(crate) mod idle;
pub(crate) mod neighbors;
pub(crate) mod pd;
pub(crate) mod regions;
pub(crate) mod replica;
pub(crate) mod timestamps;
