//! Measures the overhead of many Raft groups by running the same write load over an increasing
//! number of regions.

use std::fmt;

use clap::Args;
use serde::Serialize;

use crate::{
    error::Error,
    generator::{
        args::LoadArgs,
        interrupt::unless_signalled,
        keys::KeyChooser,
        measure::measure,
        open::open_cluster,
        progress::Progress,
        report::{RunParams, WindowStats, print},
        target::{Target, tikv::TikvTarget},
        workload::{Generator, Workload},
    },
};

/// Arguments of `bench regions`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RegionsArgs {
    /// Comma-separated region counts to measure, in ascending order. The dataset is split into each
    /// number of regions in turn. The splits are permanent.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,1000,10000", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) regions: Vec<u64>,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// The results for one region count.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Step {
    /// The number of regions that hold dataset keys.
    pub(crate) regions: usize,
    /// Throughput relative to the first step.
    pub(crate) ratio: f64,
    /// The stores' combined CPU time per write, relative to the first step.
    pub(crate) cpu_ratio: Option<f64>,
    #[serde(flatten)]
    pub(crate) stats: WindowStats,
}

/// The report of `bench regions`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Sweep {
    #[serde(flatten)]
    pub(crate) params: RunParams,
    pub(crate) steps: Vec<Step>,
}

/// Runs `tinykv bench regions`.
pub(crate) async fn run(args: RegionsArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    args.load.check()?;
    let target = unless_signalled(open_cluster(&args.load, endpoints)).await?;
    let max_regions = args.regions.iter().copied().max().unwrap_or(1);

    let mut steps: Vec<Step> = Vec::new();
    for regions in args.regions {
        unless_signalled(target.split(regions)).await?;
        let count = target.routes().count();
        let progress = Progress::new(&format!("{count} regions"));
        let generator = round_robin_puts(&target, &args.load, max_regions);
        let plan = args.load.plan(args.load.warmup);
        let measurement = measure(&target, generator, &plan, &progress).await?;
        let stats = WindowStats::new(&measurement);
        steps.push(Step::new(count, stats, steps.first().map(|step| &step.stats)));
        if measurement.interrupted {
            break;
        }
    }

    let params = RunParams::new(Workload::RawPut, target.name(), target.batch(), &args.load);
    print(&Sweep { params, steps }, json)
}

/// Returns a generator of raw puts. The generator divides the dataset into `partitions` key ranges
/// of equal size and writes to them round-robin. The key sequence does not depend on how many
/// regions the cluster has, so every step writes the same keys.
pub(crate) fn round_robin_puts(target: &dyn Target, load: &LoadArgs, partitions: u64) -> Generator {
    let chooser = KeyChooser::round_robin(load.keys, partitions);
    Generator::new(Workload::RawPut, target.dataset(), chooser, 0, 0, load.seed)
}

/// Opens the cluster and splits the dataset's key range into about `regions` regions.
pub(crate) async fn open_split(
    load: &LoadArgs,
    endpoints: &[String],
    regions: u64,
) -> Result<TikvTarget, Error> {
    let target = open_cluster(load, endpoints).await?;
    target.split(regions).await?;
    Ok(target)
}

impl Step {
    fn new(regions: usize, stats: WindowStats, first: Option<&WindowStats>) -> Step {
        let first = first.unwrap_or(&stats);
        let ratio = stats.ops_per_s / first.ops_per_s.max(f64::MIN_POSITIVE);
        let cpu_ratio = Option::zip(stats.server_cpu_us_per_op, first.server_cpu_us_per_op)
            .map(|(cpu, first)| cpu / first);
        Step { regions, ratio, cpu_ratio, stats }
    }
}

impl fmt::Display for Sweep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = |value: Option<f64>| {
            value.map_or_else(|| "unknown".to_owned(), |value| format!("{value:.2}"))
        };

        writeln!(f, "{}", self.params)?;
        write!(f, "  regions      ops/s   ratio CPU us/op   ratio    p50 us    p99 us  errors")?;
        for Step { regions, ratio, cpu_ratio, stats } in &self.steps {
            write!(
                f,
                "\n  {regions:>7} {:>10.0} {ratio:>7.2} {:>9} {:>7} {:>9} {:>9} {:>7}",
                stats.ops_per_s,
                number(stats.server_cpu_us_per_op),
                number(*cpu_ratio),
                stats.p50_us,
                stats.p99_us,
                stats.errors
            )?;
        }
        Ok(())
    }
}
