//! A noisy-neighbor benchmark. It measures one client's latency while other clients (the neighbors)
//! send maximum-size requests, and checks that the store survives.
//!
//! First, each kind of request is sent in isolation at two sizes. Neither latency nor memory usage
//! should grow much faster than the request size. Then one client sends gets and puts at a steady
//! rate, with and without neighbors. The neighbors send every kind of request back to back. The
//! report gives the store process's peak resident memory, which should stay below the store's
//! `memory.limit`. For an independent check of the limit, run the store under a cgroup or `ulimit`.
//!
//! The neighbors run on a separate thread at the lowest priority, so that their client-side CPU
//! usage is not mistaken for load on the store.

mod kinds;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    time::Duration,
};

use clap::{Args, ValueEnum};
use serde::Serialize;
use tokio::task::JoinSet;
use types::ApiMode;

use super::disturbance::{Baseline, Disturbance, on_own_thread, open_loaded};
use crate::{
    error::{Error, OpError},
    generator::{
        args::{LoadArgs, parse_count},
        clock,
        interrupt::unless_signalled,
        process,
        report::print,
        target::Target,
        workload::Workload,
    },
};
use kinds::{Kind, Neighbor, Size};

/// The default request rate of the measured client, per second. The rate is low enough to add no
/// significant load.
const RATE: f64 = 100.0;

/// The number of samples per request kind and size, when measuring requests in isolation.
const SAMPLES: u32 = 7;

/// Lower bounds applied to latency and memory before computing ratios. Smaller values are dominated
/// by system noise and by memory that the allocator retains.
const TIME_MIN: Duration = Duration::from_millis(2);
const MEMORY_MIN: u64 = 16 << 20;

/// The timeout for a neighbor's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The delay after a neighbor's request fails.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Arguments of `bench neighbors`.
#[derive(Clone, Debug, Args)]
pub(crate) struct NeighborsArgs {
    /// Number of noisy neighbors. Each neighbor always has one request in flight.
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = parse_count)]
    pub(crate) neighbors: usize,
    /// Comma-separated kinds of request that the neighbors send [default: all].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KIND,...")]
    pub(crate) kinds: Vec<Kind>,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// How the cost of one kind of request grows with its size, measured without neighbors.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Growth {
    pub(crate) kind: Kind,
    /// The latency at a tenth of the maximum size.
    pub(crate) tenth_ms: f64,
    /// The latency at the maximum size.
    pub(crate) whole_ms: f64,
    /// The latency at the maximum size, relative to a tenth of that size.
    pub(crate) time_ratio: f64,
    /// The peak increase in store memory for a request of a tenth of the maximum size.
    pub(crate) tenth_bytes: Option<u64>,
    pub(crate) whole_bytes: Option<u64>,
    pub(crate) memory_ratio: Option<f64>,
}

/// The outcomes of the neighbors' requests of one kind.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Tally {
    pub(crate) answered: u64,
    pub(crate) refused: u64,
    pub(crate) slowest_s: f64,
    /// The error message of the first failed request.
    pub(crate) first_refusal: Option<String>,
}

type Tallies = BTreeMap<&'static str, Tally>;

/// The report of `bench neighbors`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct NeighborsReport {
    pub(crate) neighbors: usize,
    pub(crate) growth: Vec<Growth>,
    pub(crate) gets: Disturbance,
    pub(crate) puts: Disturbance,
    pub(crate) tallies: Tallies,
    /// Whether all store processes were still running at the end, or `None` if they are on another
    /// machine.
    pub(crate) survived: Option<bool>,
    /// The combined peak resident memory of the store processes.
    pub(crate) peak_bytes: Option<u64>,
}

/// Runs `tinykv bench neighbors`.
pub(crate) async fn run(
    args: NeighborsArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    print(&measure_neighbors(&args, endpoints).await?, json)
}

