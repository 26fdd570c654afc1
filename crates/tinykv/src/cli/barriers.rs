//! `tinykv barriers`: lists and removes GC barriers, which are also called service safe points.

use std::io::{self, Write as _};

use clap::{Args, Subcommand};
use health::{format::age, gc::Barrier};
use runtime::{Clock as _, real::RealClock};
use types::Code;

use super::{
    CliError, Format, Global,
    connection::block_on,
    gc,
    output::{Align, escape, table},
    pd::{self, Method},
};

/// Arguments for `tinykv barriers`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv barriers               list the barriers\n  tinykv barriers remove \
         NAME   remove a barrier (requires the admin role)\n\n\
         A GC barrier (service safe point) stops garbage collection from removing MVCC versions \
         that a backup or another client still needs. Each backup leaves the barrier \
         tinykv-backup-NAME in place for two days, so that the next backup can be incremental. If \
         you remove that barrier, a running backup can fail, and the next backup may have to read \
         all data."
)]
pub(super) struct BarriersArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Remove a GC barrier, so that garbage collection can advance past its safe point.
    Remove {
        /// Name of the barrier to remove.
        name: String,
    },
}

/// Runs `tinykv barriers`.
pub(super) fn run(global: &Global, args: BarriersArgs) -> Result<(), CliError> {
    let barriers = block_on(list(global, RealClock::new().wall_ms()))?;
    let Some(Action::Remove { name }) = args.action else {
        return Ok(io::stdout().lock().write_all(show(&barriers, global.output).as_bytes())?);
    };

    // The table shows names escaped, so accept both the escaped and the raw name.
    let is_named =
        |candidate: &&Barrier| candidate.name == name || escape(candidate.name.as_bytes()) == name;
    let listed = barriers.iter().find(is_named);
    if listed.is_none() && !block_on(is_continuous_backup(global, &name))? {
        return Err(CliError::new(Code::InvalidRequest, format!("no GC barrier is named {name}"))
            .with_cause("The name is misspelled, or the barrier has expired or was removed.")
            .with_remedy("run `tinykv barriers` to list the barriers"));
    }

    let encoded = pd::path_segment(listed.map_or(&name, |barrier| &barrier.name));
    block_on(pd::request(global, Method::Delete, &format!("gc/safepoint/{encoded}")))?;
    if !global.quiet {
        writeln!(io::stderr().lock(), "removed the GC barrier {name}")?;
    }
    Ok(())
}

/// Returns whether `name` is the barrier of a continuous backup. The scheduler remembers such a
/// barrier after it has expired, but does not list it.
async fn is_continuous_backup(global: &Global, name: &str) -> Result<bool, CliError> {
    let backups: health::Backups = pd::get(global, "backups").await?;
    Ok(backups.has_barrier(name))
}

/// Fetches the GC barriers of the cluster and then of each keyspace, oldest first.
async fn list(global: &Global, now_ms: u64) -> Result<Vec<Barrier>, CliError> {
    Ok(gc::fetch(global, now_ms).await?.all_barriers())
}

/// Formats `barriers` for output. Returns an empty string if there are no barriers.
pub(super) fn show(barriers: &[Barrier], format: Format) -> String {
    show_as("GC BARRIER", barriers, format)
}

/// Like [`show`], but with `heading` above the names.
pub(super) fn show_as(heading: &str, barriers: &[Barrier], format: Format) -> String {
    let row = |barrier: &Barrier, seconds: fn(u64) -> String| {
        vec![
            escape(barrier.name.as_bytes()),
            barrier.safe_point.to_string(),
            seconds(barrier.age_seconds),
            barrier.expires_in_seconds.map_or_else(|| "never".to_owned(), seconds),
        ]
    };

    match format {
        Format::Json => {
            let line = |barrier| {
                serde_json::to_string(barrier).expect("barrier should serialize to JSON") + "\n"
            };
            barriers.iter().map(line).collect()
        }
        Format::Plain => {
            let line = |barrier| row(barrier, |seconds| seconds.to_string()).join("\t") + "\n";
            barriers.iter().map(line).collect()
        }
        Format::Table if barriers.is_empty() => String::new(),
        Format::Table => {
            let columns =
                [heading, "SAFE POINT", "AGE", "EXPIRES IN"].map(|name| (name, Align::Left));
            table(&columns, barriers.iter().map(|barrier| row(barrier, age)))
        }
    }
}
