//! `tinykv restore`.

use std::{
    io::{self, Write as _},
    path::PathBuf,
};

use backup::{Progress, RestoreOptions, Target};
use clap::Args;
use serde_json::json;

use super::{
    CliError, Format, Global, block_on, connect, keys, repository, warn_if_partial, watched,
};
use crate::cli::{
    confirm::confirm,
    data::{Key, parse_key},
    output,
};

/// Arguments of `tinykv restore`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv restore /mnt/backups                                  the newest backup, into an empty cluster\n  \
    tinykv restore /mnt/backups --backup 20260131                the newest one of that day\n  \
    tinykv restore /mnt/backups --prefix user/ --to old-user/    some keys, beside those that are there\n\n\
    A restore that was cut short is gone on with by the same command. Readers see the data arrive: it is no transaction.")]
pub(in crate::cli) struct RestoreArgs {
    /// The folder with backups, or s3://BUCKET/PREFIX.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The newest backup whose name begins so [default: the newest of all].
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Restore only this keyspace [default: all keyspaces, or DEFAULT with --prefix or --to].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Only keys that begin with this.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
    /// What they begin with then, instead of the prefix.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    to: Option<Key>,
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
    let options = RestoreOptions {
        target: Target { from, to },
        keyspace: args.keyspace,
        overwrite: args.overwrite,
    };
    let name = block_on(async { Ok(repository.find(args.backup.as_deref()).await?) })?;
    if args.overwrite {
        confirm(args.yes, &format!("Replace what the cluster has by backup {name}?"))?;
    }
    let done = block_on(async {
        let manifest = repository.manifest(&name).await?;
        warn_if_partial(global, &manifest.head);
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
