//! Per-seed settings for the Raft scenario: timeouts, limits, enabled features, driver delays and
//! the workload.

use raft::{Config, ReadMode};
use runtime::Rng;

use crate::{
    rng::{Seed, log_uniform, pick},
    swarm::{SECOND, Swarm},
};

/// The settings of a Raft group and its workload.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Options {
    /// The tick interval in microseconds.
    pub(crate) tick: u64,
    /// The core configuration. Each node overrides the ID, applied index and priority.
    pub(crate) core: Config,
    /// Whether nodes have different election priorities.
    pub(crate) priorities: bool,
    /// The number of initial voters.
    pub(crate) voters: usize,
    /// The number of applied entries above which the log is compacted.
    pub(crate) log_limit: u64,
    /// The delay between committing and applying an entry, in microseconds. 0 applies immediately.
    pub(crate) apply_lag: u64,
    /// The maximum number of unpersisted Readies.
    pub(crate) pending_readies_max: usize,
    /// The time it takes to build a snapshot, in microseconds.
    pub(crate) snapshot_delay: u64,
    /// The mean interval between client writes, in microseconds.
    pub(crate) write_interval: u64,
    /// The mean interval between client reads, in microseconds.
    pub(crate) read_interval: u64,
    /// The mean interval between conf changes, in microseconds. `None` disables them.
    pub(crate) conf_change_interval: Option<u64>,
    /// The mean interval between leader transfers, in microseconds. `None` disables them.
    pub(crate) transfer_interval: Option<u64>,
    /// The probability that a client contacts a leader rather than a random machine.
    pub(crate) leader_bias: f64,
    /// The number of registers.
    pub(crate) keys: u64,
    /// The maximum number of writes in one proposal batch.
    pub(crate) batch: u64,
    /// The maximum padding per command, in bytes.
    pub(crate) padding: u64,
}

impl Options {
    /// Samples the options for `seed`.
    pub(crate) fn sample(seed: Seed, swarm: &Swarm) -> Options {
        let rng = &mut seed.stream("options");
        let tick = log_uniform(rng, 10_000.0, 80_000.0) as u64;
        let core = core(rng, swarm);
        // Priorities require pre-vote. Without pre-vote, a node with a stale log could keep raising
        // the term before a node with a longer election timeout gets to campaign.
        let priorities = core.pre_vote && rng.chance(0.4);
        let voters = if rng.chance(0.6) { swarm.machines } else { 1 + below(rng, swarm.machines) };

        Options {
            tick,
            core,
            priorities,
            voters,
            log_limit: log_uniform(rng, 3.0, 300.0) as u64,
            apply_lag: if rng.chance(0.5) { log_uniform(rng, 100.0, 300_000.0) as u64 } else { 0 },
            pending_readies_max: *pick(rng, &[1, 2, 4, 16]),
            snapshot_delay: log_uniform(rng, 10.0, 100_000.0) as u64,
            write_interval: log_uniform(rng, 5_000.0, 300_000.0) as u64,
            read_interval: log_uniform(rng, 5_000.0, 300_000.0) as u64,
            conf_change_interval: rng
                .chance(0.6)
                .then(|| (log_uniform(rng, 0.1, 3.0) * SECOND as f64) as u64),
            transfer_interval: rng
                .chance(0.5)
                .then(|| (log_uniform(rng, 0.2, 5.0) * SECOND as f64) as u64),
            leader_bias: *pick(rng, &[0.3, 0.8, 0.95]),
            keys: *pick(rng, &[1, 3, 10]),
            batch: *pick(rng, &[1, 1, 8]),
            padding: *pick(rng, &[0, 50, 500]),
        }
    }

    /// Returns the minimum election timeout in microseconds.
    pub(crate) fn election_min(&self) -> u64 {
        u64::from(self.core.election_ticks) * self.tick
    }

    /// Returns the maximum election timeout in microseconds.
    pub(crate) fn election_max(&self) -> u64 {
        let multiplier = if self.priorities { 2 + u64::from(Config::PRIORITY_MAX) } else { 2 };
        multiplier * u64::from(self.core.election_ticks) * self.tick
    }

    /// Returns the time within which a healed group must complete a write and a read. The bound
    /// allows for a dozen failed elections, resending a lost snapshot, and slow disks.
    pub(crate) fn liveness_bound(&self) -> u64 {
        let snapshot = u64::from(self.core.snapshot_ticks) * self.tick;
        12 * self.election_max() + 2 * snapshot + 5 * self.apply_lag + 10 * SECOND
    }
}

fn core(rng: &mut Rng, swarm: &Swarm) -> Config {
    let mut core = Config::new(1);
    core.election_ticks = rng.range(4..=20) as u32;
    core.heartbeat_ticks = 1 + below(rng, 2.min(core.election_ticks as usize / 3)) as u32;
    core.pre_vote = rng.chance(0.75);
    core.check_quorum = rng.chance(0.8);

    if core.check_quorum && rng.chance(0.6) {
        let max_ticks = core.election_ticks - 1;
        // Favour the longest lease, because it has the smallest safety margin.
        let ticks =
            if rng.chance(0.6) { max_ticks } else { rng.range(1..=u64::from(max_ticks)) as u32 };
        core.read_mode = ReadMode::Lease { ticks, drift_percent: swarm.drift_percent };
    }

    core.max_message_bytes = *pick(rng, &[0, 100, 1_000, 1 << 20]);
    core.max_apply_bytes = *pick(rng, &[0, 1_000, 1 << 20]);
    core.max_inflight_messages = *pick(rng, &[1, 2, 8, 256]);
    core.max_inflight_bytes = *pick(rng, &[100, 2_000, 1 << 20]);
    core.max_uncommitted_bytes = *pick(rng, &[1_000, 10_000, 1 << 20]);
    core.max_entry_bytes = *pick(rng, &[400, 1 << 20]);
    core.snapshot_ticks = rng.range(5..=60) as u32;
    core
}

fn below(rng: &mut Rng, len: usize) -> usize {
    crate::rng::index(rng, len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampled_options_are_valid() {
        let mut leases = 0;
        for seed in 0..500 {
            let swarm = Swarm::sample(Seed(seed), None, &[]);
            let options = Options::sample(Seed(seed), &swarm);
            options.core.validate().unwrap();
            assert!((1..=swarm.machines).contains(&options.voters));
            leases += u32::from(options.core.read_mode != ReadMode::Index);
        }
        assert!((150..350).contains(&leases), "{leases}");
    }
}
