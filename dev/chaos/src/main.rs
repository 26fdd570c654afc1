//! The `chaos` binary. It injects faults into a cluster or a single store, and reports the faults
//! and any violations.
//!
//! The exit code is 0 if all requested faults were injected without a violation, or if the scenario
//! was skipped because the machine does not support it. The exit code is 1 if there was a violation
//! or the run was incomplete.
#![forbid(unsafe_code)]

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, bail};
use chaos::{
    nemesis::{Nemesis, Scenario},
    report::Report,
    run::{Mode, Options, run},
};
use clap::{Parser, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};

/// Inject faults into tinykv processes under load. By default, runs every nemesis against three
/// stores and one scheduler.
#[derive(Debug, Parser)]
#[command(name = "chaos", max_term_width = 100)]
struct Cli {
    /// Run this scenario against a single process that contains the scheduler and one store.
    #[arg(long, value_name = "SCENARIO", conflicts_with_all = ["kills", "losses", "only", "older", "emptied_regions"])]
    one_store: Option<Scenario>,
    /// The number of faults in one-store mode.
    #[arg(long, default_value_t = 20, value_name = "N", requires = "one_store", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The number of concurrent workload tasks in one-store mode.
    #[arg(long, default_value_t = 8, value_name = "N", requires = "one_store")]
    writers: u16,
    /// The value of storage.engine [default: tinykv's default].
    #[arg(long, value_name = "NAME")]
    engine: Option<String>,
    /// The number of store kills. Other faults are injected in proportion to this number.
    #[arg(long, default_value_t = 30, value_name = "N")]
    kills: u32,
    /// Instead of killing stores, run three scheduler members and inject this many faults (kill,
    /// pause or partition) into the scheduler leader.
    #[arg(long, value_name = "N", conflicts_with_all = ["kills", "only", "older"])]
    losses: Option<u32>,
    /// The number of seconds between scheduler leader faults.
    #[arg(long, default_value_t = 20, value_name = "S", requires = "losses")]
    every: u64,
    /// Instead of injecting faults, empty this many regions under load. They must merge into a
    /// handful, and no request may fail.
    #[arg(long, value_name = "N", conflicts_with_all = ["kills", "losses", "only", "older"], value_parser = clap::value_parser!(u32).range(10..=10_000))]
    emptied_regions: Option<u32>,
    /// Stop injecting faults after this many minutes. The run fails if it has not reached --kills
    /// by then.
    #[arg(long, value_name = "M")]
    minutes: Option<u64>,
    /// The tinykv binary to test [default: tinykv in the same directory as this program].
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// An older tinykv binary, for upgrade tests. The cluster starts with this binary. Before any
    /// other fault, the cluster is upgraded, downgraded and upgraded again under load.
    #[arg(long, value_name = "FILE")]
    older: Option<PathBuf>,
    /// Run only these nemeses, separated by commas [default: all].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<Nemesis>,
    /// The random seed for the fault plan and the workloads.
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// An additional setting for all nodes. May be repeated.
    #[arg(long = "config", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// The directory for data and logs [default: a temporary directory, kept if the run fails].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The output format of the report.
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Also write the report to this file as JSON.
    #[arg(long, value_name = "FILE")]
    report_file: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Human-readable text.
    Text,
    /// Machine-readable JSON.
    Json,
}

/// The directory for the nodes' data and logs.
enum Scratch {
    Given(PathBuf),
    Temporary(tempfile::TempDir),
}

impl Scratch {
    fn new(dir: Option<&Path>) -> anyhow::Result<Scratch> {
        let Some(dir) = dir else {
            return Ok(Scratch::Temporary(tempfile::Builder::new().prefix("chaos-").tempdir()?));
        };
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        Ok(Scratch::Given(dir.canonicalize()?))
    }

    fn path(&self) -> &Path {
        match self {
            Scratch::Given(dir) => dir,
            Scratch::Temporary(dir) => dir.path(),
        }
    }

    fn keep(self) -> PathBuf {
        match self {
            Scratch::Given(dir) => dir,
            Scratch::Temporary(dir) => dir.keep(),
        }
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()
}

fn existing(binary: &Path) -> anyhow::Result<PathBuf> {
    binary.canonicalize().with_context(|| format!("cannot find binary {}", binary.display()))
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Cli::parse();
    let scratch = Scratch::new(options.dir.as_deref())?;
    let binary = match options.binary.clone() {
        Some(binary) => binary,
        None => std::env::current_exe()?.with_file_name("tinykv"),
    };

    let mode = match (options.one_store, options.losses, options.emptied_regions) {
        (Some(scenario), ..) => {
            Mode::OneStore { scenario, rounds: options.rounds, writers: options.writers }
        }
        (None, Some(leader_faults), _) => {
            Mode::SchedulerFaults { leader_faults, interval: Duration::from_secs(options.every) }
        }
        (None, None, Some(regions)) => Mode::EmptiedRegions { regions },
        (None, None, None) => Mode::AllFaults { kills: options.kills, only: options.only.clone() },
    };
    let engine = options.engine.iter().map(|engine| format!("storage.engine={engine}"));
    let run_options = Options {
        binary: existing(&binary)?,
        dir: scratch.path().to_owned(),
        mode,
        limit: options.minutes.map(|minutes| Duration::from_secs(60 * minutes)),
        seed: options.seed,
        settings: engine.chain(options.settings.clone()).collect(),
        older: options.older.as_deref().map(existing).transpose()?,
    };

    let runtime = runtime()?;
    let run = run(run_options, |event, planned| {
        eprintln!(
            "{:7} ms: {} {} (one of {planned} faults): took {} ms, writes unavailable for {} ms, \
             TSO unavailable for {} ms",
            event.at_ms, event.nemesis, event.whom, event.took_ms, event.gap_ms, event.pause_ms
        );
    });

    // Dropping the `run` future kills the node processes and releases the loop devices.
    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            report = run => Ok(report),
            _ = terminate.recv() => bail!("stopped by SIGTERM"),
            _ = tokio::signal::ctrl_c() => bail!("stopped by ctrl-c"),
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(1));

    let mut report = outcome?;
    let is_ok = report.passed() || report.is_skipped();
    if !is_ok {
        report.kept_in = Some(scratch.keep().display().to_string());
    }
    print(&report, &options)?;
    Ok(if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print(report: &Report, options: &Cli) -> anyhow::Result<()> {
    let json = serde_json::to_string_pretty(report)?;
    if let Some(file) = &options.report_file {
        if let Some(dir) = file.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(file, &json).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let mut stdout = std::io::stdout().lock();
    match options.output {
        Output::Text => write!(stdout, "{}", report.to_text())?,
        Output::Json => writeln!(stdout, "{json}")?,
    }
    Ok(())
}
