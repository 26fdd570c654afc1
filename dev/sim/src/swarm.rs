//! Derives the configuration of a run from its seed: the number of machines, the clock drift, and
//! the kinds and intensities of faults.
//!
//! Each class of faults is disabled in about half of the seeds (swarm testing, Groce et al., 2012).
//! With all faults enabled at once, a run makes little progress. With only a few faults, a run gets
//! far enough to hit bugs. Intensities are sampled log-uniformly, so they are usually mild and
//! occasionally severe.

use crate::{
    nemesis::FaultKind,
    rng::{Seed, log_uniform, pick},
    world::{DiskOptions, MachineClock, NetworkOptions, TieBreak, TraceText, WorldOptions},
};
use runtime::Rng;

/// One second in microseconds.
pub const SECOND: u64 = 1_000_000;

/// A fault kind and the range, in seconds, from which its mean injection interval is sampled.
pub type Fault = (FaultKind, f64, f64);

/// The configuration of one run.
#[derive(Clone, Debug, PartialEq)]
pub struct Swarm {
    /// The number of machines.
    pub machines: usize,
    /// How simultaneous events are ordered.
    pub tie_break: TieBreak,
    /// Network options during fault injection.
    pub network: NetworkOptions,
    /// Network options after fault injection ends.
    pub healthy_network: NetworkOptions,
    /// Disk options during fault injection.
    pub disk: DiskOptions,
    /// Disk options after fault injection ends.
    pub healthy_disk: DiskOptions,
    /// The maximum rate difference between any two clocks, in percent.
    pub drift_percent: u32,
    /// The clock of each machine.
    pub clocks: Vec<MachineClock>,
    /// The enabled fault kinds, each with its mean injection interval in microseconds.
    pub faults: Vec<(FaultKind, u64)>,
    /// The typical fault duration in microseconds.
    pub fault_duration: u64,
}

impl Swarm {
    /// Samples the configuration for `seed`, enabling a subset of `faults`. `machines` overrides
    /// the number of machines.
    pub fn sample(seed: Seed, machines: Option<usize>, faults: &[Fault]) -> Swarm {
        let rng = &mut seed.stream("swarm");
        let sampled = *pick(rng, &[1, 2, 3, 3, 3, 4, 5, 5, 5, 6, 7]);
        let machines = machines.unwrap_or(sampled);
        let tie_break = if rng.chance(0.5) { TieBreak::Fifo } else { TieBreak::Random };

        let healthy_network = NetworkOptions::healthy(
            log_uniform(rng, 20.0, 1_000.0) as u64,
            log_uniform(rng, 50.0, 3_000.0) as u64,
        );
        let network = NetworkOptions {
            slow: zero_or_log_uniform(rng, 0.001, 0.05),
            loss: zero_or_log_uniform(rng, 0.001, 0.3),
            duplicate: zero_or_log_uniform(rng, 0.001, 0.3),
            reorder: zero_or_log_uniform(rng, 0.01, 1.0),
            ..healthy_network.clone()
        };

        let healthy_disk = DiskOptions {
            latency_min: log_uniform(rng, 10.0, 500.0) as u64,
            latency_mean: log_uniform(rng, 20.0, 5_000.0) as u64,
            slow: 0.0,
        };
        let disk =
            DiskOptions { slow: zero_or_log_uniform(rng, 0.001, 0.05), ..healthy_disk.clone() };

        let drift_percent = if rng.chance(0.5) { rng.range(1..=10) as u32 } else { 0 };
        let clocks = (0..machines).map(|_| clock(rng, drift_percent)).collect();

        // Some runs get no nemesis faults, so that message loss and reordering are also tested on
        // their own.
        let probability = *pick(rng, &[0.0, 0.25, 0.5, 0.5, 0.75]);
        let faults = faults
            .iter()
            .filter_map(|&(kind, min_interval, max_interval)| {
                let mean_interval =
                    (log_uniform(rng, min_interval, max_interval) * SECOND as f64) as u64;
                rng.chance(probability).then_some((kind, mean_interval))
            })
            .collect();
        let fault_duration = (log_uniform(rng, 0.05, 4.0) * SECOND as f64) as u64;

        Swarm {
            machines,
            tie_break,
            network,
            healthy_network,
            disk,
            healthy_disk,
            drift_percent,
            clocks,
            faults,
            fault_duration,
        }
    }

    /// Returns the options for building the world.
    pub fn world_options(&self, text: TraceText) -> WorldOptions {
        WorldOptions {
            tie_break: self.tie_break,
            network: self.network.clone(),
            disk: self.disk.clone(),
            clocks: self.clocks.clone(),
            text,
        }
    }
}

/// Returns either 0 or a log-uniform value between `low` and `high`, with equal probability.
fn zero_or_log_uniform(rng: &mut Rng, low: f64, high: f64) -> f64 {
    let strength = log_uniform(rng, low, high);
    if rng.chance(0.5) { strength } else { 0.0 }
}

/// Samples a clock such that no clock runs more than `drift_percent` faster than another.
fn clock(rng: &mut Rng, drift_percent: u32) -> MachineClock {
    let drift = u64::from(drift_percent) * 10_000;
    // Favour the minimum and maximum drift, because extreme values expose incorrect drift bounds.
    let rate = match rng.range(0..3) {
        0 => 0,
        1 => drift,
        _ => rng.range(0..=drift),
    };
    let offset = rng.range(0..1_000_000 * SECOND);
    let wall = rng.range(0..7_200 * SECOND) as i64 - 3_600 * SECOND as i64;
    MachineClock::new(offset, rate as i32, wall)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{raft::RaftGroup, runner::Scenario};

    const FAULTS: &[Fault] = RaftGroup::FAULTS;

    #[test]
    fn seeds_vary_cluster_size_and_enabled_faults() {
        let swarms: Vec<Swarm> =
            (0..300).map(|seed| Swarm::sample(Seed(seed), None, FAULTS)).collect();
        let sizes: BTreeSet<usize> = swarms.iter().map(|swarm| swarm.machines).collect();
        assert_eq!(sizes, (1..=7).collect());
        for &(kind, ..) in FAULTS {
            let enabled_in = swarms
                .iter()
                .filter(|swarm| swarm.faults.iter().any(|fault| fault.0 == kind))
                .count();
            assert!(
                (60..240).contains(&enabled_in),
                "{kind:?} is enabled in {enabled_in} of 300 seeds"
            );
        }
        assert_eq!(Swarm::sample(Seed(7), None, FAULTS), Swarm::sample(Seed(7), None, FAULTS));
    }

    #[test]
    fn clock_drift_stays_within_declared_bound() {
        for swarm in (0..200).map(|seed| Swarm::sample(Seed(seed), None, FAULTS)) {
            let elapsed: Vec<u64> = swarm
                .clocks
                .iter()
                .map(|clock| clock.monotonic(100 * SECOND) - clock.monotonic(0))
                .collect();
            let slow = elapsed.iter().min().unwrap();
            let fast = elapsed.iter().max().unwrap();
            assert!(fast * 100 <= slow * u64::from(100 + swarm.drift_percent) + 100);
        }
    }
}
