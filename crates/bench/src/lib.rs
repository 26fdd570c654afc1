//! The load generator behind `tinykv bench`. It drives a tinykv or TiKV cluster with the `client`
//! crate, so it measures what an application gets.
//!
//! A command [opens](open) a [`target`], and [measures](measure) it while a closed or an open loop
//! executes the operations of a [`workload`]. The public modules serve the release benchmarks in
//! `dev/bench`.
//!
//! Absolute numbers depend on the machine, so results are meant to be read as ratios. A ratio is
//! only valid if both sides were measured on the same machine, at about the same time. [`compare`]
//! therefore measures two targets in alternating windows.
//!
//! All measurements follow these rules:
//!
//! - Open-loop latency is measured from a request's scheduled start time. A stall therefore adds to
//!   the latency of every request that was scheduled during the stall.
//! - Latency includes the client's retries.
//! - A get succeeds only if the value's checksum matches the key. The bank workload also audits its
//!   data after the run.
//! - The generator is single-threaded. It competes with the server for CPU on a small machine, so it
//!   does little work per request: keys are prebuilt, values come from an arena, and there is one
//!   recorder.
//! - Every throughput result includes server and client CPU time per operation, because CPU time is
//!   more stable than throughput on a noisy machine.
//!
//! The load generator does no other correctness checks. One thread cannot saturate a large machine,
//! so run several load generators against such a machine.
#![forbid(unsafe_code)]

pub mod args;
mod bank;
mod checksum;
mod cleanup;
mod cli;
pub mod clock;
mod closed_loop;
pub mod compare;
pub mod disk;
mod error;
pub mod interrupt;
pub mod keys;
pub mod load;
pub mod measure;
mod metrics;
pub mod open;
mod open_loop;
pub mod process;
pub mod progress;
mod record;
pub mod report;
mod run;
mod sql;
pub mod target;
mod txn_args;
mod window;
pub mod workload;
mod ycsb;
mod zipf;

pub use cli::{BenchArgs, CompetitionArgs, block_on, run};
pub use error::{Error, OpError};
