//! One hour of throughput, latency, errors and resource usage, derived from the nodes' counters.
//!
//! A rate is the difference between two probes of one store, divided by the difference of the
//! store's uptime. A missed probe therefore lengthens the interval and causes no spike.

use std::collections::{BTreeMap, VecDeque};

use proto::internal::{NodeSample, NodeUsage, StoreProbe, TrafficSample};
use types::StoreId;

use crate::collector::rollups::Rollups;

/// How long samples are kept.
const SPAN_MS: u64 = 3_600_000;

/// The number of samples in an hour, plus the shorter intervals after a start.
const SAMPLES_MAX: usize = 730;

/// Another member's sample fills a gap only if no local sample is this close to it.
const GAP_MS: u64 = 4000;

/// The number of probes that are kept for each store. They span one minute.
const PROBES_MAX: usize = 13;

/// If a store is seen for the first time with at most this uptime, all its requests are recent.
const YOUNG_MS: u64 = 15_000;

/// The samples of the last hour, and the recent probes of each store.
#[derive(Debug, Default)]
pub(crate) struct History {
    samples: VecDeque<TrafficSample>,
    /// The probes since each store last started, oldest first.
    probes: BTreeMap<StoreId, VecDeque<StoreProbe>>,
    loads: BTreeMap<StoreId, StoreLoad>,
    /// The usage of the scheduler members that responded in the last round.
    members: BTreeMap<u64, NodeUsage>,
    pub(crate) rollups: Rollups,
    previous_ms: u64,
}

/// The recent load of one store.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct StoreLoad {
    /// Requests per second in the last interval.
    pub(crate) requests: f64,
    /// The 99th percentile of the fsyncs of the last minute, or `None` if there were none.
    pub(crate) fsync_p99_ms: Option<f64>,
    pub(crate) uptime_ms: u64,
}

impl History {
    /// Adds one round of probes. `probes` lists every store, with `None` if the store did not
    /// respond. Adds no sample if the stores that responded have no earlier probe to compare with.
    pub(crate) fn record(
        &mut self,
        at_ms: u64,
        probes: BTreeMap<StoreId, Option<StoreProbe>>,
        members: BTreeMap<u64, NodeUsage>,
        regions: Option<u64>,
    ) {
        let previous_ms = std::mem::replace(&mut self.previous_ms, at_ms);
        let round_ms = if previous_ms == 0 { 0 } else { at_ms.saturating_sub(previous_ms) };
        self.probes.retain(|store, _| probes.contains_key(store));
        self.loads.clear();

        let is_outage = !probes.is_empty() && probes.values().all(Option::is_none);
        let mut sample = TrafficSample { at_ms, regions, ..TrafficSample::default() };
        let mut reads = Vec::new();
        let mut writes = Vec::new();
        for (store, probe) in probes {
            // An empty sample tells an unreachable store from a removed one.
            sample.nodes.push(NodeSample { id: store.0, ..NodeSample::default() });
            let Some(probe) = probe else { continue };
            let known = self.probes.entry(store).or_default();
            push_probe(known, probe);
            let [.., old, new] = &*known.make_contiguous() else { continue };

            // A store that started during the round served nothing in the first part of the round.
            let interval_ms = match old.uptime_ms {
                0 => new.uptime_ms.max(round_ms),
                _ => new.uptime_ms.saturating_sub(old.uptime_ms),
            };
            let rate = |count: u64| per_second(count, interval_ms);
            let read_rate = rate(add_growth(&mut reads, &old.read_buckets, &new.read_buckets));
            let write_rate = rate(add_growth(&mut writes, &old.write_buckets, &new.write_buckets));
            sample.reads += read_rate;
            sample.writes += write_rate;
            sample.region_errors += rate(new.region_errors.saturating_sub(old.region_errors));
            sample.other_errors += rate(new.other_errors.saturating_sub(old.other_errors));
            sample.nodes.pop();
            sample.nodes.push(store_sample(store, old, new, interval_ms));
            let uptime_ms = new.uptime_ms;

            let mut fsyncs = Vec::new();
            add_growth(&mut fsyncs, &known[0].fsync_buckets, &known[known.len() - 1].fsync_buckets);
            let fsync_p99_ms = quantile_ms(&fsyncs, 0.99);
            self.loads.insert(
                store,
                StoreLoad { requests: read_rate + write_rate, fsync_p99_ms, uptime_ms },
            );
        }

        for (&id, usage) in &members {
            let usage = usage_sample(self.members.get(&id), usage);
            sample.nodes.push(NodeSample { is_scheduler: true, id, ..usage });
        }
        self.members = members;

        // Samples from the future remain if the clock was set back.
        self.samples.retain(|old| old.at_ms < at_ms && at_ms - old.at_ms <= SPAN_MS);
        self.rollups.advance(at_ms, &self.samples);
        if is_outage || !self.loads.is_empty() {
            self.samples.push_back(TrafficSample {
                read_p50_ms: quantile_ms(&reads, 0.5),
                read_p99_ms: quantile_ms(&reads, 0.99),
                write_p50_ms: quantile_ms(&writes, 0.5),
                write_p99_ms: quantile_ms(&writes, 0.99),
                ..sample
            });
            self.samples.drain(..self.samples.len().saturating_sub(SAMPLES_MAX));
        }
    }

