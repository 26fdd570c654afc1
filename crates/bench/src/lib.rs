//! The load generator behind `tinykv bench`. It drives tinykv (or any TiKV cluster), a no-op echo
//! server and etcd with the same client.
//!
//! `generator` produces load and reports the results. `release` builds the release benchmarks on
//! top of `generator`. `cli` declares the subcommands of both modules.
//!
//! Absolute numbers depend on the machine, so results are meant to be read as ratios. A ratio is
//! only valid if both sides were measured by the same client, on the same machine, at about the
//! same time. All targets therefore implement one trait (`target`), the load loops (`closed_loop`,
//! `open_loop`) are independent of the target, and `compare` measures two targets in alternating
//! windows.
//!
//! All measurements follow these rules:
//!
//! - Open-loop latency is measured from a request's scheduled start time. A stall therefore adds to
//!   the latency of every request that was scheduled during the stall.
//! - A put succeeds only if the response reports success. A get succeeds only if the value's
//!   checksum matches the key. The bank and counter workloads also audit their data after the run
//!   (see `bank`).
//! - The client is single-threaded. It competes with the server for CPU on a small machine, so it
//!   does little work per request: keys are prebuilt, values come from an arena, and there is one
//!   recorder.
//! - Every throughput result includes server and client CPU time per operation, because CPU time is
//!   more stable than throughput on a noisy machine.
//!
//! The load generator does no other correctness checks. One thread cannot saturate a large machine,
//! so run several load generators against such a machine.
#![forbid(unsafe_code)]

mod cli;
mod error;
mod generator;
mod release;

pub use cli::{BenchArgs, CompetitionArgs, run};
pub use error::Error;
