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
    disk::FileSystem,
    drills,
    load::Profile,
    nemesis::{Nemesis, Scenario},
    run::{Mode, Options, run},
    throughput::{self, Fault},
};
use clap::{Parser, ValueEnum};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

/// The options that conflict with a run that judges `tinykv status`.
const OTHER_MODES: [&str; 9] = [
    "one_store",
    "kills",
    "losses",
    "older",
    "emptied_regions",
    "sick_stores",
    "throughput",
    "drills",
    "only",
];

/// The settings of `--slow-reads`. The data is small, but each flush moves it to uncached blocks.
const SLOW_READS: [&str; 2] = ["storage.test-read-delay=10ms", "storage.write-buffer-size=64KiB"];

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
    /// Flush often, and make each read of an SST wait for a simulated disk.
    #[arg(long, conflicts_with_all = ["older"])]
    slow_reads: bool,
    /// The file system for disk faults.
    #[arg(long, value_enum, default_value_t = FileSystem::Ext4, conflicts_with_all = ["throughput", "drills"])]
    file_system: FileSystem,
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
    /// Instead of brief faults, inject this many lasting faults into four stores. Every region must
    /// keep serving. --minutes can end the run earlier.
    #[arg(long, value_name = "N", conflicts_with_all = ["one_store", "kills", "losses", "older", "emptied_regions"])]
    sick_stores: Option<u32>,
    /// The number of seconds for which a lasting fault stays after the cluster has reacted to it.
    #[arg(long, default_value_t = 20, value_name = "S", requires = "sick_stores")]
    hold: u64,
    /// Instead of brief faults, cause this many long outages, and judge `tinykv status`. Each takes
    /// two minutes.
    #[arg(long, value_name = "N", conflicts_with_all = OTHER_MODES)]
    outages: Option<usize>,
    /// Run without faults for this many minutes, and fail if `tinykv status` reports any problem.
    #[arg(long, value_name = "M", conflicts_with_all = OTHER_MODES)]
    fault_free: Option<u32>,
    /// Instead of checking histories, measure put throughput a minute after one of three stores
    /// gets this fault.
    #[arg(long, value_name = "FAULT", conflicts_with_all = ["one_store", "kills", "losses", "older", "emptied_regions", "sick_stores", "only", "load", "minutes"])]
    throughput: Option<Fault>,
    /// Instead of injecting faults under load, carry out the manual's recovery procedures. Runs the
    /// drills whose name contains one of these comma-separated strings [default: all].
    #[arg(long, value_name = "FILTERS", num_args = 0.., value_delimiter = ',', conflicts_with_all = ["one_store", "kills", "losses", "older", "emptied_regions", "sick_stores", "throughput", "only", "load", "minutes"])]
    drills: Option<Vec<String>>,
    /// The number of concurrent drills.
    #[arg(long, default_value_t = 6, value_name = "N", requires = "drills", value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// The request rate of a cluster's workloads, as a percentage of the default.
    #[arg(long, default_value_t = 100, value_name = "PERCENT", conflicts_with = "one_store", value_parser = clap::value_parser!(u32).range(1..=1000))]
    load: u32,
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

impl Cli {
    fn mode(&self) -> anyhow::Result<Mode> {
        if self.outages.is_some() || self.fault_free.is_some() {
            let fault_free = Duration::from_mins(self.fault_free.unwrap_or(0).into());
            return Ok(Mode::Health { fault_free, outages: self.outages.unwrap_or(0) });
        }

        let only = self.only.clone();
        if let Some(faults) = self.sick_stores {
            return Ok(Mode::SickStores { faults, only, hold: Duration::from_secs(self.hold) });
        }
        if let Some(lasting) = only.iter().find(|nemesis| matches!(nemesis, Nemesis::Sick(_))) {
            bail!("the fault {} needs --sick-stores", lasting.name());
        }

        Ok(match (self.one_store, self.losses, self.emptied_regions) {
            (Some(scenario), ..) => {
                Mode::OneStore { scenario, rounds: self.rounds, writers: self.writers }
            }
            (None, Some(leader_faults), _) => {
                Mode::SchedulerFaults { leader_faults, interval: Duration::from_secs(self.every) }
            }
            (None, None, Some(regions)) => Mode::EmptiedRegions { regions },
            (None, None, None) => Mode::AllFaults { kills: self.kills, only },
        })
    }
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

/// Runs `future` until it completes or a signal arrives. Dropping the future kills the node
/// processes and releases the loop devices.
fn block_on<T>(future: impl Future<Output = T>) -> anyhow::Result<T> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            output = future => Ok(output),
            _ = terminate.recv() => bail!("stopped by SIGTERM"),
            _ = tokio::signal::ctrl_c() => bail!("stopped by ctrl-c"),
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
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
    let binary = existing(&binary)?;
    let dir = scratch.path().to_owned();
    let slow_reads = SLOW_READS.into_iter().filter(|_| options.slow_reads).map(str::to_owned);
    let settings = slow_reads.chain(options.settings.clone()).collect();

    if let Some(fault) = options.throughput {
        let throughput = block_on(throughput::measure(fault, binary, dir, settings))??;
        print(&throughput, &throughput.to_string(), &options)?;
        return Ok(ExitCode::SUCCESS);
    }

    if let Some(filters) = options.drills.clone() {
        let jobs = options.jobs.into();
        let drills = drills::Options { binary, dir, settings, filters, jobs, seed: options.seed };
        let report = block_on(drills::run(drills))??;
        print(&report, &report.to_string(), &options)?;
        if !report.failed.is_empty() {
            bail!("the logs and data of the failed drills are in {}", scratch.keep().display());
        }
        return Ok(ExitCode::SUCCESS);
    }

    let run_options = Options {
        binary,
        dir,
        mode: options.mode()?,
        file_system: options.file_system,
        profile: Profile::MODERATE.scaled(options.load),
        limit: options.minutes.map(|minutes| Duration::from_secs(60 * minutes)),
        seed: options.seed,
        settings,
        older: options.older.as_deref().map(existing).transpose()?,
    };

    let run = run(run_options, |event, planned| {
        eprintln!(
            "{:7} ms: {} {} (one of {planned} faults): took {} ms, writes unavailable for {} ms, \
             TSO unavailable for {} ms",
            event.at_ms, event.nemesis, event.whom, event.took_ms, event.gap_ms, event.pause_ms
        );
    });

    let mut report = block_on(run)?;
    let is_ok = report.passed() || report.is_skipped();
    if !is_ok {
        report.kept_in = Some(scratch.keep().display().to_string());
    }
    print(&report, &report.to_text(), &options)?;
    Ok(if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print(report: &impl Serialize, text: &str, options: &Cli) -> anyhow::Result<()> {
    let json = serde_json::to_string_pretty(report)?;
    if let Some(file) = &options.report_file {
        if let Some(dir) = file.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(file, &json).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let mut stdout = std::io::stdout().lock();
    match options.output {
        Output::Text => write!(stdout, "{text}")?,
        Output::Json => writeln!(stdout, "{json}")?,
    }
    Ok(())
}
