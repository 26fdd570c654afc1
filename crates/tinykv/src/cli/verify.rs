//! `tinykv verify`: compares the replicas of each region at one Raft log index.

mod report;

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use clap::Args;
use client::{Client, shell::verify::Verifier};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::Instant;
use types::{KeyRange, RegionId, parse::ByteSize};

use self::report::Report;
use super::{
    CliError, Exit, Format, Global,
    connection::{block_on, connect},
    output,
};

/// The lowest rate. A slower check would keep its engine snapshots open for hours.
const RATE_MIN: ByteSize = ByteSize::mib(1);

/// The interval between progress lines, if stderr is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments for `tinykv verify`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Every replica hashes its data at the same Raft log index, while the cluster keeps serving. \
         The command needs the role admin.\n\n\
         Exit codes:\n  0  all replicas match\n  4  some replicas could not be checked\n  \
         8  a replica differs or is corrupt"
)]
pub(super) struct VerifyArgs {
    /// Check only the region with this ID.
    #[arg(long, value_name = "ID", conflicts_with = "keyspace")]
    region: Option<u64>,
    /// Check only the regions that overlap this keyspace [default: the whole cluster].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Limit each store's read throughput to this many bytes per second. 0 means unlimited.
    #[arg(long, value_name = "SIZE", default_value = "128MiB")]
    rate: ByteSize,
    /// Print the result as JSON, like `-o json`.
    #[arg(long)]
    json: bool,
}

/// Runs `tinykv verify`.
pub(super) fn run(global: &Global, args: &VerifyArgs) -> Result<(), CliError> {
    if args.rate.0 > 0 && args.rate < RATE_MIN {
        let error = CliError::usage(format!("--rate {} is too low", args.rate));
        return Err(error.with_remedy("use at least 1MiB, or 0 for no limit"));
    }

    // Print the findings even if the run ends early.
    let mut report = Report::default();
    let result = block_on(verify(global, args, &mut report));
    report.is_complete = result.is_ok();
    if report.is_complete || report.has_findings() {
        let is_json = args.json || global.output == Format::Json;
        let text = if is_json { format!("{}\n", report.to_json()) } else { report.to_text() };
        io::stdout().lock().write_all(text.as_bytes())?;
    }

    result?;
    match report.exit() {
        Exit::Ok => Ok(()),
        exit => Err(CliError::silent(exit)),
    }
}

async fn verify(global: &Global, args: &VerifyArgs, report: &mut Report) -> Result<(), CliError> {
    let client = connect(global).await?;
    client.require_tinykv()?;

    let verifier = Verifier::new(client.clone(), args.rate.0);
    let mut parts = Vec::new();
    for range in selected_ranges(&client, &verifier, args).await? {
        parts.extend(verifier.divide(range).await?);
    }

    let mut progress = Progress::new(global, parts.len());
    let run = verifier.run(parts, |checks| {
        for check in &checks {
            report.add(check);
        }
        progress.advance(report.bytes);
    });
    Ok(run.await?)
}

/// Returns the ranges to check, in region keys.
async fn selected_ranges(
    client: &Client,
    verifier: &Verifier,
    args: &VerifyArgs,
) -> Result<Vec<KeyRange>, CliError> {
    if let Some(id) = args.region {
        let Some(range) = verifier.range_of(RegionId(id)).await? else {
            let error = CliError::usage(format!("region {id} does not exist"));
            return Err(error.with_remedy("run `tinykv regions` to list the regions"));
        };
        return Ok(vec![range]);
    }

    let Some(name) = &args.keyspace else { return Ok(vec![KeyRange::all()]) };
    let client = client.with_keyspace(name).await?;
    let ranges = [client.layout(), client.txn_layout()].map(|layout| {
        let range = layout.request_range(KeyRange::all());
        KeyRange::new(layout.region_key(&range.start), layout.region_key(&range.end))
    });
    Ok(ranges.into())
}

/// Shows progress on stderr.
enum Progress {
    Hidden,
    Bar(ProgressBar),
    Lines { done: usize, total: usize, last_line: Instant },
}

impl Progress {
    fn new(global: &Global, total: usize) -> Progress {
        if global.quiet {
            return Progress::Hidden;
        }
        if !io::stderr().is_terminal() {
            return Progress::Lines { done: 0, total, last_line: Instant::now() };
        }

        let style = ProgressStyle::with_template("verify [{bar:30}] {pos}/{len} regions {msg}");
        let style = style.expect("the template should be valid").progress_chars("=> ");
        let bar = ProgressBar::new(total as u64).with_style(style);
        bar.tick();
        Progress::Bar(bar)
    }

    /// Counts a region. `bytes` is the amount of data checked so far.
    fn advance(&mut self, bytes: u64) {
        match self {
            Progress::Hidden => {}
            Progress::Bar(bar) => {
                bar.set_message(output::bytes(bytes));
                bar.inc(1);
            }
            Progress::Lines { done, total, last_line } => {
                *done += 1;
                if *done == 1 || last_line.elapsed() >= PROGRESS_INTERVAL {
                    *last_line = Instant::now();
                    eprintln!("checked {done} of {total} regions, {}", output::bytes(bytes));
                }
            }
        }
    }
}
