//! `tinykv backup --follow`: runs a continuous backup until SIGTERM or Ctrl-C.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use backup::{BackupOptions, Error, FollowOptions, Notice, Repository, follow, format_time};
use clap::Args;
use serde_json::json;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::Notify,
};

use super::{CliError, Format, Global, PlaintextGuard, connect, output, parse_keep, show};

/// The longest time between segments. It is far below the TTL of the backup's GC barrier.
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// The shortest time between segments. Each segment costs four fsyncs or two uploads.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Arguments for `tinykv backup --follow`.
#[derive(Debug, Args)]
pub(super) struct FollowArgs {
    /// Keep running and back up every change, for `tinykv restore --at`.
    #[arg(long)]
    pub(super) follow: bool,
    /// With --follow, save the changes this often [default: 10s].
    #[arg(long, value_name = "DURATION", requires = "follow", value_parser = parse_interval)]
    interval: Option<Duration>,
    /// With --follow, take a base backup when the newest backup is this old [default: 26h].
    #[arg(long, value_name = "DURATION", requires = "follow", value_parser = parse_keep)]
    base_interval: Option<Duration>,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = output::parse_duration(text)?;
    if !(INTERVAL_MIN..=INTERVAL_MAX).contains(&interval) {
        return Err(format!("must be between {INTERVAL_MIN:?} and {INTERVAL_MAX:?}"));
    }
    Ok(interval)
}

/// Runs `tinykv backup --follow`.
pub(super) fn run(
    global: &Global,
    repository: &Repository,
    args: &FollowArgs,
    backup: BackupOptions,
    guard: PlaintextGuard,
) -> Result<(), CliError> {
    let defaults = FollowOptions::default();
    let options = FollowOptions {
        interval: args.interval.unwrap_or(defaults.interval),
        base_interval: args.base_interval.unwrap_or(defaults.base_interval),
        backup,
        ..defaults
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = connect(global).await?;
        guard.check(&client).await?;
        let stop = Notify::new();
        let report = |notice| report(global, notice);
        tokio::select! {
            result = follow(&client, repository, &options, &report, stop.notified()) => result.map_err(explain),
            result = handle_signals(global, &stop) => result,
            error = guard.watch(&client) => Err(error),
        }
    })
}

/// Notifies `stop` at the first signal, and returns an error at the second.
async fn handle_signals(global: &Global, stop: &Notify) -> Result<(), CliError> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut next_signal = async || {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };

    next_signal().await;
    if !global.quiet {
        eprintln!("saving the last changes; press Ctrl-C to stop at once");
    }
    stop.notify_one();

    next_signal().await;
    Err(CliError::interrupted())
}

fn report(global: &Global, notice: Notice) {
    let is_json = global.output == Format::Json;
    match notice {
        Notice::Started(head) if is_json => {
            print(&json!({ "log": head.header.name(), "since_ts": head.checkpoint.0 }).to_string())
        }
        Notice::Started(head) => {
            let since = format_time(head.checkpoint);
            print(&format!("log {}: backing up the changes since {since}", head.header.name()));
        }
        Notice::Segment(head, changes) if is_json => {
            let line = json!({
                "log": head.header.name(),
                "segment": head.last.number,
                "changes": changes,
                "checkpoint_ts": head.checkpoint.0,
            });
            print(&line.to_string());
        }
        Notice::Segment(..) if global.quiet => {}
        Notice::Segment(head, changes) => {
            print(&format!(
                "checkpoint {}: {}",
                format_time(head.checkpoint),
                output::count(changes, "change")
            ));
        }
        Notice::Base(summary) => print(show(&summary, global.output).trim_end()),
        Notice::Gap(checkpoint, error) => {
            let since = format_time(checkpoint);
            output::warn(
                global,
                &format!("the backup has a gap from {since} to the next base backup: {error}"),
            );
        }
        Notice::Stalled(checkpoint, error) => {
            let reason = error.map_or_else(
                || "waiting for a transaction or a scan".to_owned(),
                |error| error.to_string(),
            );
            output::warn(
                global,
                &format!("the checkpoint is still at {}: {reason}", format_time(checkpoint)),
            );
        }
        Notice::Unrestorable(error) => {
            let message = format!("the backup is not restorable; taking a new base: {error}");
            output::warn(global, &message);
        }
        Notice::KeysRepaired(name) => {
            output::warn(global, &format!("rewrote {name}, which was missing or corrupt"));
        }
        Notice::Retrying(error) => output::warn(global, &format!("{error}; the backup continues")),
    }
}

fn print(line: &str) {
    // A closed stdout must not stop the backup.
    let _ = writeln!(io::stdout(), "{line}");
}

fn explain(error: Error) -> CliError {
    if matches!(error, Error::NotRestorable(_)) {
        return CliError::from(error)
            .with_cause(
                "The base backup has not finished, or the repository is slow or has lost files.",
            )
            .with_remedy("rerun the command until `tinykv status` shows a checkpoint");
    }

    let Error::InUse(location) = &error else { return error.into() };
    CliError::new(error.code(), format!("another continuous backup is writing to {location}"))
        .with_cause("A repository accepts one continuous backup at a time.")
        .with_remedy("stop the other `tinykv backup --follow`, or use another location")
}
