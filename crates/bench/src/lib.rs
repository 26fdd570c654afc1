//! The load generator behind `tinykv bench`. It drives tinykv (or any TiKV cluster), a no-op echo
//! server and etcd with the same client.
//!
//! `generator` produces load and reports the results. `release` builds the release benchmarks on
//! top of `generator`. `cli` declares the subcommands of both.
//!
//! Absolute numbers depend on the machine, so results are meant to be read as ratios. A ratio is
//! only valid if both sides were measured by the same client, on the same machine, at about the
//! same time. All targets therefore implement one trait (`target`), the load loops (`closed_loop`,
//! `open_loop`) are independent of the target, and `compare` measures two targets in alternating
//! windows.
//!
//! All measurements follow these rules:
//!
//! - Open-loop latency is measured from a request's scheduled start time, so a stall is charged to
//!   every request that should have run during it.
//! - A put succeeds only if the response reports success, and a get only if the value's checksum
//!   matches its key. Where the data allows it, the effects of transactions are audited after the
//!   run (`bank`).
//! - The client is single-threaded. It competes with the server for CPU on a small machine, so it
//!   is kept cheap: keys are prebuilt, values come from an arena, and there is one recorder.
//! - Server and client CPU time per operation are reported with every throughput result, because
//!   they stay stable on a noisy machine.
//!
//! The load generator does not check correctness beyond that. One thread cannot saturate a large
//! machine, so run several instances there.
#![forbid(unsafe_code)]

mod cli;
mod error;
mod generator;
mod release;

pub use cli::{BenchArgs, CompetitionArgs, run};
pub use error::Error;
