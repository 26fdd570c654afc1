//! What point reads notice while the stores compute aggregates over the same rows, one after the other.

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
        report::{Setting, print},
        target::{count::count, tikv::TikvTarget},
        workload::Workload,
    },
};

/// Arguments of `bench sql-aggregates`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AggregatesArgs {
    /// How often reads are measured without aggregates and with them.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// Aggregates that are computed at a time.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_count)]
    pub(crate) aggregates: usize,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// The report of `bench sql-aggregates`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct AggregatesReport {
    #[serde(flatten)]
    pub(crate) setting: Setting,
    /// 99th percentile of reads, beside aggregates by quiet: the median of the rounds.
    pub(crate) p99_ratio_median: f64,
    /// Aggregates that were computed at a time.
    pub(crate) aggregates: usize,
    /// How many rows a second they went over.
    pub(crate) aggregated_rows_per_s: f64,
    pub(crate) rounds: Vec<Disturbance>,
}

/// `tinykv bench sql-aggregates`.
pub(crate) async fn run(
    args: AggregatesArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    args.load.check_for(Workload::TxnRead)?;
    let target = unless_signalled(open_gets(Workload::SqlPoint, &args.load, endpoints)).await?;
    print(&measure_aggregates(&target, &args).await?, json)
}

/// Measures reads of rows, at a quarter of what the target can do unless a rate is given.
///
/// # Errors
/// An aggregate fails; somebody interrupts.
pub(crate) async fn measure_aggregates(
    target: &TikvTarget,
    args: &AggregatesArgs,
) -> Result<AggregatesReport, Error> {
    let rate = match args.load.rate {
        Some(rate) => rate,
        None => (capacity(target, Workload::TxnRead, &args.load).await? / 4.0).round(),
    };
    let load = LoadArgs { rate: Some(rate), ..args.load.clone() };
    let (mut rounds, computed) = (Vec::new(), Cell::new(0));
    for _ in 0..args.rounds {
        let aggregating = async {
            let end = clock::now() + load.warmup + load.seconds;
            try_join_all((0..args.aggregates).map(|_| count_until(end, target, &computed))).await
        };
        rounds.push(while_disturbed(target, Workload::TxnRead, &load, aggregating).await?.0);
    }
    let seconds = f64::from(args.rounds) * (load.warmup + load.seconds).as_secs_f64();
    let ratios = rounds.iter().map(|round| round.p99_ratio).collect();
    Ok(AggregatesReport {
        setting: Setting::new(Workload::TxnRead, "tinykv", load.batch, &load),
        p99_ratio_median: median(ratios).unwrap_or(f64::NAN),
        aggregates: args.aggregates,
        aggregated_rows_per_s: (computed.get() * load.keys) as f64 / seconds,
        rounds,
    })
}

/// Has one aggregate computed after the other.
async fn count_until(end: Instant, target: &TikvTarget, computed: &Cell<u64>) -> Result<(), Error> {
    while clock::now() < end {
        count(target).await.map_err(|error| Error::Aggregate(error.to_string()))?;
        computed.set(computed.get() + 1);
    }
    Ok(())
}

impl fmt::Display for AggregatesReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at_a_time = self.aggregates;
        let million = self.aggregated_rows_per_s / 1e6;
        self.rounds.iter().try_for_each(|round| writeln!(f, "{round}"))?;
        writeln!(f, "aggregates   {at_a_time} at a time, {million:.2} million rows a second")?;
        write!(f, "p99          {:.2} times the quiet one, median", self.p99_ratio_median)
    }
}