/// Runs the benchmark. The cluster must not split regions by size, because every request has to fit
/// in one region. Only the neighbors' split requests create regions.
///
/// # Errors
/// Returns an error if the cluster does not accept both raw and transactional requests, or if
/// loading the neighbors' shared data fails.
pub(crate) async fn measure_neighbors(
    args: &NeighborsArgs,
    endpoints: &[String],
) -> Result<NeighborsReport, Error> {
    let rate = Some(args.load.rate.unwrap_or(RATE));
    let load = LoadArgs { api: ApiMode::V2, rate, ..args.load.clone() };
    let target = open_loaded(&load, endpoints).await?;
    let pids = target.servers().pids.clone();
    let kinds = match &args.kinds[..] {
        [] => Kind::value_variants().to_vec(),
        some => some.to_vec(),
    };

    // Measure the get and put baselines before any neighbor runs, because the store keeps
    // compacting the neighbors' writes long after the neighbors stop.
    let gets = Baseline::measure(&target, Workload::RawGet, &load).await?;
    let puts = Baseline::measure(&target, Workload::RawPut, &load).await?;

    let neighbor = Neighbor::connect(endpoints, 1).await?.remove(0);
    let failed = |error: OpError| Error::Load(error.to_string());
    unless_signalled(async { neighbor.load_shared_data().await.map_err(failed) }).await?;
    let growth = unless_signalled(measure_growth(&neighbor, &kinds, &pids)).await?;
    process::reset_peak(&pids);

    let length = load.warmup + load.seconds;
    let neighbor_load = async || run_neighbors(endpoints, args.neighbors, &kinds, length).await;
    let (gets, mut tallies) = gets.measure_during(neighbor_load()).await?;
    let (puts, others) = puts.measure_during(neighbor_load()).await?;
    for (kind, tally) in others {
        tallies.entry(kind).or_default().add(tally);
    }
    let survived = (!pids.is_empty()).then(|| process::usage(&pids).is_some());
    let neighbors = args.neighbors;
    let peak_bytes = process::peak_bytes(&pids);
    Ok(NeighborsReport { neighbors, growth, gets, puts, tallies, survived, peak_bytes })
}

/// Measures each kind of request in isolation, alternating between a tenth of the maximum size and
/// the maximum size.
async fn measure_growth(
    neighbor: &Neighbor,
    kinds: &[Kind],
    pids: &[u32],
) -> Result<Vec<Growth>, Error> {
    let mut growth = Vec::new();
    for &kind in kinds {
        let tries = if kind == Kind::SplitRegion { 1 } else { SAMPLES };
        let mut tenth = Vec::new();
        let mut at_max = Vec::new();
        for _ in 0..tries {
            tenth.push(measure_request(neighbor, kind, Size::Tenth, pids).await?);
            at_max.push(measure_request(neighbor, kind, Size::Max, pids).await?);
        }
        growth.push(Growth::new(kind, summarize_costs(tenth), summarize_costs(at_max)));
    }
    Ok(growth)
}

/// Measures the latency and memory cost of one request, with no other requests in flight.
async fn measure_request(
    neighbor: &Neighbor,
    kind: Kind,
    size: Size,
    pids: &[u32],
) -> Result<Cost, Error> {
    process::reset_peak(pids);
    let before = process::usage(pids).map(|costs| costs.resident_bytes);
    let result = tokio::time::timeout(REQUEST_TIMEOUT, neighbor.send(kind, size)).await;
    let failed = |error: OpError| Error::Load(format!("{}: {error}", kind.name()));
    let took = result.unwrap_or(Err(OpError::Unanswered)).map_err(failed)?;
    let more = Option::zip(process::peak_bytes(pids), before);
    Ok((took, more.map(|(peak, before)| peak.saturating_sub(before))))
}

