//! The load generator behind `tinykv bench`: one client against tinykv (or any TiKV), a bare echo server and etcd.
//!
//! `generator` produces load and reports on it. `release` builds the release measurements on top of `generator`. `cli`
//! declares the subcommands of both.
//!
//! The one idea: figures only mean something as ratios, and ratios only mean something if both sides were asked by
//! the same client, on the same machine, in the same minute. So every target stands behind one trait
//! (`target`), the loops that produce load (`closed_loop`, `open_loop`) know none of them, and
//! `compare` measures two targets in turns.
//!
//! What holds for every figure:
//! - Latency of the open loop counts from the intended start: a stall is charged to every request that should have
//!   run during it.
//! - A put counts when its answer says so, a get when the value's checksum fits its key. What transactions leave is
//!   added up afterwards, where the data can tell (`bank`).
//! - The client is one thread: on a small machine it competes with the server, so it is kept cheap (prebuilt keys,
//!   values from an arena, one recorder).
//! - Processor time per operation, of the servers and of this process, stands beside every rate: it holds when the
//!   machine is noisy.
//!
//! It is no test of correctness beyond that, and one thread does not saturate a large machine: start
//! several there.
#![forbid(unsafe_code)]

mod cli;
mod error;
mod generator;
mod release;

pub use cli::{BenchArgs, CompetitionArgs, run};
pub use error::Error;
