//! Measures point read latency while the stores continuously compute aggregates over the same rows.

use std::{cell::Cell, fmt, time::Instant};

use clap::Args;
use futures_util::future::try_join_all;
use serde::Serialize;

use super::disturbance::{Disturbance, capacity, while_disturbed};
use crate::{
    error::Error,
    generator::{
        args::{LoadArgs, parse_count},
        clock,
        compare::median,
        interrupt::unless_signalled,
        open::open_gets,
        report::{RunParams, print},
        target::{count::count, tikv::TikvTarget},
        workload::Workload,
    },
};

/// Arguments of `bench sql-aggregates`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AggregatesArgs {
    /// Number of rounds. Each round measures reads twice: without and with concurrent aggregate
    /// queries.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// Number of aggregate queries to run concurrently.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_count)]
    pub(crate) aggregates: usize,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// The report of `bench sql-aggregates`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct AggregatesReport {
    #[serde(flatten)]
    pub(crate) params: RunParams,
    /// The median over all rounds of the p99 read latency with aggregate queries, divided by the
    /// p99 without aggregate queries.
    pub(crate) p99_ratio_median: f64,
    /// The number of concurrent aggregate queries.
    pub(crate) aggregates: usize,
    /// The rows scanned per second by the aggregate queries.
    pub(crate) aggregated_rows_per_s: f64,
    pub(crate) rounds: Vec<Disturbance>,
}

/// Runs `tinykv bench sql-aggregates`.
pub(crate) async fn run(
    args: AggregatesArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    args.load.check_for(Workload::TxnRead)?;
    let target = unless_signalled(open_gets(Workload::SqlPoint, &args.load, endpoints)).await?;
    print(&measure_aggregates(&target, &args).await?, json)
}

/// Measures row reads with and without concurrent aggregates. Unless a rate is given, reads run at
/// a quarter of the target's maximum throughput.
///
/// # Errors
/// Returns `Aggregate` if an aggregate query fails, or `Interrupted` if a signal arrives.
pub(crate) async fn measure_aggregates(
    target: &TikvTarget,
    args: &AggregatesArgs,
) -> Result<AggregatesReport, Error> {
    let rate = match args.load.rate {
        Some(rate) => rate,
        None => (capacity(target, Workload::TxnRead, &args.load).await? / 4.0).round(),
    };
    let load = LoadArgs { rate: Some(rate), ..args.load.clone() };

    let mut rounds = Vec::new();
    let completed = Cell::new(0);
    for _ in 0..args.rounds {
        let aggregating = async {
            let end = clock::now() + load.warmup + load.seconds;
            try_join_all((0..args.aggregates).map(|_| count_until(end, target, &completed))).await
        };
        rounds.push(while_disturbed(target, Workload::TxnRead, &load, aggregating).await?.0);
    }

    let seconds = f64::from(args.rounds) * (load.warmup + load.seconds).as_secs_f64();
    let ratios = rounds.iter().map(|round| round.p99_ratio).collect();
    Ok(AggregatesReport {
        params: RunParams::new(Workload::TxnRead, "tinykv", load.batch, &load),
        p99_ratio_median: median(ratios).unwrap_or(f64::NAN),
        aggregates: args.aggregates,
        aggregated_rows_per_s: (completed.get() * load.keys) as f64 / seconds,
        rounds,
    })
}

/// Runs aggregate queries back to back until `end`, and adds each finished query to `completed`.
async fn count_until(
    end: Instant,
    target: &TikvTarget,
    completed: &Cell<u64>,
) -> Result<(), Error> {
    while clock::now() < end {
        count(target).await.map_err(|error| Error::Aggregate(error.to_string()))?;
        completed.set(completed.get() + 1);
    }
    Ok(())
}

impl fmt::Display for AggregatesReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let concurrency = self.aggregates;
        let million = self.aggregated_rows_per_s / 1e6;
        for round in &self.rounds {
            writeln!(f, "{round}")?;
        }
        writeln!(f, "aggregates   {concurrency} concurrent, {million:.2} million rows/s")?;
        write!(f, "p99          {:.2}x the baseline (median of all rounds)", self.p99_ratio_median)
    }
}