    /// Adds those of another member's samples that cover times without local samples.
    pub(crate) fn backfill(&mut self, samples: Vec<TrafficSample>) {
        let local: Vec<u64> = self.samples.iter().map(|sample| sample.at_ms).collect();
        let is_missing = |sample: &TrafficSample| {
            let next = local.partition_point(|at_ms| at_ms + GAP_MS <= sample.at_ms);
            local.get(next).is_none_or(|at_ms| at_ms.abs_diff(sample.at_ms) >= GAP_MS)
        };
        self.samples.extend(samples.into_iter().filter(is_missing));
        self.samples.make_contiguous().sort_unstable_by_key(|sample| sample.at_ms);
        self.samples.drain(..self.samples.len().saturating_sub(SAMPLES_MAX));
    }

    /// Returns the samples, oldest first.
    pub(crate) fn samples(&self) -> impl Iterator<Item = &TrafficSample> {
        self.samples.iter()
    }

    /// Returns the time of the oldest sample or rollup.
    pub(crate) fn start_ms(&self) -> Option<u64> {
        let oldest = [self.samples.front(), self.rollups.samples().next()];
        oldest.into_iter().flatten().map(|sample| sample.at_ms).min()
    }

    /// Returns the samples of the last `span_ms`, oldest first. Beyond an hour, rollups replace the
    /// samples that they cover.
    pub(crate) fn last(&self, span_ms: u64, now_ms: u64) -> Vec<&TrafficSample> {
        let mut samples: Vec<_> = self.rollups.samples().filter(|_| span_ms > SPAN_MS).collect();
        let covered_ms = samples.last().map_or(0, |rollup| rollup.at_ms);
        samples.extend(self.samples().filter(|sample| sample.at_ms > covered_ms));
        samples.retain(|sample| now_ms.saturating_sub(sample.at_ms) <= span_ms);
        samples
    }

    /// Returns a member's report, or `None` if the member did not respond in the last round.
    pub(crate) fn member_usage(&self, member: u64) -> Option<&NodeUsage> {
        self.members.get(&member)
    }

    /// Returns the nodes of the latest sample.
    pub(crate) fn latest_nodes(&self) -> &[NodeSample] {
        self.samples.back().map_or(&[], |sample| &sample.nodes)
    }

    /// Returns the store that has started last, with its uptime in the last round.
    pub(crate) fn youngest_store(&self) -> Option<(StoreId, u64)> {
        self.loads.iter().map(|(id, load)| (*id, load.uptime_ms)).min_by_key(|(_, ms)| *ms)
    }

    /// Returns a store's load, or `None` if the store did not respond in the last round.
    pub(crate) fn load(&self, store: StoreId) -> Option<StoreLoad> {
        self.loads.get(&store).copied()
    }
}

fn store_sample(
    store: StoreId,
    old: &StoreProbe,
    new: &StoreProbe,
    interval_ms: u64,
) -> NodeSample {
    let mut latencies = Vec::new();
    let reads = add_growth(&mut latencies, &old.read_buckets, &new.read_buckets);
    let writes = add_growth(&mut latencies, &old.write_buckets, &new.write_buckets);
    let mut fsyncs = Vec::new();
    add_growth(&mut fsyncs, &old.fsync_buckets, &new.fsync_buckets);

    let errors = |probe: &StoreProbe| probe.region_errors.saturating_add(probe.other_errors);
    let usage = new.usage.as_ref().map(|usage| usage_sample(old.usage.as_ref(), usage));
    NodeSample {
        id: store.0,
        requests: Some(per_second(reads.saturating_add(writes), interval_ms) as f32),
        errors: Some(per_second(errors(new).saturating_sub(errors(old)), interval_ms) as f32),
        p99_ms: quantile_ms(&latencies, 0.99).map(|ms| ms as f32),
        fsync_p99_ms: quantile_ms(&fsyncs, 0.99).map(|ms| ms as f32),
        data_bytes: new.data_bytes.map(|bytes| bytes as f32),
        ..usage.unwrap_or_default()
    }
}