/// Returns the median latency and the maximum memory increase. The median would understate memory
/// usage, because later requests reuse memory that the first request allocated.
fn summarize_costs(mut costs: Vec<Cost>) -> Cost {
    costs.sort_unstable_by_key(|(time, _)| *time);
    let median = costs.get(costs.len() / 2).map(|(time, _)| *time);
    (median.unwrap_or_default(), costs.iter().filter_map(|(_, bytes)| *bytes).max())
}

/// Runs `count` neighbors on a separate thread for `length`, and returns the outcomes of their
/// requests.
async fn run_neighbors(
    endpoints: &[String],
    count: usize,
    kinds: &[Kind],
    length: Duration,
) -> Result<Tallies, Error> {
    let endpoints = endpoints.to_vec();
    let kinds = kinds.to_vec();
    let neighbors = async move || {
        // If the priority cannot be lowered, run at normal priority. Outside Linux, the call would
        // apply to the whole process.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::setpriority_process(None, 19);
        send_requests(&endpoints, count, &kinds, length).await
    };
    on_own_thread(neighbors).await
}

async fn send_requests(
    endpoints: &[String],
    count: usize,
    kinds: &[Kind],
    length: Duration,
) -> Result<Tallies, Error> {
    let end = clock::now() + length;
    let mut tasks = JoinSet::new();
    for (number, neighbor) in Neighbor::connect(endpoints, count).await?.into_iter().enumerate() {
        // Splits are permanent, so only one neighbor sends them.
        let is_allowed = |kind: &&Kind| number == 0 || **kind != Kind::SplitRegion;
        let mut kinds: VecDeque<Kind> = kinds.iter().filter(is_allowed).copied().collect();
        // Start each neighbor with a different kind, so that all kinds are always in flight.
        let first = number % kinds.len().max(1);
        kinds.rotate_left(first);

        tasks.spawn_local(async move {
            let mut tallies = Tallies::new();
            while clock::now() < end
                && let Some(kind) = kinds.pop_front()
            {
                let result =
                    tokio::time::timeout(REQUEST_TIMEOUT, neighbor.send(kind, Size::Max)).await;
                let result = result.unwrap_or(Err(OpError::Unanswered));
                if result.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                tallies.entry(kind.name()).or_default().count(result);
                if kind != Kind::SplitRegion {
                    kinds.push_back(kind);
                }
            }
            tallies
        });
    }

    let mut all = Tallies::new();
    while let Some(tallies) = tasks.join_next().await {
        for (kind, tally) in tallies.map_err(|error| Error::Load(error.to_string()))? {
            all.entry(kind).or_default().add(tally);
        }
    }
    Ok(all)
}

impl Tally {
    fn count(&mut self, result: Result<Duration, OpError>) {
        match result {
            Ok(took) => {
                self.answered += 1;
                self.slowest_s = self.slowest_s.max(took.as_secs_f64());
            }
            Err(error) => {
                self.refused += 1;
                self.first_refusal.get_or_insert_with(|| error.to_string());
            }
        }
    }

    fn add(&mut self, other: Tally) {
        self.answered += other.answered;
        self.refused += other.refused;
        self.slowest_s = self.slowest_s.max(other.slowest_s);
        self.first_refusal = self.first_refusal.take().or(other.first_refusal);
    }
}

type Cost = (Duration, Option<u64>);

impl Growth {
    fn new(kind: Kind, (tenth, tenth_bytes): Cost, (at_max, whole_bytes): Cost) -> Growth {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let bytes = |bytes: u64| bytes.max(MEMORY_MIN) as f64;
        Growth {
            kind,
            tenth_ms: ms(tenth),
            whole_ms: ms(at_max),
            time_ratio: ms(at_max.max(TIME_MIN)) / ms(tenth.max(TIME_MIN)),
            tenth_bytes,
            whole_bytes,
            memory_ratio: Option::zip(whole_bytes, tenth_bytes)
                .map(|(at_max, tenth)| bytes(at_max) / bytes(tenth)),
        }
    }
}

