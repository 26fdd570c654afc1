//! What a cluster costs while nobody wants anything of it, and what each replica of a region adds to that.

use std::{fmt, time::Duration};

use clap::Args;
use serde::Serialize;

use super::pd::Pd;
use crate::{
    error::Error,
    generator::{
        args::{LoadArgs, parse_seconds},
        clock,
        interrupt::unless_signalled,
        open::open_cluster,
        process::{self, Costs},
        progress::Progress,
        report::print,
        target::Target,
    },
};

/// How long a cluster may take to come to rest: leaders of new regions move, some tens in a second.
const CALM_WITHIN: Duration = Duration::from_secs(400);

/// The part of that which one look at its processes takes.
const LOOK: Duration = Duration::from_secs(3);

/// Share of one processor below which it is at rest: what is left of the splits is over then.
const CALM_CPU: f64 = 0.1;

/// Arguments of `bench idle`.
#[derive(Clone, Debug, Args)]
pub(crate) struct IdleArgs {
    /// Cut the cluster into about so many regions, and say what each replica has added. What is cut stays cut.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) regions: Option<u64>,
    /// How long to measure.
    #[arg(long, default_value = "10", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// How the cluster is spoken with.
    #[arg(skip)]
    pub(crate) security: client::Security,
}

/// What servers cost while they are idle.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Idle {
    /// Regions of the cluster.
    pub(crate) regions: usize,
    /// Processor time of all stores, in percent of one processor.
    pub(crate) cpu_percent: f64,
    /// Memory of all stores at the end.
    pub(crate) resident_bytes: u64,
}

/// The report of `bench idle`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct IdleReport {
    pub(crate) stores: usize,
    pub(crate) seconds: f64,
    /// How it was before regions were cut.
    pub(crate) before: Option<Idle>,
    pub(crate) idle: Idle,
    /// How long it took to cut the regions.
    pub(crate) split_seconds: Option<f64>,
    /// Memory of each replica that was added.
    pub(crate) bytes_per_replica: Option<f64>,
}

/// `tinykv bench idle`.
pub(crate) async fn run(args: IdleArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    print(&unless_signalled(measure(&args, endpoints)).await?, json)
}

/// Measures, cuts the regions, and measures again.
///
/// # Errors
/// The cluster does not answer, or its processes are not on this machine.
pub(crate) async fn measure(args: &IdleArgs, endpoints: &[String]) -> Result<IdleReport, Error> {
    let regions = args.regions.unwrap_or(1);
    // Regions are cut between keys that need not be there.
    let load = LoadArgs { keys: regions, security: args.security.clone(), ..LoadArgs::default() };
    let target = open_cluster(&load, endpoints).await?;
    let pids = &target.servers().pids;
    if pids.is_empty() {
        let message = "the stores' processes are not on this machine: costs are unknown";
        return Err(Error::Usage(message.to_owned()));
    }
    let pd = Pd::new(&endpoints[0], &args.security);
    let mut report = IdleReport {
        stores: pids.len(),
        seconds: args.seconds.as_secs_f64(),
        before: None,
        idle: watch(pids, &pd, args.seconds).await?,
        split_seconds: None,
        bytes_per_replica: None,
    };
    if args.regions.is_some() {
        let began = clock::now();
        target.split(regions).await?;
        report.split_seconds = Some((clock::now() - began).as_secs_f64());
        let before = std::mem::replace(&mut report.idle, watch(pids, &pd, args.seconds).await?);
        report.before = Some(before);
        let added = report.idle.regions.saturating_sub(before.regions) * report.stores;
        let grown = report.idle.resident_bytes as f64 - before.resident_bytes as f64;
        report.bytes_per_replica = (added > 0).then(|| grown / added as f64);
    }
    Ok(report)
}

/// Waits until the processes are at rest and nothing moves, and says what they cost in `length` then.
async fn watch(pids: &[u32], pd: &Pd, length: Duration) -> Result<Idle, Error> {
    let progress = Progress::new("idle");
    let deadline = clock::now() + CALM_WITHIN;
    let mut leaders = pd.leader_counts().await?;
    while clock::now() < deadline {
        let is_busy = CALM_CPU < cpu(spent(pids, LOOK).await, LOOK);
        let before = std::mem::replace(&mut leaders, pd.leader_counts().await?);
        if !is_busy && before == leaders {
            break;
        }
        progress.count(0, 1);
    }
    let costs = spent(pids, length).await;
    Ok(Idle {
        regions: pd.region_count().await?,
        cpu_percent: cpu(costs, length) * 100.0,
        resident_bytes: costs.map_or(0, |costs| costs.resident_bytes),
    })
}

async fn spent(pids: &[u32], length: Duration) -> Option<Costs> {
    let before = process::costs(pids);
    tokio::time::sleep(length).await;
    Costs::between(before, process::costs(pids))
}

/// Processors that were busy.
fn cpu(costs: Option<Costs>, length: Duration) -> f64 {
    costs.map_or(0.0, |costs| costs.cpu.as_secs_f64() / length.as_secs_f64().max(0.001))
}

impl fmt::Display for IdleReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let IdleReport { stores, seconds, before, idle, .. } = self;
        write!(f, "idle for {seconds:.0} s, {stores} processes of stores")?;
        for Idle { regions, cpu_percent, resident_bytes } in before.iter().chain([idle]) {
            let mib = *resident_bytes as f64 / (1 << 20) as f64;
            write!(
                f,
                "\n  {regions:>7} regions   {cpu_percent:.1} % of a processor, {mib:.1} MiB"
            )?;
        }
        if let Some(bytes) = self.bytes_per_replica {
            write!(f, "\n  each replica      {:.2} KiB", bytes / 1024.0)?;
        }
        if let Some(seconds) = self.split_seconds {
            write!(f, "\n  cut in            {seconds:.1} s")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_see_what_a_replica_adds() {
        let idle = |regions, cpu_percent, mib: u64| Idle {
            regions,
            cpu_percent,
            resident_bytes: mib << 20,
        };
        let report = IdleReport {
            stores: 3,
            seconds: 10.0,
            before: Some(idle(1, 0.3, 48)),
            idle: idle(10_000, 0.9, 150),
            split_seconds: Some(4.25),
            bytes_per_replica: Some(3584.0),
        };
        let expected = "idle for 10 s, 3 processes of stores\n        \
            1 regions   0.3 % of a processor, 48.0 MiB\n    \
            10000 regions   0.9 % of a processor, 150.0 MiB\n  \
            each replica      3.50 KiB\n  cut in            4.2 s";
        assert_eq!(report.to_string(), expected);
    }

    #[tokio::test(flavor = "local")]
    async fn a_process_that_sleeps_costs_nothing() {
        let length = Duration::from_millis(20);
        assert!(cpu(spent(&[std::process::id()], length).await, length) < 2.0);
        assert_eq!(cpu(None, length), 0.0);
    }
}
