//! `tinykv backup verify`: reads backups in full and reports corrupt files.

use std::{
    io::{self, Write as _},
    path::PathBuf,
};

use backup::{Corruption, LogSummary, Progress, VerifySummary, rebuild_heads, verify, verify_logs};
use clap::Args;
use encryption::MasterKeys;
use serde_json::json;

use super::{
    CliError, Format, Global, block_on, existing_repository,
    output::{self, count},
    with_progress_bar,
};

/// The maximum number of corrupt files to report individually.
const REPORTED_FILES_MAX: usize = 20;

/// Arguments for `tinykv backup verify`.
#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    /// Directory or s3://BUCKET/PREFIX that contains the backups.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Verify only the newest backup whose name starts with NAME [default: all backups and logs].
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Delete corrupt files. The next backup rewrites a deleted chunk if the cluster still has the
    /// chunk's data. A backup with a corrupt manifest is deleted. The head of a log is rebuilt.
    #[arg(long)]
    remove_damaged: bool,
}

/// Runs `tinykv backup verify`.
pub(super) fn run(global: &Global, args: &VerifyArgs, keys: &MasterKeys) -> Result<(), CliError> {
    let repository = existing_repository(&args.dir, keys)?;
    let (verified, logs) = block_on(async {
        let newest = repository.find(args.backup.as_deref()).await?;
        let backups = if args.backup.is_some() { vec![newest] } else { repository.names().await? };
        let progress = Progress::default();
        let work = verify(&repository, &backups, &progress);
        let verified = with_progress_bar(global, "verify", &progress, work).await?;
        if args.remove_damaged {
            verified.remove_corrupt(&repository).await?;
        }
        if args.backup.is_some() {
            return Ok((verified, LogSummary::default()));
        }

        let work = verify_logs(&repository, &progress);
        let logs = with_progress_bar(global, "verify", &progress, work).await?;
        if args.remove_damaged && !logs.corrupt.is_empty() {
            rebuild_heads(&repository).await?;
        }
        Ok((verified, logs))
    })?;

    io::stdout().lock().write_all(show(&verified, &logs, global.output).as_bytes())?;
    let errors =
        verified.corrupt.iter().map(report).chain(logs.corrupt.into_iter().map(report_log));
    match errors.take(REPORTED_FILES_MAX).reduce(CliError::and) {
        None => Ok(()),
        Some(corrupt) => Err(corrupt),
    }
}

fn report(corruption: &Corruption) -> CliError {
    CliError::from(corruption.error.clone()).with_cause(format!(
        "The file is required by these backups: {}.",
        corruption.backups.join(", ")
    ))
}

fn report_log(error: backup::Error) -> CliError {
    CliError::from(error)
        .with_cause("A point-in-time restore fails if it needs this file.")
        .with_remedy(
            "run `tinykv backup DIR` to make later times restorable; for a file in logs/, rerun \
             this command with --remove-damaged",
        )
}

fn show(verified: &VerifySummary, logs: &LogSummary, format: Format) -> String {
    let VerifySummary { backups, chunks, bytes, corrupt } = verified;
    let corrupt = corrupt.len() + logs.corrupt.len();
    match format {
        Format::Json => {
            let summary = json!({
                "backups": backups, "chunks": chunks, "bytes": bytes, "corrupt": corrupt,
            });
            super::json_with_segments(summary, logs.segments)
        }
        Format::Table | Format::Plain => format!(
            "{}, {}, {}{}: {}\n",
            count(*backups, "backup"),
            count(*chunks, "chunk"),
            output::bytes(*bytes),
            super::segments_clause(logs.segments),
            match corrupt {
                0 => "all intact".to_owned(),
                files => format!("{} corrupt or missing", count(files, "file")),
            }
        ),
    }
}