impl NeighborsReport {
    /// Returns the request kind with the highest latency ratio between the two sizes, and that
    /// ratio.
    pub(crate) fn time_ratio(&self) -> (&'static str, f64) {
        self.max_ratio(|growth| Some(growth.time_ratio))
    }

    /// Returns the request kind with the highest memory ratio between the two sizes, and that
    /// ratio.
    pub(crate) fn memory_ratio(&self) -> (&'static str, f64) {
        self.max_ratio(|growth| growth.memory_ratio)
    }

    fn max_ratio(&self, ratio: impl Fn(&Growth) -> Option<f64>) -> (&'static str, f64) {
        let ratios = self.growth.iter().map(|growth| (growth.kind.name(), ratio(growth)));
        let known = ratios.filter_map(|(kind, ratio)| Some((kind, ratio?)));
        known.max_by(|one, other| one.1.total_cmp(&other.1)).unwrap_or(("none", f64::NAN))
    }
}

impl fmt::Display for NeighborsReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: Option<u64>| {
            bytes.map_or_else(|| "unknown".to_owned(), |bytes| format!("{}", bytes >> 20))
        };

        let head = ("ms at 10%", "ms at max", "ratio", "MiB at 10%", "MiB at max");
        writeln!(
            f,
            "latency and memory of a single request, at 10% of the maximum size and at the \
             maximum\n\
             {:<17} {:>10} {:>10} {:>6} {:>11} {:>11}",
            "request kind", head.0, head.1, head.2, head.3, head.4
        )?;
        for growth in &self.growth {
            writeln!(
                f,
                "{:<17} {:>10.1} {:>10.1} {:>6.1} {:>11} {:>11}",
                growth.kind.name(),
                growth.tenth_ms,
                growth.whole_ms,
                growth.time_ratio,
                mib(growth.tenth_bytes),
                mib(growth.whole_bytes)
            )?;
        }

        writeln!(f, "\n{} neighbors", self.neighbors)?;
        for (kind, tally) in &self.tallies {
            let Tally { answered, refused, slowest_s, first_refusal } = tally;
            write!(
                f,
                "{kind:<17} {answered:>6} succeeded, max latency {slowest_s:.1} s; {refused} failed"
            )?;
            match first_refusal {
                Some(refusal) => writeln!(f, ": {refusal}")?,
                None => writeln!(f)?,
            }
        }

        writeln!(f, "\n{}\n{}", self.gets, self.puts)?;
        let survived = match self.survived {
            Some(true) => "all still running",
            Some(false) => "at least one EXITED",
            None => "not on this machine",
        };
        write!(f, "store processes: {survived}; peak memory (MiB): {}", mib(self.peak_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_ratios_ignore_noise_and_unknown_values() {
        let of = |ms, mib: u64| (Duration::from_millis(ms), Some(mib << 20));
        let growth = Growth::new(Kind::RawScan, of(10, 20), of(120, 100));
        assert_eq!((growth.time_ratio, growth.memory_ratio), (12.0, Some(5.0)));
        let growth = Growth::new(Kind::RawGet, of(0, 1), of(1, 2));
        assert_eq!((growth.time_ratio, growth.memory_ratio), (1.0, Some(1.0)));
        let unknown = Growth::new(Kind::RawGet, (Duration::ZERO, None), (Duration::ZERO, None));
        assert_eq!(unknown.memory_ratio, None);
    }

    #[test]
    fn tallies_keep_max_latency_and_first_error() {
        let mut tally = Tally::default();
        tally.count(Ok(Duration::from_secs(2)));
        tally.count(Err(OpError::Rejected("one".to_owned())));
        let mut all = Tally::default();
        all.count(Err(OpError::Rejected("first".to_owned())));
        all.add(tally);
        assert_eq!((all.answered, all.refused, all.slowest_s), (1, 2, 2.0));
        assert_eq!(all.first_refusal.as_deref(), Some("rejected: first"));
    }
}
