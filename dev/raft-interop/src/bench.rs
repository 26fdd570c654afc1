//! Benchmarks our Raft core against raft-rs 0.7 in a single process. Both implementations use a
//! three-node group, the same entries and in-memory storage. Messages are passed without
//! serialization.
//!
//! Each implementation is driven as its documentation recommends. The loop resembles a store's: it
//! proposes, takes each Ready, persists the Ready to memory, sends messages and applies entries,
//! until the group is idle. The variants are interleaved within each round, and each reported ratio
//! is the median of the per-round ratios. Background load therefore affects all variants equally.

mod idle;
mod ours;
mod theirs;

use runtime::{Clock, real::RealClock};
use serde::Serialize;

pub use idle::{IdleResult, Kind, measure as measure_idle};

/// The size of a proposal in bytes.
const PROPOSAL_BYTES: usize = 256;

/// How long a variant runs in each round.
const SLICE_SECONDS: f64 = 0.3;

/// A three-node Raft group with an elected leader.
trait Group {
    /// Proposes `count` entries on the leader and runs until all nodes have applied them.
    fn commit(&mut self, count: usize);

    /// Returns the number of messages delivered so far.
    fn messages(&self) -> u64;

    /// Returns the number of proposals that the leader has applied so far.
    fn applied(&self) -> u64;
}

/// The benchmark results.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// The number of measured rounds.
    pub rounds: usize,
    /// Our throughput relative to raft-rs with `batch_append`, at batch size 1.
    pub batch1_ratio: f64,
    /// Our throughput relative to raft-rs with default settings, at batch size 64.
    pub batch64_ratio: f64,
    /// Our throughput relative to raft-rs with `batch_append`, at batch size 64.
    pub batch64_append_ratio: f64,
    /// Messages that our core sends per proposal, at batch size 64.
    pub messages_per_proposal: f64,
    /// The median throughput of each variant.
    pub proposals_per_second: Vec<Throughput>,
    /// Results for idle groups.
    pub idle: Vec<IdleComparison>,
}

/// The throughput of one variant.
#[derive(Clone, Debug, Serialize)]
pub struct Throughput {
    /// The variant's name.
    pub name: String,
    /// The number of proposals per batch.
    pub batch: usize,
    /// Committed proposals per second.
    pub proposals: f64,
    /// Messages per proposal.
    pub messages: f64,
}

/// The cost of many idle groups in both implementations.
#[derive(Clone, Debug, Serialize)]
pub struct IdleComparison {
    /// The number of three-node groups.
    pub groups: usize,
    /// Our time per tick of one group, relative to raft-rs.
    pub time_ratio: f64,
    /// The result for our core.
    pub ours: IdleResult,
    /// The result for raft-rs.
    pub theirs: IdleResult,
}

struct Variant {
    name: &'static str,
    batch: usize,
    group: Box<dyn Group>,
    throughputs: Vec<f64>,
    messages: f64,
}

/// Runs the benchmark for `rounds` rounds. The `idle` callback measures the cost of a given number
/// of idle groups.
pub fn compare(rounds: usize, idle: impl Fn(Kind, usize) -> IdleResult) -> Comparison {
    let clock = RealClock::new();
    let mut variants = Vec::new();
    for batch in [1, 64] {
        let groups: [(&'static str, Box<dyn Group>); 3] = [
            ("ours", Box::new(ours::Ours::new())),
            ("raft-rs", Box::new(theirs::Theirs::new(false))),
            ("raft-rs batch_append", Box::new(theirs::Theirs::new(true))),
        ];
        for (name, group) in groups {
            variants.push(Variant { name, batch, group, throughputs: Vec::new(), messages: 0.0 });
        }
    }

    // The first round is a warm-up and is not recorded.
    for round in 0..=rounds {
        for variant in &mut variants {
            let throughput = run_slice(variant, &clock);
            if round > 0 {
                variant.throughputs.push(throughput);
            }
        }
    }

    let find = |name: &str, batch: usize| {
        variants
            .iter()
            .find(|variant| variant.name == name && variant.batch == batch)
            .expect("every variant should have been run")
    };
    let ratio = |name: &str, batch: usize| {
        let pairs = find("ours", batch).throughputs.iter().zip(&find(name, batch).throughputs);
        median(pairs.map(|(ours, theirs)| ours / theirs).collect())
    };
    let throughput = |variant: &Variant| Throughput {
        name: variant.name.into(),
        batch: variant.batch,
        proposals: median(variant.throughputs.clone()),
        messages: variant.messages,
    };

    Comparison {
        rounds,
        batch1_ratio: ratio("raft-rs batch_append", 1),
        batch64_ratio: ratio("raft-rs", 64),
        batch64_append_ratio: ratio("raft-rs batch_append", 64),
        messages_per_proposal: find("ours", 64).messages,
        proposals_per_second: variants.iter().map(throughput).collect(),
        idle: [1_000, 10_000].map(|groups| compare_idle(groups, rounds, &idle)).into(),
    }
}

fn compare_idle(
    groups: usize,
    rounds: usize,
    idle: &impl Fn(Kind, usize) -> IdleResult,
) -> IdleComparison {
    // Each measurement runs in a fresh process so that memory usage is accurate. Three samples are
    // enough for a median.
    let pairs: Vec<(IdleResult, IdleResult)> = (0..rounds.min(3))
        .map(|_| (idle(Kind::Ours, groups), idle(Kind::RaftRs, groups)))
        .collect();

    let median_of =
        |metric: fn(&(IdleResult, IdleResult)) -> f64| median(pairs.iter().map(metric).collect());
    IdleComparison {
        groups,
        time_ratio: median_of(|(ours, theirs)| ours.nanoseconds / theirs.nanoseconds),
        ours: IdleResult {
            nanoseconds: median_of(|p| p.0.nanoseconds),
            bytes: median_of(|p| p.0.bytes),
        },
        theirs: IdleResult {
            nanoseconds: median_of(|p| p.1.nanoseconds),
            bytes: median_of(|p| p.1.bytes),
        },
    }
}

fn run_slice(variant: &mut Variant, clock: &RealClock) -> f64 {
    let started_at = clock.monotonic();
    let messages = variant.group.messages();
    let applied = variant.group.applied();
    loop {
        for _ in 0..(256 / variant.batch).max(1) {
            variant.group.commit(variant.batch);
        }
        let elapsed = clock.monotonic().saturating_sub(started_at).as_secs_f64();
        if elapsed >= SLICE_SECONDS {
            let proposals = (variant.group.applied() - applied) as f64;
            variant.messages = (variant.group.messages() - messages) as f64 / proposals;
            return proposals / elapsed;
        }
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_variants_commit_proposals_and_count_messages() {
        let groups: [Box<dyn Group>; 3] = [
            Box::new(ours::Ours::new()),
            Box::new(theirs::Theirs::new(false)),
            Box::new(theirs::Theirs::new(true)),
        ];
        for mut group in groups {
            let messages = group.messages();
            let applied = group.applied();
            for _ in 0..100 {
                group.commit(7);
            }
            assert_eq!(group.applied() - applied, 700);
            assert!(group.messages() - messages >= 200);
        }
    }

    #[test]
    fn median_returns_middle_value() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
    }
}
