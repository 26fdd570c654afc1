//! `tinykv restore`.

use std::{
    io::{self, Write as _},
    path::PathBuf,
};

use backup::{Candidates, Manifest, OnConflict, Progress, RestoreOptions, Target};
use clap::Args;
use serde_json::json;
use types::Code;

use super::{
    CliError, Format, Global, block_on, connect, keys, repository, warn_if_partial, watched,
};
use crate::cli::{
    Exit,
    confirm::{confirm, prompt},
    data::{Key, parse_key},
    output,
};

/// Arguments of `tinykv restore`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv restore /mnt/backups                                  the newest backup, into an empty cluster\n  \
    tinykv restore /mnt/backups --only-missing                   deleted keys, into a cluster in use\n  \
    tinykv restore /mnt/backups --keyspace shop                  one keyspace\n  \
    tinykv restore /mnt/backups --backup 20260131                the newest one of that day\n  \
    tinykv restore /mnt/backups --prefix user/ --to old-user/    some keys, beside those that are there\n\n\
    Rerun the command to resume an interrupted restore. A restore is not atomic: readers see the keys as they arrive.")]
pub(in crate::cli) struct RestoreArgs {
    /// The folder with backups, or s3://BUCKET/PREFIX.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The newest backup whose name begins so [default: the newest of all].
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Use a backup of this cluster, if the directory holds backups of several.
    #[arg(long, value_name = "ID")]
    cluster: Option<u64>,
    /// Restore only this keyspace [default: all keyspaces, or DEFAULT with --prefix or --to].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Only keys that begin with this.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
    /// What they begin with then, instead of the prefix.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    to: Option<Key>,
    /// Restore only keys that do not exist, and leave all existing keys unchanged.
    #[arg(long, conflicts_with = "overwrite")]
    only_missing: bool,
    /// Make the keys exactly what they were: others are removed, other values replaced.
    #[arg(long)]
    overwrite: bool,
    /// Overwrite without asking.
    #[arg(long, requires = "overwrite")]
    yes: bool,
}

/// Runs `tinykv restore`.
pub(in crate::cli) fn run(global: &Global, args: RestoreArgs) -> Result<(), CliError> {
    let repository = repository(&args.dir)?;
    let from = args.prefix.map(|key| key.0).unwrap_or_default();
    let to = args.to.map_or_else(|| from.clone(), |key| key.0);
    let on_conflict = match (args.overwrite, args.only_missing) {
        (true, _) => OnConflict::Overwrite,
        (false, true) => OnConflict::Keep,
        (false, false) => OnConflict::Fail,
    };
    let options =
        RestoreOptions { target: Target { from, to }, keyspace: args.keyspace, on_conflict };
    let candidates = block_on(async { Ok(repository.candidates(args.backup.as_deref()).await?) })?;
    let manifest = choose(candidates, args.cluster)?;
    let name = manifest.head.name();
    warn_if_partial(global, &manifest.head);
    if args.overwrite {
        confirm(args.yes, &format!("Replace what the cluster has by backup {name}?"))?;
    }
    let done = block_on(async {
        let client = connect(global).await?;
        let progress = Progress::default();
        let work = backup::restore(&client, &repository, &manifest, &options, &progress);
        Ok(watched(global, "restore", &progress, work).await?)
    })?;
    if !done.skipped_keyspaces.is_empty() {
        let names = done.skipped_keyspaces.join(", ");
        output::warn(
            global,
            &format!("keyspaces that are not in the backup were left unchanged: {names}"),
        );
    }
    let text = match global.output {
        Format::Json => {
            format!(
                "{}\n",
                json!({ "backup": name, "written": done.written, "removed": done.removed, "created_keyspaces": done.created_keyspaces })
            )
        }
        Format::Table | Format::Plain => match done.removed {
            0 => format!("restored {name}: {} written\n", keys(done.written)),
            removed => {
                format!(
                    "restored {name}: {} written, {} removed\n",
                    keys(done.written),
                    keys(removed)
                )
            }
        },
    };
    Ok(io::stdout().lock().write_all(text.as_bytes())?)
}

/// Picks the backup to restore. It never guesses between clusters: the newest backup may be that of a rebuilt, empty cluster.
fn choose(candidates: Candidates, cluster: Option<u64>) -> Result<Manifest, CliError> {
    let Candidates { newest, unreadable, .. } = candidates;
    let cluster = match cluster {
        None if 1 < newest.len() => Some(ask_for_cluster(&newest)?),
        cluster => cluster,
    };
    let chosen =
        newest.into_iter().find(|backup| cluster.is_none_or(|id| id == backup.head.cluster.0));
    match (chosen, unreadable) {
        // The unreadable backup may be the one that the user expects.
        (Some(chosen), Some((name, error))) if chosen.head.name() < name => Err(error.into()),
        (Some(chosen), _) => Ok(chosen),
        (None, Some((_, error))) => Err(error.into()),
        (None, None) => {
            let of = cluster.map(|id| format!(" of cluster {id}")).unwrap_or_default();
            Err(CliError::new(Code::BackupNotFound, format!("found no matching backup{of}")))
        }
    }
}

fn ask_for_cluster(newest: &[Manifest]) -> Result<u64, CliError> {
    let describe = |backup: &Manifest| {
        let pairs = keys(backup.pieces().map(|piece| piece.pairs).sum());
        format!("cluster {} (newest backup {}, {pairs})", backup.head.cluster, backup.head.name())
    };
    let clusters: Vec<String> = newest.iter().map(describe).collect();
    let question =
        format!("The backups are of several clusters:\n  {}\nCluster id:", clusters.join("\n  "));
    prompt(&question)?.and_then(|typed| typed.parse().ok()).ok_or_else(|| {
        let message = format!("the backups are of several clusters: {}", clusters.join(", "));
        CliError::new(Code::InvalidRequest, message)
            .with_cause("A rebuilt cluster has a new id, and its backups may be empty. Nothing was restored.")
            .with_remedy("choose one with --cluster ID or --backup NAME")
            .with_exit(Exit::Refused)
    })
}
