//! Compares two targets in alternating measurement windows. Alternating is the only reliable way to
//! compare throughput on a shared machine.
//!
//! Both targets stay open throughout. Each target gets one warm-up window, and then the measurement
//! windows alternate. A round is a pair of adjacent windows and yields one ratio. The report gives
//! the median and the minimum ratio over all rounds. A round with more than 2% CPU steal is marked
//! as noisy. Noisy rounds are excluded from the summary unless they are the majority.

use std::{fmt, rc::Rc, time::Duration};

use serde::Serialize;

use crate::{
    args::LoadArgs,
    error::Error,
    measure::measure_window,
    report::{RunParams, WindowStats},
    target::Target,
    workload::Workload,
};

/// The CPU steal percentage above which a round is marked as noisy.
const STEAL_PERCENT_MAX: f64 = 2.0;

/// The length of the warm-up before each window. The warm-up lets caches and queues recover from
/// the load on the other target.
const WARMUP: Duration = Duration::from_millis(250);

/// One side of a comparison.
pub struct Side {
    /// The name in the progress bar, and in the report if this side is the baseline.
    pub name: &'static str,
    /// The system that receives the load.
    pub target: Rc<dyn Target>,
    /// The workload that runs on `target`.
    pub workload: Workload,
}

/// The results of one round: one window on the target under test (`ours`) and one on the baseline
/// (`theirs`).
#[derive(Clone, Debug, Serialize)]
pub struct Round {
    /// The round number, starting at 1.
    pub(crate) round: u32,
    /// Throughput relative to the baseline.
    pub(crate) ratio: Option<f64>,
    /// Server CPU time per request, relative to the baseline.
    pub(crate) cpu_ratio: Option<f64>,
    pub(crate) p50_ratio: Option<f64>,
    pub(crate) p99_ratio: Option<f64>,
    /// The higher CPU steal percentage of the two windows.
    pub(crate) steal_percent: Option<f64>,
    /// Whether CPU steal exceeded `STEAL_PERCENT_MAX`.
    pub(crate) noisy: bool,
    /// The window of the target under test.
    pub ours: WindowStats,
    /// The window of the baseline.
    pub theirs: WindowStats,
}

impl Round {
    /// Computes a round's ratios from its two windows.
    pub fn new(round: u32, ours: WindowStats, theirs: WindowStats) -> Round {
        let steal_percent =
            Option::zip(ours.steal_percent, theirs.steal_percent).map(|(a, b)| a.max(b));
        Round {
            round,
            ratio: ratio(Some(ours.ops_per_s), Some(theirs.ops_per_s)),
            cpu_ratio: ratio(ours.server_cpu_us_per_op, theirs.server_cpu_us_per_op),
            p50_ratio: ratio(Some(ours.p50_us as f64), Some(theirs.p50_us as f64)),
            p99_ratio: ratio(Some(ours.p99_us as f64), Some(theirs.p99_us as f64)),
            steal_percent,
            noisy: steal_percent.is_some_and(|steal| steal > STEAL_PERCENT_MAX),
            ours,
            theirs,
        }
    }
}

/// The report of `bench compare`.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    #[serde(flatten)]
    pub(crate) params: RunParams,
    /// The name of the baseline.
    pub(crate) with: &'static str,
    /// The median throughput ratio.
    pub ratio_median: Option<f64>,
    pub(crate) ratio_min: Option<f64>,
    /// The median ratio of the server CPU time per request.
    pub cpu_ratio_median: Option<f64>,
    /// The median ratio of the p50 latency.
    pub p50_ratio_median: Option<f64>,
    /// The median ratio of the p99 latency.
    pub p99_ratio_median: Option<f64>,
    /// The number of failed requests on both targets, over all measured windows.
    pub errors: u64,
    /// The number of rounds marked as noisy.
    pub(crate) noisy_rounds: usize,
    /// Whether noisy rounds were excluded from the medians.
    pub(crate) noisy_left_out: bool,
    /// The results of all rounds, in order.
    pub rounds: Vec<Round>,
}

