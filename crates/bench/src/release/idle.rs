//! Measures the CPU and memory usage of an idle cluster, and the memory added by each region
//! replica.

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
        process::{self, ResourceUsage},
        progress::Progress,
        report::print,
        target::Target,
    },
};

/// The maximum time to wait for background work to finish after the splits. The scheduler
/// rebalances only a few dozen region leaders per second.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(400);

/// The length of each CPU sample while waiting for the cluster to settle.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);

/// The CPU usage, as a fraction of one core, below which the work caused by the splits is
/// considered finished.
const SETTLED_CPU: f64 = 0.1;

/// Arguments of `bench idle`.
#[derive(Clone, Debug, Args)]
pub(crate) struct IdleArgs {
    /// Split the cluster into about this many regions and report the memory added per replica. The
    /// splits are permanent.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) regions: Option<u64>,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value = "10", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// The TLS configuration for connections to the cluster.
    #[arg(skip)]
    pub(crate) security: client::Security,
}

/// The resource usage of the stores while idle.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Idle {
    /// The number of regions in the cluster.
    pub(crate) regions: usize,
    /// The combined CPU usage of all stores, as a percentage of one core.
    pub(crate) cpu_percent: f64,
    /// The combined resident memory of all stores at the end of the measurement.
    pub(crate) resident_bytes: u64,
}

/// The report of `bench idle`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct IdleReport {
    pub(crate) stores: usize,
    pub(crate) seconds: f64,
    /// The idle usage before the splits, if `--regions` is set.
    pub(crate) before: Option<Idle>,
    pub(crate) idle: Idle,
    /// The time taken by the splits.
    pub(crate) split_seconds: Option<f64>,
    /// The increase in memory per added replica.
    pub(crate) bytes_per_replica: Option<f64>,
}

/// Runs `tinykv bench idle`.
pub(crate) async fn run(args: IdleArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    print(&unless_signalled(measure(&args, endpoints)).await?, json)
}

/// Measures the resource usage of the idle cluster. If `--regions` is set, splits the cluster into
/// that many regions and measures again.
///
/// # Errors
/// Returns an error if the cluster is unreachable or its stores do not run on this machine.
pub(crate) async fn measure(args: &IdleArgs, endpoints: &[String]) -> Result<IdleReport, Error> {
    let regions = args.regions.unwrap_or(1);
    // The dataset is only used to choose split keys, so it is not loaded.
    let load = LoadArgs { keys: regions, security: args.security.clone(), ..LoadArgs::default() };
    let target = open_cluster(&load, endpoints).await?;
    let pids = &target.servers().pids;
    if pids.is_empty() {
        let message = "cannot measure idle usage: no store processes found on this machine";
        return Err(Error::Usage(message.to_owned()));
    }

    let pd = Pd::new(&endpoints[0], &args.security);
    let mut report = IdleReport {
        stores: pids.len(),
        seconds: args.seconds.as_secs_f64(),
        before: None,
        idle: settle_and_measure(pids, &pd, args.seconds).await?,
        split_seconds: None,
        bytes_per_replica: None,
    };

    // Split, measure again, and attribute the memory growth to the new replicas.
    if args.regions.is_some() {
        let started = clock::now();
        target.split(regions).await?;
        report.split_seconds = Some((clock::now() - started).as_secs_f64());
        let before =
            std::mem::replace(&mut report.idle, settle_and_measure(pids, &pd, args.seconds).await?);
        report.before = Some(before);

        let added = report.idle.regions.saturating_sub(before.regions) * report.stores;
        let grown = report.idle.resident_bytes as f64 - before.resident_bytes as f64;
        report.bytes_per_replica = (added > 0).then(|| grown / added as f64);
    }
    Ok(report)
}

/// Waits until CPU usage is low and leader counts are stable, then measures resource usage for
/// `length`.
async fn settle_and_measure(pids: &[u32], pd: &Pd, length: Duration) -> Result<Idle, Error> {
    let progress = Progress::new("idle");
    let deadline = clock::now() + SETTLE_TIMEOUT;
    let mut leaders = pd.leader_counts().await?;
    while clock::now() < deadline {
        let is_busy = cpu(sample_usage(pids, SAMPLE_INTERVAL).await, SAMPLE_INTERVAL) > SETTLED_CPU;
        let before = std::mem::replace(&mut leaders, pd.leader_counts().await?);
        if !is_busy && before == leaders {
            break;
        }
        progress.count(0, 1);
    }
    let usage = sample_usage(pids, length).await;
    Ok(Idle {
        regions: pd.region_count().await?,
        cpu_percent: cpu(usage, length) * 100.0,
        resident_bytes: usage.map_or(0, |usage| usage.resident_bytes),
    })
}

async fn sample_usage(pids: &[u32], length: Duration) -> Option<ResourceUsage> {
    let before = process::usage(pids);
    tokio::time::sleep(length).await;
    ResourceUsage::between(before, process::usage(pids))
}

/// Returns the average number of CPU cores in use over `length`.
fn cpu(usage: Option<ResourceUsage>, length: Duration) -> f64 {
    usage.map_or(0.0, |usage| usage.cpu.as_secs_f64() / length.as_secs_f64().max(0.001))
}

impl fmt::Display for IdleReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let IdleReport { stores, seconds, before, idle, .. } = self;
        write!(f, "idle for {seconds:.0} s, {stores} store processes")?;
        for Idle { regions, cpu_percent, resident_bytes } in before.iter().chain([idle]) {
            let mib = *resident_bytes as f64 / (1 << 20) as f64;
            write!(f, "\n  {regions:>7} regions   {cpu_percent:.1}% of one CPU, {mib:.1} MiB")?;
        }
        if let Some(bytes) = self.bytes_per_replica {
            write!(f, "\n  per replica       {:.2} KiB", bytes / 1024.0)?;
        }
        if let Some(seconds) = self.split_seconds {
            write!(f, "\n  split time        {seconds:.1} s")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_shows_memory_per_replica() {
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
        let expected = "idle for 10 s, 3 store processes\n        1 regions   0.3% of one CPU, 48.0 MiB\n    \
             10000 regions   0.9% of one CPU, 150.0 MiB\n  per replica       3.50 KiB\n  split \
             time        4.2 s";
        assert_eq!(report.to_string(), expected);
    }

    #[tokio::test(flavor = "local")]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    async fn sleeping_process_uses_little_cpu() {
        // Measure a child that waits for input, because other tests keep this process busy.
        let mut command = std::process::Command::new("cat");
        let mut child = command.stdin(std::process::Stdio::piped()).spawn().unwrap();
        let length = Duration::from_millis(100);
        let usage = sample_usage(&[child.id()], length).await;
        // Waiting closes the child's input, which ends it.
        child.wait().unwrap();
        assert!(usage.is_some() && cpu(usage, length) < 0.5);
        assert_eq!(cpu(None, length), 0.0);
    }
}
