//! `tinykv backup verify`: reads backups in full and reports corrupt files.

use std::{
    io::{self, Write as _},
    path::PathBuf,
};

use backup::{Corruption, Progress, VerifySummary, verify};
use clap::Args;
use serde_json::json;

use super::{
    CliError, Format, Global, Term, block_on, existing_repository,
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
    /// Verify only the newest backup whose name starts with NAME [default: all backups].
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Delete corrupt files. The next backup rewrites a deleted chunk if the cluster still has the
    /// chunk's data. A backup with a corrupt manifest is deleted.
    #[arg(long)]
    remove_damaged: bool,
}

/// Runs `tinykv backup verify`.
pub(super) fn run(global: &Global, args: &VerifyArgs) -> Result<(), CliError> {
    let repository = existing_repository(&args.dir)?;
    let verified = block_on(async {
        let newest = repository.find(args.backup.as_deref()).await?;
        let backups = if args.backup.is_some() { vec![newest] } else { repository.names().await? };
        let progress = Progress::default();
        let work = verify(&repository, &backups, &progress);
        let verified = with_progress_bar(global, "verify", &progress, work).await?;
        if args.remove_damaged {
            verified.remove_corrupt(&repository).await?;
        }
        Ok(verified)
    })?;

    io::stdout().lock().write_all(show(&verified, global.output).as_bytes())?;
    match verified.corrupt.iter().take(REPORTED_FILES_MAX).map(report).reduce(CliError::and) {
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

fn show(verified: &VerifySummary, format: Format) -> String {
    let VerifySummary { backups, chunks, bytes, corrupt } = verified;
    match format {
        Format::Json => {
            let summary = json!({ "backups": backups, "pieces": chunks, "bytes": bytes, "damaged": corrupt.len() });
            format!("{summary}\n")
        }
        Format::Table | Format::Plain => format!(
            "{}, {}, {}: {}\n",
            count(*backups, "backup"),
            count(*chunks, Term::CHUNK.text(format)),
            output::bytes(*bytes),
            match corrupt.len() {
                0 => format!("all {}", Term::INTACT.text(format)),
                files => format!("{} {}", count(files, "file"), Term::CORRUPT.text(format)),
            }
        ),
    }
}
