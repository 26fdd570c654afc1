//! Measures what an operation costs three stores, from request bytes to response bytes.
//!
//! The stores run their production code on virtual time, so two runs do the same work. The figures
//! include Raft heartbeats and the flush of the written data. They exclude the kernel, HTTP/2, the
//! scheduler and compactions. See docs/reference/benchmarks.md.
#![forbid(unsafe_code)]

mod client;
mod cluster;
mod counted;
mod meter;
mod table;
mod workload;

use std::path::PathBuf;

use clap::{Parser, ValueEnum};

use crate::workload::Workload;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Prints the cost of one operation, or of 1,000 scanned rows.
#[derive(Parser)]
struct Args {
    /// The workloads to run. The default is all of them
    workloads: Vec<Workload>,

    /// The number of regions. The data and the length of a run grow with it
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(100..))]
    regions: u16,

    /// Also count instructions and cache misses, and keep callgrind's profiles in this directory
    #[arg(long, value_name = "DIR")]
    callgrind: Option<PathBuf>,

    /// Marks the process that callgrind runs
    #[arg(long, hide = true)]
    instrumented: bool,
}

fn main() -> Result<()> {
    let Args { mut workloads, regions, callgrind, instrumented } = Args::parse();
    if workloads.is_empty() {
        workloads = Workload::value_variants().to_vec();
    }

    for workload in workloads {
        let line = match &callgrind {
            Some(dir) => meter::run_under_callgrind(workload, regions.into(), dir)?,
            None => format!("{workload}: {}", workload.measure(regions.into(), instrumented)?),
        };
        println!("{line}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOLERANCE: f64 = 0.03;

    /// The allocator counts for the whole process, so this must be the crate's only test.
    #[test]
    fn counts_match_the_recorded_values() {
        let measure = |it: &Workload| format!("{it}: {}\n", it.measure(100, false).unwrap());
        let measured: String = Workload::value_variants().iter().map(measure).collect();

        let numbers = |text: &str| -> Vec<f64> {
            text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
        };
        let new = numbers(&measured);
        let old = numbers(include_str!("../counts.txt"));

        // An unrecorded gain would hide a later loss.
        let is_close = |(new, old): (&f64, &f64)| (new - old).abs() <= TOLERANCE * old;
        assert!(
            new.len() == old.len() && new.iter().zip(&old).all(is_close),
            "a count has changed by over 3%; if that is intended, put this into dev/cost/counts.txt:\n{measured}"
        );
    }
}