/// Returns a node's resource usage between two probes. The rates are unknown across a restart.
fn usage_sample(old: Option<&NodeUsage>, new: &NodeUsage) -> NodeSample {
    let rate = |counter: fn(&NodeUsage) -> u64| {
        let old = old.filter(|old| old.start_nonce == new.start_nonce)?;
        let interval_ms = new.uptime_ms.saturating_sub(old.uptime_ms);
        Some(per_second(counter(new).saturating_sub(counter(old)), interval_ms) as f32)
    };
    NodeSample {
        cpu_cores: rate(|usage| usage.cpu_us).map(|micros| micros / 1e6),
        resident_bytes: new.resident_bytes.map(|bytes| bytes as f32),
        received_bytes: rate(|usage| usage.received_bytes),
        sent_bytes: rate(|usage| usage.sent_bytes),
        ..NodeSample::default()
    }
}

fn per_second(count: u64, interval_ms: u64) -> f64 {
    count as f64 * 1000.0 / interval_ms.max(1) as f64
}

fn push_probe(known: &mut VecDeque<StoreProbe>, probe: StoreProbe) {
    known.retain(|old| old.start_nonce == probe.start_nonce);
    if known.is_empty() && probe.uptime_ms <= YOUNG_MS {
        known.push_back(StoreProbe { start_nonce: probe.start_nonce, ..StoreProbe::default() });
    }
    known.push_back(probe);
    known.drain(..known.len().saturating_sub(PROBES_MAX));
}

/// Adds the growth of each histogram bucket to `sums`, and returns the total growth.
fn add_growth(sums: &mut Vec<u64>, old: &[u64], new: &[u64]) -> u64 {
    sums.resize(sums.len().max(new.len()), 0);
    let mut total = 0u64;
    for (index, (sum, count)) in sums.iter_mut().zip(new).enumerate() {
        let growth = count.saturating_sub(old.get(index).copied().unwrap_or(0));
        *sum = sum.saturating_add(growth);
        total = total.saturating_add(growth);
    }
    total
}

