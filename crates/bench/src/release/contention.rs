//! `tinykv bench contention`: more and more clients that all want the same key.
//!
//! Each transaction reads one number and writes it back with one added. What is worth knowing is the shape: what many
//! clients get through together may be less than what one does, but it must not go on falling. The number is compared with
//! what was acknowledged after every step, because the quickest way to end a conflict is to lose an update.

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
        report::{Figures, Micros, print},
        run::generator,
        target::{reach::Reached, txn::TxnTarget},
        workload::Workload,
    },
};

/// Characters of the longest bar.
const BAR: f64 = 30.0;

/// Arguments of `bench contention`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ContentionArgs {
    /// Numbers of clients, one after the other.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,4,16,64,256", value_parser = parse_count)]
    pub(crate) clients: Vec<usize>,
    /// How long to measure each.
    #[arg(long, default_value = "3", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// Connections to each store.
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = parse_count)]
    pub(crate) connections: usize,
    /// Requests per BatchCommands message at most; unary requests without it.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub(crate) batch: Option<usize>,
    /// Commit in two phases. Without it commits have one phase, where the store allows that.
    #[arg(long)]
    pub(crate) two_phase: bool,
    /// How the cluster is spoken with.
    #[arg(skip)]
    pub(crate) security: client::Security,
}

/// What so many clients came to.
#[derive(Clone, Debug, Serialize)]
struct Step {
    locking: &'static str,
    clients: usize,
    #[serde(flatten)]
    figures: Figures,
    audit: Audit,
}

/// The report.
#[derive(Clone, Debug, Serialize)]
struct Contention {
    seconds: f64,
    steps: Vec<Step>,
}

/// `tinykv bench contention`.
pub(crate) async fn run(
    args: ContentionArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    let report = unless_signalled(contend(&args, endpoints)).await?;
    print(&report, json)?;
    match report.steps.iter().find(|step| !step.audit.agrees()) {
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
            let cluster = Reached::connect(endpoints, Workload::Contention, &load).await?;
            cluster.api_of(Workload::Contention, &load)?;
            let target = TxnTarget::open(&cluster, Workload::Contention, &load).await?;
            let target = target.with_locking(locking);
            target.reset_counter().await?;
            let progress = Progress::new(&format!("{name}, {clients} clients"));
            let generator = generator(Workload::Contention, &load, &target);
            let measured = measure(&target, generator, &load.plan(load.warmup), &progress).await?;
            let audit = target.audit_counter(&measured.recording).await?;
            steps.push(Step { locking: name, clients, figures: Figures::new(&measured), audit });
        }
    }
    Ok(Contention { seconds: args.seconds.as_secs_f64(), steps })
}

impl fmt::Display for Contention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "transactions that add one to the same number, {:.1} s each", self.seconds)?;
        let most = self.steps.iter().map(|step| step.figures.ops_per_s).fold(1.0, f64::max);
        let mut locking = "";
        for step in &self.steps {
            if locking != step.locking {
                locking = step.locking;
                write!(f, "\n{locking}\n  clients  commits/s  {:30}", "")?;
                write!(f, "  conflicts/commit       p50       p99  errors")?;
            }
            let figures = &step.figures;
            write!(
                f,
                "\n  {:>7} {:>10.0}  {:30}  {:>16.2} {:>9} {:>9}  {:>6}",
                step.clients,
                figures.ops_per_s,
                "=".repeat((figures.ops_per_s / most * BAR).round() as usize),
                figures.conflicts_per_op.unwrap_or(0.0),
                Micros(figures.p50_us).to_string(),
                Micros(figures.p99_us).to_string(),
                figures.errors,
            )?;
            if !step.audit.agrees() {
                write!(f, "  WRONG DATA: {}", step.audit)?;
            }
        }
        Ok(())
    }
}