impl Comparison {
    /// Summarises the rounds into a report.
    pub fn new(params: RunParams, with: &'static str, rounds: Vec<Round>) -> Comparison {
        // Exclude the noisy rounds, unless they are the majority.
        let noisy_rounds = rounds.iter().filter(|round| round.noisy).count();
        let noisy_left_out = noisy_rounds * 2 <= rounds.len();
        let included_rounds = || rounds.iter().filter(|round| !(round.noisy && noisy_left_out));
        let median_of = |value: fn(&Round) -> Option<f64>| {
            median(included_rounds().filter_map(value).collect())
        };

        Comparison {
            ratio_median: median_of(|round| round.ratio),
            ratio_min: included_rounds().filter_map(|round| round.ratio).min_by(f64::total_cmp),
            cpu_ratio_median: median_of(|round| round.cpu_ratio),
            p50_ratio_median: median_of(|round| round.p50_ratio),
            p99_ratio_median: median_of(|round| round.p99_ratio),
            errors: rounds.iter().map(|round| round.ours.errors + round.theirs.errors).sum(),
            noisy_rounds,
            noisy_left_out: noisy_left_out && noisy_rounds > 0,
            params,
            with,
            rounds,
        }
    }
}

/// Measures `ours` and `theirs` in alternating windows.
///
/// # Errors
/// Returns `Interrupted` if a signal arrives. A partial comparison is not reported.
pub async fn compare(
    ours: &Side,
    theirs: &Side,
    load: &LoadArgs,
    rounds: u32,
) -> Result<Comparison, Error> {
    let load = LoadArgs { warmup: WARMUP, ..load.clone() };
    let window = async |side: &Side, phase: &str| {
        let label = format!("{phase}: {}", side.name);
        measure_window(&side.target, side.workload, &load, &label).await
    };

    for side in [ours, theirs] {
        window(side, "warm-up").await?;
    }

    let mut results = Vec::new();
    for round in 1..=rounds {
        let phase = format!("round {round} of {rounds}");
        let stats = window(ours, &phase).await?;
        results.push(Round::new(round, stats, window(theirs, &phase).await?));
    }

    let params = RunParams::new(ours.workload, &load, &*ours.target);
    Ok(Comparison::new(params, theirs.name, results))
}

/// Returns `ours / theirs`, or `None` if either value is unknown or `theirs` is not positive.
fn ratio(ours: Option<f64>, theirs: Option<f64>) -> Option<f64> {
    let theirs = theirs.filter(|theirs| *theirs > 0.0)?;
    ours.map(|ours| ours / theirs)
}