/// Estimates a quantile of a histogram whose bucket `i` ends at 2^i microseconds. Like Prometheus,
/// the estimate interpolates linearly within the bucket.
fn quantile_ms(buckets: &[u64], quantile: f64) -> Option<f64> {
    let mut rank = quantile * buckets.iter().map(|count| *count as f64).sum::<f64>();
    let mut low = 0.0;
    let mut high = 0.001;
    for count in buckets.iter().map(|count| *count as f64) {
        if count > 0.0 && rank <= count {
            return Some(low + (high - low) * rank / count);
        }
        rank -= count;
        low = high;
        high *= 2.0;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the probe of a store whose reads and fsyncs all took between 512 and 1,024 µs.
    fn probe(start_nonce: u64, uptime_s: u64, reads: u64) -> Option<StoreProbe> {
        let buckets = [vec![0; 10], vec![reads]].concat();
        Some(StoreProbe {
            start_nonce,
            uptime_ms: uptime_s * 1000,
            read_buckets: buckets.clone(),
            fsync_buckets: buckets,
            region_errors: reads / 10,
            ..StoreProbe::default()
        })
    }

    fn record<const N: usize>(history: &mut History, at_s: u64, probes: [Option<StoreProbe>; N]) {
        history.record(
            at_s * 1000,
            (1..).map(StoreId).zip(probes).collect(),
            BTreeMap::new(),
            Some(1),
        );
    }

    fn reads(history: &History) -> Vec<f64> {
        history.samples().map(|sample| sample.reads).collect()
    }

    #[test]
    fn rates_and_percentiles_cover_all_stores() {
        let mut history = History::default();
        record(&mut history, 100, [probe(1, 900, 7000), probe(2, 900, 0)]);
        assert_eq!(reads(&history), [0.0; 0], "old requests should not count as recent");
        record(&mut history, 105, [probe(1, 905, 7500), probe(2, 905, 1000)]);
        let sample = &history.samples[0];
        assert_eq!((sample.reads, sample.writes, sample.region_errors), (300.0, 0.0, 30.0));
        assert_eq!((sample.read_p50_ms, sample.write_p50_ms), (Some(0.768), None));
        assert!(sample.read_p99_ms.is_some_and(|p99| (1.01..1.024).contains(&p99)));
        let load = history.load(StoreId(1)).unwrap();
        assert!(load.requests == 100.0 && load.fsync_p99_ms.is_some());
    }

    #[test]
    fn restarts_and_missed_probes_cause_no_spike() {
        let mut history = History::default();
        record(&mut history, 100, [probe(1, 5, 500)]);
        record(&mut history, 105, [None]);
        assert_eq!(history.load(StoreId(1)), None);
        record(&mut history, 110, [probe(1, 15, 1500)]);
        // The restarted store has already counted more than its previous process.
        record(&mut history, 115, [probe(2, 2, 2000)]);
        record(&mut history, 120, [probe(3, 1, 50)]);
        assert_eq!(reads(&history), [100.0, 0.0, 100.0, 400.0, 10.0]);
    }

    #[test]
    fn each_store_has_its_own_rates() {
        let with_cpu = |start_nonce, uptime_s, cpu_us| {
            let probe = probe(start_nonce, uptime_s, 10 * uptime_s)?;
            let usage =
                NodeUsage { start_nonce, uptime_ms: probe.uptime_ms, cpu_us, ..Default::default() };
            Some(StoreProbe { usage: Some(usage), ..probe })
        };
        let mut history = History::default();
        record(&mut history, 100, [with_cpu(1, 900, 0), with_cpu(2, 900, 0), probe(3, 900, 0)]);
        // The second store has restarted, and the third runs a release that reports no usage.
        record(
            &mut history,
            105,
            [with_cpu(1, 905, 2_500_000), with_cpu(4, 1, 9), probe(3, 905, 5)],
        );

        let rates =
            history.latest_nodes().iter().map(|node| (node.requests.unwrap(), node.cpu_cores));
        assert_eq!(rates.collect::<Vec<_>>(), [(10.0, Some(0.5)), (2.0, None), (1.0, None)]);
    }

    #[test]
    fn rollups_cover_a_day_and_survive_a_restart() {
        const END_S: u64 = 100_020;
        let mut history = History::default();
        for at_s in (60..=END_S).step_by(60) {
            record(&mut history, at_s, [probe(1, at_s, 3 * at_s)]);
        }

        let day = history.last(24 * SPAN_MS, END_S * 1000);
        assert!((720..=723).contains(&day.len()), "{}", day.len());
        assert!(day.is_sorted_by(|old, new| old.at_ms < new.at_ms));
        assert!(
            day.iter().all(|sample| sample.reads == 3.0 && sample.nodes[0].requests == Some(3.0))
        );
        assert_eq!(history.last(300_000, END_S * 1000).len(), 6);
        assert_eq!(history.rollups.samples().count(), 720);

        let mut restarted = Rollups::default();
        restarted.backfill(history.rollups.samples().cloned().collect());
        assert!(restarted.samples().eq(history.rollups.samples()));
    }

    #[test]
    fn history_is_bounded_and_ordered() {
        let mut history = History::default();
        for at_s in (5..=10_000).step_by(5) {
            record(&mut history, at_s, [probe(1, at_s, at_s)]);
        }
        assert_eq!((history.samples.len(), history.probes[&StoreId(1)].len()), (721, PROBES_MAX));
        record(&mut history, 9_000, [probe(1, 10_005, 10_005)]);
        assert!(history.samples().is_sorted_by(|old, new| old.at_ms < new.at_ms));

        let mut restarted = History::default();
        record(&mut restarted, 8_001, [probe(1, 1, 0)]);
        restarted.backfill(history.samples().cloned().collect());
        restarted.backfill(history.samples().cloned().collect());
        let replaced = |at_ms| if at_ms == 8_000_000 { 8_001_000 } else { at_ms };
        let expected = history.samples().map(|sample| replaced(sample.at_ms));
        let expected: Vec<u64> = expected.collect();
        assert_eq!(restarted.samples().map(|sample| sample.at_ms).collect::<Vec<_>>(), expected);
    }
}
