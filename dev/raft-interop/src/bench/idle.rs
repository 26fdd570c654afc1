//! Measures the tick cost and the per-peer memory usage of many idle Raft groups.

use runtime::{Clock, real::RealClock};
use serde::{Deserialize, Serialize};

use super::{ours::Ours, theirs::Theirs};

/// The number of ticks to measure.
const TICKS: usize = 60;

/// The Raft implementation to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    /// The tinykv Raft core.
    Ours,
    /// The raft-rs crate.
    RaftRs,
}

/// The measured cost of idle groups.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct IdleResult {
    /// Nanoseconds per tick for one three-peer group, with a heartbeat on every second tick.
    pub nanoseconds: f64,
    /// Resident memory per peer, in bytes.
    pub bytes: f64,
}

/// Measures `groups` idle groups. Call it in a fresh process, or the memory figure will be
/// inaccurate.
pub fn measure(kind: Kind, groups: usize) -> IdleResult {
    match kind {
        Kind::Ours => measure_with(groups, Ours::new, Ours::tick),
        Kind::RaftRs => measure_with(groups, || Theirs::new(true), Theirs::tick),
    }
}

fn measure_with<G>(groups: usize, new: impl Fn() -> G, tick: impl Fn(&mut G)) -> IdleResult {
    let before = resident_bytes();
    let mut all: Vec<G> = (0..groups).map(|_| new()).collect();
    // Warm up, so that all buffers reach their steady-state size.
    for _ in 0..10 {
        for group in &mut all {
            tick(group);
        }
    }
    let bytes = resident_bytes().saturating_sub(before) as f64 / (groups * 3) as f64;
    let clock = RealClock::new();
    for _ in 0..TICKS {
        for group in &mut all {
            tick(group);
        }
    }
    let elapsed = clock.monotonic().as_secs_f64();
    IdleResult { nanoseconds: elapsed * 1e9 / (groups * TICKS) as f64, bytes }
}

/// Returns the resident set size of this process, or 0 if it is unavailable.
fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * 4096
}