/// Returns the median, or `None` if `values` is empty. The median of an even number of values is
/// the mean of the two middle values.
fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    match values.len() % 2 {
        0 => Some((values[values.len() / 2 - 1] + upper) / 2.0),
        _ => Some(upper),
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = |value: Option<f64>| {
            value.map_or_else(|| "unknown".to_owned(), |value| format!("{value:.2}"))
        };

        writeln!(f, "{}", self.params)?;
        writeln!(f, "baseline: {}", self.with)?;

        writeln!(
            f,
            "                   throughput (ops/s)      server CPU per op (us)    p50 latency \
             (us)\n  round     tinykv   baseline   ratio    tinykv  baseline   ratio    tinykv  \
             baseline"
        )?;
        for round in &self.rounds {
            writeln!(
                f,
                "  {:>5} {:>10.0} {:>10.0} {:>7}  {:>8}  {:>8} {:>7}  {:>8}  {:>8}{}",
                round.round,
                round.ours.ops_per_s,
                round.theirs.ops_per_s,
                number(round.ratio),
                number(round.ours.server_cpu_us_per_op),
                number(round.theirs.server_cpu_us_per_op),
                number(round.cpu_ratio),
                round.ours.p50_us,
                round.theirs.p50_us,
                if round.noisy { "  noisy" } else { "" },
            )?;
        }

        let median = number(self.ratio_median);
        let minimum = number(self.ratio_min);
        writeln!(f, "  throughput   median ratio {median}, minimum {minimum}")?;
        writeln!(f, "  CPU per op   median ratio {}", number(self.cpu_ratio_median))?;
        let p50 = number(self.p50_ratio_median);
        let p99 = number(self.p99_ratio_median);
        writeln!(f, "  latency      median p50 ratio {p50}, median p99 ratio {p99}")?;
        let left_out = if self.noisy_left_out { ", excluded" } else { "" };
        let rounds = self.rounds.len();
        writeln!(f, "  noisy        {} of {rounds} rounds{left_out}", self.noisy_rounds)?;
        write!(f, "  errors       {}", self.errors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        clock,
        measure::Measurement,
        process::ResourceUsage,
        record::{Loop, Recorder},
    };

    /// Builds the results of a one-second window with the given request count, latency, server CPU
    /// per request and CPU steal.
    fn stats(ops: u64, latency_us: u64, cpu_us: Option<u64>, steal_percent: f64) -> WindowStats {
        let start = clock::now();
        let mut recorder = Recorder::new(Loop::Closed, start, start + Duration::from_secs(1));
        for _ in 0..ops {
            recorder.completed(start, start - Duration::from_micros(latency_us), false, Ok(()));
        }

        let costs = cpu_us.map(|us| ResourceUsage {
            cpu: Duration::from_micros(us * ops),
            ..ResourceUsage::default()
        });
        WindowStats::new(&Measurement {
            recording: recorder.finish(),
            server: costs,
            client: None,
            syncs_per_put: None,
            conflicts: None,
            steal_percent: Some(steal_percent),
            interrupted: false,
        })
    }

    const BASELINE: &str = "txn-read";

    fn params() -> RunParams {
        RunParams {
            workload: "raw-get",
            clients: 64,
            connections: 4,
            batch: 0,
            rate: None,
            seconds: 1.0,
            value_size: 256,
            keys: 100,
            distribution: "uniform",
            seed: 1,
            transactions: None,
        }
    }

    /// Builds a comparison from (throughput, CPU steal) pairs, one per round. The baseline always
    /// runs at 100 ops/s.
    fn comparison(rounds: &[(u64, f64)]) -> Comparison {
        let rounds = (1..).zip(rounds).map(|(number, (ops, steal))| {
            Round::new(number, stats(*ops, 50, Some(20), *steal), stats(100, 100, Some(10), 0.0))
        });
        Comparison::new(params(), BASELINE, rounds.collect())
    }

    #[test]
    fn summary_takes_median_of_round_ratios() {
        let comparison = comparison(&[(90, 0.0), (50, 0.0), (80, 0.0)]);
        assert_eq!(comparison.ratio_median, Some(0.8));
        assert_eq!(comparison.ratio_min, Some(0.5));
        assert_eq!(comparison.cpu_ratio_median, Some(2.0));
        assert_eq!(comparison.p50_ratio_median, Some(0.5));
        assert_eq!((comparison.noisy_rounds, comparison.noisy_left_out), (0, false));
    }

    #[test]
    fn median_of_even_count_averages_middle_values() {
        assert_eq!(median(vec![4.0, 1.0, 2.0, 8.0]), Some(3.0));
        assert_eq!(median(vec![7.0]), Some(7.0));
        assert_eq!(median(vec![]), None);
    }

    #[test]
    fn noisy_rounds_are_excluded_unless_they_are_the_majority() {
        let result = comparison(&[(90, 0.0), (10, 2.5), (80, 1.9)]);
        assert_eq!(
            result.rounds.iter().map(|round| round.noisy).collect::<Vec<_>>(),
            [false, true, false]
        );
        assert_eq!(
            (result.ratio_min, result.noisy_rounds, result.noisy_left_out),
            (Some(0.8), 1, true)
        );
        let result = comparison(&[(90, 9.0), (10, 2.5), (80, 0.0)]);
        assert_eq!(
            (result.ratio_min, result.noisy_rounds, result.noisy_left_out),
            (Some(0.1), 2, false)
        );
    }

    #[test]
    fn unknown_values_yield_no_ratio() {
        let round = Round::new(1, stats(10, 1, None, 0.0), stats(0, 1, Some(1), 0.0));
        assert_eq!((round.ratio, round.cpu_ratio), (None, None));
        let comparison = Comparison::new(params(), BASELINE, vec![round]);
        let json = serde_json::to_value(&comparison).unwrap();
        assert_eq!(json["ratio_median"], serde_json::Value::Null);
        assert!(comparison.to_string().contains("median ratio unknown"));
    }

    #[test]
    fn json_field_names_are_stable() {
        let json = serde_json::to_value(comparison(&[(90, 0.0)])).unwrap();
        for name in ["ratio_median", "ratio_min", "cpu_ratio_median", "p50_ratio_median"] {
            assert!(json[name].is_number(), "{name}");
        }
        assert_eq!(json["rounds"][0]["ours"]["ops_per_s"], 90.0);
        assert_eq!(json["with"], BASELINE);
    }
}
