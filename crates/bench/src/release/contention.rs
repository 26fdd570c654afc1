//! `tinykv bench contention`: measures throughput as more and more clients update the same key.
//!
//! Each transaction reads a counter and writes it back incremented by one. Total throughput may be
//! lower with many clients than with one client, but it should level off instead of collapsing.
//! After each step the counter is checked against the acknowledged commits, because lost updates
//! would inflate the throughput.

use std::{fmt, time::Duration};

use clap::Args;
use client::txn::Locking;
use serde::Serialize;

use crate::{
    error::Error,
    generator::{
        args::{LoadArgs, parse_count, parse_seconds},
        bank::Audit,
        interrupt::unless_signalled,
        measure::measure,
        progress::Progress,
        report::{Micros, WindowStats, print},
        run::generator,
        target::{cluster::ClusterHandle, txn::TxnTarget},
        workload::Workload,
    },
};

/// The width of the longest bar in the report's chart, in characters.
const CHART_WIDTH: f64 = 30.0;

/// Arguments of `bench contention`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ContentionArgs {
    /// Comma-separated client counts to measure, in order.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,4,16,64,256", value_parser = parse_count)]
    pub(crate) clients: Vec<usize>,
    /// Duration of the measurement for each client count, in seconds.
    #[arg(long, default_value = "3", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// Number of connections to each store.
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = parse_count)]
    pub(crate) connections: usize,
    /// Send up to this many requests per BatchCommands message instead of using unary calls.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub(crate) batch: Option<usize>,
    /// Always use two-phase commit. By default, one-phase commit is used when the store supports
    /// it.
    #[arg(long)]
    pub(crate) two_phase: bool,
    /// The TLS configuration for connections to the cluster.
    #[arg(skip)]
    pub(crate) security: client::Security,
}

/// The results for one locking mode and client count.
#[derive(Clone, Debug, Serialize)]
struct Step {
    locking: &'static str,
    clients: usize,
    #[serde(flatten)]
    stats: WindowStats,
    audit: Audit,
}

/// The report of `bench contention`.
#[derive(Clone, Debug, Serialize)]
struct Contention {
    seconds: f64,
    steps: Vec<Step>,
}

/// Runs `tinykv bench contention`.
pub(crate) async fn run(
    args: ContentionArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    let report = unless_signalled(contend(&args, endpoints)).await?;
    print(&report, json)?;
    match report.steps.iter().find(|step| !step.audit.is_consistent()) {
        Some(step) => Err(Error::Audit(step.audit.to_string())),
        None => Ok(()),
    }
}

async fn contend(args: &ContentionArgs, endpoints: &[String]) -> Result<Contention, Error> {
    let mut load = LoadArgs {
        seconds: args.seconds,
        connections: args.connections,
        batch: args.batch,
        keys: 1,
        security: args.security.clone(),
        ..LoadArgs::default()
    };
    load.txns.two_phase = args.two_phase;

    let mut steps = Vec::new();
    for (locking, name) in
        [(Locking::Optimistic, "optimistic"), (Locking::Pessimistic, "pessimistic")]
    {
        for &clients in &args.clients {
            let load = LoadArgs { clients, ..load.clone() };
            let cluster = ClusterHandle::connect(endpoints, Workload::Contention, &load).await?;
            cluster.api_of(Workload::Contention, &load)?;
            let target = TxnTarget::open(&cluster, Workload::Contention, &load).await?;
            let target = target.with_locking(locking);
            target.reset_counter().await?;

            let progress = Progress::new(&format!("{name}, {clients} clients"));
            let generator = generator(Workload::Contention, &load, &target);
            let measured = measure(&target, generator, &load.plan(load.warmup), &progress).await?;
            let audit = target.audit_counter(&measured.recording).await?;
            steps.push(Step { locking: name, clients, stats: WindowStats::new(&measured), audit });
        }
    }
    Ok(Contention { seconds: args.seconds.as_secs_f64(), steps })
}

impl fmt::Display for Contention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "transactions incrementing a single counter, {:.1} s per step", self.seconds)?;

        let max_throughput = self.steps.iter().map(|step| step.stats.ops_per_s).fold(1.0, f64::max);
        let mut locking = "";
        for step in &self.steps {
            if locking != step.locking {
                locking = step.locking;
                write!(f, "\n{locking}\n  clients  commits/s  {:30}", "")?;
                write!(f, "  conflicts/commit       p50       p99  errors")?;
            }

            let stats = &step.stats;
            write!(
                f,
                "\n  {:>7} {:>10.0}  {:30}  {:>16.2} {:>9} {:>9}  {:>6}",
                step.clients,
                stats.ops_per_s,
                "=".repeat((stats.ops_per_s / max_throughput * CHART_WIDTH).round() as usize),
                stats.conflicts_per_op.unwrap_or(0.0),
                Micros(stats.p50_us).to_string(),
                Micros(stats.p99_us).to_string(),
                stats.errors,
            )?;
            if !step.audit.is_consistent() {
                write!(f, "  WRONG DATA: {}", step.audit)?;
            }
        }
        Ok(())
    }
}
