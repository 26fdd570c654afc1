//! One day of history, with one sample for every two minutes.
//!
//! A rollup has the mean of each rate, and the maximum of each 99th percentile, so that a latency
//! spike stays visible. The rollups take about 60 KB per node.

use std::collections::{BTreeMap, VecDeque};

use proto::internal::{NodeSample, TrafficSample};

const PERIOD_MS: u64 = 120_000;
const PERIODS_MAX: u64 = 720;

/// The rollups of the last day, by the number of their period since the Unix epoch.
#[derive(Debug, Default)]
pub(crate) struct Rollups(BTreeMap<u64, TrafficSample>);

impl Rollups {
    /// Rolls up the `samples` of the last complete period, and drops the expired rollups.
    pub(crate) fn advance(&mut self, now_ms: u64, samples: &VecDeque<TrafficSample>) {
        let Some(last) = (now_ms / PERIOD_MS).checked_sub(1) else { return };
        self.0.retain(|period, _| *period <= last && last - period < PERIODS_MAX);
        if self.0.contains_key(&last) {
            return;
        }

        let samples: Vec<_> =
            samples.iter().filter(|sample| sample.at_ms / PERIOD_MS == last).collect();
        self.0.extend(roll_up(&samples).map(|rollup| (last, rollup)));
    }

    /// Adds another member's rollups for the periods that have none.
    pub(crate) fn backfill(&mut self, rollups: Vec<TrafficSample>) {
        for rollup in rollups {
            self.0.entry(rollup.at_ms / PERIOD_MS).or_insert(rollup);
        }
    }

    /// Returns the rollups, oldest first.
    pub(crate) fn samples(&self) -> impl Iterator<Item = &TrafficSample> {
        self.0.values()
    }
}

fn roll_up(samples: &[&TrafficSample]) -> Option<TrafficSample> {
    let last = samples.last()?;
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for node in samples.iter().flat_map(|sample| &sample.nodes) {
        nodes.entry((node.is_scheduler, node.id)).or_default().push(node);
    }

    Some(TrafficSample {
        at_ms: last.at_ms,
        reads: mean(samples.iter().map(|sample| sample.reads))?,
        writes: mean(samples.iter().map(|sample| sample.writes))?,
        read_p50_ms: mean(samples.iter().filter_map(|sample| sample.read_p50_ms)),
        read_p99_ms: samples.iter().filter_map(|sample| sample.read_p99_ms).reduce(f64::max),
        write_p50_ms: mean(samples.iter().filter_map(|sample| sample.write_p50_ms)),
        write_p99_ms: samples.iter().filter_map(|sample| sample.write_p99_ms).reduce(f64::max),
        region_errors: mean(samples.iter().map(|sample| sample.region_errors))?,
        other_errors: mean(samples.iter().map(|sample| sample.other_errors))?,
        regions: last.regions,
        nodes: nodes.values().map(|samples| roll_up_node(samples)).collect(),
    })
}

/// Combines the samples of one node. `samples` must not be empty.
fn roll_up_node(samples: &[&NodeSample]) -> NodeSample {
    type Field = fn(&NodeSample) -> Option<f32>;
    let values = |field: Field| samples.iter().copied().filter_map(field);
    let mean = |field: Field| mean(values(field).map(f64::from)).map(|mean| mean as f32);
    let max = |field: Field| values(field).reduce(f32::max);

    NodeSample {
        requests: mean(|node| node.requests),
        errors: mean(|node| node.errors),
        p99_ms: max(|node| node.p99_ms),
        fsync_p99_ms: max(|node| node.fsync_p99_ms),
        cpu_cores: mean(|node| node.cpu_cores),
        resident_bytes: max(|node| node.resident_bytes),
        received_bytes: mean(|node| node.received_bytes),
        sent_bytes: mean(|node| node.sent_bytes),
        data_bytes: mean(|node| node.data_bytes),
        ..*samples[0]
    }
}

fn mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = values.fold((0.0, 0), |(sum, count), value| (sum + value, count + 1));
    (count > 0).then(|| sum / f64::from(count))
}
